//! Owns `Chunks` with their replicas, epochs and lengths, `Removals` that stores have yet to carry out, and
//! `RepairAttempts`. The changes here keep these and `Stores` in agreement. Of files, they change only
//! lengths.

pub(crate) mod attempts;
pub(crate) mod index;
pub mod placement;
pub(crate) mod removals;
pub(crate) mod table;

use crate::{Answer, Chunk, Metadata, require};
use common::limits::{CHUNK_BYTES_MAX, MIN_REPLICAS};
use common::wire::ChunkConfig;
use common::wire::chunk_master::{Register, StoreReply};
use common::wire::client_master::{ChunkReport, Policy};
use common::{ChunkHandle, Code, Epoch, FileId, Refusal, ServerId, SessionId, StoreId};
use placement::{PlacementRequest, place};

impl Metadata {
    /// A chunk by its handle.
    pub fn chunk(&self, handle: ChunkHandle) -> Option<&Chunk> {
        self.chunks.get(&handle)
    }

    /// The configuration of a chunk. The leader sets `wait_ms`, since only it knows how long leases still
    /// last.
    pub fn config(&self, handle: ChunkHandle) -> Answer<ChunkConfig> {
        let chunk = self.chunks.find(handle)?;
        Ok(ChunkConfig {
            handle,
            epoch: chunk.epoch,
            primary: chunk.primary,
            members: self.chunks.members(chunk.set).to_vec(),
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
            kept: self.snapshots.kept_for(handle),
            fork_of: self.snapshots.origin_of(handle),
            forks: self.snapshots.forks_of(handle),
            leaving: config.members.iter().copied().filter(|m| !stay.contains(m)).collect(),
            target: self.repair(handle).map(|r| r.target),
            old: self.removals.old_copies_of(handle),
            unconfirmed: self.removals.removed_from(handle).into_iter().map(|(store, _)| store).collect(),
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
        let about = format_args!("{} of {want} replicas could be placed", members.len());
        require(members.len() >= MIN_REPLICAS.min(want as usize), Code::NoServers, about)?;
        members.iter().for_each(|id| self.stores.on_placed(*id, self.clock_ns));
        let handle = self.chunks.take_handle();
        let primary = members[0];
        let epoch = Epoch::first(self.generation);
        let set = self.chunks.intern(members);
        self.chunks.put(handle, Chunk { epoch, length: 0, file, set, primary, want, sealed: false });
        Ok(handle)
    }

    /// The handle of the next new chunk. Later chunks get higher ones.
    pub fn next_chunk(&self) -> ChunkHandle {
        ChunkHandle::new(0, self.chunks.tables().next_chunk)
    }

    /// Refuses with `Frozen` if too few live replicas would remain without these.
    pub fn may_remove(&self, handle: ChunkHandle, remove: &[StoreId]) -> Result<(), Refusal> {
        let chunk = self.chunks.find(handle)?;
        let members = self.chunks.members(chunk.set);
        let live = members.iter().filter(|m| !remove.contains(m) && self.stores.is_up(**m)).count();
        let too_few = live < self.live_replicas_min(chunk) && !self.must_leave_first(chunk, remove);
        let about = format_args!("{handle}: {live} of {} members are alive", members.len());
        require(!too_few || !members.iter().any(|m| remove.contains(m)), Code::Frozen, about)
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
        let chunk = self.chunks.find(handle)?;
        if chunk.epoch != epoch {
            return Ok(StoreReply::Config(self.config(handle)?));
        }
        self.may_remove(handle, remove)?;
        let mut chunk = chunk.clone();
        let members = self.chunks.members(chunk.set).iter().copied();
        let (leaving, stay): (Vec<StoreId>, Vec<StoreId>) = members.partition(|m| remove.contains(m));
        let present = Some(chunk.primary).filter(|p| stay.contains(p));
        let live_ones = stay.iter().copied().filter(|m| self.stores.is_up(*m));
        let next_live = live_ones.min_by_key(|m| self.stores[m].suspected);
        let wanted = primary.filter(|p| stay.contains(p));
        let leads = wanted.or(present).or(next_live);
        chunk.primary = leads.ok_or_else(|| Refusal::new(Code::Frozen, handle))?;
        chunk.epoch = epoch.next();
        chunk.set = self.chunks.intern(stay);
        let now = chunk.epoch;
        self.chunks.put(handle, chunk);
        self.repairs.cancel(handle);
        for id in leaving {
            self.removals.instruct(&self.stores, id, handle, now);
        }
        self.discard_old_copies(handle);
        Ok(StoreReply::Config(self.config(handle)?))
    }

    /// Seals a chunk, so that its length is final. If it is sealed already, it keeps its length.
    pub(crate) fn seal(&mut self, handle: ChunkHandle, epoch: Epoch, length: u64) -> Answer<StoreReply> {
        let chunk = self.chunks.find(handle)?;
        if !chunk.sealed {
            require(chunk.epoch == epoch, Code::StaleEpoch, handle)?;
            require(length <= CHUNK_BYTES_MAX, Code::BadArgument, "a chunk has at most 64 MiB")?;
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
        self.chunks.put(handle, chunk);
        if self.tree.inodes.contains_key(&file) {
            self.tree.change_file(file, |inode| inode.set_length(handle, length, sealed));
        }
    }

    /// Deletes a chunk. Its stores get the instruction to delete their copies until they confirm it.
    pub(crate) fn delete_chunk(&mut self, handle: ChunkHandle) {
        let Some(chunk) = self.chunks.remove(handle) else { return };
        for id in self.chunks.members(chunk.set).iter().copied() {
            self.removals.instruct(&self.stores, id, handle, Epoch::DELETED);
        }
        // Removed replicas may have old copies, and a joining one an incomplete copy. These are deleted, too.
        for id in self.removals.old_copies_of(handle) {
            self.removals.forget_old_copy(handle, id);
            self.removals.instruct(&self.stores, id, handle, Epoch::DELETED);
        }
        self.repairs.cancel(handle);
        self.snapshots.end_forks_of(handle, &mut self.removals);
    }

    /// A store registers and gets a lease. Its process holds the lock of the data directory, so an earlier
    /// process is dead or has stopped. Therefore it can no longer serve chunks that the store was removed
    /// from.
    ///
    /// A store does not report its chunks. The masters know them: the replicas of each chunk are in their
    /// log, and a store confirms each instruction to delete. So the restart of a store, or a new leader,
    /// costs the same with a million chunks as with one.
    pub(crate) fn register(&mut self, register: &Register, by: Option<ServerId>) -> Answer<StoreReply> {
        self.may_register(register, by)?;
        let (store, server, session) = self.stores.register(register, by, self.clock_ns)?;
        self.removals.settle(store);
        Ok(StoreReply::Registered { store, server, session, next_chunk: self.next_chunk() })
    }

    /// Ends a lease. The store stays a replica of its chunks until a write or a repair needs another one.
    pub(crate) fn store_down(&mut self, id: StoreId, session: SessionId) -> Answer<StoreReply> {
        if self.stores.end_lease(id, session)? {
            self.removals.settle(id);
        }
        Ok(StoreReply::Done)
    }
}
