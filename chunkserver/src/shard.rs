//! A shard: one store with a thread and an io_uring of its own. It passes events to the node, and carries out
//! what the node requests. The tasks on this thread share their state without locks, and none of them may
//! block it. Under load, further threads take over sockets and disk operations (`lanes`).
//!
//! This folder owns the node and the store's connections. It reaches the masters only through messages to
//! `control`.

pub(crate) mod callers;
pub(crate) mod counters;
pub(crate) mod direct_read;
pub(crate) mod incoming;
mod lane_socket;
mod lanes;
pub(crate) mod outgoing;
mod queue;
pub(crate) mod reader;
mod received;
pub(crate) mod siblings;
pub(crate) mod slow;
mod stages;
mod transport;

use crate::config::Config;
use crate::directory::capacity::{DiskShare, StoreDevices};
use crate::directory::{DataDir, Meta, accepts_loss, write_meta};
use crate::io::descriptors::{FdLimits, FdShortage};
use crate::io::disk::{Disk, Engine};
use crate::io::known_files::KnownFiles;
use crate::now;
use anyhow::Context;
use callers::ServedCallers;
use chunkserver_core::health::{self, Health};
use chunkserver_core::io::{ConnId, DiskDone, DiskKind, DiskOp, Input, MasterQuery, Output};
use chunkserver_core::renewal::Renewed;
use chunkserver_core::server::LogThrottle;
use chunkserver_core::server::backlog::LinkClass;
use chunkserver_core::{Node, Stats};
use common::limits::REPORTED_CHUNKS_MAX;
use common::wire::access::AccessList;
use common::wire::chunk_master::condition::FaultRecord;
use common::wire::chunk_master::{ReportedChunk, StoreRequest, TruncationCursor};
use common::wire::client_chunk::ClientChunkReply;
use common::wire::local::FileTicket;
use common::wire::slow::SLOW_MS;
use common::wire::strips::{RememberedCluster, ReportedStrip};
use common::wire::{self, Late, Message, StoreInfo};
use common::{
    ChunkHandle, ClusterId, Epoch, PeerIdentity, PublicKey, ServerId, SessionId, Span, StoreId, Time,
};
use common_net::{Credentials, HandshakeSlots};
use counters::Counters;
use direct_read::ValidityTable;
use lanes::{LaneReport, Lanes, NewLanes};
use queue::{SendQueue, UnsentReplies};
use siblings::{ServerLink, Siblings};
use slow::{PendingRequest, SlowEntry};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::net::SocketAddr;
use std::ops::Bound;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc as std_mpsc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};

/// Requests that take longer than this are reported as slow.
const SLOW_THRESHOLD: Duration = Duration::from_millis(SLOW_MS);

/// Messages from the control thread to a shard.
pub enum ToShard {
    /// The masters have registered the store: its id, the cluster, the lease, and the next chunk that they
    /// will create.
    Registered(StoreId, ClusterId, SessionId, ChunkHandle),
    Node(Input),
    /// All stores and their addresses.
    StoreTable(Vec<StoreInfo>),
    /// The callers that the store serves from now on. A store with a certificate refuses all until it has
    /// this list.
    AccessList(AccessList),
    /// Trust in a certificate authority has ended: close the connections of callers with its certificates.
    TrustEnded,
    Probe(oneshot::Sender<ShardReport>),
    /// Requests the next page of the store's chunks or strips, for masters that are being recovered.
    ListChunks {
        uuid: u128,
        cluster: RememberedCluster,
        after: ChunkHandle,
        answer: oneshot::Sender<StoreRequest>,
    },
    /// Write a checkpoint and end.
    Stop,
}

/// Messages from a shard to the control thread.
pub enum FromShard {
    Query(MasterQuery),
    /// The lease was extended, or is over.
    Lease(LeaseEvent),
    /// A store cannot be reached at the address in the table.
    StoreTableStale,
    DiskFailed(String),
}

pub enum LeaseEvent {
    /// The answer to a heartbeat has taken effect.
    Renewed(Renewed),
    /// The store serves nothing under this lease any more.
    Ended(SessionId),
}

