//! Checkpoints write the index and the checksums to disk, so that the log before them can be reused. Before
//! that, small writes are written back from the log to extents. This also happens between checkpoints, since
//! their data takes memory until then. Checkpoints run in the background with few disk operations at a time.
//! Writes wait for one only if the log is full. Most checkpoints contain only what has changed since the last
//! one in the same file.
//!
//! Steps, and what a crash after each one leaves:
//! 1. Write small writes back to extents. Nothing refers to the new blocks yet.
//! 2. Freeze the index and the checksums in memory, as of one position of the log.
//! 3. Write each changed checksum page over the older of its two copies. The other copy is valid, and the log
//!    still has the new checksums.
//! 4. Flush each extent segment that was written to.
//! 5. Write the checkpoint to the older of its two files. The other file is valid.
//! 6. Flush that file. From now on this checkpoint counts, and the log before its position can be reused.

use crate::chunks::Chunks;
use crate::io::{FileRef, Outbox};
use crate::node::Node;
use crate::store::alloc::Blocks;
use crate::store::checkpoint::{Written, checkpoint_block};
use crate::store::crc::PageKey;
use crate::store::format::{
    CHECKPOINT_BLOCK_BYTES, CHECKPOINT_HEAD_BYTES, CheckpointEntry, FormatVersion, PAGE_PAIR_BYTES, Page,
    RecordPlace, Run,
};
use crate::store::index::{Extent, Freed, Location};
use crate::store::state::ChunkState;
use crate::store::{CheckpointDone, OnWritten, SpaceClass};
use common::checksum::{first_mismatch, slice_crcs};
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX};
use common::{ChunkHandle, Epoch, Mutant, Span, Time};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Maximum number of disk operations of a checkpoint at a time.
const OPS_MAX: usize = 8;
/// Start to write data back when this many eighths of the log's ring were written since the last time.
const WRITE_BACK_EIGHTHS: u64 = 1;
/// Start a checkpoint when it would free this many eighths of the ring.
const DUE_EIGHTHS: u64 = 2;
/// Write back this many bytes for every two that are logged. A steady rate avoids large amounts at once, for
/// which clients would have to wait.
const WRITE_BACK_FOR_TWO: u64 = 3;
/// Write back in bursts of this many bytes. Without them, every flush of the log would have to wait for some
/// of the data.
const WRITE_BACK_BURST: u64 = 2 * PIECE_BYTES_MAX as u64;
/// Ignore this rate when this many eighths of the ring are in use. At four eighths new writes are refused.
const HURRY_EIGHTHS: u64 = 3;
/// Ignore this rate, too, when it has taken this long, in milliseconds.
const HURRY_MS: u64 = 5000;
/// If nothing was logged for this long, in milliseconds, write everything back: clients on this host cannot
/// read the store's files directly while data is in the log. Do not start sooner, since until then new small
/// files are read from memory.
const QUIET_MS: u64 = 5000;
/// Minimum number of bytes in the log for that.
const QUIET_BYTES: u64 = 1024 * 1024;
/// Maximum number of tombstones in one entry.
const TOMBSTONES_PER_ENTRY: usize = 4096;

/// Maximum number of blocks that one operation writes back.
const WRITE_BACK_BLOCKS_MAX: u32 = (PIECE_BYTES_MAX / BLOCK_BYTES) as u32;

/// Consecutive data of a chunk that is only in memory and in the log, and will become one run on disk.
#[derive(Clone, Debug)]
struct Move {
    handle: ChunkHandle,
    from: u32,
    to: u32,
    /// The extents that it replaces, if they have not changed by then.
    old: Vec<Extent>,
}

impl Move {
    fn blocks(&self) -> u32 {
        (self.to - self.from).div_ceil(BLOCK_BYTES as u32)
    }

