//! The state of a chunk that primaries and secondaries both have, and the requests that wait for the chunk.

use crate::context::{ClientRequest, Completeness, Context, Task};
use crate::io::QueryKind;
use crate::replica::activity::Activity;
use crate::replica::changes::{ChangeTracker, TrackedState};
use crate::replica::fetch::RecordFetch;
use crate::store::state::ChunkState;
use common::limits::CHUNK_WAITING_MAX;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::LogPoint;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code, Epoch, Mutant, Serial, SessionId, StoreId};
use std::num::NonZeroU32;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// A chunk on this store. Its private fields and its state decide whether it may be read, so they change only
/// through methods that tell `ChangeTracker`.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub state: TrackedState,
    /// `ChangeTracker` has noted that neither checkpoint file contains the current state.
    pub(super) is_dirty: bool,
    /// Some data was written back from the log to extents, and no checkpoint contains its checksums yet.
    pub has_unsaved_checksums: bool,
    /// The lease under which the masters confirmed the configuration. The store serves reads only if this is
    /// its current lease.
    confirmed_in: Option<SessionId>,
    /// Whether the replica has all writes that were acknowledged before this process started.
    completeness: Completeness,
    /// All records up to this one are durable on this store.
    pub durable: Serial,
    /// The highest commit point that is in the log or on its way there.
    pub(super) logged_commit: Serial,
    pub(super) activity: Activity,
    pub(super) fetch: Option<Box<RecordFetch>>,
    /// Number of the request to the masters that is in progress. A chunk has only one at a time.
    pub(super) open_query: Option<NonZeroU32>,
}

impl Chunk {
    pub fn new(state: impl Into<Arc<ChunkState>>) -> Chunk {
        let state: Arc<ChunkState> = state.into();
        Chunk {
            durable: state.last_point().1,
            logged_commit: state.committed(),
            state: state.into(),
            is_dirty: false,
            has_unsaved_checksums: false,
            confirmed_in: None,
            completeness: Completeness::Unchecked,
            activity: Activity::default(),
            fetch: None,
            open_query: None,
        }
    }

    /// A chunk that exists only in memory, with epoch 0, until the masters send its configuration.
    pub fn placeholder(handle: ChunkHandle) -> Chunk {
        let epoch = Epoch(0);
        let primary = StoreId(0);
        let config = ChunkConfig { handle, epoch, primary, members: vec![], sealed: None, wait_ms: 0 };
        Chunk::new(ChunkState::new(config))
    }

    /// Takes over the waiting requests and the open query of the chunk that this one replaces.
    pub fn inherit_requests(&mut self, mut old: Chunk) {
        let waiting = old.activity.take_waiting_if(|_| true);
        self.activity.change(|queues| queues.waiting = waiting);
        self.open_query = old.open_query;
    }

    pub fn config(&self) -> &ChunkConfig {
        &self.state.config
    }

    pub fn handle(&self) -> ChunkHandle {
        self.config().handle
    }

    pub fn epoch(&self) -> Epoch {
        self.config().epoch
    }

    /// The replicas other than `me`.
    pub fn other_replicas(&self, me: StoreId) -> impl Iterator<Item = StoreId> {
        self.config().members.iter().copied().filter(move |member| *member != me)
    }

    pub fn is_placeholder(&self) -> bool {
        self.epoch().number() == 0
    }

    /// Whether `primary` is the chunk's primary in this epoch, and that is the current one.
    pub fn has_primary(&self, primary: StoreId, epoch: Epoch) -> bool {
        self.epoch() == epoch && self.config().primary == primary
    }

    /// Whether this store is known not to be a replica in `epoch`. False for epochs later than the local one,
    /// in which the store may have been added again.
    pub fn is_removed_at(&self, epoch: Epoch) -> bool {
        self.state.removed && epoch <= self.epoch()
    }

    /// Whether a client that names this epoch must get a newer configuration. Epoch 0 stands for any.
    pub fn is_stale_epoch(&self, epoch: Epoch) -> bool {
        self.is_removed_at(epoch) || (epoch.0 != 0 && epoch < self.epoch())
    }

    /// Whether the masters have confirmed the configuration under this lease.
    pub fn is_confirmed(&self, session: SessionId) -> bool {
        self.confirmed_in.is_some_and(|confirmed| confirmed == session || Mutant::ConfirmOnce.on())
    }

    pub fn completeness(&self) -> Completeness {
        self.completeness
    }

    pub fn has_open_query(&self) -> bool {
        self.open_query.is_some()
    }

    /// Whether a primary waits for this store's disk, or a client for the chunk.
    pub fn has_waiters(&self) -> bool {
        self.durable < self.state.last_point().1
            || !self.activity.applies.is_empty()
            || !self.activity.waiting.is_empty()
    }

