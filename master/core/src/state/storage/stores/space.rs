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
pub(crate) fn storable_bytes(capacities: &[u64], replicas: u64) -> u64 {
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

/// The most data that placement accepts: with all replicas while enough servers have space, and then with fewer.
fn granted_bytes(mut capacities: Vec<u64>, replicas: u64) -> u64 {
    let mut granted: u64 = 0;
    for replicas in (replicas.min(MIN_REPLICAS as u64)..=replicas).rev() {
        let bytes = storable_bytes(&capacities, replicas);
        capacities.iter_mut().for_each(|capacity| *capacity = capacity.saturating_sub(bytes));
        granted = granted.saturating_add(bytes);
    }
    granted
}

/// Applies `storable_bytes` to the total and the free space.
fn storable_space<K>(places: &BTreeMap<K, Space>, replicas: u64) -> Space {
    space_by_rule(places, |capacities| storable_bytes(&capacities, replicas))
}

fn space_by_rule<K>(places: &BTreeMap<K, Space>, rule: impl Fn(Vec<u64>) -> u64) -> Space {
    let of = |bytes: fn(&Space) -> u64| rule(places.values().map(bytes).collect());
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

    /// The total and the free space that placement grants to files with this policy, without quotas. If servers are
    /// full or down, the files get fewer replicas.
    pub(crate) fn granted_space(&self, policy: &Policy) -> Space {
        let replicas = self.replicas_for(policy);
        space_by_rule(&self.space_by(policy, |store| store.server), |capacities| {
            granted_bytes(capacities, replicas)
        })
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
    use super::{granted_bytes, storable_bytes};

    #[test]
    fn a_full_server_costs_a_replica_and_no_space() {
        assert_eq!(granted_bytes(vec![10, 10, 10], 3), 10);
        assert_eq!(granted_bytes(vec![100, 100, 0], 3), 100);
        assert_eq!(granted_bytes(vec![100, 60, 10], 3), 60);
        assert_eq!(granted_bytes(vec![9, 9, 9, 9], 3), 12, "all replicas are made while they fit");
        assert_eq!(granted_bytes(vec![100, 0, 0], 3), 0);
        assert_eq!(granted_bytes(vec![100, 5], 1), 105);
    }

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
