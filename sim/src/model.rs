//! A model check: all states that the core of the stores can reach within small bounds. There is one chunk
//! with three replicas, clients that append, and crashes. In each state, everything that can happen next is
//! tried, and each new state is checked. The stores and the masters' state machine are the real code. The
//! search is depth-first and recognises states by a hash. It is short, whereas a model-checking crate would
//! add a dozen dependencies.
//!
//! To keep the number of states small, some things are left out. Time passes only when nothing else can
//! happen, and then the earliest timer expires. The masters decide at once. The lease of a store ends with
//! its process. Appends are small, so their data is part of the requests and is not sent along a chain.

use crate::disk::MemDisk;
use crate::run::catch_panic;
use crate::world::{create, empty_disk, open, register, small_store};
use bytes::Bytes;
use chunkserver_core::Node;
use chunkserver_core::io::{DiskOp, Input, MasterQuery, Output, QueryKind};
use chunkserver_core::renewal::{HeartbeatAnswer, Renewed};
use chunkserver_core::store::StoreConfig;
use common::limits::REMOVALS_MAX;
use common::wire::chunk_master::StoreReply;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{MasterReply, Mutation};
use common::wire::{ChunkConfig, Piece};
use common::{ChunkHandle, ClientId, Code, Refusal, RequestId, SessionId, Span, StoreId, Time};
use foldhash::quality::FixedState;
use master_core::{Command, LogCommand, Metadata, Reply};
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fmt::{Debug, Formatter, Write};
use std::hash::BuildHasher;
use std::rc::Rc;
use std::sync::Arc;

#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Number of clients. Each has one append in flight at a time.
    pub writers: u8,
    /// Number of appends of each client.
    pub writes: u8,
    /// Number of crashes. Each can hit any store at any moment, and the store can restart at any moment.
    pub crashes: u8,
    /// Number of answers to clients that are lost.
    pub answers_lost: u8,
    /// Whether disk operations are steps of their own. Then a crash can happen between them, and loses what
    /// was not flushed.
    pub disk_steps: bool,
    /// Whether a removed store that has restarted becomes a replica again.
    pub repair: bool,
    /// The check fails if there are more states than this.
    pub states_max: u64,
}

/// Statistics of a check that has found no error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchStats {
    /// Number of different states.
    pub states: u64,
    /// Number of steps between them.
    pub steps: u64,
    pub final_states: u64,
    /// Number of steps on the longest path.
    pub depth: u64,
}

/// A path to a state that breaks a guarantee.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The guarantee that is broken.
    pub message: String,
    pub path: Vec<String>,
}

/// Number of stores, which are also the replicas of the chunk.
const STORES: u32 = 3;
const START_TIME: Time = Time(1_000_000_000);
/// The length of a lease in milliseconds: it never ends by itself.
const ENDLESS_LEASE_MS: u64 = u64::MAX;
/// Number of successive timers after which the system must be at rest.
const TIMERS_MAX: u32 = 400;
/// Maximum number of successive timers while a store is down. That is enough for all progress possible
/// without the store.
const TIMERS_WHILE_DOWN_MAX: u32 = 3;
/// The checker's connection id. Each client uses its own number.
const CHECKER_CONN: u64 = u64::MAX;
/// Capacity of each generation of a `GenerationalCache`.
const CACHE_ENTRIES_MAX: usize = 50_000;
const MASTER_CLIENT: ClientId = ClientId(0xface);

#[derive(Clone, Default)]
struct Server {
    config: StoreConfig,
    node: Option<Node>,
    disk: MemDisk,
    incarnation: u64,
    session: SessionId,
    /// Operations that the disk has not carried out yet.
    ops: VecDeque<DiskOp>,
    hash: u64,
}

