//! The invariants of `Tree`, for tests and the simulator.

use super::Tree;
use super::inode::Body;
use super::names::Dentry;
use common::FileId;
use std::collections::BTreeMap;

impl Tree {
    /// Panics if the names, the inodes and the totals contradict each other.
    pub(crate) fn check(&self) {
        let mut names: BTreeMap<FileId, u32> = BTreeMap::new();
        for Dentry { directory, name, child } in self.dentries().iter() {
            let name = name.escape_ascii();
            assert!(self.inodes().contains_key(&child), "{name} names a missing inode");
            assert!(self.is_directory(directory));
            *names.entry(child).or_default() += 1;
            assert!(
                self.parents(child).contains(&directory),
                "{name}: its directory is missing in the inode"
            );
        }

        for (id, inode) in self.inodes().iter() {
            match &inode.body {
                Body::Directory { entries, directories } => {
                    // An inode with several names counts in one directory, once.
                    let mut children: Vec<FileId> = self.entries(id).map(|(child, _)| child).collect();
                    assert_eq!(*entries, children.len() as u64, "{id} counts its entries wrongly");
                    let dirs = children.iter().filter(|child| self.is_directory(**child)).count();
                    assert_eq!(*directories, dirs as u64, "{id} counts its directories wrongly");

                    common::cold::sort(&mut children);
                    children.dedup();
                    let sum = children
                        .into_iter()
                        .filter(|child| self.inodes()[child].parent == id)
                        .map(|child| self.subtree_totals(child))
                        .fold((0, 0), |sum, w| (sum.0 + w.entries, sum.1 + w.bytes));
                    let totals = self.totals_of(id);
                    assert_eq!((totals.entries, totals.bytes), sum, "{id}: wrong totals");
                }
                Body::File(file) => file.check(),
                Body::Symlink { .. } | Body::Special { .. } => {}
            }

            let named = names.get(&id).copied().unwrap_or(0);
            assert_eq!(self.link_count(id), named, "{id}: wrong number of names");
        }
    }
}
