//! Passes each `SnapshotChange` on to the owner or operation that applies it.

use super::Mutations;
use crate::tree::{or_not_found, require_at};
use crate::{Answer, require_rules};
use common::wire::client_master::MasterReply;
use common::wire::client_master::snapshots::SnapshotChange;
use common::{ClientId, Code, Feature};

impl Mutations<'_> {
    pub(super) fn manage_snapshots(
        &mut self,
        path: &[u8],
        change: &SnapshotChange,
        sender: Option<ClientId>,
        now: i64,
    ) -> Answer<MasterReply> {
        let directory = self.namespace.tree().directory_at(path)?;
        require_at(self.namespace.tree().is_live(directory), Code::NotFound, path)?;
        let find = |name: &[u8]| or_not_found(self.history.snapshots().find(directory, name), name);

        match change {
            SnapshotChange::Hold { snapshot, hold, ms } => {
                let number = find(snapshot)?;
                self.history.retention_mut().hold(number, hold, *ms, now)?
            }
            SnapshotChange::Release { snapshot, hold } => {
                let number = find(snapshot)?;
                self.history.retention_mut().release(number, hold)?;
            }
            SnapshotChange::DeleteByForce { snapshot } => {
                let number = find(snapshot)?;
                self.snapshot_ops().remove_snapshot(number);
            }
            SnapshotChange::Schedule(schedule) => {
                self.history.retention_mut().set_schedule(directory, schedule)?
            }
            SnapshotChange::Mirrors { state, adoption, event: _ } => {
                let state = self.trees().next_mirror_state(directory, state, now)?;
                adoption
                    .iter()
                    .try_for_each(|adoption| self.snapshot_ops().adopt_snapshot(directory, adoption))?;
                self.history.retention_mut().set_mirrors(directory, state);
            }
            SnapshotChange::Inherit { from, is_filled } => {
                self.trees().may_inherit_settings(sender, directory, *from)?;
                self.namespace.inherit_settings(
                    self.step,
                    self.storage,
                    self.history,
                    directory,
                    *from,
                    *is_filled,
                )?
            }
            SnapshotChange::InheritStamp { file, from } => {
                require_rules(self.step.rules, Feature::FaithfulRestores, "the policy of an original")?;
                self.namespace.inherit_stamp(self.storage, self.history, *file, *from)?
            }
            SnapshotChange::InheritHome { file, from } => {
                require_rules(self.step.rules, Feature::FaithfulRestores, "the home of an original")?;
                let tree = self.namespace.tree();
                require_at(tree.parents(*file).contains(&directory), Code::NotFound, path)?;
                match from {
                    Some(from) => self.namespace.inherit_home(self.history, *file, directory, *from)?,
                    None if tree.file(*file).is_some() => {
                        let asked = tree.policy_of(directory).replication;
                        self.chunk_ops().raise_replication(*file, asked);
                    }
                    None => {}
                }
            }
        }
        Ok(MasterReply::Done)
    }
}
