//! Takeover: the start of a new epoch. The primary collects the uncommitted records of all replicas, adopts
//! the longest list, and brings all replicas to the same state.
//!
//! Each replica records the epoch durably before it reports its records. From then on it acknowledges nothing
//! of an older epoch, so no write can be acknowledged that the primary does not learn of. The longest list is
//! the one whose last record has the highest origin, and among these the highest sequence number. The epoch
//! that a replica has recorded does not count, since the replica may have no record of that epoch. Records
//! after the last common one are removed durably.

use crate::context::timers::Timer;
use crate::io::{Outbox, Output, QueryKind};
use crate::node::Node;
use crate::replica::primary::Primary;
use crate::store::OnDurable;
use crate::store::format::Record;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{LogPoint, Peer};
use common::wire::client_chunk::ClientChunkReply;
use common::{ChunkHandle, Code, Epoch, Mutant, Refusal, Serial, Span, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// While commits wait for a removed replica, the primary asks the masters this often whether they still must,
/// in milliseconds.
const FENCE_CHECK_MS: u64 = 100;

/// The uncommitted records of a replica, as it has reported them. `last` is its last record, committed or
/// not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TailReport {
    committed: Serial,
    tail: Vec<LogPoint>,
    last: LogPoint,
}

impl TailReport {
    /// The uncommitted record with this sequence number.
    fn point(&self, serial: Serial) -> Option<LogPoint> {
        let at = serial.0.checked_sub(self.committed.0 + 1)?;
        self.tail.get(at as usize).copied()
    }

    /// The last sequence number up to which both replicas have the same records. Those that either of them
    /// knows to be committed are the same on both, since a commit needs all replicas of the epoch.
    fn common(&self, other: &TailReport) -> Serial {
        let sure = self.committed.max(other.committed);
        let end = self.last.1.min(other.last.1);
        let mut serial = sure.min(end);
        while serial < end && self.point(serial.next()) == other.point(serial.next()) {
            serial = serial.next();
        }
        serial
    }
}

/// The steps of a takeover, as its primary sees them.
#[derive(Clone, Debug)]
pub(crate) enum TakeoverPhase {
    /// The replicas record the epoch durably and report their uncommitted records.
    Collecting { reports: BTreeMap<StoreId, TailReport>, durable_here: bool },
    /// Another replica has the longest list. The primary fetches the records that it lacks.
    Fetching { from: StoreId, reports: BTreeMap<StoreId, TailReport>, upto: Serial },
    /// These replicas must remove the records that are not in the adopted list.
    Aligning { awaiting: BTreeSet<StoreId> },
    /// The takeover is complete, and writes are admitted.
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

impl Node {
    /// The masters have made this store the primary of a new epoch.
    pub(crate) fn begin_takeover(&mut self, config: ChunkConfig, out: &mut Outbox) {
        let (handle, epoch) = (config.handle, config.epoch);
        let wait_ms = if Mutant::ForgetHold.on() { 0 } else { config.wait_ms };
        let hold_until = self.now + Span::from_ms(wait_ms);
        let session = self.in_session();
        let chunk = self.chunks.get_mut(&handle);
        let follows = chunk.as_ref().is_some_and(|c| c.config().epoch.next() == epoch);
        let before = chunk.and_then(|c| c.primary_state.take());
        self.set_config(ChunkConfig { wait_ms: 0, ..config.clone() }, OnDurable::Config(handle, epoch));
        let mut primary = Primary::new(&config.members, self.now, hold_until);
        // A truncation may have removed the chunk from its file, while a snapshot of which this store has not
        // heard still needs it. Perhaps only the previous primary knew of that, so ask the masters before the
        // next write. Only sealed chunks can be removed from a file and stay for a snapshot.
        let may_be_dropped = config.sealed.is_some() && !Mutant::TakenOverUnasked.on();
        primary.snapshot = (!may_be_dropped).then_some(0);
        if let Some(before) = before {
            let forking = before.forking.into_iter().flat_map(|forking| forking.into_asks());
            for (conn, request) in forking.chain(before.truncations.into_asks()) {
                let msg = ClientChunkReply::Refused(Refusal::new(Code::StaleEpoch, handle));
                out.push(Output::Reply { conn, request, msg, data: vec![] });
            }
            primary.replies = before.replies;
            primary.sealing = before.sealing;
            primary.snapshot = before.snapshot.filter(|_| follows || !may_be_dropped);
            primary.is_deleted = before.is_deleted;
            primary.safe_after = hold_until.max(before.safe_after);
        }
        primary.phase = TakeoverPhase::Collecting { reports: BTreeMap::new(), durable_here: false };
        let hold = primary.safe_after > self.now;
        let chunk = self.chunks.get_mut(&handle).expect("just set");
        chunk.confirmed = session;
        chunk.primary_state = Some(Box::new(primary));
        if hold {
            self.set_fence_timer(handle);
        }
        self.await_answers(handle);
        for to in config.members.iter().copied().filter(|m| *m != self.id) {
            let config = ChunkConfig { wait_ms: 0, ..config.clone() };
            out.push(Output::Peer { to, msg: Peer::NewEpoch { config }, data: vec![] });
        }
    }

