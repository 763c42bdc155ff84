//! The node of one store. `Node::step` passes each event to the module that handles it, fires the timers that
//! are due, and lets the log, the checkpoint and the scrub continue.

pub(crate) mod lease;
pub(crate) mod self_fence;

use crate::chunks::Chunks;
use crate::context::comparison::{Comparisons, Completeness};
use crate::context::copy_throttle::{CopyThrottle, LatencyKind};
use crate::context::staging::{StagedPieces, Upstream, piece_len};
use crate::context::stragglers::Stragglers;
use crate::context::tasks::Task;
use crate::context::timers::{Timer, Timers};
use crate::context::tombstones::Tombstones;
use crate::copy::receiver::IncomingCopy;
use crate::copy::sender::CopyRequest;
use crate::io::{ConnId, Input, MasterQuery, Outbox, Output, QueryKind};
use crate::replica::answers::IdleClients;
use crate::replica::direct_read::ValidityTokens;
use crate::replica::primary::Primary;
use crate::replica::reads::{PendingRead, ReadFor};
use crate::replica::secondary::IncomingRecords;
use crate::server::renewal::Lease;
use crate::store::alloc::Blocks;
use crate::store::format::Record;
use crate::store::index::Extent;
use crate::store::state::ChunkState;
use crate::store::{OnDurable, OnWritten, Recovered, SpaceClass, Store, StoreEvent};
use crate::upkeep::checkpoint::Checkpoint;
use crate::upkeep::defrag::Defrag;
use crate::upkeep::scrub::{Scrub, take_corrupt};
use bytes::Bytes;
use common::limits::{CHUNK_CLIENTS_MAX, CHUNK_WAITING_MAX, COMMIT_LOGGED_EVERY, REPLICATION_MAX};
use common::metrics::Histogram;
use common::wire::chunk_chunk::{LogPoint, Peer};
use common::wire::chunk_master::{ReplicaRemoval, ReportedChunk};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::{ChunkConfig, Piece};
use common::{ChunkHandle, Code, Epoch, Mutant, Refusal, RequestId, Serial, SessionId, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;
use std::ops::Bound;
use std::sync::Arc;

/// A client's request, which may have to wait for its chunk.
#[derive(Clone, Debug)]
pub(crate) struct ClientRequest {
    pub conn: ConnId,
    pub request: u64,
    pub epoch: Epoch,
    pub snapshot: u64,
    pub msg: ClientChunk,
    pub data: Bytes,
}

/// A chunk on this store: its state on disk, and the store's role as primary or secondary.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    /// Changed only through `Chunks::state_mut`, so that the next checkpoint contains the change.
    pub state: Arc<ChunkState>,
    /// `Chunks` has noted that neither checkpoint file contains the current state.
    pub is_unwritten: bool,
    /// Some data was written back from the log to extents, and no checkpoint contains its checksums yet.
    pub has_unsaved_checksums: bool,
    /// The lease under which the masters confirmed the configuration. The store serves reads only if this is
    /// its current lease.
    pub confirmed: Option<SessionId>,
    /// Whether it has all writes from before this process.
    pub completeness: Completeness,
    /// All records up to this one are durable on this store.
    pub durable: Serial,
    /// The highest commit point that is in the log or on its way there.
    pub logged_commit: Serial,
    /// The state of the primary. `None` on a secondary, and on a primary that needs a takeover first.
    pub primary_state: Option<Box<Primary>>,
    /// Writes from the primary that are not in the log yet.
    pub incoming: IncomingRecords,
    /// Number of the request to the masters that is in progress. A chunk has only one at a time.
    pub open_query: Option<NonZeroU32>,
    /// Requests of clients that wait, for example for the masters or for the end of a takeover.
    pub waiting: Vec<ClientRequest>,
    /// Reads that wait for the primary's commit point.
    pub reads: Vec<PendingRead>,
}

impl Replica {
    pub(crate) fn new(state: Arc<ChunkState>) -> Replica {
        Replica {
            durable: state.last_point().1,
            logged_commit: state.committed(),
            state,
            is_unwritten: false,
            has_unsaved_checksums: false,
            confirmed: None,
            completeness: Completeness::Unchecked,
            primary_state: None,
            incoming: IncomingRecords::default(),
            open_query: None,
            waiting: vec![],
            reads: vec![],
        }
    }

    pub(crate) fn config(&self) -> &ChunkConfig {
        &self.state.config
    }

    /// Whether this store is no replica of the chunk in this epoch. In a later epoch than it knows, it may be
    /// a replica again and not have heard of it yet.
    pub(crate) fn is_removed_at(&self, epoch: Epoch) -> bool {
        self.state.removed && epoch <= self.state.config.epoch
    }

    /// Whether this store is the primary and knows every acknowledged write. It does not know them before it
    /// has committed the records that it adopted in the takeover.
    pub(crate) fn is_authoritative(&self) -> bool {
        let serving = |primary: &Primary| {
            matches!(primary.phase, crate::replica::primary::takeover::TakeoverPhase::Serving)
        };
        let resolved = |primary: &Primary| {
            self.state.committed() >= primary.recovered_upto || Mutant::ReadUnresolved.on()
        };
        self.primary_state.as_ref().is_some_and(|primary| serving(primary) && resolved(primary))
    }

    /// Whether it is certain, without a question to the primary, that its committed data contains every acknowledged write.
    pub(crate) fn is_settled(&self) -> bool {
        self.state.tail.is_empty() && self.completeness != Completeness::Doubtful || self.is_authoritative()
    }

    /// The last record that is durable on this store.
    pub(crate) fn durable_point(&self) -> LogPoint {
        self.state.tail_record(self.durable).map_or(self.state.last, |r| (r.op.origin, r.op.serial))
    }

