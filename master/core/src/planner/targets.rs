//! The leader's half of `placement`, and the only code that ranks target stores for an existing chunk.
//! `TargetSearch` finds one store, and the replica or strip that it replaces. `CandidateStores` finds all
//! stores at once, for a chunk that changes its form and so keeps none of its replicas or strips.

use super::forms::StoreShortage;
use super::spread::{Crowding, Spread};
use super::view::{Fit, REBALANCE_GAP_PPM, SIMILAR_USAGE_PPM, Store};
use super::{BlockReason, ChunkPlanner, Step};
use crate::ChunkStores;
use crate::state::storage::placement::{replicas_apart_from_promised, tie_breaker};
use crate::state::storage::stores::fullness::FillLimit;
use common::limits::{COPIES_FROM_STORE_MAX, COPIES_TO_STORE_MAX, MIN_REPLICAS};
use common::{Code, Mutant, StoreId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Maximum number of strips that are rebuilt on a store at a time.
pub(super) const REBUILDS_PER_STORE_MAX: usize = 4;
/// The number of a store's concurrent copies that non-urgent moves leave free for repairs.
const REPAIR_SLOTS: usize = 4;

/// Why a target store is needed, which decides the placement rules that may be relaxed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Any store is better than none.
    Repair,
    /// The chunk gets a replica that it has never had. Any store will do that does not become nearly full.
    Wish,
    /// A deleted file gets a third or further replica back, if no other data needs the space.
    Trash,
    /// The target may be outside the label, and reduce the racks, as long as the chunk still survives the
    /// loss of a rack.
    Drain,
    /// The chunk must become less crowded.
    Spread,
    /// The store must be within the label. The rule for racks is that of a drain.
    Label,
    /// The move must not worsen the chunk's spread, or leave its label.
    Balance,
}

/// Compares choices. The order of the fields is the policy, and the lowest rank wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TargetRank {
    is_drained: bool,
    is_outside_label: bool,
    crowding: CrowdingRank,
    is_suspected: bool,
    is_promised: bool,
    fit: Fit,
    /// For the balance: how much emptier the target is.
    usage_gap: Reverse<u64>,
    /// Another replica has to become the primary first, and writes pause for that.
    replaces_primary: bool,
    lacks_old_copy: bool,
    /// `is_busy`, `widens_scatter` and `recent_chunks` are ignored for strips. Their placement is
    /// deterministic, so there are few distinct store lists, and the simultaneous loss of any three stores
    /// rarely hits one list.
    is_busy: bool,
    widens_scatter: bool,
    is_above_average: bool,
    recent_chunks: u32,
    tie_breaker: u64,
}

/// The spread of a chunk with a new store.
#[derive(Clone, Copy)]
struct ResultingSpread {
    spreads: Spreads,
    crowding: CrowdingRank,
}

/// The spread of a chunk among the stores that are up, and among those that are not dead. A store that has
/// just gone down may return or not, so a step must be safe in both cases.
#[derive(Clone, Copy)]
struct Spreads {
    up: Spread,
    not_dead: Spread,
}

impl Spreads {
    /// `among` returns the spread among the stores that pass a filter.
    fn new(among: impl Fn(fn(&Store) -> bool) -> Spread) -> Spreads {
        Spreads { up: among(|store| store.is_up), not_dead: among(|store| !store.is_dead) }
    }
}

/// The crowding of a chunk with a new store. The first field counts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CrowdingRank {
    /// Among the stores that stay.
    staying: Crowding,
    /// Including dead and drained stores, which may return.
    not_lost: Crowding,
}

struct TargetSearch<'a> {
    case: ChunkPlanner<'a>,
    purpose: Purpose,
    salt: u64,
    bytes: u64,
    spreads_before: Spreads,
    old_copies: Vec<StoreId>,
    best: Option<(TargetRank, StoreId, Option<StoreId>)>,
    /// Whether only the rule for racks has excluded some store.
    lacks_rack: bool,
    /// Whether only a promised stop has excluded some store.
    awaits_maintenance: bool,
    is_trash: bool,
}

