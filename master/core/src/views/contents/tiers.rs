//! Cold policies, which give the files below a directory another label when their data has not changed for
//! some time. That only changes what the planner aims at; it moves the data.

use super::Contents;
use crate::state::storage::placement::racks::spare_servers;
use crate::tree::Tree;
use crate::{Answer, Chunk};
use common::ChunkHandle;
use common::wire::erasure::{ErasurePolicy, ErasureReport};
use common::wire::space::{ColdPolicy, TierReport};

/// The erasure policy at a path, and the totals of coded chunks. The leader adds the chunks that wait for
/// conversion.
pub fn erasure_report(contents: Contents, path: &[u8]) -> Answer<ErasureReport> {
    let storage = contents.storage;
    let asked =
        contents.namespace.asked_of(contents.namespace.tree(), contents.namespace.tree().resolve(path)?);
    let policy = asked.and_then(|asked| asked.erasure());
    let spare = match asked.zip(policy) {
        Some((asked, ErasurePolicy::On { code, .. })) => {
            spare_servers(storage.stores(), code, &asked.label_when_cold()).unwrap_or(0)
        }
        _ => 0,
    };
    Ok(ErasureReport {
        policy,
        spare_servers: spare as u64,
        policies: contents.namespace.erasure_policies().len() as u64,
        coded: storage.chunks().coded_totals(),
        jobs: storage.jobs().len() as u64,
        waiting: None,
    })
}

impl<'s> Contents<'s> {
    pub(crate) fn tier_report(self, path: &[u8]) -> Answer<TierReport> {
        let asked = self.namespace.asked_of(self.namespace.tree(), self.namespace.tree().resolve(path)?);
        let cold = asked.and_then(|asked| asked.cold_setting()).cloned();
        let labels =
            self.storage.stores().tables().labels.iter().map(|(id, label)| (*id, label.clone())).collect();
        Ok(TierReport { cold_policy: cold, labels })
    }

    /// The tree that contains a chunk's file: the live tree, or that of the snapshot that keeps the chunk.
    pub(crate) fn tree_of_chunk(self, handle: ChunkHandle, chunk: &Chunk) -> Option<&'s Tree> {
        if self.namespace.tree().inodes().contains_key(&chunk.file) {
            Some(self.namespace.tree())
        } else {
            Some(&self.history.snapshots().get(&self.history.snapshots().snapshot_keeping(handle)?)?.tree)
        }
    }

    /// The label within which a chunk belongs at this time of the wall clock.
    pub(crate) fn wanted_label(self, handle: ChunkHandle, chunk: &Chunk, wall_ns: i64) -> &'s str {
        self.cold_label(handle, chunk, wall_ns).unwrap_or_else(|| self.label_of(handle, chunk))
    }

    /// The cold label, if the chunk belongs there. A chunk that has reached it stays there when its file
    /// changes again: otherwise one appended line would bring a whole archive back.
    pub(super) fn cold_label(self, handle: ChunkHandle, chunk: &Chunk, wall_ns: i64) -> Option<&'s str> {
        if self.namespace.cold_policies().is_empty() {
            return None;
        }

        let tree = self.tree_of_chunk(handle, chunk)?;
        let is_within = |label: &str| {
            self.storage
                .chunks()
                .holders(chunk)
                .stores()
                .iter()
                .all(|id| self.storage.stores().is_in_label(*id, label))
        };
        let is_cold = |policy: &ColdPolicy| {
            let age_ns = |changed_ns| i128::from(wall_ns) - i128::from(changed_ns);
            tree.data_time_ns(chunk.file)
                .is_some_and(|ns| age_ns(ns) >= i128::from(policy.unchanged_ms) * 1_000_000)
        };

        let cold = match self.namespace.asked_of(tree, chunk.file) {
            Some(asked) => asked.cold().filter(|policy| is_cold(policy) || is_within(&policy.label)),
            // A deleted file has no directory. It must not return to the fast stores for its time in the
            // trash.
            None if is_within(self.label_of(handle, chunk)) => None,
            None => self
                .namespace
                .cold_policies()
                .values()
                .find(|policy| !policy.label.is_empty() && is_within(&policy.label)),
        };
        cold.map(|policy| policy.label.as_str())
    }

    /// The label of the chunk's file. If only a snapshot still has the file, the label comes from there.
    pub(crate) fn label_of(self, handle: ChunkHandle, chunk: &Chunk) -> &'s str {
        let tree = self.tree_of_chunk(handle, chunk).filter(|tree| tree.file(chunk.file).is_some());
        tree.and_then(|tree| self.namespace.stamp_of(tree, chunk.file).label.as_deref()).unwrap_or("")
    }
}
