//! The load of the stores, and their scrubs.

use crate::{Client, Error, Result};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::figures::{StoreHistory, StoreScrub};
use common::{Code, Refusal};

impl Client {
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
}
