//! Defragmentation. New data always goes to free blocks, so a file with many small random writes ends up in
//! as many places. Each place takes memory and a part of every checkpoint, and sequential reads become slow.
//! When clients write little or nothing, a checkpoint copies such data into consecutive blocks (`mover.rs`).
//!
//! Overwriting blocks in place would keep files together, but it is not an option. It would need thousands of
//! small writes for each checkpoint. Direct reads on this host, forks and copies rely on blocks that do not
//! change while a chunk refers to them. And a crash between the write of data and that of its checksum would
//! leave a checksum that matches neither the old data nor the new.

use crate::chunks::Chunks;
use crate::store::alloc::{Alloc, Blocks};
use crate::store::format::{RecordPlace, Run};
use crate::store::index::{Extent, Extents, Location};
use crate::store::read::{Part, parts_of};
use crate::store::state::ChunkState;
use common::limits::PIECE_BYTES_MAX;
use common::{ChunkHandle, Span, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// Minimum number of adjacent extents that are worth moving together.
const MERGED_EXTENTS_MIN: usize = 8;
/// Examine only chunks whose extents are shorter than this on average, in bytes.
const MEAN_EXTENT_BYTES_MAX: u64 = (PIECE_BYTES_MAX / MERGED_EXTENTS_MIN) as u64;
/// Extents of at least this many bytes stay where they are.
const LONG_EXTENT_BYTES: u32 = (PIECE_BYTES_MAX / 2) as u32;
/// The write load counts as light if checkpoints are at least this many milliseconds apart. Under a heavier
/// load, data would be fragmented again as fast as it is moved.
const LIGHT_LOAD_INTERVAL_MS: u64 = 20_000;

/// Adjacent extents of a chunk, which become one.
#[derive(Clone, Debug)]
pub(super) struct AdjacentExtents {
    handle: ChunkHandle,
    extents: Vec<Extent>,
}

impl AdjacentExtents {
    fn range(&self) -> Range<u32> {
        let last = self.extents.last().expect("at least PLACES_MIN extents are moved");
        self.extents[0].offset..last.offset + last.len
    }

    pub fn bytes(&self) -> u32 {
        let Range { start, end } = self.range();
        end - start
    }

    /// The chunk, and the parts to read for the move.
    pub fn parts(&self) -> (ChunkHandle, Vec<Part>) {
        let Range { start, end } = self.range();
        (self.handle, parts_of(self.extents.clone(), start, end))
    }

    /// Makes the index refer to the copy of the data in `target`, and returns the old blocks. `None` if the
    /// data was overwritten since it was read.
    pub fn move_to(&self, target: Blocks, crcs: &[u32], chunks: &mut Chunks) -> Option<Vec<Blocks>> {
        let Range { start, end } = self.range();
        let mut replica =
            chunks.open(self.handle).filter(|r| r.chunk.state.extents.range(start, end) == self.extents)?;
        let last = self.extents.iter().map(|e| e.last).max().expect("at least PLACES_MIN extents are moved");
        let run = Run { segment: target.segment, block: target.block, len: end - start, crcs: crcs.to_vec() };
        let freed = replica.chunk.state_mut().extents.put(start, &RecordPlace::Runs(vec![run]), last);
        assert!(freed.shared.is_empty(), "whole extents are replaced");
        Some(freed.free)
    }
}

/// State of the defragmentation: the chunks to rewrite, and when.
#[derive(Clone, Debug, Default)]
pub(crate) struct Defrag {
    /// Chunks that may be fragmented.
    fragmented: BTreeSet<ChunkHandle>,
    /// The chunks that this checkpoint must still examine, and the position in the first one.
    chunks_left: VecDeque<ChunkHandle>,
    next_offset: u32,
    /// From this time on, the next pause in writes is used to defragment. `None` if there is nothing to do.
    due: Option<Time>,
    last_checkpoint_at: Option<Time>,
}

impl Defrag {
    /// Finds the fragmented chunks after recovery.
    pub(super) fn recovered(chunks: &Chunks) -> Defrag {
        let fragmented = chunks.iter().filter(|c| is_fragmented(&c.state)).map(|c| c.handle()).collect();
        Defrag { fragmented, due: Some(Time(0)), ..Defrag::default() }
    }

    /// A chunk has changed, and may be fragmented now.
    pub fn track_if_fragmented(&mut self, handle: ChunkHandle, state: &ChunkState) {
        if is_fragmented(state) {
            self.fragmented.insert(handle);
        }
    }

    /// Whether a pause in writes should be used to defragment.
    pub fn is_due(&self, now: Time) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// This checkpoint does not defragment. The next pause in writes is used for it.
    pub fn postpone(&mut self, now: Time) {
        self.due = Some(now);
    }

    /// Whether clients write so little that a checkpoint can defragment.
    pub fn is_load_light(&self, now: Time) -> bool {
        self.last_checkpoint_at.is_some_and(|last| now.since(last) >= Span::from_ms(LIGHT_LOAD_INTERVAL_MS))
    }

    pub(super) fn on_checkpoint_durable(&mut self, now: Time) {
        self.last_checkpoint_at = Some(now);
    }
}

fn mean_extent_bytes(state: &ChunkState) -> u64 {
    state.length as u64 / state.extents.count().max(1) as u64
}

fn is_fragmented(state: &ChunkState) -> bool {
    state.extents.count() >= MERGED_EXTENTS_MIN && mean_extent_bytes(state) < MEAN_EXTENT_BYTES_MAX
}

/// The next adjacent extents, from this byte of the chunk on, that are worth moving.
fn next_fragmented(extents: &Extents, from: u32, alloc: &Alloc) -> Option<Vec<Extent>> {
    let mut found: Vec<Extent> = vec![];
    for extent in extents.iter_from(from) {
        let follows = |last: &Extent| last.offset + last.len == extent.offset;
        let joins = found.last().is_none_or(follows)
            && (extent.offset + extent.len - found.first().unwrap_or(extent).offset) as usize
                <= PIECE_BYTES_MAX;
        let is_short = extent.len < LONG_EXTENT_BYTES && matches!(extent.location, Location::Disk { .. });
        if !joins || !is_short {
            if is_worth_moving(&found, alloc) {
                return Some(found);
            }
            found.clear();
        }
        if is_short {
            found.push(extent.clone());
        }
    }
    is_worth_moving(&found, alloc).then_some(found)
}

/// Whether there are enough extents, and moving them frees most of their blocks. Blocks that snapshots or
/// clones share are not freed.
fn is_worth_moving(extents: &[Extent], alloc: &Alloc) -> bool {
    if extents.len() < MERGED_EXTENTS_MIN {
        return false;
    }
    let mut blocks: BTreeMap<(u32, u32), u32> = BTreeMap::new();
    for at in extents.iter().filter_map(Extent::blocks) {
        for block in at.block..at.block + at.count {
            *blocks.entry((at.segment, block)).or_insert(0) += 1;
        }
    }
    let stay = blocks.iter().filter(|((segment, block), n)| alloc.references(*segment, *block) > **n).count();
    stay * 4 <= blocks.len()
}

impl Defrag {
    /// Starts to defragment for a checkpoint, with the most fragmented chunks first. Returns whether there
    /// are any.
    pub(super) fn begin(&mut self, chunks: &Chunks) -> bool {
        let mut order = vec![];
        self.fragmented.retain(|handle| {
            let chunk = chunks.get(*handle).filter(|chunk| is_fragmented(&chunk.state));
            order.extend(chunk.map(|chunk| (mean_extent_bytes(&chunk.state), *handle)));
            chunk.is_some()
        });
        order.sort_unstable();
        self.chunks_left = order.into_iter().map(|(_, handle)| handle).collect();
        self.next_offset = 0;
        self.due = None;
        !self.chunks_left.is_empty()
    }

    /// The next extents of the present chunk that are worth moving.
    pub(super) fn next_extents(&mut self, chunks: &Chunks, alloc: &Alloc) -> Option<AdjacentExtents> {
        let handle = *self.chunks_left.front()?;
        // Leave the old copy of a former replica as it is, since a new copy may be built on it.
        let chunk = chunks.get(handle).filter(|c| !c.state.removed)?;
        let fragments = AdjacentExtents {
            handle,
            extents: next_fragmented(&chunk.state.extents, self.next_offset, alloc)?,
        };
        self.next_offset = fragments.range().end;
        Some(fragments)
    }

    /// Goes on to the next chunk. Returns false if there is none.
    pub(super) fn next_chunk(&mut self) -> bool {
        self.chunks_left.pop_front();
        self.next_offset = 0;
        !self.chunks_left.is_empty()
    }

    /// Ends defragmentation for this checkpoint. It resumes in the first pause in writes after `due`.
    pub(super) fn end(&mut self, due: Option<Time>) {
        self.chunks_left.clear();
        self.due = due;
    }
}
