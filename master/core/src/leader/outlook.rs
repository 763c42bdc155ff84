//! The one owner of the question what holds without some disks, servers or hosts: `Outlook::without`. Planned stops,
//! drains, the removal of stores and masters, `cairn admin what-if` and health all ask here.
//!
//! The answer relies only on servers of which health knows nothing bad, and whose stop was not promised. Chunks are
//! counted by replica set, so the time does not grow with their number.

pub(crate) mod hosts;
mod majority;
mod removal;
mod repair_space;
mod stops;
mod under_way;

pub use majority::Majority;

use super::health::LeaderView;
use crate::state::storage::chunks::index::ReplicaSetKey;
use crate::state::storage::stores::fullness::FillLimit;
use crate::{Answer, ChunkStores, Metadata, StoreRecord, Stores};
use common::limits::{CHUNK_BYTES_MAX, MIN_REPLICAS, REPLICATION_DEFAULT};
use common::wire::client_master::Policy;
use common::wire::health::outlook::{Absence, IMPACTS_PER_KIND_MAX, Impact, PartKind};
use common::{ChunkHandle, Principal, ServerId, StoreId};
use repair_space::RepairSpace;
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of unreliable servers that an answer names.
const NAMED_DOUBTS_MAX: usize = 5;
/// Maximum number of chunks for which an outlook looks whether they belong to deleted files.
const EXAMINED_CHUNKS_MAX: usize = 200_000;

/// Why the cluster cannot rely on a store or a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Doubt {
    Lost,
    Down,
    /// The server may be stopped at any moment.
    Maintenance,
    Unreachable,
    Suspected,
    /// This is true of a store only for single chunks.
    Damaged,
    Behind,
    Diverged,
    Full,
}

impl Doubt {
    fn text(self) -> &'static str {
        match self {
            Doubt::Lost => "is declared lost",
            Doubt::Down => "is down",
            Doubt::Maintenance => "is in maintenance",
            Doubt::Unreachable => "cannot be reached by clients",
            Doubt::Suspected => "is suspected to be faulty",
            Doubt::Damaged => "has damaged copies",
            Doubt::Behind => "is down or catching up",
            Doubt::Diverged => "has another state than the leader",
            Doubt::Full => "has a full disk",
        }
    }
}

/// Unreliable servers, each with its first doubt. That names a store if the server has sound ones, too.
#[derive(Clone, Debug, Default)]
struct Doubts(BTreeMap<Principal, (Doubt, Option<StoreId>)>);

impl Doubts {
    fn add(&mut self, outlook: &Outlook, id: StoreId, doubt: Doubt) {
        let server = outlook.stores()[&id].server;
        self.0.entry(Principal::Server(server)).or_insert_with(|| {
            let mut others = outlook.stores().of_server(server).filter(|(other, _)| *other != id);
            (doubt, others.any(|(other, _)| !outlook.doubts.contains_key(&other)).then_some(id))
        });
    }

    fn sentences(&self) -> Vec<String> {
        let sentence = |(who, (doubt, store)): (&Principal, &(Doubt, Option<StoreId>))| match store {
            Some(store) => format!("{store} of {who} {}", doubt.text()),
            None => format!("{who} {}", doubt.text()),
        };
        self.0.iter().take(NAMED_DOUBTS_MAX).map(sentence).collect()
    }
}

/// Chunks that have the same stores, and the same damaged copies.
struct Group<'a> {
    set: ReplicaSetKey,
    holders: ChunkStores<'a>,
    chunks: u64,
    damaged: Vec<StoreId>,
    /// Whether these are deleted files that lack a replica for want of space. Nobody writes to them.
    is_trash: bool,
}

/// What a group has left, each as in `ChunkStores::redundancy`.
#[derive(Clone, Copy)]
struct Left {
    reliable: usize,
    /// With the stores that may return.
    possible: usize,
}

/// The servers on which new chunks with one policy can be placed.
struct Placement {
    /// The fewest servers that a new chunk needs.
    least: usize,
    /// The stores that have space, by server.
    stores: BTreeMap<ServerId, Vec<StoreId>>,
}

/// Whether an absence leaves too few servers for new chunks.
#[derive(Clone, Debug, Default)]
struct NewChunks {
    are_blocked: bool,
    /// The unreliable servers whose return would help.
    awaited: Doubts,
}

