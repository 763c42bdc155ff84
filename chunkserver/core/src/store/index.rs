//! The index of a chunk: where its committed data is. Extents begin and end at any byte.

use super::alloc::Blocks;
use super::format::{ExtentDump, ExtentPlace, RecordPlace};
use bytes::Bytes;
use common::Serial;
use common::limits::BLOCK_BYTES;
use common::wire::chunk_chunk::LogPoint;
use std::ops::Range;
use std::sync::Arc;

const BLOCK: u32 = BLOCK_BYTES as u32;
/// Merge adjacent extents up to this length in bytes. An extent knows only its last write, so a replica that
/// lacks that write copies the whole extent.
const MERGED_BYTES_MAX: u32 = 8 * 1024 * 1024;

/// Data that is only in memory and in the log, until a checkpoint writes it back.
#[derive(Debug, PartialEq, Eq)]
pub struct InlineRun {
    pub data: Bytes,
    /// One CRC-32C for each checksum block.
    pub crcs: Vec<u32>,
}

/// Where the data of a run is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// In an extent segment, from this block on.
    Disk {
        segment: u32,
        /// First block of the run within the segment.
        block: u32,
    },
    /// In memory and in the log, not yet written back to an extent segment.
    Memory(Arc<InlineRun>),
}

/// Consecutive bytes of a chunk, which are a part of a run. Each 4 KiB of a run, from its first byte on, have
/// a checksum of their own. The last of these checksum blocks may be shorter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Offset of the first byte in the chunk.
    pub offset: u32,
    /// Length in bytes. Never 0.
    pub len: u32,
    /// Bytes of the run that precede the extent.
    pub run_offset: u32,
    pub run_len: u32,
    /// Where the data of the run is.
    pub location: Location,
    /// The last write to this extent. It decides whether a returning replica lacks the data.
    pub last: LogPoint,
}

impl Extent {
    fn end(&self) -> u32 {
        self.offset + self.len
    }

    /// The blocks of the run, if it is on disk.
    pub fn blocks(&self) -> Option<Blocks> {
        match self.location {
            Location::Disk { segment, block } => {
                Some(Blocks { segment, block, count: self.run_len.div_ceil(BLOCK) })
            }
            Location::Memory(_) => None,
        }
    }

    /// The first `len` bytes of this extent, without the blocks that they do not need.
    fn prefix(&self, len: u32) -> Extent {
        let run = self.run_len.min((self.run_offset + len).next_multiple_of(BLOCK));
        let run = if matches!(self.location, Location::Memory(_)) { self.run_len } else { run };
        Extent { len, run_len: run, ..self.clone() }
    }

    /// The extent without its first `cut` bytes.
    fn without_prefix(&self, cut: u32) -> Extent {
        let skip = self.run_offset + cut;
        let mut rest =
            Extent { offset: self.offset + cut, len: self.len - cut, run_offset: skip, ..self.clone() };
        if let Location::Disk { segment, block } = self.location {
            let blocks = skip / BLOCK;
            rest.location = Location::Disk { segment, block: block + blocks };
            rest.run_offset -= blocks * BLOCK;
            rest.run_len -= blocks * BLOCK;
        }
        rest
    }

    /// Whether `next` continues this extent, both in the chunk and on disk, and may be merged with it.
    fn is_followed_by(&self, next: &Extent) -> bool {
        let (Location::Disk { segment, block }, Location::Disk { segment: s, block: b }) =
            (&self.location, &next.location)
        else {
            return false;
        };
        self.end() == next.offset
            && self.run_offset + self.len == self.run_len
            && self.run_len.is_multiple_of(BLOCK)
            && next.run_offset == 0
            && self.len + next.len <= MERGED_BYTES_MAX
            && segment == s
            && block + self.run_len / BLOCK == *b
    }

    pub fn dump(&self) -> ExtentDump {
        let place = match &self.location {
            Location::Disk { segment, block } => ExtentPlace::Disk { segment: *segment, block: *block },
            Location::Memory(inline) => {
                ExtentPlace::Inline { data: inline.data.to_vec(), crcs: inline.crcs.clone() }
            }
        };
        ExtentDump {
            offset: self.offset,
            len: self.len,
            run_offset: self.run_offset,
            run_len: self.run_len,
            place,
            last_write: self.last,
        }
    }

    pub fn restore(dump: ExtentDump) -> Extent {
        let location = match dump.place {
            ExtentPlace::Disk { segment, block } => Location::Disk { segment, block },
            ExtentPlace::Inline { data, crcs } => {
                Location::Memory(Arc::new(InlineRun { data: data.into(), crcs }))
            }
        };
        Extent {
            offset: dump.offset,
            len: dump.len,
            run_offset: dump.run_offset,
            run_len: dump.run_len,
            location,
            last: dump.last_write,
        }
    }
}

/// The blocks that are affected when a new extent covers others.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FreedBlocks {
    /// Blocks to which no extent of this chunk refers any more.
    pub free: Vec<Blocks>,
    /// Segment and number of each block in the middle of which an extent was split. Both halves refer to it.
    pub shared: Vec<(u32, u32)>,
}

