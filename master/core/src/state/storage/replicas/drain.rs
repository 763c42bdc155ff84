//! Drains of servers. A drained server gets new chunks only if there are too few other servers. Each of its
//! replicas is removed once it has been copied elsewhere.

use crate::Chunk;
use crate::state::storage::Storage;
use common::{ChunkHandle, ServerId, StoreId};
use std::collections::BTreeSet;

impl Storage {
    /// The stores of a chunk that stay: those that are neither on a drained server nor being moved.
    pub fn staying_stores(&self, handle: ChunkHandle, chunk: &Chunk) -> Vec<StoreId> {
        let from = self.repairs.tables().moves.get(&handle);
        let stays = |m: &StoreId| !self.stores.is_drained(*m) && from != Some(m);
        self.chunks.holders(chunk).stores().iter().copied().filter(stays).collect()
    }

    /// The number of chunks with a replica on a server, and of its copies whose deletion is not confirmed
    /// yet.
    pub fn copies_left_on(&self, server: ServerId) -> (u64, u64) {
        let stores: BTreeSet<StoreId> =
            self.stores.iter().filter(|(_, s)| s.server == server).map(|(id, _)| *id).collect();
        let is_on_it = |members: &[StoreId]| members.iter().any(|m| stores.contains(m));
        let sets = self.chunks.sets().filter(|(holders, _)| is_on_it(holders.stores()));
        let chunks = sets.map(|(.., chunks)| chunks).sum();
        (chunks, self.removals.deletions_on(stores.iter().copied()).count() as u64)
    }
}
