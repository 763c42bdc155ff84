//! The one owner of the question what deleting the trash would free. There are two answers, on purpose:
//!
//! - `SearchRound` counts chunk by chunk for each crowded store, and leaves out what a snapshot, another name
//!   or an open file keeps. It decides what is deleted, which must not happen in vain.
//! - `trash_may_free` and `trash_may_free_more` are upper bounds that read no chunk, because a request waits
//!   for them. They only decide whether a writer is refused at once.

use super::Contents;
use crate::ChunkStores;
use crate::state::namespace::trash::{Trash, TrashKey};
use crate::tree::Tree;
use crate::tree::names::Dentry;
use common::{FileId, StoreId};
use std::collections::BTreeMap;

/// One round looks at about this many inodes and chunks.
const ROUND_STEPS: usize = 50_000;
/// A chunk takes at least this much space, in bytes. The masters may not know the length of an open one.
const CHUNK_BYTES_MIN: u64 = 4096;
/// A trash with more entries than this is not added up for a request.
const SUMMED_TRASH_ENTRIES_MAX: usize = 10_000;

/// Whether the trash may hold at least this many bytes, which would be freed for a writer.
pub(crate) fn trash_may_free(trash: &Trash, tree: &Tree, bytes: u64) -> bool {
    let deleted = trash.files().take(SUMMED_TRASH_ENTRIES_MAX).filter(|id| tree.inodes().contains_key(id));
    trash.entries().len() > SUMMED_TRASH_ENTRIES_MAX
        || deleted.map(|id| tree.subtree_totals(id).bytes).sum::<u128>() >= bytes.into()
}

/// Whether any entry is being purged, or is newer than those that a search has found useless.
pub(crate) fn trash_may_free_more(trash: &Trash, useless_until_ns: u64) -> bool {
    trash.entries().get_min().is_some_and(|(key, _)| key.0 == 0)
        || trash.entries().get_max().is_some_and(|(key, _)| key.0 > useless_until_ns)
}

/// A search of a deleted file or tree that can be interrupted.
#[derive(Clone, Debug)]
pub(super) struct TrashWalk {
    entry: TrashKey,
    /// The directories that are still to be read, each from this name on.
    directories: Vec<(FileId, Vec<u8>)>,
}

impl TrashWalk {
    pub(super) fn entry(&self) -> TrashKey {
        self.entry
    }
}

/// Sets deleted files off against the excess of the crowded stores, in a bounded number of steps.
pub(super) struct SearchRound<'a> {
    contents: Contents<'a>,
    /// The bytes that each crowded store still has to free.
    excess_bytes: BTreeMap<StoreId, u64>,
    steps_left: usize,
}

impl<'a> SearchRound<'a> {
    pub(super) fn new(contents: Contents<'a>) -> SearchRound<'a> {
        SearchRound {
            contents,
            excess_bytes: contents.storage.stores().crowded().collect(),
            steps_left: ROUND_STEPS,
        }
    }

    /// The stores that would still be crowded without the files that have been counted.
    pub(super) fn crowded_stores(&self) -> impl Iterator<Item = StoreId> {
        self.excess_bytes.keys().copied()
    }

    pub(super) fn frees_enough(&self) -> bool {
        self.excess_bytes.is_empty()
    }

    pub(super) fn is_out_of_steps(&self) -> bool {
        self.steps_left == 0
    }

    pub(super) fn refill_steps(&mut self) {
        self.steps_left = ROUND_STEPS;
    }

    /// Subtracts the deleted data that exceeds the trash limits of quotas. That data is purged once open
    /// files are reported, and must not cost other tenants their trash meanwhile.
    pub(super) fn count_trash_over_quota(&mut self) {
        let contents = self.contents;
        let mut beyond = contents
            .namespace
            .trash()
            .quotas()
            .flat_map(|quota| contents.namespace.trash_over_quota(quota, u64::MAX));
        while let Some(entry) = beyond.next().filter(|_| self.steps_left > 0) {
            self.search(entry, None);
        }

        let is_charged = |file: &FileId| {
            contents.namespace.ledger().charge(*file).is_some()
                && contents.namespace.unnamed().can_be_named(*file)
        };
        let mut replaced = contents
            .namespace
            .unnamed()
            .unrenewed_orphans(contents.step.clock_ns)
            .take(ROUND_STEPS)
            .filter(is_charged);
        while let Some(file) = replaced.next().filter(|_| self.steps_left > 0) {
            self.count_freed_bytes(file);
        }
    }

    /// Counts the space that an entry of the trash would free. Returns whether there is any, and what is left
    /// to search if the round ends before.
    pub(super) fn search(
        &mut self,
        entry: TrashKey,
        resumed: Option<TrashWalk>,
    ) -> (bool, Option<TrashWalk>) {
        let tree = self.contents.namespace.tree();
        self.steps_left = self.steps_left.saturating_sub(1);
        if !tree.inodes().contains_key(&entry.1) || self.contents.namespace.is_extra_link(entry) {
            return (false, None);
        }
        if !tree.is_directory(entry.1) {
            return (self.count_deleted_file(entry.1), None);
        }

        let mut walk = resumed.unwrap_or_else(|| TrashWalk { entry, directories: vec![(entry.1, vec![])] });
        let mut frees_space = false;
        while let Some((directory, from)) = walk.directories.pop() {
            for Dentry { name, child, .. } in tree.dentries().in_directory(directory, &from) {
                if self.steps_left == 0 {
                    walk.directories.push((directory, name.to_vec()));
                    return (frees_space, Some(walk));
                }
                self.steps_left -= 1;
                if tree.is_directory(child) {
                    walk.directories.push((child, vec![]))
                } else {
                    frees_space |= self.count_deleted_file(child)
                }
            }
        }
        (frees_space, None)
    }

    /// Like `count_freed_bytes`, unless the file would stay: because it is open, or has a name that is not
    /// deleted.
    fn count_deleted_file(&mut self, file: FileId) -> bool {
        let tree = self.contents.namespace.tree();
        let unnamed = self.contents.namespace.unnamed();
        let names = tree.link_count(file);
        self.steps_left = self.steps_left.saturating_sub(names.saturating_sub(1) as usize);
        let has_live_name = names > 1 && tree.parents(file).into_iter().any(|at| tree.is_live(at));
        !unnamed.contains(file) && !has_live_name && self.count_freed_bytes(file)
    }

    /// Subtracts what the deletion of a file frees on crowded stores. Returns whether it frees anything
    /// there.
    pub(super) fn count_freed_bytes(&mut self, file: FileId) -> bool {
        let contents = self.contents;
        let parts = contents.namespace.tree().file(file).map_or(&[][..], |body| body.parts());
        self.steps_left = self.steps_left.saturating_sub(parts.len());

        let mut frees_space = false;
        for part in parts {
            let Some(chunk) = contents.storage.chunks().get(&part.handle) else { continue };
            let holders = contents.storage.chunks().holders(chunk);
            if !holders.stores().iter().any(|store| self.excess_bytes.contains_key(store))
                || contents.snapshot_needs(part.handle)
            {
                continue;
            }

            let bytes = match holders {
                ChunkStores::Replicas { .. } => chunk.length,
                ChunkStores::Strips { code, .. } => chunk.length / code.data() as u64,
            };
            for store in holders.stores() {
                let left =
                    self.excess_bytes.remove(store).unwrap_or(0).saturating_sub(bytes.max(CHUNK_BYTES_MIN));
                self.excess_bytes.extend((left > 0).then_some((*store, left)));
            }
            frees_space = true;
        }
        frees_space
    }
}
