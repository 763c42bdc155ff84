//! Handles replicas that are unresponsive, slow, or refuse writes. The primary retransmits the records that
//! they lack, and reports them to the masters, which decide whether to remove them.

use super::followers::Follower;
use super::takeover::TakeoverPhase;
use crate::context::{Context, ReplyTo, Timer};
use crate::io::QueryKind;
use crate::replica::{Chunk, ChunkMut, Primary, ReplicaMut};
use crate::server::backlog::SAMPLE_INTERVAL;
use common::flow::progress::Wait;
use common::limits::{APPLY_TIMEOUT_MS, BUSY_TIMEOUT_MS};
use common::{Code, Epoch, RequestId, Serial, Span, StoreId, Time};

/// Requests to the masters and messages of a takeover are repeated after this time, in milliseconds.
const RETRY_MS: u64 = 100;
/// A replica that had no space for a record gets it again after this time, in milliseconds.
const RETRANSMIT_MS: u64 = 20;

impl Primary {
    /// Sets the time at which the other replicas must have answered.
    pub(super) fn set_ack_timer(&self, chunk: &Chunk, cx: &mut Context) {
        cx.lists.busy.insert(chunk.handle());
        let one_is_lost = chunk.config().members.iter().any(|m| cx.peers.unreachable.contains(m));
        let wait = match (one_is_lost, self.is_serving()) {
            (true, _) => 0,
            (false, false) => RETRY_MS,
            (false, true) => APPLY_TIMEOUT_MS,
        };
        cx.timer_in(wait, Timer::AckTimeout(chunk.handle()));
    }

    /// The wait for a replica's next acknowledgement. While another one holds up the commit, it can begin long
    /// after the chunk's last progress.
    fn wait_for(&self, follower: &Follower) -> Wait {
        Wait::new(self.progress_at.max(follower.kept_up.0)).with_progress(follower.heard_at)
    }

    pub fn review_followers(&mut self, chunk: &Chunk, now: Time) {
        if self.is_serving() {
            self.followers.review(now, chunk.state.last_point().1);
        }
    }

    /// The deadline for a replica's acknowledgement, after which the replica counts as silent.
    fn ack_deadline(&self, member: StoreId, cx: &Context) -> Time {
        let wait = |follower: &Follower| self.wait_for(follower).with_progress(follower.answer_queued_at);
        let here =
            self.followers.get(member).map_or(self.progress_at, |follower| wait(follower).silent_from());
        let anywhere = cx.peers.progress_at.get(&member).copied().unwrap_or_default();
        // A replica that makes progress with other chunks is only busy, and gets more time.
        let silent_at = here.max(anywhere) + Span::from_ms(APPLY_TIMEOUT_MS);
        silent_at.min(here + Span::from_ms(BUSY_TIMEOUT_MS))
    }

    /// A secondary says that the next record waits for its disk, and that this works.
    pub fn on_still_applying(&mut self, from: StoreId, cx: &mut Context) {
        if let Some(follower) = self.followers.get_mut(from) {
            follower.heard_at = cx.now;
            cx.peers.progress_at.insert(from, cx.now);
        }
    }

    /// A replica is not silent while the record, or the data that it has asked for, is on its way to it.
    pub fn on_backlog(&mut self, member: StoreId, is_bulk: bool, oldest: Time, now: Time) {
        let Some(follower) = self.followers.get_mut(member) else { return };
        // A record or a fragment can have followed the last review at any time until the next one.
        let record_sent_by = self.progress_at.max(follower.kept_up.0 + SAMPLE_INTERVAL);
        let data_sent_by = (follower.fetched_at > Time(0)).then(|| follower.fetched_at + SAMPLE_INTERVAL);
        let sent_by = if is_bulk { data_sent_by } else { Some(record_sent_by) };
        if sent_by >= Some(oldest) {
            follower.heard_at = now;
            follower.queued_at = now;
        }
    }

    /// A replica's answers since `oldest` are on their way. That excuses it, unless it was silent before.
    pub fn on_queued_answers(&mut self, member: StoreId, oldest: Time, cx: &Context) {
        let silent_from = self.followers.get(member).map_or(Time(0), |f| self.wait_for(f).silent_from());
        if oldest <= silent_from + Span::from_ms(BUSY_TIMEOUT_MS)
            && let Some(follower) = self.followers.get_mut(member)
        {
            follower.answer_queued_at = cx.now;
            follower.queued_at = cx.now;
        }
    }

    /// The clients that wait for a commit, unless a replica has fallen silent.
    pub fn moving_writers(&self, chunk: &Chunk, cx: &Context) -> Vec<ReplyTo> {
        let is_late = |member: StoreId| {
            self.followers.acked(member) < chunk.state.last_point().1
                && cx.now >= self.ack_deadline(member, cx)
        };
        if !self.is_serving() || chunk.other_replicas(cx.id).any(is_late) {
            return vec![];
        }
        self.write_waiters.values().flatten().map(|writer| writer.reply_to()).collect()
    }