    /// Sets the time at which the primary asks the masters again, or may commit.
    fn set_fence_timer(&mut self, handle: ChunkHandle) {
        let Some(primary) = self.chunks.get(&handle).and_then(|c| c.primary_state.as_ref()) else { return };
        let look = self.now + Span::from_ms(FENCE_CHECK_MS);
        self.timer(primary.safe_after.min(look), Timer::FenceWait(handle));
    }

    /// Commits if the time to wait for a removed replica is over. Otherwise asks the masters whether it has
    /// ended early: the replica may have confirmed its removal in the meantime.
    pub(crate) fn on_fence_timer(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let now = self.now;
        let Some(primary) = self.chunks.get(&handle).and_then(|c| c.primary_state.as_ref()) else { return };
        if now >= primary.safe_after {
            return self.try_commit(handle, out);
        }
        self.query_masters(handle, QueryKind::Confirm, out);
        self.set_fence_timer(handle);
    }

    /// The masters have reported for how long commits must still wait for a removed replica.
    pub(crate) fn on_fence_wait(&mut self, handle: ChunkHandle, wait_ms: u64, out: &mut Outbox) {
        let until = self.now + Span::from_ms(wait_ms);
        let Some(primary) = self.chunks.get_mut(&handle).and_then(|c| c.primary_state.as_mut()) else {
            return;
        };
        if until < primary.safe_after {
            primary.safe_after = until;
            self.set_fence_timer(handle);
            self.try_commit(handle, out);
        }
    }

    /// Repeats the current step of a takeover for a replica that may have missed a message.
    pub(crate) fn takeover_again(&mut self, handle: ChunkHandle, peer: StoreId, out: &mut Outbox) {
        let chunk = &self.chunks[&handle];
        let primary = chunk.primary_state.as_ref().expect("in a takeover");
        let config = chunk.config().clone();
        let (epoch, committed) = (config.epoch, chunk.state.committed());
        match &primary.phase {
            phase if !phase.awaits(peer) => {}
            TakeoverPhase::Collecting { .. } => {
                out.push(Output::Peer { to: peer, msg: Peer::NewEpoch { config }, data: vec![] })
            }
            TakeoverPhase::Fetching { .. } if chunk.incoming.fetch.is_some() => self.fetch_again(handle, out),
            TakeoverPhase::Fetching { from, .. } => {
                let (from, serial) = (*from, chunk.state.last_point().1.next());
                self.start_fetch(handle, from, serial, out);
            }
            TakeoverPhase::Aligning { .. } => {
                let keep = primary.acked[&peer];
                let msg = Peer::Adopt { handle, epoch, keep, committed: committed.min(keep) };
                out.push(Output::Peer { to: peer, msg, data: vec![] });
            }
            TakeoverPhase::Serving => {}
        }
    }

