//! Says which policy a file has, and which one it should have.
//!
//! | Question | Answer |
//! |---|---|
//! | What does a file have? | `stamp_of`: the policy with which it was created, or which it has adopted |
//! | What is asked of it? | `asked_of`: the settings of its home (`Tree::home`) |
//! | What do new contents get? | `stamp_for_put`: the policy of the directory in their path |

pub(crate) mod erasure;
mod settings;

use super::Namespace;
use crate::state::Step;
use crate::tree::Tree;
use crate::{Answer, ROOT};
use common::wire::client_master::Policy;
use common::wire::erasure::ErasurePolicy;
use common::wire::space::ColdPolicy;
use common::{Feature, FileId};

/// What a directory asks of its files. Each setting comes from the nearest directory that has it, and is
/// looked up only when it is needed.
#[derive(Clone, Copy)]
pub(crate) struct Asked<'a> {
    namespace: &'a Namespace,
    tree: &'a Tree,
    directory: FileId,
}

impl<'a> Asked<'a> {
    /// The replication, the label and the other settings for new files, with every field set.
    pub fn policy(self) -> Policy {
        self.tree.policy_of(self.directory)
    }

    pub fn erasure(self) -> Option<ErasurePolicy> {
        self.tree.upwards(self.directory).find_map(|at| self.namespace.erasure_policies.get(&at)).copied()
    }

    /// The cold policy as it was set, also one whose empty label switches it off.
    pub fn cold_setting(self) -> Option<&'a ColdPolicy> {
        self.tree.upwards(self.directory).find_map(|at| self.namespace.cold_policies.get(&at))
    }

    /// The cold policy in effect.
    pub fn cold(self) -> Option<&'a ColdPolicy> {
        self.cold_setting().filter(|policy| !policy.label.is_empty())
    }

    /// The label that new files will have when they are cold.
    pub fn label_when_cold(self) -> String {
        self.cold().map(|policy| policy.label.clone()).or_else(|| self.policy().label).unwrap_or_default()
    }
}

impl Namespace {
    /// The policy by which the chunks of a file are placed. `tree` may be a snapshot's.
    pub(crate) fn stamp_of(&self, tree: &Tree, file: FileId) -> &Policy {
        &self.file_policies[&tree.inodes()[&file].policy]
    }

    /// What is asked of a file, or of the files in a directory. Nothing is asked of an inode without a live
    /// name. `tree` may be a snapshot's.
    pub(crate) fn asked_of<'a>(&'a self, tree: &'a Tree, id: FileId) -> Option<Asked<'a>> {
        let directory =
            if tree.inodes().contains_key(&id) && tree.is_directory(id) { id } else { tree.home(id)? };
        tree.is_live(directory).then_some(Asked { namespace: self, tree, directory })
    }

    /// What a directory asks of its files, even if it is deleted: it can still get settings by its number.
    pub(crate) fn asked_by(&self, directory: FileId) -> Asked<'_> {
        Asked { namespace: self, tree: &self.tree, directory }
    }

    /// The policy that queries report for an inode: what is asked of it, or else what it has.
    pub(crate) fn shown_policy(&self, id: FileId) -> Policy {
        match self.asked_of(&self.tree, id) {
            Some(asked) => asked.policy(),
            None if self.tree.file(id).is_some() => self.stamp_of(&self.tree, id).clone(),
            None => self.tree.policy_of(ROOT),
        }
    }

    /// The stamp for new contents at a path, which need not exist.
    pub(crate) fn stamp_for_put(&self, step: Step, path: &[u8]) -> Answer<Policy> {
        let (above, last) = self.tree.existing_end(path)?;
        if !step.has(Feature::Homes) {
            return Ok(self.stamp_for_put_v14(step, last));
        }
        let policy = self.shown_policy(above.filter(|_| !self.tree.is_directory(last)).unwrap_or(last));
        if self.replication_floor(last).is_none() {
            return Ok(policy);
        }
        // One policy wins as a whole, since a label may have too few servers for another one's replication.
        let safer =
            |best: Policy, other: Policy| if other.replication > best.replication { other } else { best };
        Ok([self.shown_policy(last), self.stamp_of(&self.tree, last).clone()].into_iter().fold(policy, safer))
    }

    /// The least replication of new contents for a file with several names. Otherwise a put through a
    /// directory for scratch files would take replicas from the file's other directories.
    pub(crate) fn replication_floor(&self, id: FileId) -> Option<u8> {
        self.tree.file(id).filter(|_| self.tree.link_count(id) > 1)?;
        self.stamp_of(&self.tree, id).replication
    }

    pub(crate) fn set_stamp(&mut self, file: FileId, stamp: Policy) {
        let number = self.file_policies.intern(stamp);
        if number != self.tree.inodes()[&file].policy {
            self.tree.set_file_policy(file, number);
        }
    }
}
