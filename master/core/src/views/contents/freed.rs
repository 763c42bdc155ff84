//! The one owner of the question what deleting the trash would free. There are two answers, on purpose:
//!
//! - `SearchRound` counts chunk by chunk for each crowded store, and leaves out what a snapshot, another name
//!   or an open file keeps. It decides what is deleted, or gives up a replica, which must not happen in vain.
//! - `trash_may_free` and `trash_may_free_more` are upper bounds that read no chunk, because a request waits
//!   for them. They only decide whether a writer is refused at once.

use super::Contents;
use crate::state::namespace::trash::{Trash, TrashKey};
use crate::state::storage::stores::pressure::Pressure;
use crate::tree::Tree;
use crate::tree::names::Dentry;
use crate::{Chunk, ChunkStores, Command};
use common::limits::MIN_REPLICAS;
use common::wire::client_master::Policy;
use common::{ChunkHandle, FileId, StoreId};
use std::collections::BTreeMap;

/// One round looks at about this many inodes and chunks.
const ROUND_STEPS: usize = 50_000;
/// A chunk takes at least this much space, in bytes. The masters may not know the length of an open one.
const CHUNK_BYTES_MIN: u64 = 4096;
/// Maximum number of replicas that one round gives up. Each takes a log entry.
const SPARED_REPLICAS_MAX: usize = 1000;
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

impl Contents<'_> {
    /// The stores that need the space of deleted files.
    fn pressed_stores(self) -> BTreeMap<StoreId, Excess> {
        let stores = self.storage.stores();
        let full: Vec<(StoreId, u64)> = stores.beyond_trash_limit().collect();
        if full.is_empty() {
            return BTreeMap::new();
        }

        // Cold files stay where they are if their label is full.
        let cold = self.labels_in_use().into_values().map(|policy| (policy, Pressure::Replicas));
        let new = self.policies_for_new_files().into_iter().map(|policy| (policy, Pressure::NewChunks));
        let of_policy = |(policy, most): (Policy, Pressure)| {
            Some((stores.pressure_of(&policy)?.min(most), policy.label.unwrap_or_default()))
        };
        let labels: Vec<(Pressure, String)> = cold.chain(new).filter_map(of_policy).collect();
        let excess = |(id, bytes)| {
            let own =
                labels.iter().filter(|(_, label)| stores.is_in_label(id, label) && !stores.is_drained(id));
            let pressure = own.map(|(pressure, _)| *pressure).chain(stores.own_pressure(id)).max()?;
            Some((id, Excess { bytes, pressure }))
        };
        full.into_iter().filter_map(excess).collect()
    }

    /// Whether nothing but the trash keeps a chunk.
    pub(crate) fn is_only_in_trash(self, handle: ChunkHandle, chunk: &Chunk) -> bool {
        let top = self.namespace.tree().ancestors(chunk.file).last().unwrap_or(chunk.file);
        self.namespace.trash().last_trashed(top).is_some()
            && !self.outlives_trash(chunk.file)
            && self.part_of(handle).is_some()
            && !self.snapshot_needs(handle)
    }

    /// Whether a file of the trash is open, or has a name that is not deleted.
    fn outlives_trash(self, file: FileId) -> bool {
        let tree = self.namespace.tree();
        self.namespace.unnamed().contains(file)
            || tree.link_count(file) > 1 && tree.parents(file).into_iter().any(|at| tree.is_live(at))
    }

    /// Whether a chunk has enough sound replicas without the one on this store.
    fn can_spare_replica(self, handle: ChunkHandle, chunk: &Chunk, store: StoreId) -> bool {
        let is_sound = |id: &&StoreId| {
            **id != store
                && self.storage.store(**id).is_some_and(|other| other.session().is_some() && !other.suspected)
        };
        self.storage.chunks().holders(chunk).replicas().iter().filter(is_sound).count() >= MIN_REPLICAS
            // A replica that is marked to be replaced may be corrupt.
            && !self.storage.attempts().tables().moves.contains_key(&handle)
    }
}

/// What a store still has to free, and why.
#[derive(Clone, Copy, Debug)]
struct Excess {
    bytes: u64,
    pressure: Pressure,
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
    excess: BTreeMap<StoreId, Excess>,
    steps_left: usize,
    /// Whether the present entry may give up replicas.
    may_spare: bool,
    /// The commands by which deleted files give up replicas.
    spared: Vec<Command>,
}

