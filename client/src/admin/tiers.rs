//! Cold policies, alone or with other policies, and the labels of stores.

use crate::masters::unpack;
use crate::support::error::if_supported;
use crate::{Admin, Result};
use common::Feature;
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::space::{ColdPolicy, PolicySetting, TierReport};

impl Admin<'_> {
    /// Sets the label to which cold files below a directory move. `None` inherits the parent's policy.
    pub async fn set_cold_policy(self, path: &[u8], policy: Option<ColdPolicy>) -> Result<()> {
        self.wait_for_tiers().await?;
        self.client.mutate(Mutation::SetColdPolicy { path: path.into(), policy }).await.map(drop)
    }

    /// The cold policy of a path, and the labels of stores. Masters of earlier builds have neither.
    ///
    /// # Errors
    /// This client is no administrator.
    pub async fn tiers(self, path: &[u8]) -> Result<TierReport> {
        match if_supported(self.client.ask(MasterRequest::Tiers { path: path.into() }).await)? {
            Some(reply) => unpack!(reply, Tiers, "tiers"),
            None => Ok(TierReport::default()),
        }
    }

    pub(super) async fn wait_for_tiers(self) -> Result<()> {
        self.client
            .wait_for_feature(Feature::Tiers, |what| tracing::info!("waiting for {what}"))
            .await
            .map(drop)
    }

    /// Changes up to four settings of a directory, in this order. If one is refused, none takes effect.
    ///
    /// # Errors
    /// `Code::UnknownVersion` if a master is of version 0.5 or earlier.
    pub async fn set_policies(self, path: &[u8], settings: Vec<PolicySetting>) -> Result<()> {
        self.client
            .wait_for_feature(Feature::AtomicPolicies, |what| tracing::info!("waiting for {what}"))
            .await?;
        self.client.mutate(Mutation::SetPolicies { path: path.into(), settings }).await.map(drop)
    }
}
