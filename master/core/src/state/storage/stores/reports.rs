//! Records the location of each store, for administrators, and the position of its log. A store whose log
//! ends before that position was restored from an older disk image, and does not register.

use super::Stores;
use crate::state::storage::Storage;
use crate::{Answer, page, require, require_rules};
use common::wire::chunk_master::{StoreDetails, StoreReply};
use common::{Code, Feature, Rules, SessionId, StoreId};

impl Stores {
    /// Records a store's host, directory, disk and version.
    pub(crate) fn record_details(
        &mut self,
        rules: Rules,
        store: StoreId,
        details: &StoreDetails,
    ) -> Answer<StoreReply> {
        require(rules.has(Feature::StoreDetails), Code::UnknownVersion, "")?;
        self.find(store)?;
        self.tables.details.insert(store, details.clone());
        Ok(StoreReply::Done)
    }

    /// The host, directory, disk and version that a store has reported.
    pub fn details(&self, store: StoreId) -> Option<&StoreDetails> {
        self.tables.details.get(&store)
    }

    /// A page of the details of the stores after `after`.
    pub fn list_details(&self, after: StoreId, limit: usize) -> Vec<(StoreId, StoreDetails)> {
        let rest = self.tables.details.range(StoreId(after.0.saturating_add(1))..);
        let bytes =
            |(_, d): &(StoreId, StoreDetails)| d.host.len() + d.dir.len() + d.disk.len() + d.version.len();
        page(rest.map(|(id, details)| (*id, details.clone())), limit, bytes)
    }

    /// Only the process that has the store's lease may report its position.
    pub(crate) fn may_record_position(&self, rules: Rules, store: StoreId, session: SessionId) -> Answer<()> {
        require_rules(rules, Feature::LogPositions, "it")?;
        require(self.session_of(store) == Some(session), Code::NotInSession, store)
    }

    /// Within a lease the position only increases, since reports can overtake each other. The first report of
    /// a lease can lower it: an administrator has accepted an older disk image then.
    pub(crate) fn record_position(
        &mut self,
        rules: Rules,
        store: StoreId,
        session: SessionId,
        position: u64,
    ) -> Answer<StoreReply> {
        self.may_record_position(rules, store, session)?;
        let reported = (session, position);
        let known = self.tables.log_positions.entry(store).or_insert(reported);
        *known = reported.max(*known);
        Ok(StoreReply::Done)
    }
}

impl Storage {
    /// The position that the store with this uuid has last reported, or 0.
    pub fn log_position_of(&self, uuid: u128) -> u64 {
        let known = self.stores.by_uuid(uuid).and_then(|(id, _)| self.stores.tables.log_positions.get(&id));
        known.map_or(0, |(_, position)| *position)
    }
}
