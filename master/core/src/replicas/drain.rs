//! Drain and maintenance of servers. A drained server gets new chunks only if others are lacking, and each of its replicas leaves
//! when another store has a new one. A server in maintenance keeps its replicas while it is down.

use crate::{Chunk, Metadata};
use common::limits::MIN_REPLICAS;
use common::{ChunkHandle, ServerId, StoreId};
use std::collections::BTreeSet;

impl Metadata {
    /// The number of chunks with a replica on a server, and how many of them would have too few live replicas
    /// without it. Other servers in maintenance count as down, since they may be stopped at any moment.
    pub fn at_risk_without(&self, server: ServerId, now_ns: u64) -> (u64, u64) {
        let on_it = |id: &StoreId| self.stores.get(id).is_some_and(|s| s.server == server);
        let stays =
            |id: StoreId| !on_it(&id) && self.stores.is_up(id) && !self.stores.is_maintained(id, now_ns);
        let (mut all, mut at_risk) = (0, 0);
        for (holders, chunks) in self.chunks.sets().filter(|(holders, _)| holders.stores().iter().any(on_it))
        {
            all += chunks;
            if holders.live(stays) < MIN_REPLICAS.min(holders.want()) {
                at_risk += chunks;
            }
        }
        (all, at_risk)
    }

    /// The stores of a chunk that stay: those that are neither on a drained server nor being moved.
    pub fn staying(&self, handle: ChunkHandle, chunk: &Chunk) -> Vec<StoreId> {
        let from = self.repairs.tables().moves.get(&handle);
        let stays = |m: &StoreId| !self.stores.is_drained(*m) && from != Some(m);
        self.chunks.holders(chunk).stores().iter().copied().filter(stays).collect()
    }

    /// The number of chunks with a replica on a server, and of its copies whose deletion is not confirmed
    /// yet.
    pub fn left_on(&self, server: ServerId) -> (u64, u64) {
        let stores: BTreeSet<StoreId> =
            self.stores.iter().filter(|(_, s)| s.server == server).map(|(id, _)| *id).collect();
        let is_on_it = |members: &[StoreId]| members.iter().any(|m| stores.contains(m));
        let sets = self.chunks.sets().filter(|(holders, _)| is_on_it(holders.stores()));
        let chunks = sets.map(|(.., chunks)| chunks).sum();
        (chunks, self.removals.deletions_on(stores.iter().copied()).count() as u64)
    }
}
