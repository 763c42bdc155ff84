//! Recognizes a directory of the cluster in a mount that does not name its cluster.

use super::FUSE_MAGIC;
use crate::support::output::printable_path;
use anyhow::Context;
use client::{Client, FileKind};
use rustix::fs::statfs;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// The inode number that FUSE reports for a mount's root, whatever its file id.
pub const MOUNT_ROOT_INODE: u64 = 1;
/// The comparison is retried, since a mount may return cached timestamps for a second.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_millis(400);

/// Whether `local` is the cluster's directory `path`, seen through a mount. Also compares the ctime, since a
/// directory of another cluster can have the same inode number.
pub async fn is_same_dir(client: &Client, local: &Path, path: &[u8]) -> anyhow::Result<bool> {
    let about = || format!("read {}", printable_path(local));
    if statfs(local).with_context(about)?.f_type != FUSE_MAGIC {
        return Ok(false);
    }
    for _ in 0..ATTEMPTS_MAX {
        if crate::support::paths::is_above_own_directory(client, path) {
            return Ok(false);
        }
        let Ok(attr) = client.lookup(path).await else { return Ok(false) };
        let meta = std::fs::metadata(local).with_context(about)?;
        let has_same_id = match meta.ino() {
            MOUNT_ROOT_INODE => shares_first_entry(client, local, path).await,
            ino => ino == attr.file.0,
        };
        if !has_same_id || attr.kind != FileKind::Directory {
            return Ok(false);
        }
        if meta.ctime() * 1_000_000_000 + meta.ctime_nsec() == attr.ctime_ns {
            return Ok(true);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(false)
}

/// Whether `local` contains the first entry of the cluster directory `path`, or both directories are empty.
async fn shares_first_entry(client: &Client, local: &Path, path: &[u8]) -> bool {
    let Ok((entries, _)) = client.list_page(path, b"", 1).await else { return false };
    match entries.first() {
        Some(first) => {
            let here = local.join(OsStr::from_bytes(&first.name)).symlink_metadata();
            here.is_ok_and(|meta| meta.ino() == first.attr.file.0)
        }
        None => local.read_dir().is_ok_and(|mut all| all.next().is_none()),
    }
}
