//! The table of all chunks, their replica sets, and the indexes that follow from them.

use super::holders::ChunkStores;
use super::index::{ChunkIndex, ReplicaSetKey, key_of};
use crate::state::storage::Storage;
use crate::state::storage::placement::SCATTER_WIDTH;
use crate::tree::packed::PackedMap;
use crate::{Answer, Chunk};
use bincode::{Decode, Encode};
use common::wire::client_master::ReplicaCount;
use common::wire::erasure::CodedTotals;
use common::{ChunkHandle, Code, Epoch, ErasureCode, Refusal, StoreId};
use imbl::OrdMap;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The additional record of an erasure-coded chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Coding {
    /// The epoch with which the strips are labelled, to distinguish them from strips of another conversion.
    pub label_epoch: Epoch,
    /// The chunk's length in bytes when it was coded.
    pub length: u32,
    /// The configured number of replicas, for a conversion back to replicas.
    pub replicas: u8,
}

/// The chunk tables, as they are saved in a Raft snapshot.
#[derive(Clone, Debug)]
pub(crate) struct ChunkTables {
    pub chunks: PackedMap<ChunkHandle, Chunk>,
    /// Replica sets by number, so that a chunk refers to its replicas with 4 bytes.
    pub sets: OrdMap<u32, Vec<StoreId>>,
    /// The store lists of coded chunks. They are numbered apart from `sets`, and do not count towards the
    /// scatter width.
    pub strip_sets: OrdMap<u32, Vec<StoreId>>,
    pub codings: PackedMap<ChunkHandle, Coding>,
    pub next_chunk: u64,
    pub next_set: u32,
}

impl ChunkTables {
    pub fn new() -> ChunkTables {
        let (sets, strip_sets) = Default::default();
        ChunkTables {
            chunks: PackedMap::new(),
            sets,
            strip_sets,
            codings: PackedMap::new(),
            next_chunk: 1,
            next_set: 1,
        }
    }

    /// Whether the other tables have all that the chunks refer to. `index` is that of the chunks.
    fn is_consistent(&self, index: &ChunkIndex) -> bool {
        let mut coded_chunks = 0;
        let has_stores = index.counts().all(|(key, count)| match ErasureCode::from_number(key.replication) {
            Some(code) => {
                coded_chunks += count;
                self.strip_sets.get(&key.replica_set).is_some_and(|stores| stores.len() == code.strips())
            }
            None => self.sets.contains_key(&key.replica_set),
        });
        has_stores
            && coded_chunks == self.codings.len() as u64
            && self
                .codings
                .iter()
                .all(|(handle, _)| self.chunks.get(&handle).is_some_and(|chunk| chunk.code().is_some()))
    }
}

/// Adds a coded chunk to the totals, or takes it away.
fn update_coded_totals(
    totals: &mut CodedTotals,
    code: ErasureCode,
    coding: Coding,
    change: fn(u64, u64) -> u64,
) {
    let bytes = u64::from(coding.length);
    totals.chunks = change(totals.chunks, 1);
    totals.bytes = change(totals.bytes, bytes);
    totals.stored_bytes = change(totals.stored_bytes, code.stored_bytes(coding.length));
    totals.replicated_bytes = change(totals.replicated_bytes, bytes * u64::from(coding.replicas));
}

#[derive(Clone, Debug)]
pub(crate) struct Chunks {
    tables: ChunkTables,
    index: ChunkIndex,
    set_ids: OrdMap<Vec<StoreId>, u32>,
    strip_set_ids: OrdMap<Vec<StoreId>, u32>,
    coded_totals: CodedTotals,
    /// For each store, the others that share a replica set with it, in order (`placement::SCATTER_WIDTH`).
    partners: OrdMap<StoreId, Arc<Vec<StoreId>>>,
}

impl std::ops::Deref for Chunks {
    type Target = PackedMap<ChunkHandle, Chunk>;

    fn deref(&self) -> &Self::Target {
        &self.tables.chunks
    }
}

impl Chunks {
    /// Returns `None` if the tables contradict each other.
    pub fn restore(tables: ChunkTables) -> Option<Chunks> {
        let index = ChunkIndex::of(tables.chunks.iter());
        let sets = tables.sets.clone();
        if !tables.is_consistent(&index) {
            return None;
        }

        let strip_set_ids = tables.strip_sets.iter().map(|(id, stores)| (stores.clone(), *id)).collect();
        let mut coded = CodedTotals::default();
        for (handle, coding) in tables.codings.iter() {
            update_coded_totals(
                &mut coded,
                tables.chunks[&handle].code().expect("the tables are sound"),
                *coding,
                u64::wrapping_add,
            );
        }

        let mut chunks = Chunks {
            tables,
            index,
            set_ids: OrdMap::new(),
            strip_set_ids,
            coded_totals: coded,
            partners: OrdMap::new(),
        };
        sets.into_iter().for_each(|(id, members)| chunks.index_set(id, members));
        Some(chunks)
    }

    /// Whether each chunk has its list of stores, and each coded one its label.
    pub fn is_consistent(&self) -> bool {
        self.tables.is_consistent(&ChunkIndex::of(self.tables.chunks.iter()))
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
        self.iter_from(ChunkHandle(handle.0.saturating_add(1)))
    }

