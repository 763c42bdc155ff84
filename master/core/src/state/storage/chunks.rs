//! Owns `Chunks` with their replicas, epochs and lengths, `Removals` that stores have yet to carry out, and
//! the `RepairAttempts` and jobs in progress. The changes here keep these and `Stores` in agreement. Of
//! files, they change only lengths.

pub(crate) mod attempts;
pub(crate) mod holders;
pub(crate) mod index;
pub(crate) mod jobs;
mod old_copies;
pub mod placement;
pub(crate) mod record;
pub(crate) mod removals;
pub(crate) mod table;

use crate::stores::fullness::FillLimit;
use crate::{Answer, Chunk, Metadata, require};
use common::limits::{CHUNK_BYTES_MAX, MIN_REPLICAS};
use common::wire::ChunkConfig;
use common::wire::chunk_master::{Register, StoreReply};
use common::wire::client_master::{ChunkReport, Policy};
use common::wire::strips::CodedConfig;
use common::{ChunkHandle, Code, Epoch, FileId, Mutant, Refusal, ServerId, SessionId, StoreId};
use holders::ChunkStores;
use placement::{PlacementHint, PlacementRequest, place_within};
use record::AttainedReplicas;
use table::Coding;

impl Metadata {
    pub fn chunk(&self, handle: ChunkHandle) -> Option<&Chunk> {
        self.chunks.get(&handle)
    }

    /// Whether a store should have this replica or strip.
    pub fn uses_copy(&self, store: StoreId, copy: ChunkHandle) -> bool {
        self.chunks.contains_key(&copy.chunk()) && self.chunks.copies(copy.chunk()).contains(&(store, copy))
    }

    /// The configuration of a chunk, without `wait_ms`, which only the leader knows. Stores need
    /// `config_for_store`, which differs for coded chunks.
    pub fn config(&self, handle: ChunkHandle) -> Answer<ChunkConfig> {
        let chunk = self.chunks.find(handle)?;
        if let Some(coded) = self.coded_config(handle, chunk) {
            return Ok(coded.for_clients());
        }
        Ok(ChunkConfig {
            handle,
            epoch: chunk.epoch,
            primary: chunk.primary,
            members: self.chunks.holders(chunk).replicas().to_vec(),
            sealed: chunk.sealed.then_some(chunk.length),
            wait_ms: 0,
        })
    }

    /// The configuration of a chunk, as an answer to a store.
    pub fn config_for_store(&self, handle: ChunkHandle) -> Answer<StoreReply> {
        match self.coded_config(handle, self.chunks.find(handle)?).filter(|_| !Mutant::CodedMadeEmpty.on()) {
            Some(coded) => Ok(StoreReply::Coded(coded)),
            None => self.config(handle).map(StoreReply::Config),
        }
    }

    pub(crate) fn coded_config(&self, handle: ChunkHandle, chunk: &Chunk) -> Option<CodedConfig> {
        let ChunkStores::Strips { stores, code } = self.chunks.holders(chunk) else { return None };
        let Coding { label_epoch: label, length: coded_length, .. } = self.chunks.coding(handle)?;
        let Chunk { epoch, primary, length, .. } = *chunk;
        Some(CodedConfig {
            handle,
            epoch,
            primary,
            stores: stores.to_vec(),
            code,
            label,
            coded_length,
            length,
        })
    }

    /// A report on a chunk from the replicated state. The leader adds `lacking`.
    pub fn explain_chunk(&self, handle: ChunkHandle) -> Answer<ChunkReport> {
        let config = self.config(handle)?;
        let chunk = &self.chunks[&handle];
        let stay = self.staying_stores(handle, chunk);
        Ok(ChunkReport {
            want: self.chunks.holders(chunk).full_redundancy() as u8,
            length: chunk.length,
            file: chunk.file,
            path: self.tree.path_of(chunk.file),
            kept: self.snapshots.snapshot_keeping(handle),
            fork_of: self.snapshots.origin_of(handle),
            forks: self.snapshots.forks_of(handle),
            leaving: config.members.iter().copied().filter(|m| !stay.contains(m)).collect(),
            target: self
                .repair(handle)
                .map(|r| r.target)
                .or_else(|| self.jobs.get(&handle)?.rebuild_target()),
            old: self.removals.old_copies_of(handle),
            unconfirmed: self
                .removals
                .unconfirmed_stores(handle)
                .into_iter()
                .map(|(store, _)| store)
                .collect(),
            lacking: None,
            config,
        })
    }

    /// Creates a chunk and chooses its replicas.
    pub(crate) fn new_chunk(
        &mut self,
        file: FileId,
        policy: &Policy,
        hint: PlacementHint,
        room: FillLimit,
    ) -> Answer<ChunkHandle> {
        let want = policy.replication.expect("an effective policy is complete");
        let request = PlacementRequest {
            replicas: want as usize,
            chunk_bytes: policy.chunk_bytes.expect("an effective policy is complete"),
            label: policy.label.as_deref().unwrap_or(""),
            client_rack: hint.near,
            salt: hint.salt,
        };
        if placement::is_sampled(self) {
            self.stores.keep_pool(request.label);
        }
        let members = place_within(self, &request, room);
        let about = format_args!("{} of {want} replicas could be placed", members.len());
        require(members.len() >= MIN_REPLICAS.min(want as usize), Code::NoServers, about)?;
        members.iter().for_each(|id| self.stores.on_placed(*id, self.clock_ns));
        let handle = self.chunks.allocate_handle();
        let primary = members[0];
        let epoch = Epoch::first(self.generation);
        // A replica whose server is down or full counts as lost. One for which no server exists is a wish.
        let is_whole = members.len() == request.replicas;
        let servers = if is_whole { 0 } else { self.stores.servers_in_use(request.label) };
        let attained = AttainedReplicas::new(self.rules, members.len().max(servers), want);
        let set = self.chunks.intern_set(members);
        self.chunks.put(
            handle,
            Chunk {
                epoch,
                length: 0,
                file,
                replica_set: set,
                primary,
                replication: want,
                sealed: false,
                attained,
            },
        );
        Ok(handle)
    }