    /// Appends the data to `bytes`, padded to whole blocks. Returns its checksums.
    fn append_to(&self, bytes: &mut Vec<u8>) -> Vec<u32> {
        let start = bytes.len();
        for extent in &self.old {
            let Location::Memory(inline) = &extent.location else {
                unreachable!("only inline extents are moved")
            };
            let bad = first_mismatch(&inline.data, &inline.crcs);
            assert_eq!(bad, None, "{}: data in memory does not match its checksum", self.handle);
            bytes.extend_from_slice(&inline.data[extent.skip as usize..(extent.skip + extent.len) as usize]);
        }
        let crcs = slice_crcs(&bytes[start..]);
        bytes.resize(start + self.blocks() as usize * BLOCK_BYTES, 0);
        crcs
    }
}

#[derive(Clone, Debug)]
enum CheckpointPhase {
    Idle,
    /// Small writes are written back. `chunks` are still to be done, the first one from byte `from` on. A
    /// checkpoint follows if `with_checkpoint` is set. With `paced`, the rate is limited for the sake of
    /// clients.
    WritingBack {
        chunks: VecDeque<ChunkHandle>,
        from: u32,
        with_checkpoint: bool,
        paced: bool,
    },
    /// Fragmented data is moved.
    Defragmenting,
    Pages {
        todo: Vec<PageKey>,
        left: usize,
    },
    PagesSync,
    Index {
        done: bool,
    },
    IndexSync,
}

/// The current checkpoint, and what is known of earlier ones.
#[derive(Clone, Debug)]
pub(crate) struct Checkpoint {
    phase: CheckpointPhase,
    /// A checkpoint was requested. The value says whether it defragments.
    wanted: Option<bool>,
    /// The log's head, and since when it has been there.
    quiet: (u64, Time),
    /// The log's head when the last checkpoint after a quiet time began.
    quieted: u64,
    /// The log's head when the last write-back began, when that was, and how many bytes it has written since.
    write_back_head: u64,
    began: Time,
    written_back: u64,
    /// Sequence number of the last durable checkpoint.
    sequence: u64,
    /// Number of disk operations in progress.
    pending: usize,
    /// Data that is being written back, and where to. Each run begins with a block of its own.
    write_backs: BTreeMap<u64, Vec<(Move, Run)>>,
    next_write_back: u64,
    /// The content of each of the two checkpoint files, if this process has written it.
    written: [Option<Written>; 2],
    /// The frozen content: the log position, the entries to write before those of the next chunk, the
    /// tombstones.
    position: u64,
    entries: VecDeque<Vec<u8>>,
    tombstones: VecDeque<(ChunkHandle, Epoch)>,
    horizon: Option<ChunkHandle>,
    /// The checkpoint that precedes this one in its file, and the number of the next block.
    after: Option<Written>,
    next_block: u32,
}

impl Checkpoint {
    pub fn new(sequence: u64) -> Checkpoint {
        Checkpoint {
            phase: CheckpointPhase::Idle,
            wanted: None,
            quiet: (0, Time(0)),
            quieted: 0,
            write_back_head: 0,
            began: Time(0),
            written_back: 0,
            sequence,
            pending: 0,
            write_backs: BTreeMap::new(),
            next_write_back: 1,
            written: [None; 2],
            position: 0,
            entries: VecDeque::new(),
            tombstones: VecDeque::new(),
            horizon: None,
            after: None,
            next_block: 0,
        }
    }

    /// The file for the next checkpoint.
    fn file(&self) -> usize {
        ((self.sequence + 1) % 2) as usize
    }

    /// The next entry, encoded.
    fn next_entry(&mut self, chunks: &mut Chunks) -> Option<Vec<u8>> {
        while self.entries.is_empty()
            && let Some((handle, state)) = chunks.next_frozen()
        {
            let is_real = |state: &Arc<ChunkState>| state.config.epoch.number() > 0;
            match state.filter(is_real) {
                Some(state) => state.dump().iter().for_each(|entry| self.push(entry)),
                None if self.after.is_some() => self.push(&CheckpointEntry::Gone(handle)),
                None => {}
            }
        }
        if self.entries.is_empty() {
            if let Some(horizon) = self.horizon.take() {
                self.push(&CheckpointEntry::Horizon(horizon));
            } else if !self.tombstones.is_empty() {
                let n = self.tombstones.len().min(TOMBSTONES_PER_ENTRY);
                let tombstones = self.tombstones.drain(..n).collect();
                self.push(&CheckpointEntry::Tombstones(tombstones));
            }
        }
        self.entries.pop_front()
    }

