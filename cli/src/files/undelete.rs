//! `cairn undelete`: restores a file or a directory, with what was deleted in it just before.

use crate::support::output::{plural, printable};
use crate::support::paths::is_missing;
use client::{Client, FileKind, TrashEntry};
use common::Code;
use common::wire::path::Route;
use futures::StreamExt;
use ops::shell::shell_quote;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// `rm -rf` on a mount deletes entry by entry, and the directory last. Entries belong to the same deletion if
/// the pauses between them are not longer than this.
const DELETION_GAP_NS_MAX: u64 = 10_000_000_000;
const CONCURRENT_REQUESTS: usize = 16;
/// Maximum number of entries that a message names.
const LISTED_PATHS_MAX: usize = 5;

/// The start of the run of deletions that ends at `last` and has no gap longer than `DELETION_GAP_NS_MAX`.
fn deletion_start(mut times: Vec<u64>, last: u64) -> u64 {
    times.retain(|time| *time <= last);
    times.sort_unstable();
    times
        .into_iter()
        .rev()
        .fold(last, |began, time| if began - time <= DELETION_GAP_NS_MAX { time } else { began })
}

/// Selects the trash entries of a directory, and maps them to their restored paths. Times come from the
/// masters' log, in which a directory is always deleted after its contents.
struct DeletedContents<'a> {
    from: &'a [u8],
    to: &'a [u8],
    /// When the directory was deleted or, if only its contents are restored, when the last entry was.
    deleted_ns: u64,
    /// When an earlier directory with the same path was deleted. Entries deleted up to then are ignored.
    prior_deletion_ns: u64,
    /// Whether the directory itself was restored, with the entries that it had when it was deleted.
    is_dir_restored: bool,
}

impl DeletedContents<'_> {
    /// Where an entry is restored. `None` if it was not in the directory.
    fn restore_path(&self, entry: &TrashEntry) -> Option<Vec<u8>> {
        let trimmed = |dir| <[u8]>::strip_suffix(dir, b"/").unwrap_or(dir);
        // A trash entry's path follows its directory: it starts with `to` once that is restored, and with
        // `from` before.
        let names = [self.to, self.from].into_iter().find_map(|dir| entry.path.strip_prefix(trimmed(dir)));
        let names = names.filter(|names| names.len() > 1 && names[0] == b'/')?;
        let is_of_it = (self.prior_deletion_ns + 1..=self.deleted_ns).contains(&entry.log_ns);
        is_of_it.then(|| [trimmed(self.to), names].concat())
    }

    /// The directory's trash entries by target path. Of several entries with the same path, the latest wins.
    fn by_target(&self, trash: Vec<TrashEntry>) -> BTreeMap<Vec<u8>, TrashEntry> {
        trash.into_iter().filter_map(|entry| Some((self.restore_path(&entry)?, entry))).collect()
    }
}

/// The entries that are not below another entry.
fn outermost_entries(entries: &BTreeMap<Vec<u8>, TrashEntry>) -> Vec<(Vec<u8>, TrashEntry)> {
    let is_within_other = |path: &[u8]| {
        let mut ends = (1..path.len()).filter(|at| path[*at] == b'/');
        ends.any(|end| entries.contains_key(&path[..end]))
    };
    let all = entries.iter().filter(|(path, _)| !is_within_other(path));
    all.map(|(path, entry)| (path.clone(), entry.clone())).collect()
}

/// Returns the subset of `paths` that does not exist.
async fn missing_paths(client: &Client, paths: impl IntoIterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    let look = |path: Vec<u8>| async move { is_missing(client, &path).await.then_some(path) };
    let found: Vec<_> = futures::stream::iter(paths).map(look).buffered(CONCURRENT_REQUESTS).collect().await;
    found.into_iter().flatten().collect()
}

