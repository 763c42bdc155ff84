//! Chunks: their replicas, epochs and lengths.

pub(crate) mod index;
pub mod placement;
pub(crate) mod store_details;
pub(crate) mod store_positions;
pub(crate) mod stores;

use crate::{Answer, Metadata};
use bincode::{Decode, Encode};
use common::limits::{CHUNK_BYTES_MAX, MIN_REPLICAS};
use common::wire::ChunkConfig;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{ChunkReport, Policy};
use common::{ChunkHandle, Code, Epoch, FileId, Refusal, StoreId};
use placement::{PlacementRequest, place};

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
    /// The number of its replica set in `Metadata::sets`. The set is in chain order.
    pub set: u32,
    /// The replica that orders the writes.
    pub primary: StoreId,
    /// The configured number of replicas.
    pub want: u8,
    /// Whether the length is final.
    pub sealed: bool,
}

impl Metadata {
    /// A chunk by its handle.
    pub fn chunk(&self, handle: ChunkHandle) -> Option<&Chunk> {
        self.chunks.get(&handle)
    }

    /// The replicas of a chunk, in chain order.
    pub fn members_of(&self, chunk: &Chunk) -> &[StoreId] {
        &self.sets[&chunk.set]
    }

    /// The configuration of a chunk. The leader sets `wait_ms`, since only it knows how long leases still
    /// last.
    pub fn config(&self, handle: ChunkHandle) -> Answer<ChunkConfig> {
        let chunk = self.chunks.get(&handle).ok_or_else(|| Refusal::new(Code::NoSuchChunk, handle))?;
        Ok(ChunkConfig {
            handle,
            epoch: chunk.epoch,
            primary: chunk.primary,
            members: self.members_of(chunk).to_vec(),
            sealed: chunk.sealed.then_some(chunk.length),
            wait_ms: 0,
        })
    }

    /// All that the masters know about a chunk, except for what only the leader knows.
    pub fn explain(&self, handle: ChunkHandle) -> Answer<ChunkReport> {
        let config = self.config(handle)?;
        let chunk = &self.chunks[&handle];
        let stay = self.staying(handle, chunk);
        Ok(ChunkReport {
            want: chunk.want,
            length: chunk.length,
            file: chunk.file,
            path: self.tree.path_of(chunk.file),
            kept: self.kept_for(handle),
            fork_of: self.fork_of.get(&handle).copied(),
            forks: self.forks_of(handle),
            leaving: config.members.iter().copied().filter(|m| !stay.contains(m)).collect(),
            target: self.repair(handle).map(|r| r.target),
            old: self.old_copies_of(handle),
            unconfirmed: self.removed_from(handle).into_iter().map(|(store, _)| store).collect(),
            lacking: None,
            config,
        })
    }

    /// Creates a chunk and chooses its replicas.
    pub(crate) fn new_chunk(
        &mut self,
        file: FileId,
        policy: &Policy,
        near: &str,
        salt: u64,
    ) -> Answer<ChunkHandle> {
        let want = policy.replication.expect("an effective policy is complete");
        let wish = PlacementRequest {
            replicas: want as usize,
            chunk_bytes: policy.chunk_bytes.expect("an effective policy is complete"),
            label: policy.label.as_deref().unwrap_or(""),
            near,
            salt,
        };
        let members = place(self, &wish);
        if members.len() < MIN_REPLICAS.min(want as usize) {
            let about = format!("{} of {want} replicas could be placed", members.len());
            return Err(Refusal::new(Code::NoServers, about));
        }
        for id in &members {
            let mut store = self.stores[id].clone();
            store.placed(self.clock_ns);
            self.stores.insert(*id, store);
        }
        let handle = self.name_chunk();
        let primary = members[0];
        let epoch = Epoch::first(self.generation);
        let set = self.intern(members);
        self.put_chunk(handle, Chunk { epoch, length: 0, file, set, primary, want, sealed: false });
        Ok(handle)
    }

    /// The handle of the next new chunk. Later chunks get higher ones.
    pub fn next_chunk(&self) -> ChunkHandle {
        ChunkHandle::new(0, self.next_chunk)
    }

    /// A handle that no chunk has had before.
    pub(crate) fn name_chunk(&mut self) -> ChunkHandle {
        let handle = self.next_chunk();
        self.next_chunk += 1;
        handle
    }

    /// Adds or replaces a chunk. Nothing else may insert one, because this also keeps the index of chunks.
    pub(crate) fn put_chunk(&mut self, handle: ChunkHandle, chunk: Chunk) {
        let before = self.chunks.insert(handle, chunk.clone());
        self.chunk_index.replace(handle, before.as_ref(), Some(&chunk));
    }

