//! Answers the requests about S3 keys.

use super::AccessRequests;
use crate::rpc::denied::RpcResult;
use common::wire::access::AccessReply;
use common::wire::client_master::MasterReply;
use common::wire::s3_keys::{NewS3Key, S3_KEY_PAGE_MAX};
use common::{ClientNumber, Feature, PeerIdentity};
use master_core::AccessCommand;

/// The first page of some items, and whether there are more.
fn page<T>(mut all: impl Iterator<Item = T>) -> (Vec<T>, bool) {
    (all.by_ref().take(S3_KEY_PAGE_MAX).collect(), all.next().is_some())
}

impl AccessRequests {
    pub(super) async fn add_s3_key(&self, key: NewS3Key) -> RpcResult {
        self.reader.wait_for_feature(Feature::Objects).await?;
        self.change_access(AccessCommand::AddS3Key(key)).await
    }

    pub(super) fn s3_keys(&self, caller: &PeerIdentity, after: Option<ClientNumber>) -> RpcResult {
        // `stamp_ns` locks the state, so call it first.
        let now = self.leader.log_time_ns();
        let (items, more) = page(self.leader.state().callers().s3_keys_for(caller, after, now)?);
        Ok(MasterReply::Access(AccessReply::S3Keys { items, more }))
    }

    pub(super) fn s3_key_items(
        &self,
        known_to: Option<ClientNumber>,
        after: Option<ClientNumber>,
    ) -> MasterReply {
        let now = self.leader.log_time_ns();
        let (items, more) = page(self.leader.state().callers().s3_key_items(known_to, after, now));
        MasterReply::Access(AccessReply::S3KeyItems { items, more })
    }
}
