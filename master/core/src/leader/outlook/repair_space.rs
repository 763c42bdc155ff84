//! Estimates whether the other stores have the space to make up for a loss, and for how much longer.
//!
//! A replica can go only to a server that has none of its chunk. So with three servers and three replicas, the other
//! disks of one server have to take all data of a failed one, however empty the rest of the cluster is.
//!
//! The planner gives each replica the best place at its moment, and can thus use up the only space that a later one could
//! have. So a repair is promised only if it fits in any order, and ruled out only if it fits in none.
//!
//! The masters count chunks by replica set, but not their bytes. Each replica is taken to have the mean size of those
//! on its store. The estimate leaves stores uncrowded, and a repair may fill them further, which absorbs the error.
//! Further files are taken to spread over all stores, by their free space.

use super::{Doubt, Group, Outlook};
use crate::ChunkStores;
use crate::state::storage::stores::fullness::uncrowded_bytes;
use crate::state::storage::stores::space::storable_bytes;
use common::wire::health::outlook::RepairOutlook;
use common::{ServerId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// Fewer missing bytes are an error of rounding.
const MISSING_BYTES_MIN: f64 = 4096.0;

/// The space of a server or a store.
#[derive(Clone, Copy, Default)]
struct Room {
    stores: usize,
    free: f64,
    /// The bytes that it gets for each byte of a new file.
    share: f64,
}

struct Store {
    /// The position of its server.
    server: usize,
    mean_copy_bytes: f64,
    is_drained: bool,
    /// `None` if the store takes no replicas.
    room: Option<Room>,
}

/// The replicas or strips that a group lacks, or that a drain has yet to move.
struct Lack {
    /// The bytes of one copy of all its chunks.
    bytes: f64,
    /// The number of missing copies for which there is a server.
    copies: usize,
    /// The servers that have a copy already.
    barred: BTreeSet<usize>,
    /// False if some lost copy has no server to go to.
    has_servers: bool,
}

/// The sum of some lacks, in bytes.
#[derive(Clone, Default)]
struct Demand {
    all: f64,
    /// With one copy of each chunk, which is all that a server can take.
    once: f64,
    /// For each server, the part of `once` of whose chunks it has a copy already.
    barred: Vec<f64>,
}

impl Demand {
    fn add(&mut self, lack: &Lack, sign: f64) {
        let bytes = sign * lack.bytes;
        self.all += bytes * lack.copies as f64;
        self.once += bytes;
        lack.barred.iter().for_each(|at| self.barred[*at] += bytes);
    }

    /// The most that a server can get.
    fn open_to(&self, server: usize) -> f64 {
        (self.once - self.barred[server]).max(0.0)
    }
}

pub(super) struct RepairSpace {
    stores: BTreeMap<StoreId, Store>,
    servers: Vec<Room>,
    /// The number of servers that are neither drained nor declared lost.
    servers_in_use: usize,
    /// The replicas of a new chunk.
    replicas: usize,
    /// What is missing already.
    pending: Demand,
}

fn count_targets(servers: &[Room]) -> usize {
    servers.iter().filter(|room| room.stores > 0).count()
}

impl Outlook<'_> {
    /// Whether the replicas of a store have to be made again. One that is down without a maintenance may not return.
    fn is_gone(&self, id: StoreId) -> bool {
        !self.stores().contains_key(&id) || matches!(self.doubts.get(&id), Some(Doubt::Lost | Doubt::Down))
    }
}

impl Group<'_> {
    /// What each store has of these chunks, in whole replicas.
    fn copies_per_store(&self) -> f64 {
        let parts = if let ChunkStores::Strips { code, .. } = self.holders { code.data() } else { 1 };
        self.chunks as f64 / parts as f64
    }
}

