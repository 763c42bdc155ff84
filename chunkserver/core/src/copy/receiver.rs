//! A joining replica copies its chunk from the primary in rounds: first everything that it lacks, then what
//! was written during the round before, until little is left. For the last round the primary pauses writes,
//! so the copy cannot miss any. One log record makes the copy durable. Only then does the primary ask the
//! masters for an epoch with the new replica.
//!
//! Before that record nothing refers to the copied extents, so a crash only frees them. An old copy on this
//! store is the start of the new one, and stays until the record replaces it.

use crate::context::timers::Timer;
use crate::copy::sender::CopyRequestId;
use crate::io::{Outbox, Output};
use crate::node::{Node, Replica};
use crate::store::alloc::Blocks;
use crate::store::format::{Record, RecordPlace, Run};
use crate::store::state::ChunkState;
use crate::store::{OnDurable, OnWritten, SpaceClass};
use bytes::Bytes;
use common::limits::{BLOCK_BYTES, COPIES_TO_STORE_MAX, LOG_BATCH_BYTES_MAX};
use common::wire::chunk_chunk::{Answers, COPY_ANSWERS_MANY, CopyId, LogPoint, Peer};
use common::wire::chunk_master::{RepairInstruction, ReplicaRemoval};
use common::wire::{ChunkConfig, Piece};
use common::{ChunkHandle, ClientId, Epoch, Mutant, Serial, Span, StoreId, Time};
use std::sync::Arc;

/// A request without an answer is repeated after this time, in milliseconds, since the primary may not have
/// been able to answer it. It keeps its number. So a late answer still counts, and the primary does not send
/// the data twice.
const ASK_AGAIN_MS: u64 = 100;
/// The same in the last round, in milliseconds. It is shorter because writes wait.
const ASK_AGAIN_PAUSED_MS: u64 = 10;
/// After a round that copied at most this many bytes, the last one begins.
const LAST_ROUND_BYTES: u64 = 512 * 1024;
/// After this many rounds the last one begins anyway, since clients write faster than the chunk is copied.
const ROUNDS_MAX: u32 = 8;
/// An old copy with more extents than this is not used, because one log record must hold the new copy.
const BASE_EXTENTS_MAX: usize = 4096;

/// A chunk that is being copied to this store.
#[derive(Clone, Debug)]
pub(crate) struct IncomingCopy {
    config: ChunkConfig,
    id: CopyId,
    /// The copy so far. It starts with the extents of the old copy, if there is one.
    state: ChunkState,
    /// The blocks that were allocated for the copy, and the data that was written to them.
    taken: Vec<Blocks>,
    runs: Vec<Run>,
    /// The data that is being written to disk: its offset in the chunk, its place, and the last committed
    /// record.
    writing: Option<(u32, Run, LogPoint)>,
    /// This round copies what was written after this record.
    since: Serial,
    /// The last committed record when the round began.
    round: Option<LogPoint>,
    rounds: u32,
    round_bytes: u64,
    /// When the copy rate allows the next request, and how many bytes the last one transferred. That number,
    /// and not the maximum, is charged for the next request, because most chunks are small.
    turn: Option<Time>,
    took: u64,
    /// The number of the open request, or 0 if there is none, and when it is repeated.
    nonce: u64,
    again_at: Time,
    /// The offset in the chunk at which the next request of the round starts.
    from: u32,
    /// This is the last round: the primary accepts no writes.
    is_last_round: bool,
    answers: Option<Vec<Answers>>,
    /// Whether the copy's record has been added to the log, and whether it is durable.
    pub installed: bool,
    durable: bool,
}

impl IncomingCopy {
    fn last_client(&self) -> Option<ClientId> {
        self.answers.as_ref().and_then(|a| a.last()).map(|a| a.client)
    }
}

impl Node {
    /// Takes the list of all copies that this store is to make, from the masters. A copy that is no longer in
    /// it has ended.
    pub(crate) fn repairs(&mut self, orders: Vec<RepairInstruction>, out: &mut Outbox) {
        let known: Vec<CopyId> = self.incoming_copies.values().map(|l| l.id).collect();
        for id in known {
            if !orders.iter().any(|o| o.attempt == id.attempt && o.config.handle == id.handle) {
                self.end_copy(id.handle);
            }
        }
        for RepairInstruction { config, attempt } in orders {
            self.begin_copy(config, attempt, out);
        }
    }

