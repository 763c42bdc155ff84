//! A simulated cluster: stores, clients and masters with one seed and virtual time. The stores and the
//! masters' state machine are the real code.
//!
//! Fault model: A connection delivers its messages in order or breaks, and may delay them. Processes are
//! killed or paused. Power fails, but a disk keeps what was flushed. Reads fail at times, but not twice.
//! Disks and masters are slow at times. Clocks run at different rates. The masters' log never fails, because
//! Raft has its own tests, but the leader changes, and its answers can be lost. A disk can be set back to an
//! image from before the last position that its store has reported, or to any image if all other stores work.

mod check;
mod client_links;
mod clients;
mod clones;
mod damage;
mod degraded_streams;
mod direct_reads;
mod events;
mod fences;
mod hard_disks;
mod images;
mod leases;
mod masters;
pub mod plan;
mod puts;
mod range_reads;
mod recovery;
pub mod scenarios;
mod snapshots;
mod strips;
mod truncations;
mod uploads;

use crate::disk::MemDisk;
use crate::fingerprint::Fingerprint;
use crate::stats::RunStats;
use bytes::Bytes;
use chunkserver_core::Node;
use chunkserver_core::io::{DiskKind, DiskOp, FileRef, Input, Output};
use chunkserver_core::position::RecordedPosition;
use chunkserver_core::store::checkpoint::first_checkpoint;
use chunkserver_core::store::recover::{RecoverError, recover};
use chunkserver_core::store::{Recovered, StoreConfig};
use clones::FIRST_CLONE_CONN;
use common::fence::EnforcedFences;
use common::limits::{LOG_BATCH_BYTES_MAX, SELF_FENCE_MS};
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::Peer;
use common::wire::chunk_master::{Register, ReplicaRemoval, TruncationCursor};
use common::wire::client_master::{MasterReply, Mutation, Owner, Policy};
use common::wire::frame::Kind;
use common::wire::strips::StripMessage;
use common::{ChunkHandle, ClientId, Code, RequestId, SessionId, Span, StoreId, Time};
use events::Event;
use master_core::{Command, LogCommand};
use masters::Masters;
use plan::{FaultKind, Plan};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use snapshots::SnapshotRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use truncations::{FIRST_TRUNCATE_CONN, TruncationKind};

/// Configuration of a store that is small enough for tests. Its log is soon full.
pub fn small_store(tag: u64, incarnation: u64) -> StoreConfig {
    StoreConfig {
        accepts_loss: false,
        tag,
        incarnation,
        log_segment_bytes: LOG_BATCH_BYTES_MAX as u64 + 64 * 1024,
        log_segments: 4,
        extent_segment_bytes: 16 * 1024 * 1024,
        segments_max: 8,
        scrub_period_s: 1,
        tombstone_horizon_ms: 300,
        segment_release_ms: 20,
        reply_cache_ms: 5000,
    }
}

/// A disk with an empty store.
pub fn empty_disk(config: &StoreConfig) -> MemDisk {
    let checkpoint = first_checkpoint(config);
    let mut disk = MemDisk::default().with_file(FileRef::Checkpoint(1), &checkpoint, checkpoint.len() as u64);
    for slot in 0..config.log_segments as u32 {
        disk = disk.with_file(FileRef::Log(slot), &[], config.log_segment_bytes);
    }
    disk
}

/// Registration of the n-th store. Each store is a server of its own in a rack of its own.
pub fn register(n: usize, store: Option<StoreId>, incarnation: u64) -> Register {
    Register {
        store,
        uuid: 7000 + n as u128,
        server_uuid: 9000 + n as u128,
        incarnation,
        boot_id: 1,
        dev_ino: (1, n as u64),
        rack: format!("r{n}"),
        addr: ([127, 0, 0, 1], 1000 + n as u16).into(),
        capacity: 1 << 40,
        used: 0,
    }
}

/// Recovers a store from a disk. Like a real server, first syncs the writes of a killed process.
pub fn open(config: StoreConfig, disk: &mut MemDisk) -> Result<Recovered, RecoverError> {
    disk.sync_all();
    let bytes = config.extent_segment_bytes;
    let mut read = |file, offset, len| disk.try_read(file, offset, len);
    recover(config, &mut read, &|segment| disk.len(FileRef::Extents(segment)) >= bytes)
}

/// Creates a file, or opens an existing one.
pub(crate) fn create(path: String, chunk: bool) -> Mutation {
    Mutation::Create {
        path: path.into_bytes(),
        mode: 0o644,
        owner: Owner::default(),
        exclusive: false,
        parents: false,
        chunk,
        near: String::new(),
    }
}

#[derive(Default)]
struct Server {
    id: StoreId,
    config: StoreConfig,
    disk: MemDisk,
    /// The times of the disk with `Options::hard_disks`.
    mechanics: Option<hard_disks::Mechanics>,
    node: Option<Node>,
    incarnation: u64,
    session: SessionId,
    /// Drift of this store's clock against the masters' clock, in parts per million.
    drift_ppm: i64,
    /// The process is paused until then.
    paused_until: Option<Time>,
    /// The disk completes no operation before this time.
    hung_until: Time,
    /// Whether the store has failed permanently.
    lost: bool,
    /// The store cannot reach the masters before this time.
    masters_unreachable_until: Time,
    wake_at: Option<Time>,
    /// Replica removals that are durable, for the next heartbeat to confirm.
    done_removals: Vec<ReplicaRemoval>,
    /// The table is reset when the store's process restarts.
    validity_table: direct_reads::ValidityTable,
    /// How far the store has received the masters' list of truncations.
    truncation_cursor: TruncationCursor,
    /// The fences that the store enforces under its present lease.
    fences: EnforcedFences,
    /// When the store sends its next early heartbeat.
    early_heartbeat: Time,
    /// The store's log position as recorded by the masters.
    recorded: RecordedPosition,
    /// Whether the store is starting from an earlier image of its disk.
    is_rolled_back: bool,
}

