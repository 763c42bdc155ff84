//! The primary's side of copying a chunk to a joining replica: sends the committed data, pauses writes for
//! the last round, and asks the masters to add the replica.

use super::takeover::TakeoverPhase;
use crate::context::{Completeness, Context, CopyRequestId, ReadFor, Timer};
use crate::io::QueryKind;
use crate::replica::{Chunk, ChunkMut, Primary, ReplicaMut};
use crate::store::read::parts_of;
use common::limits::{PIECE_BYTES_MAX, WRITE_PAUSE_MS};
use common::wire::chunk_chunk::{
    COPY_ANSWERS_MANY, COPY_ANSWERS_MAX, CopyId, LogPoint, Peer, copied_at_once,
};
use common::{ClientId, Code, Mutant, Serial, Span, StoreId, Time};

/// Writes continue after this time even if the last round makes progress. Otherwise a very slow joining
/// replica would make them fail.
const PAUSE_MAX: Span = Span::from_ms(4 * WRITE_PAUSE_MS);

/// If a takeover has waited for a missing record for this long, a request to copy the chunk restarts it. In
/// milliseconds.
const FETCH_LIMIT_MS: u64 = 5000;

/// A request for the next data from the offset `from` on that was written after the record `since`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyRequest {
    pub id: CopyRequestId,
    pub changed_since: Serial,
    pub from: u32,
}

/// The last round of a copy. While it is set, the primary accepts no writes to the chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingJoin {
    pub replica: StoreId,
    copy: CopyId,
    /// Writes continue at this time, unless the masters have been asked to add the replica.
    pause_until: Time,
    paused_at: Time,
    /// The highest offset that the joining replica has requested during the pause.
    reached: u32,
    /// The masters have been asked to add the replica. From then on only their answer ends the pause: they
    /// could add the replica later, which would lack writes that were accepted meanwhile.
    pub is_requested: bool,
    /// The joining replica accepts the cached replies of more than `COPY_ANSWERS_MAX` clients in one
    /// message.
    accepts_large_pages: bool,
    /// The last uncommitted record that was sent to the joining replica, and when.
    pub tail_sent: Option<(Serial, Time)>,
}

impl PendingJoin {
    /// Extends the pause if a request from this offset shows progress.
    fn on_request(&mut self, from: u32, now: Time) {
        if from > self.reached {
            self.reached = from;
            self.pause_until = (now + Span::from_ms(WRITE_PAUSE_MS)).min(self.paused_at + PAUSE_MAX);
        }
    }

    /// Asks the masters to add the replica, and again after a while.
    fn request_join(&self, chunk: &mut ChunkMut, cx: &mut Context) {
        let CopyId { handle, epoch, attempt } = self.copy;
        chunk.query_masters(QueryKind::Join { epoch, replica: self.replica, attempt }, cx);
        cx.timer_in(WRITE_PAUSE_MS, Timer::PauseTimeout(handle));
    }
}

impl ReplicaMut<'_> {
    /// Whether this store is the chunk's primary in the epoch of the copy, and can send it now. If it never
    /// will in this epoch, it refuses the copy. Otherwise the joining replica repeats its request.
    pub fn can_send_copy(&mut self, to: StoreId, copy: CopyId, cx: &mut Context) -> bool {
        let chunk = &mut self.chunk;
        let epoch = copy.epoch;
        match self.primary.as_deref() {
            _ if chunk.epoch() > epoch || chunk.is_removed_at(epoch) => {
                cx.send(to, Peer::CopyRefused { copy, code: Code::StaleEpoch })
            }
            _ if chunk.epoch() < epoch => chunk.query_masters(QueryKind::Confirm, cx),
            _ if chunk.config().primary != cx.id => {
                cx.send(to, Peer::CopyRefused { copy, code: Code::NotPrimary })
            }
            // The copy would lack acknowledged writes, too. The masters will choose another primary.
            _ if chunk.completeness() == Completeness::Incomplete => {}
            Some(Primary { phase: TakeoverPhase::Fetching { .. }, progress_at: progress, .. }) => {
                // The replica that has the missing records may be gone. Another takeover does without it.
                if cx.now >= *progress + Span::from_ms(FETCH_LIMIT_MS) {
                    chunk.query_masters(QueryKind::Takeover { epoch }, cx);
                }
            }
            Some(primary) => return primary.is_serving() || primary.is_stuck(chunk, cx.now),
            None => chunk.query_masters(QueryKind::Takeover { epoch }, cx),
        }
        false
    }
}

impl Primary {
    /// Whether writes are paused for this replica.
    pub fn is_joined_by(&self, replica: StoreId) -> bool {
        self.pauses.joining.is_some_and(|joining| joining.replica == replica)
    }

    /// Answers a request. Returns false if there is no data for it, which ends the round.
    pub fn send_copy_data(&mut self, chunk: &Chunk, request: CopyRequest, cx: &mut Context) -> bool {
        let CopyRequest { id: request, changed_since: since, from } = request;
        let CopyRequestId { peer: to, copy, nonce } = request;
        if let Some(joining) = self.pauses.joining.as_mut().filter(|joining| joining.copy == copy) {
            joining.on_request(from, cx.now);
        }

        let extents = &chunk.state.extents;
        let committed = chunk.state.last_committed;
        let length = chunk.state.length;

        // Send nothing beyond the committed length. Extents can exist there if this replica was built on an
        // old copy, and its restarted source did not know that these writes were committed. The same writes
        // are in the uncommitted tail, which is sent later.
        let changed = extents.next_changed_range(from, since, PIECE_BYTES_MAX as u32);
        let Some(changed) = changed.filter(|range| range.start < length) else {
            cx.send(to, Peer::CopyData { copy, nonce, piece: None, committed, length });
            return false;
        };
        let at = changed.start;
        let end = changed.end.min(length);

        let parts = parts_of(extents.range(at, end), at, end);
        let reader = ReadFor::Copy { request, at, committed, length, is_last_round: self.is_joined_by(to) };
        cx.read_ahead(copy.handle, extents, at..end, &reader);
        cx.read(copy.handle, parts, reader);
        true
    }

