//! The table of all chunks, their replica sets, and the indexes that follow from them.

use super::index::ChunkIndex;
use super::placement::SCATTER_WIDTH;
use crate::tree::packed::Packed;
use crate::{Answer, Metadata};
use bincode::{Decode, Encode};
use common::wire::client_master::ReplicaCount;
use common::{ChunkHandle, Code, Epoch, FileId, Refusal, StoreId};
use imbl::OrdMap;
use std::collections::BTreeMap;

/// A chunk, as the masters know it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Chunk {
    /// The number of its configuration. Each change of the replicas or the primary raises it, and so does a
    /// takeover by the same primary.
    pub epoch: Epoch,
    /// Length in bytes: final if the chunk is sealed, else as last reported.
    pub length: u64,
    /// The file that it belongs to.
    pub file: FileId,
    /// The number of its replica set (`Chunks::members`). The set is in chain order.
    pub set: u32,
    /// The replica that orders the writes.
    pub primary: StoreId,
    /// The configured number of replicas.
    pub want: u8,
    /// Whether the length is final.
    pub sealed: bool,
}

/// What an image contains of the chunks.
#[derive(Clone, Debug)]
pub(crate) struct ChunkTables {
    pub chunks: Packed<ChunkHandle, Chunk>,
    /// Replica sets by number, so that a chunk refers to its replicas with 4 bytes.
    pub sets: OrdMap<u32, Vec<StoreId>>,
    pub next_chunk: u64,
    pub next_set: u32,
}

/// All chunks.
#[derive(Clone, Debug)]
pub(crate) struct Chunks {
    tables: ChunkTables,
    index: ChunkIndex,
    set_ids: OrdMap<Vec<StoreId>, u32>,
    /// Pairs of stores that belong to the same replica set (`placement::SCATTER_WIDTH`).
    partners: OrdMap<(StoreId, StoreId), ()>,
}

/// Anybody may read the chunks.
impl std::ops::Deref for Chunks {
    type Target = Packed<ChunkHandle, Chunk>;

    fn deref(&self) -> &Self::Target {
        &self.tables.chunks
    }
}

impl Chunks {
    pub fn restore(tables: ChunkTables) -> Chunks {
        let (index, sets) = (ChunkIndex::of(tables.chunks.iter()), tables.sets.clone());
        let mut chunks = Chunks { tables, index, set_ids: OrdMap::new(), partners: OrdMap::new() };
        sets.into_iter().for_each(|(id, members)| chunks.index_set(id, members));
        chunks
    }

    pub fn tables(&self) -> &ChunkTables {
        &self.tables
    }

    pub fn index(&self) -> &ChunkIndex {
        &self.index
    }

    pub fn find(&self, handle: ChunkHandle) -> Answer<&Chunk> {
        self.get(&handle).ok_or_else(|| Refusal::new(Code::NoSuchChunk, handle))
    }

    pub fn after(&self, handle: ChunkHandle) -> impl Iterator<Item = (ChunkHandle, &Chunk)> {
        self.from(ChunkHandle(handle.0.saturating_add(1)))
    }

    /// The stores of a replica set, in chain order.
    pub fn members(&self, set: u32) -> &[StoreId] {
        &self.tables.sets[&set]
    }

    /// The replica sets in use: their stores, how many replicas the chunks want, and the number of chunks.
    pub fn sets(&self) -> impl Iterator<Item = (&[StoreId], usize, u64)> {
        self.index.counts().map(|((set, want), chunks)| (self.members(set), want as usize, chunks))
    }

    pub fn replica_counts(&self, is_live: impl Fn(StoreId) -> bool) -> Vec<ReplicaCount> {
        let mut counts: BTreeMap<(usize, usize), u64> = BTreeMap::new();
        for (members, want, chunks) in self.sets() {
            let live = members.iter().filter(|m| is_live(**m)).count().min(want);
            *counts.entry((live, want)).or_default() += chunks;
        }
        let count = |((live, want), chunks)| ReplicaCount { want: want as u8, live: live as u8, chunks };
        counts.into_iter().map(count).collect()
    }

    /// A handle that no chunk has had before.
    pub fn take_handle(&mut self) -> ChunkHandle {
        self.tables.next_chunk += 1;
        ChunkHandle::new(0, self.tables.next_chunk - 1)
    }

    /// Skips all handles up to the counter `last`, and `more` others.
    pub fn skip_handles(&mut self, last: u64, more: u64) {
        self.tables.next_chunk = self.tables.next_chunk.max(last + 1) + more;
    }

    /// Adds or replaces a chunk.
    pub fn put(&mut self, handle: ChunkHandle, chunk: Chunk) {
        let before = self.tables.chunks.insert(handle, chunk.clone());
        self.index.replace(handle, before.as_ref(), Some(&chunk));
    }

    /// Changes a chunk that exists.
    pub fn change(&mut self, handle: ChunkHandle, how: impl FnOnce(&mut Chunk)) {
        let mut chunk = self[&handle].clone();
        how(&mut chunk);
        self.put(handle, chunk);
    }

    pub fn remove(&mut self, handle: ChunkHandle) -> Option<Chunk> {
        let chunk = self.tables.chunks.remove(&handle)?;
        self.index.replace(handle, Some(&chunk), None);
        Some(chunk)
    }

    /// The number of a replica set, which may be new.
    pub fn intern(&mut self, members: Vec<StoreId>) -> u32 {
        if let Some(id) = self.set_ids.get(&members) {
            return *id;
        }
        let id = self.tables.next_set;
        self.tables.next_set += 1;
        self.tables.sets.insert(id, members.clone());
        self.index_set(id, members);
        id
    }

    fn index_set(&mut self, id: u32, members: Vec<StoreId>) {
        for a in &members {
            self.partners.extend(members.iter().filter(|b| *b != a).map(|b| ((*a, *b), ())));
        }
        self.set_ids.insert(members, id);
    }
}

impl Metadata {
    pub(super) fn widens_scatter(&self, a: StoreId, b: StoreId) -> bool {
        !self.chunks.partners.contains_key(&(a, b))
            && (self.scatter(a) >= SCATTER_WIDTH || self.scatter(b) >= SCATTER_WIDTH)
    }

    /// The number of other stores that this one shares chunks with.
    pub fn scatter(&self, store: StoreId) -> usize {
        self.chunks.partners.range((store, StoreId(0))..=(store, StoreId(u32::MAX))).count()
    }
}
