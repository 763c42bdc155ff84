//! Whether a server can stop, as far as the status of the masters shows it. This is for earlier charts, and
//! for masters of earlier builds, which give no verdict on a stop.

use super::stops::Server;
use super::{REPLY_TIMEOUT, RETRY_DELAY};
use anyhow::{Context, bail};
use common::wire::client_master::{MasterReply, MasterRequest, Status};
use futures::future::join_all;

/// The statuses of all masters that answer. Fails if none does.
async fn master_statuses(server: &Server) -> anyhow::Result<Vec<Status>> {
    let masters = server.masters()?;
    let status = async |address: &String| {
        let connection = masters.dial(address).await?;
        match connection.call(&MasterRequest::Status, 0, vec![], REPLY_TIMEOUT).await?.0 {
            MasterReply::Status(status) => Ok(status),
            _ => bail!("{address} has refused to tell its status"),
        }
    };
    let answers = join_all(server.masters.iter().map(&status)).await;
    if answers.iter().any(Result::is_ok) {
        Ok(answers.into_iter().flatten().collect())
    } else {
        answers.into_iter().collect::<anyhow::Result<_>>().context("no master tells its status")
    }
}

pub async fn reason_to_wait(server: &Server, is_master: bool) -> anyhow::Result<Option<&'static str>> {
    let all = master_statuses(server).await?;
    Ok(if is_master {
        (all.len() < server.masters.len()).then_some("not all masters answer")
    } else {
        all.iter().any(|status| status.degraded > 0).then_some("chunks lack replicas")
    })
}

/// Waits until no chunk lacks a replica. On an error, the kubelet records an event and stops the server.
pub async fn wait_until_replicated(server: &Server) -> anyhow::Result<()> {
    while reason_to_wait(server, false).await?.is_some() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}
