//! Finds the extents that refer to the blocks of the victims, and changes them when the blocks have moved.
//! The index leads only from chunks to blocks, so a round scans it once.
//!
//! Compaction moves blocks as they are, with their checksums, and changes all extents that refer to them in
//! one step. So forks go on sharing them. A block stays where it is unless the extents that were found are
//! all of its references: the others belong to uncommitted writes, to newer forks, or to data that is about
//! to be freed.

use crate::chunks::Chunks;
use crate::context::Context;
use crate::store::alloc::{Alloc, Blocks};
use crate::store::index::{Extent, FreedBlocks, Location};
use crate::store::read::Part;
use common::limits::BLOCK_BYTES;
use common::{ChunkHandle, Mutant};
use std::cmp::Reverse;
use std::collections::BTreeSet;

const BLOCK: u32 = BLOCK_BYTES as u32;
/// Work limit of one scan step, in chunks plus extents. A step always finishes its current chunk.
const SCAN_STEP_ITEMS: usize = 4096;

/// Consecutive blocks with consecutive bytes of a chunk. A fork has them at the same offset as its original.
/// Of runs that begin with the same block, the longest sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BlockRun {
    segment: u32,
    block: u32,
    /// The bytes that the checksums cover. Only the last block can be partly filled.
    bytes: Reverse<u32>,
    /// Offset in the chunk of the first byte of the first block.
    offset: u32,
}

impl BlockRun {
    /// The blocks of an extent, if it is on disk.
    fn of(extent: &Extent) -> Option<BlockRun> {
        let Location::Disk { segment, block } = extent.location else { return None };
        let offset = extent.offset.checked_sub(extent.run_offset)?;
        Some(BlockRun { segment, block, bytes: Reverse(extent.run_len), offset })
    }

    fn blocks(&self) -> Blocks {
        Blocks { segment: self.segment, block: self.block, count: self.bytes.0.div_ceil(BLOCK) }
    }

    fn end(&self) -> u32 {
        self.block + self.blocks().count
    }

    /// The part from the block `from` up to `to`. `None` if it has no block there.
    fn clip(&self, from: u32, to: u32) -> Option<BlockRun> {
        let block = from.max(self.block);
        let end = to.min(self.end());
        (block < end).then(|| {
            let cut = (block - self.block) * BLOCK;
            let bytes = Reverse((self.bytes.0 - cut).min((end - block) * BLOCK));
            BlockRun { block, bytes, offset: self.offset + cut, ..*self }
        })
    }

    /// The parts of these chunks' extents that lie in this run. `None` if its blocks have further references.
    fn references(
        &self,
        handles: impl Iterator<Item = ChunkHandle>,
        chunks: &Chunks,
        alloc: &Alloc,
    ) -> Option<Vec<ExtentRef>> {
        let mut counts = vec![0; self.blocks().count as usize];
        let mut found = vec![];
        for chunk in handles.filter_map(|handle| chunks.get(handle)) {
            for extent in chunk.state.extents.range(self.offset, self.offset + self.bytes.0) {
                let is_inside = |part: &BlockRun| self.clip(part.block, part.end()) == Some(*part);
                if let Some(part) = BlockRun::of(&extent).filter(is_inside) {
                    (part.block..part.end()).for_each(|block| counts[(block - self.block) as usize] += 1);
                    found.push(ExtentRef { handle: chunk.handle(), extent });
                }
            }
        }
        let is_all = |(count, block): (u32, u32)| count == alloc.references(self.segment, block);
        counts.into_iter().zip(self.block..).all(is_all).then_some(found)
    }
}

/// An extent of a chunk, or a part of one.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ExtentRef {
    handle: ChunkHandle,
    extent: Extent,
}

/// Blocks in use, with all references to them.
#[derive(Clone, Debug)]
pub(in crate::upkeep) struct LiveRun {
    run: BlockRun,
    /// Sorted by chunk and offset.
    references: Vec<ExtentRef>,
}

impl LiveRun {
    pub fn bytes(&self) -> u32 {
        self.run.bytes.0
    }