impl<'a> SearchRound<'a> {
    pub(super) fn new(contents: Contents<'a>) -> SearchRound<'a> {
        SearchRound {
            contents,
            excess: contents.pressed_stores(),
            steps_left: ROUND_STEPS,
            may_spare: false,
            spared: vec![],
        }
    }

    /// The stores that would still be crowded without the files that have been counted.
    pub(super) fn crowded_stores(&self) -> impl Iterator<Item = (StoreId, Pressure)> {
        self.excess.iter().map(|(id, excess)| (*id, excess.pressure))
    }

    /// Counts an unnamed file if a store needs its space for new or growing chunks. Returns whether one does.
    pub(super) fn count_unnamed_file(&mut self, file: FileId) -> bool {
        self.is_in_the_way(file, |_, _, _| false) && self.count_freed_bytes(file)
    }

    pub(super) fn into_spared_replicas(self) -> Vec<Command> {
        self.spared
    }

    pub(super) fn frees_enough(&self) -> bool {
        self.excess.is_empty()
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
            .flat_map(|quota| contents.namespace.quotas().excess_trash(quota, u64::MAX));
        while let Some(entry) = beyond.next().filter(|_| self.steps_left > 0) {
            self.search(entry, None, false);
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
            self.count_unnamed_file(file);
        }
    }

    /// Counts the space that an entry of the trash would free. Returns whether it has to be purged, and what is left
    /// to search if the round ends before. It gives up replicas only if `may_spare` is set.
    pub(super) fn search(
        &mut self,
        entry: TrashKey,
        resumed: Option<TrashWalk>,
        may_spare: bool,
    ) -> (bool, Option<TrashWalk>) {
        self.may_spare = may_spare;
        let tree = self.contents.namespace.tree();
        let trash = self.contents.namespace.trash();
        self.steps_left = self.steps_left.saturating_sub(1);
        if !tree.inodes().contains_key(&entry.1) || trash.is_extra_link(tree, entry) {
            return (false, None);
        }
        if !tree.is_directory(entry.1) {
            return (self.count_deleted_file(entry.1), None);
        }

        let mut walk = resumed.unwrap_or_else(|| TrashWalk { entry, directories: vec![(entry.1, vec![])] });
        let mut frees_space = false;
        while let Some((directory, from)) = walk.directories.pop() {
            for Dentry { name, child, .. } in tree.dentries().in_directory(directory, &from) {
                if self.steps_left == 0 || self.has_spared_enough() {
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

    /// Lets a deleted file give up replicas, or counts all its bytes if that is not enough. Returns whether it has to
    /// be purged.
    fn count_deleted_file(&mut self, file: FileId) -> bool {
        let contents = self.contents;
        let names = contents.namespace.tree().link_count(file);
        self.steps_left = self.steps_left.saturating_sub(names.saturating_sub(1) as usize);
        if contents.outlives_trash(file) {
            return false;
        }
        if self.is_in_the_way(file, |handle, chunk, store| contents.can_spare_replica(handle, chunk, store)) {
            return self.count_freed_bytes(file);
        }

        for (handle, chunk, stores) in
            chunks_of(contents, file).filter(|_| self.may_spare).collect::<Vec<_>>()
        {
            let pressed = stores.iter().copied().filter(|store| self.excess.contains_key(store));
            let spare = pressed.filter(|store| contents.can_spare_replica(handle, chunk, *store));
            let fullest = spare.max_by_key(|store| self.excess[store].bytes);
            let Some(store) = fullest.filter(|_| !contents.snapshot_needs(handle)) else { continue };
            self.subtract(store, chunk.length);
            self.spared.push(Command::Condemn { handle, epoch: chunk.epoch, store });
            if self.spared.len() >= SPARED_REPLICAS_MAX {
                break;
            }
        }
        false
    }

    /// Whether the round has given up as many replicas as it may.
    pub(super) fn has_spared_enough(&self) -> bool {
        self.spared.len() >= SPARED_REPLICAS_MAX
    }

    pub(super) fn has_spared_any(&self) -> bool {
        !self.spared.is_empty()
    }

    /// Whether only the end of a file helps a store on which it has data.
    fn is_in_the_way(
        &mut self,
        file: FileId,
        can_spare: impl Fn(ChunkHandle, &Chunk, StoreId) -> bool,
    ) -> bool {
        let contents = self.contents;
        let parts = contents.namespace.tree().file(file).map_or(0, |body| body.parts().len());
        self.steps_left = self.steps_left.saturating_sub(parts);
        chunks_of(contents, file).any(|(handle, chunk, stores)| {
            let is_stuck = |store: &StoreId| match self.excess.get(store).map(|excess| excess.pressure) {
                Some(Pressure::NewChunks) => true,
                Some(Pressure::Growth) => !can_spare(handle, chunk, *store),
                Some(Pressure::Replicas) | None => false,
            };
            stores.iter().any(is_stuck) && !contents.snapshot_needs(handle)
        })
    }

    /// Subtracts what the deletion of a file frees on crowded stores. Returns whether it frees anything
    /// there.
    fn count_freed_bytes(&mut self, file: FileId) -> bool {
        let contents = self.contents;
        let mut frees_space = false;
        for (handle, chunk, stores) in chunks_of(contents, file) {
            if !stores.iter().any(|store| self.excess.contains_key(store)) || contents.snapshot_needs(handle)
            {
                continue;
            }
            let bytes = match contents.storage.chunks().holders(chunk) {
                ChunkStores::Replicas { .. } => chunk.length,
                ChunkStores::Strips { code, .. } => chunk.length / code.data() as u64,
            };
            stores.iter().for_each(|store| self.subtract(*store, bytes));
            frees_space = true;
        }
        frees_space
    }

    fn subtract(&mut self, store: StoreId, bytes: u64) {
        let Some(excess) = self.excess.remove(&store) else { return };
        let bytes = excess.bytes.saturating_sub(bytes.max(CHUNK_BYTES_MIN));
        self.excess.extend((bytes > 0).then_some((store, Excess { bytes, ..excess })));
    }
}

/// The chunks of a file, each with its stores.
fn chunks_of(
    contents: Contents<'_>,
    file: FileId,
) -> impl Iterator<Item = (ChunkHandle, &Chunk, &[StoreId])> {
    let chunks = contents.storage.chunks();
    let parts = contents.namespace.tree().file(file).map_or(&[][..], |body| body.parts());
    parts.iter().filter_map(move |part| {
        let chunk = chunks.get(&part.handle)?;
        Some((part.handle, chunk, chunks.holders(chunk).stores()))
    })
}
