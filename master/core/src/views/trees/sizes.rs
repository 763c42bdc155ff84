//! The usage of directories and quotas. The queries that scan whole directories are for administrators, and
//! the leader runs them on a clone of the state, on another thread.

use super::{PathTarget, Trees};
use crate::tree::refuse;
use crate::tree::totals::Totals;
use crate::{Answer, ClientScope, page};
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{QuotaItem, Usage};
use common::wire::space::SizedEntry;
use common::{Code, FileId};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Bound;

/// The largest entries of a directory, the largest first.
pub fn largest_entries(trees: Trees, path: &[u8], limit: u32) -> Answer<Vec<SizedEntry>> {
    let mut largest = BinaryHeap::new();
    for (id, name) in trees.namespace.tree().entries(trees.namespace.tree().directory_at(path)?) {
        largest.push((Reverse(trees.usage_of_inode(id).bytes), name, id));
        if largest.len() > limit.min(LIST_PAGE_MAX) as usize {
            largest.pop();
        }
    }
    let entry = |(_, name, id): (_, &[u8], FileId)| SizedEntry {
        name: name.into(),
        is_directory: trees.namespace.tree().is_directory(id),
        usage: trees.usage_of_inode(id),
    };
    Ok(largest.into_sorted_vec().into_iter().map(entry).collect())
}

/// The paths of these directories. Deleted directories are left out.
pub fn paths_of_directories(trees: Trees, mut directories: Vec<FileId>) -> Vec<(FileId, Vec<u8>)> {
    directories.truncate(LIST_PAGE_MAX as usize);
    directories.retain(|id| {
        trees.namespace.tree().inodes().contains_key(id) && trees.namespace.tree().is_directory(*id)
    });
    page(trees.namespace.tree().paths_of(&directories), directories.len(), |(_, path)| path.len())
}

impl Trees<'_> {
    /// The totals of the inode at a path, and its quota.
    pub fn usage_of(self, path: &[u8]) -> Answer<Usage> {
        let PathTarget::Inode(id) = self.resolve_path(path)? else { return refuse(Code::ReadOnly, path) };
        Ok(self.usage_of_inode(id))
    }

    /// A page of the directories that have a quota, without deleted ones. A limited client gets only those
    /// within its root.
    pub(crate) fn quotas_for(self, by: Option<&ClientScope>, after: FileId, limit: usize) -> Vec<QuotaItem> {
        let rest = self
            .namespace
            .quotas()
            .limits()
            .range((Bound::Excluded(after), Bound::Unbounded))
            .map(|(id, _)| *id);
        let is_shown = |id: &FileId| {
            self.namespace.tree().is_live(*id) && by.is_none_or(|by| self.is_within(by.root, *id))
        };
        let directories: Vec<FileId> = rest.filter(is_shown).take(limit).collect();
        let item = |(directory, path)| QuotaItem { directory, path, usage: self.usage_of_inode(directory) };
        page(self.namespace.tree().paths_of(&directories).map(item), limit, |item| item.path.len())
    }

    /// The totals and the quota of an inode that exists, in the live tree or in a snapshot.
    fn usage_of_inode(self, id: FileId) -> Usage {
        let (tree, inner) = self.tree_of(id).expect("the caller found it");
        let Totals { entries, bytes } =
            if tree.is_directory(inner) { tree.totals_of(inner) } else { tree.subtree_totals(inner) };
        let quota = self.namespace.quotas().limits().get(&id).copied().unwrap_or_default();
        Usage { entries, bytes: bytes.try_into().unwrap_or(u64::MAX), quota }
    }
}
