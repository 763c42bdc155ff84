//! Notices that files of a running store were deleted, moved, replaced or truncated. If the store has them
//! open, its reads and writes would go on without an error, and their data would be gone at its next start.
//! Otherwise it would later open a file that lacks its data. A store without work also learns here that its
//! whole disk has failed.

use crate::io::dir_threads::DirThreads;
use crate::io::disk::{SUBDIRECTORIES, path_of};
use chunkserver_core::io::FileRef;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Interval between checks of the directory against the expected files.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A check looks at so many segments in turn, besides those that were written since the last one.
const SEGMENTS_PER_CHECK: usize = 256;

/// What tells a file from a later one with its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Identity {
    inode: u64,
    /// A new file can get the inode number of a deleted one that was not open. `None` if the file system does
    /// not record this time.
    created: Option<SystemTime>,
}

impl Identity {
    fn of(found: &Metadata) -> Identity {
        Identity { inode: found.ino(), created: found.created().ok() }
    }
}

/// The expected identity and minimum size of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ExpectedFile {
    /// `None` as long as the store has not succeeded in creating the file.
    identity: Option<Identity>,
    bytes_min: u64,
    /// How often the store has begun to resize the file, and whether it is doing so now.
    resizes: u64,
    is_resizing: bool,
}

impl ExpectedFile {
    /// Describes how the file differs from the expectation, if it does.
    fn mismatch(&self, found: Option<&Metadata>) -> Option<&'static str> {
        let identity = self.identity?;
        match found.filter(|found| Identity::of(found) == identity) {
            None => Some(GONE_REASON),
            Some(found) => (found.len() < self.bytes_min).then_some("truncated"),
        }
    }
}

const GONE_REASON: &str = "deleted, moved or replaced";

#[derive(Default)]
struct State {
    files: BTreeMap<FileRef, ExpectedFile>,
    /// The segments that were written since the last check.
    written: BTreeSet<FileRef>,
    /// The next check begins with this segment.
    next_segment: u32,
    /// The first loss that was noticed.
    loss: Option<String>,
}

impl State {
    /// The files for the next check: the log, the checkpoints, the written segments, and some others in turn.
    fn take_due(&mut self) -> BTreeSet<FileRef> {
        let mut due = std::mem::take(&mut self.written);
        let from = |kind: fn(u32) -> FileRef, first: u32| {
            self.files.range(kind(first)..=kind(u32::MAX)).map(|(file, _)| *file)
        };
        due.extend(from(FileRef::Log, 0).chain(from(FileRef::Checkpoint, 0)));

        let mut segments = from(FileRef::Extents, self.next_segment);
        due.extend(segments.by_ref().take(SEGMENTS_PER_CHECK));
        self.next_segment = if let Some(FileRef::Extents(next)) = segments.next() { next } else { 0 };
        due
    }
}

/// The files that a store needs at its next start. It never deletes or replaces any of them, except
/// `meta.toml`, and shortens them only within `resize`. Clones share their state.
#[derive(Clone)]
pub struct KnownFiles {
    dir: PathBuf,
    /// Never locked during a call to the disk.
    state: Arc<Mutex<State>>,
}

