//! What a mirror does in one cluster, and the server that offers this on its standard input and output.

use crate::decisions::roles::{Peer, outdated, record_at_source, record_period, require_source};
use crate::directory::{Directory, Tell, name_with_time};
use crate::error::{Error, FrameError, Result, refused, require};
use crate::frames::{FrameReader, FrameWriter};
use crate::manifest::{Manifest, manifest};
use crate::receive::{ReceiveOptions, receive, require_unchanged};
use crate::record::{ResumePoint, shown};
use crate::send::send;
use crate::stream::Stream;
use bincode::{Decode, Encode};
use client::Client;
use common::limits::PATH_BYTES_MAX;
use common::wire::client_master::snapshots::{
    DirectorySnapshots, MIRRORS_MAX, MirrorRole, SiteId, SnapshotChange, SnapshotId, is_snapshot_of_mirror,
};
use common::{ClientId, ClusterId};

/// How long a snapshot stays held if its verification never ends.
const VERIFY_HOLD_MS: u32 = 7 * 24 * 3_600_000;
/// A peer that holds each snapshot that it takes must not use up those of the cluster.
const MIRROR_SNAPSHOTS_MAX: usize = 4 * MIRRORS_MAX;

/// Stands for the receiver in the answer to `Request::CheckInterruption`, which has no room for another field.
pub(crate) const NEEDS_NO_CHECK: ClientId = ClientId(0);

/// A message to `serve`. The two sites can have different builds, so variants are only added at the end.
#[derive(Encode, Decode)]
pub(super) enum Call {
    /// Answered with a `Description`.
    Ask(Request),
    /// Answered with a stream.
    Send(ResumePoint),
    /// Followed by a stream, and answered with `Received`.
    Receive(ReceiveOptions),
    /// Answered with the entries.
    Manifest(SnapshotId),
}

#[derive(Encode, Decode)]
pub(crate) enum Request {
    /// Chooses the directory of all further calls.
    Open { path: Vec<u8>, creates: bool },
    /// At the source: holds the goal of a transfer. Without one, a snapshot is taken.
    Prepare { peer: Peer, base: Option<SnapshotId>, goal: Option<SnapshotId> },
    /// At the source: records that the copy has a snapshot, and deletes the mirror's older ones.
    Confirm { peer: Peer, snapshot: SnapshotId },
    /// At the copy: deletes the mirror's snapshots before one that is confirmed.
    Prune { peer: SiteId, snapshot: SnapshotId },
    /// Begins or ends the hold of a snapshot that is verified.
    Verify { snapshot: SnapshotId, is_running: bool },
    /// At a copy of version 0.5: looks for changes since its transfer was interrupted.
    /// Later ones answer with `NEEDS_NO_CHECK`.
    CheckInterruption { discards_changes: bool },
    /// At the copy: fails unless it is empty.
    RequireEmpty,
}

/// The directory after a request.
#[derive(Encode, Decode)]
pub(crate) struct Description {
    pub site: SiteId,
    pub all: DirectorySnapshots,
}

pub(super) struct Endpoint {
    client: Client,
    directory: Option<Directory>,
    tell: Tell,
}