    /// The primary announces a new epoch. This store records it durably, and `config_durable` answers.
    pub(crate) fn on_new_epoch(&mut self, from: StoreId, config: ChunkConfig, out: &mut Outbox) {
        let (handle, epoch) = (config.handle, config.epoch);
        let refuse = |code, known, out: &mut Outbox| {
            let msg = Peer::ApplyRefused { handle, epoch: known, applied: Serial(0), code };
            out.push(Output::Peer { to: from, msg, data: vec![] });
        };
        if config.invalid().is_some() || config.primary != from || !config.members.contains(&self.id) {
            return refuse(Code::BadArgument, Epoch(0), out);
        }
        let tombstone = self.tombstones.of(handle);
        let known = self.chunks.get(&handle).map_or(Epoch(0), |c| c.config().epoch);
        if epoch < tombstone || epoch < known {
            return refuse(Code::StaleEpoch, tombstone.max(known), out);
        }
        let primary = self.chunks.get(&handle).and_then(|chunk| chunk.primary_state.as_ref());
        if primary.is_some_and(|primary| primary.is_deleted) && config.sealed.is_none() {
            // This store may have promised a client that no further write is acknowledged. The new primary gets no
            // answer, turns to the masters, and learns there that the chunk is deleted. That of a sealed chunk asks
            // them anyway, and must be able to take over, since a snapshot may still need the chunk.
            return;
        }
        let ticket = OnDurable::Config(handle, epoch);
        let config = ChunkConfig { wait_ms: 0, ..config };
        if known.number() == 0 && self.tombstones.may_be_forgotten(handle) {
            // The primary repeats its message until it gets an answer.
            return self.ask_before_making(handle, out);
        }
        if known.number() == 0 {
            self.create(config, ticket);
        } else if epoch > known {
            self.step_down(handle, &Refusal::new(Code::Reconfiguring, handle), out);
            self.fail_reads(handle, Code::Reconfiguring, out);
            self.set_config(config, ticket);
            if Mutant::TailBeforeDurable.on() {
                self.config_durable(handle, epoch, out);
            }
        } else {
            // The primary has repeated its message, and the first record may not be durable yet. Write
            // another one, since the answer must wait until the epoch is durable.
            self.store.record(&Record::Config(config), ticket);
        }
        self.forget_applies(handle);
    }

    /// The records of this store, as other replicas report theirs.
    fn report(&self, handle: ChunkHandle) -> TailReport {
        let state = &self.chunks[&handle].state;
        let point = |r: &crate::store::state::TailRecord| (r.op.origin, r.op.serial);
        TailReport {
            committed: state.committed(),
            tail: state.tail.iter().map(point).collect(),
            last: state.last_point(),
        }
    }

    /// A configuration is durable on this store, and with it all earlier records of the log. So the primary
    /// can continue its takeover, and a secondary can report its uncommitted records.
    pub(crate) fn config_durable(&mut self, handle: ChunkHandle, epoch: Epoch, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        if chunk.config().epoch != epoch {
            return;
        }
        if let Some(primary) = &mut chunk.primary_state {
            if let TakeoverPhase::Collecting { durable_here, .. } = &mut primary.phase {
                *durable_here = true;
                self.collected(handle, out);
            }
            return;
        }
        let to = chunk.config().primary;
        let TailReport { committed, tail, last } = self.report(handle);
        out.push(Output::Peer { to, msg: Peer::Tail { handle, epoch, committed, tail, last }, data: vec![] });
    }

