//! Quotas, policies and snapshots of directories.

use super::Admin;
use crate::masters::unpack;
use crate::support::error::{if_supported, needs_upgrade};
use crate::{Error, Result};
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{
    MasterReply, MasterRequest, Mutation, Policy, Quota, QuotaItem, SnapshotInfo, Space, Usage,
};
use common::wire::erasure::{ErasurePolicy, ErasureReport};
use common::wire::space::AccountsPage;
use common::{Feature, FileId};

impl Admin<'_> {
    /// Usage and quota of a path, including everything below it.
    pub async fn usage(self, path: &[u8]) -> Result<Usage> {
        unpack!(self.client.ask(MasterRequest::Usage { path: path.into() }).await?, Usage, "usage")
    }

    /// Total and free space for a directory; `None` if the masters are too old to report it.
    pub async fn space(self, path: &[u8]) -> Result<Option<Space>> {
        if !self.status().await?.knows(Feature::Health) {
            return Ok(None);
        }
        unpack!(self.client.ask(MasterRequest::Space { path: path.into() }).await?, Space, "space").map(Some)
    }

    /// All directories that have a quota, in the order of their paths. A client that is limited to a
    /// directory gets those within it.
    pub async fn quotas(self) -> Result<Vec<QuotaItem>> {
        let after = |last: Option<&QuotaItem>| last.map_or(FileId(0), |item| item.directory);
        let request = |last: Option<&_>| MasterRequest::Quotas { after: after(last), limit: LIST_PAGE_MAX };
        let all = self
            .client
            .inner
            .masters
            .all_pages(request, |reply| Ok((unpack!(reply, Quotas, "quotas")?, true)));
        let why = "the leading master is of an earlier build, which cannot list quotas: name a directory, or \
                   upgrade the masters";
        let mut all = if_supported(all.await)?.ok_or_else(|| needs_upgrade(why))?;
        common::cold::sort_by(&mut all, |a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    /// The space accounts of the cluster and of each directory with a quota, in path order. A client that is
    /// limited to a directory gets only the quotas within that directory.
    pub async fn accounts(self) -> Result<AccountsPage> {
        let mut all = AccountsPage::default();
        loop {
            let after = all.quotas.last().map_or(FileId(0), |item| item.directory);
            let reply =
                if_supported(self.client.ask(MasterRequest::Accounts { after, limit: LIST_PAGE_MAX }).await)?;
            let why =
                "the leading master is of an earlier build, which keeps no accounts: upgrade the masters";
            let page = unpack!(reply.ok_or_else(|| needs_upgrade(why))?, Accounts, "accounts")?;
            all.cluster = all.cluster.or(page.cluster);
            if page.quotas.is_empty() {
                common::cold::sort_by(&mut all.quotas, |a, b| a.path.cmp(&b.path));
                return Ok(all);
            }
            all.quotas.extend(page.quotas);
        }
    }

    /// Sets the quota of a directory, including everything below it. An empty quota removes the limits.
    pub async fn set_quota(self, path: &[u8], quota: Quota) -> Result<Usage> {
        unpack!(self.client.mutate(Mutation::SetQuota { path: path.into(), quota }).await?, Usage, "quota")
    }

    /// The effective policy of a path.
    pub async fn policy(self, path: &[u8]) -> Result<Policy> {
        unpack!(self.client.ask(MasterRequest::Policy { path: path.into() }).await?, Policy, "policy")
    }

    /// Sets the policy of a directory.
    pub async fn set_policy(self, path: &[u8], policy: Policy) -> Result<Policy> {
        unpack!(
            self.client.mutate(Mutation::SetPolicy { path: path.into(), policy }).await?,
            Policy,
            "set policy"
        )
    }

    /// Sets the erasure policy for the files below a directory. `None` inherits the parent's policy.
    ///
    /// # Errors
    /// The cluster has too few servers or racks for the code, or a master is of an earlier version.
    pub async fn set_erasure(self, path: &[u8], policy: Option<ErasurePolicy>) -> Result<()> {
        self.client.wait_for_feature(Feature::Erasure, |what| tracing::info!("waiting for {what}")).await?;
        match self.client.mutate(Mutation::SetErasure { path: path.into(), policy }).await? {
            MasterReply::Done => Ok(()),
            _ => Err(Error::Unexpected("set erasure policy")),
        }
    }

    /// The erasure policy of a path, and the cluster's totals of coded and waiting chunks.
    ///
    /// # Errors
    /// This client is no administrator. `Code::UnknownVersion`: the leading master is of an earlier build.
    pub async fn erasure(self, path: &[u8]) -> Result<ErasureReport> {
        let reply = if_supported(self.client.ask(MasterRequest::Erasure { path: path.into() }).await)?;
        let why = "the masters are of an earlier build, which has no erasure coding: upgrade them";
        unpack!(reply.ok_or_else(|| needs_upgrade(why))?, Erasure, "erasure coding")
    }

    /// Takes a snapshot of a directory. It contains everything that was acknowledged before this call, and
    /// nothing that is begun after it returns. Its files are visible below `path/.snapshot/name`.
    pub async fn take_snapshot(self, path: &[u8], name: &[u8]) -> Result<SnapshotInfo> {
        let mutation = Mutation::Snapshot { path: path.into(), name: name.into() };
        match self.client.mutate(mutation).await? {
            MasterReply::Snapshots(mut taken) if taken.len() == 1 => Ok(taken.remove(0)),
            _ => Err(Error::Unexpected("snapshot")),
        }
    }

    /// All snapshots, oldest first.
    pub async fn snapshots(self) -> Result<Vec<SnapshotInfo>> {
        let after = |last: Option<&SnapshotInfo>| last.map_or(0, |snapshot| snapshot.number);
        let request =
            |last: Option<&_>| MasterRequest::Snapshots { after: after(last), limit: LIST_PAGE_MAX };
        let page = |reply| Ok((unpack!(reply, Snapshots, "snapshots")?, true));
        self.client.inner.masters.all_pages(request, page).await
    }

    /// Deletes a snapshot, and the data that nothing else refers to.
    pub async fn delete_snapshot(self, path: &[u8], name: &[u8]) -> Result<()> {
        let mutation = Mutation::DeleteSnapshot { path: path.into(), name: name.into() };
        self.client.mutate(mutation).await.map(drop)
    }
}