/// The state of a shard.
#[derive(Clone, Copy, Debug)]
pub struct ShardReport {
    pub stats: Stats,
    /// Whether the store's disk and data port work.
    pub health: Health,
    /// Whether the store cannot accept a connection or open a file, for lack of descriptors.
    pub lacks_descriptors: bool,
    /// Requests and disk operations since the store was opened.
    pub counters: Counters,
    /// Incoming connections.
    pub connections: usize,
    pub lanes: LaneReport,
    pub engine: Engine,
}

/// The control thread's access to a shard.
pub struct ShardHandle {
    /// Position of the store in the configuration.
    pub store_index: usize,
    pub sender: mpsc::UnboundedSender<ToShard>,
    pub receiver: mpsc::UnboundedReceiver<FromShard>,
    /// Address of the store's data port.
    pub addr: SocketAddr,
    pub meta: Meta,
    /// Whether an administrator has accepted that the store lacks writes.
    pub accepts_loss: bool,
    /// The lock on the data directory.
    lock: Arc<File>,
    /// The files in the data directory, watched for loss.
    pub files: KnownFiles,
    pub last_scrub: SystemTime,
    /// The faults that were recorded in the directory when it was opened.
    pub faults: Vec<FaultRecord>,
    /// The validity table, for clients on this host.
    pub validity_table: Arc<ValidityTable>,
    /// Proves to the store that a client may read its files, and to the client that this is the store. Only
    /// used in a cluster with certificates.
    pub ticket: FileTicket,
    pub dev_ino: (u64, u64),
    pub share: DiskShare,
    /// The position of the last truncation that the masters have reported to this store.
    pub truncation_cursor: TruncationCursor,
    /// The masters' table of stores. It outlasts a lease, since an outage can end those of all stores at
    /// once.
    pub store_table: common::wire::chunk_master::store_table::StoreTable,
    /// Receives a value when the thread has ended and all its files are closed.
    pub thread_ended: oneshot::Receiver<()>,
}

impl ShardHandle {
    /// A job for `DirThreads::run` that replaces `meta.toml`. It keeps the directory locked, since it can
    /// outlast the shard, and must not undo what the next process writes.
    pub fn meta_writer(&self, meta: Meta) -> impl FnOnce(&Path) -> anyhow::Result<()> + Send + use<> {
        let lock = self.lock.clone();
        move |dir: &Path| {
            let written = write_meta(dir, &meta);
            drop(lock);
            written.with_context(|| format!("write meta.toml in {}", dir.display()))
        }
    }
}

pub struct Shard {
    pub id: Cell<StoreId>,
    pub cluster: ClusterId,
    pub engine: Engine,
    /// The chunkserver's credential; empty in an open cluster.
    pub credentials: Credentials,
    /// The ticket that authorises direct reads in a cluster with certificates.
    ticket: FileTicket,
    /// Connection slots: for authenticated callers, and for those that have not sent their `Hello` yet.
    pub conn_slots: Semaphore,
    handshake_slots: Arc<HandshakeSlots>,
    /// The attempts to accept a connection that fail for lack of file descriptors.
    failed_accepts: RefCell<FdShortage>,
    node: RefCell<Node>,
    siblings: RefCell<Siblings>,
    /// The empty list for the outputs of the next step, which saves an allocation for each.
    outbox: Cell<Vec<Output>>,
    disk: Disk,
    lanes: Lanes,
    validity_table: Arc<ValidityTable>,
    control: mpsc::UnboundedSender<FromShard>,
    pub conns: RefCell<HashMap<ConnId, Rc<SendQueue>>>,
    /// Total size of the replies that are not sent to clients yet.
    pub unsent: Rc<UnsentReplies>,
    next_conn_id: Cell<ConnId>,
    pub peer_links: RefCell<BTreeMap<(StoreId, LinkClass), Rc<SendQueue>>>,
    /// Connections that could not be made at the last attempt. Messages that were queued for them are lost.
    pub failed_links: RefCell<BTreeSet<(StoreId, LinkClass)>>,
    /// Address and chunkserver of each store.
    pub store_table: RefCell<HashMap<StoreId, (SocketAddr, ServerId)>>,
    /// The callers that the store serves, in a cluster with certificates.
    pub served_callers: RefCell<Option<ServedCallers>>,
    access_list_ready: Notify,
    pub lease_renewals: Cell<u64>,
    /// Until when the store has had a lease.
    leased_until: Cell<Time>,
    /// Limits how often refused callers are logged.
    pub refusal_log: RefCell<LogThrottle>,
    pub table_changed: Notify,
    /// Requests and disk operations since the store was opened.
    pub counters: RefCell<Counters>,
    deadline: Cell<Option<Time>>,
    deadline_changed: Notify,
}

