//! The primary's write path: admission, replication and commit.

use super::followers::Follower;
use crate::context::{ClientRequest, Context, Timer, WriteWaiter};
use crate::io::{NumberedWrite, Stage};
use crate::replica::{Chunk, ChunkMut, Primary};
use crate::store::format::{Inline, RecordPlace};
use crate::store::state::ChunkState;
use crate::store::{OnDurable, SpaceClass};
use common::limits::{CHUNK_BYTES_MAX, CHUNK_WINDOW};
use common::wire::chunk_chunk::{Answer, Origin, Peer, WriteOp};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{Code, Epoch, Mutant, RequestId, Serial, Span, StoreId};
use std::collections::BTreeMap;

/// If no other message has carried the commit point for this time, in milliseconds, the primary sends it to
/// the secondaries.
const IDLE_COMMIT_MS: u64 = 20;

impl Chunk {
    /// Whether this write is committed, or its client has given it up.
    pub fn has_answer(&self, request: RequestId) -> bool {
        cached_reply(&self.state, request, self.config().members.len()).is_some()
    }
}

impl Primary {
    /// Gives a write its sequence number and sends it to all replicas. Answers it at once if it was committed
    /// before, and refuses or parks it if it cannot be admitted now.
    pub fn admit_write(&mut self, chunk: &mut ChunkMut, request: ClientRequest, cx: &mut Context) {
        let ClientChunk::Write { request: id, lowest, handle, offset, len, ref inline, ref create } =
            request.msg
        else {
            unreachable!()
        };

        let length = chunk.state.length_with_tail();
        let writer = WriteWaiter::of(&request, chunk.config(), length);
        match cached_reply(&chunk.state, id, chunk.config().members.len()).filter(|_| !Mutant::NoAnswers.on())
        {
            Some(Ok(msg)) => return cx.answer_write(handle, writer, msg),
            Some(Err(code)) => return cx.refuse(&request, code),
            None => {}
        }
        if chunk.state.tail.iter().any(|r| r.op.request == id) && !Mutant::NoDedupInTail.on() {
            // The write is in progress, perhaps since an earlier primary admitted it. The client gets the
            // answer when it is committed.
            return self.write_waiters.entry(id).or_default().push(writer);
        }
        // The client has given this write up, and a later one has overtaken it. Once that is committed, the
        // cached replies say so.
        if chunk.state.tail.iter().any(|r| r.op.request.client == id.client && r.op.lowest > id.seq) {
            return cx.refuse(&request, Code::OutsideWindow);
        }

        // Check the fence only after deduplication, so that this refusal proves that the write has had no
        // effect.
        if cx.lease.fences().covering(id.client).is_some() && !Mutant::FenceIgnored.on() {
            return cx.refuse(&request, Code::ClientEnded);
        }
        if self.pauses.delays_write() && !Mutant::AdmitWhileJoining.on()
            || !self.ensure_snapshot_fork(chunk, request.snapshot, cx)
            || !self.is_length_confirmed(chunk, cx)
        {
            return chunk.park(request, cx);
        }

        let at = offset.unwrap_or(length);
        let end = at + len as u64;
        let can_cache_reply = chunk.state.can_cache_reply(id, lowest);
        let refused = match (chunk.config().sealed, offset) {
            _ if self.is_deleted && !Mutant::GoneAdmits.on() => Some(Code::NoSuchChunk),
            _ if self.pauses.is_sealing() => Some(Code::Sealed),
            (Some(_), None) => Some(Code::Sealed),
            (Some(sealed), Some(_)) if end > sealed => Some(Code::BeyondEnd),
            // The writer believes that the chunk is unsealed, so it would not report this overwrite to the
            // masters, and readers would keep stale cached data.
            (Some(_), Some(_)) if create.as_ref().is_some_and(|c| c.sealed.is_none()) => Some(Code::Sealed),
            _ if end > CHUNK_BYTES_MAX => Some(Code::ChunkFull),
            _ if chunk.state.tail.len() >= CHUNK_WINDOW || cx.store.log.is_backlogged() => Some(Code::Busy),
            // The reply cache is full, so a retry of this write would be applied twice. An append can go to
            // the next chunk. A write at an offset must wait until cached replies expire.
            (_, None) if !can_cache_reply => Some(Code::ChunkFull),
            (_, Some(_)) if !can_cache_reply => Some(Code::Busy),
            _ => None,
        };
        if let Some(code) = refused {
            if !can_cache_reply {
                // Free space in the reply cache by expiring idle clients, even if the chunk has few clients.
                cx.schedule_client_expiry(handle, chunk.state.committed());
            }
            return cx.refuse(&request, code);
        }

        let class = if length == 0 { SpaceClass::FirstWrite } else { SpaceClass::Normal };
        let place = match inline {
            Some(_) if cx.store.check_space(len, class).is_err() => {
                return cx.refuse(&request, Code::DiskFull);
            }
            Some(piece) => RecordPlace::Inline { data: Inline(request.data), crcs: piece.crcs.clone() },
            None if cx.staged.complete_len(id) == Some(len) => cx.staged.take_write(id),
            None if cx.staged.register_waiter(id, len, handle) => return chunk.park(request, cx),
            None => return cx.refuse(&request, Code::PieceMissing),
        };

        let origin = Origin { epoch: chunk.epoch(), incarnation: cx.store.config().incarnation };
        let serial = chunk.state.last_point().1.next();
        self.write_waiters.insert(id, vec![writer]);
        if chunk.state.tail.is_empty() {
            self.progress_at = cx.now;
            self.set_ack_timer(chunk, cx);
        }

        cx.record_stage(Stage::Sequenced(NumberedWrite { request: id, handle, serial }));
        chunk.append(WriteOp { origin, serial, request: id, lowest, offset: at, len }, place, cx);
        self.sent_commit_point = chunk.state.committed();
        for to in chunk.other_replicas(cx.id) {
            self.send_applies(chunk, to, serial, cx);
        }
    }

