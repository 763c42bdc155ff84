//! Keeps a new cluster from serving until its leader has chosen the state machine version.

use crate::leader::Leader;
use std::sync::atomic::{AtomicBool, Ordering};

pub struct FirstVersion {
    /// The latest state machine version that this master may use.
    rules_max: u16,
    /// Whether this master has found, as the leader, that the others allow no later version.
    is_accepted: AtomicBool,
}

impl FirstVersion {
    pub fn new(rules_max: u16) -> FirstVersion {
        FirstVersion { rules_max, is_accepted: AtomicBool::new(false) }
    }

    /// Whether requests have to wait for the version. A cluster is new until a store has registered, so one
    /// that is being upgraded never waits. Locks the state.
    pub fn is_pending(&self, leader: &Leader) -> bool {
        let state = leader.state();
        state.rules() < self.rules_max
            && !self.is_accepted.load(Ordering::Relaxed)
            && state.storage().all_stores().next().is_none()
    }

    /// Lets the cluster serve with the version that is in effect.
    pub fn accept(&self) {
        self.is_accepted.store(true, Ordering::Relaxed);
    }
}
