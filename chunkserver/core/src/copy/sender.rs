//! The primary's side of copying a chunk to a joining replica: sends the committed data, pauses writes for
//! the last round, and asks the masters to add the replica.

use crate::context::comparison::Completeness;
use crate::context::timers::Timer;
use crate::io::{Outbox, Output, QueryKind};
use crate::node::Node;
use crate::replica::primary::takeover::TakeoverPhase;
use crate::replica::reads::ReadFor;
use crate::store::read::{ReadResult, one_piece, parts_of};
use common::limits::{PIECE_BYTES_MAX, WRITE_PAUSE_MS};
use common::wire::chunk_chunk::{
    COPY_ANSWERS_MANY, COPY_ANSWERS_MAX, CopyId, LogPoint, Peer, copied_at_once,
};
use common::{ChunkHandle, ClientId, Code, Mutant, Serial, Span, StoreId, Time};

/// If the joining replica repeats a request, the primary does not send the data again before this time, in
/// milliseconds. The first answer is probably still queued behind others; it is lost only if the connection
/// broke.
const SEND_AGAIN_MS: u64 = 2000;

/// If a takeover has waited for a missing record for this long, a request to copy the chunk restarts it. In
/// milliseconds.
const FETCH_LIMIT_MS: u64 = 5000;

/// The joining replica, its copy, and the number of the request.
pub(crate) type CopyRequestId = (StoreId, CopyId, u64);

/// A request for data that the copy rate delays.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyRequest {
    at: Time,
    request: CopyRequestId,
    since: Serial,
    from: u32,
}

/// The last round of a copy. While it is set, the primary accepts no writes to the chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Joining {
    pub replica: StoreId,
    copy: CopyId,
    /// Writes continue at this time, unless the masters have been asked to add the replica.
    until: Time,
    /// The masters have been asked to add the replica. From then on only their answer ends the pause: they could add
    /// the replica later, which would lack writes that were accepted meanwhile.
    pub asked: bool,
    /// The joining replica accepts the remembered answers of more than `COPY_ANSWERS_MAX` clients in one
    /// message.
    takes_many: bool,
    /// The last uncommitted record that was sent to the joining replica, and when.
    pub tail_sent: Option<(Serial, Time)>,
}

impl Node {
    fn refuse_copy(&self, to: StoreId, copy: CopyId, code: Code, out: &mut Outbox) {
        out.push(Output::Peer { to, msg: Peer::CopyRefused { copy, code }, data: vec![] });
    }

    /// Whether this store is the chunk's primary in the epoch of the copy, and can send it now. If it never
    /// will in this epoch, it refuses the copy. Otherwise the joining replica repeats its request.
    fn can_send_copy(&mut self, to: StoreId, copy: CopyId, out: &mut Outbox) -> bool {
        let CopyId { handle, epoch, .. } = copy;
        if self.tombstones.of(handle) > epoch {
            self.refuse_copy(to, copy, Code::StaleEpoch, out);
            return false;
        }
        // No write has reached this store yet, or it has lost the chunk. It can be the primary all the same,
        // so the masters are asked.
        if !self.chunks.contains_key(&handle) {
            self.placeholder(handle);
        }
        let chunk = &self.chunks[&handle];
        let known = chunk.config().epoch;
        if known > epoch || chunk.is_removed_at(epoch) {
            self.refuse_copy(to, copy, Code::StaleEpoch, out);
            return false;
        }
        if known < epoch {
            self.query_masters(handle, QueryKind::Confirm, out);
            return false;
        }
        if chunk.config().primary != self.id {
            self.refuse_copy(to, copy, Code::NotPrimary, out);
            return false;
        }
        // The copy would lack acknowledged writes, too. The masters will choose another primary.
        if chunk.completeness == Completeness::Incomplete {
            return false;
        }
        match &chunk.primary_state {
            Some(primary) if matches!(primary.phase, TakeoverPhase::Serving) => true,
            Some(primary) if matches!(primary.phase, TakeoverPhase::Fetching { .. }) => {
                // The replica that has the missing records may be gone. Another takeover does without it.
                if self.now >= primary.progress + Span::from_ms(FETCH_LIMIT_MS) {
                    self.query_masters(handle, QueryKind::Takeover { epoch }, out);
                }
                false
            }
            Some(_) => self.is_stuck(handle),
            None => {
                self.query_masters(handle, QueryKind::Takeover { epoch }, out);
                false
            }
        }
    }

