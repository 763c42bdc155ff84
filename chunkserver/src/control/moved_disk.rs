//! Adopts a disk from another machine. The disk holds the credential of its former chunkserver, which
//! authorises the transfer of its store to this one.

use crate::control::{REQUEST_TIMEOUT, Server};
use crate::directory::credential;
use crate::shard::ShardHandle;
use anyhow::{Context, bail, ensure};
use common::Principal;
use common::wire::access::AccessRequest;
use common::wire::client_master::{MasterReply, MasterRequest};
use common_net::{Unanswered, Wait};
use std::time::Instant;

/// Asks the masters to transfer a store to this chunkserver. Returns false if its disk does not hold the
/// credential of another chunkserver.
pub async fn take_over(server: &Server, shard: &ShardHandle) -> anyhow::Result<bool> {
    let dir = server.dir_of(shard);
    let Some(former) = dir.run(credential::read).await? else { return Ok(false) };
    let Some(own) = server.credential.copy() else { return Ok(false) };
    let (Some(Principal::Server(to)), Some(from)) =
        (own.latest.credential.principal(), former.latest.credential.principal())
    else {
        return Ok(false);
    };
    if from == Principal::Server(to) {
        return Ok(false);
    }
    // A host that only takes itself for this server must not collect the disks of others for it.
    let mut is_confirmed = server.is_confirmed.subscribe();
    let confirmed =
        tokio::time::timeout(REQUEST_TIMEOUT, is_confirmed.wait_for(|is_confirmed| *is_confirmed));
    ensure!(
        confirmed.await.is_ok(),
        "it belongs to {from}, and passes to {to} only when {to} is in service here"
    );

    let former = former.latest.credential;
    let masters = credential::masters(former.cluster(), Some(former).into(), server.masters.addresses());
    let store = u128::from_str_radix(&shard.meta.uuid, 16)?;
    let request = MasterRequest::Access(AccessRequest::HandOver { store, to });
    let answer: Result<MasterReply, Unanswered> =
        masters.ask(&request, Wait::Short, Instant::now() + REQUEST_TIMEOUT).await;
    match answer.with_context(|| format!("pass the store on from {from}"))? {
        MasterReply::Done => {}
        MasterReply::Refused { code, about, .. } => {
            bail!("the masters do not pass the store on from {from}: {about}: {code}")
        }
        other => bail!("unexpected answer of the masters: {other:?}"),
    }
    tracing::info!(path = %dir, %from, "this disk was in another machine: its store belongs to this chunkserver now");
    Ok(true)
}
