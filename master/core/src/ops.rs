//! Changes that span several owners. The fields of an operation say which owners it changes and which it only
//! reads. It can call their methods, and lend them to narrower operations and views.
//!
//! A change by a client passes through `requests` and `mutations` to one of the others.

pub(crate) mod chunks;
mod clones;
mod delegations;
pub(crate) mod expiry;
mod files;
pub(crate) mod members;
mod mutations;
mod names;
pub(crate) mod objects;
pub mod recovery;
pub(crate) mod requests;
pub(crate) mod snapshots;
pub(crate) mod writes;

use crate::state::namespace::quota::Quotas;
use crate::{History, Namespace, Sharing, Storage};

/// Clones of the owners that a mutation can change, to undo it.
struct Savepoint {
    namespace: Namespace,
    storage: Storage,
    history: History,
    sharing: Sharing,
}

impl Savepoint {
    fn of(namespace: &Namespace, storage: &Storage, history: &History, sharing: &Sharing) -> Savepoint {
        Savepoint {
            namespace: namespace.clone(),
            storage: storage.clone(),
            history: history.clone(),
            sharing: sharing.clone(),
        }
    }

    fn quotas(&self) -> Quotas<'_> {
        self.namespace.quotas()
    }

    fn restore(
        self,
        namespace: &mut Namespace,
        storage: &mut Storage,
        history: &mut History,
        sharing: &mut Sharing,
    ) {
        // The quota that has refused the change is still to be counted.
        let refusals = std::mem::take(namespace.quota_refusals_mut());
        *namespace = self.namespace;
        *namespace.quota_refusals_mut() = refusals;

        *storage = self.storage;
        *history = self.history;
        *sharing = self.sharing;
    }
}

fn permissions(mode: u32) -> u16 {
    (mode & 0o7777) as u16
}
