//! Attempts to add a replica to a chunk or to replace one: numbers the attempt, and changes the replicas when
//! the copy is complete. The masters remember which removed stores may still have an old copy. Such a store
//! is the best place for the next replica, since it has the least to copy.

use crate::state::Step;
use crate::state::storage::Storage;
use crate::state::storage::chunks::index::ReplicaSetKey;
use crate::{Answer, Chunk, require, require_rules};
use common::wire::chunk_master::{RepairInstruction, StoreReply};
use common::{ChunkHandle, Code, Epoch, Feature, Mutant, StoreId};

/// Maximum number of chunks with a replica or strip that is marked to be replaced.
const MARKED_MOVES_MAX: usize = 2;

impl Storage {
    pub fn repairs_for(&self, store: StoreId) -> Vec<RepairInstruction> {
        let mine = self.repairs.with_target(store);
        mine.filter_map(|(handle, r)| {
            Some(RepairInstruction { config: self.config(handle).ok()?, attempt: r.attempt })
        })
        .collect()
    }

    /// Whether a chunk has too few or too many replicas, or some that have to leave it. Replicas that are
    /// down count like the others.
    pub fn needs_repair(&self, handle: ChunkHandle) -> bool {
        self.chunks.get(&handle).is_some_and(|c| {
            let holders = self.chunks.holders(c);
            !holders.is_complete() || self.staying_stores(handle, c).len() < holders.stores().len()
        })
    }

    /// The chunks of which a store has a replica or a strip.
    pub fn chunks_on(&self, store: StoreId) -> impl Iterator<Item = ChunkHandle> {
        let sets = self.chunks.index().counts().map(|(of, _)| of);
        let has_it = move |of: &ReplicaSetKey| self.chunks.holders_of(*of).stores().contains(&store);
        sets.filter(has_it).flat_map(move |of| self.chunks.index().chunks_after(of, ChunkHandle::HOLE))
    }

    /// Removes a corrupt replica from its chunk, if enough others are live, and orders the copy's immediate
    /// deletion.
    pub(crate) fn remove_corrupt_replica(
        &mut self,
        step: Step,
        handle: ChunkHandle,
        epoch: Epoch,
        store: StoreId,
    ) -> Answer<StoreReply> {
        let before = self.chunks.find(handle)?;
        if before.epoch != epoch || !self.chunks.holders(before).replicas().contains(&store) {
            return self.config_for_store(handle);
        }
        let reply = self.reconfigure(step, handle, epoch, &[store], None)?;
        self.removals.forget_old_copy(handle, store);
        self.removals.order_deletion(store, handle, epoch.next());
        Ok(reply)
    }

    pub(crate) fn begin_attempt(&mut self, step: Step, handle: ChunkHandle, epoch: Epoch, target: StoreId) {
        self.removals.add_old_copy(handle, target);
        self.repairs.begin(handle, target, epoch, step.clock_ns);
        self.stores.on_placed(target, step.clock_ns);
    }

    /// Whether a store has yet to confirm the removal or deletion of its copy. Until then, it cannot begin a
    /// new copy of the chunk.
    pub(crate) fn has_pending_removal(&self, store: StoreId, handle: ChunkHandle) -> bool {
        self.removals.is_unconfirmed(store, handle) || self.removals.deletion_epoch(store, handle).is_some()
    }

    /// Checks `Command::Copy`. No two replicas of an epoch may be on one server: a write would count as
    /// durable on two servers, and be on one. The exception is a single replica, which stays the primary
    /// until its successor has joined.
    pub(crate) fn may_copy(
        &self,
        step: Step,
        handle: ChunkHandle,
        epoch: Epoch,
        target: StoreId,
        replaces: Option<StoreId>,
    ) -> Answer<()> {
        require_rules(step.rules, Feature::Planner, "a copy to a store that the leader has chosen")?;
        let chunk = self.chunks.find(handle)?;
        let members = self.chunks.holders(chunk).replicas();
        let server = self.stores.find(target)?.server;
        let is_wanted = match replaces {
            Some(replica) if replica == chunk.primary => members.len() == 1 && chunk.replication == 1,
            Some(replica) => members.contains(&replica),
            None => (1..chunk.replication.into()).contains(&members.len()),
        };
        let is_apart = |id: &StoreId| {
            *id != target
                && (Some(*id) == replaces || self.stores.get(id).is_none_or(|other| other.server != server))
        };
        let is_due = chunk.epoch == epoch && self.repair(handle).is_none() && self.stores.is_up(target);
        require(is_due && is_wanted && members.iter().all(is_apart), Code::RepairVoid, handle)?;
        let is_busy = self.repairs.is_busy_target(target) || self.has_pending_removal(target, handle);
        require(!is_busy, Code::Busy, target)
    }