/// The cluster at one moment, as its leader sees it.
pub struct Outlook<'a> {
    state: &'a Metadata,
    doubts: BTreeMap<StoreId, Doubt>,
    majority: Majority,
    groups: Vec<Group<'a>>,
    /// For each store, the positions of its groups. Only a question about all parts is worth this index.
    groups_by_store: OnceCell<BTreeMap<StoreId, Vec<usize>>>,
    placements: OnceCell<Vec<Placement>>,
    repair_space: OnceCell<RepairSpace>,
    /// The log's time.
    now_ns: u64,
}

impl<'a> Outlook<'a> {
    pub fn new(state: &'a Metadata, view: &LeaderView) -> Outlook<'a> {
        let stores = state.storage().stores();
        let unreachable: BTreeSet<StoreId> =
            view.unreachable_stores.iter().map(|found| found.store).collect();
        let doubt_of = |id: StoreId, store: &StoreRecord| {
            let is_down = store.session().is_none() || view.down_ms.contains_key(&id);
            let all = [
                (stores.is_declared_lost(id), Doubt::Lost),
                (stores.is_in_maintenance(id, view.now_ns), Doubt::Maintenance),
                (is_down || view.refusing_ms.contains_key(&id), Doubt::Down),
                (unreachable.contains(&id), Doubt::Unreachable),
                (store.suspected || view.is_slow_for_long(id), Doubt::Suspected),
            ];
            all.into_iter().find_map(|(holds, doubt)| holds.then_some((id, doubt)))
        };
        let doubts = stores.all().filter_map(|(id, store)| doubt_of(id, store)).collect();
        let mut outlook = Outlook::with_doubts(state, view, doubts);
        outlook.set_trash_apart();
        outlook
    }

    /// The outlook for removals, which ask only which stores have a lease. It knows no masters.
    pub fn of_leases(state: &'a Metadata) -> Outlook<'a> {
        let stores = state.storage().stores();
        let down = stores.all().filter(|(_, store)| store.session().is_none());
        let doubt = |id| if stores.is_declared_lost(id) { Doubt::Lost } else { Doubt::Down };
        Outlook::with_doubts(state, &LeaderView::default(), down.map(|(id, _)| (id, doubt(id))).collect())
    }

    fn with_doubts(state: &'a Metadata, view: &LeaderView, doubts: BTreeMap<StoreId, Doubt>) -> Outlook<'a> {
        Outlook {
            state,
            doubts,
            majority: Majority::new(state.storage().stores(), view),
            groups: groups_of(state, view),
            groups_by_store: OnceCell::new(),
            placements: OnceCell::new(),
            repair_space: OnceCell::new(),
            now_ns: view.now_ns,
        }
    }

    /// Gives the deleted files that have given up a replica groups of their own. Those that are not examined count
    /// like other files.
    fn set_trash_apart(&mut self) {
        if self.state.namespace().trash().entries().is_empty()
            || !self.stores().has_store_without_space_for_trash()
        {
            return;
        }
        let table = self.state.storage().chunks();
        let contents = self.state.contents();
        let damaged = BTreeSet::from_iter(
            self.groups.iter().filter(|group| !group.damaged.is_empty()).map(|group| group.set),
        );
        let mut steps_left = EXAMINED_CHUNKS_MAX;
        let mut apart = vec![];
        for group in self.groups.iter_mut().filter(|group| !damaged.contains(&group.set)) {
            if (MIN_REPLICAS..group.holders.full_redundancy()).contains(&group.holders.replicas().len()) {
                let examined = table.index().chunks_after(group.set, ChunkHandle::HOLE).take(steps_left);
                let chunks = examined
                    .filter(|handle| contents.is_only_in_trash(*handle, &table[handle]))
                    .count() as u64;
                steps_left = steps_left.saturating_sub(group.chunks as usize);
                group.chunks -= chunks;
                apart.push(Group { chunks, is_trash: true, damaged: vec![], ..*group });
            }
        }
        self.groups.extend(apart);
        self.groups.retain(|group| group.chunks > 0);
    }

    /// What holds without these stores and masters.
    ///
    /// # Errors
    /// One of the stores is unknown.
    pub fn without(&self, absence: &Absence) -> Answer<Impact> {
        absence.stores.iter().try_for_each(|id| self.stores().find(*id).map(drop))?;
        Ok(self.impact_of(absence))
    }

    /// The impact of the loss of each disk, host and rack, sorted by these kinds, and then with the worst first.
    pub fn without_each_part(&self, view: &LeaderView) -> Vec<Impact> {
        self.groups_by_store.get_or_init(|| {
            let mut index = BTreeMap::<StoreId, Vec<usize>>::new();
            for (at, group) in self.groups.iter().enumerate() {
                group.holders.stores().iter().for_each(|id| index.entry(*id).or_default().push(at));
            }
            index
        });

        let hosts = hosts::of(self.stores(), view);
        let kinds: [(PartKind, Vec<(String, Absence)>); 3] = [
            (PartKind::Disk, hosts::disks(self.stores(), &hosts)),
            (PartKind::Host, hosts.iter().map(|host| (host.name.clone(), host.parts.clone())).collect()),
            (PartKind::Rack, hosts::racks(self.stores(), &hosts)),
        ];

        let mut all = vec![];
        for (kind, parts) in kinds {
            let impact = |(name, absence)| Impact { kind, name, ..self.impact_of(&absence) };
            let mut impacts: Vec<Impact> = parts.into_iter().map(impact).collect();
            common::cold::sort_by_key(&mut impacts, |impact| Reverse(impact.badness()));
            all.extend(impacts.into_iter().take(IMPACTS_PER_KIND_MAX));
        }
        all
    }

    fn impact_of(&self, absence: &Absence) -> Impact {
        let absent: BTreeSet<StoreId> = absence.stores.iter().copied().collect();
        let is_about_all = absent.is_empty() && absence.masters.is_empty();
        let groups = if is_about_all { self.groups.iter().collect() } else { self.groups_on(&absent) };
        let new_chunks = self.new_chunks_without(&absent, is_about_all);
        let has_majority = self.majority.holds_without(&absence.masters);
        let mut doubts = new_chunks.awaited;
        if !has_majority && !absence.masters.is_empty() {
            doubts.0.extend(self.majority.doubts_besides(&absence.masters).0);
        }

        let space = self.repair_space.get_or_init(|| RepairSpace::new(self));
        let mut impact = Impact {
            kind: PartKind::Chosen,
            name: String::new(),
            has_majority,
            chunks: 0,
            lost: 0,
            unreadable: 0,
            unwritable: 0,
            thinned_trash: 0,
            replicas_left: None,
            takes_new_chunks: !new_chunks.are_blocked,
            repair: space.without(self, &absent, &groups),
            doubts: vec![],
        };
        for group in groups {
            let Left { reliable, possible } = self.left_of(group, &absent);
            impact.chunks += group.chunks;
            impact.thinned_trash += if group.is_trash && reliable >= MIN_REPLICAS { group.chunks } else { 0 };
            impact.replicas_left = impact.replicas_left.into_iter().chain([reliable as u8]).min();
            match (possible, reliable) {
                (0, _) => impact.lost += group.chunks,
                (_, 0) => impact.unreadable += group.chunks,
                _ if reliable < group.writable_from() => impact.unwritable += group.chunks,
                _ if is_about_all => {}
                _ => continue,
            }
            self.add_doubts(group, &absent, &mut doubts);
        }
        Impact { doubts: doubts.sentences(), ..impact }
    }

    fn stores(&self) -> &'a Stores {
        self.state.storage().stores()
    }

    /// The groups with a replica or strip on one of these stores.
    fn groups_on(&self, stores: &BTreeSet<StoreId>) -> Vec<&Group<'a>> {
        let Some(index) = self.groups_by_store.get() else {
            let is_there = |group: &&Group| group.holders.stores().iter().any(|id| stores.contains(id));
            return self.groups.iter().filter(is_there).collect();
        };
        let positions: BTreeSet<usize> =
            stores.iter().filter_map(|id| index.get(id)).flatten().copied().collect();
        positions.into_iter().map(|at| &self.groups[at]).collect()
    }

    /// Why a group cannot rely on one of its stores. A store that the masters have forgotten is lost.
    fn doubt_in(&self, group: &Group, id: StoreId) -> Option<Doubt> {
        let own =
            if self.stores().contains_key(&id) { self.doubts.get(&id).copied() } else { Some(Doubt::Lost) };
        own.or(group.damaged.contains(&id).then_some(Doubt::Damaged))
    }

    fn left_of(&self, group: &Group, absent: &BTreeSet<StoreId>) -> Left {
        let with = |counts: fn(Option<Doubt>) -> bool| {
            group.holders.redundancy(|id| !absent.contains(&id) && counts(self.doubt_in(group, id)))
        };
        Left { reliable: with(|doubt| doubt.is_none()), possible: with(|doubt| doubt != Some(Doubt::Lost)) }
    }

    /// Adds the servers of a group that are unreliable, but may recover.
    fn add_doubts(&self, group: &Group, absent: &BTreeSet<StoreId>, doubts: &mut Doubts) {
        for id in group.holders.stores().iter().filter(|id| !absent.contains(id)) {
            if let Some(doubt) = self.doubt_in(group, *id).filter(|doubt| *doubt != Doubt::Lost) {
                doubts.add(self, *id, doubt);
            }
        }
    }

    /// An absence is blamed only for labels within which it takes away space, unless `is_about_all` is set.
    fn new_chunks_without(&self, absent: &BTreeSet<StoreId>, is_about_all: bool) -> NewChunks {
        let placements = self.placements.get_or_init(|| {
            let policies = self.state.contents().policies_for_new_files();
            policies.iter().map(|policy| Placement::new(self.stores(), policy)).collect()
        });
        let stays = |id: &&StoreId| !absent.contains(id);

        let mut found = NewChunks::default();
        for Placement { least, stores } in placements.iter().filter(|found| found.stores.len() >= found.least)
        {
            let is_reliable =
                |own: &&Vec<StoreId>| own.iter().filter(stays).any(|id| !self.doubts.contains_key(id));
            if stores.values().filter(is_reliable).nth(least - 1).is_some()
                || !is_about_all && stores.values().flatten().all(|id| stays(&id))
            {
                continue;
            }
            found.are_blocked = true;
            for own in stores.values().filter(|own| !is_reliable(own)) {
                own.iter().filter(stays).for_each(|id| found.awaited.add(self, *id, self.doubts[id]));
            }
        }
        found
    }
}

impl Group<'_> {
    /// The redundancy below which writers wait.
    fn writable_from(&self) -> usize {
        if self.is_trash { 1 } else { MIN_REPLICAS.min(self.holders.full_redundancy()) }
    }
}

