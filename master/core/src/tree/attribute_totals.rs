//! The bytes of the extended attributes below each directory.

use super::Tree;
use super::inode::NO_PARENT;
use common::FileId;
use imbl::OrdMap;
use std::collections::BTreeMap;

/// The bytes of extended attributes below each directory that has any. Derived from the inodes, so not saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AttributeTotals(OrdMap<FileId, u64>);

impl AttributeTotals {
    /// Reads all extended attributes of a tree.
    pub fn of(tree: &Tree) -> AttributeTotals {
        let mut own: BTreeMap<FileId, u64> = BTreeMap::new();
        for (id, extra) in tree.extras.iter().filter(|(_, extra)| !extra.xattrs.is_empty()) {
            if let Some(directory) = tree.ancestors(id).next() {
                *own.entry(directory).or_default() += extra.xattr_bytes() as u64;
            }
        }
        let mut totals = OrdMap::new();
        for (directory, bytes) in own {
            // In a damaged Raft snapshot, the directories can form a cycle.
            for at in tree.upwards(directory).take(tree.inodes.len()) {
                *totals.entry(at).or_default() += bytes;
            }
        }
        AttributeTotals(totals)
    }
}

impl Tree {
    /// The bytes of the extended attributes below a directory.
    pub fn attribute_bytes_below(&self, directory: FileId) -> u64 {
        self.attribute_totals.0.get(&directory).copied().unwrap_or(0)
    }

    /// The bytes of the extended attributes of an inode, and of everything below it.
    pub fn attribute_bytes(&self, id: FileId) -> u64 {
        self.extras.get(&id).map_or(0, |extra| extra.xattr_bytes() as u64) + self.attribute_bytes_below(id)
    }

    /// Updates the sums of a directory, and of all directories above it.
    pub(super) fn update_attribute_totals(&mut self, directory: FileId, minus: u64, plus: u64) {
        if minus == plus || directory == NO_PARENT {
            return;
        }
        let all: Vec<FileId> = self.upwards(directory).collect();
        for id in &all {
            match (self.attribute_bytes_below(*id) + plus).checked_sub(minus).expect("attributes are counted")
            {
                0 => self.attribute_totals.0.remove(id),
                now => self.attribute_totals.0.insert(*id, now),
            };
        }
        self.note_resized_orphan(&all);
    }
}