impl KnownFiles {
    /// The files of the store in this directory. Each becomes known when it is found, opened or resized.
    pub fn new(dir: PathBuf) -> KnownFiles {
        KnownFiles { dir, state: Arc::default() }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Finds the files that the store has at its start, and returns the sum of their lengths. This blocks.
    pub(crate) fn find_all(&self) -> io::Result<u64> {
        let mut bytes = 0;
        for sub in SUBDIRECTORIES {
            for entry in std::fs::read_dir(self.dir.join(sub))? {
                let path = entry?.path();
                // Other programs may leave files here for a while.
                let Some(file) = self.file_at(&path) else { continue };
                let found = std::fs::metadata(&path)?;
                self.compare(file, self.expected(file), Some(&found));
                bytes += found.len();
            }
        }
        Ok(bytes)
    }

    fn file_at(&self, path: &Path) -> Option<FileRef> {
        let number: u32 = path.file_name()?.to_str()?.parse().ok()?;
        let candidates = [FileRef::Extents(number), FileRef::Log(number), FileRef::Checkpoint(number)];
        candidates.into_iter().find(|file| path_of(&self.dir, *file) == path)
    }

    /// Opens a file by `open`, and fails if it is not the expected one. This blocks.
    pub(crate) fn open(
        &self,
        file: FileRef,
        open: impl FnOnce(&Path) -> io::Result<File>,
    ) -> io::Result<File> {
        let before = self.expected(file);
        let opened = open(&path_of(&self.dir, file));
        match &opened {
            Ok(opened) => self.compare(file, before, Some(&opened.metadata()?)),
            Err(error) if error.kind() == ErrorKind::NotFound => self.compare(file, before, None),
            Err(_) => {}
        }
        self.ensure_no_loss()?;
        opened
    }

    /// Runs an operation of the store that gives a file this length, and may create it. This blocks.
    pub fn resize(
        &self,
        file: FileRef,
        bytes: u64,
        operation: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        self.update_expected(file, |known| {
            *known = ExpectedFile { bytes_min: 0, resizes: known.resizes + 1, is_resizing: true, ..*known }
        });
        let found = operation().and_then(|()| std::fs::metadata(path_of(&self.dir, file)));
        self.update_expected(file, |known| {
            known.is_resizing = false;
            if let Ok(found) = &found {
                known.identity = known.identity.or(Some(Identity::of(found)));
                known.bytes_min = bytes;
            }
        });
        self.on_written(file);
        found.map(drop)
    }

    /// Makes the next check look at this file.
    pub(crate) fn on_written(&self, file: FileRef) {
        if matches!(file, FileRef::Extents(_)) {
            self.state.lock().written.insert(file);
        }
    }

    /// Why the files no longer have all that the store has written, if that was noticed.
    pub(crate) fn loss(&self) -> Option<String> {
        self.state.lock().loss.clone()
    }

    pub(crate) fn ensure_no_loss(&self) -> io::Result<()> {
        self.loss().map_or(Ok(()), |why| Err(io::Error::other(why)))
    }

    /// Records a loss, which holds until the store is opened again.
    pub(crate) fn record_loss(&self, why: String) {
        self.state.lock().loss.get_or_insert(why);
    }

    /// Records a loss if the error of a state file means that the disk has failed. A lack of space, memory or
    /// descriptors does not.
    pub(crate) fn on_error(&self, error: &io::Error) {
        // A file system makes itself read-only after an error of its disk.
        if matches!(error.raw_os_error(), Some(libc::EIO | libc::EROFS | libc::ENODEV | libc::ENXIO)) {
            self.record_loss(format!("{}: {error}", self.dir.display()));
        }
    }

    fn record_harm(&self, path: &Path, harm: &str) {
        self.record_loss(format!("{} was {harm} while the store ran", path.display()));
    }

    fn expected(&self, file: FileRef) -> ExpectedFile {
        self.state.lock().files.get(&file).copied().unwrap_or_default()
    }

    fn update_expected(&self, file: FileRef, how: impl FnOnce(&mut ExpectedFile)) {
        how(self.state.lock().files.entry(file).or_default());
    }

    /// Compares what a look has found with what was expected `before` it. Records a loss, or the new length.
    fn compare(&self, file: FileRef, before: ExpectedFile, found: Option<&Metadata>) {
        // The length says nothing if the store has resized the file meanwhile.
        let is_settled = |now: &ExpectedFile| !before.is_resizing && now.resizes == before.resizes;
        let bytes_min = if is_settled(&self.expected(file)) { before.bytes_min } else { 0 };
        let expected = ExpectedFile { bytes_min, ..before };

        if let Some(harm) = expected.mismatch(found) {
            self.record_harm(&path_of(&self.dir, file), harm);
        } else if let Some(found) = found {
            self.update_expected(file, |known| {
                if is_settled(known) {
                    known.identity = known.identity.or(Some(Identity::of(found)));
                    known.bytes_min = known.bytes_min.max(found.len());
                }
            });
        }
    }

    /// Looks at the files that are due, and returns the first loss.
    fn check(&self) -> io::Result<Option<String>> {
        // After a failure, ext4 still answers `stat` from its caches, but it opens no file.
        if let Err(error) = File::open(self.dir.join("meta.toml")) {
            self.on_error(&error);
        }
        if let Some(why) = self.loss() {
            return Ok(Some(why));
        }

        for name in SUBDIRECTORIES.into_iter().chain(["meta.toml"]) {
            let path = self.dir.join(name);
            if !path.try_exists()? {
                self.record_harm(&path, GONE_REASON);
            }
        }

        let due = self.state.lock().take_due();
        let mut outcome = Ok(None);
        for file in due {
            let before = self.expected(file);
            match std::fs::metadata(path_of(&self.dir, file)) {
                Err(error) if error.kind() != ErrorKind::NotFound => outcome = Err(error),
                found => self.compare(file, before, found.ok().as_ref()),
            }
        }
        self.loss().map_or(outcome, |why| Ok(Some(why)))
    }

    /// Calls `on_lost` with the reason when a file of the store is gone or too short, or the disk has failed.
    pub async fn watch(self, dir: &DirThreads, on_lost: impl Fn(String)) -> ! {
        let mut has_warned = false;
        loop {
            let known = self.clone();
            let looked = dir.look(move |_| known.check()).await;
            match looked {
                // Report the loss at every check, since a shard ignores events before its first lease.
                Ok(Some(why)) => on_lost(why),
                Ok(None) => has_warned = false,
                // The store stays in service, since its other files may be readable.
                Err(error) if !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(%error, dir = %self.dir.display(), "cannot check that the store has all its files; check the directory and its disk")
                }
                Err(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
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
        }
        assert_eq!(known.find_all().unwrap(), 12);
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
            known.find_all().unwrap();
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
            known.resize(FileRef::Extents(2), 4, || fs::write(&path, "data")).unwrap();
            harm(&path);
            assert_lost(&known, &path, said);
        }
    }

    #[test]
    fn the_store_may_empty_its_segments_and_fail_to_allocate_them() {
        let (dir, known) = store();
        let old = dir.path().join("extents/000001");
        let empty = || {
            fs::write(&old, "")?;
            assert_eq!(known.check()?, None);
            Ok(())
        };
        known.resize(FileRef::Extents(1), 0, empty).unwrap();
        for file in [1, 2].map(FileRef::Extents) {
            assert!(known.resize(file, 4, || Err(ErrorKind::StorageFull.into())).is_err());
            assert_eq!(known.check().unwrap(), None);
        }
    }

    #[test]
    fn a_check_looks_at_the_written_segments_and_at_few_others_in_turn() {
        let mut state = State::default();
        let always = [FileRef::Log(3), FileRef::Checkpoint(1), FileRef::Extents(777)];
        state.files.extend(
            (0..1000).map(FileRef::Extents).chain(always).map(|file| (file, ExpectedFile::default())),
        );
        for _ in 0..2 {
            let mut seen = BTreeSet::new();
            for _ in 0..1000_usize.div_ceil(SEGMENTS_PER_CHECK) {
                state.written.insert(FileRef::Extents(777));
                let due = state.take_due();
                assert!(due.len() <= SEGMENTS_PER_CHECK + always.len());
                assert!(always.iter().all(|file| due.contains(file)));
                seen.extend(due);
            }
            assert_eq!(seen, state.files.keys().copied().collect::<BTreeSet<FileRef>>());
        }
    }

    #[test]
    fn a_harmed_file_cannot_be_opened_even_before_the_next_check() {
        let harms: [Harm; 3] = [delete, replace, shorten];
        for harm in harms {
            let (dir, known) = store();
            let open = |number| known.open(FileRef::Extents(number), crate::io::disk::open_cached);
            assert!(open(9).is_err() && open(1).is_ok(), "a segment that never existed is no loss");
            harm(&dir.path().join("extents/000001"));
            assert!(open(1).is_err() && known.loss().is_some());
        }
    }
}
