//! A joining replica copies its chunk from the primary in rounds: first everything that it lacks, then what
//! was written during the round before, until little is left. For the last round the primary pauses writes,
//! so the copy cannot miss any. One log record makes the copy durable. Only then does the primary ask the
//! masters for an epoch with the new replica.
//!
//! Before that record nothing refers to the copied extents, so a crash only frees them. An old copy on this
//! store is the start of the new one, and stays until the record replaces it.

use crate::chunks::Chunks;
use crate::context::{Context, CopyRequestId, Pull, Timer};
use crate::replica::Chunk;
use crate::store::alloc::Blocks;
use crate::store::format::{Record, RecordPlace, Run};
use crate::store::queue::Class;
use crate::store::run_writer::RunWriter;
use crate::store::state::ChunkState;
use crate::store::{OnDurable, OnWritten, SpaceClass};
use crate::upkeep::Upkeep;
use bytes::Bytes;
use common::limits::{BLOCK_BYTES, COPIES_TO_STORE_MAX, LOG_BATCH_BYTES_MAX};
use common::wire::Piece;
use common::wire::chunk_chunk::{Answers, COPY_ANSWERS_MANY, CopyId, LogPoint, Peer};
use common::wire::chunk_master::{RepairInstruction, ReplicaRemoval};
use common::{ChunkHandle, Code, Epoch, Mutant, Serial, Span, StoreId, Time};
use std::collections::BTreeMap;

/// Retry interval of an unanswered request, in milliseconds. A retry has the same nonce, so a late answer
/// still counts, and the primary does not send the data twice.
const RETRY_MS: u64 = 100;
/// The retry interval in the last round, in milliseconds. It is shorter because writes wait.
const RETRY_LAST_ROUND_MS: u64 = 10;
/// After a round that copied at most this many bytes, the last one begins.
const LAST_ROUND_BYTES: u64 = 512 * 1024;
/// After this many rounds the last one begins anyway, since clients write faster than the chunk is copied.
const ROUNDS_MAX: u32 = 8;
/// An old copy with more extents than this is not used, because one log record must hold the new copy.
const BASE_EXTENTS_MAX: usize = 4096;

/// The primary's reply to a request for data.
pub(crate) struct CopyData {
    /// The offset and checksums of `data`. `None` ends a round.
    pub piece: Option<(u32, Piece)>,
    pub data: Bytes,
    pub committed: LogPoint,
    pub length: u32,
}

/// A chunk that is being copied to this store.
#[derive(Clone, Debug)]
struct IncomingCopy {
    id: CopyId,
    /// The copy so far. It starts with the extents of the old copy, if there is one.
    state: ChunkState,
    /// All data that has arrived, each run in blocks of its own. `writer` knows which is not written yet.
    runs: Vec<Run>,
    writer: RunWriter,
    /// This round copies what was written after this record.
    changed_since: Serial,
    /// The last committed record when the round began.
    round_start: Option<LogPoint>,
    rounds: u32,
    round_bytes: u64,
    /// When the throttle allows the next request, and the size of the last reply. The next request is charged
    /// this size and not the maximum, because most chunks are small.
    throttled_until: Option<Time>,
    last_reply_bytes: u64,
    /// The chunk's length according to the last reply. It is 0 before, so the first request takes no turn: it
    /// may have to wait for a takeover.
    source_length: u32,
    /// The number of the open request, or 0 if there is none, and when it is repeated.
    nonce: u64,
    retry_at: Time,
    /// The offset in the chunk at which the next request of the round starts.
    next_offset: u32,
    /// This is the last round: the primary accepts no writes.
    is_last_round: bool,
    reply_cache: Option<Vec<Answers>>,
    /// Whether the copy's record has been added to the log, and whether it is durable.
    installed: bool,
    durable: bool,
    /// Tells that record from those of earlier copies with the same id. It is 0 before.
    record_nonce: u64,
}

