//! `Sharing` owns what coordinates clients that share files: locks, delegations of directories, and the
//! recent changes that others must learn of. `views::conflicts` and `views::caches` relate them to requests.

mod changes;
pub(crate) mod delegations;
pub(crate) mod lapsed_claims;
pub(crate) mod locks;
pub(crate) mod overwriting;
pub(crate) mod restore;
pub(crate) mod truncations;

use crate::tree::Tree;
use changes::RecentChanges;
use common::Mutant;
use delegations::Delegations;
use locks::Locks;
use overwriting::OverwritePeriods;
use truncations::RecentTruncations;

/// Locks, delegations and recent changes.
#[derive(Clone, Debug, Default)]
pub struct Sharing {
    locks: Locks,
    delegations: Delegations,
    overwriting: OverwritePeriods,
    recent_truncations: RecentTruncations,
    recent_changes: RecentChanges,
}

impl Sharing {
    pub fn locks(&self) -> &Locks {
        &self.locks
    }

    pub(crate) fn locks_mut(&mut self) -> &mut Locks {
        &mut self.locks
    }

    pub(crate) fn delegations(&self) -> &Delegations {
        &self.delegations
    }

    pub(crate) fn delegations_mut(&mut self) -> &mut Delegations {
        &mut self.delegations
    }

    pub(crate) fn overwriting(&self) -> &OverwritePeriods {
        &self.overwriting
    }

    pub(crate) fn overwriting_mut(&mut self) -> &mut OverwritePeriods {
        &mut self.overwriting
    }

    pub(crate) fn recent_truncations(&self) -> &RecentTruncations {
        &self.recent_truncations
    }

    /// Ends all locks and delegations after a recovery.
    pub(crate) fn end_all_holders(&mut self) {
        self.locks.end_all();
        // End all directory delegations: the holders may have other directories by now, and use them until
        // they learn of the end.
        if !Mutant::DelegationsRecovered.on() {
            for holder in self.delegation_holders().collect::<Vec<_>>() {
                self.delegations.remove_holder(holder);
            }
        }
    }

    /// Panics if an invariant does not hold.
    pub(crate) fn check(&self, tree: &Tree) {
        self.locks.check();
        self.delegations.check(tree);
    }
}
