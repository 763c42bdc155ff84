//! Passes the settings of a deleted directory on to the one that a rollback creates in its place.

use crate::state::Step;
use crate::state::namespace::Namespace;
use crate::{Answer, History, Storage, require};
use common::{Code, FileId};

impl Namespace {
    /// Carries out a `SnapshotChange::Inherit` that `Trees::may_inherit_settings` has allowed.
    pub(crate) fn inherit_settings(
        &mut self,
        step: Step,
        storage: &Storage,
        history: &History,

        directory: FileId,
        from: FileId,
        is_filled: bool,
    ) -> Answer<()> {
        let (number, old) = from.snapshot_and_file();
        if is_filled {
            if let Some(quota) =
                self.quotas.get(&old).copied().filter(|_| !self.quotas.contains_key(&directory))
            {
                self.set_quota(step, &common::wire::path::inode_path(directory), &quota)?;
            }
            return Ok(());
        }

        let has_settings = self.tree.policies().contains_key(&directory)
            || self.erasure_policies.contains_key(&directory)
            || self.cold_policies.contains_key(&directory);
        require(!has_settings && self.tree.entries(directory).next().is_none(), Code::NotEmpty, directory)?;

        if let Some(mut policy) = history.snapshots()[&number].tree.policies().get(&old).cloned() {
            // No file could be restored under a label whose stores are gone.
            policy.label.take_if(|label| storage.stores().check_label(label).is_err());
            self.tree.set_policy(directory, policy);
        }
        if let Some(code) = self.erasure_policies.get(&old).copied() {
            self.erasure_policies.insert(directory, code);
        }
        if let Some(cold) = self.cold_policies.get(&old).cloned() {
            self.cold_policies.insert(directory, cold);
        }
        Ok(())
    }
}
