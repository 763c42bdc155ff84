//! Moves committed data to other blocks, as a step of a checkpoint. Defragmentation (`defrag.rs`) and
//! compaction (`compaction.rs`) choose the data and its new place.
//!
//! As when data is written back from the log, the data is in its new place before the index refers to it. No
//! response depends on the move, so the log does not contain it. But an older checkpoint still refers to the
//! old blocks. They become free when both checkpoint files are newer, since the log may be replayed from
//! either.

use crate::chunks::Chunks;
use crate::context::{Context, ReadFor, Timer};
use crate::store::alloc::Blocks;
use crate::store::read::{Part, ReadResult, join_pieces};
use crate::store::{OnWritten, SpaceClass};
use crate::upkeep::compaction::{Compaction, LiveRun};
use crate::upkeep::defrag::{AdjacentExtents, Defrag};
use crate::upkeep::trim::Trims;
use bytes::Bytes;
use common::limits::BLOCK_BYTES;
use common::{ChunkHandle, Mutant, Span, Time};

/// Maximum number of bytes that one checkpoint moves: about four times what the log contains when a
/// checkpoint starts.
pub(super) const MOVED_BYTES_MAX: u64 = 256 << 20;
/// Defragmentation uses at most a quarter of the free space, since the data exists twice for a while.
const FREE_SPACE_DIVISOR: u64 = 4;
/// Maximum rate in bytes per second. It protects clients that read the store's files directly, which
/// `CopyThrottle` does not see.
const MOVED_BYTES_PER_S: u64 = 64 << 20;
/// Pause after moves have run out of time or space. Also the longest time that pinned blocks wait for a
/// checkpoint.
pub(super) const RETRY_PAUSE: Span = Span::from_ms(60_000);
/// Moves end when this many eighths of the log's ring are in use. The rest must last until the index is
/// written, or new writes would be refused. Compaction ends sooner, since it also runs while clients write
/// much.
const DEFRAG_LOG_EIGHTHS: u64 = 3;
const COMPACTION_LOG_EIGHTHS: u64 = 2;

/// Why a checkpoint moves data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MovePurpose {
    Defragment,
    Compact,
}

/// Data to move, with the extents that refer to it.
#[derive(Clone, Debug)]
enum MoveSource {
    Extents(AdjacentExtents),
    Run(LiveRun),
}

impl MoveSource {
    /// The chunk to mark as corrupt if the read fails, and the parts to read.
    fn parts(&self) -> (ChunkHandle, Vec<Part>) {
        match self {
            MoveSource::Extents(fragments) => fragments.parts(),
            MoveSource::Run(run) => run.parts(),
        }
    }

    fn bytes(&self) -> u32 {
        match self {
            MoveSource::Extents(fragments) => fragments.bytes(),
            MoveSource::Run(run) => run.bytes(),
        }
    }
}

/// Data that is being moved, and the blocks for it.
#[derive(Clone, Debug)]
struct Relocation {
    source: MoveSource,
    target: Blocks,
    /// The checksums of the data, once it has been read and verified.
    crcs: Option<Vec<u32>>,
}

/// Relocations to consecutive blocks, which one disk operation writes.
#[derive(Clone, Debug)]
struct Batch {
    target: Blocks,
    relocations: Vec<Relocation>,
    /// The data of each relocation, until it is written. It is empty if the read is in progress or has
    /// failed.
    data: Vec<Bytes>,
    reads_left: usize,
}

impl Batch {
    /// The data of all relocations, each from the start of its blocks on.
    fn take_data(&mut self) -> Bytes {
        let mut data = std::mem::take(&mut self.data);
        if data.len() == 1 {
            return data.remove(0);
        }
        let mut all = vec![0; self.target.count as usize * BLOCK_BYTES];
        for (relocation, bytes) in self.relocations.iter().zip(data) {
            let at = (relocation.target.block - self.target.block) as usize * BLOCK_BYTES;
            all[at..at + bytes.len()].copy_from_slice(&bytes);
        }
        all.into()
    }
}

/// The moves in progress, and the blocks that earlier moves have vacated.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mover {
    pub defrag: Defrag,
    pub compaction: Compaction,
    pub trims: Trims,
    /// Why this checkpoint moves data. `None` if it does not, or has finished that.
    purpose: Option<MovePurpose>,
    /// The data that is being read or written.
    batch: Option<Batch>,
    /// Data that has been written, and to which the index does not refer yet.
    unindexed: Vec<Relocation>,
    /// Number of bytes that this checkpoint may still move.
    budget_bytes: u64,
    next_read_at: Time,
    /// Blocks that the index no longer uses. They become `pinned_blocks` when this checkpoint is durable.
    vacated: Vec<Blocks>,
    /// Blocks to which only the older checkpoint refers. They are freed when the next one has replaced it.
    pinned_blocks: Vec<Blocks>,
    /// Since when `pinned_blocks` have waited for that checkpoint. `None` if there are none.
    pinned_since: Option<Time>,
}