/// A one-way network failure between two stores.
struct ConnectionFault {
    from: usize,
    to: usize,
    until: Time,
    disconnects: bool,
}

/// A write that a client wants to make.
#[derive(Clone, Debug)]
struct PendingWrite {
    request: RequestId,
    offset: Option<u64>,
    data: Bytes,
    unstaged_pieces: Vec<u16>,
    pushed: bool,
    primary_only: bool,
    sent_at: Time,
    /// Time of the first attempt, and the last snapshot that the client knew then.
    begun_at: Time,
    known_snapshot: u64,
}

#[derive(Clone, Debug)]
pub struct AckedWrite {
    pub writer_index: usize,
    /// The client id under which the write was sent.
    pub id: ClientId,
    pub handle: ChunkHandle,
    /// First byte in the chunk.
    pub offset: u64,
    pub data: Bytes,
    /// The write's sequence number in its chunk.
    pub serial: u64,
    /// Time of the first attempt.
    pub begun_at: Time,
    /// Time of the acknowledgement.
    pub acked_at: Time,
    /// The last snapshot that the client knew when it began the write.
    pub known_snapshot: u64,
}

impl AckedWrite {
    /// The offset in the chunk just past this write.
    fn end(&self) -> u64 {
        self.offset + self.data.len() as u64
    }

    /// Applies this write to a model of the chunk.
    fn apply_to(&self, model: &mut Vec<u8>) {
        model.resize(model.len().max(self.end() as usize), 0);
        model[self.offset as usize..self.end() as usize].copy_from_slice(&self.data);
    }
}

#[derive(Clone)]
struct Writer {
    config: ChunkConfig,
    id: ClientId,
    seq: u64,
    pending: Option<PendingWrite>,
    writes_left: u32,
    /// After a lost reply, the client does not retry before this time.
    retry_not_before: Time,
    /// The client begins no write before this time.
    idle_until: Time,
    /// The latest snapshot that the client knows of.
    known_snapshot: u64,
}

pub struct World {
    plan: Plan,
    rng: StdRng,
    now: Time,
    next_event_seq: u64,
    /// Events by their time, and then by the order in which they were added.
    queue: BTreeMap<(Time, u64), Event>,
    servers: Vec<Server>,
    masters: Masters,
    handles: Vec<ChunkHandle>,
    writers: Vec<Writer>,
    puts: Vec<puts::Put>,
    link_faults: Vec<ConnectionFault>,
    client_links: client_links::ClientLinks,
    faults_left: usize,
    snapshots: Vec<SnapshotRecord>,
    clones: Vec<clones::ChunkClone>,
    truncations: Vec<truncations::Truncation>,
    damages: Vec<damage::DamagedBlock>,
    fencing: fences::Fencing,
    /// Reads in progress, by connection.
    reads: BTreeMap<u64, clients::PendingRead>,
    range_reads: BTreeMap<u64, range_reads::RangeRead>,
    degraded: degraded_streams::DegradedStreams,
    next_read: u64,
    /// Requests for the place of data on disk: chunk and first byte.
    pending_locates: BTreeMap<u64, (ChunkHandle, u64)>,
    /// Chunk configurations as cached by readers, which rarely refresh them.
    cached_configs: Vec<ChunkConfig>,
    /// The reply to the checker's current read.
    checker_reply: Option<Result<Vec<u8>, Code>>,
    pub stats: RunStats,
    /// Latest arrival time on each connection (sender, receiver, class), to keep messages in order.
    last_arrival: BTreeMap<(usize, usize, bool), Time>,
    /// Writes with unknown outcome to chunks that were truncated away.
    uncertain_writes: Vec<(ChunkHandle, Range<usize>)>,
    pub acked: Vec<AckedWrite>,
    /// One line for each event, to compare two runs.
    pub trace: Vec<String>,
    /// Hash of the stores' outputs, if requested.
    pub fingerprint: Option<Fingerprint>,
}

/// The virtual time at the beginning. The masters have had a leader for long enough to know which stores are
/// dead.
const START_TIME: Time = Time(10_000_000_000);
/// Connections from this number on belong to readers.
const FIRST_READ_CONN: u64 = 1_000_000;
/// Connections from this number on belong to readers that ask for places on disk.
const FIRST_LOCATE_CONN: u64 = 1 << 40;
/// Maximum difference between the rates of a store's clock and the masters' clock, in millionths.
const DRIFT_PPM_MAX: i64 = 20_000;
/// Probability that a disk write or a request to the masters is slow. Slow operations take longer than a
/// primary waits for a joining replica.
const SLOW_CHANCE: f64 = 0.003;
const SLOW_READ_CHANCE: f64 = 0.02;
const SLOW_DISK_NS: Range<u64> = 100_000_000..800_000_000;
const SLOW_MASTERS_NS: Range<u64> = 300_000_000..1_500_000_000;
/// Length of a log segment with `Options::rough_disks`.
const SHORT_SEGMENT_BYTES: u64 = 256 * 1024;
/// Delay of data on a busy link, in nanoseconds.
const BUSY_LINK_NS: Range<u64> = 150_000_000..350_000_000;
/// Delay of late messages, in nanoseconds. Leases can end in this time.
const LATE_DELAY_NS: Range<u64> = 10_000_000..4_000_000_000;
/// Probability that an answer to a write is lost, and that the client then waits long before it retries.
const REPLY_LOSS_CHANCE: f64 = 0.1;
const LONG_BACKOFF_CHANCE: f64 = 0.3;
/// Probability that a reader asks the masters for the configuration before it reads.
const CONFIG_REFRESH_CHANCE: f64 = 0.02;
const READ_EVERY: Span = Span(3_000_000);

