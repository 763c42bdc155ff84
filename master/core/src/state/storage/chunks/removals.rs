//! Replicas and strips that have left their chunks: what their stores have to confirm or delete, and where
//! old copies may be.

use crate::state::storage::Storage;
use crate::{Answer, Stores, require};
use common::wire::chunk_master::{ReplicaRemoval, StoreReply};
use common::{ChunkHandle, Code, Epoch, Mutant, SessionId, StoreId};
use imbl::OrdMap;
use std::ops::RangeInclusive;

/// The pending removals, as they are saved in a Raft snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemovalTables {
    /// Replicas that were removed from a chunk while their store had this lease, under which it might still
    /// serve them. An entry stays until the store confirms the removal or the lease ends.
    pub unconfirmed: OrdMap<(StoreId, ChunkHandle), (Epoch, SessionId)>,
    /// For each store and chunk: copies from before this epoch must be deleted. An entry stays until the
    /// store confirms the deletion.
    pub deletions: OrdMap<(StoreId, ChunkHandle), Epoch>,
    /// Stores that may hold an old copy of a chunk of which they are no replica.
    pub old_copies: OrdMap<(ChunkHandle, StoreId), ()>,
}

#[derive(Clone, Debug, Default)]
pub struct Removals {
    tables: RemovalTables,
    /// `unconfirmed` by chunk: the stores that a new epoch has to wait for.
    by_chunk: OrdMap<(ChunkHandle, StoreId), SessionId>,
}

fn keys_of_store(store: StoreId) -> RangeInclusive<(StoreId, ChunkHandle)> {
    (store, ChunkHandle(0))..=(store, ChunkHandle(u64::MAX))
}

pub(crate) fn keys_of_chunk(handle: ChunkHandle) -> RangeInclusive<(ChunkHandle, StoreId)> {
    (handle, StoreId(0))..=(handle, StoreId(u32::MAX))
}

fn entries_of_chunk_and_strips<V: Clone>(
    map: &OrdMap<(ChunkHandle, StoreId), V>,
    handle: ChunkHandle,
) -> impl Iterator<Item = (&(ChunkHandle, StoreId), &V)> {
    let has_strips = map.get_max().is_some_and(|((last, _), _)| last.is_strip());
    let copies = std::iter::once(handle).chain(handle.strips().take_while(move |_| has_strips));
    copies.flat_map(|copy| map.range(keys_of_chunk(copy)))
}

impl Removals {
    pub(crate) fn restore(tables: RemovalTables) -> Removals {
        let by_chunk =
            tables.unconfirmed.iter().map(|((store, handle), (_, lease))| ((*handle, *store), *lease));
        Removals { by_chunk: by_chunk.collect(), tables }
    }

    pub(crate) fn tables(&self) -> &RemovalTables {
        &self.tables
    }

    /// Instructs `id` that it is no replica of `handle` from `epoch` on. The instruction stays until the
    /// store confirms it or its lease ends.
    pub(crate) fn order_removal(&mut self, stores: &Stores, id: StoreId, handle: ChunkHandle, epoch: Epoch) {
        if stores.is_declared_lost(id) {
            return;
        }
        if epoch == Epoch::DELETED {
            self.mark_confirmed(id, handle);
            return self.order_deletion(id, handle, epoch);
        }
        self.add_old_copy(handle, id);
        // A store without a lease serves nothing, and asks about each chunk when it returns.
        if let Some(session) = stores.session_of(id) {
            self.tables.unconfirmed.insert((id, handle), (epoch, session));
            self.by_chunk.insert((handle, id), session);
        }
    }

    /// Records that a store has carried out these removals and deletions.
    pub(crate) fn confirm(
        &mut self,
        stores: &Stores,
        id: StoreId,
        session: SessionId,
        removals: &[ReplicaRemoval],
    ) -> Answer<StoreReply> {
        let store = stores.get(&id).ok_or(Code::NoSuchStore)?;
        require(store.session() == Some(session), Code::NotInSession, id)?;
        for ReplicaRemoval { handle, epoch, discard } in removals {
            if *discard && self.deletion_epoch(id, *handle).is_some_and(|since| since <= *epoch) {
                self.cancel_deletion(id, *handle);
            }
            if self.tables.unconfirmed.get(&(id, *handle)).is_some_and(|(since, _)| since <= epoch) {
                self.mark_confirmed(id, *handle);
            }
        }
        Ok(StoreReply::Done)
    }

    /// Treats all removals from a store as confirmed, because the lease under which it could serve those
    /// chunks has ended.
    pub(crate) fn confirm_all(&mut self, id: StoreId) {
        let handles: Vec<_> =
            self.tables.unconfirmed.range(keys_of_store(id)).map(|(key, _)| key.1).collect();
        handles.into_iter().for_each(|handle| self.mark_confirmed(id, handle));
    }