    fn push(&mut self, entry: &CheckpointEntry) {
        self.entries.push_back(common::wire::to_vec(entry));
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.phase, CheckpointPhase::Idle) && self.wanted.is_none()
    }
}

impl Node {
    /// Requests a checkpoint. If it must end soon, this also stops a defragmentation in progress.
    pub(crate) fn want_checkpoint(&mut self, defragments: bool) {
        self.checkpoint.wanted = Some(defragments);
        if !defragments {
            self.defrag.stop();
        }
    }

    /// Starts a checkpoint when one is due, and continues the current one.
    pub(crate) fn drive_checkpoint(&mut self, out: &mut Outbox) {
        if self.store.failed().is_some() {
            return;
        }
        loop {
            match &mut self.checkpoint.phase {
                CheckpointPhase::Idle => {
                    let is_quiet = self.is_quiet();
                    let (head, ring) = (self.store.log.head(), self.store.log.capacity());
                    let is_due = self.store.log.used() > ring / 8 * DUE_EIGHTHS
                        || self.tombstones.are_many()
                        || self.defrag.is_overdue(self.now);
                    let with_checkpoint = is_quiet || is_due || self.checkpoint.wanted.is_some();
                    if !with_checkpoint
                        && head - self.checkpoint.write_back_head.max(self.store.log.tail())
                            <= ring / 8 * WRITE_BACK_EIGHTHS
                    {
                        return;
                    }
                    (self.checkpoint.write_back_head, self.checkpoint.began, self.checkpoint.written_back) =
                        (head, self.now, 0);
                    let chunks = self.chunks_to_write_back();
                    let paced = !is_quiet && self.checkpoint.wanted.is_none();
                    if !with_checkpoint {
                        self.checkpoint.phase =
                            CheckpointPhase::WritingBack { chunks, from: 0, with_checkpoint, paced };
                        continue;
                    }
                    let wanted = self.checkpoint.wanted.take();
                    let defragments = wanted.unwrap_or(is_quiet || self.defrag.is_light(self.now));
                    match defragments {
                        true => self.begin_defrag(),
                        false => self.defrag.skip(self.now),
                    }
                    // Even if nothing was logged since the last checkpoint, there may be data to write back:
                    // writes that were not committed then may be by now, and a commit need not be logged.
                    if chunks.is_empty() && !self.store.log_moved() && !self.defrag.has_work() {
                        return;
                    }
                    self.checkpoint.phase =
                        CheckpointPhase::WritingBack { chunks, from: 0, with_checkpoint, paced };
                }
                &mut CheckpointPhase::WritingBack { with_checkpoint, paced, .. } => {
                    if self.checkpoint.write_backs.len() >= OPS_MAX || paced && self.clients_come_first() {
                        return;
                    }
                    let moves = self.next_moves();
                    match moves.is_empty() {
                        false => self.write_back(moves, out),
                        true if !self.checkpoint.write_backs.is_empty() => return,
                        true if !with_checkpoint => self.checkpoint.phase = CheckpointPhase::Idle,
                        true if self.defrag.has_chunks() => {
                            self.checkpoint.phase = CheckpointPhase::Defragmenting
                        }
                        true => self.freeze_content(),
                    }
                }
                CheckpointPhase::Defragmenting => match self.continue_defrag(out) {
                    // Clients may have written in the meantime.
                    true => {
                        let chunks = self.chunks_to_write_back();
                        self.checkpoint.phase = CheckpointPhase::WritingBack {
                            chunks,
                            from: 0,
                            with_checkpoint: true,
                            paced: false,
                        };
                    }
                    false => return,
                },
                CheckpointPhase::Pages { todo, left } => {
                    if *left == 0 && Mutant::PagesUnsynced.on() {
                        self.checkpoint.phase = CheckpointPhase::Index { done: false };
                        continue;
                    }
                    if *left == 0 {
                        self.checkpoint.pending = self.store.checkpoint_sync_extents(out);
                        self.checkpoint.phase = match self.checkpoint.pending {
                            0 => CheckpointPhase::Index { done: false },
                            _ => CheckpointPhase::PagesSync,
                        };
                        continue;
                    }
                    if self.checkpoint.pending >= OPS_MAX {
                        return;
                    }
                    let Some(key) = todo.pop() else { return };
                    self.checkpoint.pending += 1;
                    match self.store.crcs.cached(key).cloned() {
                        Some(page) => self.write_page(key, &page, out),
                        None => self.store.checkpoint_read_page(key, out),
                    }
                }
                CheckpointPhase::Index { done } => {
                    if self.checkpoint.pending > 0 {
                        return;
                    }
                    if *done {
                        self.checkpoint.phase = CheckpointPhase::IndexSync;
                        self.checkpoint.pending = 1;
                        let file = FileRef::Checkpoint(self.checkpoint.file() as u32);
                        self.store.checkpoint_sync(file, out);
                        return;
                    }
                    self.write_index_block(out);
                }
                CheckpointPhase::PagesSync | CheckpointPhase::IndexSync => return,
            }
        }
    }

