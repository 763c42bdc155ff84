//! Delays the stop of a chunkserver while others are still catching up, as during an upgrade.

use super::{AGAIN, ANSWERED_WITHIN};
use anyhow::{Context, bail};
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
    let degraded = async |address: &String| {
        let connection = masters.dial(address).await?;
        match connection.call(&MasterRequest::Status, 0, vec![], ANSWERED_WITHIN).await?.0 {
            MasterReply::Status(status) => Ok(status.degraded),
            _ => bail!("{address} has refused to tell its status"),
        }
    };
    loop {
        // All are asked, since the masters may be restarting, too.
        let answers = join_all(addresses.iter().map(&degraded)).await;
        match answers.iter().flatten().max() {
            Some(0) => return Ok(()),
            Some(_) => tokio::time::sleep(AGAIN).await,
            // The kubelet shows this in an event, and stops the server.
            None => {
                return answers
                    .into_iter()
                    .try_for_each(|answer| answer.map(drop))
                    .context("no master says whether replicas are missing");
            }
        }
    }
}