impl Mover {
    /// The state after recovery. Only the older checkpoint refers to the blocks `pinned_blocks`.
    pub fn recovered(pinned_blocks: Vec<Blocks>, chunks: &Chunks) -> Mover {
        let held_since = (!pinned_blocks.is_empty()).then_some(Time(0));
        let defrag = Defrag::recovered(chunks);
        let trims = Trims::recovered(chunks);
        Mover { defrag, trims, pinned_blocks, pinned_since: held_since, ..Mover::default() }
    }

    /// Trims truncated chunks, if that is due. Their blocks wait for checkpoints like those of moved data.
    pub fn trim(&mut self, chunks: &mut Chunks, cx: &Context) {
        self.vacated.extend(self.trims.run_round(chunks, cx));
    }

    /// Whether a checkpoint file still refers to blocks that moves or trims have vacated.
    pub fn holds_blocks(&self) -> bool {
        !self.vacated.is_empty() || !self.pinned_blocks.is_empty()
    }

    /// Whether this checkpoint may still move data.
    pub fn has_moves(&self) -> bool {
        self.purpose.is_some()
    }

    /// Whether the mover needs a checkpoint even if nothing was logged.
    pub fn has_work(&self) -> bool {
        self.has_moves() || self.pinned_since.is_some() || self.trims.needs_checkpoint()
    }

    /// Whether pinned blocks have waited so long that a checkpoint must start even while clients write.
    pub fn is_overdue(&self, now: Time) -> bool {
        self.pinned_since.is_some_and(|since| now.since(since) >= RETRY_PAUSE)
    }

    /// Stops further moves, so that the checkpoint ends soon and no other follows at once.
    pub fn stop(&mut self) {
        self.budget_bytes = 0;
        self.compaction.interrupt();
    }

    /// A checkpoint is durable. Returns the blocks to which no checkpoint refers any more.
    pub fn on_checkpoint_durable(&mut self, now: Time) -> Vec<Blocks> {
        let mut free = std::mem::replace(&mut self.pinned_blocks, std::mem::take(&mut self.vacated));
        if Mutant::MovedBlocksFreed.on() {
            free.append(&mut self.pinned_blocks);
        }
        self.pinned_since = (!self.pinned_blocks.is_empty()).then_some(now);
        self.defrag.on_checkpoint_durable(now);
        self.compaction.on_checkpoint_durable(now);
        free
    }

    /// Makes the checkpoint that is starting defragment chunks.
    pub fn begin_defragmentation(&mut self, chunks: &Chunks, cx: &Context) {
        self.purpose = self.defrag.begin(chunks).then_some(MovePurpose::Defragment);
        self.budget_bytes = MOVED_BYTES_MAX.min(cx.store.alloc.long_run_bytes() / FREE_SPACE_DIVISOR);
    }

    /// Makes the checkpoint that is starting move data for compaction.
    pub fn begin_compaction(&mut self) {
        self.purpose = self.compaction.has_moves().then_some(MovePurpose::Compact);
        self.budget_bytes = MOVED_BYTES_MAX;
    }

    /// Moves the next data. Returns true if nothing is left, so that the checkpoint can continue.
    pub fn drive(&mut self, chunks: &mut Chunks, cx: &mut Context) -> bool {
        while self.batch.is_none() {
            let Some(purpose) = self.purpose else { return true };
            if purpose == MovePurpose::Compact {
                self.update_index(chunks, cx);
            }
            if self.next_read_at > cx.now && self.budget_bytes > 0 {
                cx.timers.set(self.next_read_at, Timer::MoverStep);
                return false;
            }
            match purpose {
                MovePurpose::Defragment => self.defragment(chunks, cx),
                MovePurpose::Compact => self.compact(chunks, cx),
            }
        }
        false
    }

