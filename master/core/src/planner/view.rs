//! The stores as the planner sees them: the state, what only the leader knows, and the moves in progress.

use super::traffic::Traffic;
use crate::stores::labels::allows;
use crate::{CROWDED_PER_MILLE, Job, JobPlan, Metadata};
use common::limits::{CHUNK_BYTES_MAX, has_space};
use common::{ChunkHandle, Feature, ServerId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// Shares of a store's capacity are counted in millionths.
const FULL_SHARE: u64 = 1_000_000;
/// Rebalancing moves chunks only between stores whose utilization differs by at least this much.
pub(super) const BALANCED_SHARE: u64 = FULL_SHARE / 10;
/// Stores whose utilization differs by less than this count as equally full. Coarse steps keep the number of
/// distinct replica sets low.
pub(super) const SIMILAR_SHARE: u64 = FULL_SHARE / 50;
/// Steps that free space in the end may fill a store up to this share.
const RESERVE_SHARE: u64 = FULL_SHARE / 100 * 98;

/// The facts about stores that only the leader has.
#[derive(Clone, Debug, Default)]
pub struct KnownStores {
    /// Stores whose replicas are replaced. Their strips are only rebuilt if the chunk would not survive
    /// another loss.
    pub dead: BTreeSet<StoreId>,
    /// Stores that have been down for so long that all their strips are rebuilt.
    pub long_dead: BTreeSet<StoreId>,
    pub strip_capable: BTreeSet<StoreId>,
    /// Chunks whose last coding job has failed recently.
    pub paused: BTreeSet<ChunkHandle>,
    /// Chunks in which a job has recently found a block that too many strips lack.
    pub damaged: BTreeSet<ChunkHandle>,
    /// The wall clock, in nanoseconds since 1970. With 0, only chunks that have reached their cold label count as cold.
    pub wall_ns: i64,
}

/// How full a step may make a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillLimit {
    /// Up to the threshold at which trash is deleted early (`CROWDED_PER_MILLE`).
    Spare,
    /// Up to the limit for new chunks: for missing replicas, and for blocked writers.
    Ordinary,
    /// Nearly full: for steps that free more space than they take.
    Reserve,
}

/// Whether a store has space for a replica or strip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fit {
    Yes,
    /// The data fits by the last report, but perhaps not after the transfers in progress.
    Perhaps,
    No,
}

#[derive(Clone, Debug)]
pub struct Store {
    pub(super) server: ServerId,
    /// Index into `StoreView::racks`.
    pub(super) rack: u32,
    /// Index into the rack's `groups`.
    group: usize,
    pub(super) is_up: bool,
    pub(super) is_suspected: bool,
    pub(super) is_drained: bool,
    pub(super) is_lost: bool,
    /// As in `KnownStores`.
    pub(super) is_dead: bool,
    pub(super) is_long_dead: bool,
    pub(super) knows_strips: bool,
    /// Chunks that were placed here recently (`StoreRecord::recent`).
    pub(super) recent: u32,
    /// The numbers of running copies to and from this store, and of jobs that build a strip or a replica on
    /// it.
    pub(super) copies_to: usize,
    pub(super) copies_from: usize,
    pub(super) rebuilds: usize,
    pub(super) decodes: usize,
    capacity: u64,
    /// Used bytes as last reported, and their lower and upper bounds given the transfers that the report may
    /// lack.
    used: u64,
    used_min: u64,
    used_max: u64,
}

/// A store that the masters have forgotten.
static FORGOTTEN_STORE: Store = Store {
    server: ServerId(u32::MAX),
    rack: u32::MAX,
    group: 0,
    is_up: false,
    is_suspected: false,
    is_drained: false,
    is_lost: true,
    is_dead: true,
    is_long_dead: true,
    knows_strips: false,
    recent: 0,
    copies_to: 0,
    copies_from: 0,
    rebuilds: 0,
    decodes: 0,
    capacity: 0,
    used: 0,
    used_min: 0,
    used_max: 0,
};

impl Store {
    fn share(&self, bytes: u64) -> u64 {
        ((bytes as f64 * FULL_SHARE as f64 / self.capacity.max(1) as f64) as u64).min(2 * FULL_SHARE)
    }

    /// A lower bound on the utilization after removing these bytes, in millionths.
    pub(super) fn share_without(&self, bytes: u64) -> u64 {
        self.share(self.used_min.saturating_sub(bytes))
    }

    /// An upper bound on the utilization after adding these bytes, in millionths.
    pub(super) fn share_with(&self, bytes: u64) -> u64 {
        self.share(self.used_max.saturating_add(bytes))
    }