    pub(crate) fn on_copy(
        &mut self,
        request: CopyRequestId,
        since: Serial,
        from: u32,
        halt: bool,
        out: &mut Outbox,
    ) {
        let (to, copy, _) = request;
        if self.in_session().is_none() || !self.can_send_copy(to, copy, out) {
            return;
        }
        if halt && !self.pause_writes_for(to, copy) {
            // Some writes are not committed yet. The joining replica repeats its request.
            return;
        }
        if self.is_on_its_way(request) {
            return;
        }
        let at = match self.copy_requests.get(&copy.handle) {
            // Writes wait for the last round, so the copy rate does not delay it.
            _ if halt => self.now,
            // A repeated request keeps its turn.
            Some(queued) if queued.request.1 == copy => queued.at,
            _ => self.copy_throttle.reserve(self.now, PIECE_BYTES_MAX as u64),
        };
        if at > self.now {
            self.copy_requests.insert(copy.handle, CopyRequest { at, request, since, from });
            return self.timer(at, Timer::SendCopy(copy.handle));
        }
        self.copy_requests.remove(&copy.handle);
        self.send_copy_data(request, since, from, out);
    }

    /// Whether the data of this request was sent less than `SEND_AGAIN_MS` ago.
    fn is_on_its_way(&self, (to, copy, nonce): CopyRequestId) -> bool {
        let primary = self.chunks[&copy.handle].primary_state.as_ref().expect("this store is the primary");
        let sent = primary.last_copy_sent.filter(|sent| (sent.0, sent.1) == (to, nonce));
        sent.is_some_and(|(_, _, at)| self.now < at + Span::from_ms(SEND_AGAIN_MS))
    }

    /// Answers a delayed request when its time has come, if this store can still send the chunk.
    pub(crate) fn resume_copy_request(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let now = self.now;
        if let Some(CopyRequest { request, since, from, .. }) =
            self.copy_requests.get(&handle).copied().filter(|t| t.at <= now)
        {
            self.copy_requests.remove(&handle);
            if self.in_session().is_some() && self.can_send_copy(request.0, request.1, out) {
                self.send_copy_data(request, since, from, out);
            }
        }
    }

    fn send_copy_data(&mut self, request: CopyRequestId, since: Serial, from: u32, out: &mut Outbox) {
        let (to, copy, nonce) = request;
        let state = &self.chunks[&copy.handle].state;
        let (committed, length) = (state.last, state.length);
        let Some((at, end)) = state.extents.changed(from, since, PIECE_BYTES_MAX as u32) else {
            let msg = Peer::CopyData { copy, nonce, piece: None, committed, length };
            return out.push(Output::Peer { to, msg, data: vec![] });
        };
        let parts = parts_of(state.extents.range(at, end), at, end);
        let primary = self.chunks.get_mut(&copy.handle).and_then(|chunk| chunk.primary_state.as_mut());
        primary.expect("this store is the primary").last_copy_sent = Some((to, nonce, self.now));
        let job = self.store.read(parts, out);
        self.reads.insert(job, ReadFor::Copy { request, at, committed, length });
        if let Some(result) = self.store.finish_ready(job) {
            self.read_done(job, result, out);
        }
    }

    pub(crate) fn copy_read(
        &mut self,
        (to, copy, nonce): CopyRequestId,
        at: u32,
        committed: LogPoint,
        length: u32,
        result: ReadResult,
        out: &mut Outbox,
    ) {
        let (piece, data) = match result {
            Ok(read) => one_piece(read),
            Err(code) => return self.refuse_copy(to, copy, code, out),
        };
        let msg = Peer::CopyData { copy, nonce, piece: Some((at, piece)), committed, length };
        out.push(Output::Peer { to, msg, data: vec![data] });
    }

    /// Pauses writes for the last round of this copy. Returns true if no write is in flight any more, or if
    /// the chunk is stuck, so that those in flight cannot be committed.
    fn pause_writes_for(&mut self, replica: StoreId, copy: CopyId) -> bool {
        let until = self.now + Span::from_ms(WRITE_PAUSE_MS);
        let is_stuck = self.is_stuck(copy.handle);
        let chunk = self.chunks.get_mut(&copy.handle).expect("this store is the primary");
        let primary = chunk.primary_state.as_mut().expect("this store is the primary");
        if !is_stuck && (!primary.sealing.is_empty() || primary.forking.is_some()) {
            return false;
        }
        match &primary.joining {
            Some(joining) if joining.copy == copy => {}
            Some(joining) if joining.asked => return false,
            _ => {
                let (asked, takes_many, tail_sent) = (false, false, None);
                primary.joining = Some(Joining { replica, copy, until, asked, takes_many, tail_sent });
                self.timer(until, Timer::PauseTimeout(copy.handle));
            }
        }
        self.chunks[&copy.handle].state.tail.is_empty() || is_stuck || Mutant::LastRoundWithTail.on()
    }