/// Starts the shard of a store. When this returns, the shard has bound its port and waits for the store's id.
pub fn start(
    store: usize,
    dir: DataDir,
    config: &Config,
    files: FdLimits,
    credentials: Credentials,
    devices: StoreDevices,
    link: ServerLink,
) -> anyhow::Result<ShardHandle> {
    devices.set(store, dir.dev_ino.0);
    let port = if config.port == 0 { 0 } else { config.port + store as u16 };
    let addr = SocketAddr::new(config.bind, port);
    let listener = common_net::listen(addr).with_context(|| format!("listen on the data port {addr}"))?;
    let addr = listener.local_addr()?;
    let (to, inbox) = mpsc::unbounded_channel();
    let (outbox, from) = mpsc::unbounded_channel();
    let (ends, ended) = oneshot::channel();
    let validity_table = Arc::new(ValidityTable::new().context("make a file in memory")?);
    // Create the ticket even in an open cluster, since the server may get its certificate later.
    let ticket = FileTicket::new(rand::random());
    let handle = ShardHandle {
        store_index: store,
        sender: to,
        receiver: from,
        addr,
        meta: dir.meta.clone(),
        accepts_loss: accepts_loss(&dir.path),
        lock: dir.lock.clone(),
        files: dir.files.clone(),
        last_scrub: crate::directory::last_scrub::read(&dir.path),
        faults: crate::directory::faults::read(&dir.path),
        validity_table: validity_table.clone(),
        ticket,
        dev_ino: dir.dev_ino,
        share: DiskShare::new(&dir, config.stores_on_disk, devices).context("ask the disk what is free")?,
        truncation_cursor: TruncationCursor::default(),
        store_table: Default::default(),
        thread_ended: ended,
    };
    let (up, is_up) = std_mpsc::channel();
    let choice = config.engine;
    let (lanes, lane_threads) = NewLanes::start(store, config)?;
    std::thread::Builder::new().name(format!("shard-{store}")).spawn(move || {
        let setup =
            ShardSetup { files, credentials, ticket, validity_table, lanes, link, inbox, control: outbox };
        crate::io::engine::run(choice, up, |engine| run(dir, listener, engine, setup));
        // The lanes end with this thread's runtime. Until then, they can have sockets and files open.
        for thread in lane_threads {
            if thread.join().is_err() {
                tracing::error!("a lane has panicked; report this defect");
            }
        }
        // If the server has ended, nobody receives this.
        let _ = ends.send(());
    })?;
    is_up.recv().context("a shard's thread ended at once")??;
    Ok(handle)
}

/// The limits, credentials and channels that a shard's thread starts with.
struct ShardSetup {
    files: FdLimits,
    credentials: Credentials,
    ticket: FileTicket,
    validity_table: Arc<ValidityTable>,
    lanes: NewLanes,
    link: ServerLink,
    inbox: mpsc::UnboundedReceiver<ToShard>,
    control: mpsc::UnboundedSender<FromShard>,
}