impl Server {
    /// Handles an input, or else the next disk operation. Returns all outputs except disk operations.
    fn step(&mut self, now: Time, input: Option<Input>, slow_disk: bool) -> Vec<Output> {
        let next = || Input::Disk(self.disk.perform(self.ops.pop_front().expect("enabled")));
        let mut inputs = VecDeque::from([input.unwrap_or_else(next)]);
        let node = self.node.as_mut().expect("it runs");
        let (mut out, mut outputs) = (vec![], vec![]);
        while let Some(input) = inputs.pop_front() {
            node.step(now, input, &mut out);
            node.check();
            for output in out.drain(..) {
                match output {
                    Output::Disk(op) if slow_disk => self.ops.push_back(op),
                    Output::Disk(op) => inputs.push_back(Input::Disk(self.disk.perform(op))),
                    other => outputs.push(other),
                }
            }
        }
        self.rehash();
        outputs
    }

    fn rehash(&mut self) {
        let disk = FixedState::default().hash_one(&self.disk);
        self.hash = hash_of(&(&self.node, disk, self.incarnation, self.session, &self.ops));
    }
}

/// Memoises the steps and reads of each server, since most states share that server's state with many others.
#[derive(Default)]
struct ResultCache {
    steps: GenerationalCache<(Arc<Server>, Arc<[Output]>)>,
    reads: GenerationalCache<Option<Vec<u8>>>,
}

/// Everything that a result depends on: the hashes of the server and of its input, and the time.
type CacheKey = (u64, u64, Time);

/// A cache with two generations, which evicts the older one when the newer is full.
struct GenerationalCache<T> {
    newer: HashMap<CacheKey, T>,
    older: HashMap<CacheKey, T>,
}

impl<T> Default for GenerationalCache<T> {
    fn default() -> GenerationalCache<T> {
        GenerationalCache { newer: HashMap::new(), older: HashMap::new() }
    }
}

impl<T: Clone> GenerationalCache<T> {
    fn get(&mut self, key: &CacheKey) -> Option<T> {
        if let Some(known) = self.newer.get(key) {
            return Some(known.clone());
        }
        let known = self.older.remove(key)?;
        self.put(*key, known.clone());
        Some(known)
    }

    fn put(&mut self, key: CacheKey, what: T) {
        if self.newer.len() >= CACHE_ENTRIES_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key, what);
    }
}

/// An unchangeable value with its hash, by which it is compared.
#[derive(Clone)]
struct Hashed<T> {
    value: T,
    hash: u64,
}

impl<T: Debug> From<T> for Hashed<T> {
    fn from(what: T) -> Hashed<T> {
        let hash = hash_of(&what);
        Hashed { value: what, hash }
    }
}

impl<T> Debug for Hashed<T> {
    fn fmt(&self, f: &mut Formatter) -> std::fmt::Result {
        write!(f, "{}", self.hash)
    }
}

#[derive(Clone, Debug, Default)]
struct Writer {
    seq: u64,
    awaits_reply: bool,
    /// The store that got the request, and its incarnation. If that process ends, no reply comes.
    sent_to: (usize, u64),
    /// Whether the pending request or its reply was lost.
    gets_no_reply: bool,
    refused_at: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AckedAppend {
    offset: u64,
    writer: u8,
    seq: u64,
}

#[derive(Clone, Default)]
struct State {
    now: Time,
    servers: Vec<Arc<Server>>,
    masters: Arc<Metadata>,
    /// Hash of the part of the metadata that can differ between states.
    masters_hash: u64,
    request_count: u64,
    /// Messages in flight between stores: sender, receiver, and whether they carry data.
    peer_messages: BTreeMap<(usize, usize, bool), VecDeque<Hashed<Input>>>,
    /// Messages in flight from clients to stores.
    client_requests: BTreeMap<(u8, usize), VecDeque<Hashed<Input>>>,
    /// Messages in flight from stores to clients.
    replies: BTreeMap<u8, VecDeque<(u64, ClientChunkReply)>>,
    /// Messages in flight from the masters to stores.
    master_answers: BTreeMap<usize, VecDeque<Hashed<Input>>>,
    writers: Vec<Writer>,
    acked: Vec<AckedAppend>,
    crashes_left: u8,
    reply_losses_left: u8,
    timers_fired: u32,
    cache: Rc<RefCell<ResultCache>>,
}

/// A step that is possible in a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Deliver(usize, usize, bool),
    Ask(u8, usize),
    Reply(u8),
    LoseReply(u8),
    Answer(usize),
    Disk(usize),
    Crash(usize),
    Restart(usize),
    Retry(u8),
    Repair,
    Fire,
}

