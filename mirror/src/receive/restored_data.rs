//! Checks the data that a rollback has restored.

use crate::decisions::extents::{Action, FilePlan};
use crate::directory::Directory;
use crate::error::{At, Error, Result, require};
use crate::record::shown;
use crate::send::{FILES_AHEAD, parts_of, reading};
use client::SettledFile;
use common::FileId;
use common::wire::client_master::differences::{Difference, Step, TreeVersion};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, future};

/// The path and the id of each file of a snapshot whose data may differ from that of another version.
fn files_with_other_data(
    directory: &Directory,
    other: TreeVersion,
    snapshot: u64,
) -> BoxStream<'static, Result<(Vec<u8>, FileId)>> {
    let all = directory.differences(other, TreeVersion::Snapshot(snapshot));
    let files = all.try_filter_map(move |Difference { change, file, .. }| {
        let has_data = matches!(&change.step, Step::Inode(inode) if inode.has_new_data);
        future::ok(has_data.then(|| (change.path, file.in_snapshot(snapshot))))
    });
    files.boxed()
}

/// Compares the data of two snapshots with the same names and lengths, where they do not share their chunks.
pub(super) async fn require_equal(directory: &Directory, a: u64, b: u64) -> Result<()> {
    let [of_a, of_b] = [(b, a), (a, b)]
        .map(|(other, own)| files_with_other_data(directory, TreeVersion::Snapshot(other), own));
    let pairs = of_a.zip(of_b).map(|(a, b)| Ok::<_, Error>((a?, b?)));
    let compared = pairs.try_for_each_concurrent(FILES_AHEAD, |((path, a), (other_path, b))| async move {
        let is_equal = path == other_path && are_equal(directory, a, b).await.at(|| reading(&path))?;
        require!(is_equal, Error::Disturbed(shown(&path)));
        Ok(())
    });
    compared.await
}

async fn are_equal(directory: &Directory, a: FileId, b: FileId) -> Result<bool> {
    let a = SettledFile::open(directory.client(), a).await?;
    let b = SettledFile::open(directory.client(), b).await?;
    let pieces = |old, new| FilePlan::new(&parts_of(old), &parts_of(new)).pieces(0);
    let with_data_in_b = pieces(&a, &b).filter(|(_, action)| *action != Action::Hole);
    for (range, _) in with_data_in_b.chain(pieces(&b, &a).filter(|(_, action)| *action == Action::Copy)) {
        if a.read(range.clone()).await? != b.read(range).await? {
            return Ok(false);
        }
    }
    Ok(true)
}