    /// Frees the memory of empty queues. A store can have millions of chunks, most of them idle.
    pub(crate) fn rest(&mut self) {
        if self.waiting.is_empty() {
            self.waiting = vec![];
        }
        if self.reads.is_empty() {
            self.reads = vec![];
        }
        if self.incoming.queue.is_empty() {
            self.incoming.queue = Default::default();
        }
    }
}

/// A chunk as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkView {
    /// Its configuration on this store.
    pub config: ChunkConfig,
    /// Length of the committed data in bytes.
    pub length: u64,
    /// All writes up to this one are known to be committed.
    pub committed: Serial,
    /// All writes up to this one are durable on this store.
    pub durable: Serial,
}

/// Statistics of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of chunks.
    pub chunks: u64,
    /// Bytes used by data in extents.
    pub used_bytes: u64,
    /// Free bytes in the existing segments for new writes of any length.
    pub room_bytes: u64,
    /// Number of segments that can still be allocated, if the disk has space for them.
    pub segments_left: u32,
    /// Bytes of the log since the last checkpoint.
    pub log_bytes: u64,
    /// Everything that the store has acknowledged is before this position of its log.
    pub log_position: u64,
    /// Bytes of staged data.
    pub staged_bytes: u64,
    /// Number of the latest snapshot that the store knows of.
    pub snapshot: u64,
    /// Number of chunks that are being copied to this store.
    pub copies: u64,
    /// Bytes copied to this store since its process started.
    pub copied_bytes: u64,
    /// Current limit for copies to and from this store, in bytes per second. It protects the latency of
    /// clients. 0 means no limit.
    pub copy_rate: u64,
    /// Bytes defragmented since the process started.
    pub defragmented_bytes: u64,
    /// Number of complete scrubs since the process started.
    pub scrubs: u64,
    /// Bytes that the scrub has read since the process started.
    pub scrubbed_bytes: u64,
    /// How much of the scrub's present pass is done, in thousandths.
    pub scrub_per_mille: u16,
    /// Checksum mismatches found on reads.
    pub corrupt: u64,
    /// Number of tombstones.
    pub tombstones: u64,
    /// Writes that were committed since the process started: as primary, and as secondary.
    pub writes: [u64; 2],
    /// Bytes of these writes.
    pub written_bytes: u64,
    /// Numbers of records in the batches of the log.
    pub batches: Histogram,
}

impl Stats {
    /// The statistics that are known before the store has registered.
    pub fn of(store: &Store) -> Stats {
        let (room_bytes, segments_left) = store.room();
        let (used_bytes, log_bytes, batches) = (store.used_bytes(), store.log.used(), store.log.batches);
        let log_position = store.log.acknowledged();
        Stats { used_bytes, room_bytes, segments_left, log_bytes, log_position, batches, ..Stats::default() }
    }
}

/// One store: its chunks, and the protocol that replicates them. It does no I/O: `step` receives events and
/// returns the actions to perform.
#[derive(Clone, Debug)]
pub struct Node {
    pub(crate) id: StoreId,
    pub(crate) now: Time,
    pub(crate) lease: Lease,
    /// The disk stalls, so the store is out of service until it gets a new lease (`self_fence.rs`).
    pub(crate) is_self_fenced: bool,
    /// Chunks with lower handles may have been here before, even if the store knows nothing of them
    /// (`on_registered`). `None` means that there are no such chunks.
    pub(crate) first_chunk: Option<ChunkHandle>,
    /// How often the masters had been recovered from an older state when they gave the last lease.
    pub(crate) generation: Option<u16>,
    /// Number of the latest snapshot that the store knows of.
    pub(crate) snapshot: u64,
    pub(crate) store: Store,
    pub(crate) chunks: Chunks,
    /// The validity table, which clients on this host read.
    pub(crate) validity_tokens: ValidityTokens,
    pub(crate) tombstones: Tombstones,
    pub(crate) staged: StagedPieces,
    pub(crate) reads: BTreeMap<u64, ReadFor>,
    pub(crate) comparisons: Comparisons,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) defrag: Defrag,
    pub(crate) defragmented_bytes: u64,
    pub(crate) timers: Timers,
    pub(crate) tasks: VecDeque<Task>,
    /// Chunks of which this store is the primary, and which have a write, a takeover or a fork in progress.
    pub(crate) busy: BTreeSet<ChunkHandle>,
    /// Stores that cannot be reached. Primaries report them to the masters without waiting for a timeout.
    pub(crate) unreachable_peers: BTreeSet<StoreId>,
    /// When each store last made progress with any chunk of which this store is the primary: it acknowledged
    /// another write, or refused one because it had no space at the moment. Such a store is busy, not dead.
    pub(crate) peer_progress: BTreeMap<StoreId, Time>,
    /// Chunks for which a record is being fetched from another replica.
    pub(crate) fetching: BTreeSet<ChunkHandle>,
    /// Chunks whose durable writes this store must acknowledge to their primary.
    pub(crate) acks: BTreeSet<ChunkHandle>,
    pub(crate) corrupt: u64,
    /// Committed writes as primary and as secondary, and their bytes.
    committed_writes: ([u64; 2], u64),
    /// Chunks that are being copied to this store.
    pub(crate) incoming_copies: BTreeMap<ChunkHandle, IncomingCopy>,
    pub(crate) copied_bytes: u64,
    /// Requests of joining replicas for data, which wait until the copy rate allows the answer.
    pub(crate) copy_requests: BTreeMap<ChunkHandle, CopyRequest>,
    pub(crate) copy_throttle: CopyThrottle,
    pub(crate) stragglers: Stragglers,
    pub(crate) scrub: Scrub,
    /// Chunks that remember many clients, with the sets of clients that can be forgotten, earliest first.
    pub(crate) idle_clients: BTreeMap<ChunkHandle, VecDeque<IdleClients>>,
    /// Chunks whose copy on this store is corrupt.
    pub(crate) corrupt_chunks: BTreeSet<ChunkHandle>,
    /// Chunks that may have lost data in a truncation. The store must ask the masters for their length.
    pub(crate) unconfirmed_lengths: BTreeSet<ChunkHandle>,
    reported_failure: bool,
    next_staging_check: Time,
}

