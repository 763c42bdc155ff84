//! Forks: copies of a chunk that refer to the same disk blocks. Before a primary admits the first write since
//! a snapshot, it asks the masters whether a snapshot needs the chunk as it is. If so, it pauses writes until
//! all earlier ones are committed, and every replica creates the fork durably. Then the masters make the fork
//! the snapshot's copy, and start a new epoch of the chunk. The epoch makes clients that read the chunk for
//! the snapshot ask the masters, which name the fork.
//!
//! A client can also request a fork, to use it as a chunk of another file. The masters have assigned its
//! handle before, and add it to that file when the client reports its success.

use crate::context::tasks::Task;
use crate::context::timers::Timer;
use crate::io::{ConnId, Outbox, Output, QueryKind};
use crate::node::{ClientRequest, Node, Replica, refuse, reply};
use crate::replica::primary::takeover::TakeoverPhase;
use crate::store::OnDurable;
use crate::store::format::Record;
use crate::store::state::ChunkState;
use common::limits::{APPLY_TIMEOUT_MS, CHUNK_WAITING_MAX};
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{LogPoint, Peer};
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code, Epoch, Mutant, Refusal, Span, StoreId, Time};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Repeat unanswered requests after this many milliseconds.
const ASK_AGAIN_MS: u64 = 100;
/// Check this often, in milliseconds, whether all writes are committed.
const LOOK_AGAIN_MS: u64 = 5;

/// A fork in progress. While there is one, the primary admits no writes.
#[derive(Clone, Debug)]
pub(crate) struct Forking {
    why: ForkReason,
    since: Time,
    step: ForkStep,
}

#[derive(Clone, Debug)]
enum ForkReason {
    /// A write waits to learn whether the snapshot with this number needs the chunk.
    Snapshot(u64),
    /// These requests of clients wait for a clone.
    Clone(Vec<(ConnId, u64)>),
}

#[derive(Clone, Debug)]
enum ForkStep {
    /// The masters are being asked whether a fork is needed.
    Asking,
    /// Admitted writes must be committed first.
    Resting(ChunkConfig),
    /// The replicas create the fork. These stores have not confirmed it yet.
    Making(ChunkConfig, BTreeSet<StoreId>),
    /// All replicas have created it, and the masters must learn of it.
    Made(ChunkConfig),
}

impl Node {
    /// The masters or another store named a snapshot with this number.
    pub(crate) fn snapshot_taken(&mut self, number: u64) {
        self.snapshot = self.snapshot.max(number);
    }

    /// Whether the chunk may be written to although a snapshot with the number `snapshot` exists. If that is
    /// not known, starts to find out.
    pub(crate) fn is_after_snapshot(&mut self, handle: ChunkHandle, snapshot: u64, out: &mut Outbox) -> bool {
        let wanted = self.snapshot.max(if Mutant::NoStamp.on() { 0 } else { snapshot });
        let primary =
            self.chunks.get_mut(&handle).and_then(|c| c.primary_state.as_mut()).expect("is primary");
        if Mutant::CloneAdmits.on()
            && primary.forking.as_ref().is_some_and(|f| matches!(f.why, ForkReason::Clone(_)))
        {
            return true;
        }
        // Writes to a deleted chunk are refused later, so they need not wait here. A client may still clone
        // the chunk from a snapshot.
        let is_known = primary.snapshot.is_some_and(|known| known >= wanted);
        if primary.is_deleted || primary.forking.is_none() && (is_known || Mutant::NoFork.on()) {
            return true;
        }
        if primary.forking.is_none() {
            let why = ForkReason::Snapshot(wanted);
            primary.forking = Some(Box::new(Forking { why, since: self.now, step: ForkStep::Asking }));
            self.continue_fork(handle, out);
        }
        false
    }

    /// The masters' response to `QueryKind::Fork`: whether the chunk must be forked, under which
    /// configuration, and up to which snapshot the response holds.
    pub(crate) fn on_fork_reply(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        to: Option<ChunkConfig>,
        snapshot: u64,
        out: &mut Outbox,
    ) {
        self.snapshot_taken(snapshot);
        let now = self.now;
        let Some(chunk) = self.chunks.get_mut(&handle) else { return };
        let same = chunk.config().epoch == epoch;
        let Some(primary) = chunk.primary_state.as_mut().filter(|_| same) else { return };
        let asked = |f: &&mut Box<Forking>| matches!(f.step, ForkStep::Asking);
        let Some(forking) = primary.forking.as_mut().filter(asked) else { return };
        match to {
            Some(to) if to.invalid().is_none() && to.members == chunk.state.config.members => {
                forking.step = ForkStep::Resting(to);
                forking.since = now;
                self.continue_fork(handle, out);
            }
            Some(_) => {}
            None => {
                // A request may have named a snapshot that the masters do not know. Forget its number, or the
                // request would wait again.
                let ForkReason::Snapshot(wanted) = forking.why else {
                    unreachable!("the masters were asked")
                };
                if self.snapshot == wanted {
                    self.snapshot = snapshot;
                }
                primary.snapshot = Some(snapshot);
                primary.forking = None;
                for ask in chunk.waiting.iter_mut().filter(|ask| ask.snapshot <= wanted) {
                    ask.snapshot = 0;
                }
                self.resume(handle);
            }
        }
    }

