//! The secondary of a chunk. It adds the primary's writes to its log in the order of their sequence numbers,
//! and acknowledges them when they are durable. If it lacks the data of a write, it fetches it from the
//! primary. This module also receives all messages of other stores.

use crate::context::staging::Upstream;
use crate::io::{Outbox, Output};
use crate::node::Node;
use crate::store::alloc::Blocks;
use crate::store::format::{Inline, Record, RecordPlace, Run};
use crate::store::{OnDurable, OnWritten, SpaceClass};
use bytes::Bytes;
use common::limits::{BLOCK_BYTES, CHUNK_WINDOW, INLINE_BYTES_MAX, PIECE_BYTES_MAX};
use common::wire::chunk_chunk::{ASK_LAST_RECORD, Origin, Peer, WriteOp};
use common::wire::{ChunkConfig, Piece};
use common::{ChunkHandle, Code, Epoch, Mutant, RequestId, Serial, Span, StoreId, Time};
use std::collections::VecDeque;

/// A fetch repeats its request if no data has come for this time, in milliseconds, since a message may be
/// lost. Each further attempt waits twice as long, because more requests would add to the load of a busy
/// link.
const FETCH_AGAIN_MS: u64 = 500;
/// The time is doubled at most this many times.
const FETCH_DOUBLED_MAX: u32 = 4;

/// A write from the primary that waits for an earlier one, or for its own data.
#[derive(Clone, Debug)]
pub(crate) struct QueuedApply {
    op: WriteOp,
    from: StoreId,
    inline: Option<(Piece, Bytes)>,
}

/// A record whose data is being fetched from another replica, one fragment of 256 KiB at a time.
#[derive(Clone, Debug)]
pub(crate) struct Fetch {
    pub from: StoreId,
    pub serial: Serial,
    index: u16,
    op: Option<WriteOp>,
    blocks: Option<Blocks>,
    /// A fragment is being written into the blocks.
    writing: bool,
    crcs: Vec<u32>,
    /// When the current fragment was last requested, and how often without a response.
    asked: Time,
    in_vain: u32,
}

/// Writes from the primary that are not in the log yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct IncomingRecords {
    pub queue: VecDeque<QueuedApply>,
    pub fetch: Option<Box<Fetch>>,
}

impl Node {
    /// Handles a message of another store.
    pub(crate) fn peer(&mut self, from: StoreId, msg: Peer, data: Bytes, out: &mut Outbox) {
        let has_failed = self.store.failed().is_some();
        if has_failed || self.is_self_fenced {
            let refused = self.refuse_while_self_fenced(from, &msg, out);
            if refused || has_failed {
                return;
            }
        }
        match msg {
            Peer::Forward { request, handle, index, total, chain, piece } => {
                self.push(request, handle, (index, total), chain, piece, data, Upstream::Store(from), out)
            }
            Peer::PieceStaged { request, index, refused } => {
                self.on_piece_staged(from, request, index, refused, out)
            }
            Peer::Apply { handle, epoch, op, after, inline, committed, create } => {
                let inline = inline.map(|piece| (piece, data));
                let apply = QueuedApply { op, from, inline };
                self.on_apply(handle, epoch, apply, after, committed, create, out)
            }
            Peer::Applied { handle, epoch, serial } => self.on_applied(from, handle, epoch, serial, out),
            Peer::ApplyRefused { handle, epoch, applied, code } => {
                self.on_apply_refused(from, handle, epoch, applied, code, out)
            }
            Peer::Commit { handle, epoch, committed, nonce } => {
                self.on_commit(from, handle, epoch, committed, nonce, out)
            }
            Peer::AskCommit { handle, epoch: ASK_LAST_RECORD, nonce } => {
                self.tell_last_record(from, handle, nonce, out)
            }
            Peer::LastRecord { handle, nonce, last } => self.on_last_record(from, (handle, nonce), last),
            Peer::AskCommit { handle, epoch, nonce } => self.on_ask_commit(from, handle, epoch, nonce, out),
            Peer::NewEpoch { config } => self.on_new_epoch(from, config, out),
            Peer::Tail { handle, epoch, committed, tail, last } => {
                self.on_tail(from, handle, epoch, committed, tail, last, out)
            }
            Peer::Adopt { handle, epoch, keep, committed } => {
                self.on_adopt(from, handle, epoch, keep, committed, out)
            }
            Peer::Adopted { handle, epoch } => self.on_adopted(from, handle, epoch, out),
            Peer::Copy { copy, nonce, since, from: at, is_last_round: halt } => {
                self.on_copy((from, copy, nonce), since, at, halt, out)
            }
            Peer::CopyData { copy, nonce, piece, committed, length } => {
                self.on_copy_data((from, copy, nonce), piece, committed, length, data, out)
            }
            Peer::CopyAnswers { copy, nonce, after } => self.on_copy_answers((from, copy, nonce), after, out),
            Peer::CopiedAnswers { copy, nonce, answers, more } => {
                self.on_copied_answers((from, copy, nonce), answers, more, out)
            }
            Peer::Copied { copy, point } => self.on_copied(from, copy, point, out),
            Peer::CopyRefused { copy, code: _ } => self.on_copy_refused(from, copy),
            Peer::Fork { handle, epoch, point, config } => {
                self.on_fork(from, handle, epoch, point, config, out)
            }
            Peer::Forked { handle, epoch, to } => self.on_forked(from, handle, epoch, to, out),
            Peer::Fetch { handle, epoch, serial, index } => {
                self.on_fetch(from, handle, epoch, serial, index, out)
            }
            Peer::Fetched { handle, epoch, op, index, piece } => {
                self.on_fetched(from, handle, epoch, op, index, piece, data, out)
            }
        }
    }

