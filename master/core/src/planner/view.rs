//! The stores as the planner sees them: the state, what only the leader knows, and the moves in progress.

use super::traffic::Traffic;
use crate::state::storage::stores::fullness::{FULL_PPM, FillLimit, used_ppm};
use crate::state::storage::stores::labels::allows;
use crate::{CodingJob, JobPlan, Metadata};
use common::{ChunkHandle, Feature, ServerId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// Rebalancing moves chunks only between stores whose utilization differs by at least this much.
pub(super) const REBALANCE_GAP_PPM: u64 = FULL_PPM / 10;
/// Stores whose utilization differs by less than this count as equally full. Coarse steps keep the number of
/// distinct replica sets low.
pub(super) const SIMILAR_USAGE_PPM: u64 = FULL_PPM / 50;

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
    pub paused_rebuilds: BTreeSet<ChunkHandle>,
    /// Chunks in which a job has recently found a block that too many strips lack.
    pub damaged_chunks: BTreeSet<ChunkHandle>,
    /// The wall clock, in nanoseconds since 1970. With 0, only chunks that have reached their cold label
    /// count as cold.
    pub now_wall_ns: i64,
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
    label_group: usize,
    pub(super) is_up: bool,
    pub(super) is_suspected: bool,
    pub(super) is_drained: bool,
    /// Whether the store's server is in maintenance, and so may stop at any moment.
    pub(super) is_promised: bool,
    pub(super) is_lost: bool,
    /// As in `KnownStores`.
    pub(super) is_dead: bool,
    pub(super) is_long_dead: bool,
    pub(super) supports_strips: bool,
    /// Chunks that were placed here recently (`StoreRecord::recent_chunks`).
    pub(super) recent_chunks: u32,
    /// The numbers of running copies to and from this store, and of jobs that build a strip or a replica on
    /// it.
    pub(super) incoming_copies: usize,
    pub(super) outgoing_copies: usize,
    pub(super) rebuilds: usize,
    pub(super) decodes: usize,
    capacity: u64,
    /// Used bytes as last reported, and their upper bound given the transfers that the report may lack. These
    /// decide whether data fits.
    used: u64,
    used_max: u64,
    /// The expected use after the outgoing transfers, and after the incoming ones. These compare stores.
    used_as_source: u64,
    used_as_target: u64,
}

/// A store that the masters have forgotten.
static FORGOTTEN_STORE: Store = Store {
    server: ServerId(u32::MAX),
    rack: u32::MAX,
    label_group: 0,
    is_up: false,
    is_suspected: false,
    is_drained: false,
    is_promised: false,
    is_lost: true,
    is_dead: true,
    is_long_dead: true,
    supports_strips: false,
    recent_chunks: 0,
    incoming_copies: 0,
    outgoing_copies: 0,
    rebuilds: 0,
    decodes: 0,
    capacity: 0,
    used: 0,
    used_max: 0,
    used_as_source: 0,
    used_as_target: 0,
};

impl Store {
    /// The expected utilization after removing these bytes, in millionths.
    pub(super) fn ppm_without(&self, bytes: u64) -> u64 {
        used_ppm(self.capacity, self.used_as_source.saturating_sub(bytes))
    }

    /// The expected utilization after adding these bytes, in millionths.
    pub(super) fn ppm_with(&self, bytes: u64) -> u64 {
        used_ppm(self.capacity, self.used_as_target.saturating_add(bytes))
    }

    pub(super) fn fit(&self, bytes: u64, fill: FillLimit) -> Fit {
        let fits = |used: u64| fill.admits(self.capacity, used, bytes);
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
        self.is_in_service() && !self.is_suspected && self.fit(0, FillLimit::Uncrowded) != Fit::No
    }
}

/// A summary of the stores in one rack that have the same label.
#[derive(Clone, Debug)]
struct LabelGroup {
    label: String,
    /// Whether any of the stores is neither drained nor declared lost.
    is_in_use: bool,
    /// The lowest utilization among the stores that accept moves.
    min_used_ppm: Option<u64>,
}

#[derive(Clone, Debug)]
struct Rack {
    name: String,
    groups: Vec<LabelGroup>,
}

impl Rack {
    /// The index of the group with this label, which may be new.
    fn group_index(&mut self, label: &str) -> usize {
        self.groups.iter().position(|group| group.label == label).unwrap_or_else(|| {
            self.groups.push(LabelGroup { label: label.into(), is_in_use: false, min_used_ppm: None });
            self.groups.len() - 1
        })
    }

