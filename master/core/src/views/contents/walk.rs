//! One side of a comparison of two trees, and the walk through the parts of it that differ from the other.

use crate::tree::Tree;
use crate::tree::uploads::is_uploads;
use crate::{Answer, require};
use common::wire::client_master::differences::CHANGE_PATH_BYTES_MAX;
use common::wire::objects::UPLOADS;
use common::{Code, FileId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// The part of a tree below one directory, without unfinished uploads.
pub(super) struct Subtree {
    tree: Tree,
    /// `None` for `TreeVersion::Empty`.
    root: Option<FileId>,
    /// Earlier results of `contains`, for directories and for inodes with several names.
    known: RefCell<BTreeMap<FileId, bool>>,
}

impl Subtree {
    pub fn new(tree: Tree, root: Option<FileId>) -> Subtree {
        Subtree { tree, root, known: RefCell::new(root.map(|root| (root, true)).into_iter().collect()) }
    }

    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    pub fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    pub fn contains(&self, id: FileId) -> bool {
        if self.is_empty() || !self.tree.inodes().contains_key(&id) {
            return false;
        }
        if self.tree.is_directory(id) {
            return self.contains_directory(id);
        }
        if let Some(known) = self.known.borrow().get(&id) {
            return *known;
        }
        let parents = self.tree.parents(id);
        let is_inside = parents.iter().any(|parent| self.contains_directory(*parent));
        if parents.len() > 1 {
            self.known.borrow_mut().insert(id, is_inside);
        }
        is_inside
    }

    fn contains_directory(&self, id: FileId) -> bool {
        let mut known = self.known.borrow_mut();
        let mut passed = vec![];
        let mut is_inside = false;
        for at in self.tree.upwards(id) {
            if let Some(found) = known.get(&at) {
                is_inside = *found;
                break;
            }
            passed.push(at);
            if self.tree.child(self.tree.inodes()[&at].parent, UPLOADS.as_bytes()) == Some(at) {
                break;
            }
        }
        known.extend(passed.into_iter().map(|at| (at, is_inside)));
        is_inside
    }

    pub fn child(&self, directory: FileId, name: &[u8]) -> Option<FileId> {
        self.tree.child(directory, name).filter(|child| self.is_compared(*child, name))
    }

    fn is_compared(&self, child: FileId, name: &[u8]) -> bool {
        !is_uploads(name) || !self.tree.is_directory(child)
    }
}

/// A walk has reached a name, or is done with it and everything below it.
#[derive(Clone, Copy)]
pub(super) struct Visit {
    pub id: FileId,
    /// Whether the other side has the inode, too.
    pub is_shared: bool,
    /// Whether the other side has it under the same name in the same directory.
    pub has_same_name: bool,
    pub is_done: bool,
}

type Entries<'a> = Box<dyn Iterator<Item = (FileId, &'a [u8])> + 'a>;

/// The names of one side that a walk visits: those that were marked, and all in the directories that the
/// other side lacks.
pub(super) struct Walk<'a> {
    own: &'a Subtree,
    other: &'a Subtree,
    /// The marked names of each directory.
    names: BTreeMap<FileId, BTreeMap<&'a [u8], FileId>>,
    /// The marked inodes of each directory. Inodes do not know their names, so the directory is searched.
    inodes: BTreeMap<FileId, BTreeSet<FileId>>,
}

