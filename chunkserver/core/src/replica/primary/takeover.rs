//! Takeover: the start of a new epoch. The primary collects the uncommitted records of all replicas, adopts
//! the longest list, and brings all replicas to the same state.
//!
//! Each replica records the epoch durably before it reports its records. From then on it acknowledges nothing
//! of an older epoch, so no write can be acknowledged that the primary does not learn of. The longest list is
//! the one whose last record has the highest origin, and among these the highest sequence number. The epoch
//! that a replica has recorded does not count, since the replica may have no record of that epoch. Records
//! after the last common one are removed durably.

use crate::context::{Context, Timer, refused};
use crate::io::QueryKind;
use crate::replica::{ChunkMut, Primary, ReplicaMut};
use crate::store::OnDurable;
use crate::store::state::ChunkState;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{LogPoint, Peer};
use common::{Code, Epoch, Mutant, Serial, Span, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// Interval at which the primary asks the masters whether commits must still wait for a removed replica, in
/// milliseconds.
const FENCE_CHECK_MS: u64 = 100;

/// The uncommitted records of a replica, as it has reported them. `last` is its last record, committed or
/// not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TailReport {
    pub committed: Serial,
    pub tail: Vec<LogPoint>,
    pub last: LogPoint,
}

impl TailReport {
    /// Builds the report for the local replica.
    pub fn of(state: &ChunkState) -> TailReport {
        let tail = state.tail.iter().map(|r| (r.op.origin, r.op.serial)).collect();
        TailReport { committed: state.committed(), tail, last: state.last_point() }
    }

    /// The uncommitted record with this sequence number.
    fn point_at(&self, serial: Serial) -> Option<LogPoint> {
        let at = serial.0.checked_sub(self.committed.0 + 1)?;
        self.tail.get(at as usize).copied()
    }

    /// The last sequence number up to which both replicas have the same records. Committed records need no
    /// comparison, since a commit needs all replicas of the epoch.
    fn common_prefix(&self, other: &TailReport) -> Serial {
        let sure = self.committed.max(other.committed);
        let end = self.last.1.min(other.last.1);
        let mut serial = sure.min(end);
        while serial < end && self.point_at(serial.next()) == other.point_at(serial.next()) {
            serial = serial.next();
        }
        serial
    }
}

/// The steps of a takeover, as its primary sees them.
#[derive(Clone, Debug, Default)]
pub(super) enum TakeoverPhase {
    /// The replicas record the epoch durably and report their uncommitted records.
    Collecting { reports: BTreeMap<StoreId, TailReport>, durable_here: bool },
    /// Another replica has the longest list. The primary fetches the records that it lacks.
    Fetching { from: StoreId, reports: BTreeMap<StoreId, TailReport>, upto: Serial },
    /// These replicas must remove the records that are not in the adopted list.
    Aligning { awaiting: BTreeSet<StoreId> },
    /// The takeover is complete, and writes are admitted.
    #[default]
    Serving,
}

impl TakeoverPhase {
    /// Whether the takeover waits for an answer of this replica.
    pub fn awaits(&self, member: StoreId) -> bool {
        match self {
            TakeoverPhase::Collecting { reports, .. } => !reports.contains_key(&member),
            TakeoverPhase::Fetching { from, .. } => *from == member,
            TakeoverPhase::Aligning { awaiting } => awaiting.contains(&member),
            TakeoverPhase::Serving => false,
        }
    }
}