/// Maximum number of extents in a leaf. A write moves the extents of the leaves that it touches, not all of a
/// chunk.
const LEAF_EXTENTS_MAX: usize = 128;

/// The extents of a chunk, by offset, without overlap. Gaps between them read as zeros.
#[derive(Clone, Debug, Default)]
pub struct Extents {
    /// The extents in order, in leaves. No leaf is empty, and most chunks have only one.
    leaves: Vec<Vec<Extent>>,
    inline_count: usize,
}

impl PartialEq for Extents {
    fn eq(&self, other: &Extents) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Extents {}

fn count_inline(extents: &[Extent]) -> usize {
    extents.iter().filter(|e| matches!(e.location, Location::Memory(_))).count()
}

fn end_of(leaf: &[Extent]) -> u32 {
    leaf.last().expect("no leaf is empty").end()
}

impl Extents {
    /// Appends extents from a checkpoint. Returns false if they are out of order or overlap.
    pub fn restore(&mut self, list: Vec<ExtentDump>) -> bool {
        let count = list.len();
        if self.leaves.is_empty() {
            self.leaves.reserve_exact(count.div_ceil(LEAF_EXTENTS_MAX));
        }

        for (index, extent) in list.into_iter().map(Extent::restore).enumerate() {
            let sound = extent.len > 0
                && extent.run_offset.checked_add(extent.len).is_some_and(|end| end <= extent.run_len);
            if !sound || self.leaves.last().is_some_and(|leaf| end_of(leaf) > extent.offset) {
                return false;
            }
            self.inline_count += count_inline(std::slice::from_ref(&extent));
            match self.leaves.last_mut().filter(|leaf| leaf.len() < LEAF_EXTENTS_MAX) {
                Some(leaf) => leaf.push(extent),
                None => {
                    let mut leaf = Vec::with_capacity(LEAF_EXTENTS_MAX.min(count - index));
                    leaf.push(extent);
                    self.leaves.push(leaf);
                }
            }
        }
        true
    }

    /// Whether some extents are not written back yet.
    pub fn has_inline(&self) -> bool {
        self.inline_count > 0
    }

    pub fn count(&self) -> usize {
        self.leaves.iter().map(Vec::len).sum()
    }

    /// All extents, by offset.
    pub fn iter(&self) -> impl Iterator<Item = &Extent> {
        self.leaves.iter().flatten()
    }

    /// Extents that end beyond this byte, by offset.
    pub fn iter_from(&self, from: u32) -> impl Iterator<Item = &Extent> {
        let leaf = self.leaves.partition_point(|leaf| end_of(leaf) <= from);
        let first = self.leaves.get(leaf).map_or(0, |leaf| leaf.partition_point(|e| e.end() <= from));
        self.leaves[leaf..].iter().flatten().skip(first)
    }

    /// The parts of extents that lie in a range, by offset.
    pub fn range(&self, from: u32, to: u32) -> Vec<Extent> {
        let inside = self.iter_from(from).take_while(|e| e.offset < to);
        inside
            .map(|e| {
                let e = if e.offset < from { e.without_prefix(from - e.offset) } else { e.clone() };
                if e.end() > to { e.prefix(to - e.offset) } else { e }
            })
            .collect()
    }

    /// The first range at or after `from` that was written after the write `since`. It has at most
    /// `max` bytes.
    pub fn next_changed_range(&self, from: u32, since: Serial, max: u32) -> Option<Range<u32>> {
        let mut found: Option<Range<u32>> = None;
        for extent in self.iter_from(from) {
            let changed = extent.last.1 > since;
            match &mut found {
                None if changed => found = Some(extent.offset.max(from)..extent.end()),
                None => {}
                Some(range) if changed && range.end == extent.offset => range.end = extent.end(),
                Some(_) => break,
            }
            if found.as_ref().is_some_and(|range| range.end - range.start >= max) {
                break;
            }
        }
        found.map(|Range { start, end }| start..end.min(start + max))
    }

    pub fn end(&self) -> u32 {
        self.leaves.last().map_or(0, |leaf| end_of(leaf))
    }

    /// Where the extents would end after `trim(length)`, or `None` if no data reaches `length`. If `length`
    /// falls into a hole, one byte after the hole is kept, to distinguish the hole from trimmed data.
    pub fn end_after_trim(&self, length: u32) -> Option<u32> {
        Some(length.max(self.iter_from(length.checked_sub(1)?).next()?.offset + 1))
    }