    fn groups_in_label<'a>(&'a self, label: &'a str) -> impl Iterator<Item = &'a LabelGroup> {
        self.groups.iter().filter(move |group| allows(label, &self.name, &group.label))
    }
}

#[derive(Clone, Debug)]
pub struct StoreView {
    /// Sorted by id.
    stores: Vec<(StoreId, Store)>,
    racks: Vec<Rack>,
    /// The lowest utilization among the stores that accept moves, and the average among those in service.
    min_used_ppm: u64,
    mean_used_ppm: u64,
    /// Whether a single log entry can replace a replica (`Feature::Planner`).
    can_swap_replica: bool,
    paused_rebuilds: BTreeSet<ChunkHandle>,
    damaged_chunks: BTreeSet<ChunkHandle>,
    now_wall_ns: i64,
    table_version: u64,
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
        let storage = state.storage();
        let flows = traffic.by_store();
        let mut numbers = BTreeMap::new();
        let mut racks = Vec::<Rack>::new();
        let mut stores = BTreeMap::new();

        for (id, record) in storage.all_stores() {
            let name = &record.register.rack;
            let used = record.register.used;
            let rack = *numbers.entry(name).or_insert_with(|| {
                racks.push(Rack { name: name.clone(), groups: vec![] });
                racks.len() - 1
            });

            let flow = flows.get(&id).copied().unwrap_or_default();
            let is_up = record.session().is_some();
            let is_lost = storage.is_declared_lost(id);
            let unreported = traffic.unreported(id);
            let store = Store {
                server: record.server,
                rack: rack as u32,
                label_group: racks[rack].group_index(storage.stores().label(id)),
                is_up,
                is_suspected: record.suspected,
                is_drained: storage.stores().is_drained(id),
                is_promised: storage.stores().is_in_maintenance(id, state.clock_ns()),
                is_lost,
                // A store that counted as dead may have registered since.
                is_dead: is_lost || !is_up && known.dead.contains(&id),
                is_long_dead: is_lost || !is_up && known.long_dead.contains(&id),
                supports_strips: known.strip_capable.contains(&id),
                recent_chunks: record.recent_chunks(state.clock_ns()),
                capacity: record.register.capacity,
                used,
                used_as_source: used.saturating_sub(unreported.outgoing),
                used_as_target: used.saturating_add(unreported.incoming),
                used_max: used.saturating_add(flow.incoming),
                ..FORGOTTEN_STORE
            };

            let group = &mut racks[rack].groups[store.label_group];
            group.is_in_use |= !store.is_lost && !store.is_drained;
            group.min_used_ppm =
                group.min_used_ppm.into_iter().chain(store.accepts_moves().then(|| store.ppm_with(0))).min();
            stores.insert(id, store);
        }

        let shares = |is_meant: fn(&Store) -> bool| {
            stores.values().filter(move |store| is_meant(store)).map(|store| store.ppm_with(0))
        };
        let in_service = shares(Store::is_in_service).count().max(1) as u64;
        let mut view = StoreView {
            min_used_ppm: shares(Store::accepts_moves).min().unwrap_or(FULL_PPM),
            mean_used_ppm: shares(Store::is_in_service).sum::<u64>() / in_service,
            stores: stores.into_iter().collect(),
            racks,
            can_swap_replica: state.has(Feature::Planner),
            paused_rebuilds: known.paused_rebuilds.clone(),
            damaged_chunks: known.damaged_chunks.clone(),
            now_wall_ns: known.now_wall_ns,
            table_version: storage.stores().tables().version,
        };