async fn run(dir: DataDir, listener: std::net::TcpListener, engine: Engine, setup: ShardSetup) {
    let ShardSetup { files, credentials, ticket, validity_table, lanes, link, mut inbox, control } = setup;
    // The thread has no other task yet, so it may wait for the disk.
    let scrub_cursor = crate::directory::scrub_cursor::read(&dir.path);
    let DataDir { files: known_files, recovered, locked_files: locked, lock, .. } = dir;
    let (id, cluster, session, next_chunk) = loop {
        match inbox.recv().await {
            Some(ToShard::Registered(id, cluster, session, next_chunk)) => {
                break (id, cluster, session, next_chunk);
            }
            Some(ToShard::Probe(answer)) => {
                let stats = Stats::of(&recovered.store);
                let _ = answer.send(ShardReport {
                    stats,
                    health: Health::default(),
                    lacks_descriptors: false,
                    counters: Counters::default(),
                    connections: 0,
                    lanes: LaneReport::default(),
                    engine,
                });
            }
            Some(ToShard::ListChunks { uuid, cluster, after, answer }) => {
                let from = |after| recovered.chunks.range((Bound::Excluded(after), Bound::Unbounded));
                let chunks = from(after).take_while(|(handle, _)| !handle.is_strip());
                let strips = from(after.max(ChunkHandle::HOLE.strip(0)));
                let _ = answer.send(report(
                    uuid,
                    cluster,
                    chunks.map(|(_, state)| state.to_report()),
                    strips.filter_map(|(_, state)| state.to_strip_report()),
                    |strip| recovered.tombstones.get(&strip).copied().unwrap_or_default(),
                ));
            }
            Some(ToShard::Stop) | None => return,
            Some(_) => {}
        }
    };
    let lanes = lanes.connect(engine);
    let disk = Disk::new(engine, known_files, locked, files.segments_beside(lanes.count()));
    let shard = Rc::new(Shard {
        id: Cell::new(id),
        cluster,
        engine,
        credentials,
        ticket,
        conn_slots: Semaphore::new(files.conns),
        handshake_slots: HandshakeSlots::sized_for(files.conns),
        failed_accepts: RefCell::default(),
        node: RefCell::new(Node::new(id, recovered)),
        siblings: RefCell::new(Siblings::join(link)),
        disk,
        lanes,
        validity_table,
        control,
        conns: RefCell::default(),
        unsent: Rc::default(),
        next_conn_id: Cell::new(1),
        peer_links: RefCell::default(),
        failed_links: RefCell::default(),
        store_table: RefCell::default(),
        served_callers: RefCell::default(),
        access_list_ready: Notify::new(),
        lease_renewals: Cell::new(0),
        // The masters have just registered the store.
        leased_until: Cell::new(now()),
        refusal_log: RefCell::default(),
        table_changed: Notify::new(),
        counters: RefCell::default(),
        deadline: Cell::new(None),
        deadline_changed: Notify::new(),
        outbox: Cell::default(),
    });
    // The node has moved the recovered chunks into its own tables, and freed those of the recovery.
    crate::io::buffers::trim_heap_in_background();
    tokio::task::spawn_local(timer(shard.clone()));
    tokio::task::spawn_local(incoming::accept(shard.clone(), listener));
    if stages::are_logged() {
        shard.feed(Input::RecordStages);
    }
    if let Some(cursor) = scrub_cursor {
        shard.feed(Input::ResumeScrub(cursor));
    }
    shard.feed(Input::Registered { session, next_chunk });
    shard.feed(Input::BeginInventories);
    shard.feed(Input::BeginProbes);
    shard.feed(Input::BeginFlowControl);
    while let Some(message) = inbox.recv().await {
        match message {
            ToShard::Registered(_, _, session, next_chunk) => {
                shard.feed(Input::Registered { session, next_chunk })
            }
            ToShard::Node(input) => shard.feed(input),
            ToShard::StoreTable(stores) => {
                shard
                    .feed(Input::StoresLost(stores.iter().filter(|s| s.given_up).map(|s| s.store).collect()));
                let table = stores.into_iter().map(|s| (s.store, (s.addr, s.server))).collect();
                outgoing::close_stale_links(&shard, &table);
                *shard.store_table.borrow_mut() = table;
                shard.table_changed.notify_waiters();
            }
            ToShard::AccessList(list) => shard.apply_access_list(list.into()),
            ToShard::TrustEnded => {
                let own = shard.credentials.get();
                let is_trusted = |by: &PublicKey| own.as_ref().is_none_or(|own| own.trusts(by));
                shard.end_conns(|conn| conn.authority.get().is_some_and(|by| !is_trusted(&by)));
            }
            ToShard::Probe(answer) => {
                lanes::answer_probe(&shard, answer);
                crate::io::buffers::free_unused(std::time::Instant::now());
            }
            ToShard::ListChunks { uuid, cluster, after, answer } => {
                let node = shard.node.borrow();
                let chunks = node.chunks_after(after);
                let strips = node.strips_after(after);
                let _ = answer.send(report(uuid, cluster, chunks, strips, |strip| node.tombstone(strip)));
            }
            ToShard::Stop => break,
        }
    }
    shard.stop().await;
    drop(lock);
}

