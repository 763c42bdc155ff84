//! The one owner of placement. All replicas of a chunk are on different servers, and in different racks if
//! possible. `racks` has the limits for a rack, and `fullness` says whether a store has space.
//!
//! Stores are ranked in two places, on purpose:
//!
//! - Here for a new chunk, as a pure function of the stores, the policy, the client and a random number. This
//!   runs in `apply`, so any change needs a new state machine version.
//! - In `planner::targets` for an existing chunk. That ranking needs what only the leader knows, such as dead
//!   stores and recent transfers. It may change freely, because the log entry names the chosen stores.

pub(crate) mod racks;
mod sample;

use super::Storage;
use super::stores::PLACEMENT_WEIGHT;
use super::stores::fullness::FillLimit;
use crate::state::Step;
use crate::{StoreRecord, Stores};
use common::limits::MIN_REPLICAS;
use common::{Feature, ServerId, StoreId};
use std::collections::BTreeSet;

/// A store shares chunks with at most about this many others. So the simultaneous loss of any three stores
/// rarely hits all replicas of a chunk (copysets; Cidon et al., USENIX ATC 2013).
pub const SCATTER_WIDTH: usize = 16;
/// A store counts as average if its use exceeds the average by at most this, in thousandths of its capacity.
pub(crate) const AVERAGE_SLACK_PERMILLE: u64 = 5;
/// A store is avoided if its recent chunks exceed the average by this factor, and number more than two.
const RECENT_FACTOR_MAX: u64 = 4;
/// Up to this number of stores, placement compares all of them.
const UNSAMPLED_STORES_MAX: usize = 64;

/// The inputs to placement that come with a request: the client's rack, and a random number that breaks ties.
#[derive(Clone, Copy)]
pub(crate) struct PlacementHint<'a> {
    pub near: &'a str,
    pub salt: u64,
}

#[derive(Clone, Debug)]
pub struct PlacementRequest<'a> {
    pub replicas: usize,
    /// Bytes that the chunk may grow to.
    pub chunk_bytes: u64,
    /// Only stores within this label are allowed.
    pub label: &'a str,
    /// The client's rack. The primary is placed there if possible.
    pub client_rack: &'a str,
    /// A random number that breaks ties.
    pub salt: u64,
}

/// Compares candidates. The order of the fields is the policy, and the lowest score wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PlacementScore {
    suspected: bool,
    is_promised: bool,
    /// The store, or one that is already chosen, would share chunks with more than `SCATTER_WIDTH` others.
    widens_scatter: bool,
    /// The store has recently got far more chunks than the average. Otherwise a new server among full ones
    /// would get a replica of each new chunk.
    has_many_new_chunks: bool,
    is_fuller_than_average: bool,
    recent_chunks: u32,
    used_permille: u64,
    tie_breaker: u64,
}

impl PlacementScore {
    /// The score of a store as the first one of a chunk.
    fn new(step: Step, id: StoreId, store: &StoreRecord, norm: Norm, salt: u64) -> PlacementScore {
        let recent_chunks = store.recent_chunks(step.clock_ns);
        let used_permille = store.used_permille();
        PlacementScore {
            suspected: store.suspected,
            is_promised: false,
            widens_scatter: false,
            has_many_new_chunks: step.has(Feature::ManyRecent)
                && u64::from(recent_chunks) > norm.recent_chunks_max,
            is_fuller_than_average: used_permille > norm.used_permille + AVERAGE_SLACK_PERMILLE,
            recent_chunks,
            used_permille,
            tie_breaker: tie_breaker(salt, id),
        }
    }
}

/// What is usual among the candidates.
#[derive(Clone, Copy)]
struct Norm {
    /// The average use.
    used_permille: u64,
    /// A store with a higher `StoreRecord::recent_chunks` is avoided.
    recent_chunks_max: u64,
}

impl Norm {
    fn of(step: Step, stores: &[(StoreId, &StoreRecord)]) -> Norm {
        let count = stores.len().max(1) as u64;
        let used: u64 = stores.iter().map(|(_, s)| s.used_permille()).sum();
        let recent: u64 = stores.iter().map(|(_, s)| u64::from(s.recent_chunks(step.clock_ns))).sum();
        Norm {
            used_permille: used / count,
            recent_chunks_max: (RECENT_FACTOR_MAX * recent / count).max(2 * u64::from(PLACEMENT_WEIGHT)),
        }
    }
}

/// The stores of a new chunk: first the primary, then the others in the order of the chain. There are fewer
/// than requested only if there are not enough servers.
pub fn place(storage: &Storage, step: Step, request: &PlacementRequest) -> Vec<StoreId> {
    place_within(storage, step, request, FillLimit::Ordinary)
}

/// Whether placement compares a sample of the stores instead of all.
pub(crate) fn is_sampled(storage: &Storage, step: Step) -> bool {
    storage.stores.len() > UNSAMPLED_STORES_MAX && step.has(Feature::SampledPlacement)
}

