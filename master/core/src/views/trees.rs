//! Reads the live tree and the snapshots together. The number of an inode says in which of them it is.

mod accounts;
mod inodes;
mod parents;
pub(crate) mod sizes;
mod snapshots;
mod trash;

use crate::tree::{Tree, refuse, route};
use crate::{Answer, ClientScope, History, Namespace, Step, require};
use common::wire::client_master::SNAPSHOT_DIR;
use common::wire::path::Route;
use common::{Code, FileId};

pub(crate) enum PathTarget {
    /// An inode of the live tree, or of a snapshot's.
    Inode(FileId),
    /// The list of a directory's snapshots.
    Snapshots(FileId),
}

/// Reads the live tree and the trees of snapshots as one space of inode numbers.
#[derive(Clone, Copy)]
pub struct Trees<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) history: &'s History,
    pub(crate) step: Step,
}

impl<'s> Trees<'s> {
    pub(crate) fn limit_inode(self, by: &ClientScope, inode: FileId) -> Answer<()> {
        require(self.is_within(by.root, inode), Code::NoSuchFileId, inode)
    }

    /// Whether an inode of the live tree or of a snapshot lies within a directory. In a snapshot, it must lie
    /// below the snapshot's own directory: only there the snapshot protects the contents of files.
    pub(crate) fn is_within(self, root: FileId, inode: FileId) -> bool {
        let roots = self.namespace.client_roots();
        match inode.snapshot_and_file() {
            (0, inode) => roots.is_live_within(root, inode),
            // The list of a directory's snapshots.
            (FileId::SNAPSHOT_MAX, directory) => roots.is_live_within(root, directory),
            (number, inode) => self.history.snapshots().get(&number).is_some_and(|snapshot| {
                roots.is_live_within(root, snapshot.head.root) && snapshot.contains(inode)
            }),
        }
    }

    pub fn xattrs(self, path: &[u8]) -> Answer<Vec<(Vec<u8>, Vec<u8>)>> {
        let PathTarget::Inode(id) = self.resolve_path(path)? else { return Ok(vec![]) };
        let (tree, inner) = self.tree_of(id).expect("just found");
        Ok(tree.extras().get(&inner).map_or(vec![], |e| e.xattrs.clone()))
    }

    /// Resolves a path. `DIRECTORY/.snapshot/NAME/...` leads into a snapshot.
    pub(crate) fn resolve_path(self, path: &[u8]) -> Answer<PathTarget> {
        let tree = self.namespace.tree();
        let Route { from, names } = route(path)?;
        let (number, from) = from.snapshot_and_file();
        let (root, names) = match number {
            FileId::SNAPSHOT_MAX => (tree.walk(from, &[], path)?, &names[..]),
            0 => match names.iter().position(|name| *name == SNAPSHOT_DIR) {
                None => return tree.walk(from, &names, path).map(PathTarget::Inode),
                Some(at) => (tree.walk(from, &names[..at], path)?, &names[at + 1..]),
            },
            _ => return self.resolve_in_snapshot(number, from, &names, path),
        };
        let Some((name, names)) = names.split_first() else { return Ok(PathTarget::Snapshots(root)) };
        let Some(number) = self.history.snapshots().find(root, name) else {
            return refuse(Code::NotFound, path);
        };
        self.resolve_in_snapshot(number, root, names, path)
    }

    fn resolve_in_snapshot(
        self,
        number: u64,
        from: FileId,
        names: &[&[u8]],
        path: &[u8],
    ) -> Answer<PathTarget> {
        let snapshot =
            self.history.snapshots().get(&number).map_or_else(|| refuse(Code::NoSuchFileId, path), Ok)?;
        let id = snapshot.tree.walk(from, names, path)?;
        Ok(PathTarget::Inode(id.in_snapshot(number)))
    }

    /// The tree that contains an inode, and the inode's id in it.
    pub(crate) fn tree_of(self, id: FileId) -> Option<(&'s Tree, FileId)> {
        match id.snapshot_and_file() {
            (0, id) => Some((self.namespace.tree(), id)),
            (number, id) => Some((&self.history.snapshots().get(&number)?.tree, id)),
        }
    }
}