    fn begin_copy(&mut self, config: ChunkConfig, attempt: u64, out: &mut Outbox) {
        let handle = config.handle;
        let id = CopyId { handle, epoch: config.epoch, attempt };
        let sound = config.invalid().is_none() && !config.members.contains(&self.id);
        let tombstone = self.tombstones.of(handle);
        if !sound || tombstone > config.epoch || self.incoming_copies.get(&handle).is_some_and(|l| l.id == id)
        {
            return;
        }
        self.end_copy(handle);
        if self.incoming_copies.len() >= COPIES_TO_STORE_MAX {
            return;
        }
        if self.chunks.get(&handle).is_some_and(|c| c.config().epoch < config.epoch && !c.state.removed) {
            // This store was paused, perhaps as the primary, and has not heard that it was removed from the
            // chunk.
            let order = ReplicaRemoval { handle, epoch: config.epoch, discard: false };
            self.remove(order, OnDurable::None, out);
        }
        let mut state = ChunkState::new(config.clone());
        if let Some(chunk) = self.chunks.get(&handle).filter(|c| c.config().epoch.number() > 0) {
            if chunk.config().epoch > config.epoch {
                return;
            }
            // The record of the finished copy contains only the checksums of newly copied data. So a
            // checkpoint must first write back the data that is only in the log, and make the checksums of
            // the old copy durable. The copy starts when the masters repeat the instruction.
            let is_unsure = chunk.has_unsaved_checksums && !Mutant::CopyOnMoved.on();
            if chunk.state.extents.has_inline() || is_unsure {
                return self.want_checkpoint(false);
            }
            if !self.checkpoint.is_idle() {
                return self.defrag.stop();
            }
            if chunk.state.extents.count() <= BASE_EXTENTS_MAX && !self.is_corrupt(handle) {
                state.extents = chunk.state.extents.clone();
                state.last = chunk.state.last;
                self.scrub.read_soon(handle);
            }
        }
        let since = if Mutant::CopyFromTail.on() {
            self.chunks.get(&handle).map_or(Serial(0), |c| c.state.last_point().1)
        } else {
            state.committed()
        };
        let incoming = IncomingCopy {
            config,
            id,
            state,
            taken: vec![],
            runs: vec![],
            writing: None,
            since,
            round: None,
            rounds: 0,
            round_bytes: 0,
            turn: None,
            took: BLOCK_BYTES as u64,
            nonce: 0,
            again_at: self.now,
            from: 0,
            is_last_round: false,
            answers: None,
            installed: false,
            durable: false,
        };
        self.incoming_copies.insert(handle, incoming);
        self.continue_copy(handle, out);
    }

    /// Ends a copy, finished or not. Frees the blocks that it allocated, unless its record is in the log.
    pub(crate) fn end_copy(&mut self, handle: ChunkHandle) {
        let Some(incoming) = self.incoming_copies.remove(&handle) else { return };
        if incoming.installed {
            return self.forget_applies(handle);
        }
        // Blocks that are being written to are freed when the write has ended (`copy_written`).
        let landing = incoming.writing.map(|(_, run, _)| blocks_of(&run));
        let free = incoming.taken.into_iter().filter(|b| Some(*b) != landing).collect();
        self.store.free(free);
    }

    /// Sends the next request of a copy, or repeats the open one.
    pub(crate) fn continue_copy(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        // Once the copy is installed, the primary may send uncommitted records, too (`survivor.rs`).
        let held = self.chunks.get(&handle).map(|chunk| chunk.durable_point());
        let Some(incoming) = self.incoming_copies.get_mut(&handle) else { return };
        if incoming.writing.is_some() {
            return;
        }
        if incoming.answers.is_none() && !incoming.is_last_round {
            let turn =
                *incoming.turn.get_or_insert_with(|| self.copy_throttle.reserve(self.now, incoming.took));
            if turn > self.now {
                incoming.again_at = turn;
                return self.timer(turn, Timer::Copy(handle));
            }
        }
        if incoming.nonce == 0 {
            incoming.nonce = self.store.next_nonce();
        }
        let (copy, to, nonce) = (incoming.id, incoming.config.primary, incoming.nonce);
        let msg = match &incoming.answers {
            _ if incoming.durable => Peer::Copied { copy, point: held.unwrap_or(incoming.state.last) },
            _ if incoming.installed => return,
            Some(_) => {
                Peer::CopyAnswers { copy, nonce, after: incoming.last_client().or(Some(COPY_ANSWERS_MANY)) }
            }
            None => {
                let (since, from, halt) = (incoming.since, incoming.from, incoming.is_last_round);
                Peer::Copy { copy, nonce, since, from, is_last_round: halt }
            }
        };
        let again = if incoming.is_last_round { ASK_AGAIN_PAUSED_MS } else { ASK_AGAIN_MS };
        incoming.again_at = self.now + Span::from_ms(again);
        let at = incoming.again_at;
        self.timer(at, Timer::Copy(handle));
        out.push(Output::Peer { to, msg, data: vec![] });
    }

