//! Changes a directory so that it equals a snapshot: that of a stream, or one of its own.
//!
//! One receiver works in a directory at a time. A new one takes over by fencing the last one, so no lock
//! outlives its process, and none has to expire.

mod apply;
pub(crate) mod endings;
mod receiver;
mod restored_data;
mod rollback;
mod steps;

use crate::decisions::roles::{Peer, record_at_copy};
use crate::decisions::start::{
    DISCARD_ADVICE, Keep, Start, has_only_received, has_room_for_precaution, is_interruption, latest_before,
    name_of_goal, require_room_for_rollback, start_of, warn_of_older,
};
use crate::directory::Directory;
use crate::error::{Error, Result, refused, require};
use crate::record::{Header, shown};
use crate::stream::Stream;
use bincode::{Decode, Encode};
use common::wire::client_master::differences::{Change, Step, TreeVersion};
use common::wire::client_master::snapshots::{DirectorySnapshots, SnapshotDetails, UnfinishedTransfer};
use futures::TryStreamExt;
use receiver::{Receiver, first_paths};
use rollback::Rollback;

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

/// The result of a command that may have been carried out before.
pub struct Outcome {
    pub received: Received,
    /// Whether nothing was done. The directory may then differ from the snapshot.
    pub was_done_before: bool,
}

/// Stops the receiver of an unfinished transfer, and returns the state that it has left.
async fn stop_receiver(directory: &Directory, seen: DirectorySnapshots) -> Result<DirectorySnapshots> {
    let Some(UnfinishedTransfer { receiver, .. }) = seen.state.transfer else { return Ok(seen) };
    tracing::debug!("stopping the last receiver");
    directory.client().admin().revoke(receiver).await?;
    let left = directory.snapshots().await?;
    require!(
        left.state.transfer.is_none_or(|transfer| transfer.receiver == receiver),
        Error::ConcurrentChange
    );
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
        (Some(paths), Some(base)) => Err(refused(format!(
            "it has changes since its snapshot {}: {paths}; {DISCARD_ADVICE}",
            shown(&base.name)
        ))),
        (Some(paths), None) => Err(refused(format!(
            "it is not empty ({paths}), and what is sent builds on none of its snapshots; check which side is which, or \
             name another directory. --discard-changes removes all these files, and keeps them only in a snapshot `diverged-TIME`"
        ))),
    }
}

/// Whether `UnfinishedTransfer::is_disturbed` shows the changes of others since the last receiver began.
async fn is_watched(directory: &Directory, seen: &DirectorySnapshots) -> Result<bool> {
    Ok(!seen.snapshots.iter().any(|it| is_interruption(&it.name)) && directory.is_guarded().await?)
}

/// The rollback with which a new transfer begins. Without `may_roll_back`, that only undoes an earlier transfer.
async fn rollback_before(
    directory: &Directory,
    seen: &DirectorySnapshots,
    header: &Header,
    base: Option<&SnapshotDetails>,
    may_roll_back: bool,
) -> Result<Option<Rollback>> {
    if changed_paths(directory, base).await?.is_none() {
        return Ok(None);
    }
    let latest = latest_before(seen, header).filter(|_| !may_roll_back);
    if !may_roll_back {
        require_unchanged(directory, latest.or(base))
            .await
            .map_err(|error| warn_of_older(error, seen, header.taken_ns))?;
    }
    // Without a base in common, the source may have lost what has arrived.
    let is_own = latest.is_some() || base.is_some_and(|base| has_only_received(seen, base.number));
    let keep = if is_own && is_watched(directory, seen).await? { Keep::Never } else { Keep::Always };
    if keep == Keep::Always {
        require_room_for_rollback(seen)?;
    }
    Rollback::prepare(directory, base.cloned(), keep).await.map(Some)
}

/// Applies a stream, and ends with a snapshot of the same identity as its goal.
///
/// # Errors
/// The earlier snapshots are unchanged. If the transfer has begun, the same stream continues it.
pub async fn receive(directory: &Directory, stream: Stream<'_>, options: ReceiveOptions) -> Result<Outcome> {
    let mut stream = stream.checked()?;
    let header = stream.header.clone();
    let seen = directory.snapshots().await?;
    let decide = |seen: &DirectorySnapshots| start_of(seen, &header, options.discards_changes);
    // A stream that is refused or not needed leaves another receiver alone.
    let mut seen = if decide(&seen)? == Start::Done { seen } else { stop_receiver(directory, seen).await? };

    let mut received = Received { snapshot: name_of_goal(&seen, &header)?, diverged: None };
    let (base, resumed, rollback) = match decide(&seen)? {
        Start::Done => return stream.discard().await.map(|()| Outcome { received, was_done_before: true }),
        Start::Resume { base, position } => (base, Some(position), None),
        Start::Anew { base, may_roll_back } => {
            let rollback = rollback_before(directory, &seen, &header, base.as_ref(), may_roll_back).await?;
            (base, None, rollback)
        }
    };

    if received.snapshot != header.goal_name {
        let [taken, free] = [&header.goal_name, &received.snapshot].map(|name| shown(name));
        directory.tell(&format!("there is another snapshot named {taken}, so this one is named {free}"));
        stream.header.goal_name.clone_from(&received.snapshot);
    }

    let takes_precaution =
        resumed.is_some() && has_room_for_precaution(&seen) && !is_watched(directory, &seen).await?;
    // Others may write until the masters have the record, so a directory that was not guarded is compared again.
    let compares_again = rollback.is_none() && !seen.state.receives();

    let number = base.as_ref().map(|base| base.number);
    let event = options.peer.as_ref().and_then(|peer| record_at_copy(&mut seen.state, peer, number));
    let plan = |transfer: &mut UnfinishedTransfer| {
        transfer.base = number;
        transfer.position = resumed.unwrap_or_default();
        transfer.goal = match &rollback {
            Some(rollback) => rollback.recorded_goal(),
            None => (!compares_again).then_some(header.goal),
        };
    };

    Receiver::run(directory, seen.state, event, plan, async |receiver| {
        let mut number = number;
        if let Some(rollback) = &rollback {
            (received.diverged, number) = rollback.run(receiver, true).await?;
        } else if takes_precaution {
            received.diverged = Some(receiver.keep_state().await?.0);
        } else if compares_again && let Some(paths) = changed_paths(directory, base.as_ref()).await? {
            return Err(Error::Disturbed(paths));
        }
        if rollback.is_some() || compares_again {
            receiver.advance(|transfer| transfer.goal = Some(header.goal)).await?;
        }
        receiver.receive(stream, number, resumed).await.map(|()| Outcome { received, was_done_before: false })
    })
    .await
}