    pub fn holders(&self, chunk: &Chunk) -> ChunkStores<'_> {
        self.holders_of(key_of(chunk))
    }

    /// The stores of all chunks with this index key.
    pub fn holders_of(&self, key: ReplicaSetKey) -> ChunkStores<'_> {
        let ReplicaSetKey { replica_set: set, replication: want } = key;
        match ErasureCode::from_number(want) {
            Some(code) => ChunkStores::Strips { stores: &self.tables.strip_sets[&set], code },
            None => ChunkStores::Replicas { stores: &self.tables.sets[&set], want: want.into() },
        }
    }

    /// The stores of a chunk that exists, each with the handle of its replica or strip.
    pub fn copies(&self, handle: ChunkHandle) -> Vec<(StoreId, ChunkHandle)> {
        match self.holders(&self[&handle]) {
            ChunkStores::Replicas { stores, .. } => stores.iter().map(|store| (*store, handle)).collect(),
            ChunkStores::Strips { stores, .. } => stores.iter().copied().zip(handle.strips()).collect(),
        }
    }

    /// The sets in use, and the number of chunks with each.
    pub fn sets(&self) -> impl Iterator<Item = (ChunkStores<'_>, u64)> {
        self.index.counts().map(|(of, chunks)| (self.holders_of(of), chunks))
    }

    pub fn coding(&self, handle: ChunkHandle) -> Option<Coding> {
        self.tables.codings.get(&handle).copied()
    }

    pub fn coded_totals(&self) -> CodedTotals {
        self.coded_totals
    }

    pub fn replica_counts(&self, is_live: impl Fn(StoreId) -> bool) -> Vec<ReplicaCount> {
        let mut counts: BTreeMap<(usize, usize), u64> = BTreeMap::new();
        for (holders, chunks) in self.sets() {
            *counts
                .entry((
                    holders.redundancy(&is_live).min(holders.full_redundancy()),
                    holders.full_redundancy(),
                ))
                .or_default() += chunks;
        }
        let count = |((live, want), chunks)| ReplicaCount { want: want as u8, live: live as u8, chunks };
        counts.into_iter().map(count).collect()
    }

    /// A handle that no chunk has had before.
    pub fn allocate_handle(&mut self) -> ChunkHandle {
        self.tables.next_chunk += 1;
        ChunkHandle::new(0, self.tables.next_chunk - 1)
    }

    /// Skips all handles up to the counter `last`, and `more` others.
    pub fn skip_handles(&mut self, last: u64, more: u64) {
        self.tables.next_chunk = self.tables.next_chunk.max(last + 1) + more;
    }

    pub fn put(&mut self, handle: ChunkHandle, mut chunk: Chunk) {
        if chunk.code().is_none() {
            let present = || self.holders(&chunk).replicas().len();
            chunk.attained = chunk.attained.with_present(present, chunk.replication);
        }
        let before = self.tables.chunks.insert(handle, chunk.clone());
        self.index.replace(handle, before.as_ref(), Some(&chunk));
        if let Some(before) = before.filter(|before| before.replication != chunk.replication) {
            self.forget_coding(handle, &before);
        }
    }

    /// Adds or replaces a chunk that has strips on these stores. Its `set` and `want` are replaced.
    pub fn put_coded(
        &mut self,
        handle: ChunkHandle,
        chunk: Chunk,
        code: ErasureCode,
        stores: Vec<StoreId>,
        coding: Coding,
    ) {
        assert_eq!(stores.len(), code.strips(), "{handle} needs a store for each strip");
        let set = *self.strip_set_ids.entry(stores.clone()).or_insert(self.tables.strip_sets.len() as u32);
        self.tables.strip_sets.insert(set, stores);
        self.put(handle, Chunk { replica_set: set, replication: code.number(), ..chunk });
        if let Some(before) = self.tables.codings.insert(handle, coding) {
            update_coded_totals(&mut self.coded_totals, code, before, u64::wrapping_sub);
        }
        update_coded_totals(&mut self.coded_totals, code, coding, u64::wrapping_add);
    }

    fn forget_coding(&mut self, handle: ChunkHandle, chunk: &Chunk) {
        if let Some(code) = chunk.code() {
            let coding = self.tables.codings.remove(&handle).expect("each coded chunk has one");
            update_coded_totals(&mut self.coded_totals, code, coding, u64::wrapping_sub);
        }
    }

    pub fn change(&mut self, handle: ChunkHandle, how: impl FnOnce(&mut Chunk)) {
        let mut chunk = self[&handle].clone();
        how(&mut chunk);
        self.put(handle, chunk);
    }

    pub fn remove(&mut self, handle: ChunkHandle) -> Option<Chunk> {
        let chunk = self.tables.chunks.remove(&handle)?;
        self.index.replace(handle, Some(&chunk), None);
        self.forget_coding(handle, &chunk);
        Some(chunk)
    }

    /// The number of a replica set, which may be new.
    pub fn intern_set(&mut self, members: Vec<StoreId>) -> u32 {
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
        for store in &members {
            for other in members.iter().filter(|other| *other != store) {
                if let Err(at) = self.partners_of(*store).binary_search(other) {
                    Arc::make_mut(self.partners.entry(*store).or_default()).insert(at, *other);
                }
            }
        }
        self.set_ids.insert(members, id);
    }

    /// The other stores that share a replica set with this one, in order.
    pub fn partners_of(&self, store: StoreId) -> &[StoreId] {
        self.partners.get(&store).map_or(&[], |partners| partners.as_slice())
    }
}

impl Storage {
    pub(crate) fn widens_scatter(&self, a: StoreId, b: StoreId) -> bool {
        let partners = self.chunks.partners_of(a);
        partners.binary_search(&b).is_err()
            && (partners.len() >= SCATTER_WIDTH || self.scatter_width(b) >= SCATTER_WIDTH)
    }

    /// The number of other stores with which `store` shares chunks.
    pub fn scatter_width(&self, store: StoreId) -> usize {
        self.chunks.partners_of(store).len()
    }

    /// How many chunks have how many live replicas, fewest first. Surplus replicas do not count.
    pub fn replica_counts(&self, is_live: impl Fn(StoreId) -> bool) -> Vec<ReplicaCount> {
        self.chunks.replica_counts(is_live)
    }
}
