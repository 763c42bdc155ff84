//! The attempts to add replicas, and the moves of replicas, that are in progress. A new epoch ends them.

use crate::state::storage::Storage;
use bincode::{Decode, Encode};
use common::limits::COPIES_TO_STORE_MAX;
use common::{ChunkHandle, Epoch, StoreId};
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeSet;

/// An attempt to add a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RepairAttempt {
    /// The store that makes the copy.
    pub target: StoreId,
    /// The number of the attempt. It is never used again.
    pub attempt: u64,
    /// The chunk's epoch when the attempt began. A new epoch ends the attempt.
    pub epoch: Epoch,
    /// When the attempt began, in the log's time.
    pub began_ns: u64,
}

/// The repairs and moves, as they are saved in a Raft snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttemptTables {
    pub repairs: OrdMap<ChunkHandle, RepairAttempt>,
    /// Chunks that are being moved, and the store that each leaves.
    pub moves: OrdMap<ChunkHandle, StoreId>,
    pub next_attempt: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct RepairAttempts {
    tables: AttemptTables,
    /// The repairs by the store that makes the copy, so that a heartbeat need not search all.
    by_target: OrdSet<(StoreId, ChunkHandle)>,
}

impl RepairAttempts {
    pub fn restore(tables: AttemptTables) -> RepairAttempts {
        let by_target = tables.repairs.iter().map(|(handle, repair)| (repair.target, *handle)).collect();
        RepairAttempts { tables, by_target }
    }

    pub fn tables(&self) -> &AttemptTables {
        &self.tables
    }

    pub fn begin(&mut self, handle: ChunkHandle, target: StoreId, epoch: Epoch, since_ns: u64) {
        let attempt = self.tables.next_attempt;
        self.tables.next_attempt += 1;
        self.remove(handle);
        self.by_target.insert((target, handle));
        self.tables.repairs.insert(handle, RepairAttempt { target, attempt, epoch, began_ns: since_ns });
    }

    /// Ends an attempt, and returns it, if it is in progress.
    pub fn end(&mut self, handle: ChunkHandle, attempt: u64) -> Option<RepairAttempt> {
        self.tables.repairs.get(&handle).filter(|repair| repair.attempt == attempt)?;
        self.remove(handle)
    }

    fn remove(&mut self, handle: ChunkHandle) -> Option<RepairAttempt> {
        let repair = self.tables.repairs.remove(&handle)?;
        self.by_target.remove(&(repair.target, handle));
        Some(repair)
    }

    /// The attempts in which a store makes the copy, by increasing handle.
    pub fn with_target(&self, store: StoreId) -> impl Iterator<Item = (ChunkHandle, RepairAttempt)> {
        let keys = self.by_target.range((store, ChunkHandle(0))..=(store, ChunkHandle(u64::MAX)));
        keys.map(|(_, handle)| (*handle, self.tables.repairs[handle]))
    }

    pub fn begin_move(&mut self, handle: ChunkHandle, from: StoreId) {
        self.tables.moves.insert(handle, from);
    }

    pub fn end_move(&mut self, handle: ChunkHandle) {
        self.tables.moves.remove(&handle);
    }

    pub fn cancel(&mut self, handle: ChunkHandle) {
        self.remove(handle);
        self.end_move(handle);
    }

    /// Cancels all repairs and moves after a recovery, and skips `skipped` attempt numbers.
    pub fn begin_generation(&mut self, skipped: u64) {
        let next_attempt = self.tables.next_attempt + skipped;
        *self = RepairAttempts::restore(AttemptTables { next_attempt, ..Default::default() });
    }

    /// Whether a store already makes as many copies as it can at a time.
    pub fn is_busy_target(&self, store: StoreId) -> bool {
        self.with_target(store).count() >= COPIES_TO_STORE_MAX
    }

    /// All stores for which `is_busy_target` holds.
    pub fn busy_targets(&self) -> BTreeSet<StoreId> {
        let mut targets: BTreeSet<StoreId> = self.by_target.iter().map(|(store, _)| *store).collect();
        targets.retain(|store| self.is_busy_target(*store));
        targets
    }

    /// Panics if the index does not fit the repairs.
    pub fn check(&self) {
        let fresh = RepairAttempts::restore(self.tables.clone());
        assert!(self.by_target == fresh.by_target, "the index of repairs is wrong");
    }
}

impl Storage {
    pub fn repairs(&self) -> impl Iterator<Item = (ChunkHandle, RepairAttempt)> {
        self.repairs.tables.repairs.iter().map(|(handle, repair)| (*handle, *repair))
    }

    pub fn repair(&self, handle: ChunkHandle) -> Option<RepairAttempt> {
        self.repairs.tables.repairs.get(&handle).copied()
    }

    /// The chunks that are being moved, and the store that each one leaves.
    pub fn moving_chunks(&self) -> impl Iterator<Item = (ChunkHandle, StoreId)> {
        self.repairs.tables.moves.iter().map(|(handle, from)| (*handle, *from))
    }
}