    /// The chunks with data that must be written back. Only chunks that have changed can have such data, or
    /// have become fragmented.
    fn chunks_to_write_back(&mut self) -> VecDeque<ChunkHandle> {
        let mut inline = VecDeque::new();
        for handle in self.chunks.unwritten() {
            let Some(chunk) = self.chunks.get(&handle) else { continue };
            self.defrag.look_at(handle, &chunk.state);
            if chunk.state.extents.has_inline() {
                inline.push_back(handle);
            }
        }
        inline
    }

    /// Whether to pause, because enough was written back for what clients have logged, and there is no hurry.
    fn clients_come_first(&self) -> bool {
        let (log, checkpoint) = (&self.store.log, &self.checkpoint);
        let come = log.head() - checkpoint.write_back_head;
        checkpoint.written_back >= (come * WRITE_BACK_FOR_TWO / 2) / WRITE_BACK_BURST * WRITE_BACK_BURST
            && checkpoint.wanted.is_none()
            && self.now.since(checkpoint.began) < Span::from_ms(HURRY_MS)
            && log.used() <= log.capacity() / 8 * HURRY_EIGHTHS
    }

    /// Whether clients have not written for a while, and there is enough to write back or to defragment. Data
    /// in extents can be read directly by clients on this host, takes no memory, and need not be replayed.
    fn is_quiet(&mut self) -> bool {
        let head = self.store.log.head();
        if self.checkpoint.quiet.0 != head {
            self.checkpoint.quiet = (head, self.now);
        }
        if self.now.since(self.checkpoint.quiet.1) < Span::from_ms(QUIET_MS) {
            return false;
        }
        let is_first = self.checkpoint.quieted != head && self.store.log.used() > QUIET_BYTES;
        if is_first {
            self.checkpoint.quieted = head;
        }
        is_first || self.defrag.is_due(self.now)
    }

    /// The next data to write back, of one chunk or several. Empty if nothing is left.
    fn next_moves(&mut self) -> Vec<Move> {
        let CheckpointPhase::WritingBack { chunks, from, .. } = &mut self.checkpoint.phase else {
            return vec![];
        };
        let mut moves: Vec<Move> = vec![];
        let mut blocks = 0;
        while let Some(&handle) = chunks.front() {
            let extents = self.chunks.get(&handle).into_iter().flat_map(|c| c.state.extents.iter_from(*from));
            for extent in extents.filter(|e| matches!(e.location, Location::Memory(_))) {
                let (offset, end) = (extent.offset, extent.offset + extent.len);
                let joined = moves.pop_if(|last| last.handle == handle && last.to == offset);
                let mut next = joined.unwrap_or(Move { handle, from: offset, to: offset, old: vec![] });
                let before = next.blocks();
                next.to = end;
                let after = blocks - before + next.blocks();
                if after > WRITE_BACK_BLOCKS_MAX {
                    next.to = offset;
                    moves.extend((!next.old.is_empty()).then_some(next));
                    *from = offset;
                    return moves;
                }
                blocks = after;
                next.old.push(extent.clone());
                moves.push(next);
            }
            chunks.pop_front();
            *from = 0;
        }
        moves
    }