    /// Sends the uncommitted records from `first` on to a secondary.
    pub(super) fn send_applies(&self, chunk: &Chunk, to: StoreId, first: Serial, cx: &mut Context) {
        for (msg, data) in chunk.state.apply_messages(first, self.creates_replicas.then_some(chunk.config()))
        {
            cx.send_data(to, msg, data);
        }
    }

    pub fn on_write_durable(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        self.followers.set_acked(cx.id, chunk.durable);
        self.note_straggler(cx);
        self.continue_fetching(chunk, cx);
        self.try_commit(chunk, cx);
    }

    /// Handles a secondary's acknowledgement that all records up to `serial` are durable there.
    pub fn on_applied(
        &mut self,
        chunk: &mut ChunkMut,
        from: StoreId,
        epoch: Epoch,
        serial: Serial,
        cx: &mut Context,
    ) {
        // During a takeover, a replica may report records that it is about to remove.
        if chunk.epoch() != epoch || !self.is_serving() {
            return;
        }
        let Some(follower) = self.followers.get_mut(from) else { return };
        let serial = serial.min(chunk.state.last_point().1);
        follower.probed_at = None;
        if serial > follower.acked {
            follower.acked = serial;
            cx.peers.progress_at.insert(from, cx.now);
        }
        self.note_straggler(cx);
        self.try_commit(chunk, cx);
    }

    /// Commits the writes that all replicas of the epoch have durably, and answers their clients.
    pub(super) fn try_commit(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        if !self.is_serving() || cx.now < self.commit_not_before {
            return;
        }

        let held = self.followers.iter().map(|&Follower { store, acked, .. }| {
            if Mutant::SelfAckEarly.on() && store == cx.id { chunk.state.last_point().1 } else { acked }
        });
        let held = if Mutant::CommitAtFastest.on() { held.max() } else { held.min() };
        let held = held.expect("a configuration has members");

        if held > chunk.state.committed() {
            let replicas = chunk.config().members.len() as u8;
            for record in chunk.state.tail.iter().take_while(|r| r.op.serial <= held) {
                cx.record_stage(Stage::Committed(NumberedWrite::of(chunk.handle(), &record.op)));
                let WriteOp { request, offset, len, serial, .. } = record.op;
                let written = ClientChunkReply::Written { offset, len, serial, replicas };
                for writer in self.write_waiters.remove(&request).unwrap_or_default() {
                    cx.answer_write(chunk.handle(), writer, written.clone());
                }
            }

            self.progress_at = cx.now;
            self.followers.on_commit();
            self.creates_replicas = false;
            let resolves = chunk.state.committed() < self.adopted_upto && held >= self.adopted_upto;
            chunk.commit_up_to(held, cx);
            if resolves {
                chunk.resume(cx);
            }
        }

        if chunk.state.tail.is_empty() {
            let comes_to_rest = self.pauses.forking.is_none() && cx.lists.busy.remove(&chunk.handle());
            if comes_to_rest && self.sent_commit_point < chunk.state.committed() {
                cx.timer_in(IDLE_COMMIT_MS, Timer::IdleCommit(chunk.handle()));
            }
            self.continue_seal(chunk, cx);
        }
    }

    /// Sends the commit point to the secondaries, unless another message has done so.
    pub fn send_commit_point(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        if self.write_waiters.is_empty() {
            self.write_waiters = BTreeMap::new();
        }

        let handle = chunk.handle();
        let epoch = chunk.epoch();
        let committed = chunk.state.committed();
        if self.sent_commit_point >= committed || !self.is_serving() {
            return;
        }

        let due = self.progress_at + Span::from_ms(IDLE_COMMIT_MS);
        if cx.now < due {
            // More was committed after the timer was set. Wait again, since the next `Apply` may carry the
            // commit point.
            return cx.timers.set(due, Timer::IdleCommit(handle));
        }

        self.sent_commit_point = committed;
        for to in chunk.other_replicas(cx.id) {
            cx.send(to, Peer::Commit { handle, epoch, committed, nonce: 0 });
        }
        if chunk.logged_commit < committed {
            chunk.log_commit(OnDurable::None, cx);
        }
    }
}

/// The cached reply to a committed write, or `OutsideWindow` if it was evicted. `None` if the write is new or
/// still in progress.
pub(crate) fn cached_reply(
    state: &ChunkState,
    request: RequestId,
    replicas: usize,
) -> Option<Result<ClientChunkReply, Code>> {
    let known = state.answers_of(request.client)?;
    let Ok(at) = known.answers.binary_search_by_key(&request.seq, |a| a.seq) else {
        return (request.seq < known.lowest).then_some(Err(Code::OutsideWindow));
    };
    let Answer { offset, len, serial, .. } = known.answers[at];
    let replicas = replicas as u8;
    Some(Ok(ClientChunkReply::Written { offset, len, serial, replicas }))
}