    pub(crate) fn mark_confirmed(&mut self, id: StoreId, handle: ChunkHandle) {
        self.tables.unconfirmed.remove(&(id, handle));
        self.by_chunk.remove(&(handle, id));
    }

    pub(crate) fn is_unconfirmed(&self, store: StoreId, handle: ChunkHandle) -> bool {
        self.by_chunk.contains_key(&(handle, store))
    }

    /// Stores that were removed from a chunk and may still serve it, and the leases under which they may.
    pub fn unconfirmed_stores(&self, handle: ChunkHandle) -> Vec<(StoreId, SessionId)> {
        let with_strips = !Mutant::StripsStillServe.on();
        let removed = entries_of_chunk_and_strips(&self.by_chunk, handle)
            .filter(|((copy, _), _)| with_strips || !copy.is_strip());
        removed.map(|((_, store), session)| (*store, *session)).collect()
    }

    pub(crate) fn order_deletion(&mut self, store: StoreId, handle: ChunkHandle, before: Epoch) {
        self.tables.deletions.insert((store, handle), before);
    }

    pub(crate) fn cancel_deletion(&mut self, store: StoreId, handle: ChunkHandle) {
        self.tables.deletions.remove(&(store, handle));
    }

    pub(crate) fn deletion_epoch(&self, store: StoreId, handle: ChunkHandle) -> Option<Epoch> {
        self.tables.deletions.get(&(store, handle)).copied()
    }

    /// The copies that these stores have to delete.
    pub(crate) fn deletions_on(
        &self,
        stores: impl IntoIterator<Item = StoreId>,
    ) -> impl Iterator<Item = (StoreId, ChunkHandle)> {
        stores.into_iter().flat_map(|id| self.tables.deletions.range(keys_of_store(id)).map(|(key, _)| *key))
    }

    /// Drops instructions to delete copies on lost stores, since these will never confirm them. At most
    /// `budget` at a time, so that the work per log entry is bounded.
    pub(crate) fn drop_deletions_of_lost_stores(&mut self, stores: &Stores, budget: u32) {
        let keys: Vec<_> = self.deletions_on(stores.declared_lost()).take(budget as usize).collect();
        keys.into_iter().for_each(|(store, handle)| self.cancel_deletion(store, handle));
    }

    /// Stores that may have an old copy of a chunk, but are not its replicas.
    pub fn old_copies_of(&self, handle: ChunkHandle) -> Vec<StoreId> {
        self.tables.old_copies.range(keys_of_chunk(handle)).map(|((_, store), ())| *store).collect()
    }

    /// The old copies and old strips of a chunk, each as store and handle.
    pub(crate) fn old_copies_and_strips(&self, handle: ChunkHandle) -> Vec<(StoreId, ChunkHandle)> {
        entries_of_chunk_and_strips(&self.tables.old_copies, handle)
            .map(|((copy, store), ())| (*store, *copy))
            .collect()
    }

    pub(crate) fn add_old_copy(&mut self, handle: ChunkHandle, store: StoreId) {
        self.tables.old_copies.insert((handle, store), ());
    }

    pub(crate) fn forget_old_copy(&mut self, handle: ChunkHandle, store: StoreId) {
        self.tables.old_copies.remove(&(handle, store));
    }
}

impl Storage {
    /// Up to `limit` unconfirmed instructions for a store: removals, then deletions. The flag says that no
    /// removal was left out; only then may the store's lease be extended.
    pub fn removals_for(&self, store: StoreId, limit: usize) -> (Vec<ReplicaRemoval>, bool) {
        let RemovalTables { unconfirmed, deletions, .. } = &self.removals.tables;
        let instruction = |handle, epoch, discard| ReplicaRemoval { handle, epoch, discard };
        let mut removals = unconfirmed
            .range(keys_of_store(store))
            .map(|(key, (epoch, _))| instruction(key.1, *epoch, false));
        let mut instructions: Vec<ReplicaRemoval> = removals.by_ref().take(limit).collect();
        let all = removals.next().is_none();
        let deletions = deletions.range(keys_of_store(store)).take(limit - instructions.len());
        instructions.extend(deletions.map(|(key, epoch)| instruction(key.1, *epoch, true)));
        (instructions, all)
    }

    pub(crate) fn confirm_removals(
        &mut self,
        id: StoreId,
        session: SessionId,
        removals: &[ReplicaRemoval],
    ) -> Answer<StoreReply> {
        self.removals.confirm(&self.stores, id, session, removals)
    }

    pub(crate) fn drop_deletions_of_lost_stores(&mut self, budget: u32) {
        self.removals.drop_deletions_of_lost_stores(&self.stores, budget);
    }
}