/// Interval at which the store frees staged data whose `Write` has not come in time, in milliseconds.
const STAGING_CHECK_MS: u64 = 1000;

impl Node {
    /// Whether a chunk of which this store has neither data nor a tombstone was never here before.
    pub(crate) fn is_new(&self, handle: ChunkHandle) -> bool {
        let made_before = self.first_chunk.is_some_and(|first| handle < first);
        !made_before && !self.tombstones.may_be_forgotten(handle) || Mutant::LedAsNew.on()
    }

    /// Creates the node of a recovered store.
    pub fn new(id: StoreId, mut recovered: Recovered) -> Node {
        let chunks: Chunks =
            recovered.chunks.into_iter().map(|(h, s)| (h, Box::new(Replica::new(s)))).collect();
        let corrupt = take_corrupt(&mut recovered.tombstones, &chunks);
        let mut timers = Timers::default();
        for (handle, _) in chunks.iter().filter(|(_, chunk)| chunk.state.answers.len() > CHUNK_CLIENTS_MAX) {
            // It is not known how long the clients have been idle, so their time starts with the first step.
            timers.set(Time(0), Timer::Forget(*handle));
        }
        Node {
            id,
            now: Time(0),
            lease: Lease::default(),
            is_self_fenced: false,
            first_chunk: None,
            generation: None,
            snapshot: 0,
            store: recovered.store,
            defrag: Defrag::recovered(recovered.of_older, &chunks),
            chunks,
            validity_tokens: ValidityTokens::default(),
            tombstones: Tombstones::recovered(recovered.tombstones, recovered.horizon),
            staged: StagedPieces::default(),
            reads: BTreeMap::new(),
            comparisons: Comparisons::default(),
            checkpoint: Checkpoint::new(recovered.checkpoint),
            defragmented_bytes: 0,
            timers,
            tasks: VecDeque::new(),
            busy: BTreeSet::new(),
            unreachable_peers: BTreeSet::new(),
            peer_progress: BTreeMap::new(),
            fetching: BTreeSet::new(),
            acks: BTreeSet::new(),
            corrupt: 0,
            committed_writes: ([0; 2], 0),
            incoming_copies: BTreeMap::new(),
            copied_bytes: 0,
            copy_requests: BTreeMap::new(),
            copy_throttle: CopyThrottle::default(),
            stragglers: Stragglers::default(),
            scrub: Scrub::recovered(corrupt),
            idle_clients: BTreeMap::new(),
            corrupt_chunks: BTreeSet::new(),
            unconfirmed_lengths: BTreeSet::new(),
            reported_failure: false,
            next_staging_check: Time(0),
        }
    }

    /// The masters have assigned the store's id.
    pub fn set_id(&mut self, id: StoreId) {
        self.id = id;
    }

    /// Handles an event. The node learns of everything in this way, including the time.
    pub fn step(&mut self, now: Time, input: Input, out: &mut Outbox) {
        self.now = self.now.max(now);
        match input {
            Input::Client { conn, request, epoch, snapshot, msg, data } => {
                self.client(ClientRequest { conn, request, epoch, snapshot, msg, data }, out)
            }
            Input::Peer { from, snapshot, msg, data } => {
                self.unreachable_peers.remove(&from);
                self.snapshot_taken(snapshot);
                self.peer(from, msg, data, out)
            }
            Input::PeerReset { peer } => self.peer_reset(peer, out),
            Input::PeerUnreachable { peer } => self.on_peer_unreachable(peer, out),
            Input::Master { handle, number, answer } => {
                if self.close_query(handle, number) {
                    // Between two leases, the store may have been removed from the chunk without being told. So a
                    // configuration from before counts as no answer.
                    let answer = answer.and_then(|config| match self.chunks.is_of_earlier_lease(number) {
                        true => Err(Refusal::new(Code::Unavailable, handle)),
                        false => Ok(config),
                    });
                    self.master_answers(handle, answer, out)
                }
            }
            Input::Registered { session, next_chunk } => self.on_registered(session, next_chunk),
            Input::HeartbeatAnswered(answer) => self.on_heartbeat_answer(answer, out),
            Input::EndSession => self.leave_session(out),
            Input::SelfFenced => self.self_fence(out),
            Input::FileLost(why) => self.store.fail(why),
            Input::Fork { handle, number, epoch, to, snapshot } => {
                if self.close_query(handle, number) {
                    self.on_fork_reply(handle, epoch, to, snapshot, out);
                    self.continue_seal(handle, out);
                    self.query_postponed_length(handle, out);
                }
            }
            Input::Disk(done) => {
                for event in self.store.done(self.now, done, out) {
                    self.event(event, out);
                    self.run_tasks(out);
                }
            }
            Input::Checkpoint { defragments } => self.want_checkpoint(defragments),
            Input::Wake => {}
        }
        self.settle(out);
    }

