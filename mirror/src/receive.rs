//! Changes a directory so that it equals a snapshot: that of a stream, or one of its own.
//!
//! One receiver works in a directory at a time. A new one takes over by fencing the last one, so no lock
//! outlives its process, and none has to expire.

mod apply;
pub(crate) mod interruption;
mod receiver;
mod restored_data;
mod steps;

use crate::decisions::roles::{Peer, record_at_copy, record_promotion};
use crate::decisions::start::{DISCARD_ADVICE, Start, latest_before, require_room_for_rollback, start_of};
use crate::directory::Directory;
use crate::record::{Header, shown};
use crate::stream::Stream;
use anyhow::{Context, Result, bail, ensure};
use bincode::{Decode, Encode};
use common::wire::client_master::differences::{Change, Step, TreeVersion};
use common::wire::client_master::snapshots::{
    DirectorySnapshots, Mirror, MirrorEvent, MirrorRole, SnapshotDetails, UNCHECKED_SNAPSHOT,
    UnfinishedTransfer,
};
use futures::TryStreamExt;
use receiver::{Receiver, first_paths};

const CONCURRENT_CHANGE: &str = "another process has just changed its mirrors; try again";

#[derive(Clone, Debug, Encode, Decode)]
pub struct ReceiveOptions {
    pub(crate) discards_changes: bool,
    /// The source, if the directory is to be the copy of a mirror.
    pub(crate) peer: Option<Peer>,
}

impl ReceiveOptions {
    /// With `discards_changes`, a directory that differs from the stream's base is rolled back to it.
    pub fn new(discards_changes: bool) -> ReceiveOptions {
        ReceiveOptions { discards_changes, peer: None }
    }
}

/// The result of a transfer or a rollback.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Received {
    /// The name of the snapshot that was reached.
    pub snapshot: Vec<u8>,
    /// The name of the snapshot with what a rollback has undone.
    pub diverged: Option<Vec<u8>>,
}

/// Stops the receiver of an unfinished transfer, and returns the state that it has left.
async fn stop_receiver(directory: &Directory, seen: DirectorySnapshots) -> Result<DirectorySnapshots> {
    let Some(UnfinishedTransfer { receiver, .. }) = seen.state.transfer else { return Ok(seen) };
    directory.client().revoke(receiver).await?;
    let left = directory.snapshots().await?;
    ensure!(left.state.transfer.is_none_or(|transfer| transfer.receiver == receiver), CONCURRENT_CHANGE);
    Ok(left)
}

/// The first paths at which the directory differs from a snapshot, or at which it is not empty.
async fn changed_paths(directory: &Directory, base: Option<&SnapshotDetails>) -> Result<Option<String>> {
    let all = directory.differences(TreeVersion::from(base.map(|base| base.number)), TreeVersion::Live);
    let is_change = |change: &Change| match &change.step {
        Step::Inode(top) if change.path.is_empty() => top.has_new_attributes && !top.is_new,
        _ => true,
    };
    first_paths(all.map_ok(|difference| difference.change), is_change).await
}

/// Fails unless the directory equals a snapshot, or is empty.
pub(crate) async fn require_unchanged(directory: &Directory, base: Option<&SnapshotDetails>) -> Result<()> {
    match (changed_paths(directory, base).await?, base) {
        (None, _) => Ok(()),
        (Some(paths), Some(base)) => {
            bail!("it has changes since its snapshot {}: {paths}; {DISCARD_ADVICE}", shown(&base.name))
        }
        (Some(paths), None) => bail!(
            "it is not empty ({paths}), and the stream builds on none of its snapshots; name another directory, or add \
             --discard-changes, which keeps these files only in a snapshot `diverged-TIME`"
        ),
    }
}

/// Whether a new transfer begins with a rollback. Without `may_roll_back`, that only undoes an earlier transfer.
async fn needs_rollback(
    directory: &Directory,
    seen: &DirectorySnapshots,
    header: &Header,
    base: Option<&SnapshotDetails>,
    may_roll_back: bool,
) -> Result<bool> {
    if changed_paths(directory, base).await?.is_none() {
        return Ok(false);
    }
    if !may_roll_back {
        require_unchanged(directory, latest_before(seen, header).or(base)).await?;
    }
    require_room_for_rollback(seen).map(|()| true)
}

