//! The scrub reads and verifies all data of a store once in a period: a fragment at a time, or a run if the
//! disk seeks. The masters replace a copy that does not match its checksums (`corruption.rs`). After a
//! restart of the chunkserver, it goes on from the cursor that was last saved.
//!
//! A pass leaves out the chunks that were created after it began, or a busy store would never end it.
//!
//! A strip is also compared with its checksum in the label. That finds a write that was lost together with
//! the checksum of its block.
//!
//! An old copy that is not known to be corrupt serves as the base of an incremental copy without being
//! verified first: otherwise a server that returns would need hours until its chunks have all their replicas
//! again. The scrub reads these chunks next.

use crate::chunks::Chunks;
use crate::context::{Context, ReadFor, Task};
use crate::io::ScrubCursor;
use crate::store::index::Extents;
use crate::store::read::{ReadResult, parts_of};
use common::checksum::Crc64;
use common::erasure::STRIPS_MAX;
use common::limits::{PIECE_BYTES_MAX, RUN_BYTES};
use common::{ChunkHandle, Epoch, Mutant, Serial, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Shortest and longest pause between two reads, in milliseconds.
const PAUSE_MS_MIN: u64 = 2;
const PAUSE_MS_MAX: u64 = 1000;
/// Longest pause while there are urgent chunks. It amounts to 12.5 MiB per second, less than the minimum rate
/// of copies.
const PAUSE_URGENT_MS: u64 = 20;
/// A run with more extents is read by fragments, since no block is freed while an earlier read goes on.
const RUN_EXTENTS_MAX: usize = 32;

/// The checksum of the first bytes of a strip.
#[derive(Clone, Debug)]
struct StripChecksum {
    /// The strip, and the epoch in which it was built.
    strip_id: (ChunkHandle, Epoch),
    bytes: u32,
    crc: Crc64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Scrub {
    /// The next byte to read.
    cursor: (ChunkHandle, u32),
    /// The newest chunk of this pass, once that has begun.
    newest: Option<ChunkHandle>,
    steps_in_pass: u64,
    /// Chunks to read before all others, and the next byte of each.
    urgent_chunks: BTreeMap<ChunkHandle, u32>,
    /// The strip that is being read, and the checksum of its bytes so far.
    strip: Option<StripChecksum>,
    reading: bool,
    reading_bytes: u32,
    next_read_at: Time,
    /// A read of several fragments is followed by as many pauses. One long pause would not do, since other
    /// upkeep of an idle store relies on these steps.
    pauses_owed: u32,
    /// How often all data has been read since the start.
    pub passes: u64,
    /// Bytes that were read since the start.
    pub scrubbed_bytes: u64,
}

impl Scrub {
    /// The state after recovery. The replicas that were marked as corrupt are read first.
    pub fn recovered(noted: &BTreeSet<ChunkHandle>) -> Scrub {
        let urgent = noted.iter().map(|handle| (*handle, 0)).collect();
        Scrub { urgent_chunks: urgent, ..Scrub::default() }
    }

    pub fn cursor(&self) -> ScrubCursor {
        ScrubCursor { chunk: self.cursor.0, steps: self.steps_in_pass, newest: self.newest }
    }

    /// Continues the pass of an earlier process.
    pub fn resume(&mut self, cursor: ScrubCursor) {
        self.cursor = (cursor.chunk, 0);
        self.steps_in_pass = cursor.steps;
        self.newest = cursor.newest;
    }

    /// When the next read is due, unless one is in progress.
    pub fn due(&self) -> Option<Time> {
        (!self.reading).then_some(self.next_read_at)
    }

    /// Reads this chunk before others, since its data may be older than the last complete scrub.
    pub fn read_soon(&mut self, handle: ChunkHandle) {
        self.urgent_chunks.entry(handle).or_insert(0);
    }

    /// Estimates the progress of a pass of `steps` steps, in thousandths. Chunks come and go meanwhile, so
    /// the result is capped at 999.
    fn progress_per_mille(&self, steps: u64) -> u16 {
        (self.steps_in_pass * 1000 / steps.max(1)).min(999) as u16
    }

    fn end_pass(&mut self) {
        self.passes += 1;
        self.cursor = Default::default();
        self.newest = None;
        self.steps_in_pass = 0;
    }

    /// The chunk was read up to this byte, or to its end.
    fn advance(&mut self, handle: ChunkHandle, upto: Option<u32>) {
        self.steps_in_pass += u64::from(!self.urgent_chunks.contains_key(&handle));
        match (self.urgent_chunks.get_mut(&handle), upto) {
            (Some(at), Some(upto)) => *at = upto,
            (Some(_), None) => drop(self.urgent_chunks.remove(&handle)),
            (None, Some(upto)) => self.cursor = (handle, upto),
            (None, None) => self.cursor = (ChunkHandle(handle.0.saturating_add(1)), 0),
        }
    }

    /// Reads the next fragment if it is due.
    pub fn drive(&mut self, chunks: &mut Chunks, cx: &mut Context) {
        if self.reading || cx.now < self.next_read_at || cx.store.failure().is_some() {
            return;
        }
        let next = self.next_to_read(chunks);
        let pause = cx.store.config().scrub_period_s.saturating_mul(1000) / steps_of_pass(chunks, cx).max(1);
        let longest = if self.urgent_chunks.is_empty() { PAUSE_MS_MAX } else { PAUSE_URGENT_MS };
        self.next_read_at = cx.now + Span::from_ms(pause.clamp(PAUSE_MS_MIN, longest));
        if self.pauses_owed > 0 {
            self.pauses_owed -= 1;
            return;
        }

        let Some((handle, from)) = next else { return self.end_pass() };
        let mut replica = chunks.open(handle).expect("it was just found");
        if from == 0 {
            replica.resolve_uncommitted(cx);
        }
        let extents = &replica.chunk.state.extents;
        let Some(Range { start: at, end }) = next_range(extents, from, cx) else {
            if self.urgent_chunks.contains_key(&handle) {
                cx.lists.corrupt_before_restart.remove(&handle);
            }
            return self.advance(handle, None);
        };
        self.pauses_owed = (end - at).saturating_sub(1) / PIECE_BYTES_MAX as u32;
        for _ in 0..=self.pauses_owed {
            self.advance(handle, Some(end));
        }
        let strip_id = (handle, replica.chunk.epoch());
        self.strip = match at {
            0 if handle.is_strip() => Some(StripChecksum { strip_id, bytes: 0, crc: Crc64::default() }),
            _ => self.strip.take().filter(|sum| (sum.strip_id, sum.bytes) == (strip_id, at)),
        };
        self.reading = true;
        self.reading_bytes = end - at;
        cx.read(handle, parts_of(extents.range(at, end), at, end), ReadFor::Scrub);
    }

    /// How much of the present pass is done, in thousandths.
    pub fn progress(&self, chunks: &Chunks, cx: &Context) -> u16 {
        self.progress_per_mille(steps_of_pass(chunks, cx))
    }

    /// The chunk to read, and from which byte on. `None` if all were read.
    fn next_to_read(&mut self, chunks: &Chunks) -> Option<(ChunkHandle, u32)> {
        while let Some((&handle, &from)) = self.urgent_chunks.first_key_value() {
            if chunks.contains(handle) {
                return Some((handle, from));
            }
            self.urgent_chunks.pop_first();
        }
        let (at, from) = self.cursor;
        let newest = *self.newest.get_or_insert_with(|| newest_chunk(chunks));
        let handle = next_in_pass(at, newest, |from| Some(chunks.range(from..).next()?.handle()))?;
        Some((handle, if handle == at { from } else { 0 }))
    }

    /// Accounts for a completed read, and compares a fully read strip with the checksum in its label.
    pub fn on_read(&mut self, read: ReadResult, chunks: &Chunks, cx: &mut Context) {
        self.reading = false;
        self.scrubbed_bytes += u64::from(self.reading_bytes);
        let Some(mut sum) = self.strip.take() else { return };
        let Ok(read) = read else { return };

        read.data.iter().for_each(|part| sum.crc.add(part));
        sum.bytes += self.reading_bytes;

        let (handle, epoch) = sum.strip_id;
        let strip = chunks.get(handle).filter(|strip| strip.epoch() == epoch);
        let Some((label, position)) =
            strip.and_then(|strip| strip.state.label.as_deref()).zip(handle.position())
        else {
            return;
        };
        if sum.bytes < label.strip_bytes() {
            self.strip = Some(sum);
        } else if label.crcs.get(position) != Some(&sum.crc.value()) {
            cx.counters.corrupt_reads += 1;
            cx.defer(Task::ReportCorrupt(handle));
        }
    }
}

/// The newest chunk of which this store has a replica or a strip.
fn newest_chunk(chunks: &Chunks) -> ChunkHandle {
    let last_before = |position| chunks.range(..ChunkHandle(0).strip(position)).next_back();
    (0..=STRIPS_MAX).filter_map(last_before).map(|copy| copy.handle().chunk()).max().unwrap_or_default()
}

/// The first replica or strip from `at` on whose chunk is no newer than `newest`. The replicas come first, and
/// then the strips of each position.
fn next_in_pass(
    mut at: ChunkHandle,
    newest: ChunkHandle,
    first_from: impl Fn(ChunkHandle) -> Option<ChunkHandle>,
) -> Option<ChunkHandle> {
    loop {
        let handle = first_from(at)?;
        if handle.chunk() <= newest || Mutant::EndlessScrub.on() {
            return Some(handle);
        }
        at = ChunkHandle(0).strip(handle.position().map_or(0, |position| position + 1));
    }
}

/// The range of the next read in a chunk.
fn next_range(extents: &Extents, from: u32, cx: &Context) -> Option<Range<u32>> {
    if cx.store.queue.is_seeking() {
        let range = extents.next_changed_range(from, Serial(0), RUN_BYTES as u32)?;
        if extents.range(range.start, range.end).len() <= RUN_EXTENTS_MAX {
            return Some(range);
        }
    }
    extents.next_changed_range(from, Serial(0), PIECE_BYTES_MAX as u32)
}

/// Estimated number of steps in a pass: one for each whole fragment, and two more for each chunk, to read its
/// short last fragment and to find its end.
fn steps_of_pass(chunks: &Chunks, cx: &Context) -> u64 {
    cx.store.used_bytes() / PIECE_BYTES_MAX as u64 + 2 * chunks.len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_reaches_the_strips_behind_new_replicas() {
        let old = ChunkHandle(5);
        let new = ChunkHandle(6);
        let copies = BTreeSet::from([old, new, old.strip(0), new.strip(0), new.strip(1), old.strip(3)]);
        let next = |at| next_in_pass(at, old, |from| copies.range(from..).next().copied());
        let pass = std::iter::successors(next(ChunkHandle(0)), |read| next(ChunkHandle(read.0 + 1)));
        assert_eq!(pass.collect::<Vec<_>>(), [old, old.strip(0), old.strip(3)]);
    }

    #[test]
    fn progress_counts_the_steps_of_the_present_pass() {
        let mut scrub = Scrub::default();
        assert_eq!(scrub.progress_per_mille(0), 0, "the store is empty");
        scrub.advance(ChunkHandle(1), Some(100));
        scrub.advance(ChunkHandle(1), None);
        assert_eq!(scrub.progress_per_mille(8), 250);
        scrub.read_soon(ChunkHandle(9));
        scrub.advance(ChunkHandle(9), Some(100));
        scrub.advance(ChunkHandle(9), None);
        assert_eq!(scrub.progress_per_mille(8), 250, "the pass reads that chunk again");
        assert_eq!(scrub.progress_per_mille(1), 999, "chunks were deleted");
        scrub.end_pass();
        assert_eq!(scrub.progress_per_mille(8), 0);
    }
}
