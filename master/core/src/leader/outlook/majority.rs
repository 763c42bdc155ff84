//! The masters' part of an outlook: whether the others are a majority.

use super::{Doubt, Doubts};
use crate::Stores;
use crate::leader::health::{LeaderView, MasterView};
use common::Principal;
use std::collections::{BTreeMap, BTreeSet};

/// The voting masters, and why the cluster cannot rely on some of them.
pub struct Majority {
    voters: BTreeMap<u64, Option<Doubt>>,
    /// A full master ends when the state grows, so it does not count for changes that make it grow.
    full: BTreeSet<u64>,
}

impl Majority {
    /// `stores` has the stops that were promised.
    pub fn new(stores: &Stores, view: &LeaderView) -> Majority {
        let promised: BTreeSet<u64> = stores.maintained_masters(view.now_ns).map(|(id, _)| id).collect();
        let doubt_of = |id: &u64, master: &MasterView| {
            let all = [
                (master.silent_ms.is_some(), Doubt::Down),
                (promised.contains(id), Doubt::Maintenance),
                (master.behind_ms.is_some() || master.is_catching_up, Doubt::Behind),
                (master.diverged_ms.is_some(), Doubt::Diverged),
            ];
            all.into_iter().find_map(|(holds, doubt)| holds.then_some(doubt))
        };
        let full = view.masters.iter().filter(|(_, master)| master.disk_full_ms.is_some());
        Majority {
            voters: view.masters.iter().map(|(id, master)| (*id, doubt_of(id, master))).collect(),
            full: full.map(|(id, _)| *id).collect(),
        }
    }

    /// Whether the cluster goes on as now while these masters are down.
    pub fn holds_without(&self, absent: &[u64]) -> bool {
        self.holds(absent, self.voters.len())
    }

    /// Checks that the cluster goes on after a master has left the group, also if the promised stops take place.
    ///
    /// # Errors
    /// The reason why it would not.
    pub fn may_remove(&self, id: u64, force: bool) -> Result<(), String> {
        if !self.votes(id) {
            return Ok(());
        }
        let rest = self.voters.len() - 1;
        if rest == 0 {
            return Err(format!("master {id} is the only one that votes; add another one first"));
        }
        if force || self.holds(&[id], rest) {
            return Ok(());
        }
        let doubts = self.doubts_besides(&[id]);
        Err(format!(
            "only {} of {rest} voting masters would be live, which is no majority: {}. Follow `cairn admin health`, \
             or end the maintenance first, or add --force",
            rest - doubts.0.len(),
            doubts.sentences().join(", ")
        ))
    }

    /// If most masters are full already, their space does not count, so that each can be stopped and get a larger disk.
    fn holds(&self, absent: &[u64], voters: usize) -> bool {
        let reliable = || self.voters.iter().filter(|(_, doubt)| doubt.is_none()).map(|(id, _)| id);
        let can_grow = self.voters.len() - self.full.len() > self.voters.len() / 2;
        let counts = |id: &&u64| !(absent.contains(id) || can_grow && self.full.contains(id));
        reliable().filter(counts).count() > voters / 2
    }

    pub(super) fn votes(&self, id: u64) -> bool {
        self.voters.contains_key(&id)
    }

    pub(super) fn voters(&self) -> usize {
        self.voters.len()
    }

    pub(super) fn doubts_besides(&self, absent: &[u64]) -> Doubts {
        let others = self.voters.iter().filter(|(id, _)| !absent.contains(id));
        let doubt_of = |(id, doubt): (&u64, &Option<Doubt>)| {
            Some((Principal::Master(*id), (doubt.or(self.full.contains(id).then_some(Doubt::Full))?, None)))
        };
        Doubts(others.filter_map(doubt_of).collect())
    }
}