    /// Begins to move the next fragments of a chunk, or finishes the chunk. The index is changed once for
    /// each chunk, since each change invalidates the locations that direct readers have cached.
    fn defragment(&mut self, chunks: &mut Chunks, cx: &mut Context) {
        let mut due = None;
        if let Some(fragments) = self.defrag.next_extents(chunks, &cx.store.alloc) {
            let bytes = fragments.bytes().next_multiple_of(BLOCK_BYTES as u32);
            let has_time = self.budget_bytes >= bytes as u64 && log_is_within(DEFRAG_LOG_EIGHTHS, cx);
            if let Some(Ok(target)) = has_time.then(|| cx.store.allocate(bytes, SpaceClass::Normal)) {
                return self.begin_batch(vec![MoveSource::Extents(fragments)], target, cx);
            }
            due = Some(cx.now + RETRY_PAUSE);
        } else if self.defrag.next_chunk() {
            return self.update_index(chunks, cx);
        }
        self.update_index(chunks, cx);
        // The vacated blocks become free only after one more checkpoint.
        self.defrag.end(if self.vacated.is_empty() { due } else { Some(cx.now) });
        self.purpose = None;
    }

    /// Starts the next batch of moves out of the victim windows. If this checkpoint's budget is used up, the
    /// next one continues.
    fn compact(&mut self, chunks: &Chunks, cx: &mut Context) {
        let has_time = self.budget_bytes > 0 && log_is_within(COMPACTION_LOG_EIGHTHS, cx);
        match has_time.then(|| self.compaction.next_runs(chunks, cx)).flatten() {
            Some((runs, target)) => {
                self.begin_batch(runs.into_iter().map(MoveSource::Run).collect(), target, cx)
            }
            None => self.purpose = None,
        }
    }

    /// Reads data for the blocks `target`, which are allocated. Each source begins with a block of its own.
    fn begin_batch(&mut self, sources: Vec<MoveSource>, target: Blocks, cx: &mut Context) {
        let bytes = u64::from(target.count) * BLOCK_BYTES as u64;
        self.budget_bytes = self.budget_bytes.saturating_sub(bytes);
        let least = cx.now + Span(bytes * 1_000_000_000 / MOVED_BYTES_PER_S);
        self.next_read_at = cx.copy_throttle.reserve(cx.now, bytes).max(least);
        let mut relocations = vec![];
        let mut block = target.block;
        for (index, source) in sources.into_iter().enumerate() {
            let (handle, parts) = source.parts();
            cx.read(handle, parts, ReadFor::Move(index));
            let count = source.bytes().div_ceil(BLOCK_BYTES as u32);
            relocations.push(Relocation { source, target: Blocks { block, count, ..target }, crcs: None });
            block += count;
        }
        assert_eq!(block, target.block + target.count, "the sources fill their room");
        let reads_left = relocations.len();
        self.batch = Some(Batch { target, relocations, data: vec![Bytes::new(); reads_left], reads_left });
    }

    /// The data of the relocation with this index has been read and verified. If that has failed, the data
    /// stays where it is, and the read has reported a corrupt chunk.
    pub fn on_read(&mut self, index: usize, result: ReadResult, cx: &mut Context) {
        let batch = self.batch.as_mut().expect("data is being moved");
        if let Ok((piece, bytes)) = result.map(join_pieces) {
            batch.relocations[index].crcs = Some(piece.crcs);
            batch.data[index] = bytes;
        }
        batch.reads_left -= 1;
        if batch.reads_left > 0 {
            return;
        }
        if batch.relocations.iter().any(|relocation| relocation.crcs.is_some()) {
            cx.store.write_piece(batch.target, batch.take_data(), OnWritten::Moved, &mut cx.out)
        } else {
            cx.store.free(vec![batch.target]);
            self.batch = None;
        }
    }

    /// The data is in its new place.
    pub fn on_written(&mut self) {
        let batch = self.batch.take().expect("data is being moved");
        self.unindexed.extend(batch.relocations);
    }

    /// Makes the index refer to the new places, except where the data has changed in the meantime.
    fn update_index(&mut self, chunks: &mut Chunks, cx: &mut Context) {
        for Relocation { source, target, crcs } in std::mem::take(&mut self.unindexed) {
            let left = crcs.as_ref().and_then(|crcs| match &source {
                MoveSource::Extents(fragments) => fragments.move_to(target, crcs, chunks),
                MoveSource::Run(run) => run.move_to(target, chunks, cx),
            });
            let (Some(crcs), Some(left)) = (crcs, left) else {
                cx.store.free(vec![target]);
                continue;
            };
            cx.store.crcs.set(target.segment, target.block, &crcs);
            self.vacated.extend(left);
            match source {
                MoveSource::Extents(fragments) => {
                    cx.counters.defragmented_bytes += u64::from(fragments.bytes())
                }
                MoveSource::Run(_) => self.compaction.on_moved(target.count, cx),
            }
        }
    }
}

fn log_is_within(eighths: u64, cx: &Context) -> bool {
    cx.store.log.used_bytes() <= cx.store.log.capacity() / 8 * eighths
}
