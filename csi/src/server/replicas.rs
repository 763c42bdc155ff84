//! Delays the stop of a chunkserver while others are still catching up, as during an upgrade.

use super::{AGAIN, ANSWERED_WITHIN};
use common::wire::Caller;
use common::wire::client_master::{MasterReply, MasterRequest};
use common_net::{Credential, Introduction, Masters};
use futures::future::join_all;
use std::path::Path;
use std::sync::Arc;

/// A chunkserver may ask only for the status of the masters. That is enough, and keeps an administrator's key out of its pod.
pub async fn wait(credential: &Path, addresses: &[String]) -> anyhow::Result<()> {
    let file = client::read_client_file(credential).map_err(anyhow::Error::msg)?;
    let credential = Credential::of(&file).map_err(anyhow::Error::msg)?;
    let cluster = credential.as_ref().map(|credential| credential.cluster()).unwrap_or_default();
    let who = Introduction {
        caller: Caller::Server,
        cluster,
        credentials: credential.into(),
        snapshot: Arc::default(),
    };
    let masters = Masters::new_as(who, vec![]);
    let lacks_replicas = async |address: &String| {
        let Ok(connection) = masters.dial(address).await else { return false };
        let answer = connection.call(&MasterRequest::Status, 0, vec![], ANSWERED_WITHIN).await;
        matches!(answer, Ok((MasterReply::Status(status), _)) if status.degraded > 0)
    };
    // All are asked, since the masters may be restarting, too.
    while join_all(addresses.iter().map(&lacks_replicas)).await.contains(&true) {
        tokio::time::sleep(AGAIN).await;
    }
    Ok(())
}