    /// The next store of the chain has a fragment, together with all later ones, or refuses it.
    fn on_piece_staged(
        &mut self,
        from: StoreId,
        request: RequestId,
        index: u16,
        refused: Option<Code>,
        out: &mut Outbox,
    ) {
        let Some(piece) = self.staged.get_mut(request, index) else {
            return;
        };
        if piece.awaits != Some(from) {
            return;
        }
        piece.awaits = None;
        match refused {
            None => self.piece_progress(request, index, out),
            Some(code) => {
                if let Some(upstream) = piece.upstream.take() {
                    self.notify_upstream(request, index, upstream, Some(code), out);
                }
            }
        }
    }

    /// All fragments of a write are on disk. The chunk whose `Write` or `Apply` waits for them continues.
    pub(crate) fn pieces_complete(&mut self, request: RequestId, out: &mut Outbox) {
        if let Some(handle) = self.staged.wanted_by(request) {
            self.resume(handle);
            self.append_queued(handle, out);
        }
    }

    /// Refuses a message of a primary. The response names the epoch and the last record of this store.
    pub(crate) fn refuse_apply(&self, to: StoreId, handle: ChunkHandle, code: Code, out: &mut Outbox) {
        let chunk = self.chunks.get(&handle);
        let applied = chunk.map_or(Serial(0), |c| c.state.last_point().1);
        let known = chunk.map_or(Epoch(0), |c| c.config().epoch);
        let epoch = known.max(self.tombstones.of(handle));
        out.push(Output::Peer { to, msg: Peer::ApplyRefused { handle, epoch, applied, code }, data: vec![] });
    }

