//! Quotas, policies and snapshots of directories.

use crate::{Client, Error, Result};
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{
    HEALTH_RULES, MasterReply, MasterRequest, Mutation, Policy, Quota, QuotaItem, SnapshotInfo, Space, Usage,
};
use common::{Code, FileId, Refusal};

impl Client {
    /// Usage and quota of a path, including everything below it.
    pub async fn usage(&self, path: &[u8]) -> Result<Usage> {
        match self.ask(MasterRequest::Usage { path: path.into() }).await? {
            MasterReply::Usage(usage) => Ok(usage),
            _ => Err(Error::unexpected("usage")),
        }
    }

    /// Total and free space for a directory; `None` if the masters are of an earlier version that does not
    /// report it.
    pub async fn space(&self, path: &[u8]) -> Result<Option<Space>> {
        if self.status().await?.rules.1 < HEALTH_RULES {
            return Ok(None);
        }
        match self.ask(MasterRequest::Space { path: path.into() }).await? {
            MasterReply::Space(space) => Ok(Some(space)),
            _ => Err(Error::unexpected("space")),
        }
    }

    /// All directories that have a quota, in the order of their paths. A client that is limited to a
    /// directory gets those within it.
    pub async fn quotas(&self) -> Result<Vec<QuotaItem>> {
        let mut all: Vec<QuotaItem> = vec![];
        loop {
            let after = all.last().map_or(FileId(0), |item| item.directory);
            match self.ask(MasterRequest::Quotas { after, limit: LIST_PAGE_MAX }).await {
                Ok(MasterReply::Quotas(page)) if page.is_empty() => break,
                Ok(MasterReply::Quotas(page)) => all.extend(page),
                Ok(_) => return Err(Error::unexpected("quotas")),
                Err(Error::Refused(refusal)) if refusal.code == Code::BadBody => {
                    let about = "the leading master is of an earlier build, which cannot list quotas: name a \
                                 directory, or upgrade the masters";
                    return Err(Refusal::new(Code::UnknownVersion, about).into());
                }
                Err(error) => return Err(error),
            }
        }
        all.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    /// Sets the quota of a directory, including everything below it. An empty quota removes the limits.
    pub async fn set_quota(&self, path: &[u8], quota: Quota) -> Result<Usage> {
        match self.mutate(Mutation::SetQuota { path: path.into(), quota }).await? {
            MasterReply::Usage(usage) => Ok(usage),
            _ => Err(Error::unexpected("quota")),
        }
    }

    /// The effective policy of a path.
    pub async fn policy(&self, path: &[u8]) -> Result<Policy> {
        match self.ask(MasterRequest::Policy { path: path.into() }).await? {
            MasterReply::Policy(policy) => Ok(policy),
            _ => Err(Error::unexpected("policy")),
        }
    }

    /// Sets the policy of a directory.
    pub async fn set_policy(&self, path: &[u8], policy: Policy) -> Result<Policy> {
        match self.mutate(Mutation::SetPolicy { path: path.into(), policy }).await? {
            MasterReply::Policy(policy) => Ok(policy),
            _ => Err(Error::unexpected("set policy")),
        }
    }

    /// Takes a snapshot of a directory. It contains everything that was acknowledged before this call, and
    /// nothing that is begun after it returns. Its files are visible below `path/.snapshot/name`.
    pub async fn take_snapshot(&self, path: &[u8], name: &[u8]) -> Result<SnapshotInfo> {
        let mutation = Mutation::Snapshot { path: path.into(), name: name.into() };
        match self.mutate(mutation).await? {
            MasterReply::Snapshots(mut taken) if taken.len() == 1 => Ok(taken.remove(0)),
            _ => Err(Error::unexpected("snapshot")),
        }
    }

    /// All snapshots, oldest first.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotInfo>> {
        let mut all: Vec<SnapshotInfo> = vec![];
        loop {
            let after = all.last().map_or(0, |s| s.number);
            match self.ask(MasterRequest::Snapshots { after, limit: LIST_PAGE_MAX }).await? {
                MasterReply::Snapshots(page) if page.is_empty() => return Ok(all),
                MasterReply::Snapshots(page) => all.extend(page),
                _ => return Err(Error::unexpected("snapshots")),
            }
        }
    }

    /// Deletes a snapshot, and the data that only this one needed.
    pub async fn delete_snapshot(&self, path: &[u8], name: &[u8]) -> Result<()> {
        let mutation = Mutation::DeleteSnapshot { path: path.into(), name: name.into() };
        self.mutate(mutation).await.map(drop)
    }
}
