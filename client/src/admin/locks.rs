//! The locks that mounts hold, and the eviction of a holder.

use super::Admin;
use crate::{Error, Result};
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{LockItem, MasterReply, MasterRequest, Mutation};
use common::{ClientId, Code, Feature, Lockable};

impl Admin<'_> {
    /// Revokes all locks of a holder. On return, the holder's outstanding writes are
    /// fenced, and other clients can acquire the locks.
    pub async fn evict(self, holder: ClientId) -> Result<()> {
        self.client.wait_for_feature(Feature::Fences, |what| tracing::info!("waiting for {what}")).await?;
        self.client.mutate(Mutation::Evict { holder }).await.map(drop)
    }

    /// All lock delegations.
    pub async fn locks(self) -> Result<Vec<LockItem>> {
        self.all_locks(|after| MasterRequest::Locks { after, limit: LIST_PAGE_MAX }).await
    }

    /// The lock delegations that silent clients get back on their return, unless others take them first.
    pub async fn lapsed_locks(self) -> Result<Vec<LockItem>> {
        match self.all_locks(|after| MasterRequest::LapsedLocks { after, limit: LIST_PAGE_MAX }).await {
            Err(error) if error.code() == Some(Code::BadBody) => Ok(vec![]),
            listed => listed,
        }
    }

    async fn all_locks(
        &self,
        after: fn(Option<(Lockable, ClientId)>) -> MasterRequest,
    ) -> Result<Vec<LockItem>> {
        let request = |last: Option<&LockItem>| after(last.map(|item| (item.of, item.holder)));
        let page = |reply| match reply {
            MasterReply::Locks { items, more } => Ok((items, more)),
            _ => Err(Error::Unexpected("locks")),
        };
        self.client.inner.masters.all_pages(request, page).await
    }
}
