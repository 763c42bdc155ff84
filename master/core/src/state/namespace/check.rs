//! The invariants of `Namespace`, for tests and the simulator.

use super::Namespace;
use crate::tree::names::Dentry;
use crate::{Access, Body, Step};
use common::FileId;
use std::collections::BTreeMap;

impl Namespace {
    /// Panics if an invariant does not hold.
    pub(crate) fn check(&self, step: Step, access: &Access) {
        self.check_tree();
        self.tree.check_indexes();
        self.client_roots().check(access);
        self.ledger.check(step, &self.tree, &self.unnamed, &self.trash);
        self.check_settings();
        self.trash.check(&self.tree, step.rules);
    }

    fn check_tree(&self) {
        let mut names: BTreeMap<FileId, u32> = BTreeMap::new();
        for Dentry { directory, name, child } in self.tree.dentries().iter() {
            let name = name.escape_ascii();
            assert!(self.tree.inodes().contains_key(&child), "{name} names a missing inode");
            assert!(self.tree.is_directory(directory));
            *names.entry(child).or_default() += 1;
            assert!(
                self.tree.parents(child).contains(&directory),
                "{name}: its directory is missing in the inode"
            );
        }

        for (id, inode) in self.tree.inodes().iter() {
            match &inode.body {
                Body::Directory { entries, directories } => {
                    // An inode with several names counts in one directory, once.
                    let mut children: Vec<FileId> = self.tree.entries(id).map(|(child, _)| child).collect();
                    assert_eq!(*entries, children.len() as u64, "{id} counts its entries wrongly");
                    let dirs = children.iter().filter(|child| self.tree.is_directory(**child)).count();
                    assert_eq!(*directories, dirs as u64, "{id} counts its directories wrongly");

                    common::cold::sort(&mut children);
                    children.dedup();
                    let sum = children
                        .into_iter()
                        .filter(|child| self.tree.inodes()[child].parent == id)
                        .map(|child| self.tree.subtree_totals(child))
                        .fold((0, 0), |sum, w| (sum.0 + w.entries, sum.1 + w.bytes));
                    let totals = self.tree.totals_of(id);
                    assert_eq!((totals.entries, totals.bytes), sum, "{id}: wrong totals");
                }
                Body::File(file) => file.check(),
                Body::Symlink { .. } | Body::Special { .. } => {}
            }

            let named = names.get(&id).copied().unwrap_or(0);
            assert_eq!(self.tree.link_count(id), named, "{id}: wrong number of names");
        }
    }

    /// Panics if a policy or a time belongs to an inode that is gone.
    fn check_settings(&self) {
        assert!(self.erasure_policies.keys().all(|directory| self.tree.inodes().contains_key(directory)));
        assert!(self.cold_policies.keys().all(|directory| self.tree.inodes().contains_key(directory)));
        assert!(self.tree.data_times().iter().all(|(file, _)| self.tree.file(file).is_some()));
    }
}
