//! The commands that leave a directory without a transfer: a rollback, a promotion, and the end of a mirror.

use super::receiver::{Receiver, drop_leftovers};
use super::rollback::Rollback;
use super::{Outcome, Received, changed_paths, is_watched, require_unchanged, stop_receiver};
use crate::decisions::roles::record_promotion;
use crate::decisions::start::{Keep, has_only_received, warn_of_older};
use crate::directory::Directory;
use crate::error::{Error, Result, refused, require};
use common::wire::client_master::snapshots::{
    DirectorySnapshots, Mirror, MirrorEvent, MirrorRole, MirrorState, SnapshotDetails, SnapshotId,
    UnfinishedTransfer,
};

/// Fails unless a directory equals a snapshot that it has received before. With `discards_changes` it is rolled
/// back to that instead, and the result is that of the rollback.
pub async fn require_reached(
    directory: &Directory,
    snapshot: SnapshotId,
    discards_changes: bool,
) -> Result<Option<Received>> {
    let seen = directory.snapshots().await?;
    let snapshot = seen.identified(snapshot).ok_or(Error::SnapshotDeleted)?;
    match require_unchanged(directory, Some(snapshot)).await {
        Err(Error::Refused(_)) if discards_changes => return_to(directory, snapshot, true).await.map(Some),
        // A rollback to this snapshot was killed just before its end.
        Ok(())
            if seen
                .state
                .transfer
                .is_some_and(|it| it.goal.is_none() && it.base == Some(snapshot.number)) =>
        {
            return_to(directory, snapshot, true).await.map(Some)
        }
        compared => compared.map(|()| None).map_err(|error| warn_of_older(error, &seen, snapshot.taken_ns)),
    }
}

/// Makes a directory equal to one of its snapshots. Its present state stays in a held snapshot.
pub async fn roll_back(directory: &Directory, snapshot: &SnapshotDetails) -> Result<Received> {
    return_to(directory, snapshot, false).await
}

async fn return_to(directory: &Directory, snapshot: &SnapshotDetails, is_base: bool) -> Result<Received> {
    let decide = |seen: &DirectorySnapshots| {
        let copy = seen.state.mirrors.iter().find(|mirror| mirror.role == MirrorRole::Copy);
        require!(
            !seen.state.is_copy() || copy.is_some_and(|copy| copy.latest == Some(snapshot.number)),
            "it is the copy of a mirror, and read-only; type `cairn mirror promote` for it first"
        );
        Ok(is_base || seen.state.is_copy())
    };
    let seen = directory.snapshots().await?;
    decide(&seen)?;
    let seen = stop_receiver(directory, seen).await?;
    let is_base = decide(&seen)?;
    match rollback_to(directory, snapshot, Keep::Always).await? {
        Some(rollback) => end_by(directory, seen.state, &rollback, snapshot, is_base, None).await,
        None => end_unchanged(directory, seen.state, snapshot, None).await,
    }
}

/// `None` if the directory equals the snapshot.
async fn rollback_to(
    directory: &Directory,
    snapshot: &SnapshotDetails,
    keep: Keep,
) -> Result<Option<Rollback>> {
    if changed_paths(directory, Some(snapshot)).await?.is_none() {
        return Ok(None);
    }
    Rollback::prepare(directory, Some(snapshot.clone()), keep).await.map(Some)
}

/// Records `state` without its transfer, for a directory that equals a snapshot.
async fn end_unchanged(
    directory: &Directory,
    mut state: MirrorState,
    snapshot: &SnapshotDetails,
    event: Option<MirrorEvent>,
) -> Result<Received> {
    if state.transfer.take().is_some() {
        drop_leftovers(directory).await?;
    }
    require!(directory.try_update(state, None, event).await?, Error::ConcurrentChange);
    Ok(Received { snapshot: snapshot.name.clone(), diverged: None })
}

/// Records `state`, and ends any transfer by a rollback to a snapshot. `is_base` if transfers will build on that.
async fn end_by(
    directory: &Directory,
    state: MirrorState,
    rollback: &Rollback,
    snapshot: &SnapshotDetails,
    is_base: bool,
    event: Option<MirrorEvent>,
) -> Result<Received> {
    let plan = |transfer: &mut UnfinishedTransfer| {
        transfer.base = Some(snapshot.number);
        transfer.goal = rollback.recorded_goal();
    };
    Receiver::run(directory, state, event, plan, async |receiver| {
        let (diverged, _) = rollback.run(receiver, is_base).await?;
        receiver.end().await.map(|()| Received { snapshot: snapshot.name.clone(), diverged })
    })
    .await
}

