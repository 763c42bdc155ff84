//! How far the log of each store has come. A store whose log ends earlier was set back to an older image, and does not
//! register.

use crate::{Answer, Metadata};
use common::wire::chunk_master::StoreReply;
use common::{Code, Refusal, SessionId, StoreId};
use imbl::OrdMap;

/// The state machine version from which on the masters record positions.
const POSITION_RULES: u16 = 10;

/// The last position that each store has reported, and the lease under which it did.
#[derive(Clone, Debug, Default)]
pub(crate) struct StorePositions(OrdMap<StoreId, (SessionId, u64)>);

impl StorePositions {
    /// Within a lease the position only increases, since reports can overtake each other. The first report of a lease
    /// can lower it: an administrator has accepted an older image then.
    pub fn put(&mut self, store: StoreId, reported: (SessionId, u64)) {
        let known = self.0.entry(store).or_insert(reported);
        *known = reported.max(*known);
    }

    pub fn remove(&mut self, store: StoreId) {
        self.0.remove(&store);
    }

    pub fn all(&self) -> &OrdMap<StoreId, (SessionId, u64)> {
        &self.0
    }
}

impl Metadata {
    /// The position that the store with this uuid has last reported, or 0.
    pub fn position_of(&self, uuid: u128) -> u64 {
        let known = self.store_by_uuid(uuid).and_then(|(id, _)| self.positions.0.get(&id));
        known.map_or(0, |(_, position)| *position)
    }

    /// Only the process that has the store's lease may report its position.
    pub(crate) fn may_record_position(&self, store: StoreId, session: SessionId) -> Answer<()> {
        if self.rules < POSITION_RULES {
            return Err(Refusal::new(Code::UnknownVersion, "not all masters know it yet"));
        }
        match self.store(store).and_then(|known| known.session()) == Some(session) {
            true => Ok(()),
            false => Err(Refusal::new(Code::NotInSession, store)),
        }
    }

    pub(crate) fn record_position(
        &mut self,
        store: StoreId,
        session: SessionId,
        position: u64,
    ) -> Answer<StoreReply> {
        self.may_record_position(store, session)?;
        self.positions.put(store, (session, position));
        Ok(StoreReply::Done)
    }
}