    /// A replica has recorded the epoch durably, and reports its uncommitted records.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(crate) fn on_tail(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        committed: Serial,
        tail: Vec<LogPoint>,
        last: LogPoint,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        if chunk.state.config.epoch != epoch || !chunk.state.config.members.contains(&from) {
            return;
        }
        let Some(primary) = &mut chunk.primary_state else { return };
        if primary.joining.is_some_and(|joining| joining.asked) && !Mutant::GoOnAfterAsked.on() {
            // The joining replica has the records of this store, so they must not change until the masters
            // have answered. The takeover requests this report again.
            return;
        }
        if let TakeoverPhase::Collecting { reports, .. } = &mut primary.phase {
            reports.insert(from, TailReport { committed, tail, last });
            self.collected(handle, out);
        }
    }

    /// Adopts the longest list of records when all replicas have reported theirs.
    fn collected(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let own = self.report(handle);
        let me = self.id;
        let chunk = self.chunks.get_mut(&handle).expect("in a takeover");
        let others = chunk.state.config.members.len() - 1;
        let primary = chunk.primary_state.as_mut().expect("in a takeover");
        let TakeoverPhase::Collecting { reports, durable_here } = &mut primary.phase else {
            return;
        };
        let committed = reports.values().map(|r| r.committed).max().unwrap_or_default();
        if committed > own.last.1 {
            // This store has lost a record, and the others have it no longer as one that can be fetched. So
            // the takeover cannot end, and another replica must become the primary.
            return self.found_incomplete(handle);
        }
        if !*durable_here || reports.len() < others {
            return;
        }
        primary.progress = self.now;
        let reports = std::mem::take(reports);
        let best = reports.iter().max_by_key(|(_, r)| r.last).filter(|(_, r)| r.last > own.last);
        match best.map(|(id, r)| (*id, r.clone())) {
            None => {
                self.advance(handle, committed);
                self.align(handle, reports, out);
            }
            Some((from, theirs)) => {
                let keep = own.common(&theirs);
                primary.phase = TakeoverPhase::Fetching { from, reports, upto: theirs.last.1 };
                self.advance(handle, committed.min(keep));
                self.truncate_tail(handle, keep, OnDurable::None);
                self.chunks
                    .get_mut(&handle)
                    .expect("it is here")
                    .primary_state
                    .as_mut()
                    .expect("is primary")
                    .acked
                    .insert(me, keep);
                self.takeover_progress(handle, out);
            }
        }
    }

    /// Fetches the next record of the adopted list. When all are durable on this store, the takeover
    /// continues.
    pub(crate) fn takeover_progress(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        let last = chunk.state.last_point().1;
        let durable = chunk.durable;
        let Some(primary) = &mut chunk.primary_state else { return };
        let TakeoverPhase::Fetching { from, reports, upto } = &mut primary.phase else {
            return;
        };
        primary.progress = self.now;
        if last < *upto {
            let from = *from;
            if chunk.incoming.fetch.is_none() {
                self.start_fetch(handle, from, last.next(), out);
            }
        } else if durable >= *upto {
            let reports = std::mem::take(reports);
            let committed = reports.values().map(|r| r.committed).max().unwrap_or_default();
            self.advance(handle, committed);
            self.align(handle, reports, out);
        }
    }

    /// Makes each replica remove the records that are not in the adopted list.
    fn align(&mut self, handle: ChunkHandle, reports: BTreeMap<StoreId, TailReport>, out: &mut Outbox) {
        let adopted = self.report(handle);
        let me = self.id;
        let chunk = self.chunks.get_mut(&handle).expect("in a takeover");
        let (epoch, committed, durable) = (chunk.config().epoch, adopted.committed, chunk.durable);
        let primary = chunk.primary_state.as_mut().expect("in a takeover");
        primary.acked.insert(me, durable);
        let mut awaiting = BTreeSet::new();
        for (member, report) in &reports {
            let keep = adopted.common(report);
            primary.acked.insert(*member, keep);
            if report.last.1 > keep {
                awaiting.insert(*member);
                let msg = Peer::Adopt { handle, epoch, keep, committed: committed.min(keep) };
                out.push(Output::Peer { to: *member, msg, data: vec![] });
            }
        }
        primary.progress = self.now;
        primary.phase = TakeoverPhase::Aligning { awaiting };
        self.aligned(handle, out);
    }

