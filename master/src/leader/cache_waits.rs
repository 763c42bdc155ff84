//! What waits for the caches of mounts: changes wait until mounts have dropped what they concern, and mounts wait until
//! there is something to drop.

use crate::leader::Leader;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Wakes those that wait.
#[derive(Default)]
pub struct CacheWakes {
    /// The mounts, by the numbers of their leases.
    mounts: Mutex<BTreeMap<u64, Arc<Notify>>>,
    changes: Notify,
}

impl CacheWakes {
    /// What a mount waits for. `left` has to follow.
    pub fn mount(&self, lease: u64) -> Arc<Notify> {
        self.mounts.lock().expect("never poisoned").entry(lease).or_default().clone()
    }

    /// A mount waits no more.
    pub fn left(&self, lease: u64, notify: Arc<Notify>) {
        drop(notify);
        let mut mounts = self.mounts.lock().expect("never poisoned");
        if mounts.get(&lease).is_some_and(|notify| Arc::strong_count(notify) == 1) {
            mounts.remove(&lease);
        }
    }

    /// Wakes mounts that have to drop something.
    pub fn wake_mounts(&self, leases: &BTreeSet<u64>) {
        let mounts = self.mounts.lock().expect("never poisoned");
        leases.iter().filter_map(|lease| mounts.get(lease)).for_each(|notify| notify.notify_waiters());
    }

    /// What a change waits for.
    pub fn change(&self) -> Notified<'_> {
        self.changes.notified()
    }

    /// A mount has dropped something, or a change is over.
    pub fn wake_changes(&self) {
        self.changes.notify_waiters();
    }
}

/// Marks what a change concerns, so that no other mount caches it. It goes when the change is applied, or can never be any
/// more.
pub struct CacheMark {
    leader: Arc<Leader>,
    term: u64,
    number: u64,
}

impl CacheMark {
    /// For a change that begins in this term.
    pub fn new(leader: &Arc<Leader>, term: u64, number: u64) -> CacheMark {
        CacheMark { leader: leader.clone(), term, number }
    }
}

impl Drop for CacheMark {
    fn drop(&mut self) {
        self.leader.end_cache_mark(self.term, self.number);
        self.leader.cache_wakes.wake_changes();
    }
}