    /// Repeats a request that has had no answer for too long.
    pub(crate) fn copy_is_late(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        if self.incoming_copies.get(&handle).is_some_and(|l| l.again_at <= self.now) {
            self.continue_copy(handle, out);
        }
    }

    fn copy_awaiting(&mut self, (from, copy, nonce): CopyRequestId) -> Option<&mut IncomingCopy> {
        self.copy_from(from, copy).filter(|l| l.nonce == nonce)
    }

    fn copy_from(&mut self, from: StoreId, copy: CopyId) -> Option<&mut IncomingCopy> {
        self.incoming_copies.get_mut(&copy.handle).filter(|l| l.id == copy && l.config.primary == from)
    }

    pub(crate) fn on_copy_data(
        &mut self,
        request: CopyRequestId,
        piece: Option<(u32, Piece)>,
        committed: LogPoint,
        length: u32,
        data: Bytes,
        out: &mut Outbox,
    ) {
        let copy = request.1;
        let asks = |l: &&mut IncomingCopy| l.writing.is_none() && l.answers.is_none();
        let Some(incoming) = self.copy_awaiting(request).filter(asks) else { return };
        // The request is answered. A second answer to it is ignored.
        incoming.nonce = 0;
        incoming.turn = None;
        incoming.took = piece.as_ref().map_or(0, |(_, piece)| piece.len as u64).max(BLOCK_BYTES as u64);
        if incoming.is_last_round && incoming.round.is_some_and(|point| point != committed) {
            // The primary's pause ended, and it accepted writes. Start the last round again.
            (incoming.round, incoming.from) = (None, 0);
            return self.continue_copy(copy.handle, out);
        }
        incoming.round.get_or_insert(committed);
        let Some((at, piece)) = piece else {
            return self.copy_round_ends(copy.handle, committed, length, out);
        };
        let Ok(blocks) = self.store.take(piece.len, SpaceClass::Normal) else {
            // There is no space now, perhaps because the next segment is still being allocated. The request
            // is repeated. If the disk is full, this goes on until the masters end the attempt and choose
            // another store.
            return;
        };
        let run = Run { segment: blocks.segment, block: blocks.block, len: piece.len, crcs: piece.crcs };
        let incoming = self.incoming_copies.get_mut(&copy.handle).expect("found above");
        incoming.taken.push(blocks);
        incoming.writing = Some((at, run, committed));
        incoming.round_bytes += piece.len as u64;
        self.copied_bytes += piece.len as u64;
        self.store.write_piece(blocks, data, OnWritten::Copied(copy, blocks), out);
    }

    /// A fragment of the copy has been written to disk.
    pub(crate) fn copy_written(&mut self, copy: CopyId, blocks: Blocks, out: &mut Outbox) {
        // The copy may have ended and started again in the meantime, with the same id. So compare the blocks,
        // too.
        let incoming = self.incoming_copies.get_mut(&copy.handle).filter(|l| l.id == copy);
        let landed = |l: &mut IncomingCopy| l.writing.take_if(|(_, run, _)| blocks_of(run) == blocks);
        let Some((incoming, (at, run, last))) = incoming.and_then(|l| landed(l).map(|w| (l, w))) else {
            return self.store.free(vec![blocks]);
        };
        self.store.crcs.set(run.segment, run.block, &run.crcs);
        // Blocks that this replaces are freed when the copy is installed.
        incoming.state.extents.put(at, &RecordPlace::Runs(vec![run.clone()]), last);
        incoming.from = at + run.len;
        incoming.runs.push(run);
        self.continue_copy(copy.handle, out);
    }

