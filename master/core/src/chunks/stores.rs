//! Stores and their leases, which are called sessions in the code.

use crate::{Answer, Metadata};
use bincode::{Decode, Encode};
use common::limits::STORES_MAX;
use common::wire::StoreInfo;
use common::wire::chunk_master::{Register, ReplicaRemoval, StoreReply};
use common::{ChunkHandle, Code, Epoch, Refusal, ServerId, SessionId, StoreId};

/// Whether a store is in service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StoreState {
    /// It has this lease.
    Up(SessionId),
    /// Its last lease has ended.
    Down,
}

/// A data directory of a chunkserver.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoreRecord {
    /// The chunkserver.
    pub server: ServerId,
    /// What it reported when it registered. Capacity and use are kept up to date.
    pub register: Register,
    /// Whether it has a lease.
    pub state: StoreState,
    /// Chunks that were placed here recently, in units of 1/256 chunk, as of `recent_ns`. Halved at each
    /// multiple of `RECENT_HALVED_NS` of log time, at the same moments for all stores, so that they can be
    /// compared.
    pub recent: u32,
    /// Log time of the last placement.
    pub recent_ns: u64,
    /// Whether the store is suspected. Then it comes last in every choice, even with a lease.
    pub suspected: bool,
}

/// The size of a cluster that an administrator has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct AcceptedSize {
    pub voters: u64,
    pub servers: u64,
    /// The most replicas that files wanted then.
    pub replicas: u64,
}

/// Chunks that were placed recently count half after ten seconds.
const RECENT_HALVED_NS: u64 = 10_000_000_000;
/// One chunk in `StoreRecord::recent`.
const RECENT_ONE: u32 = 256;

impl StoreRecord {
    /// Its lease, if it has one.
    pub fn session(&self) -> Option<SessionId> {
        match self.state {
            StoreState::Up(session) => Some(session),
            StoreState::Down => None,
        }
    }

    /// Used bytes per thousand bytes of capacity.
    pub fn permille(&self) -> u64 {
        (self.register.used as u128 * 1000 / self.register.capacity.max(1) as u128) as u64
    }

    /// Chunks that were placed here recently, as of `clock_ns`, in units of 1/256 chunk.
    pub fn recent(&self, clock_ns: u64) -> u32 {
        let halvings = (clock_ns / RECENT_HALVED_NS).saturating_sub(self.recent_ns / RECENT_HALVED_NS);
        self.recent >> halvings.min(31)
    }

    pub(crate) fn placed(&mut self, clock_ns: u64) {
        self.recent = self.recent(clock_ns).saturating_add(RECENT_ONE);
        self.recent_ns = clock_ns;
    }
}

impl Metadata {
    /// A store by its id.
    pub fn store(&self, id: StoreId) -> Option<&StoreRecord> {
        self.stores.get(&id)
    }

    /// A store by the uuid of its directory.
    pub fn store_by_uuid(&self, uuid: u128) -> Option<(StoreId, &StoreRecord)> {
        self.stores.iter().find(|(_, s)| s.register.uuid == uuid).map(|(id, s)| (*id, s))
    }

    /// All stores, by id.
    pub fn all_stores(&self) -> impl Iterator<Item = (StoreId, &StoreRecord)> {
        self.stores.iter().map(|(id, store)| (*id, store))
    }

    /// The version of the store table.
    pub fn table_version(&self) -> u64 {
        self.table
    }

    /// The store table, as clients and chunkservers get it.
    pub fn store_table(&self) -> Vec<StoreInfo> {
        let info = |(id, s): (&StoreId, &StoreRecord)| StoreInfo {
            store: *id,
            server: s.server,
            rack: s.register.rack.clone(),
            addr: s.register.addr,
            up: s.session().is_some(),
            capacity: s.register.capacity,
            used: s.register.used,
            doubted: s.suspected,
            given_up: self.is_declared_lost(*id),
        };
        self.stores.iter().map(info).collect()
    }

    pub(crate) fn is_up(&self, id: StoreId) -> bool {
        self.stores.get(&id).is_some_and(|s| s.session().is_some())
    }