impl IncomingCopy {
    /// Writes the collected fragments if that is due. Returns whether the next request must wait for the
    /// disk. A disk that seeks writes one run while the next arrives, but no round begins or ends before all
    /// writes.
    fn write_collected(&mut self, cx: &mut Context) -> bool {
        let is_between_rounds = self.next_offset == 0 || self.reply_cache.is_some();
        if !self.writer.is_writing() && (is_between_rounds || !self.writer.wants_more(&cx.store)) {
            let class = if self.is_last_round { Class::Replication } else { Class::Copy };
            self.writer.write(class, |blocks| OnWritten::Copied(self.id, blocks), &mut cx.store, &mut cx.out);
        }
        self.writer.is_writing() && (is_between_rounds || !self.writer.wants_more(&cx.store))
    }

    /// Sends the next request, or repeats the open one.
    fn send_request(&mut self, chunks: &Chunks, cx: &mut Context) {
        let copy = self.id;
        let handle = self.id.handle;
        if self.write_collected(cx) {
            return;
        }

        if self.reply_cache.is_none() && !self.is_last_round {
            let allowed_at = *self
                .throttled_until
                .get_or_insert_with(|| cx.copy_throttle.reserve(cx.now, self.last_reply_bytes));
            if allowed_at > cx.now {
                self.retry_at = allowed_at;
                return cx.timers.set(allowed_at, Timer::RetryCopy(handle));
            }
        }

        if self.nonce == 0 {
            // Later rounds must be faster than the chunk's writers, so they do not yield to them.
            if self.rounds == 0 && !cx.link_share.take_turn(cx.now, Pull::Copy(handle), self.source_length) {
                self.retry_at = cx.now;
                return;
            }
            self.nonce = cx.store.next_nonce();
        }
        let IncomingCopy { nonce, changed_since: since, next_offset: from, is_last_round, .. } = *self;
        let msg = match &self.reply_cache {
            // Once the copy is installed, the primary may send uncommitted records, too (`survivor.rs`).
            _ if self.durable => Peer::Copied {
                copy,
                point: chunks.get(handle).map_or(self.state.last_committed, |chunk| chunk.durable_point()),
            },
            _ if self.installed => return,
            Some(answers) => Peer::CopyAnswers {
                copy,
                nonce,
                after: Some(answers.last().map_or(COPY_ANSWERS_MANY, |a| a.client)),
            },
            None => Peer::Copy { copy, nonce, since, from, is_last_round },
        };

        self.retry_at = cx.now + Span::from_ms(if is_last_round { RETRY_LAST_ROUND_MS } else { RETRY_MS });
        cx.timers.set(self.retry_at, Timer::RetryCopy(handle));
        cx.send(self.state.config.primary, msg);
    }

    /// The primary's pause has ended, so it may have accepted writes.
    fn repeat_last_round(&mut self, chunks: &Chunks, cx: &mut Context) {
        self.nonce = 0;
        self.round_start = None;
        self.next_offset = 0;
        self.reply_cache = None;
        self.send_request(chunks, cx);
    }

    fn end_round(&mut self, point: LogPoint, length: u32) {
        if self.is_last_round {
            // Nothing was written during the round, so the copy is complete.
            self.state.last_committed = point;
            self.state.length = length;
            self.reply_cache = Some(vec![]);
        } else {
            let began = self.round_start.take().filter(|_| !Mutant::SinceRoundEnd.on());
            self.changed_since = began.unwrap_or(point).1;
            self.rounds += 1;
            self.is_last_round = self.round_bytes <= LAST_ROUND_BYTES || self.rounds >= ROUNDS_MAX;
            self.round_bytes = 0;
            self.next_offset = 0;
        }
    }