impl RepairSpace {
    pub(super) fn new(outlook: &Outlook) -> RepairSpace {
        let all = outlook.stores();
        let mut copies = BTreeMap::<StoreId, f64>::new();
        for group in &outlook.groups {
            group
                .holders
                .stores()
                .iter()
                .for_each(|id| *copies.entry(*id).or_default() += group.copies_per_store());
        }

        let mut positions = BTreeMap::<ServerId, usize>::new();
        let mut servers = vec![];
        let mut stores = BTreeMap::new();
        for (id, store) in all.all() {
            let server = *positions.entry(store.server).or_insert_with(|| {
                servers.push(Room::default());
                servers.len() - 1
            });
            let free = uncrowded_bytes(store.register.capacity).saturating_sub(store.register.used) as f64;
            let room = (!outlook.doubts.contains_key(&id) && !all.is_drained(id)).then_some(Room {
                stores: 1,
                free,
                share: 0.0,
            });
            if room.is_some() {
                servers[server].stores += 1;
                servers[server].free += free;
            }
            let mean_copy_bytes = store.register.used as f64 / copies.get(&id).copied().unwrap_or(1.0);
            stores.insert(id, Store { server, mean_copy_bytes, is_drained: all.is_drained(id), room });
        }

        let servers_in_use = all.servers_in_use("");
        let replicas =
            (outlook.state.contents().root_policy().1 as usize).min(count_targets(&servers)).max(1);
        let free = Vec::from_iter(servers.iter().map(|room| room.free as u64));
        let storable = storable_bytes(&free, replicas as u64).max(1) as f64;
        servers.iter_mut().for_each(|room| room.share = room.free.min(storable) / storable);
        for store in stores.values_mut() {
            let server = servers[store.server];
            store
                .room
                .iter_mut()
                .for_each(|room| room.share = server.share * room.free / server.free.max(1.0));
        }

        let mut pending = Demand { barred: vec![0.0; servers.len()], ..Demand::default() };
        let space = RepairSpace { stores, servers, servers_in_use, replicas, pending: Demand::default() };
        let targets = Targets::of(&space.servers);
        let lacks = outlook
            .groups
            .iter()
            .filter_map(|group| space.lack_of(group, &|id| outlook.is_gone(id), targets));
        lacks.for_each(|lack| pending.add(&lack, 1.0));
        RepairSpace { pending, ..space }
    }

    /// `groups` are those with a replica or strip on an absent store.
    pub(super) fn without(
        &self,
        outlook: &Outlook,
        absent: &BTreeSet<StoreId>,
        groups: &[&Group],
    ) -> RepairOutlook {
        let mut servers = self.servers.clone();
        let mut lost_share = 0.0;
        for store in absent.iter().filter_map(|id| self.stores.get(id)) {
            let Some(room) = store.room else { continue };
            let server = &mut servers[store.server];
            server.stores -= 1;
            server.free -= room.free;
            server.share -= room.share;
            lost_share += room.share;
        }

        let before = Targets::of(&self.servers);
        let after = Targets::of(&servers);
        let mut demand = self.pending.clone();
        let mut lacks = vec![];
        for group in groups {
            self.lack_of(group, &|id| outlook.is_gone(id), before).inspect(|lack| demand.add(lack, -1.0));
            lacks.extend(self.lack_of(group, &|id| outlook.is_gone(id) || absent.contains(&id), after));
        }
        lacks.iter().for_each(|lack| demand.add(lack, 1.0));
        if after.count < self.replicas.min(before.count) || lacks.iter().any(|lack| !lack.has_servers) {
            return RepairOutlook::NoServer;
        }

        let fitting: f64 = after.all().map(|(at, room)| room.free.min(demand.open_to(at))).sum();
        match demand.all - fitting {
            missing if missing >= MISSING_BYTES_MIN => {
                RepairOutlook::NoSpace { missing_bytes: missing as u64 }
            }
            _ if !after.fit_in_any_order(&lacks, &demand) => RepairOutlook::Tight,
            _ if lost_share == 0.0 && groups.is_empty() => {
                RepairOutlook::Possible { headroom_bytes: u64::MAX }
            }
            _ => {
                RepairOutlook::Possible { headroom_bytes: self.headroom_bytes(after, lost_share, demand.all) }
            }
        }
    }