/// Applies a stream, and ends with a snapshot of the same name and identity as its goal.
///
/// # Errors
/// The earlier snapshots are unchanged. If the transfer has begun, the same stream continues it.
pub async fn receive(directory: &Directory, stream: Stream<'_>, options: ReceiveOptions) -> Result<Received> {
    let stream = stream.checked()?;
    interruption::check(directory, options.discards_changes).await?;
    let seen = directory.snapshots().await?;
    let decide = |seen: &DirectorySnapshots| start_of(seen, &stream.header, options.discards_changes);
    // A stream that is refused or not needed leaves another receiver alone.
    let mut seen = if decide(&seen)? == Start::Done { seen } else { stop_receiver(directory, seen).await? };
    let mut received = Received { snapshot: stream.header.goal_name.clone(), diverged: None };
    let (base, position, rolls_back) = match decide(&seen)? {
        Start::Done => return stream.discard().await.map(|()| received),
        Start::Resume { base, position } => (base, position, false),
        Start::Anew { base, may_roll_back } => {
            let rolls_back =
                needs_rollback(directory, &seen, &stream.header, base.as_ref(), may_roll_back).await?;
            (base, Default::default(), rolls_back)
        }
    };
    let (number, goal) = (base.as_ref().map(|base| base.number), Some(stream.header.goal));
    let event = options.peer.as_ref().and_then(|peer| record_at_copy(&mut seen.state, peer, number));
    let plan = |transfer: &mut UnfinishedTransfer| {
        (transfer.base, transfer.goal, transfer.position) = (number, goal.filter(|_| !rolls_back), position);
    };
    Receiver::run(directory, seen.state, event, plan, async |receiver| {
        let mut number = number;
        if rolls_back {
            let (diverged, replaced) = receiver.roll_back(base.as_ref(), true).await?;
            (received.diverged, number) = (Some(diverged), replaced);
            receiver.update(|transfer| transfer.goal = goal).await?;
        }
        receiver.receive(stream, number, position).await.map(|()| received)
    })
    .await
}

/// Makes a directory equal to one of its snapshots. Its present state stays in a held snapshot.
pub async fn roll_back(directory: &Directory, snapshot: &SnapshotDetails) -> Result<Received> {
    restored_data::require_readable(directory, snapshot.number).await?;
    let seen = stop_receiver(directory, directory.snapshots().await?).await?;
    let mut mirrors = seen.state.mirrors.iter();
    let is_base =
        mirrors.any(|mirror| mirror.role == MirrorRole::Copy && mirror.latest == Some(snapshot.number));
    end_at(directory, seen, snapshot, is_base, None).await
}

/// Ends any transfer, and leaves the directory equal to a snapshot. `is_base` if transfers will build on it.
async fn end_at(
    directory: &Directory,
    seen: DirectorySnapshots,
    snapshot: &SnapshotDetails,
    is_base: bool,
    event: Option<MirrorEvent>,
) -> Result<Received> {
    let plan = |transfer: &mut UnfinishedTransfer| transfer.base = Some(snapshot.number);
    Receiver::run(directory, seen.state, event, plan, async |receiver| {
        let mut received = Received { snapshot: snapshot.name.clone(), diverged: None };
        if changed_paths(directory, Some(snapshot)).await?.is_some() {
            received.diverged = Some(receiver.roll_back(Some(snapshot), is_base).await?.0);
        }
        receiver.end().await.map(|()| received)
    })
    .await
}

/// Ends the role of a copy, and rolls an unfinished transfer back.
pub async fn promote(directory: &Directory) -> Result<Received> {
    let decide = |seen: &mut DirectorySnapshots| {
        let latest = record_promotion(seen)?.and_then(|number| seen.numbered(number).cloned());
        latest.context("it has no complete copy; `cairn mirror end` keeps the files that have arrived")
    };
    let seen = directory.snapshots().await?;
    decide(&mut seen.clone())?;
    let mut seen = stop_receiver(directory, seen).await?;
    let (latest, event) = (decide(&mut seen)?, Some(MirrorEvent::Promoted));
    if seen.state.transfer.is_some() {
        return end_at(directory, seen, &latest, true, event).await;
    }
    ensure!(directory.try_update(seen.state, None, event).await?, CONCURRENT_CHANGE);
    Ok(Received { snapshot: latest.name, diverged: None })
}

/// Forgets a directory's mirror with the peer of this id or name, or else its only one. A copy also forgets its
/// unfinished transfer. Files and snapshots stay as they are.
pub async fn end_mirror(directory: &Directory, peer: Option<&str>) -> Result<()> {
    let mut seen = directory.snapshots().await?;
    let is_named = |it: &Mirror| peer.is_none_or(|peer| peer == it.peer.to_string() || peer == it.peer_name);
    let roles = Vec::from_iter(seen.state.mirrors.iter().filter(|it| is_named(it)).map(|it| it.role));
    ensure!(roles.len() < 2, "it has several mirrors; add --peer with an id from `cairn mirror status`");
    let ends_transfer = peer.is_none() || roles == [MirrorRole::Copy];
    if ends_transfer {
        seen = stop_receiver(directory, seen).await?;
        directory.drop_snapshot(UNCHECKED_SNAPSHOT).await?;
        interruption::forget_all(directory).await?;
    }
    let mut state = seen.state.clone();
    state.mirrors.retain(|mirror| !is_named(mirror));
    state.transfer.take_if(|_| ends_transfer);
    ensure!(state != seen.state, "it has no such mirror; `cairn mirror status` lists the mirrors");
    ensure!(directory.try_update(state, None, Some(MirrorEvent::Ended)).await?, CONCURRENT_CHANGE);
    Ok(())
}
