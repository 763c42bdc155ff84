//! Notices streams, and reads the rest of their run into the page cache, so that a disk seeks once for it.

use crate::context::{Context, ReadFor};
use crate::store::index::{Extent, Extents};
use crate::store::queue::Class;
use common::limits::{INLINE_BYTES_MAX, PIECE_BYTES_MAX, RUN_BYTES};
use common::{ChunkHandle, Span, Time};
use std::collections::VecDeque;
use std::ops::Range;

const RUN: u32 = RUN_BYTES as u32;
/// So many runs are remembered, each for this long after its last read.
const RUNS_MAX: usize = 512;
const RUN_IDLE: Span = Span::from_ms(5000);

#[derive(Clone, Copy, Debug)]
struct RunReads {
    /// The chunk, and the number of the run in it.
    id: (ChunkHandle, u32),
    last_at: Time,
    last_end: u32,
    /// The run has been read ahead from this byte on, which is its end at first.
    ahead_from: u32,
}

/// The runs with recent large reads, the latest one first.
#[derive(Clone, Debug, Default)]
pub(super) struct Streams(VecDeque<RunReads>);

impl Streams {
    /// Records a read. Returns the range to prefetch, which begins with the read.
    fn on_read(&mut self, handle: ChunkHandle, read: Range<u32>, now: Time) -> Option<Range<u32>> {
        if read.len() < INLINE_BYTES_MAX {
            return None;
        }
        let id = (handle, read.start / RUN);
        let known = self.0.iter().position(|run| run.id == id).and_then(|index| self.0.remove(index));
        let known = known.filter(|run| now.since(run.last_at) < RUN_IDLE);

        // To wait for a second fragment in each run would double the seeks of a stream.
        let begins_run = read.start.is_multiple_of(RUN) && read.len() == PIECE_BYTES_MAX;
        let is_stream = begins_run || known.is_some_and(|run| run.last_end == read.start);
        let missing = read.start..known.map_or((id.1 + 1) * RUN, |run| run.ahead_from);
        let prefetches = is_stream && read.end < missing.end;

        let ahead_from = if prefetches { missing.start } else { missing.end };
        self.0.push_front(RunReads { id, last_at: now, last_end: read.end, ahead_from });
        self.0.truncate(RUNS_MAX);
        prefetches.then_some(missing)
    }
}

impl Context {
    /// Reads ahead if the read of this range, which is about to begin, belongs to a stream.
    pub fn read_ahead(&mut self, handle: ChunkHandle, extents: &Extents, read: Range<u32>, reader: &ReadFor) {
        if self.store.queue.is_seeking()
            && reader.class() != Class::Scrub
            && let Some(ahead) = self.streams.on_read(handle, read, self.now)
        {
            self.prefetch(&extents.range(ahead.start, ahead.end), reader.class());
        }
    }

    /// Brings these extents into the page cache if the disk seeks.
    pub fn prefetch(&mut self, extents: &[Extent], class: Class) {
        if let Some(job) = self.store.prefetch(extents, class, &mut self.out) {
            self.reads.insert(job, (ChunkHandle::HOLE, ReadFor::Prefetch(class)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u32 = PIECE_BYTES_MAX as u32;

    /// What is prefetched for reads of these fragments, in fragments.
    fn prefetched(fragments: impl IntoIterator<Item = u32>) -> Vec<(u32, u32)> {
        let mut streams = Streams::default();
        let read = |n: u32| streams.on_read(ChunkHandle(1), n * PIECE..(n + 1) * PIECE, Time(0));
        fragments.into_iter().filter_map(read).map(|range| (range.start / PIECE, range.end / PIECE)).collect()
    }

    #[test]
    fn each_run_of_a_stream_is_read_ahead_once() {
        assert_eq!(prefetched(0..32), [(0, 16), (16, 32)]);
        assert_eq!(prefetched(5..20), [(6, 16), (16, 32)]);
        assert_eq!(prefetched([1, 0, 3, 2, 4, 5]), [(0, 16)]);
        assert!(prefetched([1, 4, 7, 10, 3, 21]).is_empty());
    }
}