    /// When no replica has other records any more, the takeover is complete. The primary sends the replicas
    /// the records that they lack, and admits writes.
    fn aligned(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let me = self.id;
        let chunk = self.chunks.get_mut(&handle).expect("in a takeover");
        let primary = chunk.primary_state.as_mut().expect("in a takeover");
        if !matches!(&primary.phase, TakeoverPhase::Aligning { awaiting } if awaiting.is_empty()) {
            return;
        }
        primary.phase = TakeoverPhase::Serving;
        primary.progress = self.now;
        primary.recovered_upto = chunk.state.last_point().1;
        let behind: Vec<(StoreId, Serial)> =
            primary.acked.iter().map(|(m, s)| (*m, *s)).filter(|(m, _)| *m != me).collect();
        // No commit will answer writes that are not among the adopted records. Their clients must send them
        // again.
        let tail: BTreeSet<_> = chunk.state.tail.iter().map(|r| r.op.request).collect();
        let lost: Vec<_> = primary.replies.keys().filter(|r| !tail.contains(r)).copied().collect();
        for request in lost {
            for (conn, id) in primary.replies.remove(&request).unwrap_or_default() {
                let refusal = Refusal::new(Code::Reconfiguring, handle);
                let msg = common::wire::client_chunk::ClientChunkReply::Refused(refusal);
                out.push(Output::Reply { conn, request: id, msg, data: vec![] });
            }
        }
        for (member, acked) in behind {
            self.send_applies(handle, Some(member), acked.next(), out);
        }
        self.try_commit(handle, out);
        self.resume(handle);
    }

    /// Removes the uncommitted records after `keep` durably. Their blocks become free after that.
    fn truncate_tail(&mut self, handle: ChunkHandle, keep: Serial, ticket: OnDurable) {
        let state = self.chunks.state_mut(&handle).expect("the chunk is here");
        let keep = keep.max(state.committed());
        let blocks = state.truncate_tail(keep);
        let chunk = self.chunks.get_mut(&handle).expect("the chunk is here");
        chunk.durable = chunk.durable.min(keep);
        self.store.record(&Record::TruncateTail { handle, keep }, ticket);
        if !blocks.is_empty() {
            let serial = self.chunks[&handle].state.committed();
            self.store.record(&Record::Committed { handle, serial }, OnDurable::Free(blocks));
        }
    }

    /// The primary makes this replica remove its records after `keep`.
    pub(crate) fn on_adopt(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        keep: Serial,
        committed: Serial,
        _out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        if chunk.config().epoch != epoch || chunk.config().primary != from {
            return;
        }
        self.forget_applies(handle);
        self.advance(handle, committed);
        self.truncate_tail(handle, keep, OnDurable::TailTruncated(handle, epoch));
    }

    /// The removal is durable, so this replica confirms it.
    pub(crate) fn on_tail_truncated(&mut self, handle: ChunkHandle, epoch: Epoch, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get(&handle) else {
            return;
        };
        if chunk.config().epoch == epoch && chunk.primary_state.is_none() {
            let to = chunk.config().primary;
            out.push(Output::Peer { to, msg: Peer::Adopted { handle, epoch }, data: vec![] });
        }
    }

    /// A replica has durably removed the records that are not in the adopted list.
    pub(crate) fn on_adopted(&mut self, from: StoreId, handle: ChunkHandle, epoch: Epoch, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        if chunk.state.config.epoch != epoch {
            return;
        }
        let Some(primary) = &mut chunk.primary_state else { return };
        if let TakeoverPhase::Aligning { awaiting } = &mut primary.phase {
            awaiting.remove(&from);
            self.aligned(handle, out);
        }
    }
}
