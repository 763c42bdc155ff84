//! Chunks with too few live replicas to remove the dead ones. A live replica has every acknowledged write, so
//! it is copied first. With the new replica enough are live, and the dead ones are removed as usual.

use crate::Chunk;
use crate::state::Step;
use crate::state::storage::Storage;
use common::limits::REPLICATION_MAX;
use common::{Feature, StoreId};

impl Storage {
    /// Whether a chunk has live replicas, but too few to remove the others.
    pub(crate) fn is_frozen(&self, step: Step, chunk: &Chunk) -> bool {
        let live = self.chunks.holders(chunk).replicas().iter().filter(|m| self.stores.is_up(**m)).count();
        step.has(Feature::FrozenChunkRepair) && (1..self.live_replicas_min(chunk)).contains(&live)
    }

    /// Whether `remove` is a single dead replica of a frozen chunk that has the maximum number of replicas.
    /// That replica must leave before a new one can join.
    pub(crate) fn must_free_replica_slot(&self, step: Step, chunk: &Chunk, remove: &[StoreId]) -> bool {
        let is_full = self.chunks.holders(chunk).replicas().len() >= REPLICATION_MAX as usize;
        is_full && remove.len() == 1 && !self.stores.is_up(remove[0]) && self.is_frozen(step, chunk)
    }
}
