//! The stores of a cluster: their state and load, maintenance, drains, and stores that are lost.

use super::Admin;
use crate::Result;
use crate::masters::unpack;
use crate::support::error::{if_supported, needs_upgrade};
use common::limits::LIST_PAGE_MAX;
use common::wire::StoreInfo;
use common::wire::chunk_master::StoreDetails;
use common::wire::client_master::{
    DrainItem, Loss, MaintenanceItem, MasterRequest, Mutation, Remaining, StoreDrainItem,
};
use common::wire::figures::{StoreHistory, StoreScrub};
use common::{Feature, ServerId, StoreId};
use std::time::Duration;

impl Admin<'_> {
    /// All stores.
    pub async fn stores(self) -> Result<Vec<StoreInfo>> {
        self.client.inner.io.stores().await
    }

    /// The locations and versions that stores have reported. Empty until all masters support the request.
    pub async fn store_details(self) -> Result<Vec<(StoreId, StoreDetails)>> {
        if !self.status().await?.has(Feature::StoreDetails) {
            return Ok(vec![]);
        }
        let request = |last: Option<&(StoreId, _)>| MasterRequest::StoreDetails {
            after: last.map_or(StoreId(0), |(id, _)| *id),
            limit: LIST_PAGE_MAX,
        };
        let page = |reply| Ok((unpack!(reply, StoreDetails, "details of stores")?, true));
        self.client.inner.masters.all_pages(request, page).await
    }

    /// Removes a store that will never return from the list of stores. The store must hold no replica.
    pub async fn forget_store(self, store: StoreId) -> Result<()> {
        if !self.status().await?.has(Feature::StoreDetails) {
            let about = "not all masters know how to forget a store: upgrade them first";
            return Err(needs_upgrade(about));
        }
        self.client.mutate(Mutation::Forget { store }).await.map(drop)
    }

    /// What would be lost if a store were declared lost, counting only live stores.
    pub async fn remaining(self, store: StoreId) -> Result<Remaining> {
        if !self.status().await?.knows(Feature::Health) {
            return Ok(Remaining { loss: self.loss(store).await?, ..Remaining::default() });
        }
        unpack!(self.client.ask(MasterRequest::Remaining { store }).await?, Remaining, "remaining")
    }

    /// What would be lost if a store were declared lost.
    pub async fn loss(self, store: StoreId) -> Result<Loss> {
        unpack!(self.client.ask(MasterRequest::Loss { store }).await?, Lost, "loss")
    }

    /// Declares a store lost, which must be out of service. Its chunks go on without it.
    pub async fn give_up(self, store: StoreId) -> Result<()> {
        self.client.mutate(Mutation::DeclareLost { store }).await.map(drop)
    }

    /// Announces a server's downtime, so that its chunks are not copied elsewhere. A zero `time` ends it.
    pub async fn maintain(self, server: ServerId, time: Duration) -> Result<()> {
        self.client.mutate(Mutation::Maintain { server, ms: time.as_millis() as u64 }).await.map(drop)
    }

    /// The servers in maintenance.
    pub async fn maintained(self) -> Result<Vec<MaintenanceItem>> {
        unpack!(self.client.ask(MasterRequest::Maintenance).await?, Maintained, "maintenance")
    }

    /// Starts or ends the drain of a server.
    pub async fn drain(self, server: ServerId, on: bool) -> Result<()> {
        self.client.mutate(Mutation::Drain { server, on }).await.map(drop)
    }

    /// The servers that are being drained, and what is left on them.
    pub async fn drains(self) -> Result<Vec<DrainItem>> {
        unpack!(self.client.ask(MasterRequest::Drains).await?, Drains, "drains")
    }

    /// The last reports of all stores on their load: at most `limit` of each store, the latest first. Two are
    /// enough for the present load.
    pub async fn figures(self, limit: u32) -> Result<Vec<StoreHistory>> {
        let why = "the masters are of an earlier build, which does not collect figures: upgrade them";
        let reply = if_supported(self.client.ask(MasterRequest::Figures { after_ms: 0, limit }).await)?;
        unpack!(reply.ok_or_else(|| needs_upgrade(why))?, Figures, "figures")
    }

    /// The scrub progress of each live store with a recent report. Empty if the leader is too old for this.
    pub async fn scrubs(self) -> Result<Vec<StoreScrub>> {
        let reply = if_supported(self.client.ask(MasterRequest::Scrubs).await)?;
        reply.map_or(Ok(vec![]), |reply| unpack!(reply, Scrubs, "scrubs"))
    }

    /// Whether the masters expect to free space on full disks by purging deleted files.
    #[doc(hidden)]
    pub async fn frees_space(self) -> bool {
        self.client.inner.io.expects_free_space().await
    }

    /// Starts or ends the drain of a single store. A drain of its whole server is not affected.
    pub async fn drain_store(self, store: StoreId, on: bool) -> Result<()> {
        if !self.status().await?.has(Feature::StoreDrains) {
            return Err(needs_upgrade(format!(
                "{store}: the masters cannot drain a single store yet; finish their upgrade, or drain its server"
            )));
        }
        self.client.mutate(Mutation::DrainStore { store, on }).await.map(drop)
    }

    /// The stores with a drain of their own, and what is left on them. [`Admin::drains`] lists whole servers.
    pub async fn store_drains(self) -> Result<Vec<StoreDrainItem>> {
        let reply = if_supported(self.client.ask(MasterRequest::StoreDrains).await)?;
        reply.map_or(Ok(vec![]), |reply| unpack!(reply, StoreDrains, "drains of stores"))
    }
}
