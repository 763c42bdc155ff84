//! The open files of a store. The log and the checkpoints stay open, but only recently used extent segments
//! do, so the limit on descriptors does not limit the size of a store.
//!
//! A segment is closed only after its operations have ended, and its writes are flushed. So its lock covers
//! all writes, and the kernel cannot forget an error of theirs together with the closed file.

use crate::io::descriptors::{FdShortage, is_fd_exhaustion};
use crate::io::disk::{blocking, is_checkpoint, open_cached, open_direct, path_of};
use crate::io::known_files::KnownFiles;
use chunkserver_core::io::FileRef;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Notify, OnceCell};

/// Pause before another attempt to open a file when no file descriptor was free.
pub(super) const OUT_OF_FDS_PAUSE: Duration = Duration::from_millis(200);

/// A file that an operation on another thread can use as well.
type SharedFile = Arc<File>;

/// A file is open twice: for direct writes, and for reads through the page cache.
struct Descriptors {
    direct: Rc<SharedFile>,
    cached: Rc<SharedFile>,
}

/// The place of a file among the open ones.
#[derive(Default)]
struct Slot {
    descriptors: OnceCell<Descriptors>,
    /// The number of completed writes that need a flush, and how many of them have had one.
    writes: Cell<u64>,
    flushed_writes: Cell<u64>,
    /// Whether the file was used again since the last search for one to close.
    was_used: Cell<bool>,
    use_ended: Notify,
}

/// Keeps a file open for one operation. Its holder must not wait for another file.
pub struct FileInUse(Rc<Slot>);

impl FileInUse {
    pub fn direct(&self) -> &Rc<SharedFile> {
        &self.descriptors().direct
    }

    pub fn cached(&self) -> &Rc<SharedFile> {
        &self.descriptors().cached
    }

    fn descriptors(&self) -> &Descriptors {
        self.0.descriptors.get().expect("only open files are handed out")
    }

    /// Records that a write has ended which is not durable yet.
    pub fn on_written(&self) {
        self.0.writes.set(self.0.writes.get() + 1);
    }

    /// Runs a flush that has not begun yet. It covers the writes that have ended by now.
    pub async fn flush_by(&self, flush: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        let covered = self.0.writes.get();
        flush.await?;
        self.0.flushed_writes.set(self.0.flushed_writes.get().max(covered));
        Ok(())
    }
}

impl Drop for FileInUse {
    fn drop(&mut self) {
        self.0.use_ended.notify_one();
    }
}

/// The cache of descriptors. Calls must run to their end, unless the store ends with them.
pub struct OpenFiles {
    known: KnownFiles,
    /// Files that were opened for direct writes and locked before the store began.
    locked: BTreeMap<FileRef, SharedFile>,
    slots: RefCell<BTreeMap<FileRef, Rc<Slot>>>,
    /// The segments in `slots`, in the order in which they are considered for closing. This is locked while
    /// one is being closed, so whoever misses a segment in `slots` waits here for the result of its last
    /// flush.
    segments: Mutex<VecDeque<FileRef>>,
    segments_max: usize,
    shortage: RefCell<FdShortage>,
}

impl OpenFiles {
    pub fn new(known: KnownFiles, locked: Vec<(FileRef, File)>, segments_max: u32) -> OpenFiles {
        OpenFiles {
            known,
            locked: locked.into_iter().map(|(file, direct)| (file, Arc::new(direct))).collect(),
            slots: RefCell::default(),
            segments: Mutex::default(),
            segments_max: segments_max.max(1) as usize,
            shortage: RefCell::default(),
        }
    }

    /// Whether an operation waits for a free descriptor.
    pub fn lacks_descriptors(&self) -> bool {
        self.shortage.borrow().duration(Instant::now()).is_some()
    }

    /// Returns a file, after opening it on another thread if necessary.
    pub async fn get(&self, file: FileRef) -> io::Result<FileInUse> {
        match self.find(file) {
            Some(used) if used.0.descriptors.initialized() => Ok(used),
            // The box keeps the state of this rare case out of the task of each operation.
            found => Box::pin(self.get_closed(file, found)).await,
        }
    }

