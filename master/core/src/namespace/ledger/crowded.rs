//! Finds data to delete early when stores are nearly full ("crowded"): first abandoned puts, then the oldest
//! trash. Only data that frees space on a crowded store is chosen.
//!
//! No index leads from a store to the trash, so the leader scans the trash in bounded rounds.

use super::reclaim::RECLAIMED_ITEMS_MAX;
use crate::namespace::trash::TrashKey;
use crate::tree::names::Dentry;
use crate::{ChunkStores, Metadata, Reclaim};
use common::{FileId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// One round looks at about this many inodes and chunks.
const ROUND_STEPS: usize = 50_000;
/// A search that has reached the end of a long trash restarts after this time, because chunks move and
/// snapshots are deleted.
const SEARCH_RESTART_NS: u64 = 60_000_000_000;
/// A chunk takes at least this much space, in bytes. The masters may not know the length of an open one.
const CHUNK_BYTES_MIN: u64 = 4096;

#[derive(Clone, Debug, Default)]
pub struct ReclaimSearch {
    /// The cursor: trash entries up to this one free no space on crowded stores. It only advances when a
    /// round runs out of steps, so a short trash is always searched from its beginning.
    cursor: Option<TrashKey>,
    /// The tree in which the last round has ended.
    walk: Option<TrashWalk>,
    /// The stores that have been crowded since the search began.
    crowded_stores: BTreeSet<StoreId>,
    /// When the search first reached the end of the trash.
    ended_ns: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReclaimFinding {
    /// The puts and trash entries to delete now.
    pub reclaim: Option<Reclaim>,
    /// Nothing that went into the trash up to this log time can free space on the crowded stores.
    pub exhausted_until_ns: u64,
}

/// A search of a deleted file or tree that can be interrupted.
#[derive(Clone, Debug)]
struct TrashWalk {
    entry: TrashKey,
    /// The directories that are still to be read, each from this name on.
    directories: Vec<(FileId, Vec<u8>)>,
}

struct SearchRound<'a> {
    state: &'a Metadata,
    /// The bytes that each crowded store still has to free.
    excess_bytes: BTreeMap<StoreId, u64>,
    steps_left: usize,
}

impl ReclaimSearch {
    /// Continues the search. `claimed_ns` is from `report_cutoff_ns`. Stores have to report their use again
    /// before the next round.
    pub fn run_round(&mut self, state: &Metadata, claimed_ns: u64) -> ReclaimFinding {
        let mut round =
            SearchRound { state, excess_bytes: state.stores.crowded().collect(), steps_left: ROUND_STEPS };
        if round.excess_bytes.is_empty() {
            return ReclaimFinding::default();
        }
        let is_old = self.ended_ns.is_some_and(|at| claimed_ns > at.saturating_add(SEARCH_RESTART_NS));
        if is_old {
            *self = ReclaimSearch::default();
        } else if round.excess_bytes.keys().any(|store| !self.crowded_stores.contains(store)) {
            *self = ReclaimSearch {
                crowded_stores: std::mem::take(&mut self.crowded_stores),
                ..ReclaimSearch::default()
            };
        }
        self.crowded_stores.extend(round.excess_bytes.keys());
        round.count_trash_over_quota();
        let puts = state.silent_puts(claimed_ns).filter(|file| round.count_freed_bytes(*file));
        let mut reclaim =
            Reclaim { cutoff_ns: claimed_ns, puts: puts.take(RECLAIMED_ITEMS_MAX).collect(), trash: vec![] };
        round.steps_left = ROUND_STEPS;
        let is_complete = self.search_trash(&mut round, &mut reclaim);
        if is_complete {
            self.ended_ns.get_or_insert(claimed_ns);
        }
        let reclaim = Some(reclaim).filter(|reclaim| !reclaim.trash.is_empty() || !reclaim.puts.is_empty());
        let useless_until_ns = if is_complete && reclaim.is_none() { state.clock_ns } else { 0 };
        ReclaimFinding { reclaim, exhausted_until_ns: useless_until_ns }
    }

    /// Adds trash entries to `reclaim`. Returns true if the search reached the end without finding an entry
    /// that could free space later.
    fn search_trash(&mut self, round: &mut SearchRound, reclaim: &mut Reclaim) -> bool {
        let state = round.state;
        // Skip the entries with time 0, which are being deleted already.
        let mut passed = self.cursor.unwrap_or((0, FileId(u64::MAX)));
        let mut interrupted = self.walk.take();
        for (key, _) in state.trash.entries().range((Bound::Excluded(passed), Bound::Unbounded)) {
            if round.excess_bytes.is_empty() || reclaim.trash.len() == RECLAIMED_ITEMS_MAX {
                return false;
            }
            let resumed = interrupted.take().filter(|walk| walk.entry == *key);
            let is_resumed = resumed.is_some();
            let is_due = key.0 < reclaim.cutoff_ns;
            let (frees_space, rest) = round.search(*key, resumed);
            match (frees_space, is_due) {
                (true, true) => reclaim.trash.push(*key),
                (true, false) => return false,
                (false, true) if rest.is_none() => passed = *key,
                (false, _) => {}
            }
            if reclaim.trash.is_empty() && (is_resumed || round.steps_left == 0) {
                (self.cursor, self.walk) = (Some(passed), rest.filter(|_| is_due));
            }
            if round.steps_left == 0 {
                return false;
            }
        }
        true
    }
}

impl SearchRound<'_> {
    /// Subtracts the deleted data that exceeds the trash limits of quotas. That data is purged once open
    /// files are reported, and must not cost other tenants their trash meanwhile.
    fn count_trash_over_quota(&mut self) {
        let state = self.state;
        let mut beyond = state.trash.quotas().flat_map(|quota| state.trash_over_quota(quota, u64::MAX));
        while let Some(entry) = beyond.next().filter(|_| self.steps_left > 0) {
            self.search(entry, None);
        }
        let is_charged =
            |file: &FileId| state.ledger.charge(*file).is_some() && state.unnamed.can_be_named(*file);
        let mut replaced =
            state.unnamed.unrenewed_orphans(state.clock_ns).take(ROUND_STEPS).filter(is_charged);
        while let Some(file) = replaced.next().filter(|_| self.steps_left > 0) {
            self.count_freed_bytes(file);
        }
    }

    /// Counts the space that an entry of the trash would free. Returns whether there is any, and what is left
    /// to search if the round ends before.
    fn search(&mut self, entry: TrashKey, resumed: Option<TrashWalk>) -> (bool, Option<TrashWalk>) {
        let tree = &self.state.tree;
        self.steps_left = self.steps_left.saturating_sub(1);
        if !tree.inodes().contains_key(&entry.1) || self.state.is_extra_link(entry) {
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
        let Metadata { tree, unnamed, .. } = self.state;
        let names = tree.link_count(file);
        self.steps_left = self.steps_left.saturating_sub(names.saturating_sub(1) as usize);
        let has_live_name = names > 1 && tree.parents(file).into_iter().any(|at| tree.is_live(at));
        !unnamed.contains(file) && !has_live_name && self.count_freed_bytes(file)
    }

    /// Subtracts what the deletion of a file frees on crowded stores. Returns whether it frees anything
    /// there.
    fn count_freed_bytes(&mut self, file: FileId) -> bool {
        let state = self.state;
        let parts = state.tree.file(file).map_or(&[][..], |body| body.parts());
        self.steps_left = self.steps_left.saturating_sub(parts.len());
        let mut frees_space = false;
        for part in parts {
            let Some(chunk) = state.chunks.get(&part.handle) else { continue };
            let holders = state.chunks.holders(chunk);
            if !holders.stores().iter().any(|store| self.excess_bytes.contains_key(store))
                || state.snapshot_needs(part.handle)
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
