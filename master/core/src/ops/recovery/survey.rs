//! What the stores report for a recovery: their replicas and strips, and what they remember of the cluster.

use super::surveyed_strips::{ReadableStrips, SurveyedStrips};
use crate::Storage;
use common::wire::ChunkConfig;
use common::wire::access::AccessList;
use common::wire::chunk_master::{Register, ReplicaRemoval, ReportedChunk};
use common::wire::strips::{RememberedCluster, ReportedStrip};
use common::{ChunkHandle, Epoch, Mutant, PublicKey, ServerId, StoreId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A chunkserver and the public key of its certificate.
type CertifiedServer = (ServerId, PublicKey);

#[derive(Clone, Debug, Default)]
pub(super) struct ReportedCopies {
    /// The latest configuration that any replica has recorded.
    pub(super) config: Option<ChunkConfig>,
    pub(super) length: u64,
    /// The stores with a copy, and whether each still considers itself a replica.
    pub(super) is_replica_by_store: BTreeMap<StoreId, bool>,
    pub(super) strips: SurveyedStrips,
}

impl ReportedCopies {
    /// The stores whose copies contain all writes acknowledged up to the latest reported configuration.
    pub(super) fn replicas(&self) -> Vec<StoreId> {
        let members = self.config.iter().flat_map(|config| &config.members);
        members.filter(|member| self.is_replica_by_store.get(member) == Some(&true)).copied().collect()
    }

    /// Like `members`, given that the masters know the replicas `known` in `epoch`. If that epoch is later
    /// than any reported one, other stores are left out: they may lack writes acknowledged in it.
    pub(super) fn current_replicas(&self, epoch: Epoch, known: &[StoreId]) -> Vec<StoreId> {
        let mut members = self.replicas();
        let is_older = self.config.as_ref().is_some_and(|config| config.epoch < epoch);
        if is_older && !Mutant::OutdatedRecovered.on() {
            members.retain(|member| known.contains(member));
        }
        if self.epoch() < self.strips.latest_label() && !Mutant::OldReplicaRecovered.on() {
            members.clear();
        }
        members
    }

    /// Enough strips to read the chunk, unless its replicas are newer than the strips.
    pub(super) fn latest_strips(&self) -> Option<ReadableStrips> {
        self.strips
            .readable()
            .filter(|strips| self.replicas().is_empty() || self.epoch() < Some(strips.label))
    }

    /// The latest epoch that a replica has recorded.
    pub(super) fn epoch(&self) -> Option<Epoch> {
        self.config.as_ref().map(|config| config.epoch)
    }

    /// All stores, each with the handle of its copy or strip.
    pub(super) fn all(&self, handle: ChunkHandle) -> impl Iterator<Item = (StoreId, ChunkHandle)> {
        self.is_replica_by_store.keys().map(move |store| (*store, handle)).chain(self.strips.all())
    }
}

/// The chunks, strips and access lists that the stores report for a recovery.
#[derive(Clone, Debug, Default)]
pub struct StoreSurvey {
    /// The latest access list that each chunkserver has received.
    pub(super) access_lists: BTreeMap<Option<ServerId>, AccessList>,
    pub(super) stores: BTreeMap<StoreId, (Register, Option<CertifiedServer>)>,
    pub(super) chunks: BTreeMap<ChunkHandle, ReportedCopies>,
    pub(super) accepts_outdated: bool,
    /// The latest generation of the masters that a store with strips has recorded.
    pub(super) generation: u16,
    /// Stores that are newer than the recovered state, according to the stores with strips or the
    /// administrator.
    pub(super) newer_stores: BTreeSet<StoreId>,
}

impl StoreSurvey {
    /// Allows an outdated copy to replace a chunk whose current copies are all lost.
    pub fn accept_outdated(&mut self) {
        self.accepts_outdated = true;
    }

    /// Adds a store, whose copies follow. `by` is its chunkserver, if that has a certificate.
    pub fn add_store(&mut self, id: StoreId, register: Register, by: Option<CertifiedServer>) {
        self.stores.insert(id, (register, by));
    }

    /// Adds the access list that the chunkserver `by` last received from the masters.
    pub fn add_access(&mut self, by: Option<ServerId>, list: AccessList) {
        let known = self.access_lists.entry(by).or_default();
        if list.version > known.version {
            *known = list;
        }
    }

    /// The latest access list. A removed chunkserver could forge one, so its list is ignored if most other
    /// chunkservers list it as removed.
    pub(super) fn latest_access(&self) -> AccessList {
        let is_removed = |by: &Option<ServerId>| {
            let Some(server) = by else { return false };
            let others = self.access_lists.iter().filter(|(other, _)| *other != by);
            let (all, against) = others.fold((0, 0), |(all, against), (_, list)| {
                (all + 1, against + usize::from(list.removed.contains(server)))
            });
            against > all / 2
        };
        let counted = self.access_lists.iter().filter(|(by, _)| !is_removed(by)).map(|(_, list)| list);
        counted.max_by_key(|list| list.version).cloned().unwrap_or_default()
    }

    pub fn add_copy(&mut self, by: StoreId, copy: ReportedChunk) {
        let copies = self.chunks.entry(copy.config.handle).or_default();
        copies.is_replica_by_store.insert(by, !copy.removed);
        if copy.removed {
            return;
        }
        copies.length = copies.length.max(copy.length);
        // Within an epoch, a truncation may have reached only some replicas, so the shorter length is the
        // newer one.
        let age = |config: &ChunkConfig| (config.epoch, config.sealed.map(Reverse));
        if copies.config.as_ref().is_none_or(|known| age(known) < age(&copy.config)) {
            copies.config = Some(copy.config);
        }
    }

    /// Adds what a store with strips remembers of the cluster. `state` is the one that is being recovered.
    pub fn add_remembered_cluster(&mut self, cluster: RememberedCluster, storage: &Storage) {
        self.generation = self.generation.max(cluster.generation);
        self.add_newer_stores(cluster.stores, storage);
    }

    /// Adds the stores that `state` does not know yet. Those that do not report count as lost.
    pub fn add_newer_stores(&mut self, stores: Vec<StoreId>, storage: &Storage) {
        self.newer_stores
            .extend(stores.into_iter().filter(|id| id.0 >= storage.stores().tables().next_store));
    }

    pub fn add_strip(&mut self, by: StoreId, strip: ReportedStrip) {
        self.chunks.entry(strip.strip.chunk()).or_default().strips.add(by, strip);
    }

    /// Records a strip that the masters had removed from its store, but that the store still has.
    pub fn add_strip_removal(&mut self, by: StoreId, removal: ReplicaRemoval) {
        self.chunks.entry(removal.handle.chunk()).or_default().strips.add_removal(by, removal);
    }

    /// All stores that have a replica of a chunk, as far as is known, and the new ones that may have strips.
    pub fn referenced_stores(&self) -> BTreeSet<StoreId> {
        let configs = self.chunks.values().filter_map(|copies| copies.config.as_ref());
        configs
            .flat_map(|config| config.members.iter().copied())
            .chain(self.newer_stores.iter().copied())
            .collect()
    }
}
