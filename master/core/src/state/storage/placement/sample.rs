//! Placement in a large cluster, at a cost that does not grow with the number of stores.
//!
//! The candidates are a random sample, and the partners of the first store, which keep the scatter width low.
//! The score is that of a small cluster. A sample can miss a small rack, or the last stores with space. So if
//! no candidate is as good in these respects as a store could be, more are drawn, and in the end all. Thus a
//! chunk gets as many servers and racks as if all stores had been compared.

use super::{Norm, PlacementRequest, PlacementScore, is_promised, replicas_apart_from_promised};
use crate::StoreRecord;
use crate::state::Step;
use crate::state::storage::Storage;
use crate::state::storage::stores::fullness::FillLimit;
use crate::state::storage::stores::pools::PoolPart;
use common::StoreId;

/// The number of stores in a sample. An empty store among full ones wins each sample that contains it, so
/// this must exceed the replicas of a chunk times `RECENT_FACTOR_MAX`, or that store would fill more slowly.
const SAMPLE_STORES: usize = 24;

type Store<'a> = (StoreId, &'a StoreRecord);

/// The stores of a new chunk, none of which is drained.
pub(super) fn choose_stores<'a>(
    storage: &'a Storage,
    step: Step,
    request: &PlacementRequest,
) -> Vec<Store<'a>> {
    let pool = storage.stores.pool(request.label);
    let whole = pool.outside(std::iter::empty());
    // One log entry can create many chunks, which must not all get the same sample.
    let random = request.salt ^ mix(storage.next_chunk().0);
    let mut search = Search { storage, step, request, random, candidates: vec![], chosen: vec![] };
    search.add_sample(&whole);
    let norm = Norm { used_permille: pool.average_used_permille(), ..Norm::of(step, &search.candidates) };
    while search.chosen.len() < request.replicas {
        if let [(first, _)] = search.chosen[..] {
            search.add_partners(first);
        }
        let other_racks = pool.outside(search.chosen.iter().map(|(_, store)| store.register.rack.as_str()));
        let Some(best) = search.find_next(norm, &other_racks, &whole) else { break };
        search.chosen.push(best);
    }
    search.chosen
}

struct Search<'a, 'r> {
    storage: &'a Storage,
    step: Step,
    request: &'r PlacementRequest<'r>,
    /// The state of the generator of samples.
    random: u64,
    /// Stores of the pool that have space for the chunk. Some may be listed twice.
    candidates: Vec<Store<'a>>,
    chosen: Vec<Store<'a>>,
}

impl<'a> Search<'a, '_> {
    /// The store for the next replica: in one of the other racks if possible, and else anywhere.
    fn find_next(&mut self, norm: Norm, other_racks: &PoolPart, whole: &PoolPart) -> Option<Store<'a>> {
        let in_other_rack = match other_racks.count() {
            0 => None,
            _ => self.find_in(other_racks, norm, true),
        };
        in_other_rack.or_else(|| self.find_in(whole, norm, false))
    }

    /// The best candidate. While there is none that is not suspected, more are drawn from `part`.
    fn find_in(&mut self, part: &PoolPart, norm: Norm, needs_rack: bool) -> Option<Store<'a>> {
        let is_sound = |(_, store): &Store| !store.suspected;
        if let Some(best) = self.best(norm, needs_rack).filter(is_sound) {
            return Some(best);
        }
        self.add_sample(part);
        if let Some(best) = self.best(norm, needs_rack).filter(is_sound) {
            return Some(best);
        }
        (0..part.count()).for_each(|number| self.add(part.nth(number)));
        self.best(norm, needs_rack)
    }

    /// The best candidate on a server without a replica, and with `needs_rack` also in a rack without one.
    fn best(&self, norm: Norm, needs_rack: bool) -> Option<Store<'a>> {
        let is_apart = |store: &StoreRecord| {
            self.chosen.iter().all(|(_, other)| {
                other.server != store.server && !(needs_rack && other.register.rack == store.register.rack)
            })
        };
        let mut best: Option<(PlacementScore, Store<'a>)> = None;
        for &(id, store) in self.candidates.iter().filter(|(_, store)| is_apart(store)) {
            let mut score = PlacementScore::new(self.step, id, store, norm, self.request.salt);
            score.is_promised = is_promised(self.storage, self.step, store);
            if score.is_promised && self.chosen.len() < replicas_apart_from_promised(self.request.replicas) {
                continue;
            }
            let is_better = |score: PlacementScore| best.is_none_or(|(best, _)| score < best);
            // The scatter width is costly to look up, and can only make the score worse.
            if is_better(score) {
                score.widens_scatter =
                    self.chosen.iter().any(|(other, _)| self.storage.widens_scatter(*other, id));
                if is_better(score) {
                    best = Some((score, (id, store)));
                }
            }
        }
        best.map(|(_, store)| store)
    }

    fn add_sample(&mut self, part: &PoolPart) {
        let count = part.count();
        for draw in 0..count.min(SAMPLE_STORES) {
            self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let number =
                if count <= SAMPLE_STORES { draw } else { (mix(self.random) % count as u64) as usize };
            self.add(part.nth(number));
        }
    }

    fn add_partners(&mut self, of: StoreId) {
        let storage = self.storage;
        let label = self.request.label;
        for &id in storage.chunks.partners_of(of) {
            if let Some(store) = storage.store(id).filter(|store| storage.stores.is_in_pool(id, store, label))
            {
                self.add_if_it_fits(id, store);
            }
        }
    }

    /// Adds a store of the pool.
    fn add(&mut self, id: StoreId) {
        let storage = self.storage;
        self.add_if_it_fits(id, &storage.stores[&id]);
    }

    fn add_if_it_fits(&mut self, id: StoreId, store: &'a StoreRecord) {
        if FillLimit::Ordinary.admits(store.register.capacity, store.register.used, self.request.chunk_bytes)
        {
            self.candidates.push((id, store));
        }
    }
}

/// The output function of the generator SplitMix64. It is part of the state machine, and must not change.
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
