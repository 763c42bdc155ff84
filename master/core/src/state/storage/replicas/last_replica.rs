//! Chunks with too few live replicas to remove the dead ones. A live replica has every acknowledged write, so
//! it is copied first. With the new replica enough are live, and the dead ones are removed as usual.

use crate::{Chunk, Metadata};
use common::limits::REPLICATION_MAX;
use common::{Feature, StoreId};

impl Metadata {
    /// Whether a chunk has live replicas, but too few to remove the others.
    pub fn is_frozen(&self, chunk: &Chunk) -> bool {
        let live = self.chunks.holders(chunk).replicas().iter().filter(|m| self.stores.is_up(**m)).count();
        self.rules.has(Feature::FrozenChunkRepair) && (1..self.live_replicas_min(chunk)).contains(&live)
    }

    /// Whether `remove` is a single dead replica of a frozen chunk that has the maximum number of replicas.
    /// That replica must leave before a new one can join.
    pub(crate) fn must_free_replica_slot(&self, chunk: &Chunk, remove: &[StoreId]) -> bool {
        let is_full = self.chunks.holders(chunk).replicas().len() >= REPLICATION_MAX as usize;
        is_full && remove.len() == 1 && !self.stores.is_up(remove[0]) && self.is_frozen(chunk)
    }
}
