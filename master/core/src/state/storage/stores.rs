//! Owns `Stores`: the stores, their chunkservers, and their leases, which are called sessions in the code. It
//! knows nothing of chunks or files, and no code outside this folder can change it but by its methods.

mod drains;
pub(crate) mod fullness;
pub(crate) mod labels;
mod outages;
pub(crate) mod pools;
pub(crate) mod pressure;
mod recovery;
mod reports;
pub(crate) mod space;
mod table;

use super::Storage;
use crate::small_map::SmallMap;
use crate::{Answer, require};
use bincode::{Decode, Encode};
use common::limits::{STORES_MAX, WHOLE_TABLE_STORES_MAX};
use common::wire::chunk_master::{Register, StoreDetails, StoreReply};
use common::{Code, Feature, Refusal, Rules, ServerId, SessionId, StoreId};
use imbl::{OrdMap, OrdSet};
use pools::StorePool;
use std::sync::Arc;
use table::TableChanges;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StoreState {
    /// The store has this lease.
    Up(SessionId),
    /// The store's last lease has ended.
    Down,
}

/// A data directory of a chunkserver.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoreRecord {
    pub server: ServerId,
    /// The store's last registration. Capacity and use are kept up to date.
    pub register: Register,
    pub state: StoreState,
    /// Chunks that were placed here recently, in units of 1/256 chunk, as of `recent_ns`. Halved at each
    /// multiple of `PLACEMENT_HALF_LIFE_NS` of log time, at the same moments for all stores, so that they can
    /// be compared.
    pub recent_chunks: u32,
    /// Log time of the last placement.
    pub last_placed_ns: u64,
    /// Whether the store is suspected. Then it comes last in every choice, even with a lease.
    pub suspected: bool,
}

/// The size of a cluster that an administrator has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct AcceptedClusterSize {
    pub voters: u64,
    pub servers: u64,
    /// The highest replication that files wanted when the size was accepted.
    pub replicas: u64,
}

/// The half-life of `StoreRecord::recent_chunks`.
const PLACEMENT_HALF_LIFE_NS: u64 = 10_000_000_000;
/// One chunk in `StoreRecord::recent_chunks`.
pub(crate) const PLACEMENT_WEIGHT: u32 = 256;

impl StoreRecord {
    /// The store's lease, if it has one.
    pub fn session(&self) -> Option<SessionId> {
        match self.state {
            StoreState::Up(session) => Some(session),
            StoreState::Down => None,
        }
    }

    /// Used bytes per thousand bytes of capacity.
    pub fn used_permille(&self) -> u64 {
        (self.register.used as u128 * 1000 / self.register.capacity.max(1) as u128) as u64
    }

    /// Chunks that were placed here recently, as of `clock_ns`, in units of 1/256 chunk.
    pub fn recent_chunks(&self, clock_ns: u64) -> u32 {
        let halvings =
            (clock_ns / PLACEMENT_HALF_LIFE_NS).saturating_sub(self.last_placed_ns / PLACEMENT_HALF_LIFE_NS);
        self.recent_chunks >> halvings.min(31)
    }
}

/// The store tables, as they are saved in a Raft snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreTables {
    pub records: OrdMap<StoreId, StoreRecord>,
    /// The chunkservers by their uuids.
    pub servers: SmallMap<u128, ServerId>,
    /// The hosts, directories and disks that stores have reported.
    pub details: SmallMap<StoreId, StoreDetails>,
    pub labels: SmallMap<StoreId, String>,
    /// The last position of its log that each store has reported, and the lease under which it did.
    pub log_positions: OrdMap<StoreId, (SessionId, u64)>,
    pub draining: SmallMap<ServerId, ()>,
    /// Stores with a drain of their own, which follows them to another server.
    pub draining_stores: SmallMap<StoreId, ()>,
    /// Servers in maintenance, and the log time at which that ends.
    pub maintained_servers: SmallMap<ServerId, u64>,
    /// Masters in maintenance, and the log time at which that ends.
    pub maintained_masters: SmallMap<u64, u64>,
    /// Stores that never come back: declared lost, or removed from the list.
    pub declared_lost: SmallMap<StoreId, ()>,
    /// The size of a cluster that is small on purpose.
    pub accepted_size: Option<AcceptedClusterSize>,
    pub next_store: u32,
    pub next_server: u32,
    pub next_session: u64,
    /// Increases with every change of the store table that clients can see.
    pub version: u64,
}

