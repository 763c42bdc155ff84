//! Says which inodes lie within the root of a limited client. An inode that loses its last name stays within
//! the root in which it was.

use super::Namespace;
use crate::tree::Tree;
use crate::tree::inode::NO_PARENT;
use crate::{Access, Answer, require};
use common::{Code, FileId};
use imbl::OrdMap;

/// Says within which client roots an inode lies.
#[derive(Clone, Copy)]
pub(crate) struct ClientRoots<'a> {
    tree: &'a Tree,
    orphan_roots: &'a OrdMap<FileId, FileId>,
}

/// Records and forgets the client roots of inodes without a name.
pub(crate) struct ClientRootsMut<'a> {
    tree: &'a Tree,
    orphan_roots: &'a mut OrdMap<FileId, FileId>,
}

impl Namespace {
    pub(crate) fn client_roots(&self) -> ClientRoots<'_> {
        ClientRoots { tree: &self.tree, orphan_roots: &self.orphan_roots }
    }

    pub(crate) fn client_roots_mut(&mut self) -> ClientRootsMut<'_> {
        ClientRootsMut { tree: &self.tree, orphan_roots: &mut self.orphan_roots }
    }
}

impl<'a> ClientRoots<'a> {
    pub(crate) fn orphan_roots(self) -> &'a OrdMap<FileId, FileId> {
        self.orphan_roots
    }

    /// Refuses anything but a directory of the live tree.
    pub(crate) fn require_live_directory(self, root: FileId) -> Answer<()> {
        let is_directory = self.tree.inodes().contains_key(&root) && self.tree.is_directory(root);
        require(is_directory && self.tree.is_live(root), Code::NotADirectory, root)
    }

    pub(crate) fn is_live_within(self, root: FileId, inode: FileId) -> bool {
        if inode == root || root == FileId::ROOT {
            return true;
        }
        let mut above = self.tree.parents(inode);
        if above.is_empty() {
            above.extend(self.orphan_roots.get(&inode));
        }
        above.into_iter().any(|directory| self.is_directory_within(root, directory))
    }

    fn is_directory_within(self, root: FileId, directory: FileId) -> bool {
        // Without a removed tree on the way, one walk is enough.
        self.tree.encloses(root, directory) || self.enclosing_dirs(directory).any(|at| at == root)
    }

    /// A directory and its ancestors. Above the top of a deleted tree, the walk continues at the client root
    /// in which it was deleted (`orphan_roots`).
    pub(crate) fn enclosing_dirs(self, directory: FileId) -> impl Iterator<Item = FileId> {
        let home = move |at: &FileId| {
            self.orphan_roots.get(&self.tree.ancestors(*at).last().unwrap_or(*at)).copied()
        };
        // `orphan_roots` has no cycles, so its size bounds the number of steps.
        let starts = std::iter::successors(Some(directory), home).take(self.orphan_roots.len() + 1);
        starts.flat_map(move |at| self.tree.upwards(at))
    }

    pub(crate) fn check(self, access: &Access) {
        for (inode, home) in self.orphan_roots {
            assert_ne!(inode, home, "{inode} is its own home");
            let is_gone = !self.tree.inodes().contains_key(inode) && access.is_client_root(*inode);
            let is_nameless = self.tree.inodes().get(inode).is_some_and(|inode| inode.parent == NO_PARENT);
            assert!(is_gone || is_nameless, "{inode} has a home, and a name or no inode");
        }
    }

    /// The directories of limited clients that contain a path.
    pub(crate) fn above(self, access: &Access, path: Option<&[u8]>) -> Vec<FileId> {
        let found = path.and_then(|path| self.tree.resolve(path).ok());
        found
            .into_iter()
            .flat_map(|id| self.tree.upwards(id))
            .filter(|id| access.is_client_root(*id))
            .collect()
    }
}

impl ClientRootsMut<'_> {
    /// Records the nearest client root above `directory`, in which the inode has lost its last name. The
    /// directory itself may be purged while the file is still open.
    pub(crate) fn record_orphan_root(&mut self, access: &Access, inode: FileId, directory: FileId) {
        if !access.has_client_roots() {
            return;
        }
        let is_root = |dir: &FileId| access.is_client_root(*dir);
        let nearest = self.tree.upwards(directory).find(is_root);
        let top = || self.tree.ancestors(directory).last().unwrap_or(directory);
        let home = nearest.or_else(|| self.orphan_roots.get(&top()).copied());
        if let Some(home) = home {
            self.orphan_roots.insert(inode, home);
        }
    }

    /// Records that a new unnamed file belongs to the clients with this root.
    pub(crate) fn set_orphan_root(&mut self, inode: FileId, root: FileId) {
        self.orphan_roots.insert(inode, root);
    }

    /// Forgets the client root of a permanently deleted inode, unless the inode is a root itself: files that
    /// were deleted in it may still be open, and clients of higher directories reach them through its entry.
    pub(crate) fn forget_orphan_root(&mut self, access: &Access, inode: FileId) {
        if !access.is_client_root(inode) {
            self.orphan_roots.remove(&inode);
        }
    }

    /// Cleans up `orphan_roots` after a client with this root was removed.
    pub(crate) fn forget_client_root(&mut self, access: &Access, root: FileId) {
        if !access.has_client_roots() {
            *self.orphan_roots = OrdMap::new();
        } else if !self.tree.inodes().contains_key(&root) {
            self.forget_orphan_root(access, root);
        }
    }
}
