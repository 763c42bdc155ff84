//! A directory of a cluster, with its snapshots and its record of mirrors.

use crate::error::{Result, refused, require};
use client::{Client, Code, FileKind};
use common::units::printable;
use common::wire::client_master::differences::{Difference, DifferenceQuery, TreeVersion};
use common::wire::client_master::snapshots::{
    Adoption, DirectorySnapshots, MirrorEvent, MirrorState, SiteId, SnapshotChange,
};
use common::wire::path::inode_path;
use common::{Feature, FileId};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};

/// How often a change of the record of mirrors is tried while others change it, too.
const UPDATE_ATTEMPTS: usize = 20;

/// A directory that keeps its meaning when it is renamed.
#[derive(Clone)]
pub struct Directory {
    client: Client,
    id: FileId,
    tell: Tell,
}

/// Shows the user what must not wait for the end of a command, which may fail or be killed.
pub type Tell = fn(&str);

/// Treats a refusal with one of these codes as a success.
pub(crate) fn tolerate<T>(codes: &[Code], result: client::Result<T>) -> client::Result<()> {
    match result {
        Err(error) if error.code().is_some_and(|code| codes.contains(&code)) => Ok(()),
        result => result.map(drop),
    }
}

/// A name for a snapshot, which ends with the time in UTC.
pub(crate) fn name_with_time(prefix: &str) -> Vec<u8> {
    format!("{prefix}{}", chrono::Utc::now().format("%Y-%m-%d-%H-%M-%S%.3f")).into_bytes()
}

impl Directory {
    /// Opens a directory. With `creates`, a missing one is made, but not those above it.
    pub async fn open(client: &Client, path: &[u8], creates: bool) -> Result<Directory> {
        client.admin().wait_for_mirrors().await?;
        let attr = match client.lookup(path).await {
            Err(error) if creates && error.code() == Some(Code::NotFound) => {
                client.make_directory(path.into(), 0o700, client.owner()).await?
            }
            found => found?,
        };
        require!(attr.kind == FileKind::Directory, "{}: not a directory", printable(path));
        require!(
            !attr.file.is_in_snapshot(),
            "{}: name the directory itself, not its snapshot",
            printable(path)
        );
        Ok(Directory { client: client.clone(), id: attr.file, tell: |text| tracing::warn!("{text}") })
    }

    #[must_use]
    pub fn telling(self, tell: Tell) -> Directory {
        Directory { tell, ..self }
    }

    pub(crate) fn tell(&self, text: &str) {
        (self.tell)(text);
    }

    /// Whether the masters keep copies read-only, and record who disturbs a transfer.
    pub(crate) async fn is_guarded(&self) -> Result<bool> {
        Ok(self.client.admin().status().await?.has(Feature::GuardedTransfers))
    }

    pub(crate) fn through(&self, client: Client) -> Directory {
        Directory { client, ..*self }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub fn site(&self) -> SiteId {
        SiteId { cluster: self.client.cluster_id(), directory: self.id }
    }

    pub async fn snapshots(&self) -> client::Result<DirectorySnapshots> {
        self.client.admin().snapshots_of(self.id).await
    }

    pub fn differences(
        &self,
        base: TreeVersion,
        goal: TreeVersion,
    ) -> BoxStream<'static, Result<Difference>> {
        self.client.admin().differences(DifferenceQuery { directory: self.id, base, goal }).err_into().boxed()
    }

    pub async fn manage(&self, change: SnapshotChange) -> client::Result<()> {
        self.client.admin().manage_snapshots(self.id, change).await
    }

    /// Takes a snapshot, and returns its number.
    pub(crate) async fn take_snapshot(&self, name: &[u8]) -> Result<u64> {
        Ok(self.client.admin().take_snapshot(&inode_path(self.id), name).await?.number)
    }

    /// Deletes a snapshot, unless it is gone or held.
    pub(crate) async fn drop_snapshot(&self, name: &[u8]) -> Result<()> {
        let deleted = self.client.admin().delete_snapshot(&inode_path(self.id), name).await;
        Ok(tolerate(&[Code::NotFound, Code::NotForProduction], deleted)?)
    }

    /// Replaces the record of mirrors. Returns `false` if somebody else has changed it since it was read.
    pub(crate) async fn try_update(
        &self,
        state: MirrorState,
        adoption: Option<Adoption>,
        event: Option<MirrorEvent>,
    ) -> Result<bool> {
        match self.manage(SnapshotChange::Mirrors { state, adoption, event }).await {
            Err(error) if error.code() == Some(Code::ConditionFailed) => Ok(false),
            done => Ok(done.map(|()| true)?),
        }
    }

    /// Changes the record of mirrors atomically, together with the adoption of a snapshot.
    pub(crate) async fn update(
        &self,
        adoption: Option<Adoption>,
        change: impl Fn(&mut DirectorySnapshots) -> Result<Option<MirrorEvent>>,
    ) -> Result<()> {
        for _ in 0..UPDATE_ATTEMPTS {
            let mut all = self.snapshots().await?;
            let event = change(&mut all)?;
            if self.try_update(all.state, adoption.clone(), event).await? {
                return Ok(());
            }
        }
        Err(refused("other processes change its mirrors all the time; stop them"))
    }
}