/// The next report for masters that are being recovered. Only a store that has strips names them.
fn report(
    uuid: u128,
    cluster: RememberedCluster,
    chunks: impl Iterator<Item = ReportedChunk>,
    strips: impl Iterator<Item = ReportedStrip>,
    tombstone_of: impl Fn(ChunkHandle) -> Epoch,
) -> StoreRequest {
    let (chunks, is_all) = take_page(chunks, REPORTED_CHUNKS_MAX);
    // Each page of strips also lists all stores, which can take three quarters of a message.
    let is_large = cluster.stores.len() > common::limits::WHOLE_TABLE_STORES_MAX;
    let (strips, last) =
        take_page(strips, if is_large { REPORTED_CHUNKS_MAX / 4 } else { REPORTED_CHUNKS_MAX });
    let removals = Late(strips.iter().filter_map(|held| held.removal(tombstone_of(held.strip))).collect());
    if chunks.is_empty() && !strips.is_empty() {
        StoreRequest::ReportStrips { uuid, strips, cluster, last, removals }
    } else {
        StoreRequest::ReportChunks { uuid, chunks, last: is_all && strips.is_empty() }
    }
}

/// Up to `limit` of these chunks or strips, and whether that is all of them.
fn take_page<T>(mut held: impl Iterator<Item = T>, limit: usize) -> (Vec<T>, bool) {
    let some = held.by_ref().take(limit).collect();
    (some, held.next().is_none())
}

impl Shard {
    pub fn next_conn_id(&self) -> ConnId {
        self.next_conn_id.replace(self.next_conn_id.get() + 1)
    }

    /// Applies a new access list, and closes the connections of callers that were removed.
    fn apply_access_list(&self, served: ServedCallers) {
        let mut current = self.served_callers.borrow_mut();
        if let Some(earlier) = &*current {
            self.end_conns(|conn| conn.identity.get().is_some_and(|who| served.revokes(earlier, &who)));
        }
        *current = Some(served);
        self.access_list_ready.notify_one();
    }

    fn end_conns(&self, is_ended: impl Fn(&SendQueue) -> bool) {
        self.conns.borrow().values().filter(|conn| is_ended(conn)).for_each(|conn| conn.end());
    }

    fn on_renewed(&self, until: Time) {
        self.lease_renewals.set(self.lease_renewals.get() + 1);
        let was_cut_off = self.is_cut_off();
        self.leased_until.set(until);
        if was_cut_off {
            // Wake the connections of other stores that wait in `wait_until_listed` to be accepted.
            self.table_changed.notify_waiters();
        }
    }

    /// Whether the store has been without a lease for so long that it refuses connections from other stores:
    /// the masters may have removed one of them since.
    pub fn is_cut_off(&self) -> bool {
        health::is_cut_off(now(), self.leased_until.get())
    }

    /// Requests a new table of stores and the access list at once.
    pub fn request_store_table(&self) {
        self.send_to_control(FromShard::StoreTableStale);
    }

    fn report(&self) -> ShardReport {
        let age_ms = |since: Option<Time>| since.map_or(0, |since| now().since(since).0 / 1_000_000);
        let not_accepting = self.failed_accepts.borrow().duration(Instant::now());
        ShardReport {
            stats: self.node.borrow().stats(),
            health: Health {
                stalled_ms: age_ms(self.node.borrow().disk_stalled_since()),
                not_accepting_ms: not_accepting.map_or(0, |time| time.as_millis() as u64),
            },
            lacks_descriptors: not_accepting.is_some() || self.disk.lacks_descriptors(),
            counters: *self.counters.borrow(),
            connections: self.conns.borrow().len(),
            lanes: self.lanes.report(),
            engine: self.engine,
        }
    }

    /// Remembers a request that took long and is answered now.
    fn record_slow_request(&self, began: PendingRequest) {
        let took = began.at.elapsed();
        let received = now() - Span(took.as_nanos() as u64);
        let waited = began.write_id.and_then(|_| self.node.borrow().last_straggler(began.handle));
        let last_replica = waited.map(|(last, since)| (last, since.since(received).0 / 1000));
        self.counters.borrow_mut().slow.add(SlowEntry {
            request: began,
            answered_at: began.at + took,
            slowest_replica: last_replica,
        });
    }