    /// A client requests a fork for a clone.
    pub(crate) fn client_fork(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let Some(ask) = self.require_primary(ask, out) else { return };
        let ClientChunk::Fork { handle, to } = &ask.msg else { unreachable!() };
        let (handle, to) = (*handle, to.clone());
        let made = self.chunks.get(&to.handle).filter(|fork| fork.config().epoch.number() > 0);
        let made = made.map(|fork| fork.state.length as u64);
        let is_over = self.is_fork_over(to.handle);
        let chunk = self.chunks.get_mut(&handle).expect("is primary");
        let ours = chunk.config();
        // Accept only the epoch for which the masters have named the fork. In that epoch, all replicas that
        // have created it used the same data.
        let fits = ask.epoch == ours.epoch
            && to.invalid().is_none()
            && to.handle != handle
            && (to.primary, &to.members) == (ours.primary, &ours.members)
            && (to.epoch.number(), to.sealed) == (1, None);
        if !fits {
            return refuse(&ask, Code::BadArgument, out);
        }
        if is_over {
            return refuse(&ask, Code::NoSuchChunk, out);
        }
        let primary = chunk.primary_state.as_mut().expect("is primary");
        match primary.forking.as_mut().map(|forking| (forking.to() == Some(to.handle), &mut forking.why)) {
            Some((true, ForkReason::Clone(asks))) if asks.len() < CHUNK_WAITING_MAX => {
                asks.push((ask.conn, ask.request))
            }
            Some(_) => self.park(handle, ask, out),
            None => match made {
                Some(length) => reply(&ask, ClientChunkReply::Forked { length }, out),
                None => {
                    let why = ForkReason::Clone(vec![(ask.conn, ask.request)]);
                    let forking = Forking { why, since: self.now, step: ForkStep::Resting(to) };
                    primary.forking = Some(Box::new(forking));
                    self.continue_fork(handle, out);
                }
            },
        }
    }

    /// A fork for clients has been created, or cannot be.
    fn end_client_fork(&mut self, handle: ChunkHandle, answer: Result<u64, Code>, out: &mut Outbox) {
        let primary = self.chunks.get_mut(&handle).and_then(|c| c.primary_state.as_mut()).expect("forking");
        let forking = primary.forking.take().expect("forking");
        let (Some(to), ForkReason::Clone(asks)) = (forking.to(), forking.why) else {
            unreachable!("for clients")
        };
        if answer.is_err() && !Mutant::CloneTwice.on() {
            // Delete the fork here, so that a repeated request is refused. Otherwise replicas that have not
            // created it yet could do so with newer data.
            let order = ReplicaRemoval { handle: to, epoch: Epoch::DELETED, discard: true };
            self.tasks.push_back(Task::Remove(order));
        }
        for (conn, request) in asks {
            let msg = match answer {
                Ok(length) => ClientChunkReply::Forked { length },
                Err(code) => ClientChunkReply::Refused(Refusal::new(code, to)),
            };
            out.push(Output::Reply { conn, request, msg, data: vec![] });
        }
        self.resume(handle);
    }

