//! Copies that fail their checksums, and replicas that differ from each other.

use super::findings::{Finding, problem, problem_of};
use super::{HealthCheck, LeaderView, PERSISTENT_AFTER_MS, name_of_store, sole_id_or};
use common::problem::ProblemCode;
use common::wire::health::{PROBLEM_ITEMS_MAX, Severity};
use common::{ChunkHandle, StoreId};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A store with this many corrupt copies within `CORRUPTION_WINDOW_MS` needs a new disk.
pub(super) const CORRUPT_COPIES_MAX: u64 = 3;

impl HealthCheck<'_> {
    pub(super) fn corruption_problem(&self, view: &LeaderView) -> Option<Finding> {
        let most = view.corrupt_counts.values().map(|(copies, _)| *copies).max()?;
        let (severity, remedy) = if most >= CORRUPT_COPIES_MAX {
            let bad = view.corrupt_counts.iter().filter(|(_, (copies, _))| *copies >= CORRUPT_COPIES_MAX);
            let store = sole_id_or(bad.map(|(id, _)| *id), "STORE");
            let remedy = format!(
                "A disk has damaged several chunks within a day. Cairn replaces the copies. Replace the disk: `cairn admin drain {store}` moves its data away first."
            );
            (Severity::Critical, remedy)
        } else {
            (
                Severity::Warning,
                "Nothing, unless CORRUPTION_STAYS is reported, too: Cairn replaces the damaged copies. Replace the disk if there are more.".into(),
            )
        };
        let mut stores: Vec<_> = view.corrupt_counts.iter().collect();
        common::cold::sort_by_key(&mut stores, |(_, (copies, _))| Reverse(*copies));
        let items = self.with_store_names(stores.into_iter().map(|(id, (_, ms))| (*id, *ms)));
        problem_of(ProblemCode::Corruption, severity, items, remedy)
    }

    /// Corrupt copies that are not replaced, because no other replica is live, or no store could take a new
    /// one.
    pub(super) fn lasting_corruption(&self, view: &LeaderView) -> Option<Finding> {
        let members =
            |handle| self.chunks.get(&handle).map_or(&[][..], |chunk| self.chunks.holders(chunk).replicas());
        // Only a few chunks are moved at a time. While any corrupt copy is being replaced, the rest are just
        // queued.
        let moves = &self.repairs.tables().moves;
        let is_replacing = view.still_corrupt.keys().any(|(store, handle)| moves.get(handle) == Some(store));
        let is_sound = |copy: (StoreId, ChunkHandle)| {
            self.stores.is_up(copy.0) && !view.still_corrupt.contains_key(&copy)
        };
        let can_be_copied = |handle| members(handle).iter().any(|m| is_sound((*m, handle)));
        let stays = |(store, handle): &(StoreId, ChunkHandle)| {
            members(*handle).contains(store) && !(is_replacing && can_be_copied(*handle))
                || handle.is_strip() && self.state.storage().uses_copy(*store, *handle)
        };

        let lasting =
            view.still_corrupt.iter().filter(|(copy, ms)| **ms >= PERSISTENT_AFTER_MS && stays(copy));
        let (copies, ages): (Vec<_>, Vec<u64>) = lasting.map(|(copy, ms)| (*copy, *ms)).unzip();

        let name = |(store, handle): &(StoreId, ChunkHandle)| {
            format!("{} on {}", self.name_of_file(*handle), name_of_store(self.stores, *store))
        };
        let items: Vec<String> = copies.iter().take(PROBLEM_ITEMS_MAX).map(name).collect();
        let remedy = "Cairn cannot replace these damaged copies. Start the servers that are down, or add one. Files with a single replica are damaged for good: restore them from a backup, and empty the trash with `cairn admin empty-trash`.";
        let ms = ages.into_iter().max()?;
        Some(problem(
            ProblemCode::CorruptionStays,
            Severity::Critical,
            copies.len() as u64,
            ms,
            items,
            remedy,
        ))
    }

    /// Replicas that match their checksums, but not each other. Only an audit can tell which of them is
    /// wrong.
    pub(super) fn different_replicas(&self, view: &LeaderView) -> Option<Finding> {
        let chunks = &view.different_replicas;
        let count = chunks.len() as u64;
        let ms = *chunks.values().max()?;
        let files: BTreeSet<String> =
            chunks.keys().take(PROBLEM_ITEMS_MAX).map(|handle| self.name_of_file(*handle)).collect();
        let remedy = "Replicas of these files have different data, so they are not coded, and a read may return either. Run `cairn admin audit PATH` for each; with `--repair` it replaces a replica that the majority disagrees with.";
        Some(problem(
            ProblemCode::ReplicasDiffer,
            Severity::Critical,
            count,
            ms,
            Vec::from_iter(files),
            remedy,
        ))
    }
}
