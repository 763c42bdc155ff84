//! Allocation of blocks in extent segments. The free runs are in memory only, and are rebuilt from the index
//! at start.

use super::block_counts::BlockCounts;
use super::format::{PAGE_CRCS, PAGE_PAIR_BYTES};
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX, WRITE_BYTES_MAX};
use std::collections::{BTreeMap, BTreeSet};

/// Runs of at least this many blocks have space for the largest write.
pub(crate) const LONG_RUN_BLOCKS: u32 = (WRITE_BYTES_MAX / BLOCK_BYTES) as u32;
/// Runs of fewer blocks have no space for a full fragment.
pub(crate) const PIECE_BLOCKS: u32 = (PIECE_BYTES_MAX / BLOCK_BYTES) as u32;
pub(crate) const WINDOW_BLOCKS: u32 = 4 * LONG_RUN_BLOCKS;

/// Short writes fill short runs first once these make up more than an eighth of all blocks. Until then they
/// get consecutive blocks, so that data written together stays together.
const SCATTERED_DIVISOR: u64 = 8;
/// Number of runs to examine for a short write. After that it gets a part of a long run.
const SCANNED_RUNS_MAX: u32 = 64;

/// The place of one block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockAddress {
    pub segment: u32,
    pub block: u32,
}

/// A run of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blocks {
    pub segment: u32,
    pub block: u32,
    pub count: u32,
}

impl Blocks {
    /// The block after the last one.
    pub(crate) fn end(self) -> u32 {
        self.block + self.count
    }

    /// The window of the first block.
    pub(crate) fn window(self) -> Window {
        Window { segment: self.segment, number: self.block / WINDOW_BLOCKS }
    }

    /// The run, cut at the borders of windows.
    pub(crate) fn by_window(self) -> impl Iterator<Item = Blocks> {
        let end = self.block + self.count;
        (self.block / WINDOW_BLOCKS..end.div_ceil(WINDOW_BLOCKS)).map(move |number| {
            let block = self.block.max(number * WINDOW_BLOCKS);
            Blocks { block, count: end.min((number + 1) * WINDOW_BLOCKS) - block, ..self }
        })
    }
}

/// A part of a segment that compaction empties as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Window {
    pub segment: u32,
    /// Index of the window in the segment.
    pub number: u32,
}

/// Free blocks, segment by segment.
#[derive(Clone, Debug, Default)]
pub struct Alloc {
    segment_bytes: u64,
    /// The free runs of each segment: first block -> number of blocks.
    free: Vec<BTreeMap<u32, u32>>,
    /// Allocated segments without data.
    empty: BTreeSet<u32>,
    /// Segments that have given their space back to the file system.
    released_segments: BTreeSet<u32>,
    free_blocks: u64,
    /// Free blocks in runs that have space for the largest write.
    long_run_blocks: u64,
    /// Free blocks in runs that are too short for a full fragment.
    short_run_blocks: u64,
    /// Free blocks in holes (`is_hole`).
    hole_blocks: u64,
    victim_windows: BTreeSet<Window>,
    /// Where the last allocation ended. The next search starts there.
    cursor: BlockAddress,
    /// Where the next search for a short run starts.
    short_cursor: BlockAddress,
    /// Blocks to which several extents refer: the number of references beyond the first.
    extra_references: BlockCounts,
}

impl Alloc {
    pub fn new(segment_bytes: u64) -> Alloc {
        Alloc { segment_bytes, ..Alloc::default() }
    }

    /// Blocks at the head of a segment that hold its checksum table.
    pub fn head_blocks(&self) -> u32 {
        let pages = (self.segment_bytes / BLOCK_BYTES as u64).div_ceil(PAGE_CRCS as u64);
        (pages * PAGE_PAIR_BYTES / BLOCK_BYTES as u64) as u32
    }

    /// Blocks of a segment that can hold data.
    fn data_blocks(&self) -> u32 {
        (self.segment_bytes / BLOCK_BYTES as u64) as u32 - self.head_blocks()
    }

    /// The blocks of a segment that can hold data.
    pub(crate) fn data_area(&self, segment: u32) -> Blocks {
        Blocks { segment, block: self.head_blocks(), count: self.data_blocks() }
    }

