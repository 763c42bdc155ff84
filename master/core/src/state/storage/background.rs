//! Divides a chunkserver's cap of background work among its stores.

use super::Storage;
use common::wire::strips::JobRole;
use common::{ChunkHandle, StoreId};

impl Storage {
    /// A store's part of its server's `bytes_per_s`. The stores that fetch data get equal parts. `None` while
    /// the store repairs a chunk that one more failure would lose.
    pub fn background_share(&self, store: StoreId, bytes_per_s: u64) -> Option<u64> {
        if self.fetched_by(store).any(|handle| self.is_last_copy(handle)) {
            return None;
        }
        let server = self.store(store)?.server;
        let others = self.all_stores().filter(|(id, record)| record.server == server && *id != store);
        let busy = others.filter(|(id, _)| self.stores.is_up(*id) && self.fetched_by(*id).next().is_some());
        Some(bytes_per_s / (busy.count() as u64 + 1))
    }

    /// The chunks of which a store is to make a replica or a strip.
    fn fetched_by(&self, store: StoreId) -> impl Iterator<Item = ChunkHandle> {
        let builds =
            self.tasks_of(store).into_iter().filter(|part| matches!(part.role, JobRole::Build { .. }));
        self.repairs.with_target(store).map(|(handle, _)| handle).chain(builds.map(|part| part.handle))
    }

    /// Whether a chunk should survive a loss, but would not.
    fn is_last_copy(&self, handle: ChunkHandle) -> bool {
        self.chunk(handle).is_some_and(|chunk| {
            let holders = self.chunks.holders(chunk);
            holders.full_redundancy() > 1 && holders.redundancy(|id| self.stores.is_up(id)) <= 1
        })
    }
}