    /// Passes an event to the node, and carries out what it requests.
    pub fn feed(self: &Rc<Self>, input: Input) {
        self.feed_from(None, input);
    }

    /// Like `feed`, for a message that has arrived through this lane.
    fn feed_from(self: &Rc<Self>, lane: Option<usize>, input: Input) {
        let news = self.siblings.borrow_mut().take_news();
        if let Some(siblings) = news {
            self.step(None, Input::Siblings(siblings));
        }
        self.step(lane, input);
    }

    fn step(self: &Rc<Self>, lane: Option<usize>, input: Input) {
        stages::log_input(self.id.get(), &input);
        let mut out = self.outbox.take();
        let deadline = {
            let mut node = self.node.borrow_mut();
            let was_seeking = node.is_disk_seeking();
            node.step(now(), input, &mut out);
            self.siblings.borrow_mut().publish(node.link_use());
            node.stages().iter().for_each(|stage| stages::log_stage(self.id.get(), *stage));
            if node.is_disk_seeking() != was_seeking {
                let kind = if was_seeking { "fast" } else { "seeking" };
                tracing::info!(store = %self.id.get(), kind, "measured the kind of the disk");
            }
            node.deadline()
        };
        for output in &out {
            if let Output::Validity(update) = output {
                self.validity_table.apply(*update);
            }
        }
        for output in out.drain(..) {
            self.perform(output, lane);
        }
        self.outbox.set(out);
        if deadline != self.deadline.replace(deadline) {
            self.deadline_changed.notify_one();
        }
    }

    fn perform(self: &Rc<Self>, output: Output, origin: Option<usize>) {
        match output {
            Output::Reply { conn, request, msg, data } => {
                // The client may have closed its connection.
                if let Some(queue) = self.conns.borrow().get(&conn) {
                    let is_member = matches!(queue.identity.get(), Some(PeerIdentity::Member { .. }));
                    let data = match msg {
                        ClientChunkReply::Located { .. } if is_member => {
                            vec![self.ticket.encode().to_vec().into()]
                        }
                        _ => data,
                    };
                    let len = data.iter().map(|d| d.len()).sum();
                    let began = queue.finish_request(request);
                    stages::log_reply(self.id.get(), began, &msg);
                    self.counters.borrow_mut().on_reply(&msg, len, began.map(|began| began.at));
                    if let Some(began) = began.filter(|began| began.at.elapsed() >= SLOW_THRESHOLD) {
                        self.record_slow_request(began);
                    }
                    queue.push(self.frame(request, &msg, len), data);
                }
            }
            Output::Working { conn, requests } => {
                if let Some(queue) = self.conns.borrow().get(&conn) {
                    queue.push(self.frame(0, &ClientChunkReply::Working { requests }, 0), vec![]);
                }
            }
            Output::ReadOn(conn) => {
                if let Some(queue) = self.conns.borrow().get(&conn) {
                    queue.wake_reader();
                }
            }
            Output::Peer { to, msg, data } => {
                self.counters.borrow_mut().on_peer_message(&msg, data.iter().map(|d| d.len()).sum());
                outgoing::send(self, to, &msg, data)
            }
            Output::Master(ask) => {
                self.counters.borrow_mut().on_query(&ask.kind);
                self.send_to_control(FromShard::Query(ask))
            }
            Output::Renewed(renewed) => {
                self.on_renewed(renewed.until);
                self.send_to_control(FromShard::Lease(LeaseEvent::Renewed(renewed)))
            }
            Output::SessionOver(session) => {
                self.send_to_control(FromShard::Lease(LeaseEvent::Ended(session)))
            }
            Output::Failed(why) => self.send_to_control(FromShard::DiskFailed(why)),
            // `feed` has already applied these updates, before all other outputs.
            Output::Validity(_) => {}
            Output::Disk(op) => {
                self.lanes.on_disk_op_requested();
                tokio::task::spawn_local(self.clone().perform_disk_op(op, origin));
            }
        }
    }