    pub(super) fn fit(&self, bytes: u64, fill: FillLimit) -> Fit {
        let fits = |used: u64| match fill {
            FillLimit::Spare => {
                let uncrowded = self.capacity / 1000 * CROWDED_PER_MILLE;
                // A small store is crowded when two chunks no longer fit. A tiny one always is, so it may be half full.
                let reserve = (2 * CHUNK_BYTES_MAX).min(self.capacity / 2);
                used.saturating_add(bytes) <= uncrowded.min(self.capacity - reserve)
            }
            FillLimit::Ordinary => has_space(self.capacity, used, bytes),
            FillLimit::Reserve => self.share(used.saturating_add(bytes)) <= RESERVE_SHARE,
        };
        match (fits(self.used_max), fits(self.used)) {
            (true, _) => Fit::Yes,
            (false, true) => Fit::Perhaps,
            (false, false) => Fit::No,
        }
    }

    /// Whether the store may receive replicas or strips, space permitting.
    pub(super) fn is_in_service(&self) -> bool {
        self.is_up && !self.is_drained
    }

    /// Whether the store can be the target of a move that is not urgent.
    fn accepts_moves(&self) -> bool {
        self.is_in_service() && !self.is_suspected && self.fit(0, FillLimit::Spare) != Fit::No
    }
}

/// A summary of the stores in one rack that have the same label.
#[derive(Clone, Debug)]
struct Group {
    label: String,
    /// Whether any of the stores is neither drained nor declared lost.
    is_in_use: bool,
    /// The lowest utilization among the stores that accept moves.
    emptiest: Option<u64>,
}

#[derive(Clone, Debug)]
struct Rack {
    name: String,
    groups: Vec<Group>,
}

impl Rack {
    /// The index of the group with this label, which may be new.
    fn group(&mut self, label: &str) -> usize {
        self.groups.iter().position(|group| group.label == label).unwrap_or_else(|| {
            self.groups.push(Group { label: label.into(), is_in_use: false, emptiest: None });
            self.groups.len() - 1
        })
    }

    fn within<'a>(&'a self, label: &'a str) -> impl Iterator<Item = &'a Group> {
        self.groups.iter().filter(move |group| allows(label, &self.name, &group.label))
    }
}

#[derive(Clone, Debug)]
pub struct StoreView {
    /// Sorted by id.
    stores: Vec<(StoreId, Store)>,
    racks: Vec<Rack>,
    /// The lowest utilization among the stores that accept moves, and the average among those in service.
    emptiest: u64,
    average: u64,
    /// Whether a single log entry can replace a replica (`Feature::Planner`).
    can_swap: bool,
    paused: BTreeSet<ChunkHandle>,
    damaged: BTreeSet<ChunkHandle>,
    wall_ns: i64,
    version: u64,
}

impl std::ops::Index<StoreId> for StoreView {
    type Output = Store;

    fn index(&self, id: StoreId) -> &Store {
        // The ids count from 1, and mostly have no gaps.
        let guess = self.stores.get((id.0 as usize).wrapping_sub(1)).filter(|(found, _)| *found == id);
        let search = || self.stores.binary_search_by_key(&id, |(id, _)| *id).ok().map(|at| &self.stores[at]);
        guess.or_else(search).map_or(&FORGOTTEN_STORE, |(_, store)| store)
    }
}

impl StoreView {
    /// The cost is linear in the number of stores, and of attempts and jobs in progress.
    pub fn new(state: &Metadata, known: &KnownStores, traffic: &Traffic) -> StoreView {
        let (flows, mut numbers, mut racks) = (traffic.by_store(), BTreeMap::new(), Vec::<Rack>::new());
        let mut stores = BTreeMap::new();
        for (id, record) in state.all_stores() {
            let (name, used) = (&record.register.rack, record.register.used);
            let rack = *numbers.entry(name).or_insert_with(|| {
                racks.push(Rack { name: name.clone(), groups: vec![] });
                racks.len() - 1
            });
            let (flow, is_up) = (flows.get(&id).copied().unwrap_or_default(), record.session().is_some());
            let is_lost = state.is_declared_lost(id);
            let store = Store {
                server: record.server,
                rack: rack as u32,
                group: racks[rack].group(state.stores.label(id)),
                is_up,
                is_suspected: record.suspected,
                is_drained: state.stores.is_drained(id),
                is_lost,
                // A store that counted as dead may have registered since.
                is_dead: is_lost || !is_up && known.dead.contains(&id),
                is_long_dead: is_lost || !is_up && known.long_dead.contains(&id),
                knows_strips: known.strip_capable.contains(&id),
                recent: record.recent(state.clock_ns),
                capacity: record.register.capacity,
                used,
                used_min: used.saturating_sub(flow.outgoing),
                used_max: used.saturating_add(flow.incoming),
                ..FORGOTTEN_STORE
            };
            let group = &mut racks[rack].groups[store.group];
            group.is_in_use |= !store.is_lost && !store.is_drained;
            group.emptiest =
                group.emptiest.into_iter().chain(store.accepts_moves().then(|| store.share_with(0))).min();
            stores.insert(id, store);
        }
        count_work(state, &mut stores);
        let shares = |is_meant: fn(&Store) -> bool| {
            stores.values().filter(move |store| is_meant(store)).map(|store| store.share_with(0))
        };
        let in_service = shares(Store::is_in_service).count().max(1) as u64;
        StoreView {
            emptiest: shares(Store::accepts_moves).min().unwrap_or(FULL_SHARE),
            average: shares(Store::is_in_service).sum::<u64>() / in_service,
            stores: stores.into_iter().collect(),
            racks,
            can_swap: state.rules.has(Feature::Planner),
            paused: known.paused.clone(),
            damaged: known.damaged.clone(),
            wall_ns: known.wall_ns,
            version: state.stores.tables().version,
        }
    }