    /// Step 1: writes data back, in one piece if there is enough free space in a row.
    fn write_back(&mut self, mut moves: Vec<Move>, out: &mut Outbox) {
        let count = moves.iter().map(Move::blocks).sum::<u32>();
        let Ok(room) = self.store.take(count * BLOCK_BYTES as u32, SpaceClass::Reserved) else {
            if moves.len() > 1 {
                let rest = moves.split_off(moves.len() / 2);
                self.write_back(moves, out);
                self.write_back(rest, out);
            }
            // Data without space stays in memory, and becomes part of the checkpoint.
            return;
        };
        let mut bytes = Vec::with_capacity(count as usize * BLOCK_BYTES);
        let mut placed = vec![];
        for next in moves {
            let block = room.block + (bytes.len() / BLOCK_BYTES) as u32;
            let crcs = next.append_to(&mut bytes);
            self.checkpoint.written_back += (next.to - next.from) as u64;
            let run = Run { segment: room.segment, block, len: next.to - next.from, crcs };
            placed.push((next, run));
        }
        let number = self.checkpoint.next_write_back;
        self.checkpoint.next_write_back += 1;
        self.checkpoint.write_backs.insert(number, placed);
        self.store.write_piece(room, bytes.into(), OnWritten::WrittenBack(number), out);
    }

    /// The data was written back. Updates the index, unless the data was overwritten in the meantime.
    pub(crate) fn on_written_back(&mut self, number: u64) {
        let placed = self.checkpoint.write_backs.remove(&number).expect("each write is completed once");
        for (Move { handle, from, to, old }, run) in placed {
            let stands = self.chunks.get(&handle).is_some_and(|c| c.state.extents.range(from, to) == old);
            let anyway = Mutant::HomeAnyway.on() && self.chunks.contains_key(&handle);
            if !stands && !anyway {
                let blocks = Blocks { segment: run.segment, block: run.block, count: run.blocks() };
                self.store.free(vec![blocks]);
                continue;
            }
            self.store.crcs.set(run.segment, run.block, &run.crcs);
            let last = old.iter().map(|e| e.last).max().expect("a move has extents");
            let state = self.chunks.state_mut(&handle).expect("found above");
            let freed = state.extents.put(from, &RecordPlace::Runs(vec![run]), last);
            assert!(freed == Freed::default() || Mutant::HomeAnyway.on(), "data in memory has no blocks");
            self.chunks.get_mut(&handle).expect("found above").has_unsaved_checksums = true;
        }
    }

    /// Step 2: freezes the content of the checkpoint.
    fn freeze_content(&mut self) {
        let todo = self.store.crcs.freeze();
        let (queued, in_batches) = self.store.log.records();
        self.tombstones.prune(queued, in_batches, |handle| self.chunks.contains_key(&handle));
        let file = self.checkpoint.file();
        // The log can be replayed from any checkpoint in a file, but it does not say which blocks
        // defragmentation has given up. These may be reused only when no checkpoint refers to them, or
        // recovery could go back to such a one if newer ones are damaged. So write a full checkpoint, which
        // replaces the file.
        let after = self.checkpoint.written[file].filter(|w| !w.is_long() && !self.defrag.holds_blocks());
        self.chunks.freeze(file, after.is_none());
        let tombstones = self.tombstones.all().chain(self.corruption_notes()).collect();
        let checkpoint = &mut self.checkpoint;
        checkpoint.position = self.store.log.head();
        checkpoint.push(&CheckpointEntry::Head {
            version: FormatVersion::V1,
            position: checkpoint.position,
            store_tag: self.store.config().tag,
            segments: self.store.alloc.segments(),
        });
        let (by, since) = (self.store.config().incarnation, after.map(|w| w.sequence));
        checkpoint.push(&CheckpointEntry::Written { by, since });
        checkpoint.tombstones = tombstones;
        checkpoint.horizon = Some(self.tombstones.horizon());
        checkpoint.after = after;
        checkpoint.next_block = after.map_or(0, |w| w.blocks());
        checkpoint.pending = 0;
        checkpoint.phase = CheckpointPhase::Pages { left: todo.len(), todo };
    }