#[derive(Clone, Debug)]
pub struct Stores {
    tables: StoreTables,
    /// The pools that placement has used since the last change of the stores, by label.
    pools: SmallMap<String, Arc<StorePool>>,
    changes: TableChanges,
    /// The uuid of each store's directory, and its id. All stores of a rack can register at once, so a
    /// registration must not search the records.
    uuids: OrdSet<(u128, StoreId)>,
    by_server: OrdSet<(ServerId, StoreId)>,
}

impl std::ops::Deref for Stores {
    type Target = OrdMap<StoreId, StoreRecord>;

    fn deref(&self) -> &Self::Target {
        &self.tables.records
    }
}

impl Stores {
    pub(crate) fn restore(tables: StoreTables) -> Stores {
        let uuids = tables.records.iter().map(|(id, store)| (store.register.uuid, *id)).collect();
        let by_server = tables.records.iter().map(|(id, store)| (store.server, *id)).collect();
        Stores { tables, uuids, by_server, pools: SmallMap::new(), changes: TableChanges::default() }
    }

    pub(crate) fn tables(&self) -> &StoreTables {
        &self.tables
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (StoreId, &StoreRecord)> {
        self.iter().map(|(id, store)| (*id, store))
    }

    pub(crate) fn find(&self, id: StoreId) -> Answer<&StoreRecord> {
        self.get(&id).ok_or_else(|| Refusal::new(Code::NoSuchStore, id))
    }

    pub fn session_of(&self, id: StoreId) -> Option<SessionId> {
        self.get(&id)?.session()
    }

    pub(crate) fn is_up(&self, id: StoreId) -> bool {
        self.session_of(id).is_some()
    }

    pub fn by_uuid(&self, uuid: u128) -> Option<(StoreId, &StoreRecord)> {
        let (_, id) = self.uuids.range((uuid, StoreId(0))..=(uuid, StoreId(u32::MAX))).next()?;
        Some((*id, &self[id]))
    }

    pub(crate) fn of_server(&self, server: ServerId) -> impl Iterator<Item = (StoreId, &StoreRecord)> {
        let all = self.by_server.range((server, StoreId(0))..=(server, StoreId(u32::MAX)));
        all.map(|(_, id)| (*id, &self[id]))
    }

    /// Answers `StoreRequest::FindStore`.
    pub fn locate(&self, uuid: u128) -> Answer<StoreReply> {
        let (_, store) = self.by_uuid(uuid).ok_or(Code::NoSuchStore)?;
        let live = self.of_server(store.server).find(|(_, other)| other.session().is_some());
        let server_live_at = live.map(|(_, other)| other.register.addr);
        Ok(StoreReply::StoreFound { addr: store.register.addr, server_live_at })
    }

    /// Refuses a second host that takes itself for a chunkserver, since it has got one of that server's disks. A store
    /// that is where it was is never refused, so such a host cannot lock out the real one by starting first.
    fn require_one_host(&self, register: &Register, by: Option<ServerId>) -> Answer<()> {
        let Some(server) = by.or_else(|| self.tables.servers.get(&register.server_uuid).copied()) else {
            return Ok(());
        };
        let is_here = |store: &StoreRecord| store.register.addr.ip() == register.addr.ip();
        let has_stayed =
            self.by_uuid(register.uuid).is_some_and(|(_, store)| store.server == server && is_here(store));
        let own = self.of_server(server).map(|(_, store)| store);
        let live = Vec::from_iter(
            own.filter(|store| store.session().is_some() && store.register.uuid != register.uuid),
        );
        let Some(other) = live.first().filter(|_| !has_stayed && !live.iter().copied().any(is_here)) else {
            return Ok(());
        };
        let why = format!(
            "{server} is in service at {}. If this disk belongs there, put it back; else see \"Disks in the wrong machine\" \
             in docs/replace.md",
            other.register.addr.ip()
        );
        Err(Refusal::new(Code::StoreInUse, why))
    }

    fn put_record(&mut self, id: StoreId, record: StoreRecord) {
        self.remove_record(id);
        self.uuids.insert((record.register.uuid, id));
        self.by_server.insert((record.server, id));
        self.tables.records.insert(id, record);
    }

    fn remove_record(&mut self, id: StoreId) {
        if let Some(record) = self.tables.records.remove(&id) {
            self.uuids.remove(&(record.register.uuid, id));
            self.by_server.remove(&(record.server, id));
        }
    }

    fn server_of(&mut self, uuid: u128) -> ServerId {
        if let Some(id) = self.tables.servers.get(&uuid) {
            return *id;
        }
        let id = ServerId(self.tables.next_server);
        self.tables.next_server += 1;
        self.tables.servers.insert(uuid, id);
        id
    }

    /// Marks an id as used, because a chunkserver has got it with its certificate.
    pub(crate) fn reserve_server_id(&mut self, id: ServerId) {
        self.tables.next_server = self.tables.next_server.max(id.0.saturating_add(1));
    }

    pub fn next_server(&self) -> ServerId {
        ServerId(self.tables.next_server)
    }

    /// Gives a store a lease, and an id if it is new. `by` is the chunkserver if it has a certificate.
    pub(crate) fn register(
        &mut self,
        rules: Rules,
        register: &Register,
        by: Option<ServerId>,
        clock_ns: u64,
    ) -> Answer<(StoreId, ServerId, SessionId)> {
        if rules.has(Feature::OneHostPerServer) {
            self.require_one_host(register, by)?;
        }
        let known = self.by_uuid(register.uuid).map(|(id, s)| (id, s.clone()));
        let claimed = register.store;
        let stores_max = if rules.has(Feature::ManyStores) { STORES_MAX } else { WHOLE_TABLE_STORES_MAX };
        let id = match (&known, claimed) {
            (Some((id, old)), claimed) if claimed.is_none_or(|c| c == *id) => {
                let about = format_args!("{id} belongs to {}, which must pass it on", old.server);
                require(by.is_none_or(|by| by == old.server), Code::WrongStore, about)?;
                let moved =
                    old.register.dev_ino != register.dev_ino || old.register.boot_id != register.boot_id;
                let about = format_args!("{id} is in service elsewhere; is this directory a copy?");
                require(!moved || old.session().is_none(), Code::StoreInUse, about)?;
                let about = format_args!("{id}: an older incarnation");
                require(register.incarnation >= old.register.incarnation, Code::StoreInUse, about)?;
                require(!self.is_declared_lost(*id), Code::GivenUp, id)?;
                *id
            }
            (None, None) if self.len() < stores_max => {
                let id = StoreId(self.tables.next_store);
                self.tables.next_store += 1;
                id
            }
            (None, None) => return Err(Refusal::new(Code::Busy, "the cluster has its most stores")),
            _ => {
                let why = "the masters do not know this directory under its id";
                return Err(Refusal::new(Code::WrongStore, why));
            }
        };

        let server = by.unwrap_or_else(|| self.server_of(register.server_uuid));
        let session = SessionId(self.tables.next_session);
        self.tables.next_session += 1;

        let (recent, recent_ns) = known.map_or((0, clock_ns), |(_, s)| (s.recent_chunks, s.last_placed_ns));
        let mut register = register.clone();
        register.store = Some(id);
        let state = StoreState::Up(session);
        let record = StoreRecord {
            server,
            register,
            state,
            recent_chunks: recent,
            last_placed_ns: recent_ns,
            suspected: false,
        };

        self.put_record(id, record);
        self.on_changed(id);
        Ok((id, server, session))
    }

    /// Changes a store in a way that clients can see.
    fn change(&mut self, id: StoreId, how: impl FnOnce(&mut StoreRecord)) -> Answer<()> {
        how(self.tables.records.get_mut(&id).ok_or(Code::NoSuchStore)?);
        self.on_changed(id);
        Ok(())
    }

    /// Follows each change of the store table that clients can see.
    fn on_changed(&mut self, id: StoreId) {
        self.tables.version += 1;
        self.changes.record(self.tables.version, id);
        self.pools.clear();
    }

    /// Ends a lease. Returns whether the store still had it.
    pub(crate) fn end_lease(&mut self, id: StoreId, session: SessionId) -> Answer<bool> {
        let has_it = self.get(&id).ok_or(Code::NoSuchStore)?.session() == Some(session);
        if has_it {
            self.change(id, |store| store.state = StoreState::Down)?;
        }
        Ok(has_it)
    }

    /// Marks a store as suspected, or removes the mark.
    pub(crate) fn set_suspected(&mut self, id: StoreId, suspected: bool) -> Answer<StoreReply> {
        self.change(id, |store| store.suspected = suspected).map(|()| StoreReply::Done)
    }

    pub(crate) fn set_usage(&mut self, stores: &[(StoreId, u64, u64)]) -> Answer<StoreReply> {
        self.pools.clear();
        for (id, capacity, used) in stores {
            if let Some(store) = self.tables.records.get_mut(id) {
                store.register.capacity = *capacity;
                store.register.used = *used;
            }
        }
        Ok(StoreReply::Done)
    }

    /// Counts a replica that was placed on a store.
    pub(crate) fn on_placed(&mut self, id: StoreId, clock_ns: u64) {
        let store = self.tables.records.get_mut(&id).expect("it was just chosen");
        store.recent_chunks = store.recent_chunks(clock_ns).saturating_add(PLACEMENT_WEIGHT);
        store.last_placed_ns = clock_ns;
    }

    /// Whether a store can pass to another chunkserver: not while it has a lease, because the new process may
    /// work on a copy of its directory. If `from` is given, it must own the store.
    pub(crate) fn may_hand_over(&self, uuid: u128, from: Option<ServerId>, to: ServerId) -> Answer<()> {
        let Some((id, store)) = self.by_uuid(uuid) else { return Ok(()) };
        if store.server == to {
            return Ok(());
        }
        let about = format_args!("{id} belongs to {}", store.server);
        require(from.is_none_or(|from| from == store.server), Code::WrongStore, about)?;
        let about = format_args!("{id} is in service elsewhere; is this directory a copy?");
        require(store.session().is_none(), Code::StoreInUse, about)
    }

    pub(crate) fn hand_over(&mut self, uuid: u128, to: ServerId) {
        if let Some((id, store)) = self.by_uuid(uuid) {
            self.put_record(id, StoreRecord { server: to, ..store.clone() });
            self.on_changed(id);
        }
    }

    /// Refuses a chunkserver that speaks for the store of another one.
    pub(crate) fn require_owner(&self, server: ServerId, store: StoreId) -> Answer<()> {
        let is_own = self.get(&store).is_some_and(|known| known.server == server);
        require(is_own, Code::NotInSession, format_args!("{store}, for {server}"))
    }
}

impl Storage {
    pub fn store(&self, id: StoreId) -> Option<&StoreRecord> {
        self.stores.get(&id)
    }

    pub fn all_stores(&self) -> impl Iterator<Item = (StoreId, &StoreRecord)> {
        self.stores.all()
    }
}
