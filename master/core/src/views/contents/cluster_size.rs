//! The size of the cluster, and the size that its policies need. Health compares them, and an administrator
//! can accept the difference.

use super::Contents;
use crate::ROOT;
use crate::state::storage::stores::AcceptedClusterSize;
use common::FileId;
use common::limits::REPLICATION_DEFAULT;
use common::wire::client_master::Policy;
use std::collections::{BTreeMap, BTreeSet};

impl Contents<'_> {
    /// The present size of the cluster. The state does not know how many masters vote.
    pub(crate) fn cluster_size(self, voters: u32) -> AcceptedClusterSize {
        AcceptedClusterSize {
            voters: voters.into(),
            servers: self.servers_in_use(),
            replicas: self.highest_replication(),
        }
    }

    /// The number of chunkservers that are not lost or drained, within the root directory's label.
    pub(crate) fn servers_in_use(self) -> u64 {
        self.storage.stores().servers_in_use(&self.root_policy().0.label.unwrap_or_default()) as u64
    }

    /// The highest replication among the root policy and all chunks. If the root has a label, only its policy
    /// counts, since other chunks may use servers outside the label.
    pub(crate) fn highest_replication(self) -> u64 {
        let (policy, wanted) = self.root_policy();
        if policy.label.is_some_and(|label| !label.is_empty()) {
            wanted
        } else {
            self.storage
                .chunks()
                .sets()
                .filter(|(holders, _)| !holders.replicas().is_empty())
                .map(|(holders, _)| holders.full_redundancy() as u64)
                .fold(wanted, u64::max)
        }
    }

    /// The labels that directories ask for, for new or cold files, each with the policy that wants the most
    /// replicas there. The empty label stands for the whole cluster.
    pub(crate) fn labels_in_use(self) -> BTreeMap<String, Policy> {
        let mut labels = BTreeMap::<String, Policy>::new();
        for directory in self.placing_directories() {
            let policy = self.namespace.tree().policy_of(directory);
            for label in [
                policy.label.clone().unwrap_or_default(),
                self.namespace.asked_by(directory).label_when_cold(),
            ] {
                if labels.get(&label).is_none_or(|known| known.replication < policy.replication) {
                    labels.insert(label.clone(), Policy { label: Some(label), ..policy.clone() });
                }
            }
        }
        labels
    }

    /// The different policies by which new chunks are placed.
    pub(crate) fn policies_for_new_files(self) -> BTreeSet<Policy> {
        self.placing_directories().into_iter().map(|at| self.namespace.tree().policy_of(at)).collect()
    }

    /// The root, and the directories that set a label or a replication.
    fn placing_directories(self) -> Vec<FileId> {
        let tree = self.namespace.tree();
        let placing =
            tree.policies().iter().filter(|(_, own)| own.label.is_some() || own.replication.is_some());
        let directories = placing.map(|(at, _)| *at).chain(self.namespace.cold_policies().keys().copied());
        [ROOT].into_iter().chain(directories.filter(|at| tree.is_live(*at))).collect()
    }

    /// The policy of the root directory, and the number of replicas that it wants.
    pub(crate) fn root_policy(self) -> (Policy, u64) {
        let policy = self.namespace.tree().policy_of(ROOT);
        let wanted = policy.replication.unwrap_or(REPLICATION_DEFAULT);
        (policy, wanted.into())
    }
}