    /// Step 3: writes a page over the older of its two copies.
    fn write_page(&mut self, key: PageKey, base: &Page, out: &mut Outbox) {
        let page = self.store.crcs.merged(key, base);
        let twin = page.version % 2 * BLOCK_BYTES as u64;
        let offset = key.1 as u64 * PAGE_PAIR_BYTES + twin;
        let data = page.encode().into();
        self.store.crcs.loaded(key, page);
        self.store.checkpoint_write(FileRef::Extents(key.0), offset, data, out);
    }

    pub(crate) fn checkpoint_event(&mut self, done: CheckpointDone, out: &mut Outbox) {
        match (done, &mut self.checkpoint.phase) {
            (CheckpointDone::PageRead(key, Some(page)), _) => self.write_page(key, &page, out),
            (CheckpointDone::PageRead(key, None), CheckpointPhase::Pages { left, .. }) => {
                // Both copies are damaged, so the checksums of old blocks are lost. Reads of these blocks fail
                // as corrupt, and repair replaces the chunk. Replace both copies: an old one that can be read
                // again later would count instead of the new one.
                *left += 1;
                self.checkpoint.pending += 1;
                // Recovery refuses a page that has gone back to a lower version. This one is above all earlier ones.
                let version = (self.store.config().incarnation << 32) + 2 * self.checkpoint.sequence;
                self.write_page(key, &Page { version, ..Page::empty(key.1) }, out);
                let first = self.store.crcs.cached(key).cloned().expect("it was just written");
                self.write_page(key, &first, out);
            }
            (CheckpointDone::Wrote, CheckpointPhase::Pages { left, .. }) => {
                *left -= 1;
                self.checkpoint.pending -= 1;
            }
            (CheckpointDone::Wrote, _) => self.checkpoint.pending -= 1,
            (CheckpointDone::Synced, CheckpointPhase::PagesSync) => {
                self.checkpoint.pending -= 1;
                if self.checkpoint.pending == 0 {
                    self.checkpoint.phase = CheckpointPhase::Index { done: false };
                }
            }
            (CheckpointDone::Synced, CheckpointPhase::IndexSync) => {
                // Step 6: this checkpoint counts.
                self.checkpoint.pending = 0;
                let (file, sequence) = (self.checkpoint.file(), self.checkpoint.sequence + 1);
                let Checkpoint { after, next_block, .. } = self.checkpoint;
                self.checkpoint.written[file] = Some(Written::after(after, sequence, next_block));
                self.checkpoint.sequence = sequence;
                self.store.checkpoint_counts(self.checkpoint.position);
                let free = self.defrag.checkpoint_counts(self.now);
                self.store.free(free);
                self.checkpoint.phase = CheckpointPhase::Idle;
            }
            (done, phase) => panic!("{done:?} in {phase:?}"),
        }
    }

    /// Step 5: writes the next block of the checkpoint.
    fn write_index_block(&mut self, out: &mut Outbox) {
        const ROOM: usize = CHECKPOINT_BLOCK_BYTES - CHECKPOINT_HEAD_BYTES;
        let mut entries: Vec<Vec<u8>> = vec![];
        let mut bytes = 0;
        let mut last = false;
        loop {
            let Some(entry) = self.checkpoint.next_entry(&mut self.chunks) else {
                last = true;
                break;
            };
            assert!(entry.len() + 4 <= ROOM, "an entry of {} bytes is too long", entry.len());
            if bytes + entry.len() + 4 > ROOM {
                self.checkpoint.entries.push_front(entry);
                break;
            }
            bytes += entry.len() + 4;
            entries.push(entry);
        }
        let index = self.checkpoint.next_block;
        self.checkpoint.next_block += 1;
        self.checkpoint.pending = 1;
        self.checkpoint.phase = CheckpointPhase::Index { done: last };
        let mut block = checkpoint_block(self.checkpoint.sequence + 1, index, last, &entries);
        if last {
            self.store.crcs.versions.add_to(&mut block, bytes);
        }
        let file = FileRef::Checkpoint(self.checkpoint.file() as u32);
        self.store.checkpoint_write(file, index as u64 * CHECKPOINT_BLOCK_BYTES as u64, block.into(), out);
    }
}