        storage.repairs().for_each(|(handle, repair)| view.count_copy(state, handle, repair.target));
        storage.jobs().values().for_each(|job| view.count_job(job));
        view
    }

    /// Adds the transfer that has just begun for a chunk, if any, to this view and to the traffic from which
    /// it was made. Transfers that have ended meanwhile still count, so stores can only seem too busy.
    pub(crate) fn add_transfer(&mut self, state: &Metadata, traffic: &mut Traffic, handle: ChunkHandle) {
        let storage = state.storage();
        let Some(transfer) = traffic.observe_chunk(state, handle) else { return };
        for (id, flow) in transfer {
            self.change(id, |store| {
                store.used_as_source = store.used_as_source.saturating_sub(flow.outgoing);
                store.used_as_target = store.used_as_target.saturating_add(flow.incoming);
                store.used_max = store.used_max.saturating_add(flow.incoming);
                store.recent_chunks =
                    storage.store(id).map_or(0, |record| record.recent_chunks(state.clock_ns()));
            });
        }
        match storage.repair(handle) {
            Some(repair) => self.count_copy(state, handle, repair.target),
            None => self.count_job(&storage.jobs()[&handle]),
        }
    }

    fn count_copy(&mut self, state: &Metadata, handle: ChunkHandle, target: StoreId) {
        self.change(target, |store| store.incoming_copies += 1);
        self.change(state.storage().chunks()[&handle].primary, |store| store.outgoing_copies += 1);
    }

    fn count_job(&mut self, job: &CodingJob) {
        match job {
            CodingJob::Building { plan: JobPlan::Rebuild { store, .. }, .. } => {
                self.change(*store, |store| store.rebuilds += 1)
            }
            CodingJob::Building { plan: JobPlan::Decode { stores, .. }, .. } => {
                stores.iter().for_each(|id| self.change(*id, |store| store.decodes += 1));
            }
            _ => {}
        }
    }

    fn change(&mut self, id: StoreId, how: impl FnOnce(&mut Store)) {
        if let Ok(at) = self.stores.binary_search_by_key(&id, |(id, _)| *id) {
            how(&mut self.stores[at].1);
        }
    }

    /// A view in which only lost stores count as dead. `strip_capable` contains the stores that support
    /// erasure coding.
    pub fn of(state: &Metadata, strip_capable: BTreeSet<StoreId>) -> StoreView {
        StoreView::new(state, &KnownStores { strip_capable, ..KnownStores::default() }, &Traffic::of(state))
    }

    /// Whether no store has come, gone or become suspected since this was made.
    pub fn is_current(&self, state: &Metadata) -> bool {
        self.table_version == state.storage().stores().tables().version
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (StoreId, &Store)> {
        self.stores.iter().map(|(id, store)| (*id, store))
    }

    pub(super) fn is_in_label(&self, id: StoreId, label: &str) -> bool {
        let is_allowed = |rack: &Rack| allows(label, &rack.name, &rack.groups[self[id].label_group].label);
        label.is_empty() || self.racks.get(self[id].rack as usize).is_some_and(is_allowed)
    }

    /// The number of racks that a label allows, also those that are down or full.
    pub(super) fn racks_in_use(&self, label: &str) -> usize {
        self.racks.iter().filter(|rack| rack.groups_in_label(label).any(|group| group.is_in_use)).count()
    }

    /// The numbers of the racks in which a label allows a store that is up and has space.
    pub(super) fn racks_with_space<'a>(&'a self, label: &'a str) -> impl Iterator<Item = u32> {
        let accepts_moves =
            |rack: &Rack| rack.groups_in_label(label).any(|group| group.min_used_ppm.is_some());
        (0..).zip(&self.racks).filter_map(move |(number, rack)| accepts_moves(rack).then_some(number))
    }

    /// Whether the store `id` is so much fuller than another store within the label that chunks should move.
    pub(super) fn needs_rebalance(&self, id: StoreId, label: &str) -> bool {
        let exceeds = |share: u64| self[id].ppm_without(0) >= share + REBALANCE_GAP_PPM;
        let mut groups = self.racks.iter().flat_map(|rack| rack.groups_in_label(label));
        self[id].is_in_service()
            && exceeds(self.min_used_ppm)
            && groups.any(|group| group.min_used_ppm.is_some_and(exceeds))
    }

    pub(super) fn now_wall_ns(&self) -> i64 {
        self.now_wall_ns
    }

    pub(super) fn is_above_average(&self, store: &Store) -> bool {
        store.ppm_with(0) > self.mean_used_ppm + SIMILAR_USAGE_PPM
    }

    pub(super) fn can_swap_replica(&self) -> bool {
        self.can_swap_replica
    }

    pub(super) fn is_rebuild_paused(&self, handle: ChunkHandle) -> bool {
        self.paused_rebuilds.contains(&handle)
    }

    pub(super) fn is_damaged(&self, handle: ChunkHandle) -> bool {
        self.damaged_chunks.contains(&handle)
    }
}
