//! Finds data to delete early when stores are nearly full ("crowded"): first abandoned puts, then the oldest
//! trash. Only data that frees space on a crowded store is chosen, as `freed` counts it. While other servers have space,
//! the trash only gives up its replicas on that store (`stores::pressure`).
//!
//! No index leads from a store to the trash, so the leader scans the trash in bounded rounds.

use super::Contents;
use super::freed::{SearchRound, TrashWalk};
use crate::state::namespace::ledger::reclaim::RECLAIMED_ITEMS_MAX;
use crate::state::namespace::trash::{Trash, TrashKey};
use crate::state::storage::stores::pressure::Pressure;
use crate::{Command, Reclaim};
use common::{FileId, StoreId};
use std::collections::BTreeSet;
use std::ops::Bound;

/// A search that has reached the end of a long trash restarts after this time, because chunks move and
/// snapshots are deleted.
const SEARCH_RESTART_NS: u64 = 60_000_000_000;

#[derive(Clone, Debug, Default)]
pub struct ReclaimSearch {
    /// The cursor: trash entries up to this one free no space on crowded stores. It only advances when a
    /// round runs out of steps, so a short trash is always searched from its beginning.
    cursor: Option<TrashKey>,
    /// The tree in which the last round has ended.
    walk: Option<TrashWalk>,
    /// The stores that have been crowded since the search began.
    crowded_stores: BTreeSet<(StoreId, Pressure)>,
    /// When the search first reached the end of the trash.
    ended_ns: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReclaimFinding {
    /// The puts and trash entries to delete now.
    pub reclaim: Option<Reclaim>,
    /// The commands by which other entries give up replicas.
    pub spared_replicas: Vec<Command>,
    /// Nothing that went into the trash up to this log time can free space on the crowded stores.
    pub exhausted_until_ns: u64,
}

impl ReclaimSearch {
    /// Continues the search. `claimed_ns` is from `report_cutoff_ns`. Stores have to report their use again
    /// before the next round.
    pub fn run_round(&mut self, contents: Contents, claimed_ns: u64) -> ReclaimFinding {
        let mut round = SearchRound::new(contents);
        if round.frees_enough() {
            return ReclaimFinding::default();
        }

        let is_old = self.ended_ns.is_some_and(|at| claimed_ns > at.saturating_add(SEARCH_RESTART_NS));
        if is_old {
            *self = ReclaimSearch::default();
        } else if round.crowded_stores().any(|store| !self.crowded_stores.contains(&store)) {
            *self = ReclaimSearch {
                crowded_stores: std::mem::take(&mut self.crowded_stores),
                ..ReclaimSearch::default()
            };
        }
        self.crowded_stores.extend(round.crowded_stores());

        round.count_trash_over_quota();
        let puts = contents
            .namespace
            .unnamed()
            .silent_puts(claimed_ns)
            .filter(|file| round.count_unnamed_file(*file));
        let mut reclaim =
            Reclaim { cutoff_ns: claimed_ns, puts: puts.take(RECLAIMED_ITEMS_MAX).collect(), trash: vec![] };

        round.refill_steps();
        let is_complete = self.search_trash(contents.namespace.trash(), &mut round, &mut reclaim);
        if is_complete {
            self.ended_ns.get_or_insert(claimed_ns);
        }

        let reclaim = Some(reclaim).filter(|reclaim| !reclaim.trash.is_empty() || !reclaim.puts.is_empty());
        let is_exhausted = is_complete && reclaim.is_none() && !round.has_spared_any();
        let exhausted_until_ns = if is_exhausted { contents.step.clock_ns } else { 0 };
        ReclaimFinding { reclaim, spared_replicas: round.into_spared_replicas(), exhausted_until_ns }
    }

    /// Adds trash entries to `reclaim`. Returns true if the search reached the end without finding an entry
    /// that could free space later.
    fn search_trash(&mut self, trash: &Trash, round: &mut SearchRound, reclaim: &mut Reclaim) -> bool {
        // Skip the entries with time 0, which are being deleted already.
        let mut passed = self.cursor.unwrap_or((0, FileId(u64::MAX)));
        let mut interrupted = self.walk.take();
        for (key, _) in trash.entries().range((Bound::Excluded(passed), Bound::Unbounded)) {
            if round.frees_enough() || round.has_spared_enough() || reclaim.trash.len() == RECLAIMED_ITEMS_MAX
            {
                return false;
            }

            let resumed = interrupted.take().filter(|walk| walk.entry() == *key);
            let is_resumed = resumed.is_some();
            let is_due = key.0 < reclaim.cutoff_ns;
            let (frees_space, rest) = round.search(*key, resumed, is_due);
            match (frees_space, is_due) {
                (true, true) => reclaim.trash.push(*key),
                (true, false) => return false,
                (false, true) if rest.is_none() => passed = *key,
                (false, _) => {}
            }

            if reclaim.trash.is_empty() && !round.has_spared_any() && (is_resumed || round.is_out_of_steps())
            {
                self.cursor = Some(passed);
                self.walk = rest.filter(|_| is_due);
            }
            if round.is_out_of_steps() {
                return false;
            }
        }
        true
    }
}