fn format_paths(paths: &[Vec<u8>]) -> String {
    let names: Vec<String> = paths.iter().take(LISTED_PATHS_MAX).map(|path| printable(path)).collect();
    match paths.len().saturating_sub(LISTED_PATHS_MAX) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

pub async fn run(client: &Client, from: &[u8], to: &[u8], json: bool) -> anyhow::Result<()> {
    let trash = client.trash().await?;
    let mut same = trash.iter().filter(|t| Route::of(&t.path) == Route::of(from)).rev().map(|t| t.log_ns);
    let whole = same.next();
    let before = same.next();
    let mut contents = DeletedContents {
        from,
        to,
        deleted_ns: u64::MAX,
        prior_deletion_ns: whole.unwrap_or(0),
        is_dir_restored: false,
    };
    // Look for deleted contents first: `rm -r` on a mount empties a directory with snapshots, but cannot
    // delete it.
    let later = contents.by_target(trash.clone());
    let gone = missing_paths(client, later.keys().cloned()).await;
    if let Some(last) = gone.iter().map(|path| later[path].log_ns).max() {
        contents.deleted_ns = last;
    } else {
        if let Err(error) = client.undelete(from, to).await {
            let is_replaced = from == to && error.code() == Some(Code::Exists);
            let error = anyhow::Error::from(error);
            let hint = format!(
                "name another path for it, as in `cairn undelete {} OTHER`",
                shell_quote(OsStr::from_bytes(from))
            );
            return Err(if is_replaced { error.context(hint) } else { error });
        }
        let Some(deleted) = whole else { return Ok(()) };
        if client.lookup(to).await?.kind != FileKind::Directory {
            return Ok(());
        }
        contents = DeletedContents {
            from,
            to,
            deleted_ns: deleted,
            prior_deletion_ns: before.unwrap_or(0),
            is_dir_restored: true,
        };
    }
    let restored = restore(client, &contents).await?;
    if restored.count > 0 && !json {
        let what = plural(restored.count, "entry that was", "entries that were");
        if contents.is_dir_restored {
            println!("also restored {what} deleted with {}", printable(from))
        } else {
            println!("restored {what} deleted in {}", printable(from))
        }
    }
    let RestoreOutcome { failed, deleted_earlier: earlier, .. } = restored;
    anyhow::ensure!(
        failed.is_empty(),
        "still in the trash: {}: {}",
        format_paths(&failed.iter().map(|(path, _)| path.clone()).collect::<Vec<_>>()),
        failed[0].1
    );
    anyhow::ensure!(
        earlier.is_empty(),
        "still in the trash, because they were deleted over {} s before the others: {}; `cairn undelete {}` restores the last of them",
        DELETION_GAP_NS_MAX / 1_000_000_000,
        format_paths(&earlier),
        shell_quote(OsStr::from_bytes(to))
    );
    Ok(())
}

struct RestoreOutcome {
    count: u64,
    /// The paths that could not be restored, with their errors.
    failed: Vec<(Vec<u8>, client::Error)>,
    /// The paths left in the trash because they belong to an earlier run of deletions.
    deleted_earlier: Vec<Vec<u8>>,
}

/// Restores the directory's last run of deletions, back to the first gap longer than `DELETION_GAP_NS_MAX`.
async fn restore(client: &Client, contents: &DeletedContents<'_>) -> anyhow::Result<RestoreOutcome> {
    let mut since = contents.deleted_ns;
    let mut count = 0;
    let mut failed = vec![];
    let mut tried: BTreeSet<Vec<u8>> = BTreeSet::new();
    // Loop, because older masters report an entry's path only after its directory has been restored.
    loop {
        let mut entries = contents.by_target(client.trash().await?);
        since = deletion_start(entries.values().map(|entry| entry.log_ns).collect(), since);
        entries.retain(|path, _| !tried.contains(path));
        let (now, earlier): (BTreeMap<_, _>, BTreeMap<_, _>) =
            entries.into_iter().partition(|(_, entry)| entry.log_ns >= since);
        if now.is_empty() {
            let earlier =
                missing_paths(client, outermost_entries(&earlier).into_iter().map(|(path, _)| path)).await;
            return Ok(RestoreOutcome { count, failed, deleted_earlier: earlier });
        }
        let restore = |(path, entry): (Vec<u8>, TrashEntry)| async move {
            let done = client.undelete(&entry.path, &path).await;
            (path, done)
        };
        let mut done =
            futures::stream::iter(outermost_entries(&now)).map(restore).buffer_unordered(CONCURRENT_REQUESTS);
        while let Some((path, done)) = done.next().await {
            match done {
                Ok(()) => count += 1,
                // The entry is an older version of a file that was restored with the directory.
                Err(error) if contents.is_dir_restored && error.code() == Some(Code::Exists) => {}
                Err(error) => failed.push((path.clone(), error)),
            }
            tried.insert(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::FileId;

    const S: u64 = 1_000_000_000;

    fn entry(path: &str, at: u64) -> TrashEntry {
        TrashEntry { file: FileId(at), path: path.into(), deleted_ns: 0, log_ns: at * S }
    }

    #[test]
    fn a_pause_ends_what_was_deleted_together() {
        assert_eq!(deletion_start(vec![S, 50 * S, 55 * S, 99 * S], 60 * S), 50 * S);
        assert_eq!(deletion_start(vec![], 7), 7);
    }

    #[test]
    fn only_what_was_in_the_directory_is_restored_in_it() {
        let contents = DeletedContents {
            from: b"/d",
            to: b"/back/",
            deleted_ns: 60 * S,
            prior_deletion_ns: 20 * S,
            is_dir_restored: true,
        };
        let target = |path: &str, at| contents.restore_path(&entry(path, at));
        assert_eq!(target("/d/a", 60), Some(b"/back/a".into()));
        assert_eq!(target("/back/sub/a", 21), Some(b"/back/sub/a".into()));
        for (path, at) in
            [("/d", 60), ("/dd/a", 60), ("@f9/x", 60), ("/d/later", 61), ("/d/of an older d", 20)]
        {
            assert_eq!(target(path, at), None, "{path}");
        }
        let root = DeletedContents {
            from: b"/",
            to: b"/",
            deleted_ns: 60 * S,
            prior_deletion_ns: 0,
            is_dir_restored: true,
        };
        assert_eq!(root.restore_path(&entry("/a", 1)), Some(b"/a".into()));
    }

    #[test]
    fn a_directory_comes_before_what_was_deleted_in_it() {
        let contents = DeletedContents {
            from: b"/d",
            to: b"/d",
            deleted_ns: 60 * S,
            prior_deletion_ns: 0,
            is_dir_restored: true,
        };
        let trash = ["/d/sub/a", "/d/sub/deep/b", "/d/sub", "/d/subs", "/d/other/c"];
        let entries = contents.by_target(trash.map(|path| entry(path, 50)).into());
        let first: Vec<_> = outermost_entries(&entries).into_iter().map(|(path, _)| path).collect();
        assert_eq!(first, [&b"/d/other/c"[..], b"/d/sub", b"/d/subs"]);
    }
}
