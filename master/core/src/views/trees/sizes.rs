//! Administrative queries that scan whole directories. The leader runs them on a clone of the state, on
//! another thread.

use crate::{Answer, Metadata, page};
use common::FileId;
use common::limits::LIST_PAGE_MAX;
use common::wire::space::SizedEntry;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The largest entries of a directory, the largest first.
pub fn largest_entries(state: &Metadata, path: &[u8], limit: u32) -> Answer<Vec<SizedEntry>> {
    let mut largest = BinaryHeap::new();
    for (id, name) in state.tree.entries(state.tree.directory_at(path)?) {
        largest.push((Reverse(state.usage_of_inode(id).bytes), name, id));
        if largest.len() > limit.min(LIST_PAGE_MAX) as usize {
            largest.pop();
        }
    }
    let entry = |(_, name, id): (_, &[u8], FileId)| SizedEntry {
        name: name.into(),
        is_directory: state.tree.is_directory(id),
        usage: state.usage_of_inode(id),
    };
    Ok(largest.into_sorted_vec().into_iter().map(entry).collect())
}

/// The paths of these directories. Deleted directories are left out.
pub fn paths_of_directories(state: &Metadata, mut directories: Vec<FileId>) -> Vec<(FileId, Vec<u8>)> {
    directories.truncate(LIST_PAGE_MAX as usize);
    directories.retain(|id| state.tree.inodes().contains_key(id) && state.tree.is_directory(*id));
    page(state.tree.paths_of(&directories), directories.len(), |(_, path)| path.len())
}