impl ReplicaMut<'_> {
    /// The masters have made this store the primary of a new epoch.
    pub(in crate::replica) fn begin_takeover(&mut self, config: ChunkConfig, cx: &mut Context) {
        let chunk = &mut self.chunk;
        let handle = config.handle;
        let epoch = config.epoch;
        let wait_ms = if Mutant::ForgetHold.on() { 0 } else { config.wait_ms };
        let follows = chunk.epoch().next() == epoch;
        let mut primary = Primary::new(&config.members, cx.now, cx.now + Span::from_ms(wait_ms));

        // A truncation may have removed the chunk from its file, while a snapshot that this store does not
        // know still needs it. Perhaps only the previous primary knew of that, so ask the masters before the
        // next write. Only sealed chunks can be removed from a file and stay for a snapshot.
        let may_be_dropped = config.sealed.is_some() && !Mutant::TakenOverUnasked.on();
        primary.checked_snapshot = (!may_be_dropped).then_some(0);
        chunk.set_config(config, OnDurable::Config(handle, epoch), cx);

        if let Some(before) = self.primary.take() {
            let cloning = before.pauses.forking.into_iter().flat_map(|forking| forking.into_clients());
            cx.reply_all(cloning.chain(before.truncations.into_clients()), refused(Code::StaleEpoch, handle));
            primary.write_waiters = before.write_waiters;
            primary.pauses.seal_waiters = before.pauses.seal_waiters;
            primary.checked_snapshot = before.checked_snapshot.filter(|_| follows || !may_be_dropped);
            primary.is_deleted = before.is_deleted;
            primary.commit_not_before = primary.commit_not_before.max(before.commit_not_before);
        }

        primary.phase = TakeoverPhase::Collecting { reports: BTreeMap::new(), durable_here: false };
        chunk.set_confirmed(cx.current_lease());
        if primary.commit_not_before > cx.now {
            primary.set_fence_timer(chunk, cx);
        }
        primary.set_ack_timer(chunk, cx);

        for to in chunk.other_replicas(cx.id) {
            cx.send(to, Peer::NewEpoch { config: chunk.config().clone() });
        }
        *self.primary = Some(Box::new(primary));
    }
}

impl Primary {
    /// Sets the time at which the primary asks the masters again, or may commit.
    fn set_fence_timer(&self, chunk: &ChunkMut, cx: &mut Context) {
        let check = cx.now + Span::from_ms(FENCE_CHECK_MS);
        cx.timers.set(self.commit_not_before.min(check), Timer::FenceWait(chunk.handle()));
    }

    /// Commits if the time to wait for a removed replica is over. Otherwise asks the masters whether it has
    /// ended early: the replica may have confirmed its removal in the meantime.
    pub fn on_fence_timer(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        if cx.now >= self.commit_not_before {
            return self.try_commit(chunk, cx);
        }
        chunk.query_masters(QueryKind::Confirm, cx);
        self.set_fence_timer(chunk, cx);
    }

    /// The masters have reported for how long commits must still wait for a removed replica.
    pub fn on_fence_wait(&mut self, chunk: &mut ChunkMut, wait_ms: u64, cx: &mut Context) {
        let until = cx.now + Span::from_ms(wait_ms);
        if until < self.commit_not_before {
            self.commit_not_before = until;
            self.set_fence_timer(chunk, cx);
            self.try_commit(chunk, cx);
        }
    }

    /// Repeats the current step of a takeover for a replica that may have missed a message.
    pub(super) fn retry_takeover_step(&self, chunk: &mut ChunkMut, peer: StoreId, cx: &mut Context) {
        match &self.phase {
            phase if !phase.awaits(peer) => {}
            TakeoverPhase::Collecting { .. } => {
                cx.send(peer, Peer::NewEpoch { config: chunk.config().clone() })
            }
            TakeoverPhase::Fetching { .. } if chunk.is_fetching() => chunk.retry_fetch_if_late(cx),
            TakeoverPhase::Fetching { .. } => chunk.start_fetch(peer, chunk.state.last_point().1.next(), cx),
            TakeoverPhase::Aligning { .. } => {
                cx.send(peer, adopt_message(&chunk.state, self.followers.acked(peer)))
            }
            TakeoverPhase::Serving => {}
        }
    }

    /// The epoch is durable on this store, and with it all earlier records of the log.
    pub fn on_epoch_durable(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        if let TakeoverPhase::Collecting { durable_here, .. } = &mut self.phase {
            *durable_here = true;
            self.adopt_longest_tail(chunk, cx);
        }
    }

    /// A replica has recorded the epoch durably, and reports its uncommitted records.
    pub fn on_tail(
        &mut self,
        chunk: &mut ChunkMut,
        from: StoreId,
        epoch: Epoch,
        report: TailReport,
        cx: &mut Context,
    ) {
        if chunk.epoch() != epoch || !chunk.config().members.contains(&from) {
            return;
        }
        if self.pauses.joining.is_some_and(|joining| joining.is_requested) && !Mutant::GoOnAfterAsked.on() {
            // The joining replica has copied this store's records, so a takeover must not change them before
            // the masters have answered the join. The takeover requests the report again.
            return;
        }
        if let TakeoverPhase::Collecting { reports, .. } = &mut self.phase {
            reports.insert(from, report);
            self.adopt_longest_tail(chunk, cx);
        }
    }

