//! Forks: copies of a chunk that refer to the same disk blocks. Before a primary admits the first write since
//! a snapshot, it asks the masters whether a snapshot needs the chunk as it is. If so, it pauses writes until
//! all earlier ones are committed, and every replica creates the fork durably. Then the masters make the fork
//! the snapshot's copy, and start a new epoch of the chunk. The epoch makes clients that read the chunk for
//! the snapshot ask the masters, which name the fork.
//!
//! A client can also request a fork, to use it as a chunk of another file. The masters have assigned its
//! handle before, and add it to that file when the client reports its success.

use crate::context::{ClientRequest, Context, ReplyTo, Task, Timer, refused};
use crate::io::QueryKind;
use crate::replica::{Chunk, ChunkMut, ForkTarget, Primary};
use common::limits::{APPLY_TIMEOUT_MS, CHUNK_WAITING_MAX};
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::Peer;
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code, Epoch, Mutant, Span, StoreId, Time};
use std::collections::BTreeSet;

/// Repeat unanswered requests after this many milliseconds.
const RETRY_MS: u64 = 100;
/// Check this often, in milliseconds, whether all writes are committed.
const DRAIN_POLL_MS: u64 = 5;

/// A fork in progress. While there is one, the primary admits no writes.
#[derive(Clone, Debug)]
pub(super) struct PendingFork {
    reason: ForkReason,
    since: Time,
    step: ForkStep,
}

#[derive(Clone, Debug)]
enum ForkReason {
    /// A write waits to learn whether the snapshot with this number needs the chunk.
    Snapshot(u64),
    /// These requests of clients wait for a clone.
    Clone(Vec<ReplyTo>),
}

#[derive(Clone, Debug)]
enum ForkStep {
    /// The masters are being asked whether a fork is needed.
    Querying,
    /// Admitted writes must be committed first.
    Draining(ChunkConfig),
    /// The replicas create the fork. These stores have not confirmed it yet.
    Creating(ChunkConfig, BTreeSet<StoreId>),
    /// All replicas have created the fork, and the masters must learn of it.
    Created(ChunkConfig),
}

impl Primary {
    /// Handle of the fork in progress, once the masters have assigned it.
    pub fn fork_handle(&self) -> Option<ChunkHandle> {
        self.pauses.forking.as_ref()?.handle()
    }

    /// Whether the chunk may be written to although a snapshot with the number `snapshot` exists. If that is
    /// not known, starts to find out.
    pub(super) fn ensure_snapshot_fork(
        &mut self,
        chunk: &mut ChunkMut,
        snapshot: u64,
        cx: &mut Context,
    ) -> bool {
        let wanted = cx.last_snapshot.max(if Mutant::NoStamp.on() { 0 } else { snapshot });
        let is_known = self.checked_snapshot.is_some_and(|known| known >= wanted);
        match &self.pauses.forking {
            // Writes to a deleted chunk are refused later, so they need not wait here. A client may still
            // clone the chunk from a snapshot.
            _ if self.is_deleted => true,
            Some(forking) => Mutant::CloneAdmits.on() && !forking.is_for_snapshot(),
            None if is_known || Mutant::NoFork.on() => true,
            None => {
                let forking = PendingFork {
                    reason: ForkReason::Snapshot(wanted),
                    since: cx.now,
                    step: ForkStep::Querying,
                };
                self.pauses.forking = Some(Box::new(forking));
                self.continue_fork(chunk, ForkTarget::default(), cx);
                false
            }
        }
    }

    /// The masters' response to `QueryKind::Fork`: whether the chunk must be forked, under which
    /// configuration, and up to which snapshot the response holds.
    pub fn on_fork_reply(
        &mut self,
        chunk: &mut ChunkMut,
        epoch: Epoch,
        snapshot: u64,
        to: Option<ChunkConfig>,
        target: ForkTarget,
        cx: &mut Context,
    ) {
        let is_asking =
            |f: &&mut Box<PendingFork>| matches!(f.step, ForkStep::Querying) && chunk.epoch() == epoch;
        let Some(forking) = self.pauses.forking.as_mut().filter(is_asking) else { return chunk.resume(cx) };

        match to {
            Some(to) if to.invalid().is_none() && to.members == chunk.config().members => {
                forking.step = ForkStep::Draining(to);
                forking.since = cx.now;
                self.continue_fork(chunk, target, cx);
            }
            Some(_) => {}
            None => {
                // A request may have named a snapshot that the masters do not know. Forget its number, or the
                // request would wait again.
                let ForkReason::Snapshot(wanted) = forking.reason else {
                    unreachable!("the masters were asked")
                };
                if cx.last_snapshot == wanted {
                    cx.last_snapshot = snapshot;
                }

                self.checked_snapshot = Some(snapshot);
                self.pauses.forking = None;
                chunk.activity.change(|queues| {
                    for request in queues.waiting.iter_mut().filter(|request| request.snapshot <= wanted) {
                        request.snapshot = 0;
                    }
                });
                chunk.resume(cx);
            }
        }
    }