impl ChunkPlanner<'_> {
    pub(super) fn add_replica(self, salt: u64) -> Result<Step, BlockReason> {
        let has_lost_one = self.holders.replicas().len() < self.chunk.attained.of(self.chunk.replication);
        let is_spare = self.holders.replicas().len() >= MIN_REPLICAS
            && self.state.contents().is_only_in_trash(self.handle, self.chunk);
        let purpose = match (is_spare, has_lost_one) {
            (true, _) => Purpose::Trash,
            (false, true) => Purpose::Repair,
            (false, false) => Purpose::Wish,
        };
        let mut search = TargetSearch::new(self, purpose, salt);
        search.try_stores(None);
        search.step()
    }

    /// Whether a server without a replica is in service, however full it is.
    fn has_spare_server(self) -> bool {
        let is_spare = |store: &Store| self.members().all(|id| self.stores[id].server != store.server);
        self.stores.all().any(|(_, store)| store.is_in_service() && is_spare(store))
    }

    /// The step that replaces one of the replicas or strips that may leave.
    pub(super) fn replace_copy(
        self,
        purpose: Purpose,
        may_leave: impl Fn(StoreId) -> bool,
        salt: u64,
    ) -> Result<Step, BlockReason> {
        let mut search = TargetSearch::new(self, purpose, salt);
        self.members().filter(|id| may_leave(*id)).for_each(|id| search.try_stores(Some(id)));
        search.step()
    }
}

