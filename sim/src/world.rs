//! A simulated cluster: stores, clients and masters with one seed and virtual time. The stores and the
//! masters' state machine are the real code.
//!
//! `World` runs the events. The machines, the network and the expected data have their own types in `parts`.
//! Most other modules add one kind of client or fault, with its state and the handlers of its events.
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
mod faults;
mod fences;
mod images;
mod leases;
mod masters;
mod parts;
pub mod plan;
mod processes;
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
use chunkserver_core::io::{FileRef, Input};
use chunkserver_core::store::checkpoint::first_checkpoint;
use chunkserver_core::store::recover::{RecoverError, recover};
use chunkserver_core::store::{Recovered, StoreConfig};
use common::limits::LOG_BATCH_BYTES_MAX;
use common::wire::ChunkConfig;
use common::wire::chunk_master::Register;
use common::wire::client_master::{MasterReply, Mutation, Owner, Policy};
use common::{ChunkHandle, ClientId, Code, RequestId, Span, StoreId, Time};
use events::{Event, EventQueue};
use master_core::{Command, LogCommand};
use masters::Masters;
use parts::network::Network;
use parts::oracle::Oracle;
use parts::reads::OpenReads;
use parts::server::Server;
use parts::servers::Servers;
use plan::Plan;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use snapshots::SnapshotRecord;
use std::collections::BTreeSet;
use std::ops::Range;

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

/// Takes events from the queue, and passes them between the parts. The order of the draws from `rng` must
/// not change, or saved plans would no longer reproduce their runs.
pub struct World {
    plan: Plan,
    rng: StdRng,
    now: Time,
    queue: EventQueue,
    faults_left: usize,

    servers: Servers,
    masters: Masters,
    network: Network,
    client_links: client_links::ClientLinks,
    damages: damage::Damages,

    handles: Vec<ChunkHandle>,
    /// Chunk configurations as cached by readers, which rarely refresh them.
    cached_configs: Vec<ChunkConfig>,
    writers: Vec<Writer>,
    reads: OpenReads,
    degraded: degraded_streams::DegradedStreams,
    puts: puts::Puts,
    snapshots: Vec<SnapshotRecord>,
    clones: clones::Clones,
    truncations: truncations::Truncations,
    fencing: fences::Fencing,

    oracle: Oracle,
    /// The reply to the checker's current read.
    checker_reply: Option<Result<Vec<u8>, Code>>,
    pub stats: RunStats,
    /// One line for each event, to compare two runs.
    pub trace: Vec<String>,
    /// Hash of the stores' outputs, if requested.
    pub fingerprint: Option<Fingerprint>,
}