    /// Returns a file if that needs no access to the disk.
    pub fn get_if_open(&self, file: FileRef) -> Option<FileInUse> {
        self.find(file).filter(|used| used.0.descriptors.initialized())
    }

    async fn get_closed(&self, file: FileRef, found: Option<FileInUse>) -> io::Result<FileInUse> {
        let used = match (found, file) {
            (Some(used), _) => used,
            (None, FileRef::Extents(_)) => self.admit_segment(file).await?,
            (None, FileRef::Log(_) | FileRef::Checkpoint(_)) => self.add_slot(file),
        };
        used.0.descriptors.get_or_try_init(|| self.open(file)).await?;
        Ok(used)
    }

    /// Returns a file for a flush. `None` for a closed segment, all of whose writes are durable.
    pub async fn get_for_flush(&self, file: FileRef) -> io::Result<Option<FileInUse>> {
        let is_closed = matches!(file, FileRef::Extents(_)) && !self.slots.borrow().contains_key(&file);
        if !is_closed {
            return self.get(file).await.map(Some);
        }
        let _segments = self.segments.lock().await;
        self.known.ensure_no_loss()?;
        Ok(None)
    }

    fn find(&self, file: FileRef) -> Option<FileInUse> {
        let slot = self.slots.borrow().get(&file)?.clone();
        slot.was_used.set(true);
        Some(FileInUse(slot))
    }

    fn add_slot(&self, file: FileRef) -> FileInUse {
        FileInUse(self.slots.borrow_mut().entry(file).or_default().clone())
    }

    /// Gives a segment a slot, if necessary in place of another one.
    async fn admit_segment(&self, file: FileRef) -> io::Result<FileInUse> {
        let mut segments = self.segments.lock().await;
        if let Some(used) = self.find(file) {
            return Ok(used);
        }
        if segments.len() >= self.segments_max {
            let victim = self.take_victim(&mut segments);
            self.close(victim).await;
        }

        // After a failed flush, one through a new descriptor would succeed.
        self.known.ensure_no_loss()?;
        segments.push_back(file);
        Ok(self.add_slot(file))
    }

    /// Chooses the segment to close, by the clock algorithm. If all are in use, it takes one of them all the
    /// same, so that busy segments cannot keep another one out for ever.
    fn take_victim(&self, segments: &mut VecDeque<FileRef>) -> FileRef {
        let slots = self.slots.borrow();
        for _ in 0..2 * segments.len() {
            let slot = &slots[&segments[0]];
            if !slot.was_used.take() && Rc::strong_count(slot) == 1 {
                break;
            }
            segments.rotate_left(1);
        }
        segments.pop_front().expect("the cache is full")
    }

    /// Waits for the operations of a segment, flushes it if necessary, and closes it. Waiting for the store's
    /// own flush would not do: a checkpoint writes to any number of segments before it flushes the first.
    async fn close(&self, file: FileRef) {
        let slot = self.slots.borrow_mut().remove(&file).expect("each listed segment has a slot");
        while Rc::strong_count(&slot) > 1 {
            slot.use_ended.notified().await;
        }

        let Some(open) = slot.descriptors.get() else { return };
        let direct: SharedFile = Arc::clone(&open.direct);
        let cached: SharedFile = Arc::clone(&open.cached);
        let needs_flush = slot.flushed_writes.get() < slot.writes.get();
        // Closing can wait for the disk, so the other thread gets the last references.
        drop(slot);
        let closed = blocking(move || {
            drop(cached);
            if needs_flush { direct.sync_data() } else { Ok(()) }
        });
        if let Err(error) = closed.await {
            self.known.record_loss(format!("flush {}: {error}", path_of(self.known.dir(), file).display()));
        }
    }

