//! The addresses at which a caller looks for the leader.

use common::limits::RECOVERY_TERMS;
use common::wire::client_master::Status;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use tokio::sync::watch;

/// Maximum number of addresses that are remembered.
const ADDRS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Addresses {
    /// Those in the caller's configuration. They stay, since they can be host names, or lead through a router.
    configured: Vec<String>,
    /// Those of all masters, as the leader has named them.
    members: watch::Sender<Vec<String>>,
    /// How often the masters had been recovered by then, and how much of their log the leader had applied. Masters that
    /// were removed, or are cut off, know less.
    state: Mutex<(u64, u64)>,
    /// The members, or the configured addresses before these are known, and the leaders that other masters have named
    /// since then.
    known: Mutex<Vec<String>>,
    /// Counts the searches, so that each begins at another master.
    searches: AtomicUsize,
}

impl Addresses {
    pub fn new(configured: Vec<String>) -> Addresses {
        Addresses { known: Mutex::new(configured.clone()), configured, ..Addresses::default() }
    }

    fn known(&self) -> MutexGuard<'_, Vec<String>> {
        self.known.lock().expect("never poisoned")
    }

    pub fn is_known(&self, addr: &str) -> bool {
        self.known().iter().any(|known| known == addr)
    }

    pub fn has_several(&self) -> bool {
        self.known().len() > 1
    }

    pub fn members(&self) -> watch::Receiver<Vec<String>> {
        self.members.subscribe()
    }

    /// Adds a leader that another master has named.
    pub fn remember(&self, addr: &str) {
        let mut addrs = self.known();
        if addrs.len() < ADDRS_MAX && !addrs.iter().any(|known| known == addr) {
            addrs.push(addr.into());
        }
    }

    /// The order of a search: `first`, which is remembered, then the known addresses, then other configured ones.
    pub fn for_search(&self, first: Option<&str>) -> Vec<String> {
        let mut addrs = self.known().clone();
        let next = self.searches.fetch_add(1, Ordering::Relaxed) % addrs.len().max(1);
        addrs.rotate_left(next);
        if let Some(first) = first {
            self.remember(first);
            addrs.retain(|addr| addr != first);
            addrs.insert(0, first.into());
        }
        let others = self.configured.iter().filter(|addr| !addrs.contains(addr)).cloned();
        addrs.extend(others.collect::<Vec<_>>());
        addrs
    }

    /// Replaces the list by that in the status of a leader, unless it is older.
    pub fn set_members(&self, status: Status) {
        let state = (status.term / RECOVERY_TERMS, status.applied);
        {
            let mut latest = self.state.lock().expect("never poisoned");
            if state < *latest {
                return;
            }
            *latest = state;
        }
        let members: Vec<String> = status.masters.into_iter().map(|(_, addr, _)| addr).collect();
        *self.known() = members.clone();
        self.members.send_if_modified(|before| {
            let has_changed = *before != members;
            *before = members;
            has_changed
        });
    }
}