    /// A store registers and gets a lease. Its process holds the lock of the data directory, so an earlier
    /// process is dead or has stopped. Therefore it can no longer serve chunks that the store was removed
    /// from.
    ///
    /// A store does not report its chunks. The masters know them: the replicas of each chunk are in their
    /// log, and a store confirms each instruction to delete. So the restart of a store, or a new leader,
    /// costs the same with a million chunks as with one.
    ///
    /// `by` is the chunkserver if it has a certificate.
    pub(crate) fn register(&mut self, register: &Register, by: Option<ServerId>) -> Answer<StoreReply> {
        self.may_register(register, by)?;
        let known = self.store_by_uuid(register.uuid).map(|(id, s)| (id, s.clone()));
        let claimed = register.store;
        let id = match (&known, claimed) {
            (Some((id, old)), claimed) if claimed.is_none_or(|c| c == *id) => {
                if by.is_some_and(|by| by != old.server) {
                    let about = format!("{id} belongs to {}, which must pass it on", old.server);
                    return Err(Refusal::new(Code::WrongStore, about));
                }
                let moved =
                    old.register.dev_ino != register.dev_ino || old.register.boot_id != register.boot_id;
                if moved && old.session().is_some() {
                    let about = format!("{id} is in service elsewhere; is this directory a copy?");
                    return Err(Refusal::new(Code::StoreInUse, about));
                }
                if register.incarnation < old.register.incarnation {
                    return Err(Refusal::new(Code::StoreInUse, format!("{id}: an older incarnation")));
                }
                if self.is_declared_lost(*id) {
                    return Err(Refusal::new(Code::GivenUp, id));
                }
                *id
            }
            (None, None) if self.stores.len() < STORES_MAX => {
                let id = StoreId(self.next_store);
                self.next_store += 1;
                id
            }
            (None, None) => {
                return Err(Refusal::new(Code::Busy, "the cluster has its most stores"));
            }
            _ => {
                return Err(Refusal::new(
                    Code::WrongStore,
                    "the masters do not know this directory under its id",
                ));
            }
        };
        self.settle_removals(id);
        let server = by.unwrap_or_else(|| self.server_of(register.server_uuid));
        let session = SessionId(self.next_session);
        self.next_session += 1;
        let (recent, recent_ns) = known.map_or((0, self.clock_ns), |(_, s)| (s.recent, s.recent_ns));
        let mut register = register.clone();
        register.store = Some(id);
        let state = StoreState::Up(session);
        self.stores.insert(id, StoreRecord { server, register, state, recent, recent_ns, suspected: false });
        self.table += 1;
        let next_chunk = self.next_chunk();
        Ok(StoreReply::Registered { store: id, server, session, next_chunk })
    }

    pub(crate) fn server_of(&mut self, uuid: u128) -> ServerId {
        if let Some(id) = self.servers.get(&uuid) {
            return *id;
        }
        let id = ServerId(self.next_server);
        self.next_server += 1;
        self.servers.insert(uuid, id);
        id
    }

    /// Ends a lease. The store stays a replica of its chunks until a write or a repair needs another one.
    pub(crate) fn store_down(&mut self, id: StoreId, session: SessionId) -> Answer<StoreReply> {
        let store = self.stores.get(&id).ok_or(Code::NoSuchStore)?;
        if store.session() == Some(session) {
            let mut store = store.clone();
            store.state = StoreState::Down;
            self.stores.insert(id, store);
            self.table += 1;
            self.settle_removals(id);
        }
        Ok(StoreReply::Done)
    }

    /// Marks a store as suspected, or removes the mark.
    pub(crate) fn set_suspected(&mut self, id: StoreId, suspected: bool) -> Answer<StoreReply> {
        let mut store = self.stores.get(&id).ok_or(Code::NoSuchStore)?.clone();
        store.suspected = suspected;
        self.stores.insert(id, store);
        self.table += 1;
        Ok(StoreReply::Done)
    }

    pub(crate) fn usage(&mut self, stores: &[(StoreId, u64, u64)]) -> Answer<StoreReply> {
        for (id, capacity, used) in stores {
            if let Some(mut store) = self.stores.get(id).cloned() {
                store.register.capacity = *capacity;
                store.register.used = *used;
                self.stores.insert(*id, store);
            }
        }
        Ok(StoreReply::Done)
    }

    pub(crate) fn confirmed(
        &mut self,
        id: StoreId,
        session: SessionId,
        removals: &[ReplicaRemoval],
    ) -> Answer<StoreReply> {
        let store = self.stores.get(&id).ok_or(Code::NoSuchStore)?;
        if store.session() != Some(session) {
            return Err(Refusal::new(Code::NotInSession, id));
        }
        for removal in removals {
            let key = (id, removal.handle);
            if removal.discard && self.deletions.get(&key).is_some_and(|epoch| *epoch <= removal.epoch) {
                self.deletions.remove(&key);
            }
            if self.unconfirmed_removals.get(&key).is_some_and(|(epoch, _)| *epoch <= removal.epoch) {
                self.unconfirmed_removals.remove(&key);
                self.removed.remove(&(removal.handle, id));
            }
        }
        Ok(StoreReply::Done)
    }

    /// Instructs `id` that it is no replica of `handle` from `epoch` on. The instruction stays until the
    /// store confirms it or its lease ends.
    pub(crate) fn instruct_removal(&mut self, id: StoreId, handle: ChunkHandle, epoch: Epoch) {
        if self.is_declared_lost(id) {
            return;
        }
        if epoch == Epoch::DELETED {
            self.unconfirmed_removals.remove(&(id, handle));
            self.removed.remove(&(handle, id));
            self.deletions.insert((id, handle), Epoch::DELETED);
            return;
        }
        self.old_copies.insert((handle, id), ());
        // A store without a lease serves nothing, and asks about each chunk when it returns.
        if let Some(session) = self.stores.get(&id).and_then(|s| s.session()) {
            self.unconfirmed_removals.insert((id, handle), (epoch, session));
            self.removed.insert((handle, id), session);
        }
    }

    /// The lease under which `id` might still have served chunks that it was removed from has ended.
    pub(crate) fn settle_removals(&mut self, id: StoreId) {
        let range = (id, ChunkHandle(0))..=(id, ChunkHandle(u64::MAX));
        for (store, handle) in self.unconfirmed_removals.range(range).map(|(key, _)| *key).collect::<Vec<_>>()
        {
            self.unconfirmed_removals.remove(&(store, handle));
            self.removed.remove(&(handle, store));
        }
    }
}
