//! Checkpoints write the index and the checksums to disk, so that the log before them can be reused. Before
//! that, small writes are written back (`write_back.rs`). Checkpoints run in the background with few disk
//! operations at a time. Writes wait for one only if the log is full. Most checkpoints contain only what has
//! changed since the last one in the same file, because the index of a million chunks has tens of megabytes.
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
use crate::context::Context;
use crate::io::FileRef;
use crate::store::checkpoint::{CheckpointFile, checkpoint_block};
use crate::store::crc::PageKey;
use crate::store::format::{
    CHECKPOINT_BLOCK_BYTES, CHECKPOINT_HEAD_BYTES, CheckpointEntry, FormatVersion, PAGE_PAIR_BYTES, Page,
    Record,
};
use crate::store::state::ChunkState;
use crate::store::{CheckpointDone, OnDurable};
use crate::upkeep::defrag::Defrag;
use crate::upkeep::mover::Mover;
use crate::upkeep::write_back::{DISK_OPS_MAX, WriteBack};
use common::limits::BLOCK_BYTES;
use common::{ChunkHandle, Epoch, Mutant, Span, Time};
use std::collections::VecDeque;
use std::sync::Arc;

/// Start a checkpoint when it would free this many eighths of the ring.
const TRIGGER_LOG_EIGHTHS: u64 = 2;
/// If nothing was logged for this long, in milliseconds, write everything back: clients on this host cannot
/// read the store's files directly while data is in the log. Do not start sooner, since until then new small
/// files are read from memory.
const IDLE_CHECKPOINT_MS: u64 = 5000;
/// Minimum number of bytes in the log for a checkpoint after a quiet period.
const IDLE_LOG_BYTES_MIN: u64 = 1024 * 1024;
/// A checkpoint that frees space writes back at full speed if less than 1/32 of the ring is in use. Otherwise
/// the write-back is paced for the sake of clients, and can take seconds.
const UNPACED_LOG_DIVISOR: u64 = 32;
const TOMBSTONES_PER_ENTRY: usize = 4096;

#[derive(Clone, Debug, Default)]
enum CheckpointPhase {
    #[default]
    Idle,
    /// Small writes are written back. A checkpoint follows if `with_checkpoint` is set. With `paced`, the
    /// rate is limited for the sake of clients.
    WritingBack {
        with_checkpoint: bool,
        paced: bool,
    },
    /// Data is moved to other blocks.
    Moving,
    WritingPages {
        todo: Vec<PageKey>,
        left: usize,
    },
    SyncingPages,
    WritingIndex {
        done: bool,
    },
    SyncingIndex,
}

/// The current checkpoint, and what is known of earlier ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Checkpoint {
    phase: CheckpointPhase,
    /// A checkpoint was requested. The value says whether it defragments.
    requested: Option<bool>,
    /// The log's head, and when it last moved.
    last_log_change: (u64, Time),
    /// The log's head when the last checkpoint after a quiet time began.
    last_idle_head: u64,
    pub write_back: WriteBack,
    /// Sequence number of the last durable checkpoint.
    sequence: u64,
    pending_ops: usize,
    /// The content of each of the two checkpoint files, if this process has written it.
    written_files: [Option<CheckpointFile>; 2],
    /// The frozen content: the log position, the entries to write before those of the next chunk, the
    /// tombstones.
    log_position: u64,
    entries: VecDeque<Vec<u8>>,
    tombstones: VecDeque<(ChunkHandle, Epoch)>,
    horizon: Option<ChunkHandle>,
    /// The file state on which an incremental checkpoint builds (`None` for a full one), and the next block
    /// to write.
    base: Option<CheckpointFile>,
    next_block: u32,
}

impl Checkpoint {
    pub fn new(sequence: u64) -> Checkpoint {
        Checkpoint { sequence, ..Checkpoint::default() }
    }

    /// The file for the next checkpoint.
    fn next_file(&self) -> usize {
        ((self.sequence + 1) % 2) as usize
    }

