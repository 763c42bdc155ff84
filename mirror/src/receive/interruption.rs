//! Notices what others write while a transfer is interrupted, which can last for days. A receiver that fails
//! leaves a snapshot, with which the next one compares the directory. One that is killed leaves none.

use super::receiver::first_paths;
use crate::decisions::start::{DISCARD_ADVICE, interruption_name, interruption_of, is_interruption};
use crate::directory::Directory;
use anyhow::{Result, ensure};
use common::ClientId;
use common::wire::client_master::differences::{Change, Step, TreeVersion};
use futures::TryStreamExt;

/// Stops the requests of a failed receiver that are still under way, and takes its snapshot.
pub(super) async fn record(directory: &Directory, receiver: ClientId) -> Result<()> {
    let transfer = directory.snapshots().await?.state.transfer;
    if transfer.is_some_and(|it| it.receiver == receiver && it.goal.is_some() && !it.is_disturbed) {
        directory.client().revoke(receiver).await?;
        directory.take_snapshot(&interruption_name(receiver)).await?;
    }
    Ok(())
}

/// Fails if names or data have changed since the interruption. With `discards_changes`, it deletes the
/// snapshot instead, so that the transfer is rolled back.
pub(crate) async fn check(directory: &Directory, discards_changes: bool) -> Result<()> {
    let all = directory.snapshots().await?;
    let Some(snapshot) = interruption_of(&all) else { return Ok(()) };
    let changes = directory.differences(TreeVersion::Snapshot(snapshot.number), TreeVersion::Live);
    // A late report of the receiver's own writes can change a time, which must not stop a mirror.
    let is_foreign = |change: &Change| match &change.step {
        Step::Inode(inode) => {
            inode.is_new || inode.has_new_data || discards_changes && inode.has_new_attributes
        }
        step => !matches!(step, Step::Shrink { .. }),
    };
    let Some(paths) = first_paths(changes.map_ok(|it| it.change), is_foreign).await? else { return Ok(()) };
    ensure!(discards_changes, "it has changes since its transfer was interrupted: {paths}; {DISCARD_ADVICE}");
    directory.drop_snapshot(&snapshot.name).await
}

pub(super) async fn forget_all(directory: &Directory) -> Result<()> {
    let all = directory.snapshots().await?;
    for snapshot in all.snapshots.iter().filter(|snapshot| is_interruption(&snapshot.name)) {
        directory.drop_snapshot(&snapshot.name).await?;
    }
    Ok(())
}
