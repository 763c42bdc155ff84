//! Drain and maintenance of servers. A drained server gets no new chunks, and each of its replicas leaves
//! when another store has a new one. A server in maintenance keeps its replicas while it is down.

use crate::{Chunk, Holders, Metadata};
use common::limits::{MIN_REPLICAS, REPLICATION_MAX};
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

    /// The replicas that have to leave a chunk now. Those that do not stay leave when enough others are live.
    /// If the chunk has the maximum number of replicas, one of them leaves before its successor joins.
    /// Replicas beyond the configured number leave, too.
    pub fn leaving(&self, handle: ChunkHandle, chunk: &Chunk) -> Vec<StoreId> {
        let Holders::Replicas { stores: members, want } = self.chunks.holders(chunk) else { return vec![] };
        let mut staying = self.staying(handle, chunk);
        let mut leaving: Vec<StoreId> = members.iter().copied().filter(|m| !staying.contains(m)).collect();
        if staying.iter().filter(|m| self.stores.is_up(**m)).count() < want {
            leaving.truncate((members.len() >= REPLICATION_MAX as usize) as usize);
            return leaving;
        }
        let rack = |m: &StoreId| self.stores.get(m).map(|s| s.register.rack.as_str());
        while staying.len() > want {
            // Prefer one that is down, then one that shares a rack with another. The primary stays.
            let shares = |m: &StoreId| staying.iter().filter(|o| rack(o) == rack(m)).count() > 1;
            let others = || staying.iter().copied().filter(|m| *m != chunk.primary);
            let down = |m: &StoreId| !self.stores.is_up(*m);
            let surplus = others().rfind(down).or_else(|| others().rfind(shares));
            let surplus = surplus.or_else(|| others().next_back());
            let surplus = surplus.expect("at least two replicas stay, so one is not the primary");
            staying.retain(|m| *m != surplus);
            leaving.push(surplus);
        }
        leaving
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
