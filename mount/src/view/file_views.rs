//! Feeds local writes and the lengths that the masters report into `client::file_view`, and applies its
//! decisions: which length the kernel gets, and which pages to invalidate around a write.

use crate::kernel::attr::KernelAttr;
use crate::kernel::{Outcome, until_killed};
use crate::view::KernelView;
use bytes::Bytes;
use client::file_view::{Age, FileView, Measured, Overtaken, Overwrite, WritePath};
use client::{Attr, FileKind, boot_time};
use common::{FileId, Time};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Limits the writes that wait for a page invalidation without a timeout. Asynchronous writes could otherwise
/// fill the kernel's background slots, and starve the reads and write-backs that the invalidation waits for.
/// A connection that a worker takes over from version 0.5 or earlier has only 64 slots.
static INVALIDATION_PERMITS: Semaphore = Semaphore::const_new(32);
/// Timeout of the invalidation for a direct write that gets no permit from `INVALIDATION_PERMITS`.
const CONGESTED_INVALIDATION_TIMEOUT: Duration = Duration::from_secs(1);
/// A buffered write keeps its last page locked until the reply if that page was not cached, so the
/// invalidation can deadlock. Timing out is safe, since such a page is not stale.
const BUFFERED_INVALIDATION_TIMEOUT: Duration = Duration::from_millis(50);

/// Waits for the page invalidation of a write. Times out if the invalidation seems blocked by the write
/// itself; it then continues in the background. So it does after a kill, since later calls lock pages, and then
/// wait for the write.
async fn wait_for_invalidation(path: WritePath, dropped: impl Future) {
    let permit = (path == WritePath::Direct).then(|| INVALIDATION_PERMITS.try_acquire());
    let limit = match permit {
        None => BUFFERED_INVALIDATION_TIMEOUT,
        Some(Ok(_)) => Duration::MAX,
        Some(Err(_)) => CONGESTED_INVALIDATION_TIMEOUT,
    };
    tokio::select! {
        biased;
        _ = tokio::time::timeout(limit, dropped) => {}
        () = until_killed() => {}
    }
}

pub fn measurement_of(attr: &Attr, age: Age) -> Measured {
    Measured {
        length: attr.length,
        times: (attr.mtime_ns, attr.ctime_ns),
        rights: (attr.mode, attr.uid, attr.gid),
        age,
    }
}

/// Tracks a local change of a file's data until the kernel gets the reply.
pub struct WriteGuard {
    view: Arc<KernelView>,
    id: FileId,
    end: u64,
    path: WritePath,
    is_written: bool,
}

impl WriteGuard {
    /// Records the actual end offset of a write that may have been short.
    pub fn with_end(mut self, end: u64) -> WriteGuard {
        self.end = end;
        self
    }

    /// Marks the data as visible to reads. Returns the invalidation of stale pages, if any, which must finish
    /// before the reply.
    pub fn commit(mut self) -> Option<impl Future<Output = ()> + Send> {
        let written = |view: &mut FileView| view.written(boot_time(), self.end, self.path);
        let stale = self.view.inodes.with_view(self.id, written).flatten();
        self.is_written = true;
        let kernel = self.view.clone();
        let id = self.id;
        let stale = stale?;
        let start = stale.range.start as i64;
        let len = (stale.range.end - stale.range.start) as i64;
        Some(async move {
            let dropped = tokio::spawn(async move {
                kernel.invalidate_pages(id, start, len).await;
                kernel.inodes.with_view(id, |view| view.dropped(&stale));
            });
            wait_for_invalidation(self.path, dropped).await;
            drop(self);
        })
    }

    /// Commits the write and waits for its invalidation, unless the write has failed.
    pub async fn finish<T>(writing: Option<WriteGuard>, outcome: Outcome<T>) -> Outcome<T> {
        if let Some(dropped) = writing.filter(|_| outcome.is_ok()).and_then(WriteGuard::commit) {
            dropped.await;
        }
        outcome
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        let end = self.is_written.then_some(self.end);
        self.view.inodes.with_view(self.id, |view| view.end_write(end));
    }
}

/// Tracks a write that replaces data, until no cached page can hide or undo it.
pub struct OverwriteGuard {
    view: Arc<KernelView>,
    id: FileId,
    path: WritePath,
    write: Overwrite,
}

impl OverwriteGuard {
    /// Makes the kernel write back and invalidate its pages in the range of the write.
    pub async fn invalidate_pages(&mut self) {
        let stale = self.view.inodes.with_view(self.id, |view| view.must_drop_for(&mut self.write)).flatten();
        if let Some(Range { start, end }) = stale {
            wait_for_invalidation(
                self.path,
                self.view.invalidate_pages(self.id, start as i64, (end - start) as i64),
            )
            .await;
        }
    }

