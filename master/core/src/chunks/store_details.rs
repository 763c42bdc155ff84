//! Where stores are, for administrators, and the removal of stores from the list.

use crate::{Answer, Metadata, page};
use common::wire::chunk_master::{DETAILS_RULES, StoreDetails, StoreReply};
use common::wire::client_master::MasterReply;
use common::{Code, Refusal, StoreId};

impl Metadata {
    /// Remembers what a store reports of itself.
    pub(crate) fn know_details(&mut self, store: StoreId, details: &StoreDetails) -> Answer<StoreReply> {
        if self.rules < DETAILS_RULES {
            return Err(Code::UnknownVersion.into());
        }
        if !self.stores.contains_key(&store) {
            return Err(Refusal::new(Code::NoSuchStore, store));
        }
        self.details.insert(store, details.clone());
        Ok(StoreReply::Done)
    }

    /// What a store has reported of itself, if anything.
    pub fn details(&self, store: StoreId) -> Option<&StoreDetails> {
        self.details.get(&store)
    }

    /// The same for the stores after this one, at most `limit`.
    pub fn list_details(&self, after: StoreId, limit: usize) -> Vec<(StoreId, StoreDetails)> {
        let rest = self.details.range(StoreId(after.0.saturating_add(1))..);
        let bytes =
            |(_, d): &(StoreId, StoreDetails)| d.host.len() + d.dir.len() + d.disk.len() + d.version.len();
        page(rest.map(|(id, details)| (*id, details.clone())), limit, bytes)
    }

    /// Checks that a store can be removed from the list.
    ///
    /// # Errors
    /// The store is unknown, has a lease, or is a replica of a chunk.
    pub fn may_forget(&self, store: StoreId) -> Answer<()> {
        let known = self.stores.get(&store).ok_or_else(|| Refusal::new(Code::NoSuchStore, store))?;
        if known.session().is_some() {
            return Err(Refusal::new(
                Code::StoreInUse,
                format!("{store} is in service; drain its server instead"),
            ));
        }
        // Count by replica set: the leader answers this between heartbeats, and may have millions of chunks.
        let (mut chunks, mut lost) = (0, 0);
        for (members, _, count) in self.chunk_sets().filter(|(members, ..)| members.contains(&store)) {
            chunks += count;
            let is_alone = members.iter().all(|m| *m == store || self.is_declared_lost(*m));
            lost += if is_alone { count } else { 0 };
        }
        let about = match (chunks, lost) {
            (0, _) => return Ok(()),
            (chunks, 0) => format!(
                "{store} is a member of {chunks} chunks: `admin repair --wait` waits until others have taken its place"
            ),
            (_, lost) => format!(
                "{lost} chunks are on {store} alone: `admin accept-loss {store}` names their files; delete those first"
            ),
        };
        Err(Refusal::new(Code::StoreInUse, about))
    }

    /// Removes a store that never comes back from the list. The caller has asked `may_forget` before. This
    /// still holds, because a store without a lease cannot become a replica.
    pub(crate) fn forget(&mut self, store: StoreId) -> Answer<MasterReply> {
        if self.rules < DETAILS_RULES {
            return Err(Code::UnknownVersion.into());
        }
        let known = self.stores.get(&store).ok_or_else(|| Refusal::new(Code::NoSuchStore, store))?;
        if known.session().is_some() {
            return Err(Refusal::new(Code::StoreInUse, store));
        }
        let server = known.server;
        self.stores.remove(&store);
        self.details.remove(&store);
        self.positions.remove(store);
        // Its open instructions are dropped like those of stores that are declared lost.
        self.declared_lost.insert(store, ());
        if !self.stores.values().any(|other| other.server == server) {
            self.draining.remove(&server);
            self.maintained.remove(&server);
        }
        self.table += 1;
        Ok(MasterReply::Done)
    }
}