    pub fn fork_for_client(
        &mut self,
        chunk: &mut ChunkMut,
        request: ClientRequest,
        target: ForkTarget,
        cx: &mut Context,
    ) {
        let ClientChunk::Fork { to, .. } = &request.msg else { unreachable!() };
        let ours = chunk.config();
        // Accept only the epoch in which the masters assigned the fork's handle. Within one epoch, all
        // replicas create the fork from the same data.
        let fits = request.epoch == ours.epoch
            && to.invalid().is_none()
            && to.handle != ours.handle
            && (to.primary, &to.members) == (ours.primary, &ours.members)
            && (to.epoch.number(), to.sealed) == (1, None);

        let forking = self.pauses.forking.as_mut().map(|f| (f.handle() == Some(to.handle), &mut f.reason));
        match (forking, target.length) {
            _ if !fits => cx.refuse(&request, Code::BadArgument),
            _ if target.is_deleted => cx.refuse(&request, Code::NoSuchChunk),
            (Some((true, ForkReason::Clone(clients))), _) if clients.len() < CHUNK_WAITING_MAX => {
                clients.push(request.reply_to)
            }
            (Some(_), _) => chunk.park(request, cx),
            (None, Some(length)) => cx.reply(request.reply_to, ClientChunkReply::Forked { length }),
            // Some replicas may have dropped the end of a truncated chunk.
            (None, None) if chunk.state.used_length() < chunk.state.length => {
                cx.refuse(&request, Code::BeyondEnd)
            }
            (None, None) => {
                let reason = ForkReason::Clone(vec![request.reply_to]);
                let step = ForkStep::Draining(to.clone());
                self.pauses.forking = Some(Box::new(PendingFork { reason, since: cx.now, step }));
                self.continue_fork(chunk, target, cx);
            }
        }
    }

    /// A fork for clients has been created, or cannot be for this reason.
    fn end_client_fork(&mut self, chunk: &ChunkMut, failure: Option<Code>, cx: &mut Context) {
        let forking = self.pauses.forking.take().expect("a fork is in progress");
        let to = forking.handle().expect("the client has named the fork");
        if failure.is_some() && !Mutant::CloneTwice.on() {
            // Delete the local fork, so that a retry is refused. Otherwise the replicas that lack the fork
            // could create it from newer data. The removal runs before the waiting requests resume.
            cx.defer(Task::RemoveReplica(ReplicaRemoval {
                handle: to,
                epoch: Epoch::DELETED,
                discard: true,
            }));
        }
        let forked = ClientChunkReply::Forked { length: chunk.state.length as u64 };
        cx.reply_all(forking.into_clients(), failure.map_or(forked, |code| refused(code, to)));
        chunk.resume(cx);
    }