    fn settle(&mut self, out: &mut Outbox) {
        self.run_tasks(out);
        while let Some(timer) = self.timers.due(self.now) {
            self.fire(timer, out);
            self.run_tasks(out);
        }
        if self.next_staging_check <= self.now {
            self.next_staging_check = self.now + Span::from_ms(STAGING_CHECK_MS);
            let expired = self.staged.expire(self.now);
            self.store.free(expired);
        }
        self.send_acks(out);
        self.drive_checkpoint(out);
        self.scrub(out);
        self.run_tasks(out);
        self.store.settle(self.now, out);
        if let Some(why) = self.store.failed().map(str::to_owned).filter(|_| !self.reported_failure) {
            self.reported_failure = true;
            self.end_session(out);
            out.push(Output::Failed(why));
        }
        for handle in self.chunks.touched() {
            self.validity_tokens.clear(handle, out);
        }
    }

    fn run_tasks(&mut self, out: &mut Outbox) {
        while let Some(task) = self.tasks.pop_front() {
            match task {
                Task::Resume(handle) => self.run_waiting(handle, out),
                Task::AddFork { state, has_unsaved_checksums } => {
                    self.add_fork(*state, has_unsaved_checksums)
                }
                Task::Remove(order) => self.remove(order, OnDurable::None, out),
                Task::EpochChanged(handle, epoch) => self.copy_overtaken(handle, epoch),
                Task::Corrupt(handle) => self.found_corrupt(handle, out),
                Task::Scrubbed => self.scrubbed(),
                Task::DefragRead(result) => self.on_defrag_read(result, out),
                Task::PagesLoaded(ask) => self.pages_loaded(*ask, out),
            }
        }
    }

    fn fire(&mut self, timer: Timer, out: &mut Outbox) {
        match timer {
            Timer::Answers(handle) => self.answers_are_late(handle, out),
            Timer::IdleCommit(handle) => self.tell_commit(handle, out),
            Timer::FenceWait(handle) => self.on_fence_timer(handle, out),
            Timer::AskAgain(handle) => self.ask_again(handle, out),
            Timer::Read(handle) => self.reads_are_late(handle, out),
            Timer::Compare(handle) => self.on_comparison_timer(handle, out),
            Timer::Copy(handle) => self.copy_is_late(handle, out),
            Timer::Fork(handle) => self.continue_fork(handle, out),
            Timer::SendAgain(handle) => self.send_again_to_full(handle, out),
            Timer::SendCopy(handle) => self.resume_copy_request(handle, out),
            Timer::Corrupt(handle) => self.report_corrupt_again(handle, out),
            Timer::PauseTimeout(handle) => self.on_pause_timeout(handle, out),
            Timer::Forget(handle) => self.forget_clients(handle),
            // `settle` continues the checkpoint after every step.
            Timer::Defrag => {}
        }
    }

    pub(crate) fn timer(&mut self, at: Time, timer: Timer) {
        self.timers.set(at, timer);
    }

    /// When `step` must be called again at the latest.
    pub fn deadline(&self) -> Option<Time> {
        let held = (self.staged.bytes() > 0).then_some(self.next_staging_check);
        let scrub = self.scrub.due();
        let log = self.store.log.next_due(self.now);
        self.timers.first().into_iter().chain(held).chain(scrub).chain(log).min()
    }

    // --- clients -------------------------------------------------------------------------

    fn client(&mut self, ask: ClientRequest, out: &mut Outbox) {
        if self.store.failed().is_some() {
            return refuse(&ask, Code::DiskFailed, out);
        }
        if self.in_session().is_none() {
            return refuse(&ask, Code::NotInSession, out);
        }
        match &ask.msg {
            ClientChunk::Push { request, index, total, chain, piece, .. } => {
                let (request, index, total) = (*request, *index, *total);
                let upstream = Upstream::Client(ask.conn, ask.request);
                let (chain, piece, handle) = (chain.clone(), piece.clone(), handle_of(&ask.msg));
                self.push(request, handle, (index, total), chain, piece, ask.data, upstream, out)
            }
            ClientChunk::Write { .. } => self.write(ask, out),
            ClientChunk::Read { .. } => self.read(ask, out),
            ClientChunk::Stat { .. } => self.stat(ask, out),
            ClientChunk::Seal { .. } => self.client_seal(ask, out),
            ClientChunk::Locate { .. } => self.locate(ask, out),
            ClientChunk::Fork { .. } => self.client_fork(ask, out),
            ClientChunk::Truncated { .. } => self.client_truncated(ask, out),
        }
    }

