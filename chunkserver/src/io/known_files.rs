//! Notices that files of a running store were deleted, moved, replaced or truncated. The store has them open,
//! so its reads and writes would go on without an error, and their data would be gone at its next start.

use crate::io::dir_threads::DirThreads;
use crate::io::disk::SUBDIRECTORIES;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks of the directory against the expected files.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A file as it is in the directory.
#[derive(Clone, Copy, Debug)]
struct FoundFile {
    inode: u64,
    bytes: u64,
}

/// The expected inode and minimum size of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ExpectedFile {
    /// `None` as long as the store has not succeeded in creating the file.
    inode: Option<u64>,
    bytes_min: u64,
    /// How often the store has begun to resize the file, and whether it is doing so now.
    resizes: u64,
    is_resizing: bool,
}

impl ExpectedFile {
    /// Describes how the file differs from the expectation, if it does.
    fn mismatch(&self, found: Option<&FoundFile>) -> Option<&'static str> {
        let inode = self.inode?;
        match found.filter(|found| found.inode == inode) {
            None => Some(GONE_REASON),
            Some(found) => (found.bytes < self.bytes_min).then_some("truncated"),
        }
    }
}

const GONE_REASON: &str = "deleted, moved or replaced";

/// The files that a store needs at its next start. It never deletes or replaces any of them, except
/// `meta.toml`, and shortens them only within `resize`. Clones share their state.
#[derive(Clone)]
pub struct KnownFiles {
    dir: PathBuf,
    files: Arc<Mutex<BTreeMap<PathBuf, ExpectedFile>>>,
}

impl KnownFiles {
    /// The files of the store in this directory. The first check finds them.
    pub fn new(dir: PathBuf) -> KnownFiles {
        KnownFiles { dir, files: Arc::default() }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Runs an operation of the store that gives a file this length, and may create it. This blocks.
    pub fn resize(
        &self,
        path: &Path,
        bytes: u64,
        operation: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        self.update_expected(path, |known| {
            *known = ExpectedFile { bytes_min: 0, resizes: known.resizes + 1, is_resizing: true, ..*known }
        });
        let inode = operation().and_then(|()| Ok(std::fs::metadata(path)?.ino()));
        self.update_expected(path, |known| {
            known.is_resizing = false;
            if let Ok(inode) = inode {
                (known.inode, known.bytes_min) = (known.inode.or(Some(inode)), bytes);
            }
        });
        inode.map(drop)
    }

    fn update_expected(&self, path: &Path, how: impl FnOnce(&mut ExpectedFile)) {
        how(self.files.lock().entry(path.into()).or_default());
    }

    /// Returns a message about the first lost or truncated file. If there is none, records the new files and
    /// lengths.
    fn check(&self) -> io::Result<Option<String>> {
        let loss = |path: &Path, harm| Some(format!("{} was {harm} while the store ran", path.display()));
        let before = self.files.lock().clone();
        let mut found = BTreeMap::new();
        for sub in SUBDIRECTORIES.map(|sub| self.dir.join(sub)) {
            match list_files(&sub, &mut found) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(loss(&sub, GONE_REASON)),
                listed => listed?,
            }
        }
        let meta = self.dir.join("meta.toml");
        if !meta.try_exists()? {
            return Ok(loss(&meta, GONE_REASON));
        }
        let mut files = self.files.lock();
        for path in found.keys() {
            files.entry(path.clone()).or_default();
        }
        for (path, known) in files.iter_mut() {
            // The listing says nothing about a file that the store has resized meanwhile.
            if known.is_resizing || known.resizes != before.get(path).map_or(0, |known| known.resizes) {
                continue;
            }
            if let Some(harm) = known.mismatch(found.get(path)) {
                return Ok(loss(path, harm));
            }
            if let Some(found) = found.get(path) {
                (known.inode, known.bytes_min) = (Some(found.inode), found.bytes);
            }
        }
        Ok(None)
    }