    /// Takes the next step of a fork, or repeats the last one.
    pub fn continue_fork(&mut self, chunk: &mut ChunkMut, target: ForkTarget, cx: &mut Context) {
        let is_serving = self.is_serving();
        let is_drained = chunk.state.tail.is_empty() && !self.pauses.delays_fork();
        let Some(forking) = self.pauses.forking.as_mut().filter(|_| is_serving) else { return };

        let epoch = chunk.epoch();
        let length = chunk.state.length as u64;
        let is_late = cx.now.since(forking.since) >= Span::from_ms(APPLY_TIMEOUT_MS);
        match forking.step {
            _ if forking.is_for_snapshot() => {}
            ForkStep::Created(_) => return self.end_client_fork(chunk, None, cx),
            _ if target.is_deleted => return self.end_client_fork(chunk, Some(Code::NoSuchChunk), cx),
            // Report no replica to the masters: the client can copy the data instead, and the next write
            // will show which replica does not answer.
            _ if is_late => return self.end_client_fork(chunk, Some(Code::Busy), cx),
            _ => {}
        }

        let mut again = RETRY_MS;
        match forking.step.clone() {
            ForkStep::Querying => chunk.query_masters(QueryKind::Fork { epoch }, cx),
            // The fork's handle is no longer usable. Request a new epoch, in which the masters assign
            // another.
            ForkStep::Draining(_) | ForkStep::Creating(..) if target.is_deleted => {
                chunk.query_masters(QueryKind::Takeover { epoch }, cx)
            }
            ForkStep::Draining(to) if is_drained || Mutant::ForkWithTail.on() => {
                let awaiting: BTreeSet<_> = chunk.config().members.iter().copied().collect();
                cx.lists.busy.insert(chunk.handle());
                chunk.make_fork(ChunkConfig { sealed: Some(length), ..to.clone() }, target, cx);
                request_forks(chunk, &to, &awaiting, cx);
                forking.step = ForkStep::Creating(to, awaiting);
                forking.since = cx.now;
            }
            ForkStep::Draining(_) => again = DRAIN_POLL_MS,
            ForkStep::Creating(to, awaiting) if awaiting.is_empty() => {
                forking.step = ForkStep::Created(to);
                return self.continue_fork(chunk, target, cx);
            }
            ForkStep::Creating(to, awaiting) => {
                let is_silent = |m: &&StoreId| **m != cx.id && (is_late || cx.peers.unreachable.contains(m));
                if let Some(&suspect) = awaiting.iter().find(is_silent) {
                    self.report_suspect(chunk, suspect, cx);
                }
                request_forks(chunk, &to, &awaiting, cx);
            }
            ForkStep::Created(to) => {
                let length = chunk.state.used_length().into();
                chunk.query_masters(QueryKind::Forked { epoch, to: to.handle, length }, cx)
            }
        }

        cx.timer_in(again, Timer::ForkStep(chunk.handle()));
    }

    /// A replica has created the fork.
    pub fn on_forked(
        &mut self,
        chunk: &mut ChunkMut,
        from: StoreId,
        epoch: Epoch,
        to: ChunkHandle,
        target: ForkTarget,
        cx: &mut Context,
    ) {
        if let Some(PendingFork { step: ForkStep::Creating(config, awaiting), .. }) =
            self.pauses.forking.as_deref_mut()
            && (chunk.epoch(), config.handle) == (epoch, to)
            && awaiting.remove(&from)
            && awaiting.is_empty()
        {
            self.continue_fork(chunk, target, cx);
        }
    }

    /// The masters responded with the epoch that is already known, so they did not accept the fork. Ask them
    /// again whether one is needed.
    pub fn on_fork_refused(&mut self) {
        if let Some(forking) = self.pauses.forking.as_mut().filter(|f| matches!(f.step, ForkStep::Created(_)))
        {
            forking.step = ForkStep::Querying;
        }
    }
}

/// Sends the request to the replicas that have not confirmed the fork.
fn request_forks(chunk: &Chunk, to: &ChunkConfig, awaiting: &BTreeSet<StoreId>, cx: &mut Context) {
    let handle = chunk.handle();
    let epoch = chunk.epoch();
    let point = chunk.state.last_committed;
    let me = cx.id;
    for &member in awaiting.iter().filter(|member| **member != me) {
        let config = ChunkConfig { sealed: Some(chunk.state.length as u64), ..to.clone() };
        cx.send(member, Peer::Fork { handle, epoch, point, config });
    }
}

impl PendingFork {
    /// Whether a write waits for this fork, and not clients that want a clone.
    pub fn is_for_snapshot(&self) -> bool {
        matches!(self.reason, ForkReason::Snapshot(_))
    }

    /// When the primary requested the fork from the replicas, if it still awaits confirmations.
    pub fn awaiting_replicas_since(&self) -> Option<Time> {
        matches!(self.step, ForkStep::Creating(..)).then_some(self.since)
    }

    /// Handle of the fork, once the masters have assigned it.
    fn handle(&self) -> Option<ChunkHandle> {
        match &self.step {
            ForkStep::Querying => None,
            ForkStep::Draining(to) | ForkStep::Creating(to, _) | ForkStep::Created(to) => Some(to.handle),
        }
    }

    /// The clients' requests that wait for the fork.
    pub fn into_clients(self) -> Vec<ReplyTo> {
        match self.reason {
            ForkReason::Snapshot(_) => vec![],
            ForkReason::Clone(clients) => clients,
        }
    }
}