/// Like `place`, but the caller decides whether the stores' reserves may be used.
pub(crate) fn place_within(
    storage: &Storage,
    step: Step,
    request: &PlacementRequest,
    room: FillLimit,
) -> Vec<StoreId> {
    let stores = |is_drained: bool| {
        let all = storage.all_stores().filter(move |(id, _)| storage.stores.is_drained(*id) == is_drained);
        all.filter(|(id, store)| can_take_chunk(&storage.stores, *id, store, request, room))
    };

    let mut chosen = vec![];
    // Pools lack the full stores, whose reserves are rarely asked for.
    if is_sampled(storage, step) && room == FillLimit::Ordinary {
        chosen = sample::choose_stores(storage, step, request);
    } else {
        choose_stores(storage, step, request, &stores(false).collect::<Vec<_>>(), &mut chosen);
    }

    // A sample leaves out the servers in maintenance for the first replicas, even if there are no others.
    if chosen.len() < replicas_apart_from_promised(request.replicas) {
        let promised = stores(false).filter(|(_, store)| is_promised(storage, step, store));
        choose_stores(storage, step, request, &promised.collect::<Vec<_>>(), &mut chosen);
    }

    if chosen.len() < request.replicas && step.has(Feature::DrainsFillIn) {
        // Skip drained servers and stores that are empty already: an administrator may remove them at any
        // moment.
        let has_chunks = |drained: StoreId, server: ServerId| {
            let is_alone = storage.stores.has_own_drain(drained);
            let is_there = |id: &StoreId| {
                *id == drained || !is_alone && storage.store(*id).is_some_and(|store| store.server == server)
            };
            storage.chunks.sets().any(|(holders, _)| holders.stores().iter().any(is_there))
        };
        choose_stores(
            storage,
            step,
            request,
            &stores(true).filter(|(id, s)| has_chunks(*id, s.server)).collect::<Vec<_>>(),
            &mut chosen,
        );
    }

    // The primary is the replica that is closest to the client. The sort is stable.
    chosen.sort_by_key(|(_, s)| {
        (s.suspected, request.client_rack.is_empty() || s.register.rack != request.client_rack)
    });
    chosen.into_iter().map(|(id, _)| id).collect()
}

/// How many replicas of a chunk avoid the servers in maintenance, even if they then share a rack. These keep it
/// writable. One is always left for another rack, since a pause costs less than a loss.
pub(crate) fn replicas_apart_from_promised(replicas: usize) -> usize {
    replicas.saturating_sub(1).clamp(1, MIN_REPLICAS)
}

/// Whether a store may stop at any moment. The promise of that stop holds only if new chunks do not depend on it.
fn is_promised(storage: &Storage, step: Step, store: &StoreRecord) -> bool {
    let until_ns = storage.stores.tables().maintained_servers.get(&store.server);
    until_ns.is_some_and(|until_ns| *until_ns > step.clock_ns) && step.has(Feature::PromisedStopsAvoided)
}

/// Adds the best of the candidates to the stores that are chosen already.
fn choose_stores<'a>(
    storage: &Storage,
    step: Step,
    request: &PlacementRequest,
    candidates: &[(StoreId, &'a StoreRecord)],
    chosen: &mut Vec<(StoreId, &'a StoreRecord)>,
) {
    let norm = Norm::of(step, candidates);
    while chosen.len() < request.replicas {
        let servers: BTreeSet<ServerId> = chosen.iter().map(|(_, s)| s.server).collect();
        let racks: BTreeSet<&str> = chosen.iter().map(|(_, s)| s.register.rack.as_str()).collect();
        let apart = || candidates.iter().filter(|(_, s)| !servers.contains(&s.server));
        let avoids_promised = chosen.len() < replicas_apart_from_promised(request.replicas)
            && apart().any(|(_, s)| !s.suspected && !is_promised(storage, step, s));
        let left = || apart().filter(|(_, s)| !avoids_promised || !is_promised(storage, step, s));
        let other_rack = left().any(|(_, s)| !racks.contains(s.register.rack.as_str()));
        let allowed = left().filter(|(_, s)| !other_rack || !racks.contains(s.register.rack.as_str()));
        let score = |id: StoreId, store: &StoreRecord| PlacementScore {
            is_promised: is_promised(storage, step, store),
            widens_scatter: chosen.iter().any(|(c, _)| storage.widens_scatter(*c, id)),
            ..PlacementScore::new(step, id, store, norm, request.salt)
        };
        match allowed.min_by_key(|(id, s)| score(*id, s)) {
            Some((id, store)) => chosen.push((*id, store)),
            None => break,
        }
    }
}

pub(crate) fn can_take_chunk(
    stores: &Stores,
    id: StoreId,
    store: &StoreRecord,
    request: &PlacementRequest,
    room: FillLimit,
) -> bool {
    let fits = room.admits(store.register.capacity, store.register.used, request.chunk_bytes);
    store.session().is_some() && fits && stores.is_in_label(id, request.label)
}

pub(crate) fn tie_breaker(salt: u64, id: StoreId) -> u64 {
    let x = (salt ^ (id.0 as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x ^ (x >> 29)
}