    /// Checks which replicas have not answered in time, and reports one of them.
    pub fn check_ack_timeouts(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        let handle = chunk.handle();
        let now = cx.now;
        if !cx.lists.busy.contains(&handle) {
            return;
        }

        let is_idle = self.is_serving() && chunk.state.tail.is_empty() && self.pauses.forking.is_none();
        if is_idle && now >= self.commit_not_before {
            // A fork has ended without a following write, so no commit has removed the chunk from the busy
            // list.
            return self.try_commit(chunk, cx);
        }

        let is_awaited = |member: &StoreId| match &self.phase {
            TakeoverPhase::Serving => self.followers.acked(*member) < chunk.state.last_point().1,
            phase => phase.awaits(*member),
        };
        let awaited: Vec<StoreId> = chunk.other_replicas(cx.id).filter(is_awaited).collect();
        let is_late = |m: &StoreId| now >= self.ack_deadline(*m, cx) || cx.peers.unreachable.contains(m);
        let mut late: Vec<StoreId> = awaited.iter().copied().filter(is_late).collect();
        let mut next =
            awaited.iter().map(|m| self.ack_deadline(*m, cx)).min().unwrap_or(self.ack_deadline(cx.id, cx));

        if late.is_empty() && now < next {
            if !self.is_serving() {
                // The answer may be lost: the replica was restarted, or sent it to an old address of this
                // store.
                awaited.into_iter().for_each(|member| self.retry_takeover_step(chunk, member, cx));
                next = next.min(now + Span::from_ms(RETRY_MS));
            }
            return cx.timers.set(next, Timer::AckTimeout(handle));
        }

        if !late.is_empty() && self.is_serving() {
            late.extend(self.probe_other_replicas(chunk, &late, cx));
        }
        // Report the late replicas in turn. A replica that hangs must not go unreported because another one
        // is only behind.
        let after = |m: &&StoreId| self.last_suspect.is_some_and(|last| **m > last);
        if let Some(&suspect) = late.iter().filter(after).min().or(late.iter().min()) {
            self.report_suspect(chunk, suspect, cx);
        }
        cx.timer_in(RETRY_MS, Timer::AckTimeout(handle));
    }

    /// Resends the last write to the replicas that are not late, and returns those that fail to acknowledge
    /// it again in time. Without this probe, a primary whose own messages are lost would report only the late
    /// replicas, and the masters would remove them although they are healthy.
    fn probe_other_replicas(&mut self, chunk: &Chunk, late: &[StoreId], cx: &mut Context) -> Vec<StoreId> {
        let mut silent = vec![];
        for member in chunk.other_replicas(cx.id).filter(|member| !late.contains(member)) {
            let Some(follower) = self.followers.get_mut(member) else { continue };
            match follower.probed_at {
                _ if follower.is_behind_backlog(cx.now) => follower.probed_at = None,
                Some(since) if cx.now >= since + Span::from_ms(APPLY_TIMEOUT_MS) => silent.push(member),
                Some(_) => {}
                None => {
                    follower.probed_at = Some(cx.now);
                    self.send_applies(chunk, member, chunk.state.last_point().1, cx);
                }
            }
        }
        silent
    }

    /// Counts a replica's fetch of a new fragment as progress: the request shows that the previous fragment
    /// arrived. A repeated request does not count.
    pub fn on_fetch(&mut self, from: StoreId, serial: Serial, index: u16, now: Time) {
        let Some(follower) = self.followers.get_mut(from) else { return };
        if follower.fetched_fragment < (serial, index) {
            follower.fetched_fragment = (serial, index);
            follower.repeated_fetches = 0;
            if index > 0 {
                follower.heard_at = now;
            }
        } else {
            follower.repeated_fetches = follower.repeated_fetches.saturating_add(1);
        }
        if follower.is_fetch_moving() {
            follower.fetched_at = now;
        }
    }

    /// The fragment that a replica has asked for still waits for this store's disk.
    pub fn on_fetch_at_disk(&mut self, member: StoreId, now: Time) {
        if let Some(follower) = self.followers.get_mut(member).filter(|follower| follower.is_fetch_moving()) {
            follower.fetched_at = now;
            follower.heard_at = now;
            follower.queued_at = now;
        }
    }

    /// The first request that waits for the commit of a write.
    pub fn writer_of(&self, request: RequestId) -> Option<ReplyTo> {
        Some(self.write_waiters.get(&request)?.first()?.reply_to())
    }