    /// The chunk to mark as corrupt if the read fails, and the parts to read. If no chunk has all of the
    /// blocks, none is blamed, and the scrub finds the right one.
    pub fn parts(&self) -> (ChunkHandle, Vec<Part>) {
        let BlockRun { segment, block, bytes: Reverse(len), offset } = self.run;
        let has_all = |reference: &&ExtentRef| BlockRun::of(&reference.extent) == Some(self.run);
        let handle = self.references.iter().find(has_all).map_or(ChunkHandle::HOLE, |found| found.handle);
        let location = Location::Disk { segment, block };
        let all = Extent { offset, len, run_offset: 0, run_len: len, location, last: Default::default() };
        (handle, vec![Part::Extent(all, None)])
    }

    /// Makes all extents refer to the copy of the blocks in `target`, and returns their references to the old
    /// blocks. `None` if the references have changed since the blocks were read.
    pub fn move_to(&self, target: Blocks, chunks: &mut Chunks, cx: &mut Context) -> Option<Vec<Blocks>> {
        let handles: BTreeSet<_> = self.references.iter().map(|reference| reference.handle).collect();
        let now = self.run.references(handles.iter().copied(), chunks, &cx.store.alloc);
        let is_unchecked =
            Mutant::MovedDespiteWrite.on() && handles.iter().all(|handle| chunks.contains(*handle));
        if now.as_ref() != Some(&self.references) && !is_unchecked {
            return None;
        }
        let mut freed = FreedBlocks::default();
        for ExtentRef { handle, extent } in &self.references {
            let old = extent.blocks().expect("the extent is on disk");
            let block = target.block + old.block - self.run.block;
            let moved =
                Extent { location: Location::Disk { segment: target.segment, block }, ..extent.clone() };
            let mut replica = chunks.open(*handle).expect("its extents were just compared");
            replica.chunk.state_mut().extents.put_extent(moved, &mut freed);
        }
        assert!(freed.shared.is_empty(), "extents are cut between blocks");
        cx.store.alloc.copy_references(self.run.blocks(), target);
        Some(freed.free)
    }
}

/// The chunks that had data in the victims when the scan saw them.
#[derive(Clone, Debug, Default)]
pub(super) struct VictimRuns {
    last_scanned: Option<ChunkHandle>,
    runs: BTreeSet<(BlockRun, ChunkHandle)>,
}

impl VictimRuns {
    /// Looks at the next chunks. Returns true when it has seen all.
    pub fn scan(&mut self, chunks: &Chunks, alloc: &Alloc) -> bool {
        use std::ops::Bound::{Excluded, Unbounded};
        let mut seen = 0;
        for chunk in chunks.range((self.last_scanned.map_or(Unbounded, Excluded), Unbounded)) {
            if seen >= SCAN_STEP_ITEMS {
                return false;
            }
            seen += 1 + chunk.state.extents.count();
            for run in chunk.state.extents.iter().filter_map(BlockRun::of) {
                let parts = run.blocks().by_window().filter(|part| alloc.is_victim(part.window()));
                let parts = parts.filter_map(|part| run.clip(part.block, part.block + part.count));
                self.runs.extend(parts.map(|part| (part, chunk.handle())));
            }
            self.last_scanned = Some(chunk.handle());
        }
        true
    }

    /// The next blocks that can be moved, at most `count_max`. Those of `pinned` chunks stay.
    pub fn next_run(
        &mut self,
        count_max: u32,
        pinned: &BTreeSet<ChunkHandle>,
        chunks: &Chunks,
        alloc: &Alloc,
    ) -> Option<LiveRun> {
        loop {
            let (first, _) = self.runs.first()?;
            let run = first.clip(first.block, first.block + count_max)?;
            let mut handles = BTreeSet::new();
            while let Some(&(other, handle)) = self.runs.first()
                && other.segment == run.segment
                && other.block < run.end()
            {
                self.runs.pop_first();
                self.runs.extend(other.clip(run.end(), other.end()).map(|rest| (rest, handle)));
                handles.insert(handle);
            }
            if let Some(references) = run.references(handles.difference(pinned).copied(), chunks, alloc) {
                return Some(LiveRun { run, references });
            }
        }
    }
}
