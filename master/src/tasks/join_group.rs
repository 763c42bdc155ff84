//! A master that has joined with a token, and is in no group yet: it asks the leader to add it.

use crate::config::CREDENTIAL_FILE;
use crate::raft::members;
use crate::server::Master;
use common::wire::Caller;
use common::wire::client_master::{MasterChange, MasterReply, MasterRequest};
use common_net::{CredentialFile, Masters, Wait};
use std::sync::Arc;
use std::time::{Duration, Instant};

const RETRY_DELAY: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until this master is a member of a group.
pub async fn join_group(master: Arc<Master>) {
    let text = std::fs::read_to_string(master.dir.join(CREDENTIAL_FILE)).unwrap_or_default();
    // The file was parsed at the start, so this is not expected to fail.
    let Ok(file) = CredentialFile::parse(&text) else { return };
    let masters = Masters::new_as(master.introduction(Caller::Master(master.id)), file.masters);
    let change = MasterChange::Add { id: master.id, addr: master.listen.clone() };
    let request = MasterRequest::ChangeMasters { change, force: false };
    let mut last = String::new();
    while members(&master.leader.raft).is_empty() {
        let why = match masters.ask(&request, Wait::Short, Instant::now() + REPLY_TIMEOUT).await {
            Ok(MasterReply::Done) => String::new(),
            Ok(MasterReply::Refused { code, about, .. }) => format!("{about}: {code}"),
            Ok(other) => format!("unexpected answer: {other:?}"),
            Err(error) => error.to_string(),
        };
        if !why.is_empty() && why != last {
            tracing::warn!(%why, "the other masters have not added this master yet: asking again");
            last = why;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
