//! The map of a store's replicas. Only this file adds replicas, removes them, or opens them for handlers, so
//! `ChangeTracker` sees every change.

use crate::context::Context;
use crate::io::Stage;
use crate::replica::{ChangeTracker, Chunk, ForkTarget, Replica, ReplicaMut, Replicas};
use crate::store::OnDurable;
use crate::store::format::Record;
use crate::store::state::ChunkState;
use common::wire::ChunkConfig;
use common::wire::chunk_master::ReplicaRemoval;
use common::{ChunkHandle, Epoch, Mutant};
use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::Arc;

/// All chunks of a store, by handle.
#[derive(Clone, Debug)]
pub(crate) struct Chunks {
    map: Replicas,
    changes: ChangeTracker,
}

impl Chunks {
    pub fn recovered(states: BTreeMap<ChunkHandle, Arc<ChunkState>>) -> Chunks {
        let mut map =
            states.into_iter().map(|(handle, state)| (handle, Replica::new(Chunk::new(state)))).collect();
        Chunks { changes: ChangeTracker::recovered(&mut map), map }
    }

    pub fn get(&self, handle: ChunkHandle) -> Option<&Replica> {
        self.map.get(&handle).map(|replica| &**replica)
    }

    pub fn contains(&self, handle: ChunkHandle) -> bool {
        self.map.contains_key(&handle)
    }

    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// All chunks. There may be millions.
    pub fn iter(&self) -> impl Iterator<Item = &Replica> {
        self.range(..)
    }

    pub fn range(&self, range: impl RangeBounds<ChunkHandle>) -> impl DoubleEndedIterator<Item = &Replica> {
        self.map.range(range).map(|(_, replica)| &**replica)
    }

    /// Looks up whether the fork `to` exists on this store, and whether it may still be created.
    pub fn fork_target(&self, to: ChunkHandle, cx: &Context) -> ForkTarget {
        let fork = self.get(to);
        // Below the horizon the fork's tombstone may have been dropped. The masters cannot be asked, since
        // they do not know a fork before all replicas have created it.
        let is_deleted = cx.tombstones.contains(to) || cx.tombstones.is_below_horizon(to) && fork.is_none();
        ForkTarget {
            length: fork.filter(|fork| !fork.is_placeholder()).map(|fork| fork.state.length as u64),
            is_deleted,
        }
    }

