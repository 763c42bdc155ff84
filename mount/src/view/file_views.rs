//! Tells `client::file_view` what programs write and which lengths the masters report, and carries out what
//! it decides: the lengths in answers to the kernel, and the pages to drop around a write.

use crate::kernel::Outcome;
use crate::kernel::attr::{KernelAttr, times};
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

/// The writes whose answers wait without a limit until the kernel has dropped a page. Asynchronous ones count among its background
/// requests, and so do the reads and write-backs for which a drop waits.
static WAITING_WRITES: Semaphore = Semaphore::const_new(crate::BACKGROUND_MAX as usize / 2);
/// So further writes wait only this long.
const CROWDED_DROP_WAIT: Duration = Duration::from_secs(1);
/// A buffered write keeps its last page locked if that was not in the cache, which the mount cannot know. Such a page has no
/// wrong bytes, and its drop ends only after the answer.
const BUFFERED_DROP_WAIT: Duration = Duration::from_millis(50);

/// Waits until the kernel has dropped pages for a write, unless the drop seems to wait for that write. It then goes on.
async fn wait_for_drop(path: WritePath, dropped: impl Future) {
    let permit = (path == WritePath::Direct).then(|| WAITING_WRITES.try_acquire());
    let limit = match permit {
        None => BUFFERED_DROP_WAIT,
        Some(Ok(_)) => Duration::MAX,
        Some(Err(_)) => CROWDED_DROP_WAIT,
    };
    let _ = tokio::time::timeout(limit, dropped).await;
}

pub fn measured(attr: &Attr, age: Age) -> Measured {
    Measured { length: attr.length, times: times(attr), rights: (attr.mode, attr.uid, attr.gid), age }
}

/// A change of a file's data by a program here, until the kernel gets the answer.
pub struct Writing {
    kernel: Arc<KernelView>,
    id: FileId,
    end: u64,
    path: WritePath,
    is_written: bool,
}

impl Writing {
    /// It has ended at this offset, before the end that was planned.
    pub fn ended_at(mut self, end: u64) -> Writing {
        self.end = end;
        self
    }

    /// Reads find the data now. If this returns a future, the kernel must get its answer only after that.
    pub fn written(mut self) -> Option<impl Future<Output = ()> + Send> {
        let written = |view: &mut FileView| view.written(boot_time(), self.end, self.path);
        let stale = self.kernel.inodes.view(self.id, written).flatten();
        self.is_written = true;
        let (kernel, id, stale) = (self.kernel.clone(), self.id, stale?);
        let (start, len) = (stale.range.start as i64, (stale.range.end - stale.range.start) as i64);
        Some(async move {
            let dropped = tokio::spawn(async move {
                kernel.drop_pages(id, start, len).await;
                kernel.inodes.view(id, |view| view.dropped(&stale));
            });
            wait_for_drop(self.path, dropped).await;
            drop(self);
        })
    }

    /// The same for a caller that can wait, and whose write may have failed.
    pub async fn finish<T>(writing: Option<Writing>, outcome: Outcome<T>) -> Outcome<T> {
        if let Some(dropped) = writing.filter(|_| outcome.is_ok()).and_then(Writing::written) {
            dropped.await;
        }
        outcome
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        let end = self.is_written.then_some(self.end);
        self.kernel.inodes.view(self.id, |view| view.end_write(end));
    }
}

/// A write that replaces data, until no page can hide or undo it.
pub struct Overwriting {
    kernel: Arc<KernelView>,
    id: FileId,
    path: WritePath,
    write: Overwrite,
}

impl Overwriting {
    /// Has the kernel write back and drop its pages in the range of the write.
    pub async fn drop_pages(&mut self) {
        let stale = self.kernel.inodes.view(self.id, |view| view.must_drop_for(&mut self.write)).flatten();
        if let Some(Range { start, end }) = stale {
            wait_for_drop(self.path, self.kernel.drop_pages(self.id, start as i64, (end - start) as i64))
                .await;
        }
    }

    /// Carries out the write, with a drop before and after it.
    pub async fn around<T>(overwriting: Option<Overwriting>, write: impl Future<Output = T>) -> T {
        let Some(mut overwriting) = overwriting else { return write.await };
        overwriting.drop_pages().await;
        let written = write.await;
        overwriting.drop_pages().await;
        written
    }
}

impl Drop for Overwriting {
    fn drop(&mut self) {
        self.kernel.inodes.view(self.id, |view| view.end_overwrite(&self.write));
    }
}

impl KernelView {
    /// A program begins to write past the kernel's pages, zeros if there is no data. Returns `None` if that replaces no data.
    pub fn begin_overwrite(
        self: &Arc<Self>,
        id: FileId,
        range: Range<u64>,
        data: Option<Bytes>,
    ) -> Option<Overwriting> {
        let write = self.inodes.view(id, |view| view.begin_overwrite(range, data))??;
        Some(Overwriting { kernel: self.clone(), id, path: WritePath::Direct, write })
    }

    /// Reads find a buffered write now. If a read can have overtaken it, also returns whether it has to be repeated.
    pub fn check_buffered(
        self: &Arc<Self>,
        id: FileId,
        offset: u64,
        data: &[u8],
        thread: u32,
    ) -> Option<(Overwriting, bool)> {
        let Overtaken { write, must_repeat } =
            self.inodes.view(id, |view| view.check_buffered(offset, data, thread))??;
        Some((Overwriting { kernel: self.clone(), id, path: WritePath::Buffered, write }, must_repeat))
    }

    /// Whether the kernel may have pages that a direct write at this offset makes old.
    pub fn has_pages_from(&self, id: FileId, offset: u64) -> bool {
        self.inodes.view(id, |view| view.has_pages_from(offset)) == Some(true)
    }

    /// What to store of pages that the kernel writes back from a mapping.
    pub fn written_back<'a>(&self, id: FileId, offset: u64, pages: &'a [u8]) -> Cow<'a, [u8]> {
        self.inodes.view(id, |view| view.written_back(offset, pages)).unwrap_or(Cow::Borrowed(pages))
    }

    /// A program begins to change an open file up to this offset.
    pub fn begin_write(self: &Arc<Self>, id: FileId, end: u64, path: WritePath) -> Option<Writing> {
        self.inodes.view(id, |view| view.begin_write(end, path))?;
        Some(Writing { kernel: self.clone(), id, end, path, is_written: false })
    }

    /// Gives attributes the length that the kernel gets now.
    pub(super) fn with_kernel_length(&self, mut stat: KernelAttr) -> KernelAttr {
        if stat.attr.kind == FileKind::File {
            let (id, found) = (stat.attr.file, measured(&stat.attr, stat.age));
            let answer = self.inodes.view_or_new(id, found.length, |view| view.answer(boot_time(), &found));
            if let Some(answer) = answer {
                (stat.attr.length, stat.is_exact) = (answer.length, stat.is_exact && answer.may_keep);
            }
        }
        stat
    }

    /// Whether the kernel can get these attributes as they are.
    pub fn has_kernel_length(&self, attr: &Attr) -> bool {
        let agrees = |view: &mut FileView| view.length() == attr.length && !view.is_behind();
        self.inodes.view(attr.file, agrees).unwrap_or(true)
    }

    /// Takes the length of a file for a call that began at this time. If it returns `false`, the call must ask again.
    pub fn learn(&self, began: Time, attr: &Attr, age: Age) -> bool {
        let learn = |view: &mut FileView| view.learn(boot_time(), began, &measured(attr, age));
        self.inodes.view(attr.file, learn).unwrap_or(true)
    }
}
