//! Policies for files that exist already. A cold policy gives the files below a directory another label when
//! their data has not changed for some time, and `Mutation::AdoptPolicy` gives files the present policy of
//! their directory. Both only change what the planner aims at; it moves the data.

use crate::chunks::table::Coding;
use crate::tree::Tree;
use crate::{Answer, Chunk, Metadata, require, require_rules};
use common::limits::MIN_REPLICAS;
use common::wire::client_master::{MasterReply, Policy};
use common::wire::space::{ADOPTED_CHUNKS_MAX, ADOPTING_FILES_MAX, ColdPolicy, TierReport};
use common::{ChunkHandle, Code, Feature, FileId};

/// A file with several names adopts the highest replication of at most this many of its directories.
const LINK_PARENTS_MAX: usize = 64;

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

    /// The policy of the nearest directory that has one.
    fn nearest_cold_policy(&self, tree: &Tree, inode: FileId) -> Option<&ColdPolicy> {
        tree.upwards(inode).find_map(|at| self.cold_policies.get(&at))
    }

    /// The cold policy in effect. An empty label switches it off.
    fn cold_policy(&self, tree: &Tree, inode: FileId) -> Option<&ColdPolicy> {
        self.nearest_cold_policy(tree, inode).filter(|policy| !policy.label.is_empty())
    }

    pub(crate) fn tier_report(&self, path: &[u8]) -> Answer<TierReport> {
        let source = self.tree.policy_source(self.rules, self.tree.resolve(path)?);
        let cold = self.nearest_cold_policy(&self.tree, source).cloned();
        let labels = self.stores.tables().labels.iter().map(|(id, label)| (*id, label.clone())).collect();
        Ok(TierReport { cold_policy: cold, labels })
    }

    /// Whether some policy depends on how old the data of files is.
    pub(crate) fn has_age_policies(&self) -> bool {
        self.rules.has(Feature::Tiers) && !(self.cold_policies.is_empty() && self.erasure_policies.is_empty())
    }

    /// The label that new files in a directory will have when they are cold.
    pub(crate) fn label_when_cold(&self, directory: FileId) -> String {
        let cold = self.cold_policy(&self.tree, directory).map(|policy| policy.label.clone());
        cold.or_else(|| self.tree.policy_of(directory).label).unwrap_or_default()
    }

    /// The tree that contains a chunk's file: the live tree, or that of the snapshot that keeps the chunk.
    pub(crate) fn tree_of_chunk(&self, handle: ChunkHandle, chunk: &Chunk) -> Option<&Tree> {
        if self.tree.inodes().contains_key(&chunk.file) {
            Some(&self.tree)
        } else {
            Some(&self.snapshots.get(&self.snapshots.snapshot_keeping(handle)?)?.tree)
        }
    }

    /// The label within which a chunk belongs at this time of the wall clock. A chunk that has reached the
    /// cold label stays there when its file changes again: otherwise one appended line would bring a whole
    /// archive back.
    pub(crate) fn wanted_label(&self, handle: ChunkHandle, chunk: &Chunk, wall_ns: i64) -> &str {
        let own = self.label_of(handle, chunk);
        let Some(tree) = self.tree_of_chunk(handle, chunk).filter(|_| !self.cold_policies.is_empty()) else {
            return own;
        };
        let is_within = |label: &str| {
            self.chunks.holders(chunk).stores().iter().all(|id| self.stores.is_in_label(*id, label))
        };
        let is_cold = |policy: &ColdPolicy| {
            let age_ns = |changed_ns| i128::from(wall_ns) - i128::from(changed_ns);
            tree.data_time_ns(chunk.file)
                .is_some_and(|ns| age_ns(ns) >= i128::from(policy.unchanged_ms) * 1_000_000)
        };
        let source = tree.policy_source(self.rules, chunk.file);
        let cold = match tree.is_live(source) {
            true => {
                self.cold_policy(tree, source).filter(|policy| is_cold(policy) || is_within(&policy.label))
            }
            // A deleted file has no directory. It must not return to the fast stores for its time in the
            // trash.
            false if is_within(own) => None,
            false => self
                .cold_policies
                .values()
                .find(|policy| !policy.label.is_empty() && is_within(&policy.label)),
        };
        cold.map_or(own, |policy| &policy.label)
    }

    /// Gives files, and their chunks from the index `first` on, the replication and label of their
    /// directories.
    pub(crate) fn adopt_policy(&mut self, files: &[FileId], first: u32) -> Answer<MasterReply> {
        require_rules(self.rules, Feature::Tiers, "a policy for existing files")?;
        let about = format_args!("at most {ADOPTING_FILES_MAX} files at a time");
        require(files.len() <= ADOPTING_FILES_MAX, Code::BadArgument, about)?;
        let mut unfinished = vec![];
        for id in files.iter().copied() {
            let source = self.tree.policy_source(self.rules, id);
            let Some(file) = self.tree.file(id).filter(|_| self.tree.is_live(source)) else { continue };
            let mut parts = file.parts().iter().skip(first as usize).map(|part| part.handle);
            let handles: Vec<ChunkHandle> = parts.by_ref().take(ADOPTED_CHUNKS_MAX as usize).collect();
            unfinished.extend(parts.next().map(|_| id));
            drop(parts);
            let Policy { mut replication, label, .. } = self.tree.policy_of(source);
            let own = self.file_policies[&self.tree.inodes()[&id].policy].clone();
            // Never lower the replication of a hard-linked file: the administrator may not know its other
            // names.
            if self.tree.link_count(id) > 1 {
                let directories = self.tree.parents(id).into_iter().take(LINK_PARENTS_MAX);
                let directories = directories.filter(|at| self.tree.is_live(*at)).chain([source]);
                replication =
                    directories.map(|at| self.tree.policy_of(at).replication).fold(own.replication, Ord::max);
            }
            let number = self.file_policies.intern(Policy { replication, label, ..own });
            if number != self.tree.inodes()[&id].policy {
                self.tree.set_file_policy(id, number);
            }
            for handle in handles.into_iter().filter(|handle| *handle != ChunkHandle::HOLE) {
                self.set_replication(handle, replication.expect("an effective policy is complete"));
            }
        }
        Ok(MasterReply::Unfinished(unfinished))
    }

    /// Changes a chunk's wanted number of replicas, but never reduces it to one: the survivor is unverified,
    /// and may be damaged. A coded chunk keeps its strips, and uses the number when it is converted back.
    fn set_replication(&mut self, handle: ChunkHandle, replicas: u8) {
        let chunk = self.chunks[&handle].clone();
        let before = self.chunks.coding(handle).map_or(chunk.replication, |coding| coding.replicas);
        let replicas = replicas.max(before.min(MIN_REPLICAS as u8));
        let chunk = Chunk { attained: chunk.attained.with_wanted(self.rules, before, replicas), ..chunk };
        match chunk.code().zip(self.chunks.coding(handle)) {
            Some((code, coding)) => {
                let stores = self.chunks.holders(&chunk).stores().to_vec();
                self.chunks.put_coded(handle, chunk, code, stores, Coding { replicas, ..coding });
            }
            None if chunk.replication != replicas => {
                self.chunks.put(handle, Chunk { replication: replicas, ..chunk });
                self.discard_old_copies(handle);
            }
            None => {}
        }
    }

    /// Panics if a policy or a time belongs to an inode that is gone.
    pub(crate) fn check_tiers(&self) {
        assert!(self.cold_policies.keys().all(|directory| self.tree.inodes().contains_key(directory)));
        assert!(self.tree.data_times().iter().all(|(file, _)| self.tree.file(file).is_some()));
    }
}