    /// The handle of the next new chunk. Later chunks get higher ones.
    pub fn next_chunk(&self) -> ChunkHandle {
        ChunkHandle::new(0, self.chunks.tables().next_chunk)
    }

    /// Refuses with `Frozen` if removing these stores would leave the chunk too few live replicas.
    pub fn may_remove_replicas(&self, handle: ChunkHandle, remove: &[StoreId]) -> Result<(), Refusal> {
        let chunk = self.chunks.find(handle)?;
        let members = self.chunks.holders(chunk).replicas();
        let live = members.iter().filter(|m| !remove.contains(m) && self.stores.is_up(**m)).count();
        let too_few = live < self.live_replicas_min(chunk) && !self.must_free_replica_slot(chunk, remove);
        let about = format_args!("{handle}: {live} of {} members are alive", members.len());
        require(!too_few || !members.iter().any(|m| remove.contains(m)), Code::Frozen, about)
    }

    /// Starts a new epoch: replicas leave, the primary changes, or the same primary starts over. If fewer
    /// live replicas than the minimum would remain (`live_replicas_min`), the chunk is *frozen*: this refuses
    /// the change until replicas return, a new one joins, or missing ones are declared lost. A coded chunk
    /// keeps all its stores, so only its primary can change.
    pub(crate) fn reconfigure(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        remove: &[StoreId],
        primary: Option<StoreId>,
    ) -> Answer<StoreReply> {
        let chunk = self.chunks.find(handle)?;
        if chunk.epoch != epoch {
            return self.config_for_store(handle);
        }
        self.may_remove_replicas(handle, remove)?;
        let mut chunk = chunk.clone();
        let members = self.chunks.holders(&chunk).stores().iter().copied();
        let (leaving, stay): (Vec<StoreId>, Vec<StoreId>) = members.partition(|m| remove.contains(m));
        let present = Some(chunk.primary).filter(|p| stay.contains(p));
        let live_ones = stay.iter().copied().filter(|m| self.stores.is_up(*m));
        let next_live = live_ones.min_by_key(|m| self.stores[m].suspected);
        let wanted = primary.filter(|p| stay.contains(p));
        let leads = wanted.or(present).or(next_live);
        chunk.primary = leads.ok_or_else(|| Refusal::new(Code::Frozen, handle))?;
        chunk.epoch = epoch.next();
        if chunk.code().is_none() {
            chunk.replica_set = self.chunks.intern_set(stay);
            leaving
                .into_iter()
                .for_each(|id| self.removals.order_removal(&self.stores, id, handle, chunk.epoch));
        }
        self.chunks.put(handle, chunk);
        self.repairs.cancel(handle);
        self.abandon_job(handle);
        self.discard_copies_of_earlier_epochs(handle, None);
        self.config_for_store(handle)
    }

    /// Seals a chunk, so that its length is final. If it is sealed already, it keeps its length.
    pub(crate) fn seal(&mut self, handle: ChunkHandle, epoch: Epoch, length: u64) -> Answer<StoreReply> {
        let chunk = self.chunks.find(handle)?;
        if !chunk.sealed {
            require(chunk.epoch == epoch, Code::StaleEpoch, handle)?;
            require(length <= CHUNK_BYTES_MAX, Code::BadArgument, "a chunk has at most 64 MiB")?;
            self.set_length(handle, length, true);
        }
        self.config_for_store(handle)
    }

    /// Sets a chunk's length, in the chunk and in its file.
    pub(crate) fn set_length(&mut self, handle: ChunkHandle, length: u64, sealed: bool) {
        let mut chunk = self.chunks[&handle].clone();
        chunk.length = length;
        chunk.sealed |= sealed;
        let file = chunk.file;
        self.chunks.put(handle, chunk);
        if self.tree.inodes().contains_key(&file) {
            self.tree.change_file(file, |inode| inode.set_length(handle, length, sealed));
        }
    }

    /// Deletes a chunk. Its stores get the instruction to delete their copies until they confirm it.
    pub(crate) fn delete_chunk(&mut self, handle: ChunkHandle) {
        if !self.chunks.contains_key(&handle) {
            return;
        }
        self.abandon_job(handle);
        self.jobs.remove(&handle);
        for (id, copy) in self.chunks.copies(handle) {
            self.removals.order_removal(&self.stores, id, copy, Epoch::DELETED);
        }
        self.chunks.remove(handle);
        // Removed replicas may have old copies, and a joining one an incomplete copy. These are deleted, too.
        for (id, copy) in self.removals.old_copies_and_strips(handle) {
            self.removals.forget_old_copy(copy, id);
            self.removals.order_removal(&self.stores, id, copy, Epoch::DELETED);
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
    pub(crate) fn register_store(&mut self, register: &Register, by: Option<ServerId>) -> Answer<StoreReply> {
        self.may_register(register, by)?;
        let (store, server, session) = self.stores.register(self.rules, register, by, self.clock_ns)?;
        self.removals.confirm_all(store);
        Ok(StoreReply::Registered { store, server, session, next_chunk: self.next_chunk() })
    }

    /// Ends a lease. The store stays a replica of its chunks until a write or a repair needs another one.
    pub(crate) fn end_store_lease(&mut self, id: StoreId, session: SessionId) -> Answer<StoreReply> {
        if self.stores.end_lease(id, session)? {
            self.removals.confirm_all(id);
        }
        Ok(StoreReply::Done)
    }
}