    /// Runs `write`, and invalidates the pages in its range before and afterwards.
    pub async fn run_invalidating<T>(
        overwriting: Option<OverwriteGuard>,
        write: impl Future<Output = T>,
    ) -> T {
        let Some(mut overwriting) = overwriting else { return write.await };
        overwriting.invalidate_pages().await;
        let written = write.await;
        overwriting.invalidate_pages().await;
        written
    }
}

impl Drop for OverwriteGuard {
    fn drop(&mut self) {
        self.view.inodes.with_view(self.id, |view| view.end_overwrite(&self.write));
    }
}

impl KernelView {
    /// Registers a write that bypasses the page cache; without `data`, it writes zeros. Returns `None` if it
    /// replaces no data.
    pub fn begin_overwrite(
        self: &Arc<Self>,
        id: FileId,
        range: Range<u64>,
        data: Option<Bytes>,
    ) -> Option<OverwriteGuard> {
        let write = self.inodes.with_view(id, |view| view.begin_overwrite(range, data))??;
        Some(OverwriteGuard { view: self.clone(), id, path: WritePath::Direct, write })
    }

    /// Call this once a buffered write is visible to reads. If a read may have raced with the write, returns
    /// a guard, and whether the write must be repeated.
    pub fn check_buffered_write(
        self: &Arc<Self>,
        id: FileId,
        offset: u64,
        data: &[u8],
        thread: u32,
    ) -> Option<(OverwriteGuard, bool)> {
        let Overtaken { write, must_repeat } =
            self.inodes.with_view(id, |view| view.check_buffered(offset, data, thread))??;
        Some((OverwriteGuard { view: self.clone(), id, path: WritePath::Buffered, write }, must_repeat))
    }

    /// Invalidates an inode that the call of a killed program may have changed. The calls that wait for this can
    /// have pages locked, like a buffered write.
    pub async fn invalidate_after_kill(&self, id: FileId) {
        self.forget_contents(id);
        wait_for_invalidation(WritePath::Buffered, self.invalidate_pages(id, 0, 0)).await;
    }

    /// Whether the kernel may have pages that a direct write at this offset makes stale.
    pub fn has_pages_from(&self, id: FileId, offset: u64) -> bool {
        self.inodes.with_view(id, |view| view.has_pages_from(offset)) == Some(true)
    }

    /// The bytes to store when the kernel writes back these pages of a memory mapping.
    pub fn write_back_data<'a>(&self, id: FileId, offset: u64, pages: &'a [u8]) -> Cow<'a, [u8]> {
        self.inodes.with_view(id, |view| view.written_back(offset, pages)).unwrap_or(Cow::Borrowed(pages))
    }

    /// Registers a local change of an open file up to the offset `end`.
    pub fn begin_write(self: &Arc<Self>, id: FileId, end: u64, path: WritePath) -> Option<WriteGuard> {
        self.inodes.with_view(id, |view| view.begin_write(end, path))?;
        Some(WriteGuard { view: self.clone(), id, end, path, is_written: false })
    }

    /// Replaces the length in `stat` by the length that the kernel may be given now.
    pub(super) fn with_kernel_length(&self, mut stat: KernelAttr) -> KernelAttr {
        if stat.attr.kind == FileKind::File {
            let id = stat.attr.file;
            let found = measurement_of(&stat.attr, stat.length_age);
            let answer =
                self.inodes.with_view_or_new(id, found.length, |view| view.answer(boot_time(), &found));
            if let Some(answer) = answer {
                stat.attr.length = answer.length;
                stat.is_exact &= answer.may_keep;
            }
        }
        stat
    }

    /// Whether the length in `attr` is the one that the kernel already has, and is up to date.
    pub fn has_kernel_length(&self, attr: &Attr) -> bool {
        let agrees = |view: &mut FileView| view.length() == attr.length && !view.is_behind();
        self.inodes.with_view(attr.file, agrees).unwrap_or(true)
    }

    /// Records a file's length, fetched for a call that started at `began`. Returns `false` if the caller
    /// must fetch it again.
    pub fn record_length(&self, began: Time, attr: &Attr, age: Age) -> bool {
        let learn = |view: &mut FileView| view.learn(boot_time(), began, &measurement_of(attr, age));
        self.inodes.with_view(attr.file, learn).unwrap_or(true)
    }
}
