//! Differences, holds and schedules of snapshots, and what senders and receivers of snapshots need.

use crate::masters::unpack;
use crate::support::backoff::Backoff;
use crate::support::error::if_supported;
use crate::{Admin, Client, Config, Error, Result};
use common::fence::WriterIds;
use common::wire::client_master::differences::{Difference, DifferenceQuery, InodeAttributes};
use common::wire::client_master::snapshots::{
    DirectorySchedule, DirectorySnapshots, MirrorStatus, SnapshotChange,
};
use common::wire::client_master::{ACL_XATTRS, MasterRequest, Mutation};
use common::wire::encoded_len;
use common::wire::path::inode_path;
use common::{ClientId, Code, Feature, FileId};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

/// A request takes no further extended attribute once it has this many bytes of them.
const XATTR_BATCH_BYTES: usize = 24 * 1024;

impl Admin<'_> {
    /// Waits until the masters support differences, holds, schedules and mirrors.
    ///
    /// # Errors
    /// A master is of an earlier build.
    pub async fn wait_for_mirrors(self) -> Result<()> {
        self.client
            .wait_for_feature(Feature::Mirrors, |what| tracing::info!("waiting for {what}"))
            .await
            .map(drop)
    }

    /// The snapshots of a directory with their identities and holds, and its schedule and mirrors.
    pub async fn snapshots_of(self, directory: FileId) -> Result<DirectorySnapshots> {
        unpack!(self.client.ask(MasterRequest::SnapshotsOf { directory }).await?, SnapshotsOf, "snapshots")
            .map(|all| *all)
    }

    /// Changes the holds, the schedule or the mirrors of a directory's snapshots.
    pub async fn manage_snapshots(self, directory: FileId, change: SnapshotChange) -> Result<()> {
        let path = inode_path(directory);
        let change = Box::new(change);
        self.client.mutate(Mutation::ManageSnapshots { path, change }).await.map(drop)
    }

    /// The mirrors of which a directory of this cluster is the source or the copy.
    pub async fn mirrors(self) -> Result<Vec<MirrorStatus>> {
        unpack!(self.client.ask(MasterRequest::Mirrors).await?, Mirrors, "mirrors")
    }

    /// The changes between two versions of a directory's tree. With the live tree, a change of the leader can
    /// end the list with `Code::Busy`.
    pub fn differences(self, query: DifferenceQuery) -> BoxStream<'static, Result<Difference>> {
        let client = self.client.clone();
        let id = rand::random();
        let pages = stream::try_unfold(Some(0), move |after: Option<u64>| {
            let client = client.clone();
            async move {
                let Some(after) = after else { return Ok::<_, Error>(None) };
                let reply = client.ask(MasterRequest::Differences { query, id, after }).await?;
                let page = unpack!(reply, Differences, "differences")?;
                let next = (!page.is_last).then_some(after + page.items.len() as u64);
                Ok(Some((stream::iter(page.items).map(Ok::<_, Error>), next)))
            }
        });
        pages.try_flatten().boxed()
    }

    /// Replaces all attributes of an inode. The writes to it must have been reported.
    #[doc(hidden)]
    pub async fn restore_attributes(self, path: &[u8], mut attributes: InodeAttributes) -> Result<()> {
        // The mode must not arrive before its access control list, without which it can let more users in.
        if let Some(at) = attributes.xattrs.iter().position(|(name, _)| name == ACL_XATTRS[0]) {
            attributes.xattrs.swap(0, at);
        }
        let mut rest = std::mem::take(&mut attributes.xattrs).into_iter();
        let mut adds_xattrs = false;
        while !adds_xattrs || rest.len() > 0 {
            let mut attributes = Box::new(attributes.clone());
            let mut bytes = 0;
            while bytes < XATTR_BATCH_BYTES
                && let Some(xattr) = rest.next()
            {
                bytes += encoded_len(&xattr);
                attributes.xattrs.push(xattr);
            }

            let change = Mutation::RestoreAttributes { path: path.into(), attributes, adds_xattrs };
            let mut backoff = Backoff::until(self.client.inner.masters.deadline());
            while let Err(error) = self.client.mutate(change.clone()).await {
                match error.code().filter(|_| !backoff.is_over()) {
                    Some(Code::WrongChunkIndex) => self.seal_file(path).await?,
                    Some(Code::Busy) => backoff.pause().await,
                    _ => return Err(error),
                }
            }
            adds_xattrs = true;
        }
        Ok(())
    }

    /// Seals the last chunk of a file, if that is open.
    #[doc(hidden)]
    pub async fn seal_file(self, path: &[u8]) -> Result<()> {
        let Some(handle) = self.client.lookup(path).await?.open else { return Ok(()) };
        self.client.inner.io.seal(handle).await.map(drop)
    }

    /// Another client of the same cluster, and the fence with which `revoke` stops it.
    #[doc(hidden)]
    pub fn revocable(self) -> Result<(Client, ClientId)> {
        let client = Client::new(Config {
            cluster: Some(self.client.cluster_id()),
            ..Config::clone(&self.client.inner.config)
        })?;
        let ids = WriterIds::revocable(rand::random());
        client.inner.io.writer().switch_to(ids);
        client.inner.masters.set_client_id(ids.id(0));
        Ok((client, ids.fence()))
    }

    /// Stops a client of `revocable`. On return, masters and stores refuse all its changes with `ClientEnded`.
    #[doc(hidden)]
    pub async fn revoke(self, fence: ClientId) -> Result<()> {
        self.client.mutate(Mutation::Fence { last: fence }).await.map(drop)
    }

    /// The directories of which the masters take snapshots. `None` if the leader is of an earlier build.
    pub async fn schedules(self) -> Result<Option<Vec<DirectorySchedule>>> {
        let request = |last: Option<&DirectorySchedule>| MasterRequest::Schedules {
            after: last.map_or(FileId(0), |it| it.directory),
        };
        let page = |reply| Ok((unpack!(reply, Schedules, "schedules")?, true));
        if_supported(self.client.inner.masters.all_pages(request, page).await)
    }

    /// See `MasterRequest::RoomToRollBack`. Masters of an earlier build check nothing.
    #[doc(hidden)]
    pub async fn check_room_to_roll_back(self, snapshot: u64, copied_bytes: u64) -> Result<()> {
        if_supported(self.client.ask(MasterRequest::RoomToRollBack { snapshot, copied_bytes }).await)
            .map(drop)
    }
}
