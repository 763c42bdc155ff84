//! The stores of a cluster: their state and load, maintenance, drains, and stores that are lost.

use crate::{Client, Error, Result};
use common::limits::LIST_PAGE_MAX;
use common::wire::StoreInfo;
use common::wire::chunk_master::{DETAILS_RULES, StoreDetails};
use common::wire::client_master::{
    DrainItem, HEALTH_RULES, Loss, MaintenanceItem, MasterReply, MasterRequest, Mutation, Remaining,
};
use common::wire::figures::{StoreHistory, StoreScrub};
use common::{Code, Refusal, ServerId, StoreId};
use std::time::Duration;

impl Client {
    /// All stores.
    pub async fn stores(&self) -> Result<Vec<StoreInfo>> {
        self.inner.io.stores().await
    }

    /// Location and version of stores, as far as these have reported them. Empty until all masters support
    /// the request.
    pub async fn store_details(&self) -> Result<Vec<(StoreId, StoreDetails)>> {
        let mut all: Vec<(StoreId, StoreDetails)> = vec![];
        if self.status().await?.rules.0 < DETAILS_RULES {
            return Ok(all);
        }
        loop {
            let after = all.last().map_or(StoreId(0), |(id, _)| *id);
            match self.ask(MasterRequest::StoreDetails { after, limit: LIST_PAGE_MAX }).await? {
                MasterReply::StoreDetails(page) if page.is_empty() => return Ok(all),
                MasterReply::StoreDetails(page) => all.extend(page),
                _ => return Err(Error::unexpected("details of stores")),
            }
        }
    }

    /// Removes a store that will never return from the list of stores. No chunk may name it.
    pub async fn forget_store(&self, store: StoreId) -> Result<()> {
        if self.status().await?.rules.0 < DETAILS_RULES {
            let about = "not all masters know how to forget a store: upgrade them first";
            return Err(Refusal::new(Code::UnknownVersion, about).into());
        }
        self.mutate(Mutation::Forget { store }).await.map(drop)
    }

    /// What would be lost if a store were declared lost, counting only live stores.
    pub async fn remaining(&self, store: StoreId) -> Result<Remaining> {
        if self.status().await?.rules.1 < HEALTH_RULES {
            return Ok(Remaining { loss: self.loss(store).await?, ..Remaining::default() });
        }
        match self.ask(MasterRequest::Remaining { store }).await? {
            MasterReply::Remaining(remaining) => Ok(remaining),
            _ => Err(Error::unexpected("remaining")),
        }
    }

    /// What would be lost if a store were declared lost.
    pub async fn loss(&self, store: StoreId) -> Result<Loss> {
        match self.ask(MasterRequest::Loss { store }).await? {
            MasterReply::Lost(loss) => Ok(loss),
            _ => Err(Error::unexpected("loss")),
        }
    }

    /// Declares a store lost, which must be out of service. Its chunks go on without it.
    pub async fn give_up(&self, store: StoreId) -> Result<()> {
        self.mutate(Mutation::DeclareLost { store }).await.map(drop)
    }

    /// Announces that a server will be down for some time, so that its chunks are not copied elsewhere. Zero
    /// ends this.
    pub async fn maintain(&self, server: ServerId, time: Duration) -> Result<()> {
        self.mutate(Mutation::Maintain { server, ms: time.as_millis() as u64 }).await.map(drop)
    }

    /// The servers in maintenance.
    pub async fn maintained(&self) -> Result<Vec<MaintenanceItem>> {
        match self.ask(MasterRequest::Maintenance).await? {
            MasterReply::Maintained(items) => Ok(items),
            _ => Err(Error::unexpected("maintenance")),
        }
    }

    /// Starts or ends the drain of a server.
    pub async fn drain(&self, server: ServerId, on: bool) -> Result<()> {
        self.mutate(Mutation::Drain { server, on }).await.map(drop)
    }

    /// The servers that are being drained, and what is left on them.
    pub async fn drains(&self) -> Result<Vec<DrainItem>> {
        match self.ask(MasterRequest::Drains).await? {
            MasterReply::Drains(items) => Ok(items),
            _ => Err(Error::unexpected("drains")),
        }
    }

    /// The last reports of all stores on their load: at most `limit` of each store, the latest first. Two are
    /// enough for the present load.
    pub async fn figures(&self, limit: u32) -> Result<Vec<StoreHistory>> {
        match self.ask(MasterRequest::Figures { after_ms: 0, limit }).await {
            Ok(MasterReply::Figures(stores)) => Ok(stores),
            Ok(_) => Err(Error::unexpected("figures")),
            Err(Error::Refused(refusal)) if refusal.code == Code::BadBody => {
                let about =
                    "the masters are of an earlier build, which does not collect figures: upgrade them";
                Err(Refusal::new(Code::UnknownVersion, about).into())
            }
            Err(error) => Err(error),
        }
    }

    /// The scrub of each store that is up and has reported lately. Empty if the leading master is of an
    /// earlier build.
    pub async fn scrubs(&self) -> Result<Vec<StoreScrub>> {
        match self.ask(MasterRequest::Scrubs).await {
            Ok(MasterReply::Scrubs(scrubs)) => Ok(scrubs),
            Ok(_) => Err(Error::unexpected("scrubs")),
            Err(Error::Refused(refusal)) if refusal.code == Code::BadBody => Ok(vec![]),
            Err(error) => Err(error),
        }
    }

    /// Whether deleted files will make space on full disks, for writers that wait for it.
    pub async fn frees_space(&self) -> bool {
        self.inner.io.frees_space().await
    }
}
