//! State shared by all replicas of a store: the store itself, the clock, the lease, timers, staged data,
//! tombstones, what is known of other stores, and the outputs of the present step.
//!
//! Every handler gets the `Context`. It contains no chunk, so a handler cannot reach another one through it,
//! and asks for that with a `Task`. This folder imports only `store`, `io` and `server`.

mod admission;
mod chain;
mod comparison;
pub(crate) mod copy_throttle;
mod idle_clients;
mod link_share;
mod overwrites;
mod queries;
mod read_ahead;
mod reads;
mod request;
mod staging;
mod stragglers;
mod tasks;
mod timers;
pub(crate) mod tombstones;
mod validity;
mod young_chunks;

pub(crate) use comparison::Completeness;
pub(crate) use link_share::Pull;
pub(crate) use overwrites::WriteWaiter;
pub(crate) use reads::{CopyRequestId, ReadFor};
pub(crate) use request::{ClientRequest, ReplyTo, refused};
pub(crate) use staging::{PushedFragment, Upstream, piece_len};
pub(crate) use tasks::Task;
pub(crate) use timers::Timer;

use crate::io::{MasterQuery, Outbox, Output, QueryKind, Stage};
use crate::server::renewal::Lease;
use crate::store::Store;
use crate::store::state::ChunkState;
use admission::Admission;
use bytes::Bytes;
use common::wire::chunk_chunk::Peer;
use common::{ChunkHandle, Code, Epoch, Mutant, Serial, SessionId, Span, StoreId, Time};
use comparison::Comparisons;
use copy_throttle::CopyThrottle;
use idle_clients::IdleClients;
use link_share::LinkShare;
use overwrites::Overwrites;
use queries::QueryNumbers;
use read_ahead::Streams;
use reads::Reads;
use staging::StagedPieces;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;
use stragglers::Stragglers;
use timers::Timers;
use tombstones::Tombstones;
use validity::ValidityTokens;
use young_chunks::YoungChunks;

/// Everything of a store that a handler may use besides its own chunk.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub id: StoreId,
    pub now: Time,
    pub store: Store,
    pub lease: Lease,
    /// Chunks with lower handles may have been here before, even if the store knows nothing of them
    /// (`on_registered`). `None` means that there are no such chunks.
    pub first_new_chunk: Option<ChunkHandle>,
    pub young_chunks: YoungChunks,
    /// Number of the latest snapshot that the store knows of.
    pub last_snapshot: u64,
    pub timers: Timers,
    pub tombstones: Tombstones,
    pub staged: StagedPieces,
    pub admission: Admission,
    pub validity_tokens: ValidityTokens,
    pub query_numbers: QueryNumbers,
    pub copy_throttle: CopyThrottle,
    pub link_share: LinkShare,
    pub peers: PeerHealth,
    pub lists: WorkLists,
    pub counters: Counters,
    comparisons: Comparisons,
    idle_clients: IdleClients,
    overwrites: Overwrites,
    reads: Reads,
    streams: Streams,
    pub tasks: VecDeque<Task>,
    /// The outputs of the present step. It is empty between steps.
    pub out: Outbox,
    /// The stages that the present or last step has reached. `None` before `Input::RecordStages`.
    pub stages: Option<Vec<Stage>>,
}

/// The health of other stores, as this store has observed it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerHealth {
    /// Stores that cannot be reached. Primaries report them to the masters without waiting for a timeout.
    pub unreachable: BTreeSet<StoreId>,
    /// Stores that are much slower than the others. No pushed data is sent along a chain with one of them.
    pub slow: BTreeSet<StoreId>,
    /// Stores that are declared lost.
    pub lost: BTreeSet<StoreId>,
    /// When each store last made progress with any chunk of which this store is the primary: it acknowledged
    /// another write, sent a notice, or refused a write because it had no space at the moment.
    pub progress_at: BTreeMap<StoreId, Time>,
    pub stragglers: Stragglers,
}

/// The few chunks that need attention, so that no step has to walk over all of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkLists {
    /// Chunks of which this store is the primary, and which have a write, a takeover or a fork in progress.
    pub busy: BTreeSet<ChunkHandle>,
    /// Chunks for which a record is being fetched from another replica.
    pub fetching: BTreeSet<ChunkHandle>,
    /// Chunks whose durable writes this store must acknowledge to their primary.
    pub acks_due: BTreeSet<ChunkHandle>,
    /// Chunks that may have lost data in a truncation. The store must ask the masters for their length.
    pub unconfirmed_lengths: BTreeSet<ChunkHandle>,
    /// Outdated replicas that serve as the base of an incoming copy. The copy refers to their blocks, so
    /// these must not move.
    pub copy_bases: BTreeSet<ChunkHandle>,
    /// Chunks whose copy on this store is corrupt.
    pub corrupt: BTreeSet<ChunkHandle>,
    /// Replicas whose open query reports their corruption, and was sent while no request waited.
    pub reporting_corruption: BTreeSet<ChunkHandle>,
    /// Chunks that an earlier process found corrupt. Perhaps only a read had failed, so they are reported
    /// only if this process finds the same.
    pub corrupt_before_restart: BTreeSet<ChunkHandle>,
}