    /// Pauses writes for the last round of this copy. Returns true if no write is in flight any more, or if
    /// the chunk is stuck, so that those in flight cannot be committed.
    pub fn pause_writes_for(
        &mut self,
        chunk: &Chunk,
        replica: StoreId,
        copy: CopyId,
        cx: &mut Context,
    ) -> bool {
        let is_stuck = self.is_stuck(chunk, cx.now);
        if !is_stuck && self.pauses.delays_last_round() {
            return false;
        }

        match &self.pauses.joining {
            // Also for the same copy: if it has begun again, it must not replace what the masters are adding.
            Some(joining) if joining.is_requested => return false,
            Some(joining) if joining.copy == copy => {}
            _ => {
                let until = cx.now + Span::from_ms(WRITE_PAUSE_MS);
                self.pauses.joining = Some(PendingJoin {
                    replica,
                    copy,
                    pause_until: until,
                    paused_at: cx.now,
                    reached: 0,
                    is_requested: false,
                    accepts_large_pages: false,
                    tail_sent: None,
                });
                cx.timers.set(until, Timer::PauseTimeout(copy.handle));
            }
        }

        chunk.state.tail.is_empty() || is_stuck || Mutant::LastRoundWithTail.on()
    }

    /// Writes continue if the time of the last round is over, unless the masters have been asked to add the
    /// replica: then they are asked again.
    pub fn on_pause_timeout(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        match &self.pauses.joining {
            Some(joining) if joining.is_requested && !Mutant::GoOnAfterAsked.on() => {
                joining.request_join(chunk, cx)
            }
            Some(joining) if joining.pause_until <= cx.now => {
                self.pauses.joining = None;
                chunk.resume(cx);
            }
            Some(joining) => cx.timers.set(joining.pause_until, Timer::PauseTimeout(joining.copy.handle)),
            None => {}
        }
    }

    /// Sends the joining replica the next page of the reply cache, starting after the client `after`.
    pub fn on_copy_answers(
        &mut self,
        chunk: &Chunk,
        request: CopyRequestId,
        after: Option<ClientId>,
        cx: &mut Context,
    ) {
        let CopyRequestId { peer: to, copy, nonce } = request;
        let Some(joining) = self.pauses.joining.as_mut().filter(|joining| joining.copy == copy) else {
            return cx.send(to, Peer::CopyRefused { copy, code: Code::Reconfiguring });
        };
        joining.accepts_large_pages |= after == Some(COPY_ANSWERS_MANY);
        let clients_max = if joining.accepts_large_pages { usize::MAX } else { COPY_ANSWERS_MAX };
        let all = &chunk.state.answers;
        let rest = &all[all.partition_point(|a| after.is_some_and(|after| a.client <= after))..];
        let answers = rest[..copied_at_once(rest).min(clients_max)].to_vec();
        let more = answers.len() < rest.len();
        cx.send(to, Peer::CopiedAnswers { copy, nonce, answers, more });
    }

    /// The joining replica has everything up to `point` on disk. If that is the whole chunk, the primary asks
    /// the masters for an epoch with the new replica, and accepts no writes until they have answered.
    /// Otherwise their answer could come late, and add a replica that lacks writes acknowledged in the
    /// meantime.
    pub fn on_copied(
        &mut self,
        chunk: &mut ChunkMut,
        from: StoreId,
        copy: CopyId,
        point: LogPoint,
        cx: &mut Context,
    ) {
        let is_stuck = self.is_stuck(chunk, cx.now);
        let state = &chunk.state;
        let lacks_tail = state.last_committed == point && !state.tail.is_empty();
        let is_whole = state.last_point() == point
            || lacks_tail && Mutant::SurvivorWithoutTail.on()
            || Mutant::LastRoundWithTail.on();
        // As in Raft, two logs that share a record are equal up to it.
        let is_part = lacks_tail || state.tail_record(point.1).is_some_and(|r| r.op.origin == point.0);

        match &mut self.pauses.joining {
            Some(joining) if joining.copy == copy && joining.replica == from && is_whole => {
                if !std::mem::replace(&mut joining.is_requested, true) {
                    joining.request_join(chunk, cx);
                }
            }
            Some(joining) if joining.copy == copy && joining.replica == from && is_part => {
                joining.send_tail(chunk, point.1, cx)
            }
            // The pause ended, and writes were accepted that cannot be committed. Pause again.
            None if is_stuck && (is_whole || is_part) => {
                self.pause_writes_for(chunk, from, copy, cx);
            }
            _ => cx.send(from, Peer::CopyRefused { copy, code: Code::Reconfiguring }),
        }
    }

    /// The masters say that this attempt can never succeed. Returns whether that ends a pause. After any
    /// other refusal the request may still succeed, and the pause goes on.
    pub fn on_repair_cancelled(&mut self, chunk: &ChunkMut, cx: &mut Context) -> bool {
        let Some(joining) = self.pauses.joining.take_if(|joining| joining.is_requested) else { return false };
        cx.send(joining.replica, Peer::CopyRefused { copy: joining.copy, code: Code::RepairVoid });
        chunk.resume(cx);
        true
    }
}
