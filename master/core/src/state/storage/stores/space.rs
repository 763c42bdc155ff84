//! Computes how much can be stored, with as many replicas as a policy wants, on different servers. Racks do
//! not limit that: replicas share a rack when the others are full.

use super::fullness::{excess_bytes_of, usable_bytes};
use super::{StoreRecord, Stores};
use common::limits::{CHUNK_BYTES_MAX, MIN_REPLICAS, REPLICATION_DEFAULT};
use common::wire::client_master::{Policy, Space};
use common::{ServerId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The most data that can be stored with this many replicas, each in a different failure domain. `capacities`
/// has the space of each domain.
fn storable_bytes(capacities: &[u64], replicas: u64) -> u64 {
    let fits = |bytes: u64| {
        let sum: u128 = capacities.iter().map(|capacity| u128::from(*capacity.min(&bytes))).sum();
        sum >= u128::from(bytes) * u128::from(replicas)
    };
    let sum: u128 = capacities.iter().map(|capacity| u128::from(*capacity)).sum();
    let mut low = 0;
    let mut high = (sum / u128::from(replicas.max(1))) as u64;
    while low < high {
        let middle = high - (high - low) / 2;
        if fits(middle) { low = middle } else { high = middle - 1 }
    }
    low
}

/// Applies `storable_bytes` to the total and the free space.
fn storable_space<K>(places: &BTreeMap<K, Space>, replicas: u64) -> Space {
    let of =
        |bytes: fn(&Space) -> u64| storable_bytes(&places.values().map(bytes).collect::<Vec<_>>(), replicas);
    Space { total: of(|space| space.total), free: of(|space| space.free) }
}

impl Stores {
    /// The stores on which new chunks with this policy can be placed, if they have space.
    fn stores_for<'a>(&'a self, policy: &'a Policy) -> impl Iterator<Item = &'a StoreRecord> {
        let label = policy.label.as_deref().unwrap_or("");
        let is_in_use = |id: StoreId, store: &StoreRecord| store.session().is_some() && !self.is_drained(id);
        self.all()
            .filter(move |(id, store)| is_in_use(*id, store) && self.is_in_label(*id, label))
            .map(|(_, store)| store)
    }

    /// The number of servers on which new chunks with this policy can be placed.
    pub(crate) fn servers_for(&self, policy: &Policy) -> u64 {
        self.stores_for(policy).map(|store| store.server).collect::<BTreeSet<ServerId>>().len() as u64
    }

    /// How many replicas new chunks with this policy get: as many as it wants, or one on each server if there
    /// are fewer servers.
    pub(crate) fn replicas_for(&self, policy: &Policy) -> u64 {
        let wanted = u64::from(policy.replication.unwrap_or(REPLICATION_DEFAULT));
        wanted.min(self.servers_for(policy)).max(wanted.min(MIN_REPLICAS as u64))
    }

    /// The total and the free space for files with this many replicas and this policy, without quotas.
    pub(crate) fn space_for(&self, replicas: u64, policy: &Policy) -> Space {
        storable_space(&self.space_by(policy, |store| store.server), replicas)
    }

    /// Like `space_for`, if each replica has a rack of its own. `None` if there are fewer racks than
    /// replicas.
    pub(crate) fn space_across_racks(&self, replicas: u64, policy: &Policy) -> Option<Space> {
        let racks = self.space_of_racks(policy);
        (racks.len() as u64 >= replicas).then(|| storable_space(&racks, replicas))
    }

    pub(crate) fn space_of_racks<'a>(&'a self, policy: &'a Policy) -> BTreeMap<&'a str, Space> {
        self.space_by(policy, |store| store.register.rack.as_str())
    }

    /// Adds up the space of the stores that have the same key.
    fn space_by<'a, K: Ord>(
        &'a self,
        policy: &'a Policy,
        key: impl Fn(&'a StoreRecord) -> K,
    ) -> BTreeMap<K, Space> {
        let chunk_bytes = policy.chunk_bytes.unwrap_or(CHUNK_BYTES_MAX);
        let mut places = BTreeMap::new();
        for store in self.stores_for(policy) {
            let total = usable_bytes(store.register.capacity, chunk_bytes);
            let space = places.entry(key(store)).or_insert(Space { total: 0, free: 0 });
            space.total = space.total.saturating_add(total);
            space.free = space.free.saturating_add(total.saturating_sub(store.register.used));
        }
        places
    }

    /// The stores in service that are too full, each with its excess bytes.
    pub fn crowded(&self) -> impl Iterator<Item = (StoreId, u64)> {
        let in_service = self.all().filter(|(_, store)| store.session().is_some());
        in_service.map(|(id, store)| (id, excess_bytes_of(&store.register))).filter(|(_, bytes)| *bytes > 0)
    }

    /// The sum of the excess bytes of all crowded stores.
    pub fn excess_bytes(&self) -> u128 {
        self.crowded().map(|(_, bytes)| u128::from(bytes)).sum()
    }

    /// Whether any store that this policy may use is crowded.
    pub(crate) fn is_crowded_for(&self, policy: &Policy) -> bool {
        self.stores_for(policy).any(|store| excess_bytes_of(&store.register) > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::storable_bytes;

    #[test]
    fn the_fullest_racks_limit_what_can_be_stored() {
        assert_eq!(storable_bytes(&[10, 10, 10], 3), 10);
        assert_eq!(storable_bytes(&[100, 10, 0], 3), 0);
        assert_eq!(storable_bytes(&[100, 10, 10], 2), 20);
        assert_eq!(storable_bytes(&[7, 7, 7, 7], 2), 14);
        assert_eq!(storable_bytes(&[5], 1), 5);
        assert_eq!(storable_bytes(&[], 1), 0);
    }
}
