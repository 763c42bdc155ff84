//! A replica group: a few stores, the network between them, and virtual time. Everything that happens is
//! printed.

use crate::disk::{DATA_BEGINS, Disk};
use crate::masters::Masters;
use crate::print;
use bytes::Bytes;
use chunkserver_core::Node;
use chunkserver_core::io::{DiskKind, DiskOp, FileRef, Input, MasterQuery, Output};
use chunkserver_core::renewal::HeartbeatAnswer;
use common::limits::{HEARTBEAT_MS, SESSION_MS};
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::client_chunk::ClientChunk;
use common::{ChunkHandle, Epoch, SessionId, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

/// Messages that one `deliver` may move before the group counts as stuck.
const MESSAGES_MAX: usize = 1000;
/// The masters have not named any chunk from this one on.
const NEXT_CHUNK: ChunkHandle = ChunkHandle(100);

struct Server {
    /// `None`: its process has ended.
    node: Option<Node>,
    disk: Disk,
    /// How often it was started.
    starts: u64,
    /// Its disk completes nothing.
    is_held: bool,
    pending: VecDeque<DiskOp>,
    /// The masters renew its lease.
    is_renewed: bool,
    session: SessionId,
}

#[derive(Default)]
pub struct Group {
    now: Time,
    /// When the masters renew leases next.
    renewal: Time,
    pub masters: Masters,
    servers: BTreeMap<StoreId, Server>,
    /// Sender, receiver, message.
    network: VecDeque<(StoreId, StoreId, Input)>,
    /// Queries that the masters have not answered.
    queries: Vec<(StoreId, MasterQuery)>,
    /// Their answers that are on their way.
    late_answers: Vec<(StoreId, Input)>,
    /// Who asked which request.
    requests: Vec<String>,
    /// The replicas as they were printed last.
    replicas: BTreeMap<ChunkHandle, String>,
    output: Vec<String>,
}

impl Group {
    fn print(&mut self, who: impl fmt::Display, what: impl fmt::Display) {
        self.output.push(format!("  {:<14}{what}", who.to_string()));
    }

    /// What was printed since this was last asked for, and the replicas of the chunks that have changed.
    pub fn take_output(&mut self) -> Vec<String> {
        let replicas = self.show_replicas();
        for (handle, how) in &replicas {
            if self.replicas.get(handle) != Some(how) {
                self.print(print::of(*handle) + "replicas", how);
            }
        }
        self.replicas = replicas;
        std::mem::take(&mut self.output)
    }

    pub fn forget_output(&mut self) {
        self.output.clear();
    }

    /// The replicas of each chunk, those that are equal together.
    fn show_replicas(&self) -> BTreeMap<ChunkHandle, String> {
        let mut all: BTreeMap<ChunkHandle, Vec<(String, String)>> = BTreeMap::new();
        for (id, server) in &self.servers {
            let Some(node) = &server.node else { continue };
            node.check();
            for held in node.chunks_after(ChunkHandle(0)) {
                let handle = held.config.handle;
                let view = node.chunk_view(handle).expect("it is held");
                let epoch = held.config.epoch.number();
                let committed = view.committed;
                let durable = view.durable;
                let no_replica = if held.removed { ", no replica" } else { "" };
                let how = format!("epoch {epoch}, committed {committed} of {durable}{no_replica}");
                let of_chunk = all.entry(handle).or_default();
                match of_chunk.iter_mut().find(|(_, other)| *other == how) {
                    Some((who, _)) => *who += &format!(" {id}"),
                    None => of_chunk.push((id.to_string(), how)),
                }
            }
        }
        let text = |all: Vec<(String, String)>| {
            all.iter().map(|(who, how)| format!("{who}: {how}")).collect::<Vec<_>>().join("; ")
        };
        all.into_iter().map(|(handle, all)| (handle, text(all))).collect()
    }

    // --- stores ----------------------------------------------------------------------------

    /// Starts a store, unless it runs already.
    pub fn start(&mut self, id: StoreId) {
        if self.servers.contains_key(&id) {
            return;
        }
        let (disk, recovered) = Disk::format(id.0);
        let node = Some(Node::new(id, recovered));
        let pending = VecDeque::new();
        let session = SessionId::first(0);
        let server = Server { node, disk, starts: 1, is_held: false, pending, is_renewed: true, session };
        self.servers.insert(id, server);
        self.renew(id, vec![]);
    }

    fn server(&mut self, id: StoreId) -> &mut Server {
        self.servers.get_mut(&id).unwrap_or_else(|| panic!("{id} was not started"))
    }

    /// The masters answer a heartbeat that a store has just sent.
    fn renew(&mut self, id: StoreId, removals: Vec<ReplicaRemoval>) {
        let session = self.server(id).session;
        let mut answer = HeartbeatAnswer::extending(session, self.now, SESSION_MS, NEXT_CHUNK);
        answer.renewal.snapshot = self.masters.snapshot;
        answer.renewal.repairs = self.masters.repairs_for(id);
        answer.renewal.removals = removals;
        self.step(id, Input::HeartbeatAnswered(answer));
    }

    /// The masters give a store another lease.
    pub fn register_again(&mut self, id: StoreId) {
        let last = self.masters.chunks.keys().last().map_or(0, |handle| handle.0);
        let server = self.server(id);
        let session = SessionId(server.session.0 + 1);
        server.session = session;
        server.is_renewed = true;
        self.step(id, Input::Registered { session, next_chunk: ChunkHandle(last + 1) });
        self.renew_with(id, "a new lease", vec![]);
    }

    pub fn renew_no_more(&mut self, id: StoreId) {
        self.server(id).is_renewed = false;
    }

    /// Ends a store's process; its connections break.
    pub fn kill(&mut self, id: StoreId) {
        self.server(id).node = None;
        self.network.retain(|(_, to, _)| *to != id);
        self.queries.retain(|(from, _)| *from != id);
        for other in self.servers.keys().copied().filter(|other| *other != id) {
            self.network.push_back((id, other, Input::PeerUnreachable { peer: id }));
        }
    }

    /// Ends a store's process, and starts the next one.
    pub fn restart(&mut self, id: StoreId) {
        self.kill(id);
        let server = self.server(id);
        server.starts += 1;
        server.pending.clear();
        server.node = Some(Node::new(id, server.disk.recover(id.0, server.starts)));
        self.renew(id, vec![]);
    }

    pub fn hold_disk(&mut self, id: StoreId, is_held: bool) {
        self.server(id).is_held = is_held;
        self.run_disk(id);
    }

    pub fn corrupt(&mut self, id: StoreId) {
        self.server(id).disk.corrupt();
    }

    /// Something happens at a store; its disk completes what follows, if it is not held.
    pub fn step(&mut self, id: StoreId, input: Input) {
        self.step_once(id, input);
        self.run_disk(id);
    }

    fn run_disk(&mut self, id: StoreId) {
        loop {
            let server = self.server(id);
            if server.is_held || server.node.is_none() {
                return;
            }
            let Some(op) = server.pending.pop_front() else { return };
            let done = server.disk.perform(&op);
            match (&op.kind, op.file) {
                (DiskKind::Write { data, durable, .. }, FileRef::Log(_)) => {
                    let flushed = if *durable { "" } else { " (not flushed)" };
                    self.print(format!("{id} log"), print::log(data) + flushed)
                }
                (DiskKind::Write { offset: DATA_BEGINS.., data, .. }, FileRef::Extents(_)) => {
                    self.print(format!("{id} disk"), format!("{} bytes of data", data.len()))
                }
                (DiskKind::Sync, FileRef::Extents(_)) => self.print(format!("{id} disk"), "flush"),
                (DiskKind::Sync, FileRef::Checkpoint(_)) => self.print(format!("{id} disk"), "checkpoint"),
                _ => {}
            }
            self.step_once(id, Input::Disk(done));
        }
    }

    fn step_once(&mut self, id: StoreId, input: Input) {
        let now = self.now;
        let Some(node) = &mut self.server(id).node else { return };
        let mut out = vec![];
        node.step(now, input, &mut out);
        let snapshot = node.snapshot();
        for output in out {
            match output {
                Output::Disk(op) => self.server(id).pending.push_back(op),
                Output::Peer { to, msg, data } => {
                    let data: Bytes = data.concat().into();
                    let is_up = self.servers.get(&to).is_some_and(|server| server.node.is_some());
                    let lost = if is_up { "" } else { " (lost)" };
                    self.print(format!("{id} -> {to}"), print::peer(&msg, &data) + lost);
                    if is_up {
                        self.network.push_back((id, to, Input::Peer { from: id, snapshot, msg, data }));
                    }
                }
                Output::Master(ask) => {
                    self.print(format!("{id} -> masters"), print::query(ask.handle, &ask.kind));
                    self.queries.push((id, ask));
                }
                Output::Reply { request, msg, data, .. } => {
                    let client = self.requests[request as usize].clone();
                    self.print(format!("{id} -> {client}"), print::reply(&msg, &data.concat()));
                }
                Output::Renewed(renewed) if renewed.removals.is_empty() => {}
                Output::Renewed(_) => self.print(format!("{id} -> masters"), "done"),
                Output::SessionOver(_) => panic!("{id} ends its lease, although its disk does not stall"),
                Output::Failed(why) => panic!("{id}: {why}"),
                Output::Validity(_) | Output::Working { .. } | Output::ReadOn(_) => {}
            }
        }
    }

    // --- masters ---------------------------------------------------------------------------

    /// The masters renew the lease of a store, and these news are in their answer.
    pub fn renew_with(&mut self, to: StoreId, news: impl fmt::Display, removals: Vec<ReplicaRemoval>) {
        self.print(format!("masters -> {to}"), news);
        self.renew(to, removals);
    }

    /// The masters answer a query of a store, which hears it at once.
    fn tell(&mut self, to: StoreId, input: Input) {
        self.print(format!("masters -> {to}"), print::from_masters(&input));
        self.step(to, input);
    }

    /// The masters answer all queries about a chunk. Gives whether there were any.
    pub fn answer(&mut self, handle: ChunkHandle) -> bool {
        let queries: Vec<_> = self.queries.extract_if(.., |(_, ask)| ask.handle == handle).collect();
        for (from, ask) in &queries {
            self.tell(*from, self.masters.answer(*ask));
        }
        !queries.is_empty()
    }

    /// The masters answer all queries, but no store hears it yet.
    pub fn answer_late(&mut self) {
        let answers = self.queries.drain(..).map(|(from, ask)| (from, self.masters.answer(ask)));
        self.late_answers.extend(answers);
    }

    /// All queries end without an answer, in this way.
    pub fn fail_queries(&mut self, how: fn(MasterQuery) -> Input) {
        for (from, ask) in std::mem::take(&mut self.queries) {
            self.step(from, how(ask));
        }
    }

    pub fn deliver_late_answers(&mut self) {
        for (to, answer) in std::mem::take(&mut self.late_answers) {
            self.tell(to, answer);
        }
    }

    /// The masters decide something that nobody has asked for.
    pub fn decide(&mut self, what: impl fmt::Display) {
        self.print("masters", what);
    }

    // --- network ---------------------------------------------------------------------------

    /// Delivers everything in order, and what follows from it, but nothing over these connections.
    pub fn deliver_all(&mut self, held: &BTreeSet<(StoreId, StoreId)>) {
        for _ in 0..MESSAGES_MAX {
            let next = self.network.iter().position(|(from, to, _)| !held.contains(&(*from, *to)));
            let Some(next) = next else { return };
            let (_, to, input) = self.network.remove(next).expect("it was found");
            self.step(to, input);
        }
        panic!("the group does not come to rest: {:#?}", self.output);
    }

    /// Takes what is on its way from one to the other: it arrives, or is lost.
    pub fn deliver(&mut self, from: StoreId, to: StoreId, is_lost: bool) {
        let all = std::mem::take(&mut self.network).into_iter();
        let (taken, left): (VecDeque<_>, VecDeque<_>) = all.partition(|m| (m.0, m.1) == (from, to));
        self.network = left;
        assert!(!taken.is_empty(), "nothing is on its way from {from} to {to}");
        for (_, to, input) in taken.into_iter().filter(|_| !is_lost) {
            self.step(to, input);
        }
    }

    pub fn repeat(&mut self, from: StoreId, to: StoreId, count: u64) {
        let last = self.network.iter().rfind(|m| (m.0, m.1) == (from, to)).expect("a message is on its way");
        self.network.extend(vec![last.clone(); count as usize]);
    }

    // --- time ------------------------------------------------------------------------------

    /// Time passes. Timers fire, and the masters renew leases.
    pub fn wait(&mut self, span: Span) {
        let end = self.now + span;
        loop {
            let due = |(id, s): (&StoreId, &Server)| Some((s.node.as_ref()?.deadline()?, *id));
            let (at, store) = self.servers.iter().filter_map(due).min().unwrap_or((Time::NEVER, StoreId(0)));
            if at.min(self.renewal) > end {
                break;
            }
            // A timer that is due already fires a moment later.
            self.now = at.min(self.renewal).max(self.now + Span(1000));
            if self.renewal <= at {
                self.renewal = self.renewal + Span::from_ms(HEARTBEAT_MS);
                let renewed = self.servers.iter().filter(|(_, s)| s.is_renewed).map(|(id, _)| *id);
                for id in renewed.collect::<Vec<_>>() {
                    self.renew(id, vec![]);
                }
            } else {
                self.step(store, Input::Wake);
            }
        }
        self.now = end.max(self.now);
    }

    // --- clients ---------------------------------------------------------------------------

    /// A client sends a request, which arrives at once.
    pub fn ask(&mut self, client: &str, to: StoreId, epoch: Epoch, msg: ClientChunk, data: Bytes) {
        let request = self.requests.len() as u64;
        self.requests.push(client.to_owned());
        self.step(to, Input::Client { conn: 1, request, epoch, snapshot: 0, msg, data });
    }
}
