//! The primary of a chunk. It gives each write the next sequence number and sends it to all replicas at once.
//! When all of them have it durably, it commits the write and answers the client. It also reports silent
//! replicas to the masters, and seals the chunk.

pub(crate) mod fork;
mod survivor;
pub(crate) mod takeover;
pub(crate) mod truncations;

use crate::context::stragglers::Slowest;
use crate::context::timers::Timer;
use crate::copy::sender::Joining;
use crate::io::{ConnId, Outbox, Output, QueryKind};
use crate::node::{ClientRequest, Node, handle_of, refuse, reply};
use crate::replica::primary::fork::Forking;
use crate::replica::primary::takeover::TakeoverPhase;
use crate::replica::primary::truncations::Truncations;
use crate::store::format::{Inline, Record, RecordPlace};
use crate::store::{OnDurable, SpaceClass};
use common::limits::{
    APPLY_TIMEOUT_MS, BUSY_TIMEOUT_MS, CHUNK_BYTES_MAX, CHUNK_WINDOW, INLINE_BYTES_MAX, WRITE_BYTES_MAX,
};
use common::wire::chunk_chunk::{LogPoint, Origin, Peer, WriteOp};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::{ChunkConfig, Piece};
use common::{ChunkHandle, Code, Mutant, Refusal, RequestId, Serial, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// If no other message has carried the commit point for this time, in milliseconds, the primary sends it to
/// the secondaries.
const IDLE_COMMIT_MS: u64 = 20;
/// Requests to the masters and messages of a takeover are repeated after this time, in milliseconds.
const ASK_AGAIN_MS: u64 = 100;
/// A replica that had no space for a record gets it again after this time, in milliseconds.
const SEND_AGAIN_MS: u64 = 20;

/// The state of a chunk's primary. It exists only in memory: after a restart, a takeover replaces it.
#[derive(Clone, Debug)]
pub(crate) struct Primary {
    pub phase: TakeoverPhase,
    /// For each replica, including this one, the last record up to which it has all of them durably.
    pub acked: BTreeMap<StoreId, Serial>,
    /// Nothing is committed before this time, since a removed replica may still serve reads of an older
    /// epoch.
    pub safe_after: Time,
    /// The requests of clients that wait for each write.
    pub replies: BTreeMap<RequestId, Vec<(ConnId, u64)>>,
    /// The last record that was adopted in the takeover. Some of the adopted records may have been
    /// acknowledged to clients before, and the primary cannot tell which. So until all of them are committed,
    /// it serves no reads and answers no request for the commit point.
    pub recovered_upto: Serial,
    /// When the chunk last made progress: a commit, a step of a takeover, or the first write after a pause.
    pub progress: Time,
    /// Replicas that fetch the data of writes from this store: the fragment that each requested last, and
    /// when. As long as a replica requests new fragments, it is not silent.
    pub fetching: BTreeMap<StoreId, ((Serial, u16), Time)>,
    /// The replica for which the chunk's writes wait alone (`stragglers.rs`).
    pub slowest: Slowest,
    /// Replicas that had no space for a record, and get it again after `SEND_AGAIN_MS`.
    pub no_room: BTreeSet<StoreId>,
    /// The replica that was last reported to the masters because it did not do its part.
    pub last_suspect: Option<StoreId>,
    /// Replicas that must give a sign of life because another one is late, and since when (`without_a_sign`).
    pub probed: BTreeMap<StoreId, Time>,
    /// The last data that was sent for a copy: the receiver, the number of its request, and the time.
    pub last_copy_sent: Option<(StoreId, u64, Time)>,
    /// A replica is about to join. Meanwhile no writes are admitted.
    pub joining: Option<Joining>,
    /// According to the masters, the snapshots up to this number do not need the chunk as it is. `None` means
    /// that the masters must be asked before the next write in any case.
    pub snapshot: Option<u64>,
    /// A fork in progress. Meanwhile no writes are admitted.
    pub forking: Option<Box<Forking>>,
    /// Clients that wait for the chunk to be sealed. Meanwhile no writes are admitted.
    pub sealing: Vec<(ConnId, u64)>,
    /// Requests for the chunk's length after a truncation.
    pub truncations: Truncations,
    /// According to the masters, no file contains the chunk any more, so no writes are admitted. A snapshot
    /// may still need the chunk.
    pub is_deleted: bool,
    /// The commit point that was last sent to all secondaries.
    pub sent_commit_point: Serial,
    /// The secondaries may not have the chunk yet, so each `Apply` contains its configuration.
    pub creates_replicas: bool,
}

impl Primary {
    /// The primary of a new chunk. No replica has records of it, so no takeover is needed.
    pub fn fresh(members: &[StoreId], now: Time) -> Primary {
        Primary { creates_replicas: true, phase: TakeoverPhase::Serving, ..Primary::new(members, now, now) }
    }

    pub fn new(members: &[StoreId], now: Time, safe_after: Time) -> Primary {
        Primary {
            phase: TakeoverPhase::Serving,
            acked: members.iter().map(|m| (*m, Serial(0))).collect(),
            safe_after,
            replies: BTreeMap::new(),
            recovered_upto: Serial(0),
            progress: now,
            fetching: BTreeMap::new(),
            slowest: Slowest::default(),
            no_room: BTreeSet::new(),
            last_suspect: None,
            probed: BTreeMap::new(),
            last_copy_sent: None,
            joining: None,
            snapshot: Some(0),
            forking: None,
            sealing: vec![],
            truncations: Truncations::default(),
            is_deleted: false,
            sent_commit_point: Serial(0),
            creates_replicas: false,
        }
    }
}

impl Node {
    /// Handles a client's `Write`. The first one can create the chunk, with the configuration that the client
    /// got from the masters. Otherwise the store asks the masters before it creates a chunk.
    pub(crate) fn write(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let ClientChunk::Write { handle, len, inline, create, offset, .. } = &ask.msg else { unreachable!() };
        let (handle, len) = (*handle, *len);
        let inline_fits =
            |p: &Piece| p.len == len && ask.data.len() == len as usize && len as usize <= INLINE_BYTES_MAX;
        let fits = len > 0
            && len as usize <= WRITE_BYTES_MAX
            && inline.as_ref().is_none_or(inline_fits)
            && offset.is_none_or(|o| o <= CHUNK_BYTES_MAX && o + len as u64 <= CHUNK_BYTES_MAX);
        if !fits {
            return refuse(&ask, Code::BadArgument, out);
        }
        if !self.chunks.contains_key(&handle) {
            let is_new = self.is_new(handle) && !self.unconfirmed_lengths.contains(&handle);
            let first = |c: &&ChunkConfig| {
                c.invalid().is_none()
                    && is_new
                    && c.handle == handle
                    && c.epoch == ask.epoch
                    && c.epoch.number() == 1
                    && c.primary == self.id
                    && c.sealed.is_none()
                    && !self.tombstones.contains(handle)
            };
            let Some(config) = create.as_ref().filter(first).cloned() else {
                return self.unknown_chunk(handle, ask, out);
            };
            let members = config.members.clone();
            self.create(ChunkConfig { wait_ms: 0, ..config }, OnDurable::None);
            let chunk = self.chunks.get_mut(&handle).expect("just created");
            chunk.primary_state = Some(Box::new(Primary::fresh(&members, self.now)));
        }
        if let Some(ask) = self.require_primary(ask, out) {
            self.admit(ask, out);
        }
    }

    /// Returns the request if this store is the chunk's primary in the epoch that the request names, and no
    /// takeover is in progress. Otherwise refuses it, or parks it until that is the case.
    pub(crate) fn require_primary(&mut self, ask: ClientRequest, out: &mut Outbox) -> Option<ClientRequest> {
        let handle = handle_of(&ask.msg);
        let Some(chunk) = self.chunks.get(&handle) else {
            self.unknown_chunk(handle, ask, out);
            return None;
        };
        let epoch = chunk.config().epoch;
        if epoch.number() == 0 {
            self.park(handle, ask, out);
            return None;
        }
        if chunk.is_removed_at(ask.epoch) || (ask.epoch.0 != 0 && ask.epoch < epoch) {
            refuse(&ask, Code::StaleEpoch, out);
            return None;
        }
        if ask.epoch > epoch {
            self.park(handle, ask, out);
            self.query_masters(handle, QueryKind::Confirm, out);
            return None;
        }
        if chunk.config().primary != self.id {
            refuse(&ask, Code::NotPrimary, out);
            return None;
        }
        match chunk.primary_state.as_ref().map(|l| matches!(l.phase, TakeoverPhase::Serving)) {
            Some(true) => Some(ask),
            Some(false) => {
                self.park(handle, ask, out);
                None
            }
            None => {
                // After a restart, for example, the primary does not know which writes the others have.
                self.park(handle, ask, out);
                self.query_masters(handle, QueryKind::Takeover { epoch }, out);
                None
            }
        }
    }

    /// Gives a write its sequence number and sends it to all replicas. Answers it at once if it was committed
    /// before, and refuses or parks it if it cannot be admitted now.
    fn admit(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let ClientChunk::Write { request, lowest, handle, offset, len, inline, create } = ask.msg.clone()
        else {
            unreachable!()
        };
        if let Some(answer) = self.answered(handle, request).filter(|_| !Mutant::NoAnswers.on()) {
            match answer {
                Ok(msg) => reply(&ask, msg, out),
                Err(code) => refuse(&ask, code, out),
            }
            return;
        }
        let no_room = self.store.log.admits_no_more();
        let chunk = self.chunks.get_mut(&handle).expect("is primary");
        let primary = chunk.primary_state.as_mut().expect("is primary");
        if chunk.state.tail.iter().any(|r| r.op.request == request) && !Mutant::NoDedupInTail.on() {
            // The write is in progress, perhaps since an earlier primary admitted it. The client gets the
            // answer when it is committed.
            primary.replies.entry(request).or_default().push((ask.conn, ask.request));
            return;
        }
        if primary.joining.is_some() && !Mutant::AdmitWhileJoining.on() {
            return self.park(handle, ask, out);
        }
        if !self.is_after_snapshot(handle, ask.snapshot, out) || !self.is_length_confirmed(handle, out) {
            return self.park(handle, ask, out);
        }
        let chunk = self.chunks.get_mut(&handle).expect("is primary");
        let primary = chunk.primary_state.as_mut().expect("is primary");
        let at = offset.unwrap_or(chunk.state.length_with_tail());
        let end = at + len as u64;
        let can_remember = chunk.state.can_remember(request, lowest);
        let refused = match (chunk.state.config.sealed, offset) {
            _ if primary.is_deleted && !Mutant::GoneAdmits.on() => Some(Code::NoSuchChunk),
            _ if !primary.sealing.is_empty() => Some(Code::Sealed),
            (Some(_), None) => Some(Code::Sealed),
            (Some(sealed), Some(_)) if end > sealed => Some(Code::BeyondEnd),
            // The writer takes the chunk for open, so it would not report this write, and readers would keep old data.
            (Some(_), Some(_)) if create.is_some_and(|config| config.sealed.is_none()) => Some(Code::Sealed),
            _ if end > CHUNK_BYTES_MAX => Some(Code::ChunkFull),
            _ if chunk.state.tail.len() >= CHUNK_WINDOW || no_room => Some(Code::Busy),
            // The chunk has no space to remember the answer, so a later retry would be applied again. An
            // append can go to the next chunk. A write at an offset must wait until this chunk forgets other
            // answers.
            (_, None) if !can_remember => Some(Code::ChunkFull),
            (_, Some(_)) if !can_remember => Some(Code::Busy),
            _ => None,
        };
        if let Some(code) = refused {
            if !can_remember {
                self.watch_all_clients(handle);
            }
            return refuse(&ask, code, out);
        }
        let sort = if chunk.state.length_with_tail() == 0 { SpaceClass::First } else { SpaceClass::Normal };
        let place = match &inline {
            Some(_) if self.store.has_room(len, sort).is_err() => {
                return refuse(&ask, Code::DiskFull, out);
            }
            Some(piece) => RecordPlace::Inline { data: Inline(ask.data.clone()), crcs: piece.crcs.clone() },
            None if self.staged.complete(request) == Some(len) => self.staged.claim(request),
            None if self.staged.want(request, len, handle) => return self.park(handle, ask, out),
            None => return refuse(&ask, Code::PieceMissing, out),
        };
        let chunk = self.chunks.get_mut(&handle).expect("is primary");
        let origin = Origin { epoch: chunk.state.config.epoch, incarnation: self.store.config().incarnation };
        let serial = chunk.state.last_point().1.next();
        let op = WriteOp { origin, serial, request, lowest, offset: at, len };
        let primary = chunk.primary_state.as_mut().expect("is primary");
        primary.replies.insert(request, vec![(ask.conn, ask.request)]);
        if chunk.state.tail.is_empty() {
            primary.progress = self.now;
            self.await_answers(handle);
        }
        self.append(handle, op, place);
        self.send_applies(handle, None, serial, out);
    }

    /// The answer to a write that was committed before, or `OutsideWindow` if the chunk has dropped it.
    /// `None` if the write is new or still in progress.
    fn answered(&self, handle: ChunkHandle, request: RequestId) -> Option<Result<ClientChunkReply, Code>> {
        let chunk = &self.chunks[&handle];
        let known = chunk.state.answers_of(request.client)?;
        if let Ok(at) = known.answers.binary_search_by_key(&request.seq, |a| a.seq) {
            let a = known.answers[at];
            let replicas = chunk.state.config.members.len() as u8;
            return Some(Ok(ClientChunkReply::Written {
                offset: a.offset,
                len: a.len,
                serial: a.serial,
                replicas,
            }));
        }
        (request.seq < known.lowest).then_some(Err(Code::OutsideWindow))
    }

    /// Adds the next record to the chunk's uncommitted ones and to the log.
    pub(crate) fn append(&mut self, handle: ChunkHandle, op: WriteOp, place: RecordPlace) {
        if let RecordPlace::Runs(runs) = &place {
            for run in runs {
                self.store.crcs.set(run.segment, run.block, &run.crcs);
            }
        }
        let ticket = OnDurable::Write(handle, (op.origin, op.serial));
        let state = self.chunks.state_mut(&handle).expect("the chunk is here");
        let record = Record::Write { handle, op, place };
        self.store.record(&record, ticket);
        let Record::Write { op, place, .. } = record else { unreachable!() };
        state.push(op, place);
    }

    /// Sends the uncommitted records from `first` on to one secondary, or to all.
    pub(crate) fn send_applies(
        &mut self,
        handle: ChunkHandle,
        to: Option<StoreId>,
        first: Serial,
        out: &mut Outbox,
    ) {
        let me = self.id;
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        let Some(primary) = &mut chunk.primary_state else { return };
        let state = &chunk.state;
        let committed = state.committed();
        if to.is_none() {
            primary.sent_commit_point = committed;
        }
        let create = primary.creates_replicas.then_some(&state.config);
        for member in state.config.members.iter().copied().filter(|m| *m != me && to.is_none_or(|t| t == *m))
        {
            for (msg, data) in state.applies(first, create) {
                out.push(Output::Peer { to: member, msg, data });
            }
        }
    }

    /// A write is durable on this store.
    pub(crate) fn write_durable(
        &mut self,
        handle: ChunkHandle,
        (origin, serial): LogPoint,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        // A takeover has removed the record in the meantime.
        if chunk.state.tail_record(serial).is_none_or(|r| r.op.origin != origin) {
            return;
        }
        chunk.durable = chunk.durable.max(serial);
        let durable = chunk.durable;
        match &mut chunk.primary_state {
            Some(primary) => {
                primary.acked.insert(self.id, durable);
                self.track_slowest(handle, out);
                self.takeover_progress(handle, out);
                self.try_commit(handle, out);
            }
            None => {
                self.acks.insert(handle);
            }
        }
    }

    /// A secondary has all records up to this one durably.
    pub(crate) fn on_applied(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        epoch: common::Epoch,
        serial: Serial,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        if chunk.state.config.epoch != epoch {
            return;
        }
        let last = chunk.state.last_point().1;
        // During a takeover, a replica may report records that it is about to remove.
        let serving = |l: &&mut Box<Primary>| matches!(l.phase, TakeoverPhase::Serving);
        let Some(primary) = chunk.primary_state.as_mut().filter(serving) else { return };
        if let Some(acked) = primary.acked.get_mut(&from) {
            primary.probed.remove(&from);
            if serial.min(last) > *acked {
                *acked = serial.min(last);
                self.peer_progress.insert(from, self.now);
            }
            self.track_slowest(handle, out);
            self.try_commit(handle, out);
        }
    }

    /// Commits the writes that all replicas of the epoch have durably, and answers their clients.
    pub(crate) fn try_commit(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let now = self.now;
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        let Some(primary) = &mut chunk.primary_state else { return };
        if !matches!(primary.phase, TakeoverPhase::Serving) || now < primary.safe_after {
            return;
        }
        let members = &chunk.state.config.members;
        let last = chunk.state.last_point().1;
        let me = self.id;
        let held = members.iter().map(|m| match Mutant::SelfAckEarly.on() && *m == me {
            true => last,
            false => primary.acked.get(m).copied().unwrap_or_default(),
        });
        let held = if Mutant::CommitAtFastest.on() { held.max() } else { held.min() };
        let held = held.expect("a configuration has members");
        if held > chunk.state.committed() {
            let replicas = members.len() as u8;
            for record in chunk.state.tail.iter().take_while(|r| r.op.serial <= held) {
                let WriteOp { request, offset, len, serial, .. } = record.op;
                for (conn, id) in primary.replies.remove(&request).unwrap_or_default() {
                    let msg = ClientChunkReply::Written { offset, len, serial, replicas };
                    out.push(Output::Reply { conn, request: id, msg, data: vec![] });
                }
            }
            primary.progress = now;
            primary.fetching.clear();
            primary.probed.clear();
            primary.creates_replicas = false;
            let resolves = chunk.state.committed() < primary.recovered_upto && held >= primary.recovered_upto;
            self.advance(handle, held);
            if resolves {
                self.resume(handle);
            }
        }
        let Some(chunk) = self.chunks.get_mut(&handle) else { return };
        if chunk.state.tail.is_empty() {
            let Some(primary) = &chunk.primary_state else { return };
            let (sealing, untold) =
                (!primary.sealing.is_empty(), primary.sent_commit_point < chunk.state.committed());
            let at_rest = primary.forking.is_none() && self.busy.remove(&handle);
            if at_rest && untold {
                self.timer(now + Span::from_ms(IDLE_COMMIT_MS), Timer::IdleCommit(handle));
            }
            if sealing {
                self.ask_seal(handle, out);
            }
        }
    }

    /// Sends the commit point to the secondaries, unless another message has done so.
    pub(crate) fn tell_commit(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let me = self.id;
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        let Some(primary) = &mut chunk.primary_state else { return };
        if primary.replies.is_empty() {
            primary.replies = BTreeMap::new();
        }
        let committed = chunk.state.committed();
        if primary.sent_commit_point >= committed || !matches!(primary.phase, TakeoverPhase::Serving) {
            return;
        }
        let due = primary.progress + Span::from_ms(IDLE_COMMIT_MS);
        if self.now < due {
            // More was committed after the timer was set. Wait again, since the next `Apply` may carry the
            // commit point.
            return self.timer(due, Timer::IdleCommit(handle));
        }
        primary.sent_commit_point = committed;
        let epoch = chunk.state.config.epoch;
        for to in chunk.state.config.members.iter().copied().filter(|m| *m != me) {
            out.push(Output::Peer {
                to,
                msg: Peer::Commit { handle, epoch, committed, nonce: 0 },
                data: vec![],
            });
        }
        chunk.rest();
        if chunk.logged_commit < committed {
            chunk.logged_commit = committed;
            self.store.record_later(
                &Record::Committed { handle, serial: committed },
                OnDurable::None,
                self.now,
            );
        }
    }

    /// Sets the time at which the other replicas of a chunk must have answered.
    pub(crate) fn await_answers(&mut self, handle: ChunkHandle) {
        self.busy.insert(handle);
        let chunk = &self.chunks[&handle];
        let one_is_lost = chunk.config().members.iter().any(|m| self.unreachable_peers.contains(m));
        let takes_over = chunk
            .primary_state
            .as_ref()
            .is_some_and(|primary| !matches!(primary.phase, TakeoverPhase::Serving));
        let wait = match (one_is_lost, takes_over) {
            (true, _) => 0,
            (false, true) => ASK_AGAIN_MS,
            (false, false) => APPLY_TIMEOUT_MS,
        };
        self.timer(self.now + Span::from_ms(wait), Timer::Answers(handle));
    }

    /// Checks which replicas have not answered in time, and reports one of them to the masters, which decide
    /// whether to remove it.
    pub(crate) fn answers_are_late(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let (me, now) = (self.id, self.now);
        if !self.busy.contains(&handle) {
            return;
        }
        let Some(chunk) = self.chunks.get(&handle) else {
            return;
        };
        let Some(primary) = &chunk.primary_state else { return };
        let moved = |m: &StoreId| {
            primary.fetching.get(m).map_or(primary.progress, |(_, at)| primary.progress.max(*at))
        };
        let late_at = |m: &StoreId| {
            let (here, anywhere) = (moved(m), self.peer_progress.get(m).copied().unwrap_or_default());
            // A replica that makes progress with other chunks is only busy, and gets more time.
            let silent_at = here.max(anywhere) + Span::from_ms(APPLY_TIMEOUT_MS);
            silent_at.min(here + Span::from_ms(BUSY_TIMEOUT_MS))
        };
        let overdue = |m: &StoreId| now >= late_at(m) || self.unreachable_peers.contains(m);
        let last = chunk.state.last_point().1;
        let is_late = |m: &StoreId| match &primary.phase {
            TakeoverPhase::Serving => primary.acked.get(m).is_none_or(|s| *s < last),
            phase => phase.awaits(*m),
        };
        let others = || chunk.state.config.members.iter().copied().filter(|m| *m != me);
        let mut late: Vec<StoreId> = others().filter(|m| is_late(m) && overdue(m)).collect();
        let next = others().filter(is_late).map(|m| late_at(&m)).min().unwrap_or(late_at(&me));
        if late.is_empty() && now < next {
            let mut again = next;
            if !matches!(primary.phase, TakeoverPhase::Serving) {
                // The answer may be lost: the replica was restarted, or sent it to an old address of this
                // store.
                for member in others().filter(is_late).collect::<Vec<_>>() {
                    self.takeover_again(handle, member, out);
                }
                again = next.min(now + Span::from_ms(ASK_AGAIN_MS));
            }
            return self.timer(again, Timer::Answers(handle));
        }
        if !late.is_empty() && matches!(primary.phase, TakeoverPhase::Serving) {
            late.extend(self.without_a_sign(handle, &late, out));
        }
        let Some(primary) = self.chunks.get(&handle).and_then(|c| c.primary_state.as_ref()) else { return };
        // Report the late replicas in turn. A replica that hangs must not go unreported because another one
        // is only behind.
        let after = |m: &&StoreId| primary.last_suspect.is_some_and(|last| **m > last);
        let suspect = late.iter().filter(after).min().or(late.iter().min()).copied();
        if let Some(suspect) = suspect {
            self.report_suspect(handle, suspect, out);
        }
        self.timer(now + Span::from_ms(ASK_AGAIN_MS), Timer::Answers(handle));
    }

    /// Some replicas have not acknowledged a write. The others have nothing to acknowledge, so the primary
    /// cannot tell whether they are reachable. If its own messages are lost, it would report only the late
    /// replicas, and the masters would remove healthy ones. So it sends the last write to the others again,
    /// which they acknowledge again. Returns those that have not done so for too long.
    fn without_a_sign(&mut self, handle: ChunkHandle, late: &[StoreId], out: &mut Outbox) -> Vec<StoreId> {
        let (me, now) = (self.id, self.now);
        let Some(chunk) = self.chunks.get_mut(&handle) else { return vec![] };
        let Some(primary) = &mut chunk.primary_state else { return vec![] };
        let last = chunk.state.last_point().1;
        let (mut silent, mut ask) = (vec![], vec![]);
        for member in chunk.state.config.members.iter().filter(|m| **m != me && !late.contains(m)) {
            match primary.probed.get(member) {
                Some(since) if now >= *since + Span::from_ms(APPLY_TIMEOUT_MS) => silent.push(*member),
                Some(_) => {}
                None => {
                    primary.probed.insert(*member, now);
                    ask.push(*member);
                }
            }
        }
        for member in ask {
            self.send_applies(handle, Some(member), last, out);
        }
        silent
    }

    /// Reports a replica to the masters because it does not do its part. After a refusal of the masters,
    /// waits until `ask_again` is due.
    pub(crate) fn report_suspect(&mut self, handle: ChunkHandle, suspect: StoreId, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get_mut(&handle) else { return };
        let Some(primary) = &mut chunk.primary_state else { return };
        if self.timers.is_set(Timer::AskAgain(handle)) {
            return;
        }
        primary.last_suspect = Some(suspect);
        let epoch = chunk.config().epoch;
        self.query_masters(handle, QueryKind::Silent { epoch, suspect }, out);
    }

    pub(crate) fn ask_later(&mut self, handle: ChunkHandle) {
        self.timer(self.now + Span::from_ms(ASK_AGAIN_MS), Timer::AskAgain(handle));
    }

    /// Some time after a refusal of the masters: requests the seal again, or sends the replicas again what
    /// they have not acknowledged, and reports those that are still late.
    pub(crate) fn ask_again(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get(&handle) else {
            return;
        };
        let Some(primary) = &chunk.primary_state else { return };
        if !primary.sealing.is_empty() && chunk.state.tail.is_empty() {
            return self.ask_seal(handle, out);
        }
        // A replica that was reported may be back, and may have missed messages.
        for member in chunk.state.config.members.clone() {
            self.send_again(handle, member, out);
        }
        self.answers_are_late(handle, out);
    }

    /// Sends the records again to the replicas that had no space for them.
    pub(crate) fn send_again_to_full(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Some(primary) = self.chunks.get_mut(&handle).and_then(|c| c.primary_state.as_mut()) else {
            return;
        };
        for member in std::mem::take(&mut primary.no_room) {
            self.send_again(handle, member, out);
        }
    }

    /// Sends a replica again what it has not answered.
    fn send_again(&mut self, handle: ChunkHandle, member: StoreId, out: &mut Outbox) {
        let Some(primary) = self.chunks.get(&handle).and_then(|c| c.primary_state.as_ref()) else {
            return;
        };
        match (&primary.phase, primary.acked.get(&member).copied()) {
            _ if member == self.id => {}
            (TakeoverPhase::Serving, Some(acked)) => {
                self.send_applies(handle, Some(member), acked.next(), out)
            }
            (_, Some(_)) => self.takeover_again(handle, member, out),
            _ => {}
        }
    }

    /// A secondary refuses an `Apply`, a `NewEpoch` or an `Adopt`.
    pub(crate) fn on_apply_refused(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        epoch: common::Epoch,
        applied: Serial,
        code: Code,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        let ours = chunk.state.config.epoch;
        let Some(primary) =
            chunk.primary_state.as_mut().filter(|_| chunk.state.config.members.contains(&from))
        else {
            return;
        };
        match code {
            // The replica has lost a committed record. No write can fill this gap, and it reports itself.
            Code::Gap if applied < chunk.state.committed() => {}
            Code::Gap => self.send_applies(handle, Some(from), applied.next(), out),
            Code::StaleEpoch if epoch > ours => {
                // There is a newer epoch, perhaps with another primary. The clients must ask the masters for
                // it.
                chunk.confirmed = None;
                self.step_down(handle, &Refusal::new(Code::Reconfiguring, handle), out);
                self.query_masters(handle, QueryKind::Confirm, out);
            }
            Code::DiskFull | Code::DiskFailed => self.report_suspect(handle, from, out),
            Code::Busy if matches!(primary.phase, TakeoverPhase::Serving) => {
                // The replica works, but cannot take the record now. For example, its disk is still
                // allocating a segment.
                primary.no_room.insert(from);
                self.peer_progress.insert(from, self.now);
                self.timer(self.now + Span::from_ms(SEND_AGAIN_MS), Timer::SendAgain(handle));
            }
            _ => self.query_masters(handle, QueryKind::Takeover { epoch: ours }, out),
        }
    }

    /// This store is no longer the chunk's primary. Refuses all requests that wait for an answer of the
    /// primary.
    pub(crate) fn step_down(&mut self, handle: ChunkHandle, refusal: &Refusal, out: &mut Outbox) {
        self.busy.remove(&handle);
        let Some(primary) = self.chunks.get_mut(&handle).and_then(|c| c.primary_state.take()) else {
            return;
        };
        self.chunks.touch(handle);
        let forking = primary.forking.into_iter().flat_map(|forking| forking.into_asks());
        let sealing = primary.sealing.into_iter().chain(primary.truncations.into_asks());
        for (conn, request) in primary.replies.into_values().flatten().chain(sealing).chain(forking) {
            let msg = ClientChunkReply::Refused(refusal.clone());
            out.push(Output::Reply { conn, request, msg, data: vec![] });
        }
    }

    /// A store cannot be reached. Reports it at once for each chunk that may wait for it. The masters may
    /// refuse, since they do not know yet that its process has ended. So the store counts as late, and is
    /// reported again, until a message from it arrives.
    pub(crate) fn on_peer_unreachable(&mut self, peer: StoreId, out: &mut Outbox) {
        self.unreachable_peers.insert(peer);
        for (request, index, upstream) in self.staged.chain_lost(peer) {
            self.notify_upstream(request, index, upstream, Some(Code::ChainBroken), out);
        }
        for handle in self.busy.clone() {
            let chunk = &self.chunks[&handle];
            let epoch = chunk.state.config.epoch;
            if chunk.state.config.members.contains(&peer) {
                self.query_masters(handle, QueryKind::Silent { epoch, suspect: peer }, out);
                self.timer(self.now + Span::from_ms(ASK_AGAIN_MS), Timer::Answers(handle));
            }
        }
    }

    /// The connection to a store broke and was made again. Messages may be lost in both directions, so this
    /// sends them again, and repeats requests for data.
    pub(crate) fn peer_reset(&mut self, peer: StoreId, out: &mut Outbox) {
        self.unreachable_peers.remove(&peer);
        for (request, index, upstream) in self.staged.chain_lost(peer) {
            self.notify_upstream(request, index, upstream, Some(Code::ChainBroken), out);
        }
        for handle in self.busy.clone() {
            self.send_again(handle, peer, out);
        }
        self.fetch_anew(peer, out);
        // Acknowledgements to a primary on that store may be lost, too.
        let followed = |c: &crate::node::Replica| c.config().primary == peer && !c.state.tail.is_empty();
        let again = self.chunks.unwritten().filter(|handle| self.chunks.get(handle).is_some_and(followed));
        self.acks.extend(again);
    }

    // --- sealing and length --------------------------------------------------------------

    pub(crate) fn client_seal(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let Some(ask) = self.require_primary(ask, out) else {
            return;
        };
        let handle = handle_of(&ask.msg);
        let chunk = self.chunks.get_mut(&handle).expect("is primary");
        if let Some(length) = chunk.state.config.sealed {
            return reply(&ask, ClientChunkReply::Sealed { length }, out);
        }
        let primary = chunk.primary_state.as_mut().expect("is primary");
        if primary.joining.is_some() || primary.forking.is_some() {
            return self.park(handle, ask, out);
        }
        primary.sealing.push((ask.conn, ask.request));
        if chunk.state.tail.is_empty() {
            self.ask_seal(handle, out);
        }
    }

    /// The masters have answered another request about the chunk. Requests the seal if it had to wait for
    /// that.
    pub(crate) fn continue_seal(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get(&handle).filter(|chunk| chunk.state.tail.is_empty()) else {
            return;
        };
        if chunk.primary_state.as_ref().is_some_and(|primary| !primary.sealing.is_empty()) {
            self.ask_seal(handle, out);
        }
    }

    fn ask_seal(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let state = &self.chunks[&handle].state;
        let (epoch, length, serial) = (state.config.epoch, state.length as u64, state.committed());
        self.query_masters(handle, QueryKind::Seal { epoch, length, serial }, out);
    }

    /// The masters have sealed the chunk.
    pub(crate) fn sealed(&mut self, config: ChunkConfig, out: &mut Outbox) {
        let (handle, length) = (config.handle, config.sealed.expect("sealed"));
        self.set_config(ChunkConfig { wait_ms: 0, ..config }, OnDurable::None);
        let Some(primary) = &mut self.chunks.get_mut(&handle).expect("just set").primary_state else {
            return;
        };
        for (conn, request) in std::mem::take(&mut primary.sealing) {
            out.push(Output::Reply { conn, request, msg: ClientChunkReply::Sealed { length }, data: vec![] });
        }
    }
}