    /// Whether a free run is a hole: it is too short for the largest write, and data follows it. The
    /// remainder at the end of a segment does not count, since large writes would leave it again.
    pub(crate) fn is_hole(&self, run: Blocks) -> bool {
        run.count < LONG_RUN_BLOCKS
            && u64::from(run.block + run.count) < self.segment_bytes / BLOCK_BYTES as u64
    }

    pub(crate) fn hole_bytes(&self) -> u64 {
        self.hole_blocks * BLOCK_BYTES as u64
    }

    /// Replaces the set of windows that compaction is emptying.
    pub(crate) fn set_victims(&mut self, victims: BTreeSet<Window>) {
        self.victim_windows = victims;
    }

    pub(crate) fn has_victims(&self) -> bool {
        !self.victim_windows.is_empty()
    }

    pub(crate) fn is_victim(&self, window: Window) -> bool {
        self.victim_windows.contains(&window)
    }

    pub(super) fn touches_victim(&self, at: Blocks) -> bool {
        self.has_victims() && at.by_window().any(|part| self.is_victim(part.window()))
    }

    pub(crate) fn empty_segments(&self) -> u32 {
        self.empty.len() as u32
    }

    /// The segment to allocate next: a released one if there is any, or else a new one.
    pub fn next_segment(&self) -> u32 {
        self.released_segments.first().copied().unwrap_or(self.segments())
    }

    /// A segment has been allocated. It contains no data.
    pub fn add_segment(&mut self, segment: u32) {
        if !self.released_segments.remove(&segment) {
            assert_eq!(segment, self.segments(), "segments are added in order");
            self.free.push(BTreeMap::new());
        }
        self.insert_run(segment, self.head_blocks(), self.data_blocks());
    }

    /// Whether a segment is allocated and contains no data.
    pub fn is_segment_empty(&self, segment: u32) -> bool {
        self.empty.contains(&segment)
    }

    pub fn last_empty_segment(&self) -> Option<u32> {
        self.empty.last().copied()
    }

    /// Marks an empty segment as released, so that nothing is allocated in it.
    pub fn mark_released(&mut self, segment: u32) {
        assert!(self.is_segment_empty(segment), "segment {segment} contains data");
        self.remove_run(segment, self.head_blocks());
        self.released_segments.insert(segment);
    }

    /// Whether a segment exists and has not been released to the file system.
    pub fn is_present(&self, segment: u32) -> bool {
        segment < self.segments() && !self.released_segments.contains(&segment)
    }

    /// Number of segments, including released ones.
    pub fn segments(&self) -> u32 {
        self.free.len() as u32
    }

    /// Number of segments without the released ones.
    pub fn present_segments(&self) -> u32 {
        self.segments() - self.released_segments.len() as u32
    }

    /// Free bytes in allocated segments.
    pub fn free_bytes(&self) -> u64 {
        self.free_blocks * BLOCK_BYTES as u64
    }

    /// Free bytes in runs that have space for the largest write. The others, such as those at the end of each
    /// segment, may be too short.
    pub fn long_run_bytes(&self) -> u64 {
        self.long_run_blocks * BLOCK_BYTES as u64
    }

    /// Adds a free run.
    fn insert_run(&mut self, segment: u32, block: u32, count: u32) {
        self.free[segment as usize].insert(block, count);
        self.update_counters(Blocks { segment, block, count }, 1);
        if count == self.data_blocks() {
            self.empty.insert(segment);
        }
    }

    /// Removes a free run, and returns its length.
    fn remove_run(&mut self, segment: u32, block: u32) -> Option<u32> {
        let count = self.free[segment as usize].remove(&block)?;
        self.update_counters(Blocks { segment, block, count }, -1);
        if count == self.data_blocks() {
            self.empty.remove(&segment);
        }
        Some(count)
    }

    fn update_counters(&mut self, run: Blocks, sign: i64) {
        let count = run.count;
        let add = |blocks: &mut u64| {
            let sum = blocks.checked_add_signed(sign * i64::from(count));
            *blocks = sum.expect("free blocks were counted when they were added");
        };
        add(&mut self.free_blocks);
        if count >= LONG_RUN_BLOCKS {
            add(&mut self.long_run_blocks);
        }
        if count < PIECE_BLOCKS {
            add(&mut self.short_run_blocks);
        }
        if self.is_hole(run) {
            add(&mut self.hole_blocks);
        }
    }