impl Endpoint {
    pub fn new(client: Client, tell: Tell) -> Endpoint {
        Endpoint { client, directory: None, tell }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn cluster(&self) -> ClusterId {
        self.client.cluster_id()
    }

    pub fn directory(&self) -> Result<&Directory> {
        self.directory.as_ref().ok_or_else(|| refused("the caller has not named a directory"))
    }

    pub async fn answer(&mut self, request: Request) -> Result<Description> {
        match request {
            Request::Open { path, creates } => {
                require!(path.len() <= PATH_BYTES_MAX, "the path is longer than {PATH_BYTES_MAX} bytes");
                self.directory =
                    Some(Directory::open(&self.client, &path, creates).await?.telling(self.tell));
            }
            Request::Prepare { peer, base, goal } => self.prepare(&peer, base, goal).await?,
            Request::Confirm { peer, snapshot } => {
                self.directory()?
                    .update(None, |all| record_at_source(all, &peer, Some(snapshot), None))
                    .await?;
                self.prune(peer.site, snapshot, None).await?;
            }
            Request::Prune { peer, snapshot } => self.prune(peer, snapshot, None).await?,
            Request::CheckInterruption { .. } => {
                let mut copy = self.describe().await?;
                copy.all.state.transfer.iter_mut().for_each(|transfer| transfer.receiver = NEEDS_NO_CHECK);
                return Ok(copy);
            }
            Request::RequireEmpty => require_unchanged(self.directory()?, None).await?,
            Request::Verify { snapshot, is_running } => {
                let directory = self.directory()?;
                let ms = Some(if is_running { VERIFY_HOLD_MS } else { 0 });
                // If the snapshot is gone, the caller sees that in the answer.
                if let Some(found) = directory.snapshots().await?.identified(snapshot) {
                    let hold =
                        SnapshotChange::Hold { snapshot: found.name.clone(), hold: "verify".into(), ms };
                    crate::directory::tolerate(&[client::Code::NotFound], directory.manage(hold).await)?;
                }
            }
        }
        self.describe().await
    }

    async fn describe(&self) -> Result<Description> {
        let directory = self.directory()?;
        Ok(Description { site: directory.site(), all: directory.snapshots().await? })
    }

    async fn prepare(&self, peer: &Peer, base: Option<SnapshotId>, goal: Option<SnapshotId>) -> Result<()> {
        let directory = self.directory()?;
        let all = directory.snapshots().await?;
        require_source(&all.state)?;
        require!(
            all.snapshots.iter().filter(|it| is_snapshot_of_mirror(&it.name)).count() < MIRROR_SNAPSHOTS_MAX,
            "it has {MIRROR_SNAPSHOTS_MAX} snapshots of mirrors; delete the old ones with `cairn snapshot delete`"
        );

        let name = name_with_time(&directory.site().snapshot_prefix(peer.site));
        let goal = match goal {
            Some(goal) => goal,
            None => {
                let number = directory.take_snapshot(&name).await.map_err(explain_refusal)?;
                let all = directory.snapshots().await?;
                all.numbered(number)
                    .ok_or_else(|| refused("another process has deleted the new snapshot"))?
                    .identity
            }
        };

        if let Err(error) = directory.update(None, |all| record_at_source(all, peer, base, Some(goal))).await
        {
            // A refusal that repeats in each round must not use up the cluster's snapshots.
            if let Err(why) = directory.drop_snapshot(&name).await {
                directory.tell(&format!("cannot delete the unused snapshot {}: {why}", shown(&name)));
            }
            return Err(error);
        }
        self.prune(peer.site, goal, base).await
    }

    /// See `Site::expect_rounds`.
    pub async fn expect_rounds(&self, role: MirrorRole, peer_name: &str, period_ms: u64) -> Result<()> {
        self.directory()?
            .update(None, |all| Ok(record_period(&mut all.state, role, peer_name, period_ms)))
            .await
    }

    async fn prune(&self, peer: SiteId, newest: SnapshotId, spared: Option<SnapshotId>) -> Result<()> {
        let directory = self.directory()?;
        let all = directory.snapshots().await?;
        let prefix = directory.site().snapshot_prefix(peer);
        for name in outdated(&all, &prefix, newest, spared) {
            directory.drop_snapshot(name).await?;
        }
        Ok(())
    }

    pub async fn manifest(&self, snapshot: SnapshotId) -> Result<Manifest<'static>> {
        let directory = self.directory()?;
        let all = directory.snapshots().await?;
        Ok(manifest(
            directory,
            all.identified(snapshot).ok_or_else(|| refused("the snapshot was deleted"))?.number,
        ))
    }

    pub async fn close(self) {
        self.client.close().await;
    }
}

/// Explains why the masters refuse the snapshot of a source.
fn explain_refusal(error: Error) -> Error {
    match error {
        Error::Cluster(client::Error::Refused(refusal)) if refusal.code == client::Code::ConditionFailed => {
            let path = shown(refusal.about.as_bytes());
            refused(format!(
                "a transfer or a rollback of {path} has not ended; if it was interrupted, type its command again"
            ))
        }
        error => error,
    }
}

/// What the caller of `serve` may do.
pub struct Permissions {
    /// The directories that it may name. If there are none, it may name any.
    pub directories: Vec<Vec<u8>>,
    /// Whether it may only be sent snapshots, and changes no files.
    pub is_send_only: bool,
}

impl Permissions {
    fn check(&self, call: &Call) -> Result<()> {
        if let Call::Ask(Request::Open { path, .. }) = call {
            let is_allowed = self.directories.is_empty() || self.directories.contains(path);
            require!(is_allowed, "`cairn mirror serve --only` does not allow {} here", shown(path));
        }
        let is_for_copy = matches!(
            call,
            Call::Receive(_)
                | Call::Ask(
                    Request::Open { creates: true, .. }
                        | Request::Prune { .. }
                        | Request::CheckInterruption { .. }
                )
        );
        require!(
            !(is_for_copy && self.is_send_only),
            "`cairn mirror serve --send-only` receives nothing here"
        );
        Ok(())
    }
}

/// Serves the other end of an `ssh` connection until that closes it, or until the first error.
pub async fn serve(
    client: Client,
    tell: Tell,
    allowed: Permissions,
    mut reader: FrameReader,
    mut writer: FrameWriter,
) -> Result<()> {
    let mut endpoint = Endpoint::new(client, tell);
    while reader.has_more().await.map_err(FrameError::Io)? {
        let call = reader.receive().await?;
        allowed.check(&call)?;
        match call {
            Call::Ask(request) => writer.send(&endpoint.answer(request).await?).await?,
            Call::Send(from) => send(endpoint.directory()?, from).await?.write(&mut writer).await?,
            Call::Receive(options) => {
                let stream = Stream::read(&mut reader).await?;
                writer.send(&receive(endpoint.directory()?, stream, options).await?.received).await?
            }
            Call::Manifest(snapshot) => writer.send_all(endpoint.manifest(snapshot).await?).await?,
        }
    }
    Ok(())
}
