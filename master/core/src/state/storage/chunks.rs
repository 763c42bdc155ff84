//! `Chunks` with their replicas, epochs and lengths, the `Removals` that stores have yet to carry out, and
//! the `RepairAttempts` and jobs in progress. The changes here keep these and `Stores` in agreement.

pub(crate) mod attempts;
pub(crate) mod holders;
pub(crate) mod index;
pub(crate) mod jobs;
mod old_copies;
pub(crate) mod record;
pub(crate) mod removals;
pub(crate) mod table;

use super::Storage;
use super::placement::{PlacementHint, PlacementRequest, is_sampled, place_within};
use super::stores::fullness::FillLimit;
use crate::state::Step;
use crate::{Access, Answer, Chunk, require};
use common::limits::MIN_REPLICAS;
use common::wire::ChunkConfig;
use common::wire::chunk_master::{Register, StoreReply};
use common::wire::client_master::Policy;
use common::wire::strips::CodedConfig;
use common::{ChunkHandle, Code, Epoch, FileId, Mutant, Refusal, ServerId, SessionId, StoreId};
use holders::ChunkStores;
use record::AttainedReplicas;
use table::Coding;

impl Storage {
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

    pub(super) fn coded_config(&self, handle: ChunkHandle, chunk: &Chunk) -> Option<CodedConfig> {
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

    /// Creates a chunk and chooses its replicas.
    pub(crate) fn new_chunk(
        &mut self,
        step: Step,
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

        if is_sampled(self, step) {
            self.stores.keep_pool(request.label);
        }
        let members = place_within(self, step, &request, room);
        let about = format_args!("{} of {want} replicas could be placed", members.len());
        require(members.len() >= MIN_REPLICAS.min(want as usize), Code::NoServers, about)?;
        members.iter().for_each(|id| self.stores.on_placed(*id, step.clock_ns));

        let handle = self.chunks.allocate_handle();
        let primary = members[0];
        let epoch = Epoch::first(step.generation);
        // A replica whose server is down or full counts as lost. One for which no server exists is a wish.
        let is_whole = members.len() == request.replicas;
        let servers = if is_whole { 0 } else { self.stores.servers_in_use(request.label) };
        let attained = AttainedReplicas::new(step.rules, members.len().max(servers), want);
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
    pub(crate) fn may_remove_replicas(
        &self,
        step: Step,
        handle: ChunkHandle,
        remove: &[StoreId],
    ) -> Result<(), Refusal> {
        let chunk = self.chunks.find(handle)?;
        let members = self.chunks.holders(chunk).replicas();
        let live = members.iter().filter(|m| !remove.contains(m) && self.stores.is_up(**m)).count();
        let too_few =
            live < self.live_replicas_min(chunk) && !self.must_free_replica_slot(step, chunk, remove);
        let about = format_args!("{handle}: {live} of {} members are alive", members.len());
        require(!too_few || !members.iter().any(|m| remove.contains(m)), Code::Frozen, about)
    }

    /// Starts a new epoch: replicas leave, the primary changes, or the same primary starts over. If fewer
    /// live replicas than the minimum would remain (`live_replicas_min`), the chunk is *frozen*: this refuses
    /// the change until replicas return, a new one joins, or missing ones are declared lost. A coded chunk
    /// keeps all its stores, so only its primary can change.
    pub(crate) fn reconfigure(
        &mut self,
        step: Step,
        handle: ChunkHandle,
        epoch: Epoch,
        remove: &[StoreId],
        primary: Option<StoreId>,
    ) -> Answer<StoreReply> {
        let chunk = self.chunks.find(handle)?;
        if chunk.epoch != epoch {
            return self.config_for_store(handle);
        }
        self.may_remove_replicas(step, handle, remove)?;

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
        self.discard_copies_of_earlier_epochs(step, handle, None);
        self.config_for_store(handle)
    }

    /// A store registers and gets a lease. Its process holds the lock of the data directory, so an earlier
    /// process is dead or has stopped. Therefore it can no longer serve chunks that the store was removed
    /// from.
    ///
    /// A store does not report its chunks. The masters know them: the replicas of each chunk are in their
    /// log, and a store confirms each instruction to delete. So the restart of a store, or a new leader,
    /// costs the same with a million chunks as with one.
    pub(crate) fn register_store(
        &mut self,
        step: Step,
        access: &Access,
        register: &Register,
        by: Option<ServerId>,
    ) -> Answer<StoreReply> {
        access.may_register(step, self, register, by)?;
        let (store, server, session) = self.stores.register(step.rules, register, by, step.clock_ns)?;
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

    /// Forgets a chunk that exists, and orders the deletion of all its copies.
    pub(crate) fn remove_chunk(&mut self, handle: ChunkHandle) {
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
    }

    /// The configuration of a chunk.
    ///
    /// # Errors
    /// The chunk does not exist, or is lost.
    pub fn config_unless_lost(&self, handle: ChunkHandle) -> Answer<ChunkConfig> {
        require(!self.is_lost(handle), Code::Lost, handle)?;
        self.config(handle)
    }
}
