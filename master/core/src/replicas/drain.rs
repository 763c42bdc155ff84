//! Drain and maintenance of servers. A drained server gets no new chunks, and each of its replicas leaves
//! when another store has a new one. A server in maintenance keeps its replicas while it is down.

use crate::{Answer, Chunk, Metadata};
use common::limits::{MAINTENANCE_MS_MAX, MIN_REPLICAS, REPLICATION_MAX};
use common::wire::client_master::MasterReply;
use common::{ChunkHandle, Code, Refusal, ServerId, StoreId};
use std::collections::BTreeSet;

impl Metadata {
    /// Begins or ends the drain of a server. A repetition has no effect.
    pub(crate) fn drain(&mut self, server: ServerId, on: bool) -> Answer<MasterReply> {
        if !self.has_stores(server) {
            return Err(Refusal::new(Code::NoSuchStore, server));
        }
        match on {
            true => self.draining.insert(server, ()),
            false => self.draining.remove(&server),
        };
        Ok(MasterReply::Done)
    }

    /// Announces that a server may be down for this many milliseconds, during which its replicas are not
    /// replaced. 0 ends the maintenance.
    pub(crate) fn maintain(&mut self, server: ServerId, ms: u64) -> Answer<MasterReply> {
        if !self.has_stores(server) {
            return Err(Refusal::new(Code::NoSuchStore, server));
        }
        if ms > MAINTENANCE_MS_MAX {
            return Err(Refusal::new(Code::BadArgument, "maintenance takes at most a week"));
        }
        match ms {
            0 => self.maintained.remove(&server),
            ms => self.maintained.insert(server, self.clock_ns + ms * 1_000_000),
        };
        Ok(MasterReply::Done)
    }

    /// The servers in maintenance at this time of the log, and when it ends. The state also keeps entries whose time is
    /// over, and those of servers whose stores belong to others now.
    pub fn maintained(&self, now_ns: u64) -> impl Iterator<Item = (ServerId, u64)> {
        let all = self.maintained.iter().map(|(server, until)| (*server, *until));
        all.filter(move |(server, until)| *until > now_ns && self.has_stores(*server))
    }

    /// Whether a server has any stores. All of them can pass to another server, for example when a host joins again
    /// with its disks and gets a new number.
    fn has_stores(&self, server: ServerId) -> bool {
        self.stores.values().any(|store| store.server == server)
    }

    /// Whether a store's server is in maintenance at this time of the log.
    pub fn is_maintained(&self, store: StoreId, now_ns: u64) -> bool {
        let until = self.stores.get(&store).and_then(|s| self.maintained.get(&s.server));
        until.is_some_and(|until| *until > now_ns)
    }

    /// The number of chunks with a replica on a server, and how many of them would have too few live replicas
    /// without it. Other servers in maintenance count as down, since they may be stopped at any moment.
    pub fn at_risk_without(&self, server: ServerId, now_ns: u64) -> (u64, u64) {
        let on_it = |id: &StoreId| self.stores.get(id).is_some_and(|s| s.server == server);
        let stays = |id: &&StoreId| !on_it(id) && self.is_up(**id) && !self.is_maintained(**id, now_ns);
        let (mut all, mut at_risk) = (0, 0);
        for (members, want, chunks) in self.chunk_sets().filter(|(members, ..)| members.iter().any(on_it)) {
            all += chunks;
            if members.iter().filter(stays).count() < MIN_REPLICAS.min(want) {
                at_risk += chunks;
            }
        }
        (all, at_risk)
    }

    /// The servers that are being drained. The state also keeps entries of servers whose stores belong to others now.
    pub fn draining(&self) -> impl Iterator<Item = ServerId> {
        self.draining.keys().copied().filter(|server| self.has_stores(*server))
    }

    /// Whether a store is on a server that is being drained.
    pub fn is_drained(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|s| self.draining.contains_key(&s.server))
    }

    /// The replicas that stay: those that are neither on a drained server nor being moved.
    pub fn staying(&self, handle: ChunkHandle, chunk: &Chunk) -> Vec<StoreId> {
        let from = self.moving.get(&handle);
        let stays = |m: &StoreId| !self.is_drained(*m) && from != Some(m);
        self.members_of(chunk).iter().copied().filter(stays).collect()
    }

    /// The replicas that have to leave a chunk now. Those that do not stay leave when enough others are live.
    /// If the chunk has the maximum number of replicas, one of them leaves before its successor joins.
    /// Replicas beyond the configured number leave, too.
    pub fn leaving(&self, handle: ChunkHandle, chunk: &Chunk) -> Vec<StoreId> {
        let (members, want) = (self.members_of(chunk), chunk.want as usize);
        let mut staying = self.staying(handle, chunk);
        let mut leaving: Vec<StoreId> = members.iter().copied().filter(|m| !staying.contains(m)).collect();
        if staying.iter().filter(|m| self.is_up(**m)).count() < want {
            leaving.truncate((members.len() >= REPLICATION_MAX as usize) as usize);
            return leaving;
        }
        let rack = |m: &StoreId| self.stores.get(m).map(|s| s.register.rack.as_str());
        while staying.len() > want {
            // Prefer one that is down, then one that shares a rack with another. The primary stays.
            let shares = |m: &StoreId| staying.iter().filter(|o| rack(o) == rack(m)).count() > 1;
            let others = || staying.iter().copied().filter(|m| *m != chunk.primary);
            let down = |m: &StoreId| !self.is_up(*m);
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
        let sets = self.chunk_sets().filter(|(members, ..)| is_on_it(members));
        let chunks = sets.map(|(.., chunks)| chunks).sum();
        let copies = self.deletions.keys().filter(|(store, _)| stores.contains(store)).count();
        (chunks, copies as u64)
    }
}
