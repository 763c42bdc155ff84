//! Finds inodes by number or name, in the live tree, in a snapshot or in `.snapshot`.

use super::Trees;
use crate::tree::inode::{Body, Inode, Origin};
use common::FileId;
use common::wire::client_master::SNAPSHOT_DIR;

impl<'s> Trees<'s> {
    /// An inode of the live tree or of a snapshot. For the list of a directory's snapshots, the directory.
    pub(crate) fn inode(self, id: FileId) -> Option<&'s Inode> {
        match id.snapshot_and_file() {
            (FileId::SNAPSHOT_MAX, directory) => self.namespace.tree().inodes().get(&directory),
            _ => self.tree_of(id).and_then(|(tree, inner)| tree.inodes().get(&inner)),
        }
    }

    /// The number of entries, if this is a directory.
    pub(crate) fn entry_count(self, id: FileId) -> Option<u64> {
        match self.inode(id)?.body {
            Body::Directory { entries, .. } => Some(entries),
            _ => None,
        }
    }

    pub(crate) fn is_file(self, id: FileId) -> bool {
        self.tree_of(id).is_some_and(|(tree, inner)| tree.file(inner).is_some())
    }

    /// Whether this is a directory that has a key itself.
    pub(crate) fn is_directory_key(self, id: FileId) -> bool {
        let Some((tree, inner)) = self.tree_of(id) else { return false };
        match tree.inodes()[&inner].origin() {
            Origin::DirectoryKey => true,
            Origin::Put => false,
            Origin::FileApi => self.entry_count(id) == Some(0),
        }
    }

    /// Panics if tags or origins contradict the inodes.
    pub(crate) fn check_objects(self) {
        let tree = self.namespace.tree();
        assert!(self.namespace.lifecycles().all().keys().all(|bucket| tree.is_directory(*bucket)));
        for (id, _) in tree.tags().iter() {
            let inode = tree.inodes().get(&id).unwrap_or_else(|| panic!("{id} is gone, and has a tag"));
            assert!(!inode.has_open_chunk, "{id} has a tag, and can grow without a report");
        }
        for (id, inode) in tree.inodes().iter() {
            match (inode.origin(), &inode.body) {
                (Origin::FileApi, _) | (_, Body::Directory { .. }) => {}
                (Origin::Put, Body::File(_)) => {
                    // `concat_parts` relies on this.
                    assert_eq!(tree.link_count(id), 1, "{id} has other names than a put gave it");
                    for snapshot in self.history.snapshots().values() {
                        let then = snapshot.tree.parents(id);
                        assert!(then.iter().all(|dir| *dir == inode.parent), "{id} was moved after its put");
                    }
                }
                (origin, _) => panic!("{id} cannot have the origin {origin:?}"),
            }
        }
    }

    /// `from` and the inodes to which these names lead, as far as they exist.
    pub(crate) fn inodes_along(self, from: FileId, names: &[&[u8]]) -> Vec<FileId> {
        let mut names = names.iter();
        let first = self.inode(from).map(|_| from);
        std::iter::successors(first, |at| self.lookup_child(*at, names.next()?)).collect()
    }

    /// The inode with this name in a directory, in the live tree or in a snapshot.
    pub(crate) fn lookup_child(self, directory: FileId, name: &[u8]) -> Option<FileId> {
        match directory.snapshot_and_file() {
            (0, _) if name == SNAPSHOT_DIR => {
                self.entry_count(directory).map(|_| directory.in_snapshot(FileId::SNAPSHOT_MAX))
            }
            (FileId::SNAPSHOT_MAX, root) => {
                Some(root.in_snapshot(self.history.snapshots().find(root, name)?))
            }
            (number, inner) => Some(self.tree_of(directory)?.0.child(inner, name)?.in_snapshot(number)),
        }
    }
}
