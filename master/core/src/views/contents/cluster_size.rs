//! The size of the cluster, and the size that its policies need. Health compares them, and an administrator
//! can accept the difference.

use super::Contents;
use crate::ROOT;
use crate::state::storage::stores::AcceptedClusterSize;
use common::limits::REPLICATION_DEFAULT;
use common::wire::client_master::Policy;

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

    /// The policy of the root directory, and the number of replicas that it wants.
    pub(crate) fn root_policy(self) -> (Policy, u64) {
        let policy = self.namespace.tree().policy_of(ROOT);
        let wanted = policy.replication.unwrap_or(REPLICATION_DEFAULT);
        (policy, wanted.into())
    }
}
