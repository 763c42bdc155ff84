//! Wake-ups for cache invalidation: a change waits until mounts have invalidated the entries that it affects,
//! and mounts long-poll for invalidations.

use crate::leader::Leader;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Wakes the polls of mounts, and the changes that wait for invalidations.
#[derive(Default)]
pub struct CacheWakers {
    /// The mounts, by the numbers of their leases.
    mounts: Mutex<BTreeMap<u64, Arc<Notify>>>,
    changes: Notify,
}

impl CacheWakers {
    /// Subscribes a mount's poll to new invalidations. The caller must call `unsubscribe` afterwards.
    pub fn subscribe(&self, lease: u64) -> Arc<Notify> {
        self.mounts.lock().entry(lease).or_default().clone()
    }

    /// Ends a subscription, and frees the signal if no other poll uses it.
    pub fn unsubscribe(&self, lease: u64, notify: Arc<Notify>) {
        drop(notify);
        let mut mounts = self.mounts.lock();
        if mounts.get(&lease).is_some_and(|notify| Arc::strong_count(notify) == 1) {
            mounts.remove(&lease);
        }
    }

    /// Wakes the mounts that have new invalidations.
    pub fn wake_mounts(&self, leases: &BTreeSet<u64>) {
        let mounts = self.mounts.lock();
        leases.iter().filter_map(|lease| mounts.get(lease)).for_each(|notify| notify.notify_waiters());
    }

    /// Completes at the next call of `wake_changes`.
    pub fn next_progress(&self) -> Notified<'_> {
        self.changes.notified()
    }

    /// Wakes the waiting changes after a mount has acknowledged an invalidation or a change has ended.
    pub fn wake_changes(&self) {
        self.changes.notify_waiters();
    }
}

/// Guard that keeps other mounts from caching the entries that a change affects. Dropped once the change is
/// applied or can no longer be.
pub struct CacheMark {
    leader: Arc<Leader>,
    term: u64,
    change_number: u64,
}

impl CacheMark {
    pub fn new(leader: &Arc<Leader>, term: u64, number: u64) -> CacheMark {
        CacheMark { leader: leader.clone(), term, change_number: number }
    }
}

impl Drop for CacheMark {
    fn drop(&mut self) {
        self.leader.end_cache_mark(self.term, self.change_number);
        self.leader.cache_wakers.wake_changes();
    }
}