    /// The copy is complete. One log record replaces the old copy with it. Returns false if the copy has too
    /// many extents for one record.
    fn install(&mut self, answers: Vec<Answers>, chunks: &mut Chunks, cx: &mut Context) -> bool {
        let handle = self.id.handle;
        assert!(self.writer.is_idle(), "{handle}: the record of a copy would refer to unwritten data");
        discard_queued_applies(handle, chunks, cx);

        if !Mutant::NoAnswersCopied.on() {
            self.state.set_answers(answers);
        }
        if let Some(sealed) = self.state.config.sealed {
            // The primary may have freed the data beyond a truncation, where the old copy would still have
            // outdated data.
            self.state.extents.trim(sealed as u32);
        }

        // The copy serves nothing until an epoch names this store as a replica.
        self.state.removed = true;
        let record = Record::Install { dump: self.state.dump(), runs: self.runs.clone() };
        if common::wire::to_vec(&record).len() > LOG_BATCH_BYTES_MAX / 2 {
            return false;
        }

        self.installed = true;
        self.record_nonce = cx.store.next_nonce();
        cx.lists.corrupt.remove(&handle);
        let mut held: Vec<Blocks> = self.runs.iter().map(Run::to_blocks).collect();
        held.extend(chunks.get(handle).iter().flat_map(|old| old.state.blocks()));
        let free = cx.store.alloc.exchange_references(held, self.state.blocks());
        cx.store.record(&record, OnDurable::Installed(self.id, self.record_nonce, free));
        chunks.replace(Chunk::new(self.state.clone()), cx).chunk.expire_clients_if_many(cx);
        true
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct IncomingCopies(BTreeMap<ChunkHandle, IncomingCopy>);

impl IncomingCopies {
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Takes the list of all copies that this store is to make, from the masters. A copy that is no longer in
    /// it has ended.
    pub fn on_repairs(
        &mut self,
        orders: Vec<RepairInstruction>,
        upkeep: &mut Upkeep,
        chunks: &mut Chunks,
        cx: &mut Context,
    ) {
        let known: Vec<CopyId> = self.0.values().map(|incoming| incoming.id).collect();
        for id in known {
            if !orders.iter().any(|o| o.attempt == id.attempt && o.config.handle == id.handle) {
                self.end(id.handle, chunks, cx);
            }
        }
        for order in orders {
            self.begin(order, upkeep, chunks, cx);
        }
    }

    fn begin(
        &mut self,
        order: RepairInstruction,
        upkeep: &mut Upkeep,
        chunks: &mut Chunks,
        cx: &mut Context,
    ) {
        let RepairInstruction { config, attempt } = order;
        let handle = config.handle;
        let epoch = config.epoch;
        let id = CopyId { handle, epoch, attempt };
        let is_sound = config.invalid().is_none() && !config.members.contains(&cx.id);
        if !is_sound || cx.tombstones.min_epoch(handle) > epoch {
            return;
        }

        if let Some(incoming) = self.get_mut(id) {
            // The file may have been truncated since the copy has begun.
            incoming.state.config.sealed = config.sealed;
            return;
        }

        self.end(handle, chunks, cx);
        if self.0.len() >= COPIES_TO_STORE_MAX {
            return;
        }
        if chunks.get(handle).is_some_and(|chunk| chunk.epoch() < epoch && !chunk.state.removed) {
            // This store was paused, perhaps as the primary, and does not know yet that it was removed from
            // the chunk.
            chunks.remove_replica(ReplicaRemoval { handle, epoch, discard: false }, OnDurable::None, cx);
        }

        let mut state = ChunkState::new(config);
        if let Some(old) = chunks.get(handle).filter(|chunk| !chunk.is_placeholder()) {
            if old.epoch() > epoch {
                return;
            }
            // The record of the finished copy contains only the checksums of newly copied data. So a
            // checkpoint must first write back the data that is only in the log, and make the checksums of
            // the old copy durable. The copy starts when the masters repeat the instruction.
            if old.state.extents.has_inline() || old.has_unsaved_checksums && !Mutant::CopyOnMoved.on() {
                return upkeep.request_checkpoint(false);
            }
            if !upkeep.checkpoint.is_idle() {
                return upkeep.mover.stop();
            }
            if old.state.extents.count() <= BASE_EXTENTS_MAX && !cx.lists.is_corrupt(handle) {
                state.extents = old.state.extents.clone();
                state.last_committed = old.state.last_committed;
                cx.lists.copy_bases.insert(handle);
                upkeep.scrub.read_soon(handle);
            }
        }

        let since = if Mutant::CopyFromTail.on() {
            chunks.get(handle).map_or(Serial(0), |old| old.state.last_point().1)
        } else {
            state.committed()
        };
        let incoming = IncomingCopy {
            id,
            state,
            runs: vec![],
            writer: RunWriter::default(),
            changed_since: since,
            round_start: None,
            rounds: 0,
            round_bytes: 0,
            throttled_until: None,
            last_reply_bytes: BLOCK_BYTES as u64,
            source_length: 0,
            nonce: 0,
            retry_at: cx.now,
            next_offset: 0,
            is_last_round: false,
            reply_cache: None,
            installed: false,
            record_nonce: 0,
            durable: false,
        };
        self.0.entry(handle).or_insert(incoming).send_request(chunks, cx);
    }

    /// Ends a copy, finished or not. Frees the blocks that it allocated, unless its record is in the log.
    pub fn end(&mut self, handle: ChunkHandle, chunks: &mut Chunks, cx: &mut Context) {
        let Some(incoming) = self.0.remove(&handle) else { return };
        cx.lists.copy_bases.remove(&handle);
        cx.link_share.remove(Pull::Copy(handle));
        if incoming.installed {
            return discard_queued_applies(handle, chunks, cx);
        }
        // Blocks that are being written to are freed when the write has ended (`on_written`).
        incoming.writer.abandon(&incoming.runs, &mut cx.store);
    }

    /// Ends a copy for an older epoch. Either this store is a replica now, or that attempt can no longer
    /// succeed.
    pub fn end_if_older(&mut self, handle: ChunkHandle, epoch: Epoch, chunks: &mut Chunks, cx: &mut Context) {
        if self.0.get(&handle).is_some_and(|incoming| incoming.id.epoch < epoch) {
            self.end(handle, chunks, cx);
        }
    }

    /// Aborts an incoming copy whose base, the outdated local replica, is corrupt. The copy will restart from
    /// scratch.
    pub fn on_corrupt_base(&mut self, handle: ChunkHandle, chunks: &mut Chunks, cx: &mut Context) {
        if self.0.get(&handle).is_some_and(|incoming| !incoming.installed) {
            self.end(handle, chunks, cx);
        }
    }

    /// The primary refuses to send this copy, or to go on with it.
    pub fn on_refused(
        &mut self,
        from: StoreId,
        copy: CopyId,
        code: Code,
        chunks: &mut Chunks,
        cx: &mut Context,
    ) {
        let Some(incoming) = self.get_mut(copy).filter(|incoming| incoming.state.config.primary == from)
        else {
            return;
        };
        let has_missed_pause = code == Code::Reconfiguring && incoming.is_last_round && !incoming.installed;
        if !has_missed_pause {
            self.end(copy.handle, chunks, cx);
        } else if incoming.reply_cache.is_some() {
            incoming.repeat_last_round(chunks, cx);
        }
    }

    /// Sends a request that was held back, or repeats one that has had no answer for too long.
    pub fn on_timer(&mut self, handle: ChunkHandle, chunks: &Chunks, cx: &mut Context) {
        if let Some(incoming) = self.0.get_mut(&handle).filter(|incoming| incoming.retry_at <= cx.now) {
            incoming.send_request(chunks, cx);
        }
    }

    fn get_mut(&mut self, copy: CopyId) -> Option<&mut IncomingCopy> {
        self.0.get_mut(&copy.handle).filter(|incoming| incoming.id == copy)
    }

    /// The copy that waits for the response to this request.
    fn awaiting_reply(&mut self, request: CopyRequestId) -> Option<&mut IncomingCopy> {
        let CopyRequestId { peer, copy, nonce } = request;
        self.get_mut(copy).filter(|incoming| incoming.state.config.primary == peer && incoming.nonce == nonce)
    }

    /// Writes the primary's data to disk, or ends a round.
    pub fn on_data(&mut self, request: CopyRequestId, reply: CopyData, chunks: &Chunks, cx: &mut Context) {
        let CopyData { piece, data, committed, length } = reply;
        let wants_data = |incoming: &&mut IncomingCopy| incoming.reply_cache.is_none();
        let Some(incoming) = self.awaiting_reply(request).filter(wants_data) else { return };
        // The request is answered. A second answer to it is ignored.
        incoming.nonce = 0;
        incoming.throttled_until = None;
        incoming.source_length = length;
        cx.link_share.on_pulled(cx.now, Pull::Copy(incoming.id.handle), data.len() as u64);
        incoming.last_reply_bytes =
            piece.as_ref().map_or(0, |(_, piece)| piece.len as u64).max(BLOCK_BYTES as u64);
        if incoming.is_last_round && incoming.round_start.is_some_and(|point| point != committed) {
            return incoming.repeat_last_round(chunks, cx);
        }
        incoming.round_start.get_or_insert(committed);
        let Some((at, piece)) = piece else {
            incoming.end_round(committed, length);
            return incoming.send_request(chunks, cx);
        };

        // Only a copy of the whole chunk knows how much is to come.
        let bytes_left = (incoming.changed_since == Serial(0)).then_some(length.saturating_sub(at));
        let in_run = cx.store.allocate_in_run(incoming.id.handle, piece.len, bytes_left);
        let Ok(blocks) = in_run.map_or_else(|| cx.store.allocate(piece.len, SpaceClass::Normal), Ok) else {
            // There is no space now, perhaps because the next segment is still being allocated. The request
            // is repeated. If the disk is full, this goes on until the masters end the attempt and choose
            // another store.
            return;
        };
        let run = Run { segment: blocks.segment, block: blocks.block, len: piece.len, crcs: piece.crcs };
        // Blocks that this replaces are freed when the copy is installed.
        incoming.state.extents.put(at, &RecordPlace::Runs(vec![run.clone()]), committed);
        incoming.runs.push(run.clone());
        incoming.writer.add(run, data);

        incoming.next_offset = at + piece.len;
        incoming.round_bytes += piece.len as u64;
        cx.counters.copied_bytes += piece.len as u64;
        incoming.send_request(chunks, cx);
    }

    /// A fragment of the copy has been written to disk.
    pub fn on_written(&mut self, copy: CopyId, blocks: Blocks, chunks: &Chunks, cx: &mut Context) {
        // The copy may have ended and started again in the meantime, with the same id. So compare the blocks,
        // too.
        let Some(incoming) = self.get_mut(copy) else { return cx.store.free(vec![blocks]) };
        if !incoming.writer.on_written(blocks, &mut cx.store) {
            return cx.store.free(vec![blocks]);
        }
        // The timer repeats an open request, unless it has fired while the copy was waiting for the disk.
        if incoming.nonce == 0 || incoming.retry_at <= cx.now {
            incoming.send_request(chunks, cx);
        }
    }

    /// Receives a page of the chunk's reply cache, the last part of a copy.
    pub fn on_answers(
        &mut self,
        request: CopyRequestId,
        part: Vec<Answers>,
        has_more: bool,
        chunks: &mut Chunks,
        cx: &mut Context,
    ) {
        let Some(incoming) = self.awaiting_reply(request).filter(|incoming| !incoming.installed) else {
            return;
        };
        incoming.nonce = 0;
        let Some(mut answers) = incoming.reply_cache.take() else { return };
        answers.extend(part);
        if has_more {
            incoming.reply_cache = Some(answers);
            incoming.send_request(chunks, cx);
        } else if !incoming.install(answers, chunks, cx) {
            // The copy starts again when the masters repeat the instruction.
            self.end(request.copy.handle, chunks, cx);
        }
    }

    /// The record of the copy is durable. Now the primary may ask the masters to add this replica.
    pub fn on_installed(&mut self, copy: CopyId, nonce: u64, chunks: &Chunks, cx: &mut Context) {
        // The copy may have ended and started again in the meantime, with the same id.
        if let Some(incoming) = self.get_mut(copy).filter(|incoming| incoming.record_nonce == nonce) {
            incoming.durable = true;
            incoming.send_request(chunks, cx);
        }
    }
}

fn discard_queued_applies(handle: ChunkHandle, chunks: &mut Chunks, cx: &mut Context) {
    if let Some(mut replica) = chunks.open(handle) {
        replica.chunk.discard_queued_applies(cx);
    }
}