    /// The primary sends a write.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    fn on_apply(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        apply: QueuedApply,
        after: Origin,
        committed: Serial,
        create: Option<ChunkConfig>,
        out: &mut Outbox,
    ) {
        let from = apply.from;
        if epoch < self.tombstones.of(handle) {
            return self.refuse_apply(from, handle, Code::StaleEpoch, out);
        }
        let exists = self.chunks.get(&handle).is_some_and(|c| c.config().epoch.number() > 0);
        if !exists {
            let good = |c: &ChunkConfig| {
                c.invalid().is_none()
                    && c.handle == handle
                    && c.epoch == epoch
                    && c.epoch.number() == 1
                    && c.primary == from
                    && c.members.contains(&self.id)
            };
            match create.filter(good) {
                Some(_) if self.tombstones.may_be_forgotten(handle) => {
                    self.ask_before_making(handle, out);
                    // `Busy` makes the primary wait. Without a lease this store gets no answer from the
                    // masters, so the primary must not wait for it.
                    let code = if self.in_session().is_some() { Code::Busy } else { Code::NoSuchChunk };
                    return self.refuse_apply(from, handle, code, out);
                }
                Some(config) => self.create(ChunkConfig { wait_ms: 0, ..config }, OnDurable::None),
                None => return self.refuse_apply(from, handle, Code::NoSuchChunk, out),
            }
        }
        let config = self.chunks[&handle].config();
        if epoch < config.epoch || (epoch == config.epoch && config.primary != from) {
            return self.refuse_apply(from, handle, Code::StaleEpoch, out);
        }
        if epoch > config.epoch {
            return self.refuse_apply(from, handle, Code::UnknownEpoch, out);
        }
        // As in Raft, each record names the one before it, and a store with a different one refuses.
        // Otherwise two replicas with different records could acknowledge all later ones, and the
        // difference would stay undetected.
        let chunk = &self.chunks[&handle];
        let newest = |a: &QueuedApply| (a.op.origin, a.op.serial);
        let before = chunk.incoming.queue.back().map_or(chunk.state.last_point(), newest);
        let follows = after == before.0 || Mutant::LedAsNew.on();
        if apply.op.serial.0 == before.1.0 + 1 && !follows {
            return self.refuse_apply(from, handle, Code::Reconfiguring, out);
        }
        self.advance(handle, committed);
        let chunk = self.chunks.get_mut(&handle).expect("it exists");
        let last = chunk.state.last_point().1;
        let serial = apply.op.serial;
        if serial <= last {
            let same = |r: &crate::store::state::TailRecord| {
                r.op.origin == apply.op.origin && r.op.request == apply.op.request
            };
            if serial > chunk.state.committed() && !chunk.state.tail_record(serial).is_some_and(same) {
                return self.refuse_apply(from, handle, Code::Reconfiguring, out);
            }
            self.acks.insert(handle);
            return;
        }
        let expected = last.0 + 1 + chunk.incoming.queue.len() as u64;
        if serial.0 < expected {
            // The primary has sent a queued write again. If its data is being fetched, the request may be
            // lost. If the data or the space for it was missing, it may be available now.
            match chunk.incoming.fetch {
                Some(_) => self.fetch_again(handle, out),
                None => self.append_queued(handle, out),
            }
            return;
        }
        if serial.0 > expected {
            return self.refuse_apply(from, handle, Code::Gap, out);
        }
        if chunk.incoming.queue.len() >= CHUNK_WINDOW {
            return self.refuse_apply(from, handle, Code::Busy, out);
        }
        // Inline data needs space only when a checkpoint writes it back from the log. If there is none now,
        // the write must be refused now.
        if let Some(code) =
            self.store.has_room(apply.op.len, SpaceClass::Reserved).err().filter(|_| apply.inline.is_some())
        {
            return self.refuse_apply(from, handle, code, out);
        }
        chunk.incoming.queue.push_back(apply);
        self.append_queued(handle, out);
    }

    /// Adds the queued writes to the log in order, up to the first one whose data is missing.
    pub(crate) fn append_queued(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        loop {
            let Some(chunk) = self.chunks.get_mut(&handle) else {
                return;
            };
            let Some(front) = chunk.incoming.queue.front() else {
                return;
            };
            let request = front.op.request;
            let place = match &front.inline {
                Some((piece, data)) => {
                    RecordPlace::Inline { data: Inline(data.clone()), crcs: piece.crcs.clone() }
                }
                None if chunk.incoming.fetch.is_some() => return,
                None if self.staged.complete(request) == Some(front.op.len) => self.staged.claim(request),
                None if self.staged.want(request, front.op.len, handle) => return,
                None => {
                    let (from, serial) = (front.from, front.op.serial);
                    return self.start_fetch(handle, from, serial, out);
                }
            };
            let op = chunk.incoming.queue.pop_front().expect("there is a front").op;
            self.append(handle, op, place);
        }
    }

    /// Fetches a record from a store that has it among its uncommitted ones.
    pub(crate) fn start_fetch(
        &mut self,
        handle: ChunkHandle,
        from: StoreId,
        serial: Serial,
        out: &mut Outbox,
    ) {
        self.end_fetch(handle);
        let chunk = self.chunks.get_mut(&handle).expect("the chunk is here");
        let (op, blocks, crcs, asked) = (None, None, vec![], self.now);
        let fetch = Fetch { from, serial, index: 0, op, blocks, writing: false, crcs, asked, in_vain: 0 };
        chunk.incoming.fetch = Some(Box::new(fetch));
        self.fetching.insert(handle);
        self.ask_fetch(handle, out);
    }

    /// Requests the current fragment of a fetch, unless it is here and being written.
    fn ask_fetch(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let now = self.now;
        let Some(chunk) = self.chunks.get_mut(&handle) else { return };
        let epoch = chunk.config().epoch;
        let Some(fetch) = chunk.incoming.fetch.as_mut().filter(|f| !f.writing) else { return };
        fetch.asked = now;
        let msg = Peer::Fetch { handle, epoch, serial: fetch.serial, index: fetch.index };
        out.push(Output::Peer { to: fetch.from, msg, data: vec![] });
    }

    /// Repeats the request of a fetch if nothing has come for too long.
    pub(crate) fn fetch_again(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let now = self.now;
        let quiet = |f: &&mut Box<Fetch>| now >= f.asked + Span::from_ms(FETCH_AGAIN_MS << f.in_vain);
        let fetch = self.chunks.get_mut(&handle).and_then(|c| c.incoming.fetch.as_mut());
        if let Some(fetch) = fetch.filter(quiet) {
            fetch.in_vain = (fetch.in_vain + 1).min(FETCH_DOUBLED_MAX);
            self.ask_fetch(handle, out);
        }
    }

    /// The connection to a store broke and was made again. Repeats all requests for data of records, since
    /// they or their responses may be lost.
    pub(crate) fn fetch_anew(&mut self, from: StoreId, out: &mut Outbox) {
        let fetched = |c: &crate::node::Replica| c.incoming.fetch.as_ref().is_some_and(|f| f.from == from);
        let again = self.fetching.iter().copied();
        let again: Vec<_> = again.filter(|handle| self.chunks.get(handle).is_some_and(fetched)).collect();
        for handle in again {
            self.ask_fetch(handle, out);
        }
    }

    /// A fragment of a record has arrived. It is `None` if the other store could not read it.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    fn on_fetched(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        op: WriteOp,
        index: u16,
        piece: Option<Piece>,
        data: Bytes,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get_mut(&handle) else {
            return;
        };
        if chunk.state.config.epoch != epoch {
            return;
        }
        let Some(fetch) = &mut chunk.incoming.fetch else {
            return;
        };
        if fetch.from != from || fetch.serial != op.serial || fetch.index != index || fetch.writing {
            return;
        }
        if fetch.op.as_ref().is_some_and(|first| *first != op) {
            return;
        }
        let expected = crate::context::staging::piece_len(op.len, index);
        let Some(piece) = piece.filter(|p| Some(p.len) == expected && p.len as usize == data.len()) else {
            // The other store cannot read the data now. End the fetch. `Gap` makes a primary send the write
            // again.
            self.end_fetch(handle);
            return self.refuse_apply(from, handle, Code::Gap, out);
        };
        if index == 0 && op.len as usize <= INLINE_BYTES_MAX {
            let place = RecordPlace::Inline { data: Inline(data), crcs: piece.crcs };
            return self.fetch_complete(handle, op, place, out);
        }
        if fetch.blocks.is_none() {
            match self.store.take(op.len, SpaceClass::Reserved) {
                Ok(blocks) => fetch.blocks = Some(blocks),
                Err(code) => {
                    self.end_fetch(handle);
                    return self.refuse_apply(from, handle, code, out);
                }
            }
        }
        let all = fetch.blocks.expect("just taken");
        fetch.crcs.extend(piece.crcs);
        let serial = op.serial;
        fetch.op = Some(op);
        let first = index as u32 * (PIECE_BYTES_MAX / BLOCK_BYTES) as u32;
        let count = (data.len() as u32).div_ceil(BLOCK_BYTES as u32);
        let at = Blocks { segment: all.segment, block: all.block + first, count };
        fetch.writing = true;
        self.store.write_piece(at, data, OnWritten::Fetched(handle, serial, index, all), out);
    }

    /// A fetched fragment is on disk. Requests the next one, or completes the record.
    pub(crate) fn fetched_written(
        &mut self,
        handle: ChunkHandle,
        (serial, index, blocks): (Serial, u16, Blocks),
        out: &mut Outbox,
    ) {
        let chunk = self.chunks.get_mut(&handle);
        let stands = |f: &&mut Box<Fetch>| (f.serial, f.index, f.blocks) == (serial, index, Some(blocks));
        let fetch = chunk.and_then(|c| c.incoming.fetch.as_mut()).filter(stands);
        let Some((fetch, op)) = fetch.and_then(|f| f.op.clone().map(|op| (f, op))) else {
            // The fetch has ended while the data was being written.
            return self.store.free(vec![blocks]);
        };
        fetch.writing = false;
        if (index as u64 + 1) * (PIECE_BYTES_MAX as u64) < op.len as u64 {
            (fetch.index, fetch.in_vain) = (fetch.index + 1, 0);
            return self.ask_fetch(handle, out);
        }
        let crcs = std::mem::take(&mut fetch.crcs);
        let run = Run { segment: blocks.segment, block: blocks.block, len: op.len, crcs };
        self.fetch_complete(handle, op, RecordPlace::Runs(vec![run]), out);
    }

    /// All data of a fetched record is here. Adds the record to the log if it is still the next one.
    fn fetch_complete(&mut self, handle: ChunkHandle, op: WriteOp, place: RecordPlace, out: &mut Outbox) {
        let chunk = self.chunks.get_mut(&handle).expect("the caller found it");
        chunk.incoming.fetch = None;
        self.fetching.remove(&handle);
        if op.serial != chunk.state.last_point().1.next() {
            let blocks = crate::store::state::blocks_of(&place);
            return self.store.free(blocks);
        }
        if chunk.incoming.queue.front().is_some_and(|f| f.op.serial == op.serial) {
            chunk.incoming.queue.pop_front();
        }
        self.append(handle, op, place);
        self.append_queued(handle, out);
        self.takeover_progress(handle, out);
    }

    /// Ends a fetch. If its blocks are being written, they become free when that is done.
    fn end_fetch(&mut self, handle: ChunkHandle) {
        self.fetching.remove(&handle);
        let fetch = self.chunks.get_mut(&handle).and_then(|c| c.incoming.fetch.take());
        if let Some(blocks) = fetch.filter(|f| !f.writing).and_then(|f| f.blocks) {
            self.store.free(vec![blocks]);
        }
    }

    /// Drops the writes of a primary that are not in the log yet.
    pub(crate) fn forget_applies(&mut self, handle: ChunkHandle) {
        self.end_fetch(handle);
        if let Some(chunk) = self.chunks.get_mut(&handle) {
            chunk.incoming = IncomingRecords::default();
        }
    }

    /// Acknowledges durable writes to their primaries. A chunk needs only one message for each step of the
    /// node, however many writes have become durable.
    pub(crate) fn send_acks(&mut self, out: &mut Outbox) {
        for handle in std::mem::take(&mut self.acks) {
            let Some(chunk) = self.chunks.get(&handle) else {
                continue;
            };
            let ChunkConfig { epoch, primary, .. } = *chunk.config();
            if primary != self.id && !chunk.state.removed {
                let msg = Peer::Applied { handle, epoch, serial: chunk.durable };
                out.push(Output::Peer { to: primary, msg, data: vec![] });
            }
        }
    }

    /// The primary has sent its commit point, in response to a request if `nonce` is not 0.
    fn on_commit(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        committed: Serial,
        nonce: u64,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get(&handle) else {
            return;
        };
        if chunk.config().epoch != epoch || chunk.config().primary != from {
            return;
        }
        self.advance(handle, committed);
        let chunk = self.chunks.get_mut(&handle).expect("it was here");
        let now_committed = chunk.state.committed();
        chunk.rest();
        if chunk.state.tail.is_empty() && chunk.logged_commit < now_committed {
            // After a restart, the store then knows that all its records are committed, and can serve reads
            // without a request to the primary.
            chunk.logged_commit = now_committed;
            let record = Record::Committed { handle, serial: now_committed };
            self.store.record_later(&record, OnDurable::None, self.now);
        }
        if nonce > 0 {
            self.resume_reads(handle, nonce, out);
        }
    }

    /// Another replica requests the commit point. This starts the takeover if it is still due.
    fn on_ask_commit(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        nonce: u64,
        out: &mut Outbox,
    ) {
        let Some(chunk) = self.chunks.get(&handle) else {
            return;
        };
        if chunk.config().epoch < epoch {
            // The other replica knows a later epoch, in which this store may be the primary.
            return self.query_masters(handle, crate::io::QueryKind::Confirm, out);
        }
        if chunk.config().epoch != epoch || chunk.config().primary != self.id {
            return;
        }
        match &chunk.primary_state {
            Some(_) if chunk.is_authoritative() => {
                let committed = chunk.state.committed();
                let msg = Peer::Commit { handle, epoch, committed, nonce };
                out.push(Output::Peer { to: from, msg, data: vec![] });
            }
            // The commit point is not certain yet. The secondary refuses its reads after a while, and the
            // clients try again.
            Some(_) => {}
            None => self.query_masters(handle, crate::io::QueryKind::Takeover { epoch }, out),
        }
    }
}
