//! Tombstones. When a chunk is deleted or leaves this store, its tombstone is the lowest epoch in which the
//! store accepts it again. So a delayed message cannot recreate the chunk.
//!
//! Tombstones must not pile up with every chunk that was ever here. Handles of chunks increase, so old ones
//! are recognised by their number. Below the *horizon*, the store drops the tombstones of absent chunks, and
//! creates no chunk for a client or another store before it has asked the masters.

use common::{ChunkHandle, Epoch, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// With this many tombstones a checkpoint is due, since it can drop some.
const PRUNE_THRESHOLD: usize = 1 << 18;

#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones {
    min_epochs: BTreeMap<ChunkHandle, Epoch>,
    /// Tombstones of absent chunks with lower handles may have been dropped.
    horizon: ChunkHandle,
    /// Chunks with lower handles are old enough for the next horizon.
    next_horizon: ChunkHandle,
    /// A sample of the masters' next chunk handle, with its time. The handle becomes `next_horizon` once the
    /// sample is old enough.
    next_chunk_sample: Option<(Time, ChunkHandle)>,
    /// Chunks whose tombstones have changed since the last `prune`. `since` is the number of records that had
    /// been queued for the log at that time.
    recently_raised: BTreeSet<ChunkHandle>,
    queued_at_prune: u64,
}

impl Tombstones {
    /// Restores the tombstones from the checkpoint and the log.
    pub fn recovered(min_epochs: BTreeMap<ChunkHandle, Epoch>, horizon: ChunkHandle) -> Tombstones {
        let recently_raised = min_epochs.keys().copied().collect();
        Tombstones { min_epochs, horizon, next_horizon: horizon, recently_raised, ..Tombstones::default() }
    }

    /// The lowest epoch in which the store accepts the chunk.
    pub fn min_epoch(&self, handle: ChunkHandle) -> Epoch {
        self.min_epochs.get(&handle).copied().unwrap_or_default()
    }

    /// Whether a tombstone of the chunk, or of one of its strips, says that the chunk is deleted.
    pub fn is_deleted(&self, handle: ChunkHandle) -> bool {
        std::iter::once(handle).chain(handle.strips()).any(|copy| self.min_epoch(copy) == Epoch::DELETED)
    }

    /// Whether the chunk has a tombstone: it was here, and must not be created again.
    pub fn contains(&self, handle: ChunkHandle) -> bool {
        self.min_epochs.contains_key(&handle)
    }

    /// Whether the chunk may have had a tombstone that was dropped.
    pub fn is_below_horizon(&self, handle: ChunkHandle) -> bool {
        handle < self.horizon
    }

    pub fn raise(&mut self, handle: ChunkHandle, epoch: Epoch) {
        let tombstone = self.min_epochs.entry(handle).or_insert(epoch);
        *tombstone = epoch.max(*tombstone);
        self.recently_raised.insert(handle);
    }

    /// The masters report that the next chunk will have this handle or a higher one. Chunks below the handle
    /// that they reported `age` ago count as old.
    pub fn on_next_chunk(&mut self, now: Time, next: ChunkHandle, age: Span) {
        match self.next_chunk_sample {
            Some((then, _)) if now.since(then) < age => {}
            Some((_, next_then)) => {
                self.next_horizon = self.next_horizon.max(next_then);
                self.next_chunk_sample = Some((now, next));
            }
            None => self.next_chunk_sample = Some((now, next)),
        }
    }

    /// Returns true if a checkpoint should start, because it would remove expired tombstones.
    pub fn needs_pruning(&self) -> bool {
        self.min_epochs.len() >= PRUNE_THRESHOLD && self.next_horizon > self.horizon
    }

    /// Drops the tombstones that a new checkpoint need not contain. So far `queued` records were queued for
    /// the log, and `in_batches` of them are in batches. A tombstone stays as long as an older record could
    /// be replayed after this checkpoint, since that record would contradict a state without it.
    pub fn prune(&mut self, queued: u64, in_batches: u64, is_here: impl Fn(ChunkHandle) -> bool) {
        if in_batches < self.queued_at_prune {
            return;
        }
        let next_horizon = self.next_horizon;
        let recently_raised = std::mem::take(&mut self.recently_raised);
        self.min_epochs.retain(|handle, _| {
            handle.chunk() >= next_horizon
                || recently_raised.contains(handle)
                || is_here(*handle)
                || is_here(handle.chunk())
        });
        self.horizon = next_horizon;
        self.queued_at_prune = queued;
    }

    pub fn horizon(&self) -> ChunkHandle {
        self.horizon
    }

    pub fn all(&self) -> impl ExactSizeIterator<Item = (ChunkHandle, Epoch)> {
        self.min_epochs.iter().map(|(handle, epoch)| (*handle, *epoch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGE: Span = Span(1000);

    fn tombstones(handles: &[u64]) -> Tombstones {
        let mut tombstones = Tombstones::default();
        handles.iter().for_each(|h| tombstones.raise(ChunkHandle(*h), Epoch::DELETED));
        tombstones
    }

    fn left(tombstones: &Tombstones) -> Vec<u64> {
        tombstones.all().map(|(handle, _)| handle.0).collect()
    }

    #[test]
    fn old_tombstones_are_dropped_at_the_second_checkpoint() {
        let mut tombstones = tombstones(&[1, 2, 5, 9]);
        tombstones.on_next_chunk(Time(0), ChunkHandle(6), AGE);
        tombstones.prune(10, 10, |_| false);
        assert_eq!((left(&tombstones), tombstones.horizon()), (vec![1, 2, 5, 9], ChunkHandle(0)), "too new");
        tombstones.on_next_chunk(Time(0) + AGE, ChunkHandle(20), AGE);
        tombstones.prune(20, 20, |handle| handle.0 == 2);
        assert_eq!((left(&tombstones), tombstones.horizon()), (vec![2, 9], ChunkHandle(6)), "2 is here");
        assert!(tombstones.is_below_horizon(ChunkHandle(5)) && !tombstones.is_below_horizon(ChunkHandle(6)));
    }

    #[test]
    fn a_tombstone_stays_while_an_older_record_could_be_replayed() {
        let mut tombstones = tombstones(&[1]);
        tombstones.on_next_chunk(Time(0), ChunkHandle(6), AGE);
        tombstones.on_next_chunk(Time(0) + AGE, ChunkHandle(6), AGE);
        tombstones.prune(10, 3, |_| false);
        tombstones.prune(12, 9, |_| false);
        assert_eq!(left(&tombstones), [1], "one of the records before it is still queued");
        tombstones.raise(ChunkHandle(2), Epoch::DELETED);
        tombstones.prune(15, 12, |_| false);
        assert_eq!(left(&tombstones), [2]);
        tombstones.prune(16, 16, |_| false);
        assert!(left(&tombstones).is_empty());
    }
}