    fn copy_round_ends(&mut self, handle: ChunkHandle, point: LogPoint, length: u32, out: &mut Outbox) {
        let incoming = self.incoming_copies.get_mut(&handle).expect("the caller found it");
        if incoming.is_last_round {
            // Nothing was written during the round, so the copy is complete.
            incoming.state.last = point;
            incoming.state.length = length;
            incoming.answers = Some(vec![]);
        } else {
            let began = incoming.round.take().filter(|_| !Mutant::SinceRoundEnd.on());
            incoming.since = began.unwrap_or(point).1;
            incoming.rounds += 1;
            incoming.is_last_round =
                incoming.round_bytes <= LAST_ROUND_BYTES || incoming.rounds >= ROUNDS_MAX;
            incoming.round_bytes = 0;
            incoming.from = 0;
        }
        self.continue_copy(handle, out);
    }

    pub(crate) fn on_copied_answers(
        &mut self,
        request: CopyRequestId,
        more: Vec<Answers>,
        goes_on: bool,
        out: &mut Outbox,
    ) {
        let copy = request.1;
        let Some(incoming) = self.copy_awaiting(request).filter(|l| !l.installed) else { return };
        incoming.nonce = 0;
        let Some(answers) = &mut incoming.answers else { return };
        answers.extend(more);
        match goes_on {
            true => self.continue_copy(copy.handle, out),
            false => self.install(copy.handle),
        }
    }

    /// The copy is complete. One log record replaces the old copy with it.
    fn install(&mut self, handle: ChunkHandle) {
        self.forget_applies(handle);
        let incoming = self.incoming_copies.get_mut(&handle).expect("the copy is complete");
        let answers = incoming.answers.take().expect("the copy is complete");
        if !Mutant::NoAnswersCopied.on() {
            incoming.state.set_answers(answers);
        }
        // The copy serves nothing until an epoch names this store as a replica.
        incoming.state.removed = true;
        let dump = incoming.state.dump();
        let record = Record::Install { dump, runs: incoming.runs.clone() };
        if common::wire::to_vec(&record).len() > LOG_BATCH_BYTES_MAX / 2 {
            // The copy has too many extents for one record. It starts again when the masters repeat the
            // instruction.
            return self.end_copy(handle);
        }
        incoming.installed = true;
        let (copy, state) = (incoming.id, incoming.state.clone());
        let mut held = std::mem::take(&mut incoming.taken);
        let old = self.chunks.remove(&handle);
        self.corrupt_chunks.remove(&handle);
        held.extend(old.iter().flat_map(|c| c.state.blocks()));
        let free = self.store.exchange(held, state.blocks());
        self.store.record(&record, OnDurable::Installed(copy, free));
        let mut chunk = Replica::new(Arc::new(state));
        if let Some(old) = old {
            (chunk.waiting, chunk.open_query) = (old.waiting, old.open_query);
        }
        self.chunks.insert(handle, Box::new(chunk));
        self.watch_clients(handle);
    }

    /// The record of the copy is durable. Now the primary may ask the masters to add this replica.
    pub(crate) fn installed(&mut self, copy: CopyId, free: Vec<Blocks>, out: &mut Outbox) {
        self.store.free(free);
        if let Some(incoming) = self.incoming_copies.get_mut(&copy.handle).filter(|l| l.id == copy) {
            incoming.durable = true;
            self.continue_copy(copy.handle, out);
        }
    }

    /// The primary refuses to send this copy, or to go on with it.
    pub(crate) fn on_copy_refused(&mut self, from: StoreId, copy: CopyId) {
        if self.copy_from(from, copy).is_some() {
            self.end_copy(copy.handle);
        }
    }

    /// Ends a copy for an older epoch. Either this store is a replica now, or that attempt can no longer
    /// succeed.
    pub(crate) fn copy_overtaken(&mut self, handle: ChunkHandle, epoch: Epoch) {
        if self.incoming_copies.get(&handle).is_some_and(|l| l.id.epoch < epoch) {
            self.end_copy(handle);
        }
    }
}

fn blocks_of(run: &Run) -> Blocks {
    Blocks { segment: run.segment, block: run.block, count: run.blocks() }
}
