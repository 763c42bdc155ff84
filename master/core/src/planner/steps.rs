//! Chooses the step that repairs one flaw of a chunk: which replica or strip to change, and what has to
//! happen first.

use super::targets::Purpose;
use super::{BlockReason, ChunkPlanner, Flaw, Step, forms};
use crate::ChunkStores;
use crate::state::storage::placement::replicas_apart_from_promised;
use crate::state::storage::stores::fullness::FillLimit;
use common::{Code, StoreId};
use std::cmp::Reverse;

impl ChunkPlanner<'_> {
    pub(super) fn step(self, flaw: Flaw, salt: u64) -> Result<Step, BlockReason> {
        let is_coded = matches!(self.holders, ChunkStores::Strips { .. });
        if self.state.storage().is_lost(self.handle) {
            return Err(BlockReason::Refused(Code::Lost));
        }
        if self.holders.redundancy(|id| self.stores[id].is_up) == 0 {
            return Err(if is_coded { BlockReason::FewStrips } else { BlockReason::NoReplica });
        }

        // An urgent repair of replicas cancels a running conversion. All other steps wait for the chunk's
        // job.
        let yields = is_coded || flaw >= Flaw::Crowded;
        if self.state.storage().repair(self.handle).is_some()
            || yields && self.state.storage().jobs().contains_key(&self.handle)
        {
            return Err(BlockReason::InProgress);
        }

        let is_drained = |id| self.stores[id].is_drained;
        match flaw {
            Flaw::Missing { .. } | Flaw::Unreadable if is_coded => self.repair_strips(salt),
            Flaw::Missing { .. } | Flaw::Unreadable => self.repair_replicas(salt),
            Flaw::Surplus => self.remove_surplus(),
            Flaw::Draining if is_coded => self.rebuild_strip(Purpose::Drain, is_drained, salt),
            Flaw::Draining => self.move_copy(Purpose::Drain, is_drained, salt),
            Flaw::Crowded => self.move_copy(Purpose::Spread, |_| true, salt),
            Flaw::WrongLabel => self.move_copy(Purpose::Label, |id| !self.is_in_label(id), salt),
            Flaw::Unbalanced => self.move_copy(Purpose::Balance, |id| self.needs_rebalance(id), salt),
            // The takeover in the new epoch would wait for a replica that is down.
            Flaw::Leftover if self.holders.replicas().iter().any(|id| !self.stores[*id].is_up) => {
                Err(BlockReason::ReplicaDown)
            }
            Flaw::Leftover => Ok(Step::DiscardOldCopies),
        }
    }

    /// Moves one of the replicas or strips that `may_leave` selects. All stores must be up, or the copy would
    /// stall.
    fn move_copy(
        self,
        purpose: Purpose,
        may_leave: impl Fn(StoreId) -> bool,
        salt: u64,
    ) -> Result<Step, BlockReason> {
        if !self.members().all(|id| self.stores[id].is_up) {
            return Err(BlockReason::ReplicaDown);
        }
        if purpose != Purpose::Drain && self.stores.is_rebuild_paused(self.handle) {
            return Err(BlockReason::RebuildFailed);
        }
        self.replace_copy(purpose, may_leave, salt)
    }

    /// Removes dead replicas first, then adds a new one. Waits for replicas that are down but not yet dead.
    fn repair_replicas(self, salt: u64) -> Result<Step, BlockReason> {
        let dead: Vec<StoreId> = self.members().filter(|id| self.stores[*id].is_dead).collect();
        if !dead.is_empty() {
            return match self.state.storage().may_remove_replicas(self.state.step(), self.handle, &dead) {
                Ok(()) => Ok(Step::Remove(dead)),
                Err(_) => self.repair_frozen(salt),
            };
        }

        if self.holders.stores().len() > self.holders.full_redundancy() {
            return self.remove_surplus();
        }
        if let Some(marked) = self.store_to_leave() {
            return self.move_copy(Purpose::Repair, |id| id == marked, salt);
        }

        if !self.members().all(|id| self.stores[id].is_up) {
            return Err(BlockReason::ReplicaDown);
        }
        // A store with an old copy has the least to copy, so wait for it if it may return soon.
        let may_return = |id: &StoreId| !self.stores[*id].is_up && !self.stores[*id].is_dead;
        if self.state.storage().removals().old_copies_of(self.handle).iter().any(may_return) {
            return Err(BlockReason::OldCopyDown);
        }
        self.add_replica(salt)
    }

    /// Repairs a chunk with too few live replicas to remove the dead ones: copies a live replica, which has
    /// every acknowledged write, to replace a dead one.
    fn repair_frozen(self, salt: u64) -> Result<Step, BlockReason> {
        if !self.state.storage().is_frozen(self.state.step(), self.chunk) {
            return Err(BlockReason::Refused(Code::Frozen));
        }
        if !self.stores[self.chunk.primary].is_up {
            return self
                .members()
                .find(|id| self.stores[*id].is_up)
                .map(Step::MakePrimary)
                .ok_or(BlockReason::NoReplica);
        }
        self.replace_copy(Purpose::Repair, |id| self.stores[id].is_dead, salt)
    }

    /// Removes the replica that the chunk needs least.
    fn remove_surplus(self) -> Result<Step, BlockReason> {
        let others = |gone: StoreId| self.members().filter(move |id| *id != gone);
        let leaves_enough = |gone: &StoreId| {
            others(*gone).filter(|id| self.stores[*id].is_up).count() >= self.holders.full_redundancy()
        };
        let need = |id: &StoreId| {
            let store = &self.stores[*id];
            let may_stay = [Some(*id) != self.store_to_leave(), store.is_up];
            let is_well_placed = [!store.is_suspected, !store.is_drained, self.is_in_label(*id)];
            let crowding = self.spread(others(*id)).crowding;
            let unpromised = others(*id).filter(|id| !self.stores[*id].is_promised).count();
            let lacking =
                replicas_apart_from_promised(self.holders.full_redundancy()).saturating_sub(unpromised);
            (
                may_stay,
                lacking,
                is_well_placed,
                crowding,
                !store.is_promised,
                *id == self.chunk.primary,
                Reverse(store.ppm_without(0)),
            )
        };
        let surplus = self.members().filter(leaves_enough).min_by_key(need);
        surplus.map(|id| Step::Remove(vec![id])).ok_or(BlockReason::ReplicaDown)
    }

    /// Rebuilds one missing strip. A rebuild reads the whole chunk, and a strip is valid again as soon as its
    /// store returns, so the planner waits longer for a strip than for a replica.
    fn repair_strips(self, salt: u64) -> Result<Step, BlockReason> {
        let can_spare_one = self.holders.redundancy(|id| self.stores[id].is_up) > 1;
        let is_missing =
            |id| if can_spare_one { self.stores[id].is_long_dead } else { self.stores[id].is_dead };
        match (self.members().any(is_missing), self.store_to_leave()) {
            (true, _) => self.rebuild_strip(Purpose::Repair, is_missing, salt),
            (false, Some(marked)) if !self.stores.is_rebuild_paused(self.handle) => {
                self.replace_copy(Purpose::Drain, |id| id == marked, salt)
            }
            (false, _) => Err(BlockReason::ReplicaDown),
        }
    }

    /// Builds one of the strips that must not stay where they are.
    fn rebuild_strip(
        self,
        purpose: Purpose,
        must_leave: impl Fn(StoreId) -> bool,
        salt: u64,
    ) -> Result<Step, BlockReason> {
        if self.stores.is_rebuild_paused(self.handle) {
            return Err(BlockReason::RebuildFailed);
        }
        // If no store can return with the damaged block, no strip can be rebuilt. Convert to replicas, which
        // can do without that block.
        if self.stores.is_damaged(self.handle)
            && self.members().all(|id| self.stores[id].is_up || self.stores[id].is_lost)
            && let Ok(stores) = forms::choose_replica_stores(self, FillLimit::Ordinary)
        {
            return Ok(Step::Decode(stores));
        }
        self.replace_copy(purpose, must_leave, salt)
    }
}
