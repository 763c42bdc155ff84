//! The stores in a recovery from an old state (`ops/recovery.rs`).

use super::{StoreRecord, StoreState, Stores};
use crate::{Answer, require};
use common::wire::chunk_master::Register;
use common::{Code, ServerId, SessionId, StoreId};

impl Stores {
    /// Ends all leases after a recovery, and skips this many chunkserver ids and versions of the store table.
    pub(crate) fn begin_generation(&mut self, generation: u16, servers: u32, versions: u64) {
        self.pools.clear();
        self.changes = Default::default();
        let tables = &mut self.tables;
        tables.version += versions;
        tables.next_server = tables.next_server.saturating_add(servers);
        tables.next_session = SessionId::first(generation).0;
        let down = |(id, store)| (id, StoreRecord { state: StoreState::Down, suspected: false, ..store });
        tables.records = std::mem::take(&mut tables.records).into_iter().map(down).collect();
    }

    /// Checks whether the copies of a store count in a recovery without the stores in `lost`. Returns its id:
    /// `None` if it never had one, and so has no chunks.
    ///
    /// # Errors
    /// Its copies may be outdated, as in `register`.
    pub fn may_report_chunks(&self, register: &Register, lost: &[StoreId]) -> Answer<Option<StoreId>> {
        let known = self.by_uuid(register.uuid);
        let claimed = register.store.filter(|id| !self.contains_key(id));
        let Some(id) = known.map(|(id, _)| id).or(claimed) else { return Ok(None) };
        require(!lost.contains(&id) && !self.is_declared_lost(id), Code::GivenUp, id)?;
        let is_latest = known.is_none_or(|(_, store)| register.incarnation >= store.register.incarnation);
        require(is_latest, Code::StoreInUse, format_args!("{id}: an older incarnation"))?;
        Ok(Some(id))
    }

    /// Adds a store, which may be newer than this state.
    pub(crate) fn adopt(&mut self, id: StoreId, mut register: Register, by: Option<ServerId>) {
        register.store = Some(id);
        self.tables.next_store = self.tables.next_store.max(id.0 + 1);
        let server = by.unwrap_or_else(|| self.server_of(register.server_uuid));
        let state = StoreState::Down;
        let record =
            StoreRecord { server, register, state, recent_chunks: 0, last_placed_ns: 0, suspected: false };
        self.put_record(id, record);
        self.pools.clear();
    }

    /// A store that does not exist and is declared lost. It stands for replicas that nobody has.
    pub(crate) fn placeholder_store(&mut self, generation: u16) -> StoreId {
        let uuid = u128::from(generation);
        if let Some((id, _)) = self.by_uuid(uuid) {
            return id;
        }
        let id = StoreId(self.tables.next_store);
        let register = Register {
            store: Some(id),
            uuid,
            server_uuid: uuid,
            incarnation: 0,
            boot_id: 0,
            dev_ino: (0, 0),
            rack: "nowhere".into(),
            addr: ([0, 0, 0, 0], 0).into(),
            capacity: 0,
            used: 0,
        };
        self.adopt(id, register, None);
        self.tables.declared_lost.insert(id, ());
        id
    }
}