    /// A fragment arrives from a client or from the previous store of the chain. Writes it into free blocks,
    /// and forwards it at once, without waiting for the disk.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(crate) fn push(
        &mut self,
        request: RequestId,
        handle: ChunkHandle,
        (index, total): (u16, u32),
        chain: Vec<StoreId>,
        piece: Piece,
        data: Bytes,
        upstream: Upstream,
        out: &mut Outbox,
    ) {
        let fits = piece_len(total, index) == Some(piece.len)
            && data.len() == piece.len as usize
            && total as usize <= common::limits::WRITE_BYTES_MAX
            && self.staged.total(request).is_none_or(|t| t == total)
            && chain.len() < REPLICATION_MAX as usize
            && !chain.contains(&self.id);
        if !fits {
            return self.notify_upstream(request, index, upstream, Some(Code::BadArgument), out);
        }
        let next = chain.first().copied();
        if let Some(known) = self.staged.get_mut(request, index) {
            // The sender repeats the fragment, which is here already. It gets its answer when the whole chain
            // has the fragment.
            known.upstream = Some(upstream);
            known.awaits = next;
        } else {
            if self.staged.is_full(data.len()) {
                return self.notify_upstream(request, index, upstream, Some(Code::Busy), out);
            }
            let store = &mut self.store;
            let ends = (next, upstream);
            let taken = self.staged.add(self.now, request, (index, total), piece.clone(), ends, |bytes| {
                store.take(bytes, SpaceClass::Normal)
            });
            match taken {
                Ok(blocks) => {
                    let ticket = OnWritten::Staged(request, index);
                    self.store.write_piece(blocks, data.clone(), ticket, out);
                }
                Err(code) => return self.notify_upstream(request, index, upstream, Some(code), out),
            }
        }
        if let Some(to) = next {
            let chain = chain[1..].to_vec();
            let msg = Peer::Forward { request, handle, index, total, chain, piece };
            out.push(Output::Peer { to, msg, data: vec![data] });
        }
        self.piece_progress(request, index, out);
    }

    /// Confirms a fragment to its sender if this store and all later ones in the chain have written it.
    pub(crate) fn piece_progress(&mut self, request: RequestId, index: u16, out: &mut Outbox) {
        if let Some(upstream) = self.staged.ready(request, index) {
            self.notify_upstream(request, index, upstream, None, out);
        }
    }

    /// Tells the sender of a fragment that the chain has it, or why not.
    pub(crate) fn notify_upstream(
        &self,
        request: RequestId,
        index: u16,
        to: Upstream,
        refused: Option<Code>,
        out: &mut Outbox,
    ) {
        match to {
            Upstream::Client(conn, id) => {
                let msg = match refused {
                    None => ClientChunkReply::Staged,
                    Some(code) => ClientChunkReply::Refused(Refusal::new(code, self.id)),
                };
                out.push(Output::Reply { conn, request: id, msg, data: vec![] });
            }
            Upstream::Store(to) => out.push(Output::Peer {
                to,
                msg: Peer::PieceStaged { request, index, refused },
                data: vec![],
            }),
        }
    }

    /// Keeps a client's request until `resume` or `refuse_waiting`.
    pub(crate) fn park(&mut self, handle: ChunkHandle, ask: ClientRequest, out: &mut Outbox) {
        let chunk = self.chunks.get_mut(&handle).expect("the chunk is here");
        if chunk.waiting.len() >= CHUNK_WAITING_MAX {
            return refuse(&ask, Code::Busy, out);
        }
        chunk.waiting.push(ask);
    }

    /// Has the waiting requests of a chunk handled again when the present handler has returned.
    pub(crate) fn resume(&mut self, handle: ChunkHandle) {
        if self.chunks.get(&handle).is_some_and(|chunk| !chunk.waiting.is_empty()) {
            self.tasks.push_back(Task::Resume(handle));
        }
    }

    fn run_waiting(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        for ask in std::mem::take(&mut chunk.waiting) {
            self.client(ask, out);
        }
    }

    /// Refuses the waiting requests of a chunk.
    pub(crate) fn refuse_waiting(&mut self, handle: ChunkHandle, refusal: &Refusal, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        for ask in std::mem::take(&mut chunk.waiting) {
            reply(&ask, ClientChunkReply::Refused(refusal.clone()), out);
        }
    }

    /// Sends a request about a chunk to the masters. Does nothing if another one is in progress, so the
    /// caller must be able to try again later.
    pub(crate) fn query_masters(&mut self, handle: ChunkHandle, what: QueryKind, out: &mut Outbox) {
        let number = self.chunks.query_number();
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        if chunk.open_query.is_none() {
            chunk.open_query = Some(number);
            out.push(Output::Master(MasterQuery { handle, number, kind: what }));
        }
    }

    /// Whether this is the response that the chunk waits for. If so, the request is no longer in progress. If
    /// the chunk was removed and created again, a response to an earlier request is ignored, since this store
    /// may have been a replica then and not be one now.
    pub(crate) fn close_query(&mut self, handle: ChunkHandle, number: NonZeroU32) -> bool {
        let chunk = self.chunks.get_mut(&handle);
        let asks = |asking: &NonZeroU32| *asking == number || Mutant::LateAnswer.on();
        chunk.is_some_and(|chunk| chunk.open_query.take_if(|asking| asks(asking)).is_some())
    }

    /// A client's request names a chunk that this store does not have. It waits until the masters have sent
    /// the configuration, unless a tombstone says that the chunk is deleted.
    pub(crate) fn unknown_chunk(&mut self, handle: ChunkHandle, ask: ClientRequest, out: &mut Outbox) {
        if self.tombstones.of(handle) == Epoch::DELETED || handle == ChunkHandle::HOLE {
            return refuse(&ask, Code::NoSuchChunk, out);
        }
        self.ask_before_making(handle, out);
        self.park(handle, ask, out);
    }

    /// Asks the masters for the configuration of a chunk before the store creates it, since it may have been
    /// here before and be deleted.
    pub(crate) fn ask_before_making(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        if !self.chunks.contains_key(&handle) {
            self.placeholder(handle);
        }
        self.query_masters(handle, QueryKind::Confirm, out);
    }

    /// Adds a chunk that exists only in memory, with epoch 0, until the masters send its configuration.
    pub(crate) fn placeholder(&mut self, handle: ChunkHandle) {
        let config = ChunkConfig {
            handle,
            epoch: Epoch(0),
            primary: StoreId(0),
            members: vec![],
            sealed: None,
            wait_ms: 0,
        };
        self.chunks.insert(handle, Box::new(Replica::new(Arc::new(ChunkState::new(config)))));
    }

    /// Creates a chunk with its first configuration on this store. It is durable with the next batch of the
    /// log.
    pub(crate) fn create(&mut self, config: ChunkConfig, ticket: OnDurable) {
        let handle = config.handle;
        self.store.record(&Record::Config(config.clone()), ticket);
        let mut chunk = Replica::new(Arc::new(ChunkState::new(config)));
        if let Some(old) = self.chunks.remove(&handle) {
            chunk.waiting = old.waiting;
            chunk.open_query = old.open_query;
        }
        self.chunks.insert(handle, Box::new(chunk));
    }

    /// Replaces the configuration of a chunk. The new one is durable with the next batch of the log.
    pub(crate) fn set_config(&mut self, config: ChunkConfig, ticket: OnDurable) {
        let handle = config.handle;
        self.store.record(&Record::Config(config.clone()), ticket);
        let state = self.chunks.state_mut(&handle).expect("the chunk is here");
        state.removed = false;
        let epoch = config.epoch;
        state.config = config;
        if self.is_corrupt(handle) {
            self.note_corrupt(handle);
        }
        self.tasks.push_back(Task::EpochChanged(handle, epoch));
        self.forget_applies(handle);
    }

    // --- masters -------------------------------------------------------------------------

    fn master_answers(
        &mut self,
        handle: ChunkHandle,
        answer: Result<ChunkConfig, Refusal>,
        out: &mut Outbox,
    ) {
        // The response is older than the removal or deletion that set the tombstone.
        let tombstone = self.tombstones.of(handle);
        let is_late = |config: &ChunkConfig| config.epoch < tombstone && !Mutant::LateAnswer.on();
        let mut answer = match answer {
            Ok(config) if is_late(&config) => Err(Refusal::new(Code::StaleEpoch, handle)),
            answer => answer,
        };
        let mut has_resumed = false;
        if let Err(refusal) = &mut answer {
            has_resumed = self.join_refused(handle, refusal.code, out);
            // Waiting clients get the refusal, too. The end of a repair is no reason for them to give up.
            if refusal.code == Code::RepairVoid {
                refusal.code = Code::Reconfiguring;
            }
        }
        let epoch = self.chunks.get(&handle).map(|chunk| chunk.config().epoch);
        let left = match &answer {
            Err(refusal) => Err(refusal.clone()),
            Ok(config) if Some(config.epoch) != epoch => Err(Refusal::new(Code::StaleEpoch, handle)),
            Ok(config) => Ok(config.sealed),
        };
        let requests = self.take_length_requests(handle);
        self.mark_length_confirmed(handle, &requests, &left);
        let mut stays = true;
        match answer {
            Err(refusal) => self.master_refused(handle, refusal, has_resumed, out),
            // A response from before the known epoch does not say whether this store is a replica now. In
            // that case `on_config` handles the waiting requests again, and they ask the masters again.
            Ok(config) if Some(config.epoch) >= epoch && !config.members.contains(&self.id) => {
                stays = false;
                let order = ReplicaRemoval { handle, epoch: config.epoch, discard: false };
                self.tasks.push_back(Task::Remove(order));
            }
            Ok(config) => {
                self.on_config(config, out);
                self.continue_seal(handle, out);
            }
        }
        self.answer_length_requests(handle, requests, left, out);
        if stays {
            self.query_postponed_length(handle, out);
        }
    }

    fn on_config(&mut self, config: ChunkConfig, out: &mut Outbox) {
        let handle = config.handle;
        let known = self.chunks[&handle].config().epoch;
        let session = self.in_session();
        if known.number() == 0 {
            // This store has nothing of the chunk, so it creates an empty one, whatever the epoch.
            let begins = config.primary == self.id && config.epoch.number() == 1 && self.is_new(handle);
            let others = config.members.clone();
            // When the configuration is durable, the store reports its records to the primary, which may wait
            // for that in a takeover.
            let ticket = OnDurable::Config(handle, config.epoch);
            self.create(config, ticket);
            let chunk = self.chunks.get_mut(&handle).expect("just created");
            chunk.confirmed = session;
            if begins {
                chunk.primary_state = Some(Box::new(Primary::fresh(&others, self.now)));
            }
            return self.resume(handle);
        }
        if config.epoch > known && config.primary == self.id {
            return self.begin_takeover(config, out);
        }
        if config.epoch > known {
            // The new primary will send `NewEpoch`. Until then, refuse the requests that wait for the epoch.
            // If the new primary was restarted and gets no writes, only a request of another replica makes it
            // start the takeover.
            let (to, epoch, nonce) = (config.primary, config.epoch, self.store.next_nonce());
            out.push(Output::Peer { to, msg: Peer::AskCommit { handle, epoch, nonce }, data: vec![] });
            return self.refuse_waiting(handle, &Refusal::new(Code::Reconfiguring, handle), out);
        }
        if config.epoch == known {
            self.chunks.touch(handle);
            self.chunks.get_mut(&handle).expect("known").confirmed = session;
            self.fork_refused(handle);
            self.on_fence_wait(handle, config.wait_ms, out);
            let chunk = self.chunks.get_mut(&handle).expect("known");
            // Clients that wait for the seal may have requested it before an epoch in which the chunk was
            // sealed from the start.
            let waits = chunk.primary_state.as_ref().is_some_and(|primary| !primary.sealing.is_empty());
            if config.sealed.is_some() && (waits || chunk.config().sealed != config.sealed) {
                self.sealed(config, out);
            }
        }
        self.resume(handle);
    }

    fn master_refused(&mut self, handle: ChunkHandle, refusal: Refusal, has_resumed: bool, out: &mut Outbox) {
        if refusal.code == Code::NoSuchChunk {
            self.answer_waiting_truncations(handle, out);
        }
        if !has_resumed {
            self.refuse_waiting(handle, &refusal, out);
        }
        let chunk = self.chunks.get_mut(&handle).expect("the caller found it");
        if chunk.config().epoch.number() == 0 {
            self.chunks.remove(&handle);
        } else if let Some(primary) = &mut chunk.primary_state {
            if refusal.code == Code::NoSuchChunk {
                primary.is_deleted = true;
                primary.forking.take_if(|forking| forking.is_for_a_write());
            }
            self.ask_later(handle);
        }
    }

    /// Carries out instructions of the masters.
    pub(crate) fn on_removals(&mut self, orders: Vec<ReplicaRemoval>, out: &mut Outbox) {
        for order in orders {
            self.remove(order, OnDurable::Removal(order), out);
        }
    }

    /// From this epoch on, the store is no replica of the chunk. `Epoch::DELETED` means that the chunk is
    /// deleted.
    pub(crate) fn remove(&mut self, order: ReplicaRemoval, ticket: OnDurable, out: &mut Outbox) {
        let ReplicaRemoval { handle, epoch, discard } = order;
        self.tombstones.raise(handle, epoch);
        self.copy_overtaken(handle, epoch);
        let stays = self.chunks.get(&handle).is_some_and(|c| c.config().epoch >= epoch);
        // A corrupt copy must not become the start of a new one.
        let discard = discard || !stays && self.is_corrupt(handle) && !Mutant::CorruptBase.on();
        let record = match discard && epoch != Epoch::DELETED {
            true => Record::Discarded { handle, epoch },
            false => Record::Removed { handle, epoch },
        };
        self.store.record(&record, ticket);
        if stays || !self.chunks.contains_key(&handle) {
            return;
        }
        let code = if epoch == Epoch::DELETED { Code::NoSuchChunk } else { Code::StaleEpoch };
        let refusal = Refusal::new(code, handle);
        // Clients take `StaleEpoch` as proof that a write was not carried out. But the next primary may
        // commit writes that this one has admitted, so these get `Reconfiguring`.
        let taken = if code == Code::StaleEpoch {
            Refusal::new(Code::Reconfiguring, handle)
        } else {
            refusal.clone()
        };
        self.step_down(handle, &taken, out);
        self.refuse_waiting(handle, &refusal, out);
        self.fail_reads(handle, code, out);
        self.forget_applies(handle);
        self.corrupt_chunks.remove(&handle);
        self.scrub.noted.remove(&handle);
        if self.chunks[&handle].config().epoch.number() == 0 {
            // A placeholder has no data. A copy to this store goes on: otherwise clients that take this store for
            // a replica could prevent it from becoming one.
            self.chunks.remove(&handle);
        } else if discard {
            // A copy to this store may build on the data that is deleted now.
            self.end_copy(handle);
            let chunk = self.chunks.remove(&handle).expect("it was here");
            let blocks = chunk.state.blocks();
            if !blocks.is_empty() {
                // The blocks become free when the removal is durable. It precedes this record in the log.
                let serial = chunk.state.committed();
                self.store.record(&Record::Committed { handle, serial }, OnDurable::Free(blocks));
            }
        } else {
            self.chunks.state_mut(&handle).expect("it is here").removed = true;
            self.chunks.get_mut(&handle).expect("it is here").confirmed = None;
        }
    }

    // --- the disk ------------------------------------------------------------------------

    fn event(&mut self, event: StoreEvent, out: &mut Outbox) {
        match event {
            StoreEvent::Flushed(latency, bulk) => {
                let what = if bulk { LatencyKind::BulkFlush } else { LatencyKind::Flush };
                self.copy_throttle.record_latency(self.now, what, latency);
            }
            StoreEvent::Durable(ticket) => self.durable(ticket, out),
            StoreEvent::Written(OnWritten::Staged(request, index)) => {
                self.staged.written(request, index);
                self.piece_progress(request, index, out);
                if self.staged.complete(request).is_some() {
                    self.pieces_complete(request, out);
                }
            }
            StoreEvent::Written(OnWritten::Fetched(handle, serial, index, blocks)) => {
                self.fetched_written(handle, (serial, index, blocks), out)
            }
            StoreEvent::Written(OnWritten::Copied(copy, blocks)) => self.copy_written(copy, blocks, out),
            StoreEvent::Written(OnWritten::WrittenBack(number)) => self.on_written_back(number),
            StoreEvent::Written(OnWritten::Defragmented) => self.on_defrag_written(),
            StoreEvent::Read(job, result) => self.read_done(job, result, out),
            StoreEvent::Checkpoint(done) => self.checkpoint_event(done, out),
        }
    }

    fn durable(&mut self, ticket: OnDurable, out: &mut Outbox) {
        match ticket {
            OnDurable::None => {}
            OnDurable::Free(blocks) => self.store.free(blocks),
            OnDurable::Installed(copy, blocks) => self.installed(copy, blocks, out),
            OnDurable::Forked { of, epoch, to } => self.fork_durable(of, epoch, to, out),
            OnDurable::Removal(order) => self.on_removal_durable(order, out),
            OnDurable::Write(handle, point) => self.write_durable(handle, point, out),
            OnDurable::Config(handle, epoch) => self.config_durable(handle, epoch, out),
            OnDurable::TailTruncated(handle, epoch) => self.on_tail_truncated(handle, epoch, out),
        }
    }

    /// Advances the commit point. Blocks with overwritten data become free only when the log contains the new
    /// commit point, since recovery with the old one still needs them.
    pub(crate) fn advance(&mut self, handle: ChunkHandle, serial: Serial) {
        let Some(chunk) = self.chunks.get(&handle) else {
            return;
        };
        // The copy of a removed replica must not change: a new copy may build on it and refer to its blocks.
        if chunk.state.removed {
            return;
        }
        if serial > chunk.state.last_point().1 {
            // A record is committed only after all replicas have acknowledged it. So this store has lost it:
            // its disk has not kept what was flushed, or recovery took damage to the last batch of the log
            // for a write that was never complete.
            self.found_incomplete(handle);
        }
        let chunk = &self.chunks[&handle];
        // Only records that are durable on this store can count as committed here.
        let serial = serial.min(chunk.durable);
        if serial <= chunk.state.committed() {
            return;
        }
        let role = usize::from(chunk.primary_state.is_none());
        for record in chunk.state.tail.iter().take_while(|record| record.op.serial <= serial) {
            self.committed_writes.0[role] += 1;
            self.committed_writes.1 += u64::from(record.op.len);
        }
        let freed = self.chunks.state_mut(&handle).expect("it is here").commit(serial);
        for (segment, block) in freed.shared {
            self.store.alloc.share(segment, block);
        }
        self.watch_clients(handle);
        let chunk = self.chunks.get_mut(&handle).expect("it is here");
        let overdue = serial.0 - chunk.logged_commit.0 >= COMMIT_LOGGED_EVERY;
        if Mutant::FreeAtCommit.on() {
            self.store.free(freed.free);
        } else if !freed.free.is_empty() || overdue {
            chunk.logged_commit = serial;
            let record = Record::Committed { handle, serial };
            self.store.record_later(&record, OnDurable::Free(freed.free), self.now);
        }
    }

    // --- views ---------------------------------------------------------------------------

    /// A chunk as administrators see it. `None` if the store does not have it.
    pub fn chunk_view(&self, handle: ChunkHandle) -> Option<ChunkView> {
        let chunk = self.chunks.get(&handle)?;
        Some(ChunkView {
            config: chunk.config().clone(),
            length: chunk.state.length as u64,
            committed: chunk.state.committed(),
            durable: chunk.durable,
        })
    }

    /// The blocks that contain the committed data of a chunk, for tests that damage it.
    pub fn blocks_of(&self, handle: ChunkHandle) -> Vec<Blocks> {
        let extents = self.chunks.get(&handle).map(|chunk| &chunk.state.extents);
        extents.into_iter().flat_map(|extents| extents.iter()).filter_map(Extent::blocks).collect()
    }

    /// The copies on this store with a handle after `after`, in order. Masters need the list when they are
    /// recovered.
    pub fn chunks_after(&self, after: ChunkHandle) -> impl Iterator<Item = ReportedChunk> {
        let later = self.chunks.range((Bound::Excluded(after), Bound::Unbounded));
        later.filter(|(_, chunk)| chunk.config().epoch.number() > 0).map(|(_, chunk)| chunk.state.reported())
    }

    /// Number of the latest snapshot that the store knows of. Each message to another store carries it.
    pub fn snapshot(&self) -> u64 {
        self.snapshot
    }

    /// The current statistics.
    pub fn stats(&self) -> Stats {
        Stats {
            chunks: self.chunks.len() as u64,
            staged_bytes: self.staged.bytes() as u64,
            snapshot: self.snapshot,
            copies: self.incoming_copies.len() as u64,
            copied_bytes: self.copied_bytes,
            copy_rate: self.copy_throttle.rate().unwrap_or(0),
            defragmented_bytes: self.defragmented_bytes,
            scrubs: self.scrub.passes,
            scrubbed_bytes: self.scrub.bytes,
            scrub_per_mille: self.scrub_per_mille(),
            corrupt: self.corrupt,
            tombstones: self.tombstones.all().len() as u64,
            writes: self.committed_writes.0,
            written_bytes: self.committed_writes.1,
            ..Stats::of(&self.store)
        }
    }

    /// Whether the disk has failed. The store does not use it any more.
    pub fn has_failed(&self) -> bool {
        self.store.failed().is_some()
    }

    /// Whether neither the log nor a checkpoint is being written.
    pub fn is_idle(&self) -> bool {
        self.store.log.is_idle() && self.checkpoint.is_idle()
    }

    /// Panics if an invariant does not hold.
    pub fn check(&self) {
        self.chunks.check();
        assert!(self.tasks.is_empty(), "a task has outlived its step");
        for (handle, chunk) in self.chunks.iter() {
            let state = &chunk.state;
            assert_eq!(state.config.handle, *handle);
            let last = state.last_point().1;
            assert!(state.committed() <= chunk.durable, "{handle}: a committed record is not durable");
            assert!(chunk.durable <= last, "{handle}: more records are durable than exist");
            let is_fetched = chunk.incoming.fetch.is_some();
            assert_eq!(is_fetched, self.fetching.contains(handle), "{handle}: wrong entry in `fetching`");
            if chunk.primary_state.is_some() {
                assert_eq!(state.config.primary, self.id, "{handle}: not the primary");
            }
        }
    }
}

pub(crate) fn handle_of(msg: &ClientChunk) -> ChunkHandle {
    match msg {
        ClientChunk::Push { handle, .. }
        | ClientChunk::Write { handle, .. }
        | ClientChunk::Read { handle, .. }
        | ClientChunk::Stat { handle }
        | ClientChunk::Seal { handle }
        | ClientChunk::Locate { handle, .. }
        | ClientChunk::Fork { handle, .. }
        | ClientChunk::Truncated { handle, .. } => *handle,
    }
}

pub(crate) fn reply(ask: &ClientRequest, msg: ClientChunkReply, out: &mut Outbox) {
    out.push(Output::Reply { conn: ask.conn, request: ask.request, msg, data: vec![] });
}

pub(crate) fn refuse(ask: &ClientRequest, code: Code, out: &mut Outbox) {
    let refusal = Refusal::new(code, handle_of(&ask.msg));
    reply(ask, ClientChunkReply::Refused(refusal), out);
}