    /// A view in which only lost stores count as dead. `strip_capable` contains the stores that support erasure
    /// coding.
    pub fn of(state: &Metadata, strip_capable: BTreeSet<StoreId>) -> StoreView {
        StoreView::new(state, &KnownStores { strip_capable, ..KnownStores::default() }, &Traffic::of(state))
    }

    /// Whether no store has come, gone or become suspected since this was made.
    pub fn is_current(&self, state: &Metadata) -> bool {
        self.version == state.stores.tables().version
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (StoreId, &Store)> {
        self.stores.iter().map(|(id, store)| (*id, store))
    }

    pub(super) fn is_in_label(&self, id: StoreId, label: &str) -> bool {
        let is_allowed = |rack: &Rack| allows(label, &rack.name, &rack.groups[self[id].group].label);
        label.is_empty() || self.racks.get(self[id].rack as usize).is_some_and(is_allowed)
    }

    /// The number of racks that a label allows, also those that are down or full.
    pub(super) fn racks_in_use(&self, label: &str) -> usize {
        self.racks.iter().filter(|rack| rack.within(label).any(|group| group.is_in_use)).count()
    }

    /// The numbers of the racks in which a label allows a store that is up and has space.
    pub(super) fn open_racks<'a>(&'a self, label: &'a str) -> impl Iterator<Item = u32> {
        let accepts_moves = |rack: &Rack| rack.within(label).any(|group| group.emptiest.is_some());
        (0..).zip(&self.racks).filter_map(move |(number, rack)| accepts_moves(rack).then_some(number))
    }

    /// Whether the store `id` is so much fuller than another store within the label that chunks should move.
    pub(super) fn is_much_fuller(&self, id: StoreId, label: &str) -> bool {
        let exceeds = |share: u64| self[id].share_without(0) >= share + BALANCED_SHARE;
        let mut groups = self.racks.iter().flat_map(|rack| rack.within(label));
        self[id].is_in_service()
            && exceeds(self.emptiest)
            && groups.any(|group| group.emptiest.is_some_and(exceeds))
    }

    pub(super) fn wall_ns(&self) -> i64 {
        self.wall_ns
    }

    pub(super) fn is_above_average(&self, store: &Store) -> bool {
        store.share_with(0) > self.average + SIMILAR_SHARE
    }

    pub(super) fn can_swap(&self) -> bool {
        self.can_swap
    }

    pub(super) fn is_paused(&self, handle: ChunkHandle) -> bool {
        self.paused.contains(&handle)
    }

    pub(super) fn is_damaged(&self, handle: ChunkHandle) -> bool {
        self.damaged.contains(&handle)
    }
}

fn count_work(state: &Metadata, stores: &mut BTreeMap<StoreId, Store>) {
    let mut count = |id: StoreId, counter: fn(&mut Store) -> &mut usize| {
        stores.get_mut(&id).into_iter().for_each(|store| *counter(store) += 1);
    };
    for (handle, repair) in state.repairs() {
        count(repair.target, |store| &mut store.copies_to);
        count(state.chunks[&handle].primary, |store| &mut store.copies_from);
    }
    for job in state.jobs.values() {
        match job {
            Job::Building { plan: JobPlan::Rebuild { store, .. }, .. } => {
                count(*store, |store| &mut store.rebuilds)
            }
            Job::Building { plan: JobPlan::Decode { stores, .. }, .. } => {
                stores.iter().for_each(|id| count(*id, |store| &mut store.decodes));
            }
            _ => {}
        }
    }
}
