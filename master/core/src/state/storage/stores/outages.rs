//! The announcements of administrators: servers in maintenance, stores that never come back, and a cluster
//! that is small on purpose. `replicas` draws the consequences for chunks.

use super::{AcceptedClusterSize, StoreRecord, Stores};
use crate::state::storage::Storage;
use crate::{Answer, require};
use common::limits::MAINTENANCE_MS_MAX;
use common::wire::client_master::MasterReply;
use common::{Code, Feature, Refusal, Rules, ServerId, StoreId};

impl Stores {
    /// Announces that a server may be down for this many milliseconds, during which its replicas are not
    /// replaced. 0 ends the maintenance.
    pub(crate) fn set_maintenance(
        &mut self,
        server: ServerId,
        ms: u64,
        clock_ns: u64,
    ) -> Answer<MasterReply> {
        require(self.has_stores(server), Code::NoSuchStore, server)?;
        require(ms <= MAINTENANCE_MS_MAX, Code::BadArgument, "maintenance takes at most a week")?;
        match ms {
            0 => self.tables.maintained_servers.remove(&server),
            ms => self.tables.maintained_servers.insert(server, clock_ns + ms * 1_000_000),
        };
        Ok(MasterReply::Done)
    }

    /// Announces that a master may be down for this many milliseconds. 0 ends the maintenance.
    pub(crate) fn set_master_maintenance(&mut self, id: u64, ms: u64, clock_ns: u64) -> Answer<MasterReply> {
        require(ms <= MAINTENANCE_MS_MAX, Code::BadArgument, "maintenance takes at most a week")?;
        let others = self.maintained_masters(clock_ns).filter(|(other, _)| *other != id);
        let own = (ms > 0).then_some((id, clock_ns + ms * 1_000_000));
        self.tables.maintained_masters = others.chain(own).collect();
        Ok(MasterReply::Done)
    }

    /// The ids of the masters in maintenance at this time of the log, and when it ends.
    pub fn maintained_masters(&self, now_ns: u64) -> impl Iterator<Item = (u64, u64)> {
        let all = self.tables.maintained_masters.iter().map(|(id, until)| (*id, *until));
        all.filter(move |(_, until)| *until > now_ns)
    }

    /// The servers in maintenance at this time of the log, and when it ends. The state also keeps entries
    /// whose time is over, and those of servers whose stores belong to others now.
    pub fn maintained_servers(&self, now_ns: u64) -> impl Iterator<Item = (ServerId, u64)> {
        let all = self.tables.maintained_servers.iter().map(|(server, until)| (*server, *until));
        all.filter(move |(server, until)| *until > now_ns && self.has_stores(*server))
    }

    /// Whether a server has any stores. All of them can pass to another server, for example when a host joins
    /// again with its disks and gets a new number.
    pub(crate) fn has_stores(&self, server: ServerId) -> bool {
        self.of_server(server).next().is_some()
    }

    /// Whether a store's server is in maintenance at this time of the log.
    pub fn is_in_maintenance(&self, store: StoreId, now_ns: u64) -> bool {
        let until = self.get(&store).and_then(|s| self.tables.maintained_servers.get(&s.server));
        until.is_some_and(|until| *until > now_ns)
    }

    /// Declares a store lost, which is final. A repetition has no effect.
    pub(crate) fn declare_lost(&mut self, store: StoreId) -> Answer<MasterReply> {
        if self.find(store)?.session().is_some() {
            return Err(Refusal::new(Code::StoreInUse, format!("{store} is in service; drain it instead")));
        }
        if self.tables.declared_lost.insert(store, ()).is_none() {
            self.on_changed(store);
        }
        Ok(MasterReply::Done)
    }

    pub(crate) fn is_declared_lost(&self, store: StoreId) -> bool {
        self.tables.declared_lost.contains_key(&store)
    }

    pub fn declared_lost(&self) -> impl Iterator<Item = StoreId> {
        self.tables.declared_lost.keys().copied()
    }

    /// The stores that are neither declared lost nor drained.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = (StoreId, &StoreRecord)> {
        self.all().filter(|(id, _)| !self.is_declared_lost(*id) && !self.is_drained(*id))
    }

    /// Removes a store for good. The caller's earlier check with `Outlook::may_forget` still holds, because a
    /// store without a lease cannot become a replica.
    pub(crate) fn forget(&mut self, rules: Rules, store: StoreId) -> Answer<MasterReply> {
        require(rules.has(Feature::StoreDetails), Code::UnknownVersion, "")?;
        let known = self.find(store)?;
        require(known.session().is_none(), Code::StoreInUse, store)?;
        let server = known.server;

        self.remove_record(store);
        self.tables.details.remove(&store);
        self.tables.log_positions.remove(&store);
        self.tables.labels.remove(&store);
        self.tables.draining_stores.remove(&store);

        // Count the store as lost, so that its pending deletions are discarded.
        self.tables.declared_lost.insert(store, ());
        if !self.has_stores(server) {
            self.tables.draining.remove(&server);
            self.tables.maintained_servers.remove(&server);
        }
        self.on_changed(store);
        Ok(MasterReply::Done)
    }

    /// Records a size of the cluster as accepted, or with `None` forgets it.
    pub(crate) fn accept_size(&mut self, size: Option<AcceptedClusterSize>) {
        self.tables.accepted_size = size;
    }
}

impl Storage {
    pub fn is_declared_lost(&self, store: StoreId) -> bool {
        self.stores.is_declared_lost(store)
    }
}