impl World {
    pub fn new(plan: Plan) -> World {
        let options = plan.options.clone();
        let mut world = World {
            rng: StdRng::seed_from_u64(plan.seed),
            now: START_TIME,
            next_event_seq: 0,
            queue: BTreeMap::new(),
            servers: vec![],
            masters: Masters::new(),
            handles: vec![],
            writers: vec![],
            puts: vec![],
            link_faults: vec![],
            client_links: client_links::ClientLinks::default(),
            faults_left: plan.faults.len(),
            snapshots: vec![],
            clones: vec![],
            truncations: vec![],
            damages: vec![],
            fencing: fences::Fencing::default(),
            reads: BTreeMap::new(),
            range_reads: BTreeMap::new(),
            degraded: degraded_streams::DegradedStreams::default(),
            next_read: FIRST_READ_CONN,
            pending_locates: BTreeMap::new(),
            cached_configs: vec![],
            checker_reply: None,
            stats: RunStats::default(),
            last_arrival: BTreeMap::new(),
            uncertain_writes: vec![],
            acked: vec![],
            trace: vec![],
            fingerprint: None,
            plan,
        };
        for n in 0..options.stores {
            let mut config = small_store(1000 + n as u64, 0);
            if options.rough_disks {
                // Use short segments, so that the log often moves on to the next one.
                let ring = config.log_segment_bytes * config.log_segments;
                config.log_segment_bytes = SHORT_SEGMENT_BYTES;
                config.log_segments = ring / SHORT_SEGMENT_BYTES;
            }
            let disk = empty_disk(&config);
            let drift_ppm = world.rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX);
            let mechanics = options.hard_disks.then(|| hard_disks::Mechanics::new(world.plan.seed, n));
            world.servers.push(Server {
                id: StoreId(n + 1),
                config,
                disk,
                mechanics,
                drift_ppm,
                ..Server::default()
            });
            world.restart(n as usize);
        }
        // Only these options may draw a random number here. Another draw would shift the random sequence, and
        // saved plans would no longer reproduce their runs.
        let is_drawn = options.losses_unsaid || options.damages > 0 || options.uploads > 0;
        let salt = if is_drawn { world.rng.random() } else { 0 };
        let command = Command::Rules { number: world.plan.rules.unwrap_or(master_core::RULES) };
        world.masters.state.apply(&LogCommand { log_time_ns: world.now.0, wall_ns: 0, salt, command });
        let policy = Policy { replication: Some(options.replicas), ..Default::default() };
        world.mutate(Mutation::SetPolicy { path: b"/".to_vec(), policy });
        let mut configs = vec![];
        for n in 0..options.chunks {
            let path = if options.uploads > 0 { world.begin_upload(n) } else { format!("/f{n}") };
            let create = create(path, true);
            let MasterReply::AttrAndChunk { chunk: Some(chunk), .. } = world.mutate(create) else {
                panic!("no chunk")
            };
            world.handles.push(chunk.config.handle);
            configs.push(chunk.config);
        }
        if world.uses_erasure_coding() {
            world.schedule_soon(Event::RangeRead);
        } else if options.append {
            world.schedule_soon(Event::Read);
        }
        world.schedule_soon(Event::Locate);
        world.cached_configs = configs.clone();
        world.schedule_soon(Event::LeaderTick);
        for n in 0..options.writers {
            let config = configs[(n % options.chunks) as usize].clone();
            let id = ClientId(n as u128 + 1);
            world.writers.push(Writer {
                config,
                id,
                seq: 0,
                pending: None,
                writes_left: options.writes,
                retry_not_before: Time(0),
                idle_until: Time(0),
                known_snapshot: 0,
            });
            if options.fences > 0 {
                world.begin_locks(n as usize);
            }
            // Most clients begin at once. The others begin later, so that chunks are also created later.
            let first = Span::from_ms(world.rng.random_range(0..=options.span_ms / 2) * (n % 3) as u64 / 2);
            world.schedule(START_TIME + first, Event::WriterStep { client: n as usize });
        }
        for number in 0..world.plan.faults.len() {
            let at = START_TIME + Span(world.plan.faults[number].at_us * 1000);
            world.schedule(at, Event::Fault { number });
        }
        world.schedule_puts();
        world
    }

    /// The sum of a counter over the processes that are running now.
    pub fn sum_of_stores(&self, counter: fn(chunkserver_core::Stats) -> u64) -> u64 {
        let nodes = self.servers.iter().filter_map(|s| s.node.as_ref());
        nodes.map(|node| counter(node.stats())).sum()
    }

    /// Virtual milliseconds since the beginning.
    pub fn elapsed_ms(&self) -> u64 {
        self.now.since(START_TIME).ms_up()
    }

    fn schedule_soon(&mut self, event: Event) {
        let delay = self.link_delay();
        self.schedule(self.now + delay, event);
    }

    /// Draws whether a disk or the masters are slow. They never are beside faulty clients, so that nothing
    /// else can make a store suspected there.
    fn is_slow(&mut self, chance: f64) -> bool {
        self.rng.random_bool(chance) && self.plan.options.client_cuts == 0
    }

    /// How long a message takes.
    fn link_delay(&mut self) -> Span {
        Span(self.rng.random_range(20_000..400_000) << self.plan.options.slow_links)
    }

    fn schedule(&mut self, at: Time, event: Event) {
        self.next_event_seq += 1;
        self.queue.insert((at, self.next_event_seq), event);
    }

    fn server_of(&self, id: StoreId) -> usize {
        self.plan.options.server_of(self.store_index(id))
    }

    /// The registration request of a store, with the id and rack of its server.
    fn registration(&self, n: usize, store: Option<StoreId>) -> Register {
        let Register { server_uuid, rack, .. } = register(self.plan.options.server_of(n), None, 0);
        Register { server_uuid, rack, ..register(n, store, self.servers[n].incarnation) }
    }

    fn store_index(&self, id: StoreId) -> usize {
        id.0 as usize - 1
    }

    /// Whether a store has failed permanently. Also true for the nonexistent store that a recovery assigns to
    /// chunks without any replica.
    fn is_store_lost(&self, id: StoreId) -> bool {
        self.servers.get(self.store_index(id)).is_none_or(|server| server.lost)
    }

    /// The current incarnation of a store, or 0 for a nonexistent store, whose events are ignored.
    fn incarnation(&self, n: usize) -> u64 {
        self.servers.get(n).map_or(0, |server| server.incarnation)
    }

    fn is_cut_off_from_masters(&self, n: usize) -> bool {
        self.now < self.servers[n].masters_unreachable_until
    }

    // --- clocks ----------------------------------------------------------------------------

    /// The time on a store's clock.
    fn local_time(&self, n: usize) -> Time {
        let now = self.now.0 as i128;
        Time((now + now * self.servers[n].drift_ppm as i128 / 1_000_000) as u64)
    }

    /// The global time at which a store's clock shows `local_time`.
    fn global_time(&self, n: usize, local: Time) -> Time {
        let ppm = 1_000_000 + self.servers[n].drift_ppm as i128;
        Time((local.0 as i128 * 1_000_000 / ppm) as u64 + 2)
    }

    // --- connections -----------------------------------------------------------------------

    /// Delivers a message from one store to another, in the order of their connection.
    fn deliver(&mut self, from: usize, to: usize, bulk: bool, input: Input) {
        let mut at = self.now + self.link_delay();
        let was_asked_for = |msg: &Peer| matches!(msg, Peer::CopyData { .. } | Peer::Fetched { .. });
        if self.plan.options.busy
            && matches!(&input, Input::Peer { msg, data, .. } if !data.is_empty() && was_asked_for(msg))
        {
            at = at + Span(self.rng.random_range(BUSY_LINK_NS));
        }
        let last = self.last_arrival.get(&(from, to, bulk)).copied().unwrap_or(Time(0));
        at = at.max(last + Span(1));
        let now = self.now;
        if let Some(cut) = self.link_faults.iter().find(|c| (c.from, c.to) == (from, to) && now < c.until) {
            if cut.disconnects { return } else { at = at.max(cut.until) }
        }
        self.last_arrival.insert((from, to, bulk), at);
        self.schedule(at, self.input_event(to, input));
    }

    /// Delivers an input that does not come from another store, after a link delay.
    fn send_input(&mut self, n: usize, input: Input) {
        self.schedule_soon(self.input_event(n, input));
    }

    /// The event that delivers an input to the current process of a store.
    fn input_event(&self, store: usize, input: Input) -> Event {
        Event::StoreInput { store, incarnation: self.incarnation(store), input: Box::new(input) }
    }

    // --- processes -------------------------------------------------------------------------

    fn restart(&mut self, n: usize) {
        let server = &mut self.servers[n];
        server.incarnation += 1;
        server.config.incarnation = server.incarnation;
        let recovered = open(server.config.clone(), &mut server.disk);
        let recovered = recovered.unwrap_or_else(|e| panic!("{}: {e}", server.id));
        let node = server.node.insert(Node::new(server.id, recovered));
        if !self.plan.options.young_chunks || self.plan.seed.is_multiple_of(4) {
            node.confirm_young_chunks();
        }
        server.done_removals = vec![];
        server.wake_at = None;
        server.validity_table = direct_reads::ValidityTable::default();
        server.truncation_cursor = TruncationCursor::default();
        self.trace.push(format!("{} restart {n}", self.now.0));
        self.register(n);
        if self.plan.options.hard_disks {
            self.send_input(n, Input::BeginProbes);
        }
    }

    /// Kills a store's process and breaks its connections.
    fn kill(&mut self, n: usize, power: bool, told: bool) {
        let server = &mut self.servers[n];
        if server.node.take().is_none() {
            return;
        }
        server.paused_until = None;
        server.incarnation += 1;
        if power {
            server.disk.power_lost(&mut self.rng)
        } else {
            server.disk.process_lost(&mut self.rng)
        }
        let store = server.id;
        let session = server.session;
        if told && self.has_leader() {
            self.apply(master_core::Command::StoreDown { store, session });
        }
        self.trace.push(format!("{} kill {n} power {power} told {told}", self.now.0));
        for other in 0..self.servers.len() {
            if other != n && self.servers[other].node.is_some() {
                self.deliver(n, other, false, Input::PeerUnreachable { peer: store });
            }
        }
    }

    /// Kills a store permanently. Unless `losses_unsaid` is set, declares it lost after the delay `after`.
    fn lose_store(&mut self, store: usize, told: bool, after: Span) {
        self.kill(store, false, told);
        self.servers[store].lost = true;
        if !self.plan.options.losses_unsaid {
            self.schedule(self.now + after, Event::DeclareLost { store });
        }
    }

    fn inject(&mut self, what: FaultKind) {
        self.trace.push(format!("{} {what:?}", self.now.0));
        match what {
            FaultKind::Fence { writer, crashed } => self.fence(writer, crashed),
            FaultKind::Kill { store, power, told, back_ms } => {
                self.kill(store, power, told);
                self.schedule(self.now + Span::from_ms(back_ms), Event::Restart { store });
            }
            FaultKind::Pause { store, ms } => {
                let until = self.now + Span::from_ms(ms);
                let server = &mut self.servers[store];
                if server.node.is_some() {
                    server.paused_until = Some(until.max(server.paused_until.unwrap_or(until)));
                }
            }
            FaultKind::Hang { store, ms } => {
                let incarnation = self.servers[store].incarnation;
                self.servers[store].hung_until = self.now + Span::from_ms(ms);
                let at = self.now + Span::from_ms(SELF_FENCE_MS);
                self.schedule(at, Event::SelfFence { store, incarnation });
            }
            FaultKind::Cut { from, to, ms, breaks } => {
                let until = self.now + Span::from_ms(ms);
                self.link_faults.push(ConnectionFault { from, to, until, disconnects: breaks });
                if breaks {
                    // The sender notices the broken connection, and cannot reconnect until the fault ends.
                    let peer = self.servers[to].id;
                    self.send_input(from, Input::PeerUnreachable { peer });
                }
            }
            FaultKind::ClientCut { writer, store, ms } => self.cut_client_link(writer, store, ms),
            FaultKind::Deaf { store, ms } => {
                self.servers[store].masters_unreachable_until = self.now + Span::from_ms(ms)
            }
            FaultKind::Island { store, ms, breaks } => {
                self.servers[store].masters_unreachable_until = self.now + Span::from_ms(ms);
                for other in (0..self.servers.len()).filter(|n| *n != store) {
                    self.inject(FaultKind::Cut { from: store, to: other, ms, breaks });
                    self.inject(FaultKind::Cut { from: other, to: store, ms, breaks });
                }
            }
            FaultKind::Drain { store, ms } => {
                self.drain(store, true);
                self.schedule(self.now + Span::from_ms(ms), Event::Undrain { store });
            }
            FaultKind::Lose { store, told, after_ms } => {
                self.lose_store(store, told, Span::from_ms(after_ms))
            }
            FaultKind::SetBack { store, after_ms } => self.take_image(store, Span::from_ms(after_ms)),
            FaultKind::Election { ms } => self.election(ms),
            FaultKind::LoseMasters { behind_ms, stores } => self.lose_masters(behind_ms, &stores),
            FaultKind::Erasure { code } => self.set_policy(code.as_deref()),
            FaultKind::Snapshot => self.take_snapshot(),
            FaultKind::DeleteSnapshot => self.delete_snapshot(),
            FaultKind::Clone { chunk } => self.begin_clone(chunk),
            FaultKind::Truncate { chunk } => self.begin_truncation(chunk, TruncationKind::Truncate),
            FaultKind::Empty { chunk } => self.begin_truncation(chunk, TruncationKind::Empty),
            FaultKind::Complete { chunk } => self.begin_truncation(chunk, TruncationKind::CompleteUpload),
            FaultKind::Damage { chunk } => self.damage(chunk),
            FaultKind::Checkpoint { store } if self.plan.options.compactions && self.plan.seed % 4 == 1 => {
                self.send_input(store, Input::Compact)
            }
            FaultKind::Checkpoint { store } => {
                self.send_input(store, Input::Checkpoint { defragments: true })
            }
        }
    }

    fn end_expired_faults(&mut self) {
        let now = self.now;
        let expired: Vec<ConnectionFault> = self.link_faults.extract_if(.., |c| c.until <= now).collect();
        for cut in expired.into_iter().filter(|c| c.disconnects) {
            self.send_input(cut.from, Input::PeerReset { peer: self.servers[cut.to].id });
        }
        for n in 0..self.servers.len() {
            self.servers[n].paused_until.take_if(|until| *until <= now);
        }
    }

    fn step(&mut self, n: usize, input: Input) {
        let now = self.local_time(n);
        if let Input::MasterAnswer { handle, answer, .. } = &input {
            let summary = answer.as_ref().map(|c| (c.epoch, c.primary, &c.members, c.sealed));
            self.trace.push(format!("{} masters->s{} {handle} {summary:?}", self.now.0, n + 1));
        }
        if let Input::ChunkCoded { .. } | Input::StillCoded { .. } | Input::ChunkWithoutFile { .. } = &input {
            self.trace.push(format!("{} masters->s{} {input:?}", self.now.0, n + 1));
        }
        let Some(node) = &mut self.servers[n].node else { return };
        let mut out = vec![];
        node.step(now, input, &mut out);
        node.check();
        let deadline = node.deadline();
        let incarnation = self.servers[n].incarnation;
        if let Some(fingerprint) = &mut self.fingerprint {
            out.iter().for_each(|output| fingerprint.add(n, output));
        }
        for output in out.extract_if(.., |output| matches!(output, Output::Validity(_))) {
            if let Output::Validity(post) = output {
                self.servers[n].validity_table.apply(post);
            }
        }
        for output in out {
            self.on_output(n, incarnation, output);
        }
        let due = deadline.filter(|at| self.servers[n].wake_at != Some(*at));
        if let Some(at) = due {
            self.servers[n].wake_at = Some(at);
            let at = self.global_time(n, at).max(self.now + Span(1));
            self.schedule(at, Event::Wake { store: n, incarnation });
        }
    }

    fn on_output(&mut self, n: usize, incarnation: u64, output: Output) {
        match output {
            Output::Disk(op) => {
                if self.plan.options.rough_disks {
                    self.servers[n].disk.begin_write(&op);
                }
                if let Some(at) =
                    self.servers[n].mechanics.as_mut().and_then(|disk| disk.end_of(&op, self.now))
                {
                    return self.schedule(at, Event::Disk { store: n, incarnation, op });
                }
                let read = matches!(op.kind, DiskKind::Read { .. });
                let slow = self.is_slow(if read { SLOW_READ_CHANCE } else { SLOW_CHANCE });
                let doubled = self.plan.options.slow_disks;
                let delay = if slow { SLOW_DISK_NS } else { (30_000 << doubled)..(900_000 << doubled) };
                let delay = Span(self.rng.random_range(delay));
                self.schedule(self.now + delay, Event::Disk { store: n, incarnation, op });
            }
            Output::Peer { to, msg, data } => {
                let from = self.servers[n].id;
                let to_n = self.store_index(to);
                if to_n >= self.servers.len() {
                    return self.send_input(n, Input::PeerUnreachable { peer: to });
                }
                if self.servers[to_n].node.is_none() {
                    return self.deliver(to_n, n, false, Input::PeerUnreachable { peer: to });
                }
                assert_eq!(msg.invalid(), None, "{from} sends {to} an invalid message: {msg:?}");
                let bytes = common::wire::encode(&msg).len();
                assert!(bytes <= Kind::Peer.body_bytes_max(), "{bytes} bytes: {msg:?}");
                let data = data.concat().into();
                let snapshot =
                    self.servers[n].node.as_ref().expect("the message comes from this store").snapshot();
                self.trace.push(format!("{} {from}->{to} {}", self.now.0, message_name(&msg)));
                self.deliver(n, to_n, msg.is_bulk(), Input::Peer { from, snapshot, msg, data });
            }
            Output::Reply { ref msg, .. }
                if common::wire::to_vec(msg).len() > Kind::ClientChunkReply.body_bytes_max() =>
            {
                panic!("an answer does not fit its frame: {msg:?}");
            }
            Output::Reply { conn: check::CHECKER_CONN, request, msg, data } => {
                self.on_checker_reply(request, msg, data)
            }
            Output::Reply { conn, request, msg, data } if puts::PUT_CONNS.contains(&conn) => {
                self.on_put_reply(conn, request, msg, data)
            }
            Output::Reply { conn, msg, data, .. } if conn >= range_reads::FIRST_RANGE_READ_CONN => {
                self.on_range_read(conn, msg, data)
            }
            Output::Reply { conn, request, msg, .. } if conn >= FIRST_TRUNCATE_CONN => {
                self.on_truncator_reply((conn - FIRST_TRUNCATE_CONN) as usize, request, msg)
            }
            Output::Reply { conn, msg, .. } if conn >= FIRST_CLONE_CONN => {
                self.on_fork_reply(conn - FIRST_CLONE_CONN, msg)
            }
            Output::Reply { conn, msg, .. } if conn >= FIRST_LOCATE_CONN => {
                self.on_located(n, incarnation, conn, msg)
            }
            Output::Reply { conn, msg, data, .. } if conn >= FIRST_READ_CONN => {
                self.on_read_reply(conn, msg, data)
            }
            Output::Reply { conn, request, msg, .. } => {
                let known_snapshot = self.servers[n].node.as_ref().map_or(0, |node| node.snapshot());
                let writer = &mut self.writers[conn as usize];
                writer.known_snapshot = writer.known_snapshot.max(known_snapshot);
                self.on_write_reply(conn as usize, n, request, msg)
            }
            Output::Master(ask) => {
                if self.disturb_job(n, ask) {
                    return;
                }
                let slow = self.is_slow(SLOW_CHANCE);
                let delay = if slow { SLOW_MASTERS_NS } else { 200_000..2_000_000 };
                let at = self.now + Span(self.rng.random_range(delay));
                let session = self.servers[n].session;
                let request = Event::MasterRequest { store: n, incarnation, session, ask, since: self.now };
                self.schedule(at, request);
            }
            Output::Renewed(renewed) => self.on_renewed(n, renewed),
            Output::SessionOver(session) => self.on_session_over(n, session),
            Output::Validity(_) => unreachable!("the caller handles it"),
            Output::Failed(why) => {
                panic!("a store reports a failed disk, although disks do not fail here: {why}")
            }
        }
    }

    fn complete_disk_op(&mut self, store: usize, op: DiskOp) {
        let Server { disk, mechanics, .. } = &mut self.servers[store];
        let guess = mechanics.as_mut().and_then(hard_disks::Mechanics::next_guess);
        let done = match mechanics.as_mut().and_then(|mechanics| mechanics.result_of(&op)) {
            Some(done) => done,
            None if self.plan.options.rough_disks => disk.try_perform(op, &mut self.rng),
            None => disk.perform(op),
        };

        if let Some(guess) = guess {
            self.send_input(store, Input::AssumeDisk(guess));
        }
        self.step(store, Input::Disk(done));
    }

    // --- the run ---------------------------------------------------------------------------

    /// Runs until all faults are over, all stores are up, all writes are answered, and all chunks have all
    /// replicas. Panics if a guarantee is broken.
    pub fn run(&mut self) {
        /// If the cluster is not at rest after this many events, it is stuck.
        const EVENTS_MAX: u64 = 3_000_000;
        for _ in 0..EVENTS_MAX {
            if self.faults_left == 0
                && self.is_healthy()
                && self.writers.iter().all(|w| self.is_writer_done(w))
            {
                return;
            }
            self.run_next_event();
        }
        for handle in &self.handles {
            self.trace.push(format!("masters: {:?}", self.masters.state.config(*handle)));
            for server in &self.servers {
                let view = server.node.as_ref().and_then(|n| n.chunk_view(*handle));
                self.trace.push(format!("{} alive {} {view:?}", server.id, server.node.is_some()));
            }
        }
        for server in &self.servers {
            self.trace.push(format!("{} {:?}", server.id, server.node.as_ref().map(Node::stats)));
        }
        let state = &self.masters.state;
        let drained: Vec<_> = state.draining().collect();
        let moving: Vec<_> = state.moving_chunks().collect();
        self.trace.push(format!("drained {drained:?} moving {moving:?}"));
        self.trace.push(format!("jobs {:?}", state.jobs()));
        let total = self.plan.options.writers * self.plan.options.writes;
        panic!("stuck: {} of {total} writes are acknowledged at {}", self.acked.len(), self.now.0);
    }

    /// Whether a client has written everything, or cannot because its chunk is lost.
    fn is_writer_done(&self, writer: &Writer) -> bool {
        writer.writes_left == 0 && writer.pending.is_none() || self.is_lost(writer.config.handle)
    }

    /// Whether the masters report the chunk as lost.
    fn is_lost(&self, handle: ChunkHandle) -> bool {
        self.masters.state.is_lost(handle)
    }

    /// Whether the masters have deleted the chunk.
    fn is_deleted(&self, handle: ChunkHandle) -> bool {
        self.masters.state.chunk(handle).is_none()
    }

    /// Whether no file contains the chunk any more, because it is lost or was truncated away.
    fn is_without_file(&self, handle: ChunkHandle) -> bool {
        self.is_lost(handle) || self.is_truncated_away(handle)
    }

    /// Runs until `done` is true. Panics with `or_else` if that takes too long.
    fn run_until(&mut self, or_else: &str, done: impl Fn(&World) -> bool) {
        const EVENTS_MAX: u64 = 300_000;
        for _ in 0..EVENTS_MAX {
            if done(self) {
                return;
            }
            self.run_next_event();
        }
        panic!("stuck: {or_else}");
    }

    /// Whether all stores are up with a lease, and all chunks have all replicas.
    fn is_healthy(&self) -> bool {
        let now = self.now;
        let well =
            |s: &Server| s.node.is_some() && s.paused_until.is_none() && s.masters_unreachable_until <= now;
        let unsaid = self.plan.options.losses_unsaid;
        let gone = |s: &Server| s.lost && (unsaid || self.masters.state.is_declared_lost(s.id));
        self.has_leader()
            && self.link_faults.is_empty()
            && self.masters.state.draining().next().is_none()
            && self.masters.state.moving_chunks().next().is_none()
            && self.masters.state.jobs().keys().all(|h| self.is_lost(*h))
            && self.servers.iter().all(|s| gone(s) || well(s) && self.is_up(s.id))
            && self.handles.iter().all(|h| self.is_fully_replicated(*h))
            && self.masters.state.forks().all(|h| self.is_fully_replicated(h))
            && self.puts_are_over()
            && self.clones_are_over()
            && self.truncations_are_over()
            && self.cloned_chunks().into_iter().all(|h| self.is_fully_replicated(h))
    }

    /// Whether the chunk has all its replicas on different servers, none of them on a lost store, and no
    /// repair in progress. Also true if it was lost or deleted.
    fn is_fully_replicated(&self, handle: ChunkHandle) -> bool {
        if self.is_lost(handle) || self.is_deleted(handle) {
            return true;
        }
        let config = self.config(handle);
        if config.code().is_some() {
            return self.has_all_strips(&config.members);
        }
        let members = config.members;
        let servers: BTreeSet<usize> = members.iter().map(|id| self.server_of(*id)).collect();
        members.len() == self.plan.options.replicas as usize
            && (servers.len() == members.len() || self.plan.options.second_disks == 0)
            && !members.iter().any(|m| self.is_store_lost(*m))
            && self.masters.state.repair(handle).is_none()
    }

    fn run_next_event(&mut self) {
        let ((at, _), event) =
            self.queue.pop_first().expect("the masters' background tasks always add events");
        self.now = self.now.max(at);
        self.end_expired_faults();
        if let Some((n, incarnation)) = event.target_process() {
            if n >= self.servers.len() {
                return;
            }
            if let Some(end) = self.servers[n].paused_until {
                // Defer the event until the pause ends. Deferred events keep their order.
                return self.schedule(end + Span(1), event);
            }
            if self.servers[n].incarnation != incarnation {
                return;
            }
        }
        match event {
            Event::Fault { number } => {
                self.faults_left -= 1;
                self.inject(self.plan.faults[number].what.clone());
            }
            Event::StoreInput { store, input, .. } => self.step(store, *input),
            Event::Disk { store, incarnation, op } if self.now < self.servers[store].hung_until => {
                // Disk operations keep their order.
                let at = self.servers[store].hung_until + Span(1);
                self.schedule(at, Event::Disk { store, incarnation, op });
            }
            Event::Disk { store, op, .. } => self.complete_disk_op(store, op),
            Event::Wake { store, .. } => {
                self.servers[store].wake_at = None;
                self.step(store, Input::Wake);
            }
            Event::Restart { store } => {
                if self.servers[store].node.is_none() && !self.servers[store].lost {
                    self.restart(store);
                }
            }
            Event::WriterStep { client } => self.step_writer(client),
            Event::BeginPut => self.begin_put(),
            Event::PutStep { number } => self.step_put(number),
            Event::Read => self.begin_read(),
            Event::RangeRead => self.begin_range_read(),
            Event::Locate => self.begin_locate(),
            Event::DirectRead { store, incarnation, location } => {
                self.read_directly(store, incarnation, *location)
            }
            Event::Register { store, .. } => self.register(store),
            Event::SendHeartbeat { store, session, .. } => self.send_heartbeat(store, session),
            Event::Heartbeat { store, incarnation, session, sent, confirmed, snapshot, fences } => {
                // Ignore the heartbeat of a process that has died, since its lease is over.
                if self.servers[store].incarnation == incarnation {
                    self.on_heartbeat(store, session, sent, confirmed, snapshot, fences);
                }
            }
            Event::HeartbeatAnswer { store, answer, .. } => self.on_heartbeat_answer(store, *answer),
            Event::LeaseExpired { store, session, .. } => {
                if self.servers[store].session == session {
                    self.register(store);
                }
            }
            Event::MasterRequest { store, incarnation, session, ask, since } => {
                if self.servers[store].incarnation == incarnation {
                    self.on_store_request(store, session, ask, since);
                }
            }
            Event::AbandonedRequest { store, session, ask } => self.on_abandoned_request(store, session, ask),
            Event::EarlyHeartbeat { store, session, .. } => self.send_one_heartbeat(store, session),
            Event::CloneTimeout { number } => self.give_up_clone(number),
            Event::TruncationTimeout { number } => self.on_truncator_timeout(number),
            Event::LeaderTick => self.leader_tick(),
            Event::SelfFence { store, .. } => self.self_fence(store),
            Event::Undrain { store } => self.drain(store, false),
            Event::DeclareLost { store } => self.declare_lost(store),
            Event::RollBackDisk { store, image } => self.roll_back_disk(store, image),
            Event::RecoverMasters => self.recover_masters(),
        }
    }

    /// Kills all stores at once, and restarts them.
    pub fn kill_all(&mut self) {
        for n in 0..self.servers.len() {
            self.kill(n, self.plan.options.power, true);
        }
        for n in 0..self.servers.len() {
            if !self.servers[n].lost {
                self.restart(n);
            }
        }
    }
}

