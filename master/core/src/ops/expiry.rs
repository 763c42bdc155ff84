//! Deletes what has expired, in bounded steps: trash, unnamed files, and the chunks of deleted snapshots.

use crate::ops::snapshots::SnapshotOps;
use crate::state::namespace::unnamed::UnnamedReason;
use crate::tree::inode::Body;
use crate::{Access, ExpiryCutoffs, History, Namespace, Step, Storage, Trees};
use common::{ChunkHandle, Feature, FileId};
use std::collections::{BTreeMap, BTreeSet};

/// Deletes files for good.
pub(crate) struct ExpiryOps<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a mut History,
    pub(crate) access: &'a Access,
    pub(crate) step: Step,
}

impl ExpiryOps<'_> {
    /// Deletes a file that has no name yet, at once.
    pub(crate) fn delete_unnamed(&mut self, file: FileId, now: i64) {
        self.namespace.unnamed_mut().remove(file);
        self.delete_trashed(0, file, now);
    }

    /// Deletes files that have no name in the live tree at once, with their entries in the trash and their
    /// names in deleted directories.
    /// Returns the paths of the trash entries that held them.
    pub(crate) fn purge(&mut self, files: &BTreeSet<FileId>, now: i64) -> Vec<Vec<u8>> {
        let tops: BTreeSet<FileId> =
            files.iter().flat_map(|file| [*file, self.namespace.tree().top_ancestor(*file)]).collect();
        let mut known = BTreeMap::new();
        let entries =
            self.namespace.trash().restorable((0, FileId(0))).filter(|((_, top), _)| tops.contains(top));
        let paths = entries.map(|(_, entry)| self.trees().trashed_path(None, entry, &mut known)).collect();

        let directories: BTreeSet<FileId> =
            files.iter().flat_map(|file| self.namespace.tree().parents(*file)).collect();
        for directory in directories {
            let entries = self.namespace.tree().entries(directory).filter(|(file, _)| files.contains(file));
            for name in entries.map(|(_, name)| name.to_vec()).collect::<Vec<_>>() {
                self.namespace.tree_mut().unlink(directory, &name, now);
            }
        }

        for &file in files {
            while let Some(at) = self.namespace.trash().last_trashed(file) {
                self.namespace.take_from_trash((at, file));
            }
            self.delete_unnamed(file, now);
        }
        paths
    }

    /// Deletes what is older than the given log times, at most `budget` inodes.
    pub(crate) fn expire(&mut self, before: &ExpiryCutoffs, budget: u32, now: i64) {
        self.snapshot_ops().sweep_snapshots(budget);
        self.storage.drop_deletions_of_lost_stores(budget);
        self.snapshot_ops().expire_clones(budget);
        for _ in 0..budget {
            let Some(file) = self.namespace.unnamed().expired(before) else { break };
            if self.namespace.unnamed_mut().remove(file) != Some(UnnamedReason::Trashed) {
                self.namespace.discard_unnamed(file);
            }
        }
        for _ in 0..budget {
            let Some((at, file)) = self.namespace.trash().expired(before, self.step.rules) else { break };
            self.delete_trashed(at, file, now);
        }
    }

    /// Deletes one inode of the trash. The entries of a directory are marked for deletion one by one first.
    fn delete_trashed(&mut self, at: u64, file: FileId, now: i64) {
        let Some(inode) = self.namespace.tree().inodes().get(&file).cloned() else {
            return self.namespace.take_from_trash((at, file));
        };
        if self.step.has(Feature::TrashKeepsNames)
            && self.namespace.trash().is_extra_link(self.namespace.tree(), (at, file))
        {
            return self.namespace.take_from_trash((at, file));
        }
        if self.namespace.unnamed().contains(file) {
            // A client has the file open, so its deletion waits until it is closed.
            self.namespace.take_from_trash((at, file));
            return self.namespace.unnamed_mut().put(file, self.step.clock_ns, UnnamedReason::Open);
        }

        if let Body::Directory { entries: 1.., .. } = inode.body {
            let (child, name) =
                self.namespace.tree().entries(file).next().expect("a directory that counts entries has one");
            let name = name.to_vec();
            // The entry may have another name elsewhere, and its change time must not go back. Earlier
            // versions set it to the modification time of the directory.
            let now = if !self.step.has(Feature::LimitedClients) { inode.mtime_ns } else { now };
            if !self.namespace.tree_mut().unlink(file, &name, now).1 {
                self.namespace.client_roots_mut().record_orphan_root(self.access, child, file);
                self.namespace.quotas_mut().charge(self.step, child, file);
                self.namespace.trash_mut().mark_for_deletion(child);
            }
            return;
        }

        if let Body::File(chunks) = &inode.body {
            for part in chunks.parts().iter().filter(|p| p.handle != ChunkHandle::HOLE) {
                self.snapshot_ops().release_chunk(part.handle);
            }
        }

        self.namespace.take_from_trash((at, file));
        self.namespace.tree_mut().remove_inode(file);
        self.namespace.forget_settings(file);
        self.history.retention_mut().forget_directory(file);
        self.namespace.client_roots_mut().forget_orphan_root(self.access, file);
    }

    fn trees(&self) -> Trees<'_> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }

    fn snapshot_ops(&mut self) -> SnapshotOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        SnapshotOps { namespace, storage, history, step: *step }
    }
}