    /// Reports a replica to the masters. After a refusal of the masters, waits until `retry_after_refusal` is
    /// due.
    pub(super) fn report_suspect(&mut self, chunk: &mut ChunkMut, suspect: StoreId, cx: &mut Context) {
        if !cx.timers.is_set(Timer::RetryQuery(chunk.handle())) {
            self.last_suspect = Some(suspect);
            chunk.query_masters(QueryKind::Silent { epoch: chunk.epoch(), suspect }, cx);
        }
    }

    /// After an acknowledgement, notes the secondary that alone delayed the write. A single one is always
    /// the last, since only its records cross the network.
    pub(super) fn note_straggler(&mut self, cx: &mut Context) {
        if let Some((store, since)) = self.followers.end_straggler_wait(cx.now)
            && store != cx.id
            && self.followers.iter().count() > 2
        {
            cx.peers.stragglers.record_wait(store, since, cx.now, cx.store.queue.is_seeking());
        }
    }

    /// The last replica that alone delayed writes, and since when.
    pub fn last_straggler(&self) -> Option<(StoreId, Time)> {
        self.followers.last_straggler
    }

    /// A store cannot be reached. Reports it at once if the chunk may wait for it.
    pub fn on_unreachable(&self, chunk: &mut ChunkMut, suspect: StoreId, cx: &mut Context) {
        if chunk.config().members.contains(&suspect) {
            chunk.query_masters(QueryKind::Silent { epoch: chunk.epoch(), suspect }, cx);
            cx.timer_in(RETRY_MS, Timer::AckTimeout(chunk.handle()));
        }
    }

    /// Schedules a retry after the masters refused a query. `is_deleted` means that the chunk does not exist.
    pub fn on_query_refused(&mut self, chunk: &Chunk, is_deleted: bool, cx: &mut Context) {
        if is_deleted {
            self.is_deleted = true;
            self.pauses.forking.take_if(|forking| forking.is_for_snapshot());
        }
        cx.timer_in(RETRY_MS, Timer::RetryQuery(chunk.handle()));
    }

    /// Retries after a refusal of the masters: requests the seal again, or retransmits unacknowledged records
    /// and reports replicas that are still late.
    pub fn retry_after_refusal(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        if self.pauses.is_sealing() && chunk.state.tail.is_empty() {
            return self.continue_seal(chunk, cx);
        }
        // A replica that was reported may be back, and may have missed messages.
        for member in chunk.config().members.clone() {
            if !self.followers.get(member).is_some_and(|follower| follower.is_behind_backlog(cx.now)) {
                self.retransmit(chunk, member, cx);
            }
        }
        self.check_ack_timeouts(chunk, cx);
    }

    /// Sends the records again to the replicas that had no space for them.
    pub fn retransmit_refused(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        for member in self.followers.take_out_of_space() {
            self.retransmit(chunk, member, cx);
        }
    }

    /// Retransmits the writes or the takeover message that a replica has not acknowledged.
    pub fn retransmit(&self, chunk: &mut ChunkMut, member: StoreId, cx: &mut Context) {
        match self.followers.get(member).filter(|_| member != cx.id) {
            Some(follower) if self.is_serving() => {
                self.send_applies(chunk, member, follower.acked.next(), cx)
            }
            Some(_) => self.retry_takeover_step(chunk, member, cx),
            None => {}
        }
    }
}

impl ReplicaMut<'_> {
    /// A secondary refuses an `Apply`, a `NewEpoch` or an `Adopt`.
    pub fn on_apply_refused(
        &mut self,
        from: StoreId,
        epoch: Epoch,
        applied: Serial,
        code: Code,
        cx: &mut Context,
    ) {
        let Some(primary) = self.primary.as_deref_mut() else { return };
        let chunk = &mut self.chunk;
        let is_serving = primary.is_serving();
        let Some(follower) = primary.followers.get_mut(from) else { return };

        match code {
            // The replica has lost a committed record. No write can fill this gap, and the replica reports
            // itself to the masters.
            Code::Gap if applied < chunk.state.committed() => {}
            Code::Gap => primary.send_applies(chunk, from, applied.next(), cx),
            Code::StaleEpoch if epoch > chunk.epoch() => {
                // There is a newer epoch, perhaps with another primary. The clients must ask the masters for
                // it.
                chunk.set_confirmed(None);
                self.step_down(Code::Reconfiguring, cx);
                self.chunk.query_masters(QueryKind::Confirm, cx);
            }
            Code::DiskFull | Code::DiskFailed => primary.report_suspect(chunk, from, cx),
            Code::Busy if is_serving => {
                // The replica works, but cannot take the record now. For example, its disk is still
                // allocating a segment.
                follower.was_out_of_space = true;
                cx.peers.progress_at.insert(from, cx.now);
                cx.timer_in(RETRANSMIT_MS, Timer::Retransmit(chunk.handle()));
            }
            _ => chunk.query_masters(QueryKind::Takeover { epoch: chunk.epoch() }, cx),
        }
    }
}
