//! Decides when the old copies of a chunk are deleted: replicas and strips that have left it, and copies that
//! never joined it. An old copy has two uses. A repair that builds on it has little to copy, and it may be
//! all that is left if the chunk's stores never return.
//!
//! A store deletes only copies from before the epoch that the instruction names, and a copy that never joined
//! may be of the present one. So old copies are deleted when an epoch begins, and the planner begins one for
//! those that become needless at other times (`Flaw::Leftover`).

use crate::state::Step;
use crate::state::storage::Storage;
use crate::{ChunkStores, CodingJob};
use common::limits::MIN_REPLICAS;
use common::{ChunkHandle, Feature, StoreId};

impl Storage {
    /// The old copies and strips for which a chunk has no use, each as store and handle. `moved_from` is the
    /// store whose replica has just been replaced.
    pub(crate) fn needless_copies(
        &self,
        step: Step,
        handle: ChunkHandle,
        moved_from: Option<StoreId>,
    ) -> Vec<(StoreId, ChunkHandle)> {
        let mut old = self.removals.old_copies_and_strips(handle);
        if old.is_empty() || matches!(self.jobs.get(&handle), Some(CodingJob::Settling { .. })) {
            return vec![];
        }
        // Spare the target of a running repair, which can have begun before the takeover that ends a job.
        let joining = self.repair(handle).map(|repair| (repair.target, handle));
        old.retain(|&(store, copy)| {
            Some((store, copy)) != joining && self.is_needless(step, store, copy, moved_from)
        });
        old
    }

    /// The old copies and strips on these stores that their chunks still have a use for. This reads all old copies.
    pub(crate) fn needed_old_copies(&self, step: Step, is_meant: impl Fn(StoreId) -> bool) -> u64 {
        let is_needed = |(copy, store): &&(ChunkHandle, StoreId)| {
            is_meant(*store)
                && self.chunks.get(&copy.chunk()).is_some()
                && self.repair(*copy).is_none_or(|repair| repair.target != *store)
                && !self.is_declared_lost(*store)
                && !self.is_lost(copy.chunk())
                && !self.is_needless(step, *store, *copy, None)
        };
        self.removals.tables().old_copies.keys().filter(is_needed).count() as u64
    }

    fn is_needless(
        &self,
        step: Step,
        store: StoreId,
        copy: ChunkHandle,
        moved_from: Option<StoreId>,
    ) -> bool {
        let chunk = &self.chunks[&copy.chunk()];
        let holders = self.chunks.holders(chunk);
        let is_up = |id| self.stores.is_up(id);
        let judges_each = step.has(Feature::NeedlessCopies);

        match holders {
            ChunkStores::Strips { stores, .. } => {
                let successor = copy.position().and_then(|position| stores.get(position).copied());
                let is_replaced = successor.is_some_and(is_up) && holders.redundancy(is_up) > 0;
                judges_each && is_replaced || !stores.iter().any(|id| self.is_declared_lost(*id))
            }
            ChunkStores::Replicas { stores, want } if !judges_each => stores.len() >= want,
            ChunkStores::Replicas { stores, .. } => {
                let attained = chunk.attained.of(chunk.replication);
                let server_of = |id| self.stores.get(&id).map(|record| record.server);
                let is_beside_replica =
                    stores.iter().any(|id| is_up(*id) && server_of(*id) == server_of(store));
                let was_moved = moved_from == Some(store) && is_up(store);
                let helps_repair =
                    stores.len() < attained && !(copy.is_strip() || is_beside_replica || was_moved);
                !helps_repair && holders.redundancy(is_up) >= MIN_REPLICAS.min(attained)
            }
        }
    }

    /// Orders the deletion of the needless copies of a chunk whose epoch has begun with this entry.
    pub(crate) fn discard_copies_of_earlier_epochs(
        &mut self,
        step: Step,
        handle: ChunkHandle,
        moved_from: Option<StoreId>,
    ) {
        self.discard_copies(handle, self.needless_copies(step, handle, moved_from));
    }

    /// Orders the deletion of those needless copies that cannot be of the chunk's present epoch.
    pub(crate) fn discard_old_copies(&mut self, step: Step, handle: ChunkHandle) {
        let mut needless = self.needless_copies(step, handle, None);
        if step.has(Feature::NeedlessCopies) && self.chunks[&handle].code().is_none() {
            needless.retain(|(_, copy)| copy.is_strip());
        }
        self.discard_copies(handle, needless);
    }

    fn discard_copies(&mut self, handle: ChunkHandle, copies: Vec<(StoreId, ChunkHandle)>) {
        let epoch = self.chunks[&handle].epoch;
        for (store, copy) in copies {
            self.removals.forget_old_copy(copy, store);
            if !self.is_declared_lost(store) {
                self.removals.order_deletion(store, copy, epoch);
            }
        }
    }
}