    /// The time of the last round is over. Writes continue, unless the masters have been asked to add the
    /// replica: then they are asked again.
    pub(crate) fn on_pause_timeout(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let now = self.now;
        let Some(primary) = self.chunks.get_mut(&handle).and_then(|c| c.primary_state.as_mut()) else {
            return;
        };
        match &primary.joining {
            Some(joining) if joining.asked && !Mutant::GoOnAfterAsked.on() => self.join_again(handle, out),
            Some(joining) if joining.until <= now => {
                primary.joining = None;
                self.resume(handle);
            }
            _ => {}
        }
    }

    pub(crate) fn on_copy_answers(
        &mut self,
        (to, copy, nonce): CopyRequestId,
        after: Option<ClientId>,
        out: &mut Outbox,
    ) {
        if !self.can_send_copy(to, copy, out) {
            return;
        }
        if !self.joins(copy) {
            return self.refuse_copy(to, copy, Code::Reconfiguring, out);
        }
        let chunk = self.chunks.get_mut(&copy.handle).expect("this store is the primary");
        let joining = chunk
            .primary_state
            .as_mut()
            .and_then(|primary| primary.joining.as_mut())
            .expect("a replica joins");
        joining.takes_many |= after == Some(COPY_ANSWERS_MANY);
        let clients_max = if joining.takes_many { usize::MAX } else { COPY_ANSWERS_MAX };
        let all = &chunk.state.answers;
        let rest = &all[all.partition_point(|a| after.is_some_and(|after| a.client <= after))..];
        let answers = rest[..copied_at_once(rest).min(clients_max)].to_vec();
        let more = answers.len() < rest.len();
        out.push(Output::Peer { to, msg: Peer::CopiedAnswers { copy, nonce, answers, more }, data: vec![] });
    }

    fn joins(&self, copy: CopyId) -> bool {
        let primary = self.chunks.get(&copy.handle).and_then(|c| c.primary_state.as_ref());
        primary.is_some_and(|l| l.joining.is_some_and(|j| j.copy == copy))
    }

    /// The joining replica has everything up to `point` on disk. If that is the whole chunk, the primary asks
    /// the masters for an epoch with the new replica, and accepts no writes until they have answered.
    /// Otherwise their answer could come late, and add a replica that lacks writes acknowledged in the
    /// meantime.
    pub(crate) fn on_copied(&mut self, from: StoreId, copy: CopyId, point: LogPoint, out: &mut Outbox) {
        if !self.can_send_copy(from, copy, out) {
            return;
        }
        let is_stuck = self.is_stuck(copy.handle);
        let chunk = self.chunks.get_mut(&copy.handle).expect("this store is the primary");
        let state = &chunk.state;
        let lacks_tail = state.last == point && !state.tail.is_empty();
        let is_whole = state.last_point() == point
            || lacks_tail && Mutant::SurvivorWithoutTail.on()
            || Mutant::LastRoundWithTail.on();
        // As in Raft, two logs that share a record are equal up to it.
        let is_part = lacks_tail || state.tail_record(point.1).is_some_and(|r| r.op.origin == point.0);
        let primary = chunk.primary_state.as_mut().expect("this store is the primary");
        match &mut primary.joining {
            Some(joining) if joining.copy == copy && joining.replica == from && is_whole => {
                if !std::mem::replace(&mut joining.asked, true) {
                    self.join_again(copy.handle, out);
                }
            }
            Some(joining) if joining.copy == copy && joining.replica == from && is_part => {
                self.send_tail(from, copy.handle, point, out)
            }
            // The pause ended, and writes were accepted that cannot be committed. Pause again.
            None if is_stuck && (is_whole || is_part) => {
                self.pause_writes_for(from, copy);
            }
            _ => self.refuse_copy(from, copy, Code::Reconfiguring, out),
        }
    }

    fn join_again(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let primary = self.chunks[&handle].primary_state.as_ref().expect("this store is the primary");
        let Some(Joining { replica, copy, .. }) = primary.joining else { return };
        let CopyId { epoch, attempt, .. } = copy;
        self.query_masters(handle, QueryKind::Join { epoch, replica, attempt }, out);
        self.timer(self.now + Span::from_ms(WRITE_PAUSE_MS), Timer::PauseTimeout(handle));
    }

    /// The masters have refused a request. `RepairVoid` means that this attempt can never succeed, so writes
    /// continue. After any other refusal the request may still succeed, and the pause goes on. Returns whether writes
    /// continue.
    pub(crate) fn join_refused(&mut self, handle: ChunkHandle, code: Code, out: &mut Outbox) -> bool {
        let Some(primary) = self.chunks.get_mut(&handle).and_then(|c| c.primary_state.as_mut()) else {
            return false;
        };
        if code == Code::RepairVoid
            && let Some(joining) = primary.joining.take_if(|j| j.asked)
        {
            self.refuse_copy(joining.replica, joining.copy, code, out);
            self.resume(handle);
            return true;
        }
        false
    }
}
