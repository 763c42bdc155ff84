//! What stores report of themselves: where they are, for administrators, and how far their logs have come. A
//! store whose log ends earlier was set back to an older image, and does not register.

use super::Stores;
use crate::{Answer, Metadata, page, require, require_rules};
use common::wire::chunk_master::{StoreDetails, StoreReply};
use common::{Code, Feature, Rules, SessionId, StoreId};

impl Stores {
    /// Remembers what a store reports of itself.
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

    /// What a store has reported of itself, if anything.
    pub fn details(&self, store: StoreId) -> Option<&StoreDetails> {
        self.tables.details.get(&store)
    }

    /// The same for the stores after this one, at most `limit`.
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

    /// Within a lease the position only increases, since reports can overtake each other. The first report of a lease
    /// can lower it: an administrator has accepted an older image then.
    pub(crate) fn record_position(
        &mut self,
        rules: Rules,
        store: StoreId,
        reported: (SessionId, u64),
    ) -> Answer<StoreReply> {
        self.may_record_position(rules, store, reported.0)?;
        let known = self.tables.positions.entry(store).or_insert(reported);
        *known = reported.max(*known);
        Ok(StoreReply::Done)
    }
}

impl Metadata {
    /// The position that the store with this uuid has last reported, or 0.
    pub fn position_of(&self, uuid: u128) -> u64 {
        let known = self.stores.by_uuid(uuid).and_then(|(id, _)| self.stores.tables.positions.get(&id));
        known.map_or(0, |(_, position)| *position)
    }
}
