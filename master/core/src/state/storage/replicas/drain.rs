//! Drains of servers and of single stores. A drained store gets new chunks only if too few servers have
//! another one. Each of its replicas is removed once it has been copied elsewhere.

use crate::Chunk;
use crate::state::storage::Storage;
use common::{ChunkHandle, StoreId};

impl Storage {
    /// The stores of a chunk that stay: those that are neither drained nor being moved.
    pub fn staying_stores(&self, handle: ChunkHandle, chunk: &Chunk) -> Vec<StoreId> {
        let from = self.repairs.tables().moves.get(&handle);
        let stays = |m: &StoreId| !self.stores.is_drained(*m) && from != Some(m);
        self.chunks.holders(chunk).stores().iter().copied().filter(stays).collect()
    }
}