impl Placement {
    fn new(all: &Stores, policy: &Policy) -> Placement {
        let bytes = policy.chunk_bytes.unwrap_or(CHUNK_BYTES_MAX);
        let mut stores = BTreeMap::<ServerId, Vec<StoreId>>::new();
        for (id, store) in all.in_use() {
            if all.is_in_label(id, policy.label.as_deref().unwrap_or(""))
                && FillLimit::Ordinary.admits(store.register.capacity, store.register.used, bytes)
            {
                stores.entry(store.server).or_default().push(id);
            }
        }
        Placement {
            least: MIN_REPLICAS.min(policy.replication.unwrap_or(REPLICATION_DEFAULT).into()),
            stores,
        }
    }
}

/// One group for each replica set, and one for each chunk with a damaged copy.
fn groups_of<'a>(state: &'a Metadata, view: &LeaderView) -> Vec<Group<'a>> {
    let table = state.storage().chunks();
    let mut damaged = BTreeMap::<ChunkHandle, Vec<StoreId>>::new();
    for (store, copy) in view.still_corrupt.keys() {
        damaged.entry(copy.chunk()).or_default().push(*store);
    }

    let mut groups = vec![];
    let mut counted = BTreeMap::<ReplicaSetKey, u64>::new();
    for (handle, damaged) in damaged {
        let Some(chunk) = table.get(&handle) else { continue };
        let set = ReplicaSetKey { replica_set: chunk.replica_set, replication: chunk.replication };
        *counted.entry(set).or_default() += 1;
        groups.push(Group { set, holders: table.holders_of(set), chunks: 1, damaged, is_trash: false });
    }
    for (set, all) in table.index().counts() {
        let chunks = all - counted.get(&set).copied().unwrap_or(0);
        groups.extend((chunks > 0).then(|| Group {
            set,
            holders: table.holders_of(set),
            chunks,
            damaged: vec![],
            is_trash: false,
        }));
    }
    groups
}