/// The virtual time at the beginning. The masters have had a leader for long enough to know which stores are
/// dead.
const START_TIME: Time = Time(10_000_000_000);
/// Delay of a slow request to the masters, in nanoseconds.
const SLOW_MASTERS_NS: Range<u64> = 300_000_000..1_500_000_000;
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
            queue: EventQueue::default(),
            faults_left: plan.faults.len(),
            servers: Servers::new(options.clone()),
            masters: Masters::new(),
            network: Network::default(),
            client_links: client_links::ClientLinks::default(),
            damages: damage::Damages::default(),
            handles: vec![],
            cached_configs: vec![],
            writers: vec![],
            reads: OpenReads::new(),
            degraded: degraded_streams::DegradedStreams::default(),
            puts: puts::Puts::default(),
            snapshots: vec![],
            clones: clones::Clones::default(),
            truncations: truncations::Truncations::default(),
            fencing: fences::Fencing::default(),
            oracle: Oracle::default(),
            checker_reply: None,
            stats: RunStats::default(),
            trace: vec![],
            fingerprint: None,
            plan,
        };

        for n in 0..options.stores {
            world.servers.add(Server::new(n, &world.plan, &mut world.rng));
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

        if world.plan.options.uses_erasure_coding() {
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
            world.queue.schedule(START_TIME + first, Event::WriterStep { client: n as usize });
        }

        for number in 0..world.plan.faults.len() {
            let at = START_TIME + Span(world.plan.faults[number].at_us * 1000);
            world.queue.schedule(at, Event::Fault { number });
        }
        world.schedule_puts();
        world
    }

    /// The sum of a counter over the processes that are running now.
    pub fn sum_of_stores(&self, counter: fn(chunkserver_core::Stats) -> u64) -> u64 {
        let nodes = self.servers.iter().filter_map(|s| s.node.as_ref());
        nodes.map(|node| counter(node.stats())).sum()
    }

    /// How many writes have been acknowledged.
    pub fn acked_writes(&self) -> u64 {
        self.oracle.acked().len() as u64
    }

    /// Virtual milliseconds since the beginning.
    pub fn elapsed_ms(&self) -> u64 {
        self.now.since(START_TIME).ms_up()
    }

    fn schedule_soon(&mut self, event: Event) {
        let delay = self.link_delay();
        self.queue.schedule(self.now + delay, event);
    }

    /// How long a message takes.
    fn link_delay(&mut self) -> Span {
        Span(self.rng.random_range(20_000..400_000) << self.plan.options.slow_links)
    }

    /// Delivers an input that does not come from another store, after a link delay.
    fn send_input(&mut self, n: usize, input: Input) {
        self.schedule_soon(self.servers.input_event(n, input));
    }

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
            self.trace.push(format!("masters: {:?}", self.masters.state.storage().config(*handle)));
            for server in self.servers.iter() {
                let view = server.node.as_ref().and_then(|n| n.chunk_view(*handle));
                self.trace.push(format!("{} alive {} {view:?}", server.id, server.node.is_some()));
            }
        }
        for server in self.servers.iter() {
            self.trace.push(format!("{} {:?}", server.id, server.node.as_ref().map(Node::stats)));
        }

        let state = &self.masters.state;
        let drained: Vec<_> = state.storage().draining().collect();
        let moving: Vec<_> = state.storage().moving_chunks().collect();
        self.trace.push(format!("drained {drained:?} moving {moving:?}"));
        self.trace.push(format!("jobs {:?}", state.storage().jobs()));
        let total = self.plan.options.writers * self.plan.options.writes;
        panic!("stuck: {} of {total} writes are acknowledged at {}", self.oracle.acked().len(), self.now.0);
    }

    /// Whether a client has written everything, or cannot because its chunk is lost.
    fn is_writer_done(&self, writer: &Writer) -> bool {
        writer.writes_left == 0 && writer.pending.is_none() || self.masters.is_lost(writer.config.handle)
    }

    /// Whether no file contains the chunk any more, because it is lost or was truncated away.
    fn is_without_file(&self, handle: ChunkHandle) -> bool {
        self.masters.is_lost(handle) || self.truncations.is_truncated_away(handle, self.now)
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
        let gone = |s: &Server| s.lost && (unsaid || self.masters.state.storage().is_declared_lost(s.id));
        self.masters.has_leader(self.now)
            && self.network.is_healthy()
            && self.masters.state.storage().draining().next().is_none()
            && self.masters.state.storage().moving_chunks().next().is_none()
            && self.masters.state.storage().jobs().keys().all(|h| self.masters.is_lost(*h))
            && self.servers.iter().all(|s| gone(s) || well(s) && self.masters.is_up(s.id))
            && self.handles.iter().all(|h| self.is_fully_replicated(*h))
            && self.masters.state.history().forks().all(|h| self.is_fully_replicated(h))
            && self.puts_are_over()
            && self.clones.are_over()
            && self.truncations.are_over()
            && self.clones.chunks().into_iter().all(|h| self.is_fully_replicated(h))
    }

    /// Whether the chunk has all its replicas on different servers, none of them on a lost store, and no
    /// repair in progress. Also true if it was lost or deleted.
    fn is_fully_replicated(&self, handle: ChunkHandle) -> bool {
        if self.masters.is_lost(handle) || self.masters.is_deleted(handle) {
            return true;
        }
        let config = self.masters.config(handle);
        if config.code().is_some() {
            return self.servers.has_all_strips(&config.members);
        }
        let members = config.members;
        let servers: BTreeSet<usize> = members.iter().map(|id| self.servers.server_of(*id)).collect();
        members.len() == self.plan.options.replicas as usize
            && (servers.len() == members.len() || self.plan.options.second_disks == 0)
            && !members.iter().any(|m| self.servers.is_lost(*m))
            && self.masters.state.storage().repair(handle).is_none()
    }

    fn run_next_event(&mut self) {
        let (at, event) = self.queue.pop().expect("the masters' background tasks always add events");
        self.now = self.now.max(at);
        self.end_expired_faults();

        if let Some((n, incarnation)) = event.target_process() {
            if n >= self.servers.len() {
                return;
            }
            if let Some(end) = self.servers[n].paused_until {
                // Defer the event until the pause ends. Deferred events keep their order.
                return self.queue.schedule(end + Span(1), event);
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
                self.queue.schedule(at, Event::Disk { store, incarnation, op });
            }
            Event::Disk { store, op, .. } => self.complete_disk_op(store, op),
            Event::Wake { store, .. } => {
                self.servers[store].clear_timer();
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
}