fn message_name(msg: &Peer) -> &'static str {
    match msg {
        Peer::Forward { .. } => "Forward",
        Peer::PieceStaged { .. } => "Held",
        Peer::Apply { .. } => "Apply",
        Peer::Applied { .. } => "Applied",
        Peer::ApplyRefused { .. } => "ApplyRefused",
        Peer::Commit { .. } => "Commit",
        Peer::AskCommit { .. } => "AskCommit",
        Peer::NewEpoch { .. } => "NewEpoch",
        Peer::Tail { .. } => "Tail",
        Peer::Adopt { .. } => "Adopt",
        Peer::Adopted { .. } => "Adopted",
        Peer::Fetch { .. } => "Fetch",
        Peer::Fetched { .. } => "Fetched",
        Peer::Copy { is_last_round: false, .. } => "Copy",
        Peer::Copy { is_last_round: true, .. } => "Copy halted",
        Peer::CopyData { .. } => "CopyData",
        Peer::CopyAnswers { .. } => "CopyAnswers",
        Peer::CopiedAnswers { .. } => "CopiedAnswers",
        Peer::Copied { .. } => "Copied",
        Peer::CopyRefused { .. } => "CopyRefused",
        Peer::Fork { .. } => "Fork",
        Peer::Forked { .. } => "Forked",
        Peer::LastRecord { .. } => "LastRecord",
        Peer::Strips(StripMessage::Read { .. }) => "ReadStrip",
        Peer::Strips(StripMessage::Data { .. }) => "StripData",
        Peer::Strips(StripMessage::AskLabel { .. }) => "AskLabel",
        Peer::Strips(StripMessage::Label { .. }) => "Label",
    }
}
