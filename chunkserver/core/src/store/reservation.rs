//! Space for data that arrives one fragment at a time, such as a strip. Several of these are written in turn.
//! If each fragment got the next free blocks, the deletion of one strip would leave only runs that are too
//! short for a large write.
//!
//! On a disk that seeks, all growing chunks and copies get longer runs, so that they can be read in few
//! turns. Reserved blocks are in no record and no operation, so they can be freed at any time, as a crash
//! does.

use super::alloc::Blocks;
use super::{SpaceClass, Store};
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX, RUN_BYTES, WRITE_BYTES_MAX};
use common::{ChunkHandle, Code, Span, Time};
use std::collections::BTreeMap;

/// Maximum length of a growing chunk's run. It also takes at most an eighth of the free space.
const RESERVED_BYTES_MAX: u32 = 2 * RUN_BYTES as u32;
const FREE_SPACE_DIVISOR: u64 = 8;
/// Reservations that were not used between two checks at this interval end.
const IDLE_CHECK: Span = Span::from_ms(1000);

/// Blocks that are allocated for the next fragments, and not written yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reservation(Option<Blocks>);

impl Reservation {
    /// Allocates blocks for a fragment of `bytes`, behind those of the previous one if possible. At most
    /// `bytes_left` are still to come, including this fragment.
    pub fn take(&mut self, bytes: u32, bytes_left: u32, store: &mut Store) -> Result<Blocks, Code> {
        let count = bytes.div_ceil(BLOCK_BYTES as u32);
        if self.0.is_none_or(|run| run.count < count) {
            self.release(store);
            if bytes as usize == PIECE_BYTES_MAX && bytes_left > bytes {
                self.0 = store.allocate_contiguous(bytes_left.min(WRITE_BYTES_MAX as u32));
            }
        }
        self.split_off(count).map_or_else(|| store.allocate(bytes, SpaceClass::Normal), Ok)
    }

    /// Takes the first blocks, if there are enough.
    fn split_off(&mut self, count: u32) -> Option<Blocks> {
        let run = self.0.filter(|run| run.count >= count)?;
        let rest = Blocks { block: run.block + count, count: run.count - count, ..run };
        self.0 = (rest.count > 0).then_some(rest);
        Some(Blocks { count, ..run })
    }

    /// Frees the blocks that no fragment has taken.
    pub fn release(&mut self, store: &mut Store) {
        if let Some(rest) = self.0.take() {
            store.alloc.free(rest);
        }
    }
}

#[derive(Clone, Debug, Default)]
struct GrowingChunk {
    reservation: Reservation,
    taken_bytes: u32,
    was_used: bool,
}

/// The chunks and strips that have got blocks of a seeking disk lately.
#[derive(Clone, Debug, Default)]
pub(super) struct GrowingChunks {
    chunks: BTreeMap<ChunkHandle, GrowingChunk>,
    next_check: Time,
}

impl Store {
    /// Allocates blocks behind the chunk's last ones if possible. `bytes_left` are to come, including these.
    /// If that is unknown, each run is as long as all earlier ones together. `None` means that the caller
    /// allocates in the usual way, as always on a fast disk.
    pub(crate) fn allocate_in_run(
        &mut self,
        handle: ChunkHandle,
        bytes: u32,
        bytes_left: Option<u32>,
    ) -> Option<Blocks> {
        if !self.queue.is_seeking() || bytes == 0 {
            return None;
        }
        let mut chunk = self.growing.chunks.remove(&handle).unwrap_or_default();
        let blocks = match chunk.reservation.split_off(bytes.div_ceil(BLOCK_BYTES as u32)) {
            Some(blocks) => blocks,
            None => {
                chunk.reservation.release(self);
                // Data that ends within a fragment is mostly the end of its file.
                if !(bytes as usize).is_multiple_of(PIECE_BYTES_MAX) {
                    return None;
                }
                let first = self.allocate_contiguous(bytes)?;
                let run_bytes = bytes_left.unwrap_or(chunk.taken_bytes / bytes * bytes);
                let rest_bytes = run_bytes.min(RESERVED_BYTES_MAX).saturating_sub(bytes);
                chunk.reservation = Reservation(self.allocate_behind(first, rest_bytes));
                first
            }
        };

        chunk.taken_bytes = chunk.taken_bytes.saturating_add(bytes);
        chunk.was_used = true;
        self.growing.chunks.insert(handle, chunk);
        Some(blocks)
    }

