//! Finds chunks with flaws. Urgent flaws are found per replica set, of which there are far fewer than chunks.
//! Other flaws depend on each chunk's label and length, and need a slow walk over all chunks.

use super::{Flaw, Plan, Planner, Spread, flaws_of_set};
use crate::state::storage::chunks::index::ReplicaSetKey;
use crate::state::storage::placement::racks::copies_per_rack_max;
use common::ChunkHandle;
use std::cmp::Reverse;

/// Maximum number of crowded sets for which one search, or one count, looks for a store.
const PLANNED_SETS_MAX: usize = 128;

/// The position at which the search for urgent flaws continues: the flaw and the set of the last chunk that
/// was found, and that chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCursor(Option<((Flaw, ReplicaSetKey), ChunkHandle)>);

impl Planner<'_> {
    /// Up to `limit` chunks whose flaws cannot wait, the most urgent first. Also returns where to continue,
    /// which is `None` at the end. This examines all sets, and then only chunks that it returns.
    pub fn find_urgent_flaws(
        self,
        from: RepairCursor,
        limit: usize,
    ) -> (Vec<(Flaw, ChunkHandle)>, Option<RepairCursor>) {
        let index = self.state.storage().chunks().index();
        let (begun, after) = from.0.unzip();
        let due = index.counts().filter_map(|(of, _)| Some((self.flaw_of_set(of)?, of)));
        let mut due: Vec<(Flaw, ReplicaSetKey)> = due.filter(|due| Some(*due) >= begun).collect();
        due.sort_unstable();

        // Add the few chunks that are marked to be moved, since their replica sets may have no flaw.
        let marked = self
            .state
            .storage()
            .moving_chunks()
            .filter(|(handle, _)| self.state.storage().repair(*handle).is_none());
        let mut found: Vec<_> = marked.filter_map(|(handle, _)| Some((self.flaw(handle)?, handle))).collect();

        let mut planned = 0;
        for set @ (flaw, of) in due {
            if flaw == Flaw::Crowded {
                planned += 1;
                if planned > PLANNED_SETS_MAX {
                    return (found, Some(RepairCursor(Some((set, ChunkHandle::HOLE)))));
                }
                if !self.can_spread(of) {
                    continue;
                }
            }

            for handle in
                index.chunks_after(of, after.filter(|_| Some(set) == begun).unwrap_or(ChunkHandle::HOLE))
            {
                found.push((flaw, handle));
                if found.len() >= limit {
                    return (found, Some(RepairCursor(Some((set, handle)))));
                }
            }
        }
        (found, None)
    }

    fn flaw_of_set(self, of: ReplicaSetKey) -> Option<Flaw> {
        let flaw = flaws_of_set(self.state.storage().chunks().holders_of(of), self.stores).next();
        flaw.or_else(|| self.has_underused_rack(of).then_some(Flaw::Crowded))
    }

    /// Whether a replica set is crowded although an underused rack has space. This assumes the label of the
    /// set's first chunk; `walk_chunks` finds chunks with other labels.
    fn has_underused_rack(self, of: ReplicaSetKey) -> bool {
        let holders = self.state.storage().chunks().holders_of(of);
        let spread = Spread::of(holders, holders.stores().iter().map(|id| &self.stores[*id]));
        let in_rack = |rack| holders.stores().iter().filter(|id| self.stores[**id].rack == rack).count();
        let has_rack = |label| {
            self.stores.racks_with_space(label).any(|rack| in_rack(rack) < copies_per_rack_max(holders))
        };
        let can_improve = |label| spread.can_improve(|| has_rack(label));
        can_improve("")
            && self
                .first_chunk_of(of)
                .and_then(|first| self.for_chunk(first))
                .is_some_and(|case| can_improve(case.label))
    }

    pub(super) fn first_chunk_of(self, of: ReplicaSetKey) -> Option<ChunkHandle> {
        self.state.storage().chunks().index().chunks_after(of, ChunkHandle::HOLE).next()
    }

    /// Whether some store can take a replica or strip of the first chunk of a crowded set.
    fn can_spread(self, of: ReplicaSetKey) -> bool {
        self.first_chunk_of(of).is_some_and(|first| match self.plan(first, 0) {
            Plan::Step(flaw, _) => flaw == Flaw::Crowded,
            Plan::Blocked(flaw, reason) => flaw == Flaw::Crowded && reason.is_transient(),
            Plan::NoFlaw => false,
        })
    }

    /// The number of chunks with too many replicas or strips on one server or rack, although another has
    /// space. With many such sets, the first ones serve as a sample.
    pub fn crowded_chunks(self) -> u64 {
        let mut sets =
            self.state.storage().chunks().index().counts().filter(|(of, _)| self.has_underused_rack(*of));
        let planned = sets.by_ref().take(PLANNED_SETS_MAX).filter(|(of, _)| self.can_spread(*of));
        match planned.map(|(_, chunks)| chunks).sum::<u64>() {
            0 => 0,
            movable => movable + sets.map(|(_, chunks)| chunks).sum::<u64>(),
        }
    }

    /// Examines up to `limit` chunks after `after`, and returns up to `most` whose flaws `find_urgent_flaws`
    /// may miss. Also returns where to continue.
    pub fn walk_chunks(
        self,
        after: ChunkHandle,
        limit: usize,
        most: usize,
    ) -> (Vec<(Flaw, ChunkHandle)>, ChunkHandle) {
        let has_labels = !self.state.namespace().cold_policies().is_empty()
            || self
                .state
                .namespace()
                .file_policies()
                .values()
                .any(|policy| policy.label.as_ref().is_some_and(|label| !label.is_empty()));
        let is_uneven = self.stores.all().any(|(id, _)| self.stores.needs_rebalance(id, ""));
        // A store may have space for some chunks of a crowded set, but not for its first one.
        let is_crowded =
            || self.state.storage().chunks().index().counts().any(|(of, _)| self.has_underused_rack(of));
        let has_old_copies = !self.state.storage().removals().tables().old_copies.is_empty();
        let limit = if has_labels || is_uneven || has_old_copies || is_crowded() { limit } else { 0 };

        let mut found = vec![];
        let mut last = after;
        for (handle, chunk) in self.state.storage().chunks().after(after).take(limit) {
            if found.len() >= most {
                break;
            }
            last = handle;
            let Some(flaw) =
                self.flaw(handle).filter(|flaw| (Flaw::Crowded..Flaw::Unreadable).contains(flaw))
            else {
                continue;
            };

            // Prefer large chunks without forks: a move ends block sharing with forks, and takes a fraction
            // of a second however small the chunk is.
            let snapshots = self.state.history().snapshots();
            let shares_blocks =
                snapshots.origin_of(handle).is_some() || !snapshots.forks_of(handle).is_empty();
            found.push((flaw, shares_blocks, Reverse(chunk.length), handle));
        }

        found.sort_unstable();
        let next =
            if self.state.storage().chunks().after(last).next().is_some() { last } else { ChunkHandle::HOLE };
        (found.into_iter().map(|(flaw, .., handle)| (flaw, handle)).collect(), next)
    }
}