    /// Begins an attempt to add a replica on this store, or to replace one.
    pub(crate) fn begin_copy(
        &mut self,
        step: Step,
        handle: ChunkHandle,
        epoch: Epoch,
        target: StoreId,
        replaces: Option<StoreId>,
    ) -> Answer<StoreReply> {
        self.may_copy(step, handle, epoch, target, replaces)?;
        match replaces {
            Some(from) => self.repairs.begin_move(handle, from),
            None => self.repairs.end_move(handle),
        }
        self.begin_attempt(step, handle, epoch, target);
        Ok(StoreReply::Done)
    }

    /// Whether a replica or strip may be marked to be replaced now. Attempts that replace one do not count as
    /// marks.
    pub(crate) fn may_move_from(
        &self,
        step: Step,
        handle: ChunkHandle,
        chunk: &Chunk,
        from: StoreId,
    ) -> bool {
        let is_mark =
            |(other, _): &(ChunkHandle, _)| !step.has(Feature::Planner) || self.repair(*other).is_none();
        let holders = self.chunks.holders(chunk);
        // A wish for more replicas may wait for ever, so it must not keep a corrupt one in its place.
        let has_only_wishes = || {
            let replicas = holders.replicas().len();
            replicas == chunk.attained.of(chunk.replication)
                && self.staying_stores(handle, chunk).len() == replicas
        };
        holders.stores().contains(&from)
            && !self.jobs.contains_key(&handle)
            && (!self.needs_repair(handle) || has_only_wishes())
            && self.moving_chunks().filter(is_mark).count() < MARKED_MOVES_MAX
    }

    /// Marks a replica or strip to be replaced.
    pub(crate) fn begin_move(
        &mut self,
        step: Step,
        handle: ChunkHandle,
        epoch: Epoch,
        from: StoreId,
    ) -> Answer<StoreReply> {
        let chunk = self.chunks.find(handle)?;
        require(
            chunk.epoch == epoch && self.may_move_from(step, handle, chunk, from),
            Code::RepairVoid,
            handle,
        )?;
        self.repairs.begin_move(handle, from);
        Ok(StoreReply::Done)
    }

    /// Cancels a chunk's move, and its running copy, whose target could share a server with the replica that
    /// now stays.
    pub(crate) fn end_move(&mut self, step: Step, handle: ChunkHandle) {
        if step.has(Feature::Planner) && self.repairs.tables().moves.contains_key(&handle) {
            self.repairs.cancel(handle)
        } else {
            self.repairs.end_move(handle)
        }
    }

    /// Adds a replica in a new epoch, and removes the replica that it replaces. The new copy has every
    /// acknowledged write, since the primary pauses writes until this reply. `RepairVoid` is final, and lets
    /// the primary resume.
    pub(crate) fn join_replica(
        &mut self,
        step: Step,
        handle: ChunkHandle,
        epoch: Epoch,
        replica: StoreId,
        attempt: u64,
    ) -> Answer<StoreReply> {
        let chunk = self.chunks.find(handle)?;
        if chunk.epoch != epoch {
            return self.config_for_store(handle);
        }

        let mut chunk = chunk.clone();
        let mut members = self.chunks.holders(&chunk).replicas().to_vec();
        let ended = self.repairs.end(handle, attempt);
        let can_swap = ended.is_some() && step.has(Feature::Planner);
        let marked = self.repairs.tables().moves.get(&handle).copied().filter(|_| can_swap);
        // A replaced primary must stay for now: only it gets this reply, and must announce the epoch to the
        // new replica. It is removed later as a surplus.
        let replaced = marked.filter(|id| *id != chunk.primary);

        let mut good = ended.is_some_and(|r| r.target == replica)
            && self.stores.is_up(replica)
            && !members.contains(&replica)
            && !self.removals.is_unconfirmed(replica, handle);
        members.retain(|id| Some(*id) != replaced);
        members.push(replica);
        let live = members.iter().filter(|id| self.stores.is_up(**id)).count();
        good &= replaced.is_none() || live >= self.live_replicas_min(&chunk);
        if replaced.is_some() || marked.is_some() && !good {
            self.repairs.end_move(handle);
        }
        require(good, Code::RepairVoid, handle)?;

        chunk.epoch = epoch.next();
        if let Some(id) = replaced.filter(|_| !Mutant::ReplacedStillServes.on()) {
            self.removals.order_removal(&self.stores, id, handle, chunk.epoch);
        }
        chunk.replica_set = self.chunks.intern_set(members);
        self.chunks.put(handle, chunk);

        self.abandon_job(handle);
        self.removals.forget_old_copy(handle, replica);
        self.discard_copies_of_earlier_epochs(step, handle, replaced);
        self.config_for_store(handle)
    }

    pub(crate) fn end_repair(&mut self, handle: ChunkHandle, attempt: u64) {
        if self.repairs.end(handle, attempt).is_some() {
            // A failed attempt also ends the move that it was part of.
            self.repairs.end_move(handle);
        }
    }
}