    /// Allocates up to `bytes` right behind `first`. A search for a long run could walk over all free space.
    fn allocate_behind(&mut self, first: Blocks, bytes: u32) -> Option<Blocks> {
        let allowed = (self.unreserved_bytes() / FREE_SPACE_DIVISOR).min(RESERVED_BYTES_MAX.into()) as u32;
        let count =
            bytes.div_ceil(BLOCK_BYTES as u32).min(allowed / BLOCK_BYTES as u32 / first.count * first.count);
        if count == 0 {
            return None;
        }
        let free = self.alloc.free_within(Blocks { block: first.end(), count, ..first }).next()?;
        (free.block == first.end() && !self.alloc.touches_victim(free) && self.allocate_at(free))
            .then_some(free)
    }

    /// Ends the reservations of idle chunks, and all of them when space is short.
    pub(super) fn end_reservations(&mut self, now: Time) {
        let is_short = self.usable_bytes() < RUN_BYTES;
        if self.growing.chunks.is_empty() || now < self.growing.next_check && !is_short {
            return;
        }
        self.growing.next_check = now + IDLE_CHECK;
        for (handle, mut chunk) in std::mem::take(&mut self.growing.chunks) {
            if std::mem::take(&mut chunk.was_used) && !is_short {
                self.growing.chunks.insert(handle, chunk);
            } else {
                chunk.reservation.release(self);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::DiskProfile;

    const MIB: u32 = 1 << 20;

    /// Two chunks that have got 9 MiB in turn, and the blocks of the first.
    fn two_streams() -> (Store, Vec<Blocks>) {
        let mut store = crate::store::tests::store(1);
        store.alloc = crate::store::alloc::Alloc::new(256 << 20);
        store.alloc.add_segment(0);
        store.queue.assume(DiskProfile::Seeking);
        let mut taken = vec![];
        for _ in 0..9 {
            taken.push(store.allocate_in_run(ChunkHandle(1), MIB, None).unwrap());
            store.allocate_in_run(ChunkHandle(2), MIB, None).unwrap();
        }
        (store, taken)
    }

    #[test]
    fn the_runs_of_a_growing_chunk_double_until_it_is_idle() {
        let (mut store, taken) = two_streams();
        let runs: Vec<usize> = taken.chunk_by(|a, b| a.end() == b.block).map(|run| run.len()).collect();
        assert_eq!(runs, [1, 1, 2, 4, 1]);
        store.end_reservations(Time(0));
        assert_eq!(store.used_bytes(), 32 << 20);
        store.end_reservations(Time(0) + IDLE_CHECK);
        assert_eq!(store.used_bytes(), 18 << 20);
    }

    #[test]
    fn reservations_end_when_only_holes_are_left() {
        let (mut store, _) = two_streams();
        let rest: Vec<Blocks> = std::iter::from_fn(|| store.alloc.take(32, false)).collect();
        rest.into_iter().step_by(2).for_each(|blocks| store.alloc.free(blocks));
        store.end_reservations(Time(0));
        assert_eq!(store.allocate(PIECE_BYTES_MAX as u32, SpaceClass::Normal).err(), None);
    }

    #[test]
    fn reservations_end_before_the_store_is_full() {
        let (mut store, _) = two_streams();
        while store.allocate(MIB, SpaceClass::Normal).is_ok() {
            store.end_reservations(Time(0));
        }
        assert!(store.growing.chunks.is_empty());
    }
}