    /// Opens a replica for a handler.
    pub fn open(&mut self, handle: ChunkHandle) -> Option<ReplicaMut<'_>> {
        Some(self.map.get_mut(&handle)?.open(&mut self.changes))
    }

    /// Like `open`, but adds a placeholder if the store does not have the chunk.
    pub fn open_or_placeholder(&mut self, handle: ChunkHandle) -> ReplicaMut<'_> {
        self.open_or_add(handle, || Chunk::placeholder(handle))
    }

    fn open_or_add(&mut self, handle: ChunkHandle, new: impl FnOnce() -> Chunk) -> ReplicaMut<'_> {
        let replica = self.map.entry(handle).or_insert_with(|| {
            let mut chunk = new();
            self.changes.on_added(&mut chunk);
            Replica::new(chunk)
        });
        replica.open(&mut self.changes)
    }

    /// Adds a chunk. It takes the place of a placeholder or of an old copy.
    pub fn replace(&mut self, mut chunk: Chunk, cx: &mut Context) -> ReplicaMut<'_> {
        if let Some(old) = self.remove(chunk.handle(), cx) {
            chunk.inherit_requests(old);
        }
        self.open_or_add(chunk.handle(), || chunk)
    }

    /// Creates a chunk with its first configuration on this store. It is durable with the next batch of the
    /// log.
    pub fn create(&mut self, config: ChunkConfig, ticket: OnDurable, cx: &mut Context) -> ReplicaMut<'_> {
        let ChunkConfig { handle, epoch, primary, .. } = config;
        cx.record_stage(Stage::Created { handle, epoch, primary });
        cx.store.record(&Record::Config(config.clone()), ticket);
        self.replace(Chunk::new(ChunkState::new(config)), cx)
    }

    /// Creates a chunk for its first write, with the configuration that the client got from the masters.
    pub fn create_for_write(&mut self, config: ChunkConfig, cx: &mut Context) -> ReplicaMut<'_> {
        let confirmed = cx.young_chunks.lease_of(config.handle);
        let mut replica = self.create(ChunkConfig { wait_ms: 0, ..config }, OnDurable::None, cx);
        replica.chunk.set_confirmed(confirmed);
        replica
    }

    /// Removes a chunk from memory.
    pub fn remove(&mut self, handle: ChunkHandle, cx: &mut Context) -> Option<Chunk> {
        let chunk = self.map.remove(&handle)?.into_chunk();
        self.changes.on_removed(&chunk);
        if chunk.has_open_query() {
            cx.query_numbers.on_query_abandoned();
        }
        Some(chunk)
    }

    /// From this epoch on, the store is no replica of the chunk. `Epoch::DELETED` means that the chunk is
    /// deleted. Returns whether data was discarded.
    pub fn remove_replica(&mut self, order: ReplicaRemoval, ticket: OnDurable, cx: &mut Context) -> bool {
        let ReplicaRemoval { handle, epoch, discard } = order;
        cx.tombstones.raise(handle, epoch);
        let replica = self.open(handle);
        let stays = replica.as_ref().is_some_and(|replica| replica.chunk.epoch() >= epoch);

        // A corrupt copy must not serve as the base of an incremental copy.
        let discard = discard || !stays && cx.lists.is_corrupt(handle) && !Mutant::CorruptBase.on();
        let record = if discard && epoch != Epoch::DELETED {
            Record::Discarded { handle, epoch }
        } else {
            Record::Removed { handle, epoch }
        };
        cx.store.record(&record, ticket);

        let Some(mut replica) = replica.filter(|_| !stays) else { return false };
        replica.on_removed(epoch, cx);
        if !discard && !replica.chunk.is_placeholder() {
            replica.chunk.state_mut().removed = true;
            replica.chunk.set_confirmed(None);
            return false;
        }

        let Some(chunk) = self.remove(handle, cx).filter(|chunk| !chunk.is_placeholder()) else {
            return false;
        };
        let blocks = chunk.state.blocks();
        if !blocks.is_empty() {
            // The blocks must not be freed before the removal is durable. This record follows the removal in
            // the log, and only serves to carry the ticket.
            let serial = chunk.state.committed();
            cx.store.record(&Record::Committed { handle, serial }, OnDurable::Free(blocks));
        }
        true
    }

    pub fn take_stale_tokens(&mut self) -> impl Iterator<Item = ChunkHandle> {
        self.changes.take_stale_tokens()
    }

    /// The chunks that the next checkpoints must examine (`ChangeTracker::dirty`).
    pub fn dirty(&self) -> impl Iterator<Item = &Replica> {
        self.changes.dirty().filter_map(|handle| self.get(handle))
    }

    /// Freezes the state of the chunks for a checkpoint (`ChangeTracker::freeze`).
    pub fn freeze(&mut self, file: usize, is_whole: bool) {
        self.changes.freeze(&mut self.map, file, is_whole);
    }

    /// The next chunk that the current checkpoint must write (`ChangeTracker::next_frozen`).
    pub fn next_frozen(&mut self) -> Option<(ChunkHandle, Option<Arc<ChunkState>>)> {
        self.changes.next_frozen(&self.map)
    }

    /// Panics if a chunk is under another handle, or if the next checkpoint would overlook one.
    pub fn check(&self) {
        self.map.iter().for_each(|(handle, replica)| assert_eq!(replica.handle(), *handle));
        self.changes.check(&self.map);
    }
}
