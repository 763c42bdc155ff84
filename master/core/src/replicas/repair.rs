//! Repair of chunks with missing replicas: chooses the store for a new replica, numbers the attempt, and adds
//! the replica when its copy is complete. The masters remember which removed stores may still have an old
//! copy. Such a store is the best place for the next replica, since it has the least to copy. When a chunk
//! has all its replicas again, its old copies are deleted.

use crate::chunks::index::SetAndWant;
use crate::chunks::placement::{PlacementRequest, place_one};
use crate::{Answer, Chunk, Holders, Job, Metadata, require};
use common::limits::{COPIES_FROM_STORE_MAX, MIN_REPLICAS, REPLICATION_MAX};
use common::wire::chunk_master::{RepairInstruction, StoreReply};
use common::{ChunkHandle, Code, Epoch, Feature, Refusal, StoreId};
use std::collections::BTreeSet;

/// The position at which the search for chunks to repair continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCursor {
    /// The turn of the last chunk that was found.
    turn: usize,
    /// Its replica set, and the number of replicas that it wants.
    of: SetAndWant,
    /// The chunk.
    after: ChunkHandle,
}

impl Metadata {
    /// The chunks that a store has to copy.
    pub fn repairs_for(&self, store: StoreId) -> Vec<RepairInstruction> {
        let mine = self.repairs().filter(|(_, r)| r.target == store);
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
            !holders.is_complete() || self.staying(handle, c).len() < holders.stores().len()
        })
    }

    /// When the chunks of a set are repaired, if they have to be. Those with fewer live replicas have a lower
    /// number. Those without any come last, because nothing can be done for them until a server returns.
    fn turn_of(&self, of: SetAndWant, is_dead: &dyn Fn(StoreId) -> bool) -> Option<usize> {
        let holders = self.chunks.holders_of(of);
        let (members, live) = (holders.stores(), holders.live(|m| !is_dead(m)));
        let all_stay =
            self.stores.tables().draining.is_empty() || !members.iter().any(|m| self.stores.is_drained(*m));
        let is_whole = all_stay && holders.is_complete() && live == holders.want();
        (!is_whole).then_some(if live == 0 { usize::MAX } else { live })
    }

    /// Whether a chunk has missing or dead replicas, or some that have to leave.
    pub fn is_to_repair(&self, handle: ChunkHandle, is_dead: &dyn Fn(StoreId) -> bool) -> bool {
        let is_due = |chunk: &Chunk| self.turn_of((chunk.set, chunk.want), is_dead).is_some();
        self.repairs.tables().moves.contains_key(&handle) || self.chunks.get(&handle).is_some_and(is_due)
    }

    /// Finds chunks with missing or dead replicas, or with some that have to leave: up to `limit` of them, in
    /// the order in which they are to be repaired, each with its turn. Also returns where to continue, which
    /// is `None` at the end. This examines the replica sets, of which there are far fewer than chunks, and
    /// then only chunks that it returns.
    pub fn chunks_to_repair(
        &self,
        from: RepairCursor,
        limit: usize,
        is_dead: &dyn Fn(StoreId) -> bool,
    ) -> (Vec<(usize, ChunkHandle)>, Option<RepairCursor>) {
        let due = self.chunks.index().counts().filter_map(|(of, _)| Some((self.turn_of(of, is_dead)?, of)));
        let mut due: Vec<(usize, SetAndWant)> = due.filter(|due| *due >= (from.turn, from.of)).collect();
        due.sort_unstable();
        // The sets of chunks that are being moved may be whole. These are few, and one of them may leave a corrupt replica,
        // so that one counts as missing.
        let with_turn = |handle: &ChunkHandle| {
            Some((self.chunks.holders(self.chunks.get(handle)?).live(|_| true).saturating_sub(1), *handle))
        };
        let mut found: Vec<_> = self.repairs.tables().moves.keys().filter_map(with_turn).collect();
        for (turn, of) in due {
            let is_begun = (turn, of) == (from.turn, from.of);
            for handle in self.chunks.index().after(of, if is_begun { from.after } else { ChunkHandle::HOLE })
            {
                found.push((turn, handle));
                if found.len() >= limit {
                    return (found, Some(RepairCursor { turn, of, after: handle }));
                }
            }
        }
        (found, None)
    }

    /// The chunks of which a store has a replica or a strip.
    pub fn chunks_on(&self, store: StoreId) -> impl Iterator<Item = ChunkHandle> {
        let sets = self.chunks.index().counts().map(|(of, _)| of);
        let has_it = move |of: &SetAndWant| self.chunks.holders_of(*of).stores().contains(&store);
        sets.filter(has_it).flat_map(move |of| self.chunks.index().after(of, ChunkHandle::HOLE))
    }

    /// Removes a corrupt replica from its chunk, if enough others are live, and has the copy deleted at once.
    pub(crate) fn condemn(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        store: StoreId,
    ) -> Answer<StoreReply> {
        let before = self.chunks.find(handle)?;
        if before.epoch != epoch || !self.chunks.holders(before).replicas().contains(&store) {
            return self.config_for_store(handle);
        }
        let reply = self.reconfigure(handle, epoch, &[store], None)?;
        self.removals.forget_old_copy(handle, store);
        self.removals.order_deletion(store, handle, epoch.next());
        Ok(reply)
    }

    /// The label of the chunk's file: replicas belong in racks whose names start with it. If only a snapshot
    /// still has the file, the label comes from there.
    pub(crate) fn label_of(&self, handle: ChunkHandle, chunk: &Chunk) -> &str {
        let kept = || self.snapshots.get(&self.snapshots.kept_for(handle)?)?.tree.inodes.get(&chunk.file);
        let inode = self.tree.inodes.get(&chunk.file).or_else(kept);
        let policy = inode.and_then(|inode| self.file_policies.get(&inode.policy));
        policy.and_then(|policy| policy.label.as_deref()).unwrap_or("")
    }

    /// The store that would get the next replica of a chunk, or why no attempt can begin now. `salt` decides
    /// between equally good stores.
    pub fn repair_target(&self, handle: ChunkHandle, epoch: Epoch, salt: u64) -> Answer<StoreId> {
        let chunk = self.chunks.find(handle)?;
        // Count only the replicas that stay. The others leave once enough of these are live.
        let mut staying = self.staying(handle, chunk);
        let members = self.chunks.holders(chunk).replicas();
        if self.is_frozen(chunk) {
            staying.retain(|m| self.stores.is_up(*m));
        }
        let room = (1..REPLICATION_MAX as usize).contains(&members.len());
        let due = chunk.epoch == epoch && staying.len() < chunk.want as usize && room;
        require(due && self.repair(handle).is_none(), Code::RepairVoid, handle)?;
        let has_same_source =
            |(h, _): &(ChunkHandle, _)| self.chunks.get(h).is_some_and(|c| c.primary == chunk.primary);
        require(self.repairs().filter(has_same_source).count() < COPIES_FROM_STORE_MAX, Code::Busy, handle)?;
        let label = if self.rules.has(Feature::Labels) { self.label_of(handle, chunk) } else { "" };
        let old_copies: Vec<StoreId> = self.removals.old_copies_of(handle);
        let busy = self.repairs.busy_targets();
        let place = |label, busy: &BTreeSet<StoreId>| {
            let wish = PlacementRequest { replicas: 1, chunk_bytes: chunk.length, label, near: "", salt };
            place_one(self, &wish, members, &staying, &old_copies, busy)
        };
        // If no store within the label can take the replica, not even a busy one later, another store is
        // better than none.
        let label = if place(label, &BTreeSet::new()).is_none() { "" } else { label };
        let target = place(label, &busy);
        // An old copy that is to be deleted cannot be the start of a new one. Wait until it is gone.
        let ordered =
            |t| self.removals.is_unconfirmed(t, handle) || self.removals.deletion(t, handle).is_some();
        match target {
            Some(target) if busy.contains(&target) || ordered(target) => {
                Err(Refusal::new(Code::Busy, target))
            }
            // Writes would wait for a suspected store, and the chunk has enough replicas without it.
            Some(target)
                if self.stores[&target].suspected
                    && staying.len() >= MIN_REPLICAS.min(chunk.want as usize) =>
            {
                Err(Refusal::new(Code::Doubted, target))
            }
            Some(target) => Ok(target),
            None if busy.is_empty() => Err(Refusal::new(Code::NoServers, handle)),
            None => Err(Refusal::new(Code::Busy, handle)),
        }
    }

    /// Begins an attempt to add a replica.
    pub(crate) fn begin_repair(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        salt: u64,
    ) -> Answer<StoreReply> {
        let target = self.repair_target(handle, epoch, salt)?;
        self.removals.add_old_copy(handle, target);
        self.repairs.begin(handle, target, epoch, self.clock_ns);
        self.stores.on_placed(target, self.clock_ns);
        Ok(StoreReply::Done)
    }

    /// Adds a new replica in a new epoch. Its copy has every acknowledged write, and the primary accepts no
    /// others until it has this answer. `RepairVoid` means that the attempt can never succeed, so the primary
    /// may continue.
    pub(crate) fn join(
        &mut self,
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
        let good = self.repairs.end(handle, attempt).is_some_and(|r| r.target == replica)
            && self.stores.is_up(replica)
            && !members.contains(&replica)
            && !self.removals.is_unconfirmed(replica, handle);
        require(good, Code::RepairVoid, handle)?;
        members.push(replica);
        chunk.epoch = epoch.next();
        chunk.set = self.chunks.intern(members);
        self.chunks.put(handle, chunk);
        self.abandon_job(handle);
        self.removals.forget_old_copy(handle, replica);
        self.discard_old_copies(handle);
        self.config_for_store(handle)
    }

    /// Has the old copies and strips of a chunk deleted, if the chunk has all its replicas or strips.
    pub(crate) fn discard_old_copies(&mut self, handle: ChunkHandle) {
        let chunk = &self.chunks[&handle];
        let epoch = chunk.epoch;
        let lacks_some = match self.chunks.holders(chunk) {
            Holders::Replicas { stores, want } => stores.len() < want,
            Holders::Strips { stores, .. } => stores.iter().any(|store| self.is_declared_lost(*store)),
        };
        if lacks_some || matches!(self.jobs.get(&handle), Some(Job::Settling { .. })) {
            return;
        }
        // A repair can have begun before the takeover that ends a job. Its copy must stay known.
        let joining = self.repair(handle).map(|repair| (repair.target, handle));
        let old = self.removals.old_copies_and_strips(handle);
        for (store, copy) in old.into_iter().filter(|old| Some(*old) != joining) {
            self.removals.forget_old_copy(copy, store);
            if !self.is_declared_lost(store) {
                self.removals.order_deletion(store, copy, epoch);
            }
        }
    }
}