impl<'a> TargetSearch<'a> {
    fn new(case: ChunkPlanner<'a>, purpose: Purpose, salt: u64) -> TargetSearch<'a> {
        let before =
            Spreads::new(|counts| case.spread(case.members().filter(|id| counts(&case.stores[*id]))));
        let (salt, old_copies) = match case.holders {
            ChunkStores::Replicas { .. } => {
                (salt, case.state.storage().removals().old_copies_of(case.handle))
            }
            ChunkStores::Strips { .. } => (case.chunk.replica_set.into(), vec![]),
        };
        TargetSearch {
            case,
            purpose,
            salt,
            bytes: case.bytes_per_store(),
            spreads_before: before,
            old_copies,
            best: None,
            lacks_rack: false,
            awaits_maintenance: false,
            is_trash: case.state.contents().is_only_in_trash(case.handle, case.chunk),
        }
    }

    fn is_coded(&self) -> bool {
        matches!(self.case.holders, ChunkStores::Strips { .. })
    }

    /// Ranks each store as a replacement for `leaves`, or as an additional replica.
    fn try_stores(&mut self, leaves: Option<StoreId>) {
        let case = self.case;
        let stores = self.case.stores;
        let others: Vec<StoreId> = case.members().filter(|id| Some(*id) != leaves).collect();
        // A dead strip does not block its server as a target. A dead replica does until it is removed, since
        // writes still wait for it.
        let takes_server = |id: &StoreId| {
            if self.is_coded() {
                Some(*id) != leaves && !stores[*id].is_dead
            } else {
                Some(*id) != leaves || !stores.can_swap_replica() || Mutant::NoMoveWithinServer.on()
            }
        };
        let taken: Vec<_> = case.members().filter(takes_server).map(|id| stores[id].server).collect();

        // A stop was promised because each chunk had enough replicas without that server, and a move must keep that so.
        let promised_left = case.holders.redundancy(|id| Some(id) != leaves && !stores[id].is_promised);
        let needed = match self.purpose {
            Purpose::Repair => 0,
            Purpose::Spread => replicas_apart_from_promised(case.holders.full_redundancy()),
            _ => MIN_REPLICAS.min(case.holders.full_redundancy()),
        };
        let adds_dependence = |to: &Store| {
            to.is_promised
                && promised_left < needed
                && leaves.is_some_and(|id| stores[id].server != to.server)
        };

        // Memoize: the outcome depends only on which server and rack a candidate shares with the chunk's
        // other stores.
        let mut outcomes = BTreeMap::new();
        for (id, store) in stores.all() {
            let fit = self.fit(id, store, leaves);
            if fit == Fit::No || taken.contains(&store.server) || case.holders.stores().contains(&id) {
                continue;
            }

            if adds_dependence(store) {
                self.awaits_maintenance = true;
                continue;
            }

            let shared = (
                others.iter().position(|other| stores[*other].server == store.server),
                others.iter().position(|other| stores[*other].rack == store.rack),
            );
            let outcome = *outcomes.entry(shared).or_insert_with(|| self.resulting_spread(&others, id));
            if !self.is_spread_allowed(self.spreads_before.up, outcome.spreads.up)
                || !self.is_spread_allowed(self.spreads_before.not_dead, outcome.spreads.not_dead)
            {
                self.lacks_rack = true;
                continue;
            }

            let mut rank = TargetRank { fit, ..self.rank(id, leaves, outcome) };
            let is_better = |rank: TargetRank| self.best.is_none_or(|(best, ..)| rank < best);
            // The scatter width is costly to look up, and can only make the rank worse.
            if is_better(rank) {
                rank.widens_scatter = !self.is_coded()
                    && others.iter().any(|other| case.state.storage().widens_scatter(*other, id));
                if is_better(rank) {
                    self.best = Some((rank, id, leaves));
                }
            }
        }
    }

    /// Whether a store can take the replica or strip, whatever the other stores of the chunk are.
    fn fit(&self, id: StoreId, store: &Store, leaves: Option<StoreId>) -> Fit {
        let case = self.case;
        // A drain must not cost a replica. So a store that has lost one meanwhile may have it back, until it can move.
        let takes_back = matches!(self.purpose, Purpose::Repair | Purpose::Trash)
            && leaves.is_none()
            && store.is_up
            && self.old_copies.contains(&id);
        if !store.is_in_service() && !takes_back || self.is_coded() && !store.supports_strips {
            return Fit::No;
        }

        let is_allowed = match self.purpose {
            // An old copy is deleted only when its chunk is complete, so it is used like that of any other file.
            Purpose::Trash if !self.old_copies.contains(&id) => {
                return store.fit(self.bytes, FillLimit::Trash);
            }
            // A store with an old copy mostly needs no more space, so it may count on its reserve. It may
            // need all the space, though: an aborted copy is an old copy, too.
            Purpose::Repair | Purpose::Trash => match store.fit(self.bytes, FillLimit::Ordinary) {
                Fit::Perhaps if self.old_copies.contains(&id) => {
                    return store.fit(self.bytes, FillLimit::Reserve).min(Fit::Perhaps);
                }
                fit => return fit,
            },
            Purpose::Wish | Purpose::Drain => true,
            Purpose::Spread | Purpose::Label => case.is_in_label(id) && !store.is_suspected,
            // The target must not become the fuller one, or the chunk could move back.
            Purpose::Balance => leaves.map(|from| &case.stores[from]).is_some_and(|from| {
                from.ppm_without(0) >= store.ppm_with(0) + REBALANCE_GAP_PPM
                    && from.ppm_without(self.bytes) >= store.ppm_with(self.bytes)
                    && case.is_in_label(id)
                    && !store.is_suspected
            }),
        };
        let is_optional_trash = self.is_trash && self.purpose != Purpose::Drain;
        let limit = if is_optional_trash { FillLimit::Trash } else { FillLimit::Uncrowded };
        if is_allowed { store.fit(self.bytes, limit) } else { Fit::No }
    }

    fn resulting_spread(&self, others: &[StoreId], target: StoreId) -> ResultingSpread {
        let with = |counts: fn(&Store) -> bool| {
            self.case
                .spread(others.iter().copied().filter(|id| counts(&self.case.stores[*id])).chain([target]))
        };
        let staying = with(|store| !store.is_dead && !store.is_drained);
        let crowding =
            CrowdingRank { staying: staying.crowding, not_lost: with(|store| !store.is_lost).crowding };
        ResultingSpread { spreads: Spreads::new(with), crowding }
    }

    /// Whether the purpose allows a step that changes the spread in this way.
    fn is_spread_allowed(&self, before: Spread, after: Spread) -> bool {
        match self.purpose {
            Purpose::Repair | Purpose::Wish | Purpose::Trash => true,
            Purpose::Drain | Purpose::Label => {
                after.fatal_rack_losses >= before.fatal_rack_losses.min(2)
                    || self.case.stores.racks_in_use(self.case.label) < 2
            }
            Purpose::Spread => after.crowding < before.crowding && after.is_as_safe_as(before),
            Purpose::Balance => {
                after.crowding <= before.crowding && after.is_as_safe_as(before) || Mutant::BalanceCrowds.on()
            }
        }
    }

    /// The rank of a store, if it has space and does not widen the scatter.
    fn rank(&self, id: StoreId, leaves: Option<StoreId>, outcome: ResultingSpread) -> TargetRank {
        let case = self.case;
        let store = &self.case.stores[id];
        let has_replicas = !self.is_coded();
        let from = leaves.filter(|_| self.purpose == Purpose::Balance).map(|from| &case.stores[from]);
        let steps = |share: u64| share / SIMILAR_USAGE_PPM;
        let gap = from.map_or(0, |from| steps(from.ppm_without(0)) - steps(store.ppm_with(0)));
        TargetRank {
            is_drained: store.is_drained,
            is_outside_label: !case.is_in_label(id),
            crowding: outcome.crowding,
            is_suspected: store.is_suspected,
            is_promised: store.is_promised,
            fit: Fit::Yes,
            usage_gap: Reverse(gap),
            replaces_primary: has_replicas && leaves == Some(case.chunk.primary),
            lacks_old_copy: !self.old_copies.contains(&id),
            is_busy: has_replicas && self.is_busy(store),
            widens_scatter: false,
            is_above_average: case.stores.is_above_average(store),
            recent_chunks: if has_replicas { store.recent_chunks } else { 0 },
            tie_breaker: tie_breaker(self.salt, id),
        }
    }

    fn is_busy(&self, target: &Store) -> bool {
        let kept = if matches!(self.purpose, Purpose::Label | Purpose::Balance) { REPAIR_SLOTS } else { 0 };
        if self.is_coded() {
            target.rebuilds >= REBUILDS_PER_STORE_MAX
        } else {
            target.incoming_copies + kept >= COPIES_TO_STORE_MAX
                || self.case.stores[self.case.chunk.primary].outgoing_copies + kept >= COPIES_FROM_STORE_MAX
        }
    }

    fn step(self) -> Result<Step, BlockReason> {
        let case = self.case;
        let Some((rank, target, leaves)) = self.best else {
            return Err(match self.purpose {
                Purpose::Repair if self.is_coded() => BlockReason::NoServerForStrip,
                Purpose::Wish if case.has_spare_server() => BlockReason::NoSpaceForWish,
                Purpose::Trash if case.has_spare_server() => BlockReason::NoSpace,
                Purpose::Repair | Purpose::Wish | Purpose::Trash => BlockReason::Refused(Code::NoServers),
                _ if self.awaits_maintenance => BlockReason::TargetInMaintenance,
                _ if self.lacks_rack => BlockReason::NoRack,
                Purpose::Label => BlockReason::NoSpaceInLabel,
                _ => BlockReason::NoSpace,
            });
        };
        if rank.fit == Fit::Perhaps || self.is_busy(&case.stores[target]) {
            return Err(BlockReason::Busy);
        }

        if self.is_coded() {
            let position = case.members().position(|id| Some(id) == leaves).expect("a strip replaces one");
            return Ok(Step::Rebuild { position: position as u8, target });
        }

        // Writes would wait for a suspected store, and the chunk has enough replicas without it.
        let staying = case.members().filter(|id| Some(*id) != leaves && case.stores[*id].is_up).count();
        match rank.is_suspected && staying >= MIN_REPLICAS.min(case.holders.full_redundancy()) {
            true => Err(BlockReason::Refused(Code::Doubted)),
            false
                if leaves == Some(case.chunk.primary)
                    && case.holders.full_redundancy() > 1
                    && case.stores.can_swap_replica() =>
            {
                let others = case.members().filter(|id| Some(*id) != leaves && case.stores[*id].is_up);
                let drawbacks = |id: &StoreId| (case.stores[*id].is_suspected, case.stores[*id].is_drained);
                others
                    .min_by_key(drawbacks)
                    .map(Step::MakePrimary)
                    .ok_or(BlockReason::Refused(Code::NoServers))
            }
            false => Ok(Step::Copy { target, replaces: leaves }),
        }
    }
}

/// The stores that may have space for a replica or strip, best first.
pub(super) struct CandidateStores<'a>(Vec<(StoreId, &'a Store, Fit)>);