/// A hash of a value's debug output. The output is written to a buffer first, because hashing many small
/// parts takes longer.
fn hash_of(what: &impl Debug) -> u64 {
    thread_local!(static TEXT: RefCell<String> = const { RefCell::new(String::new()) });
    TEXT.with_borrow_mut(|text| {
        text.clear();
        write!(text, "{what:?}").expect("there is memory");
        FixedState::default().hash_one(text.as_bytes())
    })
}

/// Searches all states within the bounds.
pub fn check(bounds: &Bounds) -> Result<SearchStats, Box<Violation>> {
    let mut path = vec![];
    let done = catch_panic(|| explore(bounds, &mut path));
    done.map_err(|what| Box::new(Violation { message: what, path }))
}

/// Depth-first search. The stack holds the states on the current path, each with its untried steps.
fn explore(bounds: &Bounds, path: &mut Vec<String>) -> SearchStats {
    let mut seen = HashSet::new();
    let mut found = SearchStats::default();
    let first = State::new(bounds);
    seen.insert(first.hash());
    let mut stack = vec![(first.clone(), first.enabled_actions(bounds))];
    while let Some((state, todo)) = stack.last_mut() {
        let Some(action) = todo.pop() else {
            stack.pop();
            path.pop();
            continue;
        };
        path.push(format!("{action:?}"));
        let mut next = state.clone();
        next.act(action, bounds);
        found.steps += 1;
        if !seen.insert(next.hash()) {
            path.pop();
            continue;
        }
        found.states += 1;
        found.depth = found.depth.max(path.len() as u64);
        assert!(found.states <= bounds.states_max, "more than {} states", bounds.states_max);
        next.check_reads();
        let todo = next.enabled_actions(bounds);
        if todo.is_empty() {
            next.check_end(bounds);
            found.final_states += 1;
        }
        stack.push((next, todo));
    }
    found
}

fn record(writer: u8, seq: u64) -> Bytes {
    vec![writer * 16 + seq as u8 + 1; 8].into()
}

impl State {
    fn new(bounds: &Bounds) -> State {
        let mut state = State {
            now: START_TIME,
            masters: Arc::new(Metadata::new()),
            crashes_left: bounds.crashes,
            reply_losses_left: bounds.answers_lost,
            ..State::default()
        };
        for n in 0..STORES {
            // Several segments would only add states that differ in the order of segments.
            let extent_segment_bytes = 4 * 1024 * 1024;
            let small = small_store(1000 + n as u64, 0);
            let config = StoreConfig { scrub_period_s: 1 << 40, extent_segment_bytes, ..small };
            let disk = empty_disk(&config);
            state.servers.push(Arc::new(Server { config, disk, ..Server::default() }));
        }
        for n in 0..STORES as usize {
            state.restart(n);
            state.act(Action::Answer(n), bounds);
        }
        let made = state.mutate(create("/f".into(), true));
        assert!(matches!(made, MasterReply::AttrAndChunk { chunk: Some(_), .. }), "no chunk");
        for writer in 0..bounds.writers {
            state.writers.push(Writer::default());
            state.begin_write(writer);
        }
        state
    }

    fn hash(&self) -> u64 {
        let servers: Vec<u64> = self.servers.iter().map(|s| s.hash).collect();
        let peer_messages: Vec<_> =
            self.peer_messages.iter().filter(|(_, queue)| !queue.is_empty()).collect();
        let client_requests: Vec<_> =
            self.client_requests.iter().filter(|(_, queue)| !queue.is_empty()).collect();
        let replies: Vec<_> = self.replies.iter().filter(|(_, queue)| !queue.is_empty()).collect();
        let answers: Vec<_> = self.master_answers.iter().filter(|(_, queue)| !queue.is_empty()).collect();
        hash_of(&(
            (self.now, servers, peer_messages, client_requests, replies, answers, self.masters_hash),
            (&self.writers, &self.acked, self.crashes_left, self.reply_losses_left, self.timers_fired),
        ))
    }

    // --- masters ---------------------------------------------------------------------------