    pub(crate) fn intern(&mut self, members: Vec<StoreId>) -> u32 {
        if let Some(id) = self.set_ids.get(&members) {
            return *id;
        }
        let id = self.next_set;
        self.next_set += 1;
        for a in &members {
            for b in members.iter().filter(|b| *b != a) {
                self.partners.insert((*a, *b), ());
            }
        }
        self.sets.insert(id, members.clone());
        self.set_ids.insert(members, id);
        id
    }

    /// Refuses with `Frozen` if too few live replicas would remain without these.
    pub fn may_remove(&self, handle: ChunkHandle, remove: &[StoreId]) -> Result<(), Refusal> {
        let chunk = self.chunks.get(&handle).ok_or_else(|| Refusal::new(Code::NoSuchChunk, handle))?;
        let members = self.members_of(chunk);
        let live = members.iter().filter(|m| !remove.contains(m) && self.is_up(**m)).count();
        let too_few = live < self.live_replicas_min(chunk) && !self.must_leave_first(chunk, remove);
        if members.iter().any(|m| remove.contains(m)) && too_few {
            let about = format!("{handle}: {live} of {} members are alive", members.len());
            return Err(Refusal::new(Code::Frozen, about));
        }
        Ok(())
    }

    /// Starts a new epoch: replicas leave, the primary changes, or the same primary starts over. If fewer
    /// live replicas than the minimum would remain (`live_replicas_min`), the chunk is *frozen*: this refuses
    /// the change until replicas return, a new one joins, or missing ones are declared lost.
    pub(crate) fn reconfigure(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        remove: &[StoreId],
        primary: Option<StoreId>,
    ) -> Answer<StoreReply> {
        let chunk = self.chunks.get(&handle).ok_or_else(|| Refusal::new(Code::NoSuchChunk, handle))?;
        if chunk.epoch != epoch {
            return Ok(StoreReply::Config(self.config(handle)?));
        }
        self.may_remove(handle, remove)?;
        let mut chunk = chunk.clone();
        let members = self.members_of(&chunk).iter().copied();
        let (leaving, stay): (Vec<StoreId>, Vec<StoreId>) = members.partition(|m| remove.contains(m));
        let present = Some(chunk.primary).filter(|p| stay.contains(p));
        let live_ones = stay.iter().copied().filter(|m| self.is_up(*m));
        let next_live = live_ones.min_by_key(|m| self.stores[m].suspected);
        let wanted = primary.filter(|p| stay.contains(p));
        let leads = wanted.or(present).or(next_live);
        chunk.primary = leads.ok_or_else(|| Refusal::new(Code::Frozen, handle))?;
        chunk.epoch = epoch.next();
        chunk.set = self.intern(stay);
        let now = chunk.epoch;
        self.put_chunk(handle, chunk);
        self.repairs.remove(&handle);
        self.moving.remove(&handle);
        for id in leaving {
            self.instruct_removal(id, handle, now);
        }
        self.discard_old_copies(handle);
        Ok(StoreReply::Config(self.config(handle)?))
    }

    /// Seals a chunk, so that its length is final. If it is sealed already, it keeps its length.
    pub(crate) fn seal(&mut self, handle: ChunkHandle, epoch: Epoch, length: u64) -> Answer<StoreReply> {
        let chunk = self.chunks.get(&handle).ok_or_else(|| Refusal::new(Code::NoSuchChunk, handle))?;
        if !chunk.sealed {
            if chunk.epoch != epoch {
                return Err(Refusal::new(Code::StaleEpoch, handle));
            }
            if length > CHUNK_BYTES_MAX {
                return Err(Refusal::new(Code::BadArgument, "a chunk has at most 64 MiB"));
            }
            self.set_length(handle, length, true);
        }
        Ok(StoreReply::Config(self.config(handle)?))
    }

    /// Sets a chunk's length, in the chunk and in its file.
    pub(crate) fn set_length(&mut self, handle: ChunkHandle, length: u64, sealed: bool) {
        let mut chunk = self.chunks[&handle].clone();
        chunk.length = length;
        chunk.sealed |= sealed;
        let file = chunk.file;
        self.put_chunk(handle, chunk);
        if self.tree.inodes.contains_key(&file) {
            self.tree.change_file(file, |inode| inode.set_length(handle, length, sealed));
        }
    }

    /// Deletes a chunk. Its stores get the instruction to delete their copies until they confirm it.
    pub(crate) fn delete_chunk(&mut self, handle: ChunkHandle) {
        let Some(chunk) = self.chunks.remove(&handle) else {
            return;
        };
        self.chunk_index.replace(handle, Some(&chunk), None);
        for id in self.sets[&chunk.set].clone() {
            self.instruct_removal(id, handle, Epoch::DELETED);
        }
        // Removed replicas may have old copies, and a joining one an incomplete copy. These are deleted, too.
        for id in self.old_copies_of(handle) {
            self.old_copies.remove(&(handle, id));
            self.instruct_removal(id, handle, Epoch::DELETED);
        }
        self.repairs.remove(&handle);
        self.moving.remove(&handle);
        self.end_forks_of(handle);
    }
}
