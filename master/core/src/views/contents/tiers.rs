//! Cold policies, which give the files below a directory another label when their data has not changed for
//! some time. That only changes what the planner aims at; it moves the data.

use crate::tree::Tree;
use crate::{Answer, Chunk, Metadata, require_rules};
use common::wire::client_master::MasterReply;
use common::wire::space::{ColdPolicy, TierReport};
use common::{ChunkHandle, Feature};

impl Metadata {
    pub(crate) fn set_cold_policy(
        &mut self,
        path: &[u8],
        policy: Option<&ColdPolicy>,
    ) -> Answer<MasterReply> {
        require_rules(self.rules, Feature::Tiers, "a label for cold files")?;
        let directory = self.tree.directory_at(path)?;
        match policy {
            Some(policy) => {
                self.stores.check_label(&policy.label)?;
                self.cold_policies.insert(directory, policy.clone())
            }
            None => self.cold_policies.remove(&directory),
        };
        Ok(MasterReply::Done)
    }

    pub(crate) fn tier_report(&self, path: &[u8]) -> Answer<TierReport> {
        let asked = self.asked_of(&self.tree, self.tree.resolve(path)?);
        let cold = asked.and_then(|asked| asked.cold_setting()).cloned();
        let labels = self.stores.tables().labels.iter().map(|(id, label)| (*id, label.clone())).collect();
        Ok(TierReport { cold_policy: cold, labels })
    }

    /// Whether some policy depends on how old the data of files is.
    pub(crate) fn has_age_policies(&self) -> bool {
        self.rules.has(Feature::Tiers) && !(self.cold_policies.is_empty() && self.erasure_policies.is_empty())
    }

    /// The tree that contains a chunk's file: the live tree, or that of the snapshot that keeps the chunk.
    pub(crate) fn tree_of_chunk(&self, handle: ChunkHandle, chunk: &Chunk) -> Option<&Tree> {
        if self.tree.inodes().contains_key(&chunk.file) {
            Some(&self.tree)
        } else {
            Some(&self.snapshots.get(&self.snapshots.snapshot_keeping(handle)?)?.tree)
        }
    }

    /// The label within which a chunk belongs at this time of the wall clock.
    pub(crate) fn wanted_label(&self, handle: ChunkHandle, chunk: &Chunk, wall_ns: i64) -> &str {
        self.cold_label(handle, chunk, wall_ns).unwrap_or_else(|| self.label_of(handle, chunk))
    }

    /// The cold label, if the chunk belongs there. A chunk that has reached it stays there when its file
    /// changes again: otherwise one appended line would bring a whole archive back.
    pub(crate) fn cold_label(&self, handle: ChunkHandle, chunk: &Chunk, wall_ns: i64) -> Option<&str> {
        if self.cold_policies.is_empty() {
            return None;
        }
        let tree = self.tree_of_chunk(handle, chunk)?;
        let is_within = |label: &str| {
            self.chunks.holders(chunk).stores().iter().all(|id| self.stores.is_in_label(*id, label))
        };
        let is_cold = |policy: &ColdPolicy| {
            let age_ns = |changed_ns| i128::from(wall_ns) - i128::from(changed_ns);
            tree.data_time_ns(chunk.file)
                .is_some_and(|ns| age_ns(ns) >= i128::from(policy.unchanged_ms) * 1_000_000)
        };
        let cold = match self.asked_of(tree, chunk.file) {
            Some(asked) => asked.cold().filter(|policy| is_cold(policy) || is_within(&policy.label)),
            // A deleted file has no directory. It must not return to the fast stores for its time in the
            // trash.
            None if is_within(self.label_of(handle, chunk)) => None,
            None => self
                .cold_policies
                .values()
                .find(|policy| !policy.label.is_empty() && is_within(&policy.label)),
        };
        cold.map(|policy| policy.label.as_str())
    }

    /// Panics if a policy or a time belongs to an inode that is gone.
    pub(crate) fn check_tiers(&self) {
        assert!(self.cold_policies.keys().all(|directory| self.tree.inodes().contains_key(directory)));
        assert!(self.tree.data_times().iter().all(|(file, _)| self.tree.file(file).is_some()));
    }
}