impl<'a> CandidateStores<'a> {
    pub(super) fn new(case: ChunkPlanner<'a>, salt: u64, fit: impl Fn(&Store) -> Fit) -> CandidateStores<'a> {
        let is_able = |(id, store): &(StoreId, &Store)| {
            store.is_in_service() && store.supports_strips && case.is_in_label(*id)
        };
        let strip_capable = case.stores.all().filter(is_able).map(|(id, store)| (id, store, fit(store)));
        let mut stores: Vec<_> = strip_capable.filter(|(.., fit)| *fit != Fit::No).collect();
        stores.sort_by_key(|(id, store, fit)| {
            (
                store.is_suspected,
                store.is_promised,
                *fit,
                case.stores.is_above_average(store),
                tie_breaker(salt, *id),
            )
        });
        CandidateStores(stores)
    }

    /// Chooses up to `count` stores on distinct servers. `rack_limits` are limits on the stores per rack,
    /// tried in order until enough are chosen. As for a new chunk, promised stores come last if it would depend on them.
    pub(super) fn choose(
        &self,
        count: usize,
        rack_limits: impl IntoIterator<Item = usize> + Clone,
    ) -> CandidateStores<'a> {
        let mut chosen: Vec<(StoreId, &Store, Fit)> = vec![];
        let promised_limits = [count.saturating_sub(replicas_apart_from_promised(count)), count];
        let with_racks =
            |promised_max| rack_limits.clone().into_iter().map(move |racks| (promised_max, racks));
        for (promised_max, rack_max) in promised_limits.into_iter().flat_map(with_racks) {
            if chosen.len() == count {
                break;
            }
            for candidate @ (_, store, _) in &self.0 {
                let in_rack = chosen.iter().filter(|(_, other, _)| other.rack == store.rack).count();
                let is_alone = chosen.iter().all(|(_, other, _)| other.server != store.server);
                let is_spared = store.is_promised
                    && chosen.iter().filter(|(_, other, _)| other.is_promised).count() >= promised_max;
                if chosen.len() < count && in_rack < rack_max && is_alone && !is_spared {
                    chosen.push(*candidate);
                }
            }
        }
        CandidateStores(chosen)
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn are_in_one_rack(&self) -> bool {
        self.0.iter().all(|(_, store, _)| store.rack == self.0[0].1.rack)
    }

    /// The candidates' ids, if all of them have space and are idle.
    pub(super) fn ids_if_ready(
        self,
        is_idle: impl Fn(&Store) -> bool,
    ) -> Result<Vec<StoreId>, StoreShortage> {
        let ready = |(id, store, fit)| {
            if fit == Fit::Yes && is_idle(store) { Ok(id) } else { Err(StoreShortage::Busy) }
        };
        self.0.into_iter().map(ready).collect()
    }
}
