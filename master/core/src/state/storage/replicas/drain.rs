//! Drains of servers and of single stores. A drained store gets new chunks only if too few servers have
//! another one. Each of its replicas is removed once it has been copied elsewhere.

use crate::state::storage::Storage;
use crate::{Chunk, CodingJob};
use common::wire::client_master::StoreDrainItem;
use common::{ChunkHandle, ServerId, StoreId};
use std::collections::BTreeSet;

impl Storage {
    /// The stores of a chunk that stay: those that are neither drained nor being moved.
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
        self.copies_left(&stores)
    }

    /// The stores with a drain of their own, and what is left on them.
    pub fn store_drains(&self) -> Vec<StoreDrainItem> {
        let item = |store: StoreId| {
            let (chunks, copies) = self.copies_left(&BTreeSet::from([store]));
            StoreDrainItem { store, chunks, copies }
        };
        self.stores.tables().draining_stores.keys().copied().map(item).collect()
    }

    fn copies_left(&self, stores: &BTreeSet<StoreId>) -> (u64, u64) {
        let is_on_it = |members: &[StoreId]| members.iter().any(|m| stores.contains(m));
        let sets = self.chunks.sets().filter(|(holders, _)| is_on_it(holders.stores()));
        let chunks: u64 = sets.map(|(.., chunks)| chunks).sum();

        // Copies and jobs that began before the drain still bring their chunks.
        let copied = self.repairs().filter(|(_, attempt)| stores.contains(&attempt.target)).count();
        let built = self.jobs().iter().filter(|(handle, job)| {
            matches!(job, CodingJob::Building { plan, .. }
                if plan.targets(**handle).iter().any(|(store, _)| stores.contains(store)))
        });
        let arriving = (copied + built.count()) as u64;
        (chunks + arriving, self.removals.deletions_on(stores.iter().copied()).count() as u64)
    }
}