    pub fn used_bytes(&self) -> u64 {
        let head = self.head_blocks() as u64 * BLOCK_BYTES as u64;
        self.present_segments() as u64 * (self.segment_bytes - head) - self.free_bytes()
    }

    /// Allocates `count` consecutive blocks, right behind the last allocation if possible. Short writes use
    /// short runs instead if there are many of them, or if `is_full` says that no more segments can be
    /// allocated.
    pub fn take(&mut self, count: u32, is_full: bool) -> Option<Blocks> {
        let mut found = self.take_outside_victims(count, is_full);
        if found.is_none() && self.has_victims() {
            let victims = std::mem::take(&mut self.victim_windows);
            found = self.take_outside_victims(count, is_full);
            self.victim_windows = victims;
        }
        found
    }

    /// Whether `count` blocks do not fit behind the last allocation, and would leave a hole there that
    /// fragments can fill.
    pub(crate) fn would_leave_hole(&self, count: u32) -> bool {
        let BlockAddress { segment, block } = self.cursor;
        let rest = self.free.get(segment as usize).and_then(|runs| runs.get(&block));
        rest.is_some_and(|&rest| {
            (PIECE_BLOCKS..count).contains(&rest) && self.is_hole(Blocks { segment, block, count: rest })
        })
    }

    fn take_outside_victims(&mut self, count: u32, is_full: bool) -> Option<Blocks> {
        let (short, there_are) = if is_full {
            // The store is full, so keep the runs that can hold a whole fragment for large writes.
            (PIECE_BLOCKS, self.short_run_blocks >= u64::from(count))
        } else {
            (LONG_RUN_BLOCKS, self.is_scattered())
        };
        if count < short
            && there_are
            && let Some(at) = self.take_from_short_run(count, short)
        {
            return Some(at);
        }

        let n = self.free.len() as u32;
        let BlockAddress { segment, block } = self.cursor;
        for step in 0..=n {
            let seg = if n == 0 {
                return None;
            } else {
                (segment + step) % n
            };
            let from = if step == 0 { block } else { 0 };
            let is_spared = |block: u32| self.touches_victim(Blocks { segment: seg, block, count });
            let fits = self.free[seg as usize].range(from..).find(|(b, c)| **c >= count && !is_spared(**b));
            if let Some(first) = fits.map(|(b, _)| *b) {
                return Some(self.take_at(seg, first, count));
            }
        }
        None
    }

    /// Allocates exactly these blocks. Returns false if some of them are in use.
    pub fn allocate_at(&mut self, at: Blocks) -> bool {
        let Some(free) = self.free.get(at.segment as usize) else {
            return false;
        };
        let Some((first, len)) = free.range(..=at.block).next_back().map(|(b, c)| (*b, *c)) else {
            return false;
        };
        if first + len < at.block + at.count {
            return false;
        }
        self.remove_run(at.segment, first);
        if at.block > first {
            self.insert_run(at.segment, first, at.block - first);
        }
        let end = at.block + at.count;
        if first + len > end {
            self.insert_run(at.segment, end, first + len - end);
        }
        true
    }

    fn take_at(&mut self, segment: u32, block: u32, count: u32) -> Blocks {
        let at = Blocks { segment, block, count };
        assert!(self.allocate_at(at), "a free run was found there");
        self.cursor = BlockAddress { segment, block: block + count };
        at
    }

    fn is_scattered(&self) -> bool {
        let all = self.present_segments() as u64 * (self.segment_bytes / BLOCK_BYTES as u64);
        (self.free_blocks - self.long_run_blocks) * SCATTERED_DIVISOR > all
    }