    pub fn durable_point(&self) -> LogPoint {
        self.state.tail_record(self.durable).map_or(self.state.last_committed, |r| (r.op.origin, r.op.serial))
    }
}

/// A chunk that is open for a handler. Opening it is no change, so reads leave validity tokens alone.
pub(crate) struct ChunkMut<'a> {
    chunk: &'a mut Chunk,
    changes: &'a mut ChangeTracker,
}

impl Deref for ChunkMut<'_> {
    type Target = Chunk;

    fn deref(&self) -> &Chunk {
        self.chunk
    }
}

impl DerefMut for ChunkMut<'_> {
    fn deref_mut(&mut self) -> &mut Chunk {
        self.chunk
    }
}

impl<'a> ChunkMut<'a> {
    pub(super) fn new(chunk: &'a mut Chunk, changes: &'a mut ChangeTracker) -> ChunkMut<'a> {
        ChunkMut { chunk, changes }
    }

    /// The state, to be changed. The next checkpoint will contain the change.
    pub fn state_mut(&mut self) -> &mut ChunkState {
        self.changes.state_mut(self.chunk)
    }

    /// Clears the chunk's validity token at the end of this step.
    pub(super) fn invalidate_token(&mut self) {
        self.changes.invalidate_token(self.chunk.handle());
    }

    pub fn set_confirmed(&mut self, session: Option<SessionId>) {
        self.invalidate_token();
        self.chunk.confirmed_in = session;
    }

    pub(super) fn set_completeness(&mut self, completeness: Completeness) {
        self.invalidate_token();
        self.chunk.completeness = completeness;
    }

    /// Keeps a client's request until `resume` or `refuse_waiting`.
    pub(super) fn park(&mut self, request: ClientRequest, cx: &mut Context) {
        if self.activity.waiting.len() >= CHUNK_WAITING_MAX {
            return cx.refuse(&request, Code::Busy);
        }
        self.activity.change(|queues| queues.waiting.push(request));
    }

    /// Keeps a client's request until the masters have answered this query.
    pub fn park_for(&mut self, query: QueryKind, request: ClientRequest, cx: &mut Context) {
        self.park(request, cx);
        self.query_masters(query, cx);
    }

    /// Whether this is a write, and one of a later epoch waits for the masters. That one would undo it.
    pub(super) fn would_pass_parked_write(&self, request: &ClientRequest) -> bool {
        let is_write = |request: &ClientRequest| matches!(request.msg, ClientChunk::Write { .. });
        let is_ahead = |parked: &ClientRequest| is_write(parked) && parked.epoch > request.epoch;
        is_write(request) && self.activity.waiting.iter().any(is_ahead)
    }

    /// Schedules the waiting requests to be handled again after the current handler.
    pub fn resume(&self, cx: &mut Context) {
        if !self.activity.waiting.is_empty() {
            cx.defer(Task::ResumeRequests(self.handle()));
        }
    }

    pub fn take_waiting(&mut self) -> Vec<ClientRequest> {
        self.activity.change(|queues| std::mem::take(&mut queues.waiting))
    }

    /// Takes the waiting requests that change nothing.
    pub fn take_waiting_reads(&mut self) -> Vec<ClientRequest> {
        use ClientChunk::{Locate, Read, Stat};
        self.activity
            .take_waiting_if(|request| matches!(request.msg, Read { .. } | Stat { .. } | Locate { .. }))
    }

    /// The masters know no later epoch, so such requests would ask them without end. If the answer was only
    /// late, their clients try again.
    pub fn refuse_waiting_for_later_epochs(&mut self, cx: &mut Context) {
        let known = self.epoch();
        for request in self.activity.take_waiting_if(|request| request.epoch > known) {
            cx.refuse(&request, Code::UnknownEpoch);
        }
    }

    pub fn refuse_waiting(&mut self, refusal: ClientChunkReply, cx: &mut Context) {
        cx.reply_all(self.take_waiting().iter().map(|request| request.reply_to), refusal);
    }

    /// Sends a request about the chunk to the masters. Does nothing if another one is in progress, so the
    /// caller must be able to try again later.
    pub fn query_masters(&mut self, kind: QueryKind, cx: &mut Context) {
        if self.open_query.is_none() {
            self.open_query = Some(cx.send_query(self.handle(), kind));
        }
    }

    /// Whether this is the response that the chunk waits for. If so, the request is no longer in progress. If
    /// the chunk was removed and created again, a response to an earlier request is ignored, since this store
    /// may have been a replica then and not be one now.
    pub fn close_query(&mut self, number: NonZeroU32) -> bool {
        self.open_query.take_if(|open| *open == number || Mutant::LateAnswer.on()).is_some()
    }
}
