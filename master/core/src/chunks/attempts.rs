//! The attempts to add replicas, and the moves of replicas, that are in progress. A new epoch ends them.

use crate::Metadata;
use bincode::{Decode, Encode};
use common::limits::COPIES_TO_STORE_MAX;
use common::{ChunkHandle, Epoch, StoreId};
use imbl::OrdMap;
use std::collections::{BTreeMap, BTreeSet};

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
}

impl RepairAttempts {
    pub fn restore(tables: AttemptTables) -> RepairAttempts {
        RepairAttempts { tables }
    }

    pub fn tables(&self) -> &AttemptTables {
        &self.tables
    }

    pub fn begin(&mut self, handle: ChunkHandle, target: StoreId, epoch: Epoch, since_ns: u64) {
        let attempt = self.tables.next_attempt;
        self.tables.next_attempt += 1;
        self.tables.repairs.insert(handle, RepairAttempt { target, attempt, epoch, began_ns: since_ns });
    }

    /// Ends an attempt, and returns it, if it is in progress.
    pub fn end(&mut self, handle: ChunkHandle, attempt: u64) -> Option<RepairAttempt> {
        self.tables.repairs.get(&handle).filter(|repair| repair.attempt == attempt)?;
        self.tables.repairs.remove(&handle)
    }

    pub fn begin_move(&mut self, handle: ChunkHandle, from: StoreId) {
        self.tables.moves.insert(handle, from);
    }

    pub fn end_move(&mut self, handle: ChunkHandle) {
        self.tables.moves.remove(&handle);
    }

    pub fn cancel(&mut self, handle: ChunkHandle) {
        self.tables.repairs.remove(&handle);
        self.end_move(handle);
    }

    /// Cancels all repairs and moves after a recovery, and skips `skipped` attempt numbers.
    pub fn begin_generation(&mut self, skipped: u64) {
        self.tables =
            AttemptTables { next_attempt: self.tables.next_attempt + skipped, ..Default::default() };
    }

    /// Stores that already make as many copies as they can at a time (`COPIES_TO_STORE_MAX`).
    pub fn busy_targets(&self) -> BTreeSet<StoreId> {
        let mut count = BTreeMap::<StoreId, usize>::new();
        for repair in self.tables.repairs.values() {
            *count.entry(repair.target).or_default() += 1;
        }
        count.into_iter().filter(|(_, n)| *n >= COPIES_TO_STORE_MAX).map(|(store, _)| store).collect()
    }
}

impl Metadata {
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