    /// The bytes of new files after which the missing replicas no longer fit beside the other replicas of their chunks.
    /// These are on the servers that get the most.
    fn headroom_bytes(&self, targets: Targets, lost_share: f64, missing_bytes: f64) -> u64 {
        let mut rooms = Vec::from_iter(targets.all().map(|(_, room)| room));
        rooms.sort_unstable_by(|one, other| other.share.total_cmp(&one.share));
        let open = || rooms.iter().skip(self.replicas - 1);
        let spare = open().map(|room| room.free).sum::<f64>() - missing_bytes;
        let growth = open().map(|room| room.share).sum::<f64>() + lost_share;
        if growth > 0.0 { (spare / growth) as u64 } else { 0 }
    }

    fn lack_of(&self, group: &Group, is_gone: &dyn Fn(StoreId) -> bool, targets: Targets) -> Option<Lack> {
        let members = group.holders.stores();
        let wanted = match group.holders {
            ChunkStores::Replicas { want, .. } => want.min(self.servers_in_use),
            ChunkStores::Strips { stores, .. } => stores.len(),
        };
        let there = || members.iter().filter(|id| !is_gone(**id)).map(|id| &self.stores[id]);
        let kept = || there().filter(|store| !store.is_drained);
        let missing = wanted.saturating_sub(kept().count());
        if missing == 0 || group.is_trash || group.holders.redundancy(|id| !is_gone(id)) == 0 {
            return None;
        }

        let barred: BTreeSet<usize> = kept().map(|store| store.server).collect();
        let open = targets.count - barred.iter().filter(|at| targets.servers[**at].stores > 0).count();
        // The report of a store that is about to go is the best measure. One that has gone may have lost chunks since.
        let leaving = members.iter().filter(|id| is_gone(**id)).filter_map(|id| self.stores.get(id));
        let measure = leaving.filter(|store| store.room.is_some()).chain(there()).next();
        let bytes = group.copies_per_store() * measure.map_or(0.0, |store| store.mean_copy_bytes);
        // A replica that its drain cannot move stays.
        let has_servers = wanted.saturating_sub(there().count()) <= open;
        Some(Lack { bytes, copies: missing.min(open), barred, has_servers })
    }
}

/// The servers, and the number of those that can take replicas.
#[derive(Clone, Copy)]
struct Targets<'a> {
    servers: &'a [Room],
    count: usize,
}

impl Targets<'_> {
    fn of(servers: &[Room]) -> Targets<'_> {
        Targets { servers, count: count_targets(servers) }
    }

    fn all(self) -> impl Iterator<Item = (usize, Room)> {
        self.servers.iter().copied().enumerate().filter(|(_, room)| room.stores > 0)
    }

    /// Whether each lack has enough servers that cannot become full, or has the space for the whole demand.
    fn fit_in_any_order(self, lacks: &[Lack], demand: &Demand) -> bool {
        let is_roomy = |at: usize| self.servers[at].stores > 0 && self.servers[at].free >= demand.open_to(at);
        let roomy = self.all().filter(|(at, _)| is_roomy(*at)).count();
        let free: f64 = self.all().map(|(_, room)| room.free).sum();
        let largest = self.all().map(|(_, room)| room.free).fold(0.0, f64::max);
        lacks.iter().all(|Lack { copies, barred, .. }| {
            let barred_free: f64 = barred.iter().map(|at| self.servers[*at].free).sum();
            roomy - barred.iter().filter(|at| is_roomy(**at)).count() >= *copies
                || free - barred_free - largest * (*copies as f64 - 1.0) >= demand.all
        })
    }
}