    fn apply(&mut self, command: Command) -> Reply {
        let entry = LogCommand { log_time_ns: self.now.0, wall_ns: 0, salt: 0, command };
        let reply = Arc::make_mut(&mut self.masters).apply(&entry);
        self.masters.check();
        let handle = self.chunk_handle();
        self.masters_hash =
            hash_of(&(self.masters.chunk(handle), self.masters.repair(handle), self.masters.store_table()));
        reply
    }

    fn mutate(&mut self, mutation: Mutation) -> MasterReply {
        self.request_count += 1;
        let request = RequestId { client: MASTER_CLIENT, seq: self.request_count };
        match self.apply(Command::Mutate { request, lowest: self.request_count, mutation }) {
            Reply::Client(reply) => reply,
            Reply::Store(_) => panic!("the masters answer a client's change like a store's request"),
        }
    }

    fn chunk_handle(&self) -> ChunkHandle {
        ChunkHandle::new(0, 1)
    }

    fn config(&self) -> ChunkConfig {
        self.masters.config(self.chunk_handle()).expect("the chunk is there")
    }

    fn apply_for_config(&mut self, command: Command) -> Result<ChunkConfig, Refusal> {
        match self.apply(command) {
            Reply::Store(StoreReply::Config(config)) => Ok(config),
            Reply::Store(StoreReply::Refused { refusal, .. }) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    fn is_up(&self, id: StoreId) -> bool {
        self.servers[id.0 as usize - 1].node.is_some()
    }

    fn answer_query(&mut self, n: usize, ask: MasterQuery) -> Result<ChunkConfig, Refusal> {
        let handle = ask.handle;
        let store = StoreId(n as u32 + 1);
        let config = self.masters.config(handle)?;
        let theirs = |epoch| config.epoch != epoch || config.primary != store;
        match ask.kind {
            QueryKind::Confirm => Ok(config),
            QueryKind::Takeover { epoch } | QueryKind::Silent { epoch, .. } if theirs(epoch) => Ok(config),
            QueryKind::Takeover { epoch } => self.apply_for_config(Command::Reconfigure {
                handle,
                epoch,
                remove: vec![],
                primary: Some(store),
            }),
            QueryKind::Silent { suspect: accused, .. } if self.is_up(accused) => {
                Err(Refusal::new(Code::Busy, "it is alive"))
            }
            QueryKind::Silent { epoch, suspect: accused } => self.apply_for_config(Command::Reconfigure {
                handle,
                epoch,
                remove: vec![accused],
                primary: None,
            }),
            QueryKind::Slow { .. } => panic!("{store} reports a slow replica, although no time passes"),
            QueryKind::Fork { .. } | QueryKind::Forked { .. } => {
                panic!("{store} asks for a fork, and there is no snapshot")
            }
            QueryKind::Switch { .. }
            | QueryKind::Job { .. }
            | QueryKind::ConfirmCoded
            | QueryKind::Uncode { .. }
            | QueryKind::StripMissing => panic!("{store} asks about strips, and there are none"),
            QueryKind::ListCopies | QueryKind::ReplicaMissing { .. } => {
                panic!("{store} takes an inventory unasked")
            }
            QueryKind::Overwritten => panic!("{store} reports an overwrite, although clients only append"),
            QueryKind::Corrupt { .. } => panic!("{store} reports corrupt data, although there is none"),
            QueryKind::Join { epoch, replica: learner, attempt } => {
                self.apply_for_config(Command::Join { handle, epoch, replica: learner, attempt })
            }
            QueryKind::Seal { epoch, length, .. } => {
                self.apply_for_config(Command::Seal { handle, epoch, length })
            }
        }
    }

    /// Sends a store the instructions, repairs and lease that the answer to a heartbeat contains.
    fn renew_lease(&mut self, n: usize) {
        let store = StoreId(n as u32 + 1);
        let (removals, _) = self.masters.removals_for(store, REMOVALS_MAX);
        let repairs = self.masters.repairs_for(store);
        let session = self.servers[n].session;
        let mut answer = HeartbeatAnswer::extending(session, START_TIME, ENDLESS_LEASE_MS, ChunkHandle(0));
        (answer.renewal.removals, answer.renewal.repairs) = (removals, repairs);
        self.master_answers.entry(n).or_default().push_back(Input::HeartbeatAnswered(answer).into());
    }

    // --- processes -------------------------------------------------------------------------

    fn restart(&mut self, n: usize) {
        let store = StoreId(n as u32 + 1);
        let server = Arc::make_mut(&mut self.servers[n]);
        server.incarnation += 1;
        server.config.incarnation = server.incarnation;
        let recovered = open(server.config.clone(), &mut server.disk);
        let recovered = recovered.unwrap_or_else(|e| panic!("{store}: {e}"));
        server.node = Some(Node::new(store, recovered));
        let (incarnation, known) = (server.incarnation, server.session != SessionId(0));
        let register = register(n, known.then_some(store), incarnation);
        let Reply::Store(StoreReply::Registered { session, .. }) = self.apply(Command::Register(register))
        else {
            panic!("refused");
        };
        Arc::make_mut(&mut self.servers[n]).session = session;
        self.master_answers.remove(&n);
        self.renew_lease(n);
        for other in (0..STORES as usize).filter(|other| *other != n) {
            if self.servers[other].node.is_some() && incarnation > 1 {
                self.send(n, other, false, Input::PeerReset { peer: store });
            }
        }
        Arc::make_mut(&mut self.servers[n]).rehash();
    }

    /// Simulates a power failure of a store's host. Unflushed data and messages to the store are lost.
    /// Messages that the store has sent still arrive.
    fn crash(&mut self, n: usize) {
        let (store, session) = (StoreId(n as u32 + 1), self.servers[n].session);
        let server = Arc::make_mut(&mut self.servers[n]);
        server.node = None;
        server.ops.clear();
        server.disk.lose_unflushed();
        server.rehash();
        self.apply(Command::StoreDown { store, session });
        self.peer_messages.retain(|(_, to, _), _| *to != n);
        self.client_requests.retain(|(_, to), _| *to != n);
        self.master_answers.remove(&n);
        let incarnation = self.servers[n].incarnation;
        for writer in self.writers.iter_mut().filter(|w| w.awaits_reply && w.sent_to == (n, incarnation)) {
            writer.gets_no_reply = true;
        }
        for other in (0..STORES as usize).filter(|other| *other != n) {
            if self.servers[other].node.is_some() {
                self.send(n, other, false, Input::PeerUnreachable { peer: store });
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, bulk: bool, input: Input) {
        self.peer_messages.entry((from, to, bulk)).or_default().push_back(input.into());
    }

    /// Lets a server handle an input, or its next disk operation if `input` is `None`.
    fn step(&mut self, n: usize, input: Option<Hashed<Input>>, bounds: &Bounds) {
        let key = (self.servers[n].hash, input.as_ref().map_or(0, |input| input.hash), self.now);
        let known = self.cache.borrow_mut().steps.get(&key);
        let (server, outputs) = known.unwrap_or_else(|| {
            let mut server = self.servers[n].clone();
            let outputs =
                Arc::make_mut(&mut server).step(self.now, input.map(|input| input.value), bounds.disk_steps);
            let outputs: Arc<[Output]> = outputs.into();
            self.cache.borrow_mut().steps.put(key, (server.clone(), outputs.clone()));
            (server, outputs)
        });
        self.servers[n] = server;
        outputs.iter().for_each(|output| self.on_output(n, output.clone()));
    }

    fn on_output(&mut self, n: usize, output: Output) {
        let from = StoreId(n as u32 + 1);
        match output {
            Output::Peer { to, msg, data } => {
                assert_eq!(msg.invalid(), None, "{from} sends {to} an invalid message: {msg:?}");
                let to_n = to.0 as usize - 1;
                if self.is_up(to) {
                    let (bulk, data) = (msg.is_bulk(), data.concat().into());
                    self.send(n, to_n, bulk, Input::Peer { from, snapshot: 0, msg, data });
                } else {
                    self.send(to_n, n, false, Input::PeerUnreachable { peer: to })
                }
            }
            Output::Reply { conn, request, msg, .. } => {
                self.replies.entry(conn as u8).or_default().push_back((request, msg));
            }
            Output::Master(ask) => {
                let answer = self.answer_query(n, ask);
                let input = Input::MasterAnswer { handle: ask.handle, number: ask.number, answer };
                self.master_answers.entry(n).or_default().push_back(input.into());
            }
            Output::Renewed(renewed) if renewed.removals.is_empty() => {}
            Output::Renewed(Renewed { session, removals, .. }) => {
                self.apply(Command::Confirmed { store: from, session, removals });
            }
            Output::SessionOver(_) => panic!("a store ends its lease, although its disk does not stall"),
            Output::Failed(why) => {
                panic!("a store reports a failed disk, although disks do not fail here: {why}")
            }
            Output::Disk(_) => unreachable!("the server's own"),
            // No client in this check reads the validity table.
            Output::Validity(_) => {}
        }
    }

    // --- writers ---------------------------------------------------------------------------

    fn begin_write(&mut self, w: u8) {
        let writer = &mut self.writers[w as usize];
        writer.seq += 1;
        writer.awaits_reply = true;
        self.send_write(w);
    }

    /// Gets the configuration of the chunk from the masters, and sends an append to its primary.
    fn send_write(&mut self, w: u8) {
        let config = self.config();
        let (store, seq) = (config.primary, self.writers[w as usize].seq);
        let n = store.0 as usize - 1;
        let data = record(w, seq);
        let msg = ClientChunk::Write {
            request: RequestId { client: ClientId(w as u128 + 1), seq },
            lowest: seq,
            handle: config.handle,
            offset: None,
            len: data.len() as u32,
            inline: Some(Piece::of(&data)),
            create: (config.epoch.number() == 1).then(|| config.clone()),
        };
        let input =
            Input::Client { conn: w as u64, request: seq, epoch: config.epoch, snapshot: 0, msg, data };
        let incarnation = self.servers[n].incarnation;
        let writer = &mut self.writers[w as usize];
        (writer.sent_to, writer.gets_no_reply, writer.refused_at) = ((n, incarnation), false, None);
        if self.is_up(store) {
            self.client_requests.entry((w, n)).or_default().push_back(input.into())
        } else {
            self.writers[w as usize].gets_no_reply = true
        }
    }

    /// Retries an append without an answer. If the primary is down, the masters choose another one.
    fn retry(&mut self, w: u8) {
        let ChunkConfig { handle, epoch, primary, .. } = self.config();
        if !self.is_up(primary) {
            // If too few replicas are left, the masters refuse, and the client waits until one has restarted.
            let _ = self.apply_for_config(Command::Reconfigure {
                handle,
                epoch,
                remove: vec![primary],
                primary: None,
            });
        }
        self.send_write(w);
        if !self.is_up(self.config().primary) {
            // The next retry comes only after something else has happened.
            let writer = &mut self.writers[w as usize];
            (writer.gets_no_reply, writer.refused_at) = (false, Some(self.now.0));
        }
    }

    fn on_reply(&mut self, w: u8, request: u64, msg: ClientChunkReply, bounds: &Bounds) {
        let now = self.now;
        let writer = &mut self.writers[w as usize];
        if !writer.awaits_reply || writer.seq != request {
            return;
        }
        match msg {
            ClientChunkReply::Written { offset, .. } => {
                let seq = writer.seq;
                writer.awaits_reply = false;
                (writer.gets_no_reply, writer.refused_at) = (false, None);
                self.acked.push(AckedAppend { offset, writer: w, seq });
                self.acked.sort();
                if seq < bounds.writes as u64 {
                    self.begin_write(w);
                }
            }
            ClientChunkReply::Refused(_) => writer.refused_at = Some(now.0),
            other => panic!("a write is answered with {other:?}"),
        }
    }

    // --- steps -----------------------------------------------------------------------------

    fn enabled_actions(&self, bounds: &Bounds) -> Vec<Action> {
        let mut actions = vec![];
        let waiting = |queue: &VecDeque<Hashed<Input>>| !queue.is_empty();
        let peer_messages = self.peer_messages.iter().filter(|(_, queue)| waiting(queue));
        actions.extend(peer_messages.map(|((from, to, bulk), _)| Action::Deliver(*from, *to, *bulk)));
        actions.extend(
            self.client_requests.iter().filter(|(_, q)| waiting(q)).map(|((w, n), _)| Action::Ask(*w, *n)),
        );
        for (w, _) in self.replies.iter().filter(|(_, queue)| !queue.is_empty()) {
            actions.push(Action::Reply(*w));
            if self.reply_losses_left > 0 {
                actions.push(Action::LoseReply(*w));
            }
        }
        actions.extend(
            self.master_answers.iter().filter(|(_, q)| !q.is_empty()).map(|(n, _)| Action::Answer(*n)),
        );
        for (n, server) in self.servers.iter().enumerate() {
            actions.extend((!server.ops.is_empty()).then_some(Action::Disk(n)));
        }
        for (w, writer) in self.writers.iter().enumerate().filter(|(_, writer)| writer.awaits_reply) {
            let refused = writer.refused_at.is_some_and(|at| at < self.now.0);
            actions.extend((writer.gets_no_reply || refused).then_some(Action::Retry(w as u8)));
        }
        let at_rest = actions.is_empty();
        let mut down = false;
        for (n, server) in self.servers.iter().enumerate() {
            if server.node.is_none() {
                down = true;
                actions.push(Action::Restart(n));
            } else if self.crashes_left > 0 && !self.is_settled(bounds) {
                actions.push(Action::Crash(n));
            }
        }
        if bounds.repair && self.wants_repair() {
            actions.push(Action::Repair);
        }
        let timers_fired = if down { TIMERS_WHILE_DOWN_MAX } else { TIMERS_MAX };
        if at_rest && !self.is_settled(bounds) && self.timers_fired < timers_fired {
            actions.push(Action::Fire);
        }
        actions
    }

    /// Whether all writes are acknowledged, all stores are up, and all replicas serve the chunk.
    fn is_settled(&self, bounds: &Bounds) -> bool {
        let all = bounds.writers as usize * bounds.writes as usize;
        let whole = !bounds.repair || self.config().members.len() == STORES as usize;
        self.acked.len() == all
            && self.servers.iter().all(|s| s.node.is_some())
            && whole
            && self.config().members.iter().all(|m| self.read(*m).is_some())
    }

    fn wants_repair(&self) -> bool {
        let handle = self.chunk_handle();
        self.config().members.len() < STORES as usize
            && self.masters.repair(handle).is_none()
            && self.servers.iter().all(|s| s.node.is_some())
    }

    fn act(&mut self, action: Action, bounds: &Bounds) {
        if matches!(action, Action::Crash(_) | Action::Restart(_) | Action::Reply(_)) {
            self.timers_fired = 0;
        }
        match action {
            Action::Deliver(from, to, bulk) => {
                let input = pop(self.peer_messages.get_mut(&(from, to, bulk)));
                self.step(to, Some(input), bounds);
            }
            Action::Ask(w, n) => {
                let input = pop(self.client_requests.get_mut(&(w, n)));
                self.step(n, Some(input), bounds);
            }
            Action::Reply(w) => {
                let (request, msg) = pop(self.replies.get_mut(&w));
                self.on_reply(w, request, msg, bounds);
            }
            Action::LoseReply(w) => {
                let _ = pop(self.replies.get_mut(&w));
                self.reply_losses_left -= 1;
                self.writers[w as usize].gets_no_reply = true;
            }
            Action::Answer(n) => {
                let input = pop(self.master_answers.get_mut(&n));
                self.step(n, Some(input), bounds);
            }
            Action::Disk(n) => self.step(n, None, bounds),
            Action::Crash(n) => {
                self.crashes_left -= 1;
                self.crash(n);
            }
            Action::Restart(n) => self.restart(n),
            Action::Retry(w) => self.retry(w),
            Action::Repair => {
                let (handle, epoch) = (self.chunk_handle(), self.config().epoch);
                // The masters refuse the repair if an old copy must be deleted first.
                let _ = self.apply(Command::BeginRepair { handle, epoch });
                (0..STORES as usize).for_each(|n| self.renew_lease(n));
            }
            Action::Fire => {
                self.timers_fired += 1;
                let due = self.servers.iter().filter_map(|s| s.node.as_ref()?.deadline()).min();
                self.now = due.unwrap_or(self.now).max(self.now + Span(1));
                for n in 0..STORES as usize {
                    if self.servers[n].node.is_some() {
                        self.step(n, Some(Input::Wake.into()), bounds);
                        // The masters repeat an instruction until it is carried out. A store may postpone a
                        // copy until the repetition.
                        let store = StoreId(n as u32 + 1);
                        let is_instructed = !self.masters.removals_for(store, 1).0.is_empty()
                            || !self.masters.repairs_for(store).is_empty();
                        if is_instructed {
                            self.renew_lease(n);
                        }
                    }
                }
            }
        }
    }

    // --- what must hold --------------------------------------------------------------------

    /// The whole chunk, if this replica serves it at once; `None` if it refuses or must contact another store
    /// first.
    fn read(&self, store: StoreId) -> Option<Vec<u8>> {
        let server = &self.servers[store.0 as usize - 1];
        let key = (server.hash, self.masters_hash, self.now);
        let known = self.cache.borrow_mut().reads.get(&key);
        known.unwrap_or_else(|| {
            let read = self.read_from(server);
            self.cache.borrow_mut().reads.put(key, read.clone());
            read
        })
    }

    fn read_from(&self, server: &Server) -> Option<Vec<u8>> {
        let (mut node, mut disk) = (server.node.clone()?, server.disk.clone());
        let epoch = node.chunk_view(self.chunk_handle())?.config.epoch;
        let msg = ClientChunk::Read { handle: self.chunk_handle(), offset: 0, len: 4096, stale: false };
        let read =
            Input::Client { conn: CHECKER_CONN, request: 0, epoch, snapshot: 0, msg, data: Bytes::new() };
        let mut inputs = VecDeque::from([read]);
        while let Some(input) = inputs.pop_front() {
            let mut out = vec![];
            node.step(self.now, input, &mut out);
            for output in out {
                match output {
                    Output::Disk(op) => inputs.push_back(Input::Disk(disk.perform(op))),
                    Output::Reply {
                        conn: CHECKER_CONN, msg: ClientChunkReply::Data { .. }, data, ..
                    } => {
                        return Some(data.concat());
                    }
                    Output::Master(MasterQuery { handle, number, kind: QueryKind::Confirm }) => {
                        inputs.push_back(Input::MasterAnswer { handle, number, answer: Ok(self.config()) });
                    }
                    _ => {}
                }
            }
        }
        None
    }

    /// Checks guarantee P2: a read returns everything that was acknowledged before.
    fn check_reads(&self) {
        for n in 1..=STORES {
            let Some(bytes) = self.read(StoreId(n)) else { continue };
            for AckedAppend { offset, writer, seq } in &self.acked {
                let (wanted, at) = (record(*writer, *seq), *offset as usize);
                let got = bytes.get(at..at + wanted.len());
                assert_eq!(got, Some(&wanted[..]), "s{n} serves a read without {writer}/{seq} at {at}");
            }
        }
    }

    /// Checks guarantees P1 and P3: when nothing more can happen, all writes are acknowledged, each record is
    /// there once, and all replicas are equal.
    fn check_end(&self, bounds: &Bounds) {
        assert!(
            self.is_settled(bounds),
            "stuck: {:?} acknowledged, {:?}, writers {:?}, served {:?}",
            self.acked,
            self.config(),
            self.writers,
            self.config().members.iter().map(|m| self.read(*m)).collect::<Vec<_>>()
        );
        let all: Vec<u8> = self.acked.iter().flat_map(|a| record(a.writer, a.seq)).collect();
        for member in self.config().members {
            let bytes =
                self.read(member).expect("each replica serves the chunk, as `is_settled` has checked");
            assert_eq!(bytes, all, "{member} does not serve the acknowledged records in their order");
        }
    }
}

fn pop<T>(queue: Option<&mut VecDeque<T>>) -> T {
    queue.and_then(|q| q.pop_front()).expect("enabled")
}
