//! Delegations below quotas. A holder makes its changes before the masters can check them. So a directory
//! stays delegated only while its quotas have headroom for twice a holder's unsent changes: a batch can use
//! up the first half before its reply recalls the directory. If other clients fill the quota, each holder can
//! exceed it by its unsent changes.

use super::DelegationOps;
use crate::tree::totals::Totals;
use common::wire::client_master::MasterReply;
use common::wire::delegation::{
    Change, DelegationReply, DirectoryRecalls, UNSENT_BYTES_MAX, UNSENT_CHANGES_MAX,
};
use common::{ClientId, FileId};
use std::collections::BTreeSet;

const HEADROOM: Totals =
    Totals { entries: 2 * UNSENT_CHANGES_MAX as u64, bytes: 2 * UNSENT_BYTES_MAX as u128 };

impl DelegationOps<'_> {
    pub(super) fn has_quota_headroom(&self, directory: FileId) -> bool {
        self.namespace.tree().inodes().contains_key(&directory)
            && self
                .namespace
                .quotas()
                .check_change(self.step, directory, Totals::NOTHING, HEADROOM, |_| false)
                .is_ok()
    }

    /// The reply to an applied batch. If the batch added a name under a quota without headroom, the reply
    /// recalls all the holder's directories, since finding those under the quota would be slow.
    pub(super) fn recalls_for_quotas(&self, holder: ClientId, changes: &[Change]) -> MasterReply {
        if self.namespace.quotas().is_empty() {
            return MasterReply::Done;
        }
        let changed: BTreeSet<FileId> =
            changes.iter().filter_map(|change| Some(change.new_place()?.directory)).collect();
        let is_full =
            |at: FileId| self.sharing.delegated_to(at) == Some(holder) && !self.has_quota_headroom(at);
        if changed.into_iter().any(is_full) {
            MasterReply::Delegation(DelegationReply::Recalls(DirectoryRecalls {
                directories: vec![],
                all: true,
            }))
        } else {
            MasterReply::Done
        }
    }
}