    /// Adopts the longest list of records when all replicas have reported theirs.
    fn adopt_longest_tail(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        let TakeoverPhase::Collecting { reports, durable_here } = &mut self.phase else { return };
        let own = TailReport::of(&chunk.state);
        let committed = reports.values().map(|r| r.committed).max().unwrap_or_default();
        if committed > own.last.1 {
            // This store has lost a committed record, and only uncommitted records can be fetched. So the
            // takeover cannot complete, and another replica must become the primary.
            return chunk.mark_incomplete(cx);
        }
        if !*durable_here || reports.len() < chunk.config().members.len() - 1 {
            return;
        }

        let reports = std::mem::take(reports);
        let longest = reports.iter().max_by_key(|(_, r)| r.last).filter(|(_, r)| r.last > own.last);
        let Some((&from, theirs)) = longest else { return self.align_replicas(chunk, reports, cx) };

        let keep = own.common_prefix(theirs);
        let upto = theirs.last.1;
        self.phase = TakeoverPhase::Fetching { from, reports, upto };
        chunk.commit_up_to(committed.min(keep), cx);
        chunk.truncate_tail(keep, OnDurable::None, cx);
        self.followers.set_acked(cx.id, keep);
        self.continue_fetching(chunk, cx);
    }

    /// Fetches the next record of the adopted list. When all are durable on this store, the takeover
    /// continues.
    pub fn continue_fetching(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        let TakeoverPhase::Fetching { from, reports, upto } = &mut self.phase else { return };
        self.progress_at = cx.now;
        let last = chunk.state.last_point().1;
        if last < *upto {
            if !chunk.is_fetching() {
                chunk.start_fetch(*from, last.next(), cx);
            }
        } else if chunk.durable >= *upto {
            let reports = std::mem::take(reports);
            self.align_replicas(chunk, reports, cx);
        }
    }

    /// This store has the adopted list. Makes each replica remove the records that are not in it.
    fn align_replicas(
        &mut self,
        chunk: &mut ChunkMut,
        reports: BTreeMap<StoreId, TailReport>,
        cx: &mut Context,
    ) {
        chunk.commit_up_to(reports.values().map(|r| r.committed).max().unwrap_or_default(), cx);
        let adopted = TailReport::of(&chunk.state);
        self.followers.set_acked(cx.id, chunk.durable);
        let mut awaiting = BTreeSet::new();
        for (member, report) in reports {
            let keep = adopted.common_prefix(&report);
            self.followers.set_acked(member, keep);
            if report.last.1 > keep {
                awaiting.insert(member);
                cx.send(member, adopt_message(&chunk.state, keep));
            }
        }
        self.progress_at = cx.now;
        self.phase = TakeoverPhase::Aligning { awaiting };
        self.serve_if_aligned(chunk, cx);
    }

    /// A replica has durably removed the records that are not in the adopted list.
    pub fn on_adopted(&mut self, chunk: &mut ChunkMut, from: StoreId, epoch: Epoch, cx: &mut Context) {
        if let TakeoverPhase::Aligning { awaiting } = &mut self.phase
            && chunk.epoch() == epoch
        {
            awaiting.remove(&from);
            self.serve_if_aligned(chunk, cx);
        }
    }

    /// When no replica has diverging records any more, the takeover is complete. The primary sends the
    /// replicas the records that they lack, and admits writes.
    fn serve_if_aligned(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        if !matches!(&self.phase, TakeoverPhase::Aligning { awaiting } if awaiting.is_empty()) {
            return;
        }
        self.phase = TakeoverPhase::Serving;
        self.progress_at = cx.now;
        self.adopted_upto = chunk.state.last_point().1;
        // No commit will answer writes that are not among the adopted records. Their clients must send them
        // again.
        let adopted: BTreeSet<_> = chunk.state.tail.iter().map(|r| r.op.request).collect();
        let lost = self.write_waiters.extract_if(.., |request, _| !adopted.contains(request));
        let clients = lost.flat_map(|(_, writers)| writers).map(|writer| writer.reply_to());
        cx.reply_all(clients, refused(Code::Reconfiguring, chunk.handle()));
        for follower in self.followers.iter() {
            self.retransmit(chunk, follower.store, cx);
        }
        self.try_commit(chunk, cx);
        chunk.resume(cx);
    }
}

/// The message that makes a replica remove its records after `keep`.
fn adopt_message(state: &ChunkState, keep: Serial) -> Peer {
    let ChunkConfig { handle, epoch, .. } = state.config;
    Peer::Adopt { handle, epoch, keep, committed: state.committed().min(keep) }
}