    /// Calls `on_lost` with the reason when a file of the store is gone or too short.
    pub async fn watch(self, dir: &DirThreads, on_lost: impl Fn(String)) -> Infallible {
        let mut has_warned = false;
        loop {
            let known = self.clone();
            let looked = dir.look(move |_| known.check()).await;
            match looked {
                // Report the loss at every check, since a shard ignores events before its first lease.
                Ok(Some(why)) => on_lost(why),
                Ok(None) => has_warned = false,
                // The store stays in service: if its disk has failed, its next operation reports that.
                Err(error) if !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(%error, dir = %self.dir.display(), "cannot check that the store has all its files; check the directory and its disk")
                }
                Err(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn list_files(dir: &Path, found: &mut BTreeMap<PathBuf, FoundFile>) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // The store's own files have numbers as names. Other programs may leave files here for a while.
        if entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            let file = entry.metadata()?;
            found.insert(entry.path(), FoundFile { inode: file.ino(), bytes: file.len() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use tempfile::TempDir;

    type Harm = fn(&Path);

    fn delete(path: &Path) {
        fs::remove_file(path).unwrap();
    }

    fn replace(path: &Path) {
        fs::copy(path, path.with_extension("new")).unwrap();
        fs::rename(path.with_extension("new"), path).unwrap();
    }

    fn shorten(path: &Path) {
        fs::write(path, "d").unwrap();
    }

    /// A store with a file of each kind, all of which are known.
    fn store() -> (TempDir, KnownFiles) {
        let dir = TempDir::new().unwrap();
        let known = KnownFiles::new(dir.path().into());
        SUBDIRECTORIES.iter().for_each(|sub| fs::create_dir(dir.path().join(sub)).unwrap());
        for new in ["meta.toml", "log/0000", "checkpoint/1", "extents/000001"] {
            fs::write(dir.path().join(new), "data").unwrap();
            assert_eq!(known.check().unwrap(), None);
        }
        (dir, known)
    }

    #[track_caller]
    fn assert_lost(known: &KnownFiles, path: &Path, harm: &str) {
        for _ in 0..2 {
            assert_eq!(
                known.check().unwrap(),
                Some(format!("{} was {harm} while the store ran", path.display()))
            );
        }
    }

    #[test]
    fn a_file_is_missed_if_it_is_deleted_moved_replaced_or_truncated() {
        let harms: [(&str, Harm, &str); 9] = [
            ("extents/000001", delete, GONE_REASON),
            ("meta.toml", delete, GONE_REASON),
            ("log", |path| fs::remove_dir_all(path).unwrap(), GONE_REASON),
            ("log/0000", |path| fs::rename(path, path.with_extension("old")).unwrap(), GONE_REASON),
            ("checkpoint/1", replace, GONE_REASON),
            ("extents/000001", replace, GONE_REASON),
            ("extents/000001", shorten, "truncated"),
            ("log/0000", shorten, "truncated"),
            ("checkpoint/1", shorten, "truncated"),
        ];
        for (name, harm, said) in harms {
            let (dir, known) = store();
            let foreign = dir.path().join("extents/.notes.swp");
            fs::write(&foreign, "").unwrap();
            assert_eq!(known.check().unwrap(), None);
            delete(&foreign);
            assert_eq!(known.check().unwrap(), None);
            harm(&dir.path().join(name));
            assert_lost(&known, &dir.path().join(name), said);
        }
    }

    #[test]
    fn a_new_segment_is_known_before_the_next_look() {
        let harms: [(Harm, &str); 3] =
            [(delete, GONE_REASON), (replace, GONE_REASON), (shorten, "truncated")];
        for (harm, said) in harms {
            let (dir, known) = store();
            let path = dir.path().join("extents/000002");
            known.resize(&path, 4, || fs::write(&path, "data")).unwrap();
            harm(&path);
            assert_lost(&known, &path, said);
        }
    }

    #[test]
    fn the_store_may_empty_its_segments_and_fail_to_allocate_them() {
        let (dir, known) = store();
        let (old, new) = (dir.path().join("extents/000001"), dir.path().join("extents/000002"));
        let empty = || {
            fs::write(&old, "")?;
            assert_eq!(known.check()?, None);
            Ok(())
        };
        known.resize(&old, 0, empty).unwrap();
        for path in [&old, &new] {
            assert!(known.resize(path, 4, || Err(ErrorKind::StorageFull.into())).is_err());
            assert_eq!(known.check().unwrap(), None);
        }
    }
}
