//! Defragmentation. New data always goes to free blocks, so a file with many small random writes ends up in
//! as many places. Each place takes memory and a part of every checkpoint, and sequential reads become slow.
//! When clients write little or nothing, a checkpoint copies such data into consecutive blocks.
//!
//! Overwriting blocks in place would keep files together, but it is not an option. It would need thousands of
//! small writes for each checkpoint. Direct reads on this host, forks and copies rely on blocks that do not
//! change while a chunk refers to them. And a crash between the write of data and that of its checksum would
//! leave a checksum that matches neither the old data nor the new.
//!
//! As when data is written back from the log, the data is in its new place before the index refers to it. No
//! response depends on the move, so the log does not contain it. But an older checkpoint still refers to the
//! old blocks. They become free when both checkpoint files are newer, since the log may be replayed from
//! either.

use crate::chunks::Chunks;
use crate::context::{Context, ReadFor, Timer};
use crate::store::alloc::{Alloc, Blocks};
use crate::store::format::{RecordPlace, Run};
use crate::store::index::{Extent, Extents, Location};
use crate::store::read::{ReadResult, one_piece, parts_of};
use crate::store::state::ChunkState;
use crate::store::{OnWritten, SpaceClass};
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX};
use common::{ChunkHandle, Span, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Minimum number of adjacent extents that are worth moving together.
const PLACES_MIN: usize = 8;
/// Examine only chunks whose extents are shorter than this on average, in bytes.
const MEAN_BYTES: u64 = (PIECE_BYTES_MAX / PLACES_MIN) as u64;
/// Extents of at least this many bytes stay where they are.
const LONG_BYTES: u32 = (PIECE_BYTES_MAX / 2) as u32;
/// Clients write little if it took them at least this long to fill the log since the last checkpoint, in
/// milliseconds. Under a heavier load, data would be fragmented again as fast as it is moved.
const LIGHT_MS: u64 = 20_000;
/// Maximum number of bytes that one checkpoint moves: about four times what the log contains when a
/// checkpoint starts. A quarter of the free space (`ROOM_PARTS`) is another limit, since the data exists
/// twice for a while.
const BYTES_MAX: u64 = 256 << 20;
const ROOM_PARTS: u64 = 4;
/// Maximum rate in bytes per second. It protects clients that read the store's files directly, which
/// `CopyThrottle` does not see.
const BYTES_PER_S: u64 = 64 << 20;
/// Pause after an attempt that failed for lack of time or space. Blocks that wait for another checkpoint also
/// cause one after this time.
const AGAIN: Span = Span::from_ms(60_000);

/// Data that is being moved: adjacent extents, and the blocks for them.
#[derive(Clone, Debug)]
struct Relocation {
    old: Vec<Extent>,
    room: Blocks,
    crcs: Vec<u32>,
}

impl Relocation {
    fn range(&self) -> (u32, u32) {
        range(&self.old)
    }
}

fn range(extents: &[Extent]) -> (u32, u32) {
    let last = extents.last().expect("at least PLACES_MIN extents are moved");
    (extents[0].offset, last.offset + last.len)
}

/// State of the defragmentation: the chunks to rewrite, and the blocks that this frees.
#[derive(Clone, Debug, Default)]
pub(crate) struct Defrag {
    /// Chunks that may be fragmented.
    fragmented: BTreeSet<ChunkHandle>,
    /// The chunks that this checkpoint must still examine, and the position in the first one.
    chunks: VecDeque<ChunkHandle>,
    from: u32,
    /// The data that is being read or written.
    moving: Option<Relocation>,
    /// Data of the first chunk that has been written. The index is changed once for all of it, since each
    /// change makes clients that read the chunk directly ask again where it is.
    written: Vec<Relocation>,
    /// Number of bytes that this checkpoint may still move.
    left: u64,
    /// When the next data may be read.
    next: Time,
    /// From this time on, the next pause in writes is used to defragment. `None` if there is nothing to do.
    due: Option<Time>,
    /// Blocks that this checkpoint gives up, blocks to which only the older checkpoint refers, and since when
    /// there are any of the latter.
    given_up: Vec<Blocks>,
    of_older: Vec<Blocks>,
    held_since: Option<Time>,
    /// When the last checkpoint was complete.
    last: Option<Time>,
}

impl Defrag {
    /// After the start of a store. Only its older checkpoint refers to the blocks `of_older`.
    pub fn recovered(of_older: Vec<Blocks>, chunks: &Chunks) -> Defrag {
        let now = Time(0);
        let held_since = (!of_older.is_empty()).then_some(now);
        let fragmented = chunks.iter().filter(|c| is_fragmented(&c.state)).map(|c| c.handle()).collect();
        Defrag { fragmented, due: Some(now), of_older, held_since, ..Defrag::default() }
    }

    /// A chunk has changed, and may be fragmented now.
    pub fn look_at(&mut self, handle: ChunkHandle, state: &ChunkState) {
        if is_fragmented(state) {
            self.fragmented.insert(handle);
        }
    }

    /// Whether there are blocks to which a checkpoint file still refers, although the log does not say what
    /// became of them.
    pub fn holds_blocks(&self) -> bool {
        !self.given_up.is_empty() || !self.of_older.is_empty()
    }

    /// Whether a pause in writes should be used to defragment.
    pub fn is_due(&self, now: Time) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Whether there are chunks left to examine.
    pub fn has_chunks(&self) -> bool {
        !self.chunks.is_empty()
    }

    /// Whether this alone is a reason for a checkpoint.
    pub fn has_work(&self) -> bool {
        !self.chunks.is_empty() || self.held_since.is_some()
    }

    /// Returns true if freed blocks have waited for a checkpoint for too long. It then starts even while
    /// clients write.
    pub fn is_overdue(&self, now: Time) -> bool {
        self.held_since.is_some_and(|since| now.since(since) >= AGAIN)
    }

    /// This checkpoint does not defragment. The next pause in writes is used for it.
    pub fn skip(&mut self, now: Time) {
        self.due = Some(now);
    }

    /// The checkpoint must end soon.
    pub fn stop(&mut self) {
        self.left = 0;
    }

    /// Whether clients write so little that a checkpoint can defragment.
    pub fn is_light(&self, now: Time) -> bool {
        self.last.is_some_and(|last| now.since(last) >= Span::from_ms(LIGHT_MS))
    }

    /// A checkpoint is durable. Returns the blocks to which no checkpoint refers any more.
    pub fn checkpoint_counts(&mut self, now: Time) -> Vec<Blocks> {
        let free = std::mem::replace(&mut self.of_older, std::mem::take(&mut self.given_up));
        self.held_since = (!self.of_older.is_empty()).then_some(now);
        self.last = Some(now);
        free
    }
}

/// Average length of the extents in bytes.
fn mean(state: &ChunkState) -> u64 {
    state.length as u64 / state.extents.count().max(1) as u64
}

fn is_fragmented(state: &ChunkState) -> bool {
    state.extents.count() >= PLACES_MIN && mean(state) < MEAN_BYTES
}

/// The next adjacent extents, from this byte of the chunk on, that are worth moving.
fn next_fragmented(extents: &Extents, from: u32, alloc: &Alloc) -> Option<Vec<Extent>> {
    let mut found: Vec<Extent> = vec![];
    for extent in extents.iter_from(from) {
        let follows = |last: &Extent| last.offset + last.len == extent.offset;
        let joins = found.last().is_none_or(follows)
            && (extent.offset + extent.len - found.first().unwrap_or(extent).offset) as usize
                <= PIECE_BYTES_MAX;
        let is_short = extent.len < LONG_BYTES && matches!(extent.location, Location::Disk { .. });
        if !joins || !is_short {
            if is_worth_it(&found, alloc) {
                return Some(found);
            }
            found.clear();
        }
        if is_short {
            found.push(extent.clone());
        }
    }
    is_worth_it(&found, alloc).then_some(found)
}

/// Whether there are enough extents, and moving them frees most of their blocks. Blocks that snapshots or
/// clones share are not freed.
fn is_worth_it(extents: &[Extent], alloc: &Alloc) -> bool {
    if extents.len() < PLACES_MIN {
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
    /// Starts to defragment for a checkpoint, with the most fragmented chunks first.
    pub fn begin(&mut self, chunks: &Chunks, cx: &Context) {
        let mut order = vec![];
        self.fragmented.retain(|handle| {
            let chunk = chunks.get(*handle).filter(|chunk| is_fragmented(&chunk.state));
            order.extend(chunk.map(|chunk| (mean(&chunk.state), *handle)));
            chunk.is_some()
        });
        order.sort_unstable();
        self.chunks = order.into_iter().map(|(_, handle)| handle).collect();
        self.from = 0;
        self.left = BYTES_MAX.min(cx.store.alloc.roomy_bytes() / ROOM_PARTS);
        self.due = None;
    }

    /// Moves the next data. Returns true if nothing is left, so that the checkpoint can continue.
    pub fn drive(&mut self, chunks: &mut Chunks, cx: &mut Context) -> bool {
        loop {
            if self.moving.is_some() {
                return false;
            }
            let Some(&handle) = self.chunks.front() else {
                // The blocks that were given up become free only with one more checkpoint.
                if !self.given_up.is_empty() {
                    self.due = Some(cx.now);
                }
                return true;
            };
            if self.next > cx.now && self.left > 0 {
                cx.timers.set(self.next, Timer::Defrag);
                return false;
            }
            // Leave the old copy of a former replica as it is, since a new copy may be built on it.
            let chunk = chunks.get(handle).filter(|c| !c.state.removed);
            let next = chunk.and_then(|c| next_fragmented(&c.state.extents, self.from, &cx.store.alloc));
            let Some(old) = next else {
                self.update_index(handle, chunks, cx);
                self.chunks.pop_front();
                self.from = 0;
                continue;
            };
            let (from, to) = range(&old);
            let bytes = (to - from).next_multiple_of(BLOCK_BYTES as u32);
            // While clients write, the rest of the log must last until the index is written, or new writes
            // would be refused.
            let log = &cx.store.log;
            let has_time = self.left >= bytes as u64 && log.used() <= log.capacity() / 8 * 3;
            let room = has_time.then(|| cx.store.take(bytes, SpaceClass::Normal)).and_then(Result::ok);
            let Some(room) = room else {
                self.update_index(handle, chunks, cx);
                self.chunks.clear();
                self.due = Some(cx.now + AGAIN);
                continue;
            };
            self.left -= bytes as u64;
            let least = cx.now + Span(bytes as u64 * 1_000_000_000 / BYTES_PER_S);
            self.next = cx.copy_throttle.reserve(cx.now, bytes as u64).max(least);
            self.moving = Some(Relocation { old: old.clone(), room, crcs: vec![] });
            cx.read(handle, parts_of(old, from, to), ReadFor::Defrag);
        }
    }

    /// The data to move has been read and verified.
    pub fn on_read(&mut self, result: ReadResult, cx: &mut Context) {
        let piece = self.moving.as_mut().expect("data is being moved");
        self.from = piece.range().1;
        match result.map(one_piece) {
            Ok((read, bytes)) => {
                piece.crcs = read.crcs;
                cx.store.write_piece(piece.room, bytes, OnWritten::Defragmented, &mut cx.out);
            }
            Err(_) => {
                let room = piece.room;
                self.moving = None;
                cx.store.free(vec![room]);
            }
        }
    }

    /// The data is in its new place.
    pub fn on_written(&mut self) {
        let piece = self.moving.take().expect("data is being moved");
        self.written.push(piece);
    }

    /// Makes the index refer to the new places of a chunk's data, except where it was overwritten in the
    /// meantime.
    fn update_index(&mut self, handle: ChunkHandle, chunks: &mut Chunks, cx: &mut Context) {
        for piece in std::mem::take(&mut self.written) {
            let (from, to) = piece.range();
            let replica = chunks.open(handle).filter(|r| r.chunk.state.extents.range(from, to) == piece.old);
            let Some(mut replica) = replica else {
                cx.store.free(vec![piece.room]);
                continue;
            };
            let Blocks { segment, block, .. } = piece.room;
            cx.store.crcs.set(segment, block, &piece.crcs);
            let last = piece.old.iter().map(|e| e.last).max().expect("at least PLACES_MIN extents are moved");
            let run = Run { segment, block, len: to - from, crcs: piece.crcs };
            let freed = replica.chunk.state_mut().extents.put(from, &RecordPlace::Runs(vec![run]), last);
            assert!(freed.shared.is_empty(), "whole extents are replaced");
            self.given_up.extend(freed.free);
            cx.counters.defragmented_bytes += (to - from) as u64;
        }
    }
}