impl WorkLists {
    /// Whether the copy of a chunk was found corrupt, by this process or an earlier one.
    pub fn is_corrupt(&self, handle: ChunkHandle) -> bool {
        self.corrupt.contains(&handle) || self.corrupt_before_restart.contains(&handle)
    }
}

/// Totals since the process started, for `Stats`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    pub writes_as_primary: u64,
    pub writes_as_secondary: u64,
    pub written_bytes: u64,
    pub copied_bytes: u64,
    pub defragmented_bytes: u64,
    pub compacted_bytes: u64,
    pub corrupt_reads: u64,
}

impl Context {
    pub fn new(id: StoreId, store: Store, tombstones: Tombstones) -> Context {
        Context {
            id,
            now: Time(0),
            store,
            lease: Lease::default(),
            first_new_chunk: None,
            young_chunks: YoungChunks::default(),
            last_snapshot: 0,
            timers: Timers::default(),
            tombstones,
            staged: StagedPieces::default(),
            admission: Admission::default(),
            validity_tokens: ValidityTokens::default(),
            query_numbers: QueryNumbers::default(),
            copy_throttle: CopyThrottle::default(),
            link_share: LinkShare::default(),
            peers: PeerHealth::default(),
            lists: WorkLists::default(),
            counters: Counters::default(),
            comparisons: Comparisons::default(),
            idle_clients: IdleClients::default(),
            overwrites: Overwrites::default(),
            reads: Reads::default(),
            streams: Streams::default(),
            tasks: VecDeque::new(),
            out: vec![],
            stages: None,
        }
    }

    /// The lease, if it still holds.
    pub fn current_lease(&self) -> Option<SessionId> {
        self.lease.held_at(self.now)
    }

    /// Records the number of a snapshot that the masters or another store have reported.
    pub fn observe_snapshot(&mut self, number: u64) {
        self.last_snapshot = self.last_snapshot.max(number);
    }

    /// Whether the chunk was created before this process registered.
    pub fn predates_process(&self, handle: ChunkHandle) -> bool {
        self.first_new_chunk.is_some_and(|first| handle < first)
    }

    /// Whether a chunk of which this store has neither data nor a tombstone was never here before.
    pub fn is_new_chunk(&self, handle: ChunkHandle) -> bool {
        !self.predates_process(handle) && !self.tombstones.is_below_horizon(handle) || Mutant::LedAsNew.on()
    }

    /// Whether a write may still create this chunk, of which the store has nothing yet.
    pub fn may_be_created(&self, handle: ChunkHandle) -> bool {
        self.is_new_chunk(handle) && !self.tombstones.contains(handle)
    }

    /// Sets a timer that fires after this many milliseconds.
    pub fn timer_in(&mut self, ms: u64, timer: Timer) {
        self.timers.set(self.now + Span::from_ms(ms), timer);
    }

    /// Queues a task, which the node runs when the current handler has returned.
    pub fn defer(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    /// Records a stage for the debug log, if that is on.
    pub fn record_stage(&mut self, stage: Stage) {
        if let Some(stages) = &mut self.stages {
            stages.push(stage);
        }
    }

    /// Sends a query to the masters. Returns the number that their response will carry.
    pub fn send_query(&mut self, handle: ChunkHandle, kind: QueryKind) -> NonZeroU32 {
        let number = self.query_numbers.current();
        self.out.push(Output::Master(MasterQuery { handle, number, kind }));
        number
    }

    pub fn send(&mut self, to: StoreId, msg: Peer) {
        self.send_data(to, msg, vec![]);
    }

    pub fn send_data(&mut self, to: StoreId, msg: Peer, data: Vec<Bytes>) {
        self.out.push(Output::Peer { to, msg, data });
    }

    /// Refuses a message of a primary. The response names the epoch and the last record of this store.
    /// `state` is `None` if it does not have the chunk.
    pub fn refuse_apply(&mut self, to: StoreId, handle: ChunkHandle, state: Option<&ChunkState>, code: Code) {
        let (known, applied) = state.map_or((Epoch(0), Serial(0)), |s| (s.config.epoch, s.last_point().1));
        let epoch = known.max(self.tombstones.min_epoch(handle));
        self.send(to, Peer::ApplyRefused { handle, epoch, applied, code });
    }
}
