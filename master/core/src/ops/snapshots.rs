//! Snapshots of directories. The tree of names is persistent: keeping a copy takes no time, and it never
//! changes. File contents are kept in two ways. A chunk that the live tree no longer needs stays as long as a
//! snapshot needs it. A chunk that is about to be written to is forked first: each of its replicas creates
//! another chunk that refers to the same blocks. (Copy-on-write by reference is the idea of GFS, section 3.4.
//! Here the new chunk belongs to the snapshot, so that the live file keeps its own.)
//!
//! Later snapshots have higher numbers. The fork of a chunk that was made for snapshot N has the contents for
//! all snapshots up to N that have no older fork.
//!
//! `History` has the tables. `forks` creates and deletes the chunks.

mod forks;

use crate::state::history::retention::SnapshotMarks;
use crate::state::history::snapshots::{Snapshot, SnapshotHead};
use crate::tree::{or_not_found, require_at};
use crate::{Answer, Contents, History, Namespace, Step, Storage, Trees};
use common::wire::client_master::MasterReply;
use common::wire::client_master::snapshots::{Adoption, Interval, UNCHECKED_SNAPSHOT, is_snapshot_of_mirror};
use common::wire::path::{inode_path, is_name};
use common::{Code, Feature, FileId};

fn require_snapshot_name(name: &[u8]) -> Answer<()> {
    require_at(is_name(name), Code::BadName, name)
}

/// Takes and deletes snapshots, and forks, keeps or deletes chunks for them.
pub(crate) struct SnapshotOps<'a> {
    pub(crate) namespace: &'a Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a mut History,
    pub(crate) step: Step,
}

impl SnapshotOps<'_> {
    pub(crate) fn take_snapshot(&mut self, path: &[u8], name: &[u8], now: i64) -> Answer<MasterReply> {
        require_snapshot_name(name)?;
        let root = self.namespace.tree().directory_at(path)?;
        require_at(self.namespace.tree().is_live(root), Code::NotFound, path)?;
        if is_snapshot_of_mirror(name) {
            self.trees().refuse_beside_rollback(root)?;
        }
        let next_chunk = self.storage.chunks().tables().next_chunk;
        let name = name.to_vec();
        let head = SnapshotHead { root, name, taken_ns: now, next_chunk, kept_chunks: 0, kept_bytes: 0 };
        let number =
            self.history.snapshots_mut().add(Snapshot { head, tree: self.namespace.tree().clone() })?;
        Ok(MasterReply::Snapshots(vec![self.trees().snapshot_info(number)]))
    }

    pub(crate) fn delete_snapshot(&mut self, path: &[u8], name: &[u8], now: i64) -> Answer<MasterReply> {
        let root = self.namespace.tree().resolve(path)?;
        let number = or_not_found(self.history.snapshots().find(root, name), name)?;
        self.history.refuse_if_held(root, number, now)?;
        self.remove_snapshot(number);
        Ok(MasterReply::Done)
    }

    /// Deletes a snapshot. The chunks that only it needed are deleted later, in bounded steps.
    pub(crate) fn remove_snapshot(&mut self, number: u64) {
        self.history.snapshots_mut().remove(number);
        self.history.retention_mut().forget_snapshot(number);
        if self.step.has(Feature::EndedClones) {
            // A pending clone from this snapshot is no longer protected from writes to its source. The state
            // does not record which clones these are, so cancel all; their clients copy the data instead.
            self.drop_clones();
        }
        if self.step.has(Feature::AbandonedForks) {
            // Abandon forks that no snapshot needs now. After a restart or failover, their primary would not
            // resume them before the next write.
            let forking = self.history.snapshots().tables().pending_forks.keys().copied();
            let unneeded = forking.filter(|handle| {
                self.history.snapshots().latest_needing(*handle, self.storage.chunks()).is_none()
            });
            for handle in unneeded.collect::<Vec<_>>() {
                self.history.snapshots_mut().abandon_fork(handle, self.storage.removals_mut());
            }
        }
    }

    pub(crate) fn adopt_snapshot(&mut self, directory: FileId, adoption: &Adoption) -> Answer<()> {
        let Adoption { name, identity, taken_ns, replaces } = adoption;
        require_snapshot_name(name)?;
        let number =
            or_not_found(self.history.snapshots().find(directory, UNCHECKED_SNAPSHOT), UNCHECKED_SNAPSHOT)?;
        let mut marks = SnapshotMarks::default();
        if let Some(old) = self.history.snapshots().find(directory, name) {
            require_at(*replaces && old != number, Code::Exists, name)?;
            marks = self.history.retention().marks().get(&old).cloned().unwrap_or_default();
            self.remove_snapshot(old);
        }
        self.history.snapshots_mut().rename(number, name, *taken_ns);
        self.history.retention_mut().set_marks(number, SnapshotMarks { identity: Some(*identity), ..marks });
        Ok(())
    }

    /// Takes a snapshot if it is still due. Then deletes the surplus ones of its interval that are not held.
    pub(crate) fn take_scheduled_snapshot(
        &mut self,
        directory: FileId,
        interval: Interval,
        name: &[u8],
        now: i64,
    ) {
        if !self.trees().is_snapshot_due(directory, interval, now)
            || self.take_snapshot(&inode_path(directory), name, now).is_err()
        {
            return;
        }
        let number = self.history.last_snapshot();
        self.history.retention_mut().on_scheduled(directory, number, interval, now);
        let kept = self.history.retention().plans()[&directory].schedule.0[interval as usize];
        let scheduled = self.history.retention().marks().iter().rev().filter(|(number, marks)| {
            marks.interval == Some(interval) && self.history.snapshots()[*number].head.root == directory
        });
        for number in scheduled.skip(kept.into()).map(|(number, _)| *number).collect::<Vec<_>>() {
            if self.history.retention().holds(directory, number, now).is_empty() {
                self.remove_snapshot(number);
            }
        }
    }

    fn trees(&self) -> Trees<'_> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }

    fn contents(&self) -> Contents<'_> {
        let Self { namespace, storage, history, step } = self;
        Contents { namespace, storage, history, step: *step }
    }
}
