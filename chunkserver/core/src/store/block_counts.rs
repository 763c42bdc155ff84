//! A counter for each block, kept by ranges. Memory and time grow with the number of runs, not with their
//! length.

use super::alloc::{BlockAddress, Blocks};
use std::collections::BTreeMap;

/// A count for each block of a store, which is 0 at first.
#[derive(Clone, Debug, Default)]
pub(super) struct BlockCounts {
    /// Where the count changes: segment and block -> the count from that block on. No entry repeats the count
    /// before it, and the last one of each segment is 0.
    steps: BTreeMap<BlockAddress, u32>,
}

impl BlockCounts {
    pub fn get(&self, segment: u32, block: u32) -> u32 {
        self.steps.range(..=BlockAddress { segment, block }).next_back().map_or(0, |(_, count)| *count)
    }

    /// Cuts `at` where the count changes, and returns each part with its count, in order.
    pub fn parts(&self, at: Blocks) -> impl Iterator<Item = (Blocks, u32)> {
        let first = self.part_from(at, at.block);
        std::iter::successors(first, move |(part, _)| self.part_from(at, part.end()))
    }

    /// The longest part of `at` that begins with `block` and has one count.
    fn part_from(&self, at: Blocks, block: u32) -> Option<(Blocks, u32)> {
        if block >= at.end() {
            return None;
        }
        let address = |block| BlockAddress { segment: at.segment, block };
        let next = self.steps.range(address(block + 1)..address(at.end())).next();
        let end = next.map_or(at.end(), |(key, _)| key.block);
        Some((Blocks { block, count: end - block, ..at }, self.get(at.segment, block)))
    }

    /// All runs whose count is not 0, with that count, in order.
    pub fn runs(&self) -> impl Iterator<Item = (Blocks, u32)> {
        let ends = self.steps.keys().skip(1).map(|key| key.block);
        let counted = self.steps.iter().zip(ends).filter(|((_, count), _)| **count > 0);
        counted.map(|((&BlockAddress { segment, block }, &count), end)| {
            (Blocks { segment, block, count: end - block }, count)
        })
    }

    pub fn add(&mut self, at: Blocks, amount: u32) {
        self.shift(at, i64::from(amount));
    }

    /// Decrements the count of each block. Returns the runs for which it was 0 already, and stays so.
    pub fn decrement(&mut self, at: Blocks) -> Vec<Blocks> {
        let mut uncounted = vec![];
        let mut block = at.block;
        while let Some((part, count)) = self.part_from(at, block) {
            if count == 0 {
                uncounted.push(part);
            } else {
                self.shift(part, -1);
            }
            block = part.end();
        }
        uncounted
    }

    fn shift(&mut self, at: Blocks, amount: i64) {
        let start = BlockAddress { segment: at.segment, block: at.block };
        let end = BlockAddress { segment: at.segment, block: at.end() };
        for edge in [start, end] {
            let count = self.get(edge.segment, edge.block);
            self.steps.insert(edge, count);
        }

        for (_, count) in self.steps.range_mut(start..end) {
            *count =
                u32::try_from(i64::from(*count) + amount).expect("each count stands for that many extents");
        }

        // All counts between the edges have changed alike, so runs can join only at the edges.
        for edge in [start, end] {
            let before = self.steps.range(..edge).next_back().map_or(0, |(_, count)| *count);
            if self.steps.get(&edge) == Some(&before) {
                self.steps.remove(&edge);
            }
        }
    }
}

/// Counts how many of the runs contain each block.
impl FromIterator<Blocks> for BlockCounts {
    fn from_iter<I: IntoIterator<Item = Blocks>>(runs: I) -> BlockCounts {
        let mut counts = BlockCounts::default();
        for run in runs {
            counts.add(run, 1);
        }
        counts
    }
}

#[cfg(test)]
mod tests;