impl<'a> Walk<'a> {
    pub fn new(own: &'a Subtree, other: &'a Subtree) -> Walk<'a> {
        Walk { own, other, names: BTreeMap::new(), inodes: BTreeMap::new() }
    }

    /// Marks a name, if this side has it.
    pub fn mark_name(&mut self, directory: FileId, name: &'a [u8]) {
        if let Some(child) = self.own.child(directory, name) {
            self.names.entry(directory).or_default().insert(name, child);
            self.mark_inode(directory);
        }
    }

    /// Marks all names of an inode, and the directories above them.
    pub fn mark_inode(&mut self, id: FileId) {
        let mut unmarked = vec![id];
        while let Some(id) = unmarked.pop() {
            for parent in self.own.tree.parents(id) {
                if self.own.contains(parent) && self.inodes.entry(parent).or_default().insert(id) {
                    unmarked.push(parent);
                }
            }
        }
    }

    fn entries(&self, visit: Visit) -> Entries<'_> {
        let own = self.own;
        let names = self.names.get(&visit.id);
        let all = || own.tree.entries(visit.id);
        match self.inodes.get(&visit.id) {
            _ if !own.tree.is_directory(visit.id) => Box::new(std::iter::empty()),
            _ if !visit.is_shared => {
                Box::new(all().filter(move |(child, name)| own.is_compared(*child, name)))
            }
            Some(inodes) => Box::new(all().filter(move |(child, name)| {
                inodes.contains(child) || names.is_some_and(|names| names.contains_key(*name))
            })),
            None => Box::new(names.into_iter().flatten().map(|(name, child)| (*child, *name))),
        }
    }

    /// Visits each name twice, depth first and in byte order, and the top directory only at the end.
    pub fn run(&self, visit: &mut dyn FnMut(&[u8], Visit) -> Answer<()>) -> Answer<()> {
        let Some(root) = self.own.root else { return Ok(()) };
        let top = Visit { id: root, is_shared: !self.other.is_empty(), has_same_name: true, is_done: false };
        // Trees can be too deep for recursion.
        let mut stack = vec![(top, 0, self.entries(top))];
        let mut path = vec![];

        while let Some((parent, len, entries)) = stack.last_mut() {
            path.truncate(*len);
            let Some((id, name)) = entries.next() else {
                visit(&path, Visit { is_done: true, ..*parent })?;
                stack.pop();
                continue;
            };

            if !path.is_empty() {
                path.push(b'/');
            }
            path.extend_from_slice(name);
            let about = format_args!(
                "a path in @{} has more than 64 KiB; move or delete that directory (at the source of a mirror), and \
                 the snapshots that have it",
                parent.id
            );
            require(path.len() <= CHANGE_PATH_BYTES_MAX, Code::BadName, about)?;

            let has_same_name = parent.is_shared && self.other.child(parent.id, name) == Some(id);
            let next = Visit { id, is_shared: self.other.contains(id), has_same_name, is_done: false };
            visit(&path, next)?;
            stack.push((next, path.len(), self.entries(next)));
        }
        Ok(())
    }
}

/// Paths of a walk that are needed later. They share their directories, since each can have 64 KiB.
#[derive(Default)]
pub(super) struct KeptPaths {
    /// Each name with the path of its directory.
    names: Vec<(KeptPath, Box<[u8]>)>,
    /// The indexes of the names in the last path.
    last: Vec<usize>,
}

/// The index of a path's last name.
#[derive(Clone, Copy)]
pub(super) struct KeptPath(Option<usize>);

impl KeptPaths {
    pub fn keep(&mut self, path: &[u8]) -> KeptPath {
        let mut kept = KeptPath(None);
        for (depth, name) in path.split(|byte| *byte == b'/').enumerate() {
            if self.last.get(depth).is_none_or(|index| *self.names[*index].1 != *name) {
                self.last.truncate(depth);
                self.last.push(self.names.len());
                self.names.push((kept, name.into()));
            }
            kept = KeptPath(Some(self.last[depth]));
        }
        kept
    }

    pub fn get(&self, path: KeptPath) -> Vec<u8> {
        let upwards = std::iter::successors(path.0, |index| self.names[*index].0.0);
        let mut names = Vec::from_iter(upwards.map(|index| &*self.names[index].1));
        names.reverse();
        names.join(&b'/')
    }
}

#[cfg(test)]
mod tests {
    use super::KeptPaths;

    #[test]
    fn kept_paths_share_their_directories() {
        let mut kept = KeptPaths::default();
        let paths = ["a/b/1", "a/b/2", "a/b", "a/c/2", "b/c/2"].map(str::as_bytes);
        let all = paths.map(|path| kept.keep(path));
        assert_eq!(all.map(|path| kept.get(path)), paths);
        assert_eq!(kept.names.len(), 9);
    }
}
