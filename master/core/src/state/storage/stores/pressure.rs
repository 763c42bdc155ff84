//! Decides how much the trash has to yield to new files on each store. One full store is no full cluster: deleted
//! files give up their replica there, and are purged only if new chunks would find no place otherwise.

use super::fullness::{FillLimit, bytes_beyond_trash_limit};
use super::{StoreRecord, Stores};
use common::StoreId;
use common::limits::{CHUNK_BYTES_MAX, MIN_REPLICAS, REPLICATION_DEFAULT};
use common::wire::client_master::Policy;
use std::collections::BTreeSet;

/// What a store needs the space of deleted files for, in increasing order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    /// Without this store, new chunks lack a replica or share a rack. Deleted files give up replicas that they can
    /// spare.
    Replicas,
    /// The store's chunks can hardly grow, which no repair brings about. Deleted files that cannot spare their replica
    /// are purged.
    Growth,
    /// Too few servers have space for new chunks. Deleted files are purged.
    NewChunks,
}

impl Stores {
    /// The stores in service that are beyond the limit for trash, each with the bytes by which it is.
    pub fn beyond_trash_limit(&self) -> impl Iterator<Item = (StoreId, u64)> {
        let in_service = self.all().filter(|(_, store)| store.session().is_some());
        in_service
            .map(|(id, store)| (id, bytes_beyond_trash_limit(&store.register)))
            .filter(|(_, bytes)| *bytes > 0)
    }

    /// Whether a store in service is too full to take back a replica of a deleted file.
    pub(crate) fn has_store_without_space_for_trash(&self) -> bool {
        let mut in_service =
            self.values().filter(|store| store.session().is_some()).map(|store| &store.register);
        in_service.any(|store| !FillLimit::Trash.admits(store.capacity, store.used, CHUNK_BYTES_MAX))
    }

    /// The pressure on a store that does not depend on the others.
    pub(crate) fn own_pressure(&self, id: StoreId) -> Option<Pressure> {
        let store = &self[&id].register;
        (!FillLimit::Reserve.admits(store.capacity, store.used, 0)).then_some(Pressure::Growth)
    }

    /// The pressure that new files with this policy put on those of their stores that are beyond the limit.
    pub(crate) fn pressure_of(&self, policy: &Policy) -> Option<Pressure> {
        let label = policy.label.as_deref().unwrap_or("");
        let usable =
            self.in_use().filter(|(id, store)| self.is_in_label(*id, label) && store.session().is_some());
        let all: Vec<&StoreRecord> = usable.map(|(_, store)| store).collect();
        let mut with_space = all.clone();
        with_space.retain(|store| bytes_beyond_trash_limit(&store.register) == 0);

        let servers =
            |stores: &[&StoreRecord]| BTreeSet::from_iter(stores.iter().map(|store| store.server)).len();
        let racks =
            |stores: &[&StoreRecord]| BTreeSet::from_iter(stores.iter().map(|s| &s.register.rack)).len();
        let wanted = usize::from(policy.replication.unwrap_or(REPLICATION_DEFAULT));
        let least = wanted.min(MIN_REPLICAS);
        if servers(&with_space) < least && least <= servers(&all) {
            return Some(Pressure::NewChunks);
        }
        let is_short =
            servers(&with_space) < wanted.min(servers(&all)) || racks(&with_space) < wanted.min(racks(&all));
        is_short.then_some(Pressure::Replicas)
    }
}
