//! Which stores are being emptied. An administrator drains a whole server or a single store. The two kinds
//! begin and end independently, and `is_drained` hides the difference from the planner.

use super::Stores;
use crate::state::storage::Storage;
use crate::{Answer, require, require_rules};
use common::wire::client_master::MasterReply;
use common::{Code, Feature, Rules, ServerId, StoreId};

impl Stores {
    /// Begins or ends the drain of a server. A repetition has no effect.
    pub(crate) fn drain(&mut self, server: ServerId, on: bool) -> Answer<MasterReply> {
        require(self.has_stores(server), Code::NoSuchStore, server)?;
        self.pools.clear();
        if on {
            self.tables.draining.insert(server, ())
        } else {
            self.tables.draining.remove(&server)
        };
        Ok(MasterReply::Done)
    }

    /// Begins or ends the drain of a single store. A repetition has no effect.
    pub(crate) fn drain_store(&mut self, rules: Rules, store: StoreId, on: bool) -> Answer<MasterReply> {
        require_rules(rules, Feature::StoreDrains, "the drain of a single store")?;
        self.find(store)?;
        self.pools.clear();
        if on {
            self.tables.draining_stores.insert(store, ())
        } else {
            self.tables.draining_stores.remove(&store)
        };
        Ok(MasterReply::Done)
    }

    /// Whether a store is being drained, alone or with its server.
    pub fn is_drained(&self, store: StoreId) -> bool {
        self.has_own_drain(store)
            || self.get(&store).is_some_and(|s| self.tables.draining.contains_key(&s.server))
    }

    pub(crate) fn has_own_drain(&self, store: StoreId) -> bool {
        self.tables.draining_stores.contains_key(&store)
    }
}

impl Storage {
    /// The servers that are being drained. The state also keeps entries of servers whose stores belong to
    /// others now.
    pub fn draining(&self) -> impl Iterator<Item = ServerId> {
        self.stores.tables.draining.keys().copied().filter(|server| self.stores.has_stores(*server))
    }
}