/// Ends the role of a copy, and makes it equal to its last complete snapshot. A directory that was promoted
/// before keeps what was written since.
pub async fn promote(directory: &Directory) -> Result<Outcome> {
    const WAY_OUT: &str = "`cairn mirror end --force` makes it writable as it is, with all its snapshots";
    let decide = |seen: &DirectorySnapshots| {
        let mut promoted = seen.clone();
        let latest = record_promotion(&mut promoted)?.and_then(|number| seen.numbered(number).cloned());
        latest
            .map(|latest| (promoted.state, latest))
            .ok_or_else(|| refused(format!("it has no complete copy; {WAY_OUT}")))
    };

    let seen = directory.snapshots().await?;
    decide(&seen)?;
    let seen = stop_receiver(directory, seen).await?;
    let (promoted, latest) = decide(&seen)?;

    if !seen.state.receives() {
        let was_done_before = changed_paths(directory, Some(&latest)).await?.is_some();
        return Ok(Outcome { received: Received { snapshot: latest.name, diverged: None }, was_done_before });
    }

    let is_own = has_only_received(&seen, latest.number) && is_watched(directory, &seen).await?;
    let rollback =
        rollback_to(directory, &latest, if is_own { Keep::IfThereIsSpace } else { Keep::Always }).await;
    let event = Some(MirrorEvent::Promoted);
    let received = match rollback
        .map_err(|error| refused(format!("{error}; if that cannot be mended, {WAY_OUT}")))?
    {
        None => end_unchanged(directory, promoted, &latest, event).await?,
        Some(rollback) if rollback.keeps_state() => {
            end_by(directory, promoted, &rollback, &latest, true, event).await?
        }
        // Nothing would keep the writes of others, so the directory stays read-only meanwhile.
        Some(rollback) => {
            directory.tell("the files that the unfinished transfer has brought are not kept, since their space is needed");
            end_by(directory, seen.state, &rollback, &latest, true, None).await?;
            return Box::pin(promote(directory)).await;
        }
    };
    Ok(Outcome { received, was_done_before: false })
}

/// Fails if an unfinished transfer or rollback has changed the directory.
async fn require_whole(directory: &Directory, seen: &DirectorySnapshots) -> Result<()> {
    let Some(transfer) = seen.state.transfer else { return Ok(()) };
    let base = transfer.base.and_then(|number| seen.numbered(number));
    let Some(paths) = changed_paths(directory, base).await? else { return Ok(()) };
    let way_back = if seen.state.is_copy() {
        "return to the last complete snapshot with `cairn mirror promote`"
    } else {
        "undo it by `cairn snapshot rollback` to the snapshot from before it"
    };
    Err(refused(format!(
        "a transfer or a rollback has not ended, so files may be missing or incomplete ({paths}); type its command \
         again, or {way_back}. --force keeps the files as they are"
    )))
}

/// Forgets a directory's mirror with the peer of this id or name, or else its only one. With `force`, a copy also
/// forgets a transfer that is half done. Files and snapshots stay as they are.
pub async fn end_mirror(directory: &Directory, peer: Option<&str>, force: bool) -> Result<()> {
    let mut seen = directory.snapshots().await?;
    // At a source, the first command is only about its rollback.
    let keeps_mirrors = peer.is_none() && seen.state.transfer.is_some() && !seen.state.is_copy();
    let is_named = |it: &Mirror| {
        !keeps_mirrors && peer.is_none_or(|peer| peer == it.peer.to_string() || peer == it.peer_name)
    };
    let roles = Vec::from_iter(seen.state.mirrors.iter().filter(|it| is_named(it)).map(|it| it.role));
    require!(roles.len() < 2, "it has several mirrors; add --peer with an id from `cairn mirror status`");

    let ends_transfer = peer.is_none() || roles == [MirrorRole::Copy];
    if ends_transfer {
        // The first check leaves a running receiver alone.
        let check = async |seen: &DirectorySnapshots| {
            if force { Ok(()) } else { require_whole(directory, seen).await }
        };
        check(&seen).await?;
        seen = stop_receiver(directory, seen).await?;
        check(&seen).await?;
        drop_leftovers(directory).await?;
    }

    let mut state = seen.state.clone();
    state.mirrors.retain(|mirror| !is_named(mirror));
    state.transfer.take_if(|_| ends_transfer);
    require!(state != seen.state, "it has no such mirror; `cairn mirror status` lists the mirrors");
    require!(directory.try_update(state, None, Some(MirrorEvent::Ended)).await?, Error::ConcurrentChange);

    if keeps_mirrors && !seen.state.mirrors.is_empty() {
        directory.tell(
            "the unfinished transfer or rollback is forgotten; to end the mirror, too, repeat the command",
        );
    }
    Ok(())
}