    /// Allocates blocks in a run of fewer than `short` blocks. It continues where the last search ended and
    /// examines few runs, since there may be millions that are too short.
    fn take_from_short_run(&mut self, count: u32, short: u32) -> Option<Blocks> {
        let BlockAddress { mut segment, block: mut from } = self.short_cursor;
        let mut found = None;
        let mut left = SCANNED_RUNS_MAX;
        while left > 0 && found.is_none() {
            left -= 1;
            match self.free[segment as usize].range(from..).next().map(|(b, c)| (*b, *c)) {
                Some((block, len)) => {
                    from = block + len;
                    if (count..short).contains(&len) && !self.touches_victim(Blocks { segment, block, count })
                    {
                        found = Some(Blocks { segment, block, count });
                        // Continue with the rest of this run the next time.
                        from = block + count;
                    }
                }
                None => {
                    segment = (segment + 1) % self.segments();
                    from = 0;
                }
            }
        }

        self.short_cursor = BlockAddress { segment, block: from };
        let at = found?;
        assert!(self.allocate_at(at), "a free run was found there");
        Some(at)
    }

    /// The free runs within `at`, in order.
    pub(crate) fn free_within(&self, at: Blocks) -> impl Iterator<Item = Blocks> {
        let end = at.block + at.count;
        let runs = self.free.get(at.segment as usize).into_iter().flat_map(move |free| {
            free.range(..=at.block).next_back().into_iter().chain(free.range(at.block + 1..end))
        });
        let parts = runs.map(move |(block, count)| (at.block.max(*block), end.min(block + count)));
        parts.filter(|(from, to)| from < to).map(move |(block, to)| Blocks { block, count: to - block, ..at })
    }

    /// Allocates the free blocks within `at`, and returns them.
    pub fn allocate_free_within(&mut self, at: Blocks) -> Vec<Blocks> {
        let rest: Vec<Blocks> = self.free_within(at).collect();
        for blocks in &rest {
            assert!(self.allocate_at(*blocks), "it is free");
        }
        rest
    }

    /// Number of extents that refer to this block, which must be in use.
    pub fn references(&self, segment: u32, block: u32) -> u32 {
        self.extra_references.get(segment, block) + 1
    }

    /// How many of these blocks, which must be in use, have only one reference.
    pub(crate) fn unshared_blocks(&self, at: Blocks) -> u32 {
        self.extra_references.parts(at).filter(|(_, extra)| *extra == 0).map(|(part, _)| part.count).sum()
    }

    /// Adds a reference to each of these blocks, which must be in use.
    pub fn add_reference(&mut self, at: Blocks) {
        self.extra_references.add(at, 1);
    }

    /// Allocates the blocks of an extent. A block that is allocated already is shared, and gets one more
    /// reference.
    pub(super) fn allocate_or_share(&mut self, at: Blocks) {
        if at.count == 0 || self.allocate_at(at) {
            return;
        }
        self.add_reference(at);
        for unshared in self.allocate_free_within(at) {
            self.extra_references.decrement(unshared);
        }
    }

    /// Gives each of the newly allocated blocks `to` as many references as its counterpart in `from` has.
    pub(crate) fn copy_references(&mut self, from: Blocks, to: Blocks) {
        let shared: Vec<_> = self.extra_references.parts(from).filter(|(_, extra)| *extra > 0).collect();
        for (part, extra) in shared {
            let block = to.block + (part.block - from.block);
            self.extra_references.add(Blocks { block, count: part.count, ..to }, extra);
        }
    }

    /// Replaces the references to the blocks `held` by references to `wanted`. Additional references are
    /// counted at once. Returns the references to give up when the change is durable.
    pub(crate) fn exchange_references(&mut self, held: Vec<Blocks>, wanted: Vec<Blocks>) -> Vec<Blocks> {
        let mut surplus: BlockCounts = held.into_iter().collect();
        for missing in wanted.into_iter().flat_map(|at| surplus.decrement(at)) {
            self.add_reference(missing);
        }
        surplus.runs().flat_map(|(run, count)| std::iter::repeat_n(run, count as usize)).collect()
    }

    /// Removes a reference from each of these blocks, and frees those without another one.
    pub fn free(&mut self, at: Blocks) {
        for unshared in self.extra_references.decrement(at) {
            self.free_run(unshared.segment, unshared.block, unshared.end());
        }
    }