    /// Takes the next step of a fork, or repeats the last one.
    pub(crate) fn continue_fork(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let (me, now) = (self.id, self.now);
        let forking = self.chunks.get(&handle).and_then(|c| c.primary_state.as_ref()?.forking.as_ref());
        let is_over = forking.and_then(|f| f.to()).is_some_and(|to| self.is_fork_over(to));
        let Some(chunk) = self.chunks.get_mut(&handle) else { return };
        let Some(primary) =
            chunk.primary_state.as_mut().filter(|l| matches!(l.phase, TakeoverPhase::Serving))
        else {
            return;
        };
        let Some(forking) = &mut primary.forking else { return };
        let epoch = chunk.state.config.epoch;
        let at_rest = chunk.state.tail.is_empty() && primary.joining.is_none() && primary.sealing.is_empty();
        let mut again = ASK_AGAIN_MS;
        if matches!(forking.why, ForkReason::Clone(_)) {
            let late = now.since(forking.since) >= Span::from_ms(APPLY_TIMEOUT_MS);
            match &forking.step {
                ForkStep::Made(_) => {
                    let length = chunk.state.length as u64;
                    return self.end_client_fork(handle, Ok(length), out);
                }
                _ if is_over => return self.end_client_fork(handle, Err(Code::NoSuchChunk), out),
                // Report no replica to the masters: the client can copy the data instead, and the next write
                // will show which replica does not answer.
                _ if late => return self.end_client_fork(handle, Err(Code::Busy), out),
                _ => {}
            }
        }
        match forking.step.clone() {
            ForkStep::Asking => self.query_masters(handle, QueryKind::Fork { epoch }, out),
            // For a new epoch, the masters name another fork.
            ForkStep::Resting(_) | ForkStep::Making(..) if is_over => {
                self.query_masters(handle, QueryKind::Takeover { epoch }, out)
            }
            ForkStep::Resting(to) if at_rest || Mutant::ForkWithTail.on() => {
                forking.since = now;
                forking.step =
                    ForkStep::Making(to.clone(), chunk.state.config.members.iter().copied().collect());
                let to = ChunkConfig { sealed: Some(chunk.state.length as u64), ..to };
                self.busy.insert(handle);
                self.make_fork(handle, to);
                self.ask_forks(handle, out);
            }
            ForkStep::Resting(_) => again = LOOK_AGAIN_MS,
            ForkStep::Making(to, awaiting) if awaiting.is_empty() => {
                forking.step = ForkStep::Made(to);
                return self.continue_fork(handle, out);
            }
            ForkStep::Making(_, awaiting) => {
                let late = now.since(forking.since) >= Span::from_ms(APPLY_TIMEOUT_MS);
                let late = |m: &StoreId| *m != me && (late || self.unreachable_peers.contains(m));
                if let Some(suspect) = awaiting.into_iter().find(late) {
                    self.report_suspect(handle, suspect, out);
                }
                self.ask_forks(handle, out);
            }
            ForkStep::Made(to) => {
                let (to, length) = (to.handle, chunk.state.length as u64);
                self.query_masters(handle, QueryKind::Forked { epoch, to, length }, out);
            }
        }
        self.timer(now + Span::from_ms(again), Timer::Fork(handle));
    }

    /// Sends the request to the replicas that have not confirmed the fork.
    fn ask_forks(&self, handle: ChunkHandle, out: &mut Outbox) {
        let state = &self.chunks[&handle].state;
        let forking = self.chunks[&handle].primary_state.as_ref().and_then(|l| l.forking.as_ref());
        let Some(Forking { step: ForkStep::Making(to, awaiting), .. }) = forking.map(|f| &**f) else {
            return;
        };
        for to_store in awaiting.iter().copied().filter(|m| *m != self.id) {
            let config = ChunkConfig { sealed: Some(state.length as u64), ..to.clone() };
            let msg = Peer::Fork { handle, epoch: state.config.epoch, point: state.last, config };
            out.push(Output::Peer { to: to_store, msg, data: vec![] });
        }
    }

    /// The primary requests a fork of the chunk as of the write `point`.
    pub(crate) fn on_fork(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        point: LogPoint,
        config: ChunkConfig,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get(&handle).filter(|c| c.config().epoch.number() > 0) else {
            // The first write creates a chunk on its replicas, and this chunk has had none. This refusal
            // makes the primary ask for a new epoch, in which it creates the chunk on all replicas.
            return self.refuse_apply(from, handle, Code::NoSuchChunk, out);
        };
        let ours = chunk.config();
        let follows = ours.epoch == epoch && ours.primary == from && !chunk.state.removed;
        if !follows || config.members != ours.members || self.tombstones.contains(config.handle) {
            return;
        }
        if self.is_fork_over(config.handle) {
            // For a new epoch, the masters name another fork.
            return self.refuse_apply(from, handle, Code::NoSuchChunk, out);
        }
        self.advance(handle, point.1);
        let state = &self.chunks[&handle].state;
        let at_rest = state.last == point && state.tail.is_empty() || Mutant::ForkWithTail.on();
        // If this replica has not committed everything yet, the primary repeats its request.
        if at_rest && config.sealed == Some(state.length as u64) {
            let to = config.handle;
            self.make_fork(handle, config);
            if Mutant::ForkEarly.on() {
                self.fork_durable(handle, epoch, to, out);
            }
        }
    }

    /// Whether the fork must not be created any more. This includes forks below the tombstone horizon: their
    /// tombstones may have been dropped, and the masters cannot be asked, since they do not know a fork
    /// before all replicas have created it.
    fn is_fork_over(&self, to: ChunkHandle) -> bool {
        self.tombstones.contains(to) || self.tombstones.may_be_forgotten(to) && !self.chunks.contains_key(&to)
    }

