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
    /// The addresses from the caller's configuration. They are never discarded, since they can be host names
    /// or lead through a router.
    configured: Vec<String>,
    /// The addresses of all masters, as last reported by the leader.
    members: watch::Sender<Vec<String>>,
    /// The version of `members`: number of recoveries, and applied log index. Removed or partitioned masters
    /// report a lower one.
    members_version: Mutex<(u64, u64)>,
    /// `members` (initially `configured`), plus the leader hints received since.
    known: Mutex<Vec<String>>,
    /// Counts the searches, so that each begins at another master.
    search_count: AtomicUsize,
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
    pub fn add_leader_hint(&self, addr: &str) {
        let mut addrs = self.known();
        if addrs.len() < ADDRS_MAX && !addrs.iter().any(|known| known == addr) {
            addrs.push(addr.into());
        }
    }

    /// The order of a search: `first`, which is remembered, then the known addresses, then other configured
    /// ones.
    pub fn search_order(&self, first: Option<&str>) -> Vec<String> {
        let mut addrs = self.known().clone();
        let next = self.search_count.fetch_add(1, Ordering::Relaxed) % addrs.len().max(1);
        addrs.rotate_left(next);
        if let Some(first) = first {
            self.add_leader_hint(first);
            addrs.retain(|addr| addr != first);
            addrs.insert(0, first.into());
        }
        let others = self.configured.iter().filter(|addr| !addrs.contains(addr)).cloned();
        addrs.extend(others.collect::<Vec<_>>());
        addrs
    }

    /// Takes the member list from a leader's status, unless a newer list is known.
    pub fn set_members(&self, status: Status) {
        let members_version = (status.term / RECOVERY_TERMS, status.applied);
        {
            let mut latest = self.members_version.lock().expect("never poisoned");
            if members_version < *latest {
                return;
            }
            *latest = members_version;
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