    /// Carries out a disk operation. `origin` is the lane of the message that has caused it.
    async fn perform_disk_op(self: Rc<Self>, op: DiskOp, origin: Option<usize>) {
        let consequence = match op.kind {
            DiskKind::Allocate { .. } => Some("the store counts as full"),
            DiskKind::Release => Some("an empty segment keeps its room"),
            _ => None,
        };
        let measured = counters::disk_op_index(&op.kind);
        let began = Instant::now();
        // A seeking disk needs its operations in the order of the queue, which several rings would not keep.
        let may_leave = self.lanes.count() > 0 && !self.node.borrow().is_disk_seeking();
        let (result, crcs) = if may_leave && let Some(lane) = self.lanes.for_disk_op(&op, origin) {
            self.disk.perform_on(lane, op.file, op.kind).await
        } else {
            (self.disk.perform(op.file, op.kind).await, vec![])
        };

        self.lanes.on_disk_op_done();
        self.counters.borrow_mut().on_disk_op(measured, began, result.is_ok());
        if let (Some(consequence), Err(why)) = (consequence, &result) {
            tracing::warn!(%why, "{consequence}");
        }
        // The node would take a failed read for the damage of a single replica.
        if result.is_err()
            && let Some(why) = self.disk.loss()
        {
            self.feed(Input::FileLost(why));
        }
        let done = DiskDone { token: op.token, result };
        self.feed(if crcs.is_empty() { Input::Disk(done) } else { Input::DiskWithCrcs(done, crcs) });
    }

    /// Encodes a frame. Its header contains the latest snapshot that the store knows of.
    pub fn frame<M: Message>(&self, request: u64, msg: &M, payload_len: usize) -> Vec<u8> {
        let frame = wire::frame(self.cluster, request, 0, msg, payload_len);
        wire::with_snapshot(frame, self.node.borrow().snapshot())
    }

    fn send_to_control(&self, message: FromShard) {
        // The control thread ends only with the process.
        let _ = self.control.send(message);
    }

    /// Writes a last checkpoint, so that the next start is quick. Waits for it only a few seconds.
    async fn stop(self: &Rc<Self>) {
        const LIMIT: Duration = Duration::from_secs(5);
        self.feed(Input::Checkpoint { defragments: false });
        let began = Instant::now();
        let is_done = || self.node.borrow().is_idle() || self.node.borrow().has_failed();
        while !is_done() && began.elapsed() < LIMIT {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Wakes the node at its deadline.
async fn timer(shard: Rc<Shard>) {
    loop {
        let moved = shard.deadline_changed.notified();
        match shard.deadline.get() {
            None => moved.await,
            Some(at) => {
                let wait = Duration::from_nanos(at.since(now()).0);
                if tokio::time::timeout(wait, moved).await.is_err() {
                    shard.feed(Input::Wake);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resident_mib() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
    }

    /// Frees 126 MiB between allocations that stay, as a recovery does. `step` must return most of that.
    fn assert_returns_memory<T>(step: impl FnOnce() -> T) -> T {
        let pieces: Vec<Vec<u8>> = (0..4096).map(|_| vec![1; 32 << 10]).collect();
        let kept: Vec<Vec<u8>> = pieces.into_iter().skip(63).step_by(64).collect();
        let before = resident_mib();
        let result = step();

        let began = Instant::now();
        while resident_mib() + 64 > before {
            assert!(began.elapsed() < Duration::from_secs(30), "{} of {before} MiB stay", resident_mib());
            std::thread::sleep(Duration::from_millis(5));
        }
        drop(std::hint::black_box(kept));
        result
    }

    #[test]
    fn a_store_returns_free_memory_when_it_starts() {
        if !crate::tests::is_alone_with_few_files("shard::tests::a_store_returns_free_memory_when_it_starts")
        {
            return;
        }
        let dir = tempfile::TempDir::new().unwrap();
        let text =
            "masters = []\nrack = 'r1'\ndata = []\nlog_segment_bytes = '8MiB'\nsegment_bytes = '16MiB'";
        let config: Config = toml::from_str(text).unwrap();

        let opened = assert_returns_memory(|| {
            crate::directory::open(dir.path(), &config, common::ClusterId(0)).unwrap()
        });
        let limits = FdLimits::for_stores(1);
        let shard = start(
            0,
            opened,
            &config,
            limits,
            Credentials::default(),
            StoreDevices::default(),
            ServerLink::default(),
        )
        .unwrap();
        let registered = ToShard::Registered(StoreId(1), ClusterId(1), SessionId(1), ChunkHandle(1));
        assert_returns_memory(|| assert!(shard.sender.send(registered).is_ok()));
    }
}
