//! The stores among which placement draws its samples in a large cluster.
//!
//! A pool follows from the store tables alone, and is dropped whenever these change in a way that concerns
//! it. So a master that has kept a pool chooses the same stores as one that has just started.

use super::fullness::FillLimit;
use super::{StoreRecord, Stores};
use common::StoreId;
use std::ops::Range;
use std::sync::Arc;

/// The stores within a label that have a lease, and are neither drained nor full.
#[derive(Debug)]
pub(crate) struct StorePool {
    /// Sorted by rack, and then by id.
    stores: Vec<StoreId>,
    /// The name of each rack, and the positions of its stores. Sorted by name.
    racks: Vec<(String, Range<usize>)>,
    average_used_permille: u64,
}

impl StorePool {
    fn new(stores: &Stores, label: &str) -> StorePool {
        let mut members: Vec<_> =
            stores.all().filter(|(id, store)| stores.is_in_pool(*id, store, label)).collect();
        members.sort_by_key(|&(id, store)| (&store.register.rack, id));
        let mut racks = vec![];
        let mut start = 0;
        for rack in members.chunk_by(|(_, a), (_, b)| a.register.rack == b.register.rack) {
            racks.push((rack[0].1.register.rack.clone(), start..start + rack.len()));
            start += rack.len();
        }
        let used: u64 = members.iter().map(|(_, store)| store.used_permille()).sum();
        StorePool {
            stores: members.iter().map(|(id, _)| *id).collect(),
            racks,
            average_used_permille: used / members.len().max(1) as u64,
        }
    }

    pub fn average_used_permille(&self) -> u64 {
        self.average_used_permille
    }

    /// The stores outside these racks.
    pub fn outside<'a>(&self, racks: impl Iterator<Item = &'a str>) -> PoolPart<'_> {
        let find = |rack: &str| self.racks.binary_search_by(|(name, _)| name.as_str().cmp(rack)).ok();
        let mut gaps: Vec<_> = racks.filter_map(find).map(|at| self.racks[at].1.clone()).collect();
        gaps.sort_by_key(|gap| gap.start);
        gaps.dedup();
        PoolPart { stores: &self.stores, gaps }
    }
}

/// A pool without some of its racks.
pub(crate) struct PoolPart<'a> {
    stores: &'a [StoreId],
    /// The positions of the stores that are left out, in order.
    gaps: Vec<Range<usize>>,
}

impl PoolPart<'_> {
    pub fn count(&self) -> usize {
        self.stores.len() - self.gaps.iter().map(Range::len).sum::<usize>()
    }

    /// The store with this number, which must be less than `count`.
    pub fn nth(&self, number: usize) -> StoreId {
        self.stores
            [self.gaps.iter().fold(number, |at, gap| if at >= gap.start { at + gap.len() } else { at })]
    }
}

impl Stores {
    /// Whether the pool of this label contains a store.
    pub(crate) fn is_in_pool(&self, id: StoreId, store: &StoreRecord, label: &str) -> bool {
        store.session().is_some()
            && FillLimit::Ordinary.admits(store.register.capacity, store.register.used, 0)
            && !self.is_drained(id)
            && self.is_in_label(id, label)
    }

    /// The pool of a label. Unless it was kept, this examines all stores.
    pub(crate) fn pool(&self, label: &str) -> Arc<StorePool> {
        self.pools.get(label).cloned().unwrap_or_else(|| Arc::new(StorePool::new(self, label)))
    }

    /// Keeps the pool of a label until the stores change.
    pub(crate) fn keep_pool(&mut self, label: &str) {
        if !self.pools.contains_key(label) {
            let pool = self.pool(label);
            self.pools.insert(label.into(), pool);
        }
    }
}