    fn next_entry(&mut self, chunks: &mut Chunks) -> Option<Vec<u8>> {
        while self.entries.is_empty()
            && let Some((handle, state)) = chunks.next_frozen()
        {
            let is_real = |state: &Arc<ChunkState>| state.config.epoch.number() > 0;
            match state.filter(is_real) {
                Some(state) => state.dump().iter().for_each(|entry| self.push(entry)),
                None if self.base.is_some() => self.push(&CheckpointEntry::ChunkRemoved(handle)),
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
        matches!(self.phase, CheckpointPhase::Idle) && self.requested.is_none()
    }

    /// Requests a checkpoint, with or without defragmentation.
    pub(super) fn request(&mut self, defragments: bool) {
        self.requested = Some(defragments);
    }

    /// Starts a write-back, and a checkpoint with it, if that is due. Returns whether it did.
    fn begin(&mut self, mover: &mut Mover, chunks: &Chunks, cx: &mut Context) -> bool {
        let is_quiet = self.is_due_when_idle(&mover.defrag, cx);
        let is_long = cx.store.log.used_bytes() > cx.store.log.capacity() / 8 * TRIGGER_LOG_EIGHTHS;
        let compacts = !is_long
            && self.requested.is_none()
            && mover.compaction.advance(mover.holds_blocks(), chunks, cx);
        let is_due = is_long
            || cx.tombstones.needs_pruning()
            || mover.is_overdue(cx.now)
            || mover.trims.needs_checkpoint();
        let with_checkpoint = is_quiet || is_due || compacts || self.requested.is_some();
        if !with_checkpoint && !self.write_back.is_due(cx) {
            return false;
        }

        self.write_back.begin(cx);
        let inline = chunks_to_write_back(&mut mover.defrag, chunks);
        let frees_space = compacts || !is_long && mover.trims.needs_checkpoint();
        let paced = !is_quiet && self.requested.is_none() && (!frees_space || has_large_backlog(&inline, cx));

        if with_checkpoint {
            if self.requested == Some(false) {
                mover.stop();
            }
            let may_defragment = !compacts && (is_quiet || mover.defrag.is_load_light(cx.now));
            if self.requested.take().unwrap_or(may_defragment) {
                mover.begin_defragmentation(chunks, cx)
            } else {
                mover.defrag.postpone(cx.now)
            }
            if compacts {
                mover.begin_compaction();
            }
            // Even if nothing was logged since the last checkpoint, there may be data to write back:
            // writes that were not committed then may be by now, and a commit need not be logged.
            if inline.is_empty() && !cx.store.has_unsaved_log() && !mover.has_work() {
                return false;
            }
        }

        self.write_back.set_chunks(inline);
        self.phase = CheckpointPhase::WritingBack { with_checkpoint, paced };
        true
    }

    /// Starts a checkpoint when one is due, and continues the current one.
    pub fn drive(&mut self, mover: &mut Mover, chunks: &mut Chunks, cx: &mut Context) {
        if cx.store.failure().is_some() {
            return;
        }

        loop {
            match &mut self.phase {
                CheckpointPhase::Idle => {
                    mover.trim(chunks, cx);
                    if !self.begin(mover, chunks, cx) {
                        return;
                    }
                }
                &mut CheckpointPhase::WritingBack { with_checkpoint, paced } => {
                    match self.write_back.drive(paced && self.requested.is_none(), chunks, cx) {
                        false => return,
                        true if !with_checkpoint => self.phase = CheckpointPhase::Idle,
                        true if mover.has_moves() => self.phase = CheckpointPhase::Moving,
                        true => self.freeze_content(mover, chunks, cx),
                    }
                }
                CheckpointPhase::Moving => {
                    if !mover.drive(chunks, cx) {
                        return;
                    }
                    // Write back the small writes that arrived during the moves.
                    let inline = chunks_to_write_back(&mut mover.defrag, chunks);
                    let paced = mover.compaction.is_running() && has_large_backlog(&inline, cx);
                    if paced {
                        self.write_back.begin(cx);
                    }
                    self.write_back.set_chunks(inline);
                    self.phase = CheckpointPhase::WritingBack { with_checkpoint: true, paced };
                }
                CheckpointPhase::WritingPages { todo, left } => {
                    if *left == 0 && Mutant::PagesUnsynced.on() {
                        self.phase = CheckpointPhase::WritingIndex { done: false };
                        continue;
                    }
                    if *left == 0 {
                        self.pending_ops = cx.store.checkpoint_sync_extents(&mut cx.out);
                        self.phase = match self.pending_ops {
                            0 => CheckpointPhase::WritingIndex { done: false },
                            _ => CheckpointPhase::SyncingPages,
                        };
                        continue;
                    }

                    if self.pending_ops >= DISK_OPS_MAX {
                        return;
                    }
                    let Some(key) = todo.pop() else { return };
                    self.pending_ops += 1;
                    match cx.store.crcs.cached_page(key).cloned() {
                        Some(page) => self.write_page(key, &page, cx),
                        None => cx.store.checkpoint_read_page(key, &mut cx.out),
                    }
                }
                CheckpointPhase::WritingIndex { done } => {
                    if self.pending_ops > 0 {
                        return;
                    }
                    if *done {
                        self.phase = CheckpointPhase::SyncingIndex;
                        self.pending_ops = 1;
                        let file = FileRef::Checkpoint(self.next_file() as u32);
                        cx.store.checkpoint_sync(file, &mut cx.out);
                        return;
                    }
                    self.write_index_block(chunks, cx);
                }
                CheckpointPhase::SyncingPages | CheckpointPhase::SyncingIndex => return,
            }
        }
    }

    /// Whether clients have not written for a while, and there is enough to write back or to defragment. Data
    /// in extents can be read directly by clients on this host, takes no memory, and need not be replayed.
    fn is_due_when_idle(&mut self, defrag: &Defrag, cx: &Context) -> bool {
        let head = cx.store.log.head();
        if self.last_log_change.0 != head {
            self.last_log_change = (head, cx.now);
        }
        if cx.now.since(self.last_log_change.1) < Span::from_ms(IDLE_CHECKPOINT_MS) {
            return false;
        }
        let is_first = self.last_idle_head != head && cx.store.log.used_bytes() > IDLE_LOG_BYTES_MIN;
        if is_first {
            self.last_idle_head = head;
        }
        is_first || defrag.is_due(cx.now)
    }

    /// Step 2: freezes the content of the checkpoint.
    fn freeze_content(&mut self, mover: &Mover, chunks: &mut Chunks, cx: &mut Context) {
        let todo = cx.store.crcs.freeze();
        let queued = cx.store.log.queued_total();
        let in_batches = cx.store.log.batched_total();
        cx.tombstones.prune(queued, in_batches, |handle| chunks.contains(handle));

        let file = self.next_file();
        // Vacated blocks may be reused only when no checkpoint refers to them: the log does not record moves,
        // and recovery can fall back to any earlier checkpoint in a file. So after moves, replace the file
        // with a full checkpoint.
        let after = self.written_files[file].filter(|w| !w.needs_rewrite() && !mover.holds_blocks());
        chunks.freeze(file, after.is_none());

        self.log_position = cx.store.log.head();
        self.push(&CheckpointEntry::Head {
            version: FormatVersion::V1,
            position: self.log_position,
            store_tag: cx.store.config().tag,
            segments: cx.store.alloc.segments(),
        });
        let incarnation = cx.store.config().incarnation;
        let since = after.map(|w| w.sequence);
        self.push(&CheckpointEntry::WrittenBy { incarnation, since });

        let corrupt = cx.lists.corrupt.iter().chain(&cx.lists.corrupt_before_restart);
        let notes = corrupt.filter_map(|&handle| Some((handle, chunks.get(handle)?.corruption_marker()?)));
        self.tombstones = cx.tombstones.all().chain(notes).collect();
        self.horizon = Some(cx.tombstones.horizon());

        self.base = after;
        self.next_block = after.map_or(0, |w| w.blocks());
        self.pending_ops = 0;
        self.phase = CheckpointPhase::WritingPages { left: todo.len(), todo };
    }

    /// Step 3: writes a page over the older of its two copies.
    fn write_page(&mut self, key: PageKey, base: &Page, cx: &mut Context) {
        let page = cx.store.crcs.merge_frozen(key, base);
        let twin = page.version % 2 * BLOCK_BYTES as u64;
        let offset = key.number as u64 * PAGE_PAIR_BYTES + twin;
        let data = page.encode().into();
        cx.store.crcs.cache_page(key, page);
        cx.store.checkpoint_write(FileRef::Extents(key.segment), offset, data, &mut cx.out);
    }

    pub fn on_done(&mut self, done: CheckpointDone, mover: &mut Mover, cx: &mut Context) {
        match (done, &mut self.phase) {
            (CheckpointDone::PageRead(key, Some(page)), _) => self.write_page(key, &page, cx),
            (CheckpointDone::PageRead(key, None), CheckpointPhase::WritingPages { left, .. }) => {
                // Both copies are damaged, so the checksums of old blocks are lost. Reads of these blocks
                // fail as corrupt, and repair replaces the chunk. Replace both copies: an old one that can be
                // read again later would count instead of the new one.
                *left += 1;
                self.pending_ops += 1;
                // Recovery refuses a page whose version has decreased, so choose a version above all earlier
                // ones.
                let version = (cx.store.config().incarnation << 32) + 2 * self.sequence;
                self.write_page(key, &Page { version, ..Page::empty(key.number) }, cx);
                let first = cx.store.crcs.cached_page(key).cloned().expect("it was just written");
                self.write_page(key, &first, cx);
            }
            (CheckpointDone::Wrote, CheckpointPhase::WritingPages { left, .. }) => {
                *left -= 1;
                self.pending_ops -= 1;
            }
            (CheckpointDone::Wrote, _) => self.pending_ops -= 1,
            (CheckpointDone::Synced, CheckpointPhase::SyncingPages) => {
                self.pending_ops -= 1;
                if self.pending_ops == 0 {
                    self.phase = CheckpointPhase::WritingIndex { done: false };
                }
            }
            (CheckpointDone::Synced, CheckpointPhase::SyncingIndex) => {
                // Step 6: the checkpoint is durable, and recovery would use it.
                self.pending_ops = 0;
                let file = self.next_file();
                let sequence = self.sequence + 1;
                let Checkpoint { base: after, next_block, .. } = *self;
                self.written_files[file] =
                    Some(CheckpointFile::after_checkpoint(after, sequence, next_block));
                self.sequence = sequence;
                cx.store.on_checkpoint_durable(self.log_position);

                let frees_trimmed = mover.trims.on_checkpoint_durable();
                let frees_victims = mover.compaction.has_pinned_blocks();
                let free = mover.on_checkpoint_durable(cx.now);
                if frees_victims || frees_trimmed {
                    // This record makes recovery refuse a copy of the directory whose checkpoints predate the
                    // moves. Their chunks would refer to other chunks' data, with valid checksums.
                    cx.store.record(&Record::needing_checkpoint(sequence - 1), OnDurable::Free(free))
                } else {
                    cx.store.free(free)
                }
                self.phase = CheckpointPhase::Idle;
            }
            (done, phase) => panic!("{done:?} in {phase:?}"),
        }
    }

    /// Step 5: writes the next block of the checkpoint.
    fn write_index_block(&mut self, chunks: &mut Chunks, cx: &mut Context) {
        const BODY_BYTES: usize = CHECKPOINT_BLOCK_BYTES - CHECKPOINT_HEAD_BYTES;

        let mut entries: Vec<Vec<u8>> = vec![];
        let mut bytes = 0;
        let mut last = false;
        loop {
            let Some(entry) = self.next_entry(chunks) else {
                last = true;
                break;
            };
            assert!(entry.len() + 4 <= BODY_BYTES, "an entry of {} bytes is too long", entry.len());
            if bytes + entry.len() + 4 > BODY_BYTES {
                self.entries.push_front(entry);
                break;
            }
            bytes += entry.len() + 4;
            entries.push(entry);
        }

        let index = self.next_block;
        self.next_block += 1;
        self.pending_ops = 1;
        self.phase = CheckpointPhase::WritingIndex { done: last };

        let mut block = checkpoint_block(self.sequence + 1, index, last, &entries);
        if last {
            cx.store.crcs.versions.add_to(&mut block, bytes);
        }
        let file = FileRef::Checkpoint(self.next_file() as u32);
        let offset = index as u64 * CHECKPOINT_BLOCK_BYTES as u64;
        cx.store.checkpoint_write(file, offset, block.into(), &mut cx.out);
    }
}

/// Whether these chunks may have much data to write back.
fn has_large_backlog(inline: &VecDeque<ChunkHandle>, cx: &Context) -> bool {
    !inline.is_empty() && cx.store.log.used_bytes() > cx.store.log.capacity() / UNPACED_LOG_DIVISOR
}

/// The chunks with data that must be written back. Only chunks that have changed can have such data, or
/// have become fragmented.
fn chunks_to_write_back(defrag: &mut Defrag, chunks: &Chunks) -> VecDeque<ChunkHandle> {
    let mut inline = VecDeque::new();
    for chunk in chunks.dirty() {
        defrag.track_if_fragmented(chunk.handle(), &chunk.state);
        if chunk.state.extents.has_inline() {
            inline.push_back(chunk.handle());
        }
    }
    inline
}