    /// Creates a fork of a chunk without uncommitted writes. If it exists already, only confirms it again.
    fn make_fork(&mut self, handle: ChunkHandle, config: ChunkConfig) {
        let chunk = self.chunks.get_mut(&handle).expect("forked chunk");
        let (point, to) = (chunk.state.last, config.handle);
        let ticket = OnDurable::Forked { of: handle, epoch: chunk.config().epoch, to };
        // A replay of the log must find the chunk in the same state.
        chunk.logged_commit = point.1;
        self.store.record(&Record::Committed { handle, serial: point.1 }, OnDurable::None);
        if self.chunks.get(&to).is_some_and(|c| c.config().epoch.number() > 0) {
            return self.store.record(&Record::Committed { handle, serial: point.1 }, ticket);
        }
        let state = self.chunks[&handle].state.fork(config.clone());
        for blocks in state.blocks() {
            for block in blocks.block..blocks.block + blocks.count {
                self.store.alloc.share(blocks.segment, block);
            }
        }
        self.store.record(&Record::Fork { handle, point, config }, ticket);
        let has_unsaved_checksums = self.chunks[&handle].has_unsaved_checksums;
        self.tasks.push_back(Task::AddFork { state: Box::new(state), has_unsaved_checksums });
    }

    /// Adds a fork to the chunks, in the place of its placeholder if it has one.
    pub(crate) fn add_fork(&mut self, state: ChunkState, has_unsaved_checksums: bool) {
        let to = state.config.handle;
        let mut fork = Replica { has_unsaved_checksums, ..Replica::new(Arc::new(state)) };
        if let Some(old) = self.chunks.remove(&to) {
            (fork.waiting, fork.open_query) = (old.waiting, old.open_query);
        }
        self.chunks.insert(to, Box::new(fork));
    }

    /// The fork is durable on this store.
    pub(crate) fn fork_durable(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        to: ChunkHandle,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get(&handle).filter(|c| c.config().epoch == epoch) else { return };
        if chunk.primary_state.is_some() {
            return self.on_forked(self.id, handle, epoch, to, out);
        }
        let (msg, primary) = (Peer::Forked { handle, epoch, to }, chunk.config().primary);
        out.push(Output::Peer { to: primary, msg, data: vec![] });
    }

    /// A replica has created the fork.
    pub(crate) fn on_forked(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        to: ChunkHandle,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get_mut(&handle).filter(|c| c.config().epoch == epoch) else { return };
        let Some(forking) = chunk.primary_state.as_mut().and_then(|l| l.forking.as_mut()) else { return };
        if let ForkStep::Making(config, awaiting) = &mut forking.step
            && config.handle == to
            && awaiting.remove(&from)
            && awaiting.is_empty()
        {
            self.continue_fork(handle, out);
        }
    }

    /// The masters responded with the epoch that is already known, so they did not accept the fork. Ask them
    /// again whether one is needed.
    pub(crate) fn fork_refused(&mut self, handle: ChunkHandle) {
        let Some(primary) = self.chunks.get_mut(&handle).and_then(|c| c.primary_state.as_mut()) else {
            return;
        };
        if let Some(forking) = primary.forking.as_mut().filter(|f| matches!(f.step, ForkStep::Made(_))) {
            forking.step = ForkStep::Asking;
        }
    }
}

impl Forking {
    /// Whether a write waits for this fork, and not clients that want a clone.
    pub fn is_for_a_write(&self) -> bool {
        matches!(self.why, ForkReason::Snapshot(_))
    }

    /// When the primary began to ask the replicas for the fork, if they have not all made it.
    pub fn made_since(&self) -> Option<Time> {
        matches!(self.step, ForkStep::Making(..)).then_some(self.since)
    }

    /// Handle of the fork, once the masters have assigned it.
    fn to(&self) -> Option<ChunkHandle> {
        match &self.step {
            ForkStep::Asking => None,
            ForkStep::Resting(to) | ForkStep::Making(to, _) | ForkStep::Made(to) => Some(to.handle),
        }
    }

    /// The clients' requests that wait for it.
    pub(crate) fn into_asks(self) -> Vec<(ConnId, u64)> {
        match self.why {
            ForkReason::Snapshot(_) => vec![],
            ForkReason::Clone(asks) => asks,
        }
    }
}

impl ChunkState {
    /// A new chunk with the same committed data.
    pub(crate) fn fork(&self, config: ChunkConfig) -> ChunkState {
        ChunkState {
            length: self.length,
            last: self.last,
            extents: self.extents.clone(),
            ..ChunkState::new(config)
        }
    }
}
