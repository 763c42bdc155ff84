//! Refuses to copy a directory of the cluster into itself through a mount, and finds the data of running clusters.

use crate::support::output::printable;
use crate::support::paths::parent;
use crate::transfer::printable_path;
use anyhow::{Context, bail};
use client::{Client, FileKind};
use rustix::fs::statfs;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// The inode number of a mounted directory, whatever its id is.
pub const MOUNTED_INODE: u64 = 1;
/// A mount may show older times for a second.
const TRIES: u32 = 4;
const AGAIN: Duration = Duration::from_millis(400);

/// Whether a local directory is one of the cluster's, seen through a mount. Directories of another cluster can have
/// the same number, but were not changed at the same nanosecond.
pub async fn is_same(client: &Client, local: &Path, path: &[u8]) -> anyhow::Result<bool> {
    let about = || format!("read {}", printable_path(local));
    // `FUSE_SUPER_MAGIC` of statfs(2).
    if statfs(local).with_context(about)?.f_type != 0x6573_5546 {
        return Ok(false);
    }
    for _ in 0..TRIES {
        let Ok(attr) = client.lookup(path).await else { return Ok(false) };
        let meta = std::fs::metadata(local).with_context(about)?;
        let has_same_id = match meta.ino() {
            MOUNTED_INODE => has_same_entry(client, local, path).await,
            ino => ino == attr.file.0,
        };
        if !has_same_id || attr.kind != FileKind::Directory {
            return Ok(false);
        }
        if meta.ctime() * 1_000_000_000 + meta.ctime_nsec() == attr.ctime_ns {
            return Ok(true);
        }
        tokio::time::sleep(AGAIN).await;
    }
    Ok(false)
}

/// Whether the first entry of a directory in the cluster is in a local one, too, or both are empty.
async fn has_same_entry(client: &Client, local: &Path, path: &[u8]) -> bool {
    let Ok((entries, _)) = client.list_page(path, b"", 1).await else { return false };
    match entries.first() {
        Some(first) => {
            let here = local.join(OsStr::from_bytes(&first.name)).symlink_metadata();
            here.is_ok_and(|meta| meta.ino() == first.attr.file.0)
        }
        None => local.read_dir().is_ok_and(|mut all| all.next().is_none()),
    }
}

/// Whether a local directory is that of a running `cairn up`. Its files change all the time, so a copy is of no use, and
/// if it is the cluster that stores the copy, they grow with it.
pub fn is_running_cluster(dir: &Path) -> bool {
    matches!(ops::cluster::running_pid(dir), Ok(Some(_)))
}

/// Refuses to store a local directory at a path that lies within the same directory, and that of a running cluster.
pub async fn refuse_put(client: &Client, from: &Path, to: &[u8]) -> anyhow::Result<()> {
    if is_running_cluster(from) {
        bail!(
            "{}: contains the data of a running cluster, which changes while it is copied",
            printable_path(from)
        );
    }
    for at in std::iter::successors(Some(to), |at| (*at != b"/").then(|| parent(at))) {
        if is_same(client, from, at).await? {
            bail!(
                "{}: is inside {}, which is a mount of {}",
                printable(to),
                printable_path(from),
                printable(at)
            );
        }
    }
    Ok(())
}

/// Refuses to fetch a directory of the cluster to a local path that lies within it.
pub async fn refuse_get(client: &Client, from: &[u8], to: &Path) -> anyhow::Result<()> {
    let full = std::path::absolute(to).with_context(|| format!("read {}", printable_path(to)))?;
    let there = full.ancestors().find_map(|at| at.canonicalize().ok()).unwrap_or(full);
    for at in there.ancestors() {
        if is_same(client, at, from).await? {
            bail!("{}: is inside {}, seen through a mount", printable_path(to), printable(from));
        }
    }
    Ok(())
}
