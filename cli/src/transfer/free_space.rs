//! Checks that a copy fits into quotas and free disk space, before any data is sent.

use crate::support::output::{format_bytes, printable};
use crate::support::paths::parent;
use crate::transfer::self_copy::is_running_cluster;
use anyhow::bail;
use client::{Client, Space, Usage};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Smaller copies are not checked, since the check would take longer than the copy.
const CHECKED_BYTES_MIN: u64 = 1024 * 1024;
/// The unit of `st_blocks`, in bytes.
const BLOCK_BYTES: u64 = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopySize {
    /// Total length of the files, as counted by quotas.
    pub apparent_bytes: u64,
    /// Total bytes without holes, which need disk space.
    pub allocated_bytes: u64,
}

impl CopySize {
    fn add(&mut self, meta: &Metadata) {
        if meta.is_file() {
            self.apparent_bytes += meta.len();
            self.allocated_bytes += meta.len().min(meta.blocks() * BLOCK_BYTES);
        }
    }
}

/// The size of a local file or tree. Omits unreadable entries, which the copy reports, and directories of
/// running clusters, which `put` skips.
pub fn size_of(path: &Path) -> CopySize {
    let mut size = CopySize::default();
    let Ok(meta) = std::fs::metadata(path) else { return size };
    size.add(&meta);
    let mut dirs = if meta.is_dir() { vec![path.to_path_buf()] } else { vec![] };
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(meta) if meta.is_dir() && is_running_cluster(&entry.path()) => {}
                Ok(meta) if meta.is_dir() => dirs.push(entry.path()),
                Ok(meta) => size.add(&meta),
                Err(_) => {}
            }
        }
    }
    size
}

/// Refuses to copy `what` to a path if a quota or the disks have no space for it.
pub async fn check(client: &Client, to: &[u8], what: &str, size: CopySize) -> anyhow::Result<()> {
    if size.apparent_bytes < CHECKED_BYTES_MIN {
        return Ok(());
    }
    let above = std::iter::successors(Some(to), |at| (*at != b"/").then(|| parent(at)));
    let above =
        Vec::from_iter(above.filter(|dir| !crate::support::paths::is_above_own_directory(client, dir)));
    // Ignore errors, since `to` may be new.
    let usages =
        above.into_iter().map(|dir| async move { Some((dir, client.admin().usage(dir).await.ok()?)) });
    let usages: Vec<(&[u8], Usage)> = futures::future::join_all(usages).await.into_iter().flatten().collect();
    let replaced = usages.first().filter(|(at, _)| *at == to).map_or(0, |(_, usage)| usage.bytes);
    let mut least = u64::MAX;
    for (dir, usage) in &usages {
        let Some(max) = usage.quota.bytes else { continue };
        let rest = max.saturating_sub(usage.bytes);
        least = least.min(rest);
        if size.apparent_bytes > rest.saturating_add(replaced) {
            fail_no_space(dir, rest, what, size.apparent_bytes)?;
        }
    }
    let Some((dir, _)) = usages.first() else { return Ok(()) };
    // Older masters do not report free space.
    let Ok(Some(space)) = client.admin().space(dir).await else { return Ok(()) };
    // Refuse only if the disks are the limit. Two other cases are left to the write, which reports the
    // reason: a total of 0 (no chunk can be placed), and a total equal to a quota (that quota is the limit).
    let is_of_quota = usages.iter().any(|(_, usage)| usage.quota.bytes == Some(space.total));
    let is_of_disks = space.total > 0 && space.free < least && !is_of_quota;
    if is_of_disks
        && lacks_space(space, replaced, size.allocated_bytes)
        && (size.allocated_bytes > space.total || !client.admin().frees_space().await)
    {
        fail_no_space(b"the cluster", space.free, what, size.allocated_bytes)?;
    }
    Ok(())
}

/// Whether `data` bytes exceed the free space. The `replaced` bytes at the target count as free, since they
/// are skipped or reclaimed on demand.
fn lacks_space(space: Space, replaced: u64, data: u64) -> bool {
    data > space.free.saturating_add(replaced)
}

fn fail_no_space(place: &[u8], rest: u64, what: &str, needed: u64) -> anyhow::Result<()> {
    let [rest, needed] = [rest, needed].map(format_bytes);
    bail!("{} has room for {rest}, and {what} needs {needed}", printable(place))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_upload_can_continue() {
        let space = Space { total: 1100, free: 500 };
        assert!(!lacks_space(space, 500, 600));
        assert!(lacks_space(space, 0, 600));
    }

    #[test]
    fn holes_and_links_take_no_space() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        std::fs::write(dir.path().join("sub/data"), vec![1; 5000]).unwrap();
        std::fs::File::create(dir.path().join("hole")).unwrap().set_len(1 << 30).unwrap();
        std::os::unix::fs::symlink("sub/data", dir.path().join("link")).unwrap();
        let size = size_of(dir.path());
        assert_eq!(size.apparent_bytes, (1 << 30) + 5000);
        assert!(size.allocated_bytes < 1 << 20, "{size:?}");
        assert_eq!(
            size_of(&dir.path().join("link")).apparent_bytes,
            5000,
            "a link that the user names is followed"
        );
        assert_eq!(size_of(&dir.path().join("missing")), CopySize::default());
    }
}
