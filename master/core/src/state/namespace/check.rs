//! The invariants of `Namespace`, for tests and the simulator.

use super::Namespace;
use crate::{Access, Step};

impl Namespace {
    /// Panics if an invariant does not hold.
    pub(crate) fn check(&self, step: Step, access: &Access) {
        self.tree.check();
        self.tree.check_indexes();
        self.client_roots().check(access);
        self.ledger.check(step, &self.tree, &self.unnamed, &self.trash);
        self.check_settings();
        self.trash.check(&self.tree, step.rules);
    }

    /// Panics if a policy or a time belongs to an inode that is gone.
    fn check_settings(&self) {
        assert!(self.erasure_policies.keys().all(|directory| self.tree.inodes().contains_key(directory)));
        assert!(self.cold_policies.keys().all(|directory| self.tree.inodes().contains_key(directory)));
        assert!(self.tree.data_times().iter().all(|(file, _)| self.tree.file(file).is_some()));
    }
}