    async fn open(&self, file: FileRef) -> io::Result<Descriptors> {
        loop {
            let known = self.known.clone();
            let locked = self.locked.get(&file).cloned();
            match blocking(move || open_twice(&known, file, locked)).await {
                Ok(OpenedTwice { direct, cached }) => {
                    return Ok(Descriptors { direct: Rc::new(direct), cached: Rc::new(cached) });
                }
                // Retry: many connections can exhaust the descriptors, but the disk is intact. A long
                // shortage looks like a stalled disk, and suspends the store's lease.
                Err(error) if is_fd_exhaustion(&error) => {
                    if self.shortage.borrow_mut().on_failure(Instant::now()) {
                        let path = path_of(self.known.dir(), file);
                        tracing::warn!(%error, path = %path.display(), "too many open files: waiting; raise LimitNOFILE");
                    }
                    tokio::time::sleep(OUT_OF_FDS_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// The descriptors of a file, in a form that can leave the thread that opened them.
struct OpenedTwice {
    direct: SharedFile,
    cached: SharedFile,
}

/// Opens a file for direct writes, unless it is `locked` already, and for cached reads. This blocks.
fn open_twice(known: &KnownFiles, file: FileRef, locked: Option<SharedFile>) -> io::Result<OpenedTwice> {
    let direct = match locked {
        Some(direct) => direct,
        None => Arc::new(known.open(file, |path| open_direct(path, is_checkpoint(file), false))?),
    };
    Ok(OpenedTwice { direct, cached: Arc::new(known.open(file, open_cached)?) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::try_lock;
    use std::task::{Context, Waker};
    use tempfile::TempDir;

    const FIRST: FileRef = FileRef::Extents(0);
    const SECOND: FileRef = FileRef::Extents(1);

    /// A store with two segments, of which one may be open.
    fn store(locked: Vec<(FileRef, File)>) -> (TempDir, OpenFiles) {
        let dir = TempDir::new().unwrap();
        std::fs::create_dir(dir.path().join("extents")).unwrap();
        for file in [FIRST, SECOND] {
            std::fs::write(path_of(dir.path(), file), "data").unwrap();
        }
        let files = OpenFiles::new(KnownFiles::new(dir.path().into()), locked, 1);
        (dir, files)
    }

    /// Like `store`, but each flush of the first segment fails.
    fn store_that_cannot_flush() -> (TempDir, OpenFiles) {
        store(vec![(FIRST, File::open("/dev/null").unwrap())])
    }

    #[tokio::test]
    async fn a_segment_stays_open_and_locked_until_its_operation_has_ended() {
        let (dir, files) = store(vec![]);
        let first = files.get(FIRST).await.unwrap();
        let descriptor = Arc::downgrade(first.direct());
        let mut second = std::pin::pin!(files.get(SECOND));
        assert!(second.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert!(!try_lock(&File::open(path_of(dir.path(), FIRST)).unwrap()));

        drop(first);
        second.await.unwrap();
        assert!(descriptor.upgrade().is_none());
    }

    #[tokio::test]
    async fn a_flush_that_fails_at_closing_fails_those_of_the_store() {
        let (_dir, files) = store_that_cannot_flush();
        let first = files.get(FIRST).await.unwrap();
        let write_during_flush = async move {
            let flush = async {
                first.on_written();
                Ok(())
            };
            first.flush_by(flush).await.unwrap();
        };
        let (second, flush, ()) =
            tokio::join!(files.get(SECOND), files.get_for_flush(FIRST), write_during_flush);
        assert!(second.is_err() && flush.is_err());
        assert!(files.get(FIRST).await.is_err());
        assert!(files.known.loss().unwrap().contains("extents/000000"));
    }

    #[tokio::test]
    async fn a_flushed_segment_is_not_flushed_again() {
        let (_dir, files) = store_that_cannot_flush();
        let first = files.get(FIRST).await.unwrap();
        first.on_written();
        first.flush_by(async { Ok(()) }).await.unwrap();
        drop(first);
        files.get(SECOND).await.unwrap();
        assert!(files.get_for_flush(FIRST).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn a_segment_that_was_replaced_while_it_was_closed_is_not_used() {
        let (dir, files) = store(vec![]);
        for file in [FIRST, SECOND] {
            files.get(file).await.unwrap();
        }
        std::fs::rename(path_of(dir.path(), SECOND), path_of(dir.path(), FIRST)).unwrap();
        assert!(files.get(FIRST).await.is_err());
        assert!(files.known.loss().unwrap().contains("extents/000000 was deleted, moved or replaced"));
    }
}