    /// Removes the data beyond `length`, and returns its blocks.
    pub fn trim(&mut self, length: u32) -> Vec<Blocks> {
        let Some(end) = self.end_after_trim(length) else { return vec![] };
        let first = self.leaves.partition_point(|leaf| end_of(leaf) < end);
        let mut kept = vec![];
        let mut freed = FreedBlocks::default();
        for old in self.leaves.drain(first..).flatten() {
            let head = if old.end() <= end {
                Some(old.clone())
            } else {
                (old.offset < end).then(|| old.prefix(end - old.offset))
            };
            collect_freed(&old, head.as_ref(), None, &mut freed);
            kept.extend(head);
        }
        self.leaves.push(kept);
        self.inline_count = self.leaves.iter().map(|leaf| count_inline(leaf)).sum();
        freed.free
    }

    /// Adds the data of a write, which replaces what was there.
    pub fn put(&mut self, offset: u32, place: &RecordPlace, last: LogPoint) -> FreedBlocks {
        let mut freed = FreedBlocks::default();
        let mut at = offset;
        match place {
            RecordPlace::Inline { data, crcs } => {
                let len = data.0.len() as u32;
                let inline = InlineRun { data: data.0.clone(), crcs: crcs.clone() };
                let location = Location::Memory(Arc::new(inline));
                self.put_extent(
                    Extent { offset, len, run_offset: 0, run_len: len, location, last },
                    &mut freed,
                );
            }
            RecordPlace::Runs(runs) => {
                for run in runs {
                    let location = Location::Disk { segment: run.segment, block: run.block };
                    let extent =
                        Extent { offset: at, len: run.len, run_offset: 0, run_len: run.len, location, last };
                    self.put_extent(extent, &mut freed);
                    at += run.len;
                }
            }
        }
        freed
    }

    /// Adds an extent, which replaces what was there.
    pub fn put_extent(&mut self, new: Extent, freed: &mut FreedBlocks) {
        // Include leaves that only touch the new extent, since their last or first extent may be merged with
        // it.
        let mut from = self.leaves.partition_point(|leaf| end_of(leaf) < new.offset);
        let touched = |leaf: &&Vec<Extent>| leaf[0].offset <= new.end();
        let mut to = from + self.leaves[from..].iter().take_while(touched).count();
        if from == to {
            from = from.saturating_sub(1);
            to = self.leaves.len().min(from + 1);
        }

        let mut leaf = match &mut self.leaves[from..to] {
            // Most chunks have only one extent.
            [] => Vec::with_capacity(1),
            [leaf] => std::mem::take(leaf),
            several => several.concat(),
        };
        self.inline_count -= count_inline(&leaf);
        insert_into_leaf(&mut leaf, new, freed);
        self.inline_count += count_inline(&leaf);

        if leaf.len() <= LEAF_EXTENTS_MAX {
            if self.leaves.is_empty() {
                // Most chunks have only one leaf.
                self.leaves.reserve_exact(1);
            }
            self.leaves.splice(from..to, [leaf]);
        } else {
            let each = leaf.len().div_ceil(leaf.len().div_ceil(LEAF_EXTENTS_MAX));
            self.leaves.splice(from..to, leaf.chunks(each).map(<[Extent]>::to_vec));
        }
    }
}

fn insert_into_leaf(extents: &mut Vec<Extent>, new: Extent, freed: &mut FreedBlocks) {
    let first = extents.partition_point(|e| e.end() <= new.offset);
    let last = first + extents[first..].iter().take_while(|e| e.offset < new.end()).count();
    let mut parts = vec![];
    for old in &extents[first..last] {
        let left = (old.offset < new.offset).then(|| old.prefix(new.offset - old.offset));
        let right = (old.end() > new.end()).then(|| old.without_prefix(new.end() - old.offset));
        collect_freed(old, left.as_ref(), right.as_ref(), freed);
        parts.extend(left);
        parts.extend(right);
    }
    let at = parts.iter().take_while(|p| p.offset < new.offset).count();
    parts.insert(at, new);
    extents.splice(first..last, parts);
    merge_around(extents, first.saturating_sub(1), first + at + 2);
}

fn merge_around(extents: &mut Vec<Extent>, from: usize, mut to: usize) {
    let mut i = from;
    while i + 1 < extents.len() && i < to {
        if extents[i].is_followed_by(&extents[i + 1]) {
            let next = extents.remove(i + 1);
            let this = &mut extents[i];
            this.len += next.len;
            this.run_len += next.run_len;
            this.last = this.last.max(next.last);
            to -= 1;
        } else {
            i += 1;
        }
    }
}

/// Notes which blocks of `old` are free after a split, and which block both halves share.
fn collect_freed(old: &Extent, left: Option<&Extent>, right: Option<&Extent>, freed: &mut FreedBlocks) {
    let Some(all) = old.blocks() else { return };
    let end_of = |b: Blocks| b.block + b.count;
    let from = left.and_then(|e| e.blocks()).map_or(all.block, end_of);
    let to = right.and_then(|e| e.blocks()).map_or(end_of(all), |b| b.block);
    if from < to {
        freed.free.push(Blocks { segment: all.segment, block: from, count: to - from });
    }
    if from > to {
        assert_eq!(from, to + 1, "halves of one extent share one block at most");
        freed.shared.push((all.segment, to));
    }
}

#[cfg(test)]
mod tests;