    /// Frees the blocks from `from` up to `end`, and joins them with the free runs around them.
    fn free_run(&mut self, segment: u32, mut from: u32, mut end: u32) {
        let free = &self.free[segment as usize];
        let before = free.range(..end).next_back().map(|(b, c)| (*b, b + c));
        assert!(before.is_none_or(|(_, e)| e <= from), "blocks {segment}:{from}-{end} are free already");
        if let Some((b, _)) = before.filter(|(_, e)| *e == from) {
            self.remove_run(segment, b);
            from = b;
        }
        if let Some(after) = self.remove_run(segment, end) {
            end += after;
        }
        self.insert_run(segment, from, end - from);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alloc() -> Alloc {
        let mut alloc = Alloc::new(4 * 1024 * 1024);
        alloc.add_segment(0);
        alloc
    }

    #[test]
    fn freed_blocks_are_allocated_again() {
        let mut alloc = alloc();
        let all = alloc.free_bytes();
        let a = alloc.take(10, false).unwrap();
        let b = alloc.take(5, false).unwrap();
        assert_eq!(b.block, a.block + 10, "allocations follow one another");
        alloc.free(a);
        alloc.free(b);
        assert_eq!(alloc.free_bytes(), all);
        assert_eq!(alloc.used_bytes(), 0);
        assert!(alloc.take((all / 4096) as u32, false).is_some());
        assert_eq!(alloc.take(1, false), None);
    }

    proptest::proptest! {
        /// The counters match the free runs, and while `long_run_bytes` is not 0, the largest write finds
        /// space.
        #[test]
        fn the_counters_match_the_free_runs(ops in proptest::collection::vec((0u32..300, 1u32..300), 1..200)) {
            let mut alloc = alloc();
            let mut held = vec![];
            for (which, count) in ops {
                if held.len() > which as usize && which % 3 == 0 {
                    alloc.free(held.swap_remove(which as usize))
                } else {
                    held.extend(alloc.take(count.min(LONG_RUN_BLOCKS), which % 2 == 0))
                }
                let runs = || alloc.free.iter().flat_map(|runs| runs.values());
                let sum = |least: u32| runs().filter(|c| **c >= least).map(|c| u64::from(*c)).sum::<u64>();
                assert_eq!((alloc.free_blocks, alloc.long_run_blocks), (sum(1), sum(LONG_RUN_BLOCKS)));
                assert_eq!(alloc.short_run_blocks, sum(1) - sum(PIECE_BLOCKS));
                let holes = alloc.free_within(alloc.data_area(0)).filter(|run| alloc.is_hole(*run));
                assert_eq!(alloc.hole_blocks, holes.map(|run| u64::from(run.count)).sum::<u64>());
                assert!(alloc.long_run_bytes() == 0 || alloc.clone().take(LONG_RUN_BLOCKS, which % 2 == 0).is_some());
            }
        }
    }

    #[test]
    fn an_empty_segment_can_be_released() {
        let mut alloc = alloc();
        alloc.add_segment(1);
        let all = alloc.free_bytes();
        let a = alloc.take(10, false).unwrap();
        assert_eq!((alloc.next_segment(), alloc.last_empty_segment()), (2, Some(1)));
        alloc.mark_released(1);
        assert_eq!(
            (alloc.next_segment(), alloc.last_empty_segment(), alloc.present_segments()),
            (1, None, 1)
        );
        assert_eq!((alloc.used_bytes(), alloc.free_bytes()), (10 * 4096, all / 2 - 10 * 4096));
        assert_eq!(alloc.take((all / 2 / 4096) as u32, false), None);
        alloc.add_segment(1);
        alloc.free(a);
        assert_eq!((alloc.free_bytes(), alloc.segments(), alloc.last_empty_segment()), (all, 2, Some(1)));
    }

    #[test]
    fn a_shared_block_is_free_after_the_last_reference() {
        let mut alloc = alloc();
        let all = alloc.free_bytes();
        let a = alloc.take(1, false).unwrap();
        alloc.add_reference(a);
        alloc.free(a);
        assert!(alloc.free_bytes() < all);
        alloc.free(a);
        assert_eq!(alloc.free_bytes(), all);
    }

    #[test]
    #[should_panic(expected = "free already")]
    fn a_double_free_is_a_bug() {
        let mut alloc = alloc();
        let a = alloc.take(1, false).unwrap();
        alloc.free(a);
        alloc.free(a);
    }
}
