//! Carries out what `client::file_view` decides: the lengths in answers to the kernel, and the notifications about the
//! data of files.

use crate::kernel::attr::times;
use crate::kernel::errno::Outcome;
use crate::state::Mount;
use crate::view::invalidation::KernelAttr;
use bytes::Bytes;
use client::file_view::{Action, Age, FileView, Measured, Overwrite, Showing, Version, WritePath};
use client::{Attr, ExactStat, FileKind, boot_time};
use common::{FileId, Time};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// How long a call waits for the last byte of a file that has grown elsewhere. A program can open a file whose stores do
/// not answer.
const BYTE_WAIT: Duration = Duration::from_secs(1);
/// With `--strict`, files that the kernel reads into its pages are looked at this often.
const WATCH_EVERY: Duration = Duration::from_millis(500);

/// The writes whose answers wait until the kernel has dropped a page. Asynchronous ones count among its background requests,
/// and so do the reads and write-backs for which a drop waits. So further writes are answered first.
static WAITING_WRITES: Semaphore = Semaphore::const_new(crate::BACKGROUND_MAX as usize / 2);

fn measured(attr: &Attr, age: Age) -> Measured {
    Measured { length: attr.length, times: times(attr), rights: (attr.mode, attr.uid, attr.gid), age }
}

/// A change of a file's data by a program here, until the kernel gets the answer.
pub struct Writing {
    mount: Arc<Mount>,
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
        let stale = self.mount.kernel_inodes.view(self.id, written).flatten();
        self.is_written = true;
        let (mount, id, stale) = (self.mount.clone(), self.id, stale?);
        let (start, len) = (stale.range.start as i64, (stale.range.end - stale.range.start) as i64);
        let dropped = async move {
            mount.drop_pages(id, start, len).await;
            mount.kernel_inodes.view(id, |view| view.dropped(&stale));
        };
        let Ok(permit) = WAITING_WRITES.try_acquire() else {
            tokio::spawn(dropped);
            return None;
        };
        Some(async move {
            dropped.await;
            drop((self, permit));
        })
    }

    /// The same for a caller that can wait.
    pub async fn finish(self) {
        if let Some(dropped) = self.written() {
            dropped.await;
        }
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        let end = self.is_written.then_some(self.end);
        self.mount.kernel_inodes.view(self.id, |view| view.end_write(end));
    }
}

/// A write past the kernel's pages that replaces data, until no mapping can undo it.
pub struct Overwriting {
    mount: Arc<Mount>,
    id: FileId,
    offset: u64,
    len: usize,
    write: Overwrite,
}

impl Overwriting {
    /// Has the kernel write back and drop its pages in the range of the write. Call it before and after the write.
    pub async fn drop_pages(&mut self) {
        let (id, start, len) = (self.id, self.offset as i64, self.len as i64);
        if self.mount.kernel_inodes.view(id, |view| view.must_drop_for(&mut self.write)) == Some(true)
            && let Ok(_permit) = WAITING_WRITES.try_acquire()
        {
            self.mount.drop_pages(id, start, len).await;
        }
    }
}

impl Drop for Overwriting {
    fn drop(&mut self) {
        self.mount.kernel_inodes.view(self.id, |view| view.end_overwrite(&self.write));
    }
}

impl Mount {
    /// A program begins to write past the kernel's pages. Returns `None` if that replaces no data.
    pub fn begin_overwrite(self: &Arc<Self>, id: FileId, offset: u64, data: &Bytes) -> Option<Overwriting> {
        let write = self.kernel_inodes.view(id, |view| view.begin_overwrite(offset, data))??;
        Some(Overwriting { mount: self.clone(), id, offset, len: data.len(), write })
    }

    /// Whether the kernel may have pages that a direct write at this offset makes old.
    pub fn has_pages_from(&self, id: FileId, offset: u64) -> bool {
        self.kernel_inodes.view(id, |view| view.has_pages_from(offset)) == Some(true)
    }

    /// What to store of pages that the kernel writes back from a mapping.
    pub fn written_back<'a>(&self, id: FileId, offset: u64, pages: &'a [u8]) -> Cow<'a, [u8]> {
        self.kernel_inodes.view(id, |view| view.written_back(offset, pages)).unwrap_or(Cow::Borrowed(pages))
    }

    /// A program begins to change an open file up to this offset.
    pub fn begin_write(self: &Arc<Self>, id: FileId, end: u64, path: WritePath) -> Option<Writing> {
        self.kernel_inodes.view(id, |view| view.begin_write(end, path))?;
        Some(Writing { mount: self.clone(), id, end, path, is_written: false })
    }

    /// Gives attributes the length that the kernel gets now.
    pub fn with_kernel_length(&self, mut stat: KernelAttr) -> KernelAttr {
        if stat.attr.kind == FileKind::File {
            let (id, found) = (stat.attr.file, measured(&stat.attr, stat.age));
            let answer =
                self.kernel_inodes.view_or_new(id, found.length, |view| view.answer(boot_time(), &found));
            if let Some(answer) = answer {
                (stat.attr.length, stat.is_exact) = (answer.length, stat.is_exact && answer.may_keep);
            }
        }
        stat
    }

    /// Whether the kernel can get these attributes as they are.
    pub fn has_kernel_length(&self, attr: &Attr) -> bool {
        let agrees = |view: &mut FileView| view.length() == attr.length && !view.is_behind();
        self.kernel_inodes.view(attr.file, agrees).unwrap_or(true)
    }

    /// Takes the length of a file for a call that began at this time. If it returns `false`, the call must ask again.
    pub fn learn(&self, began: Time, attr: &Attr, age: Age) -> bool {
        let learn = |view: &mut FileView| view.learn(boot_time(), began, &measured(attr, age));
        self.kernel_inodes.view(attr.file, learn).unwrap_or(true)
    }

    /// The state of a file for a program that opens or locks it, and when it was asked for. `seen` was asked for when the
    /// call began.
    pub async fn settled_stat(&self, began: Time, mut seen: ExactStat) -> Outcome<(ExactStat, Time)> {
        let mut asked = began;
        while !self.learn(began, &seen.attr, Age::Fresh(asked)) {
            asked = boot_time();
            seen = self.stat_with_layout(seen.attr.file).await?;
        }
        Ok((seen, asked))
    }

    /// Has the kernel know the latest length of a file, before `stat` is answered.
    pub async fn show_length(&self, stat: &KernelAttr) {
        let (file, found) = (stat.attr.file, measured(&stat.attr, stat.age));
        if self.kernel_inodes.view(file, |view| view.needs_showing(&found)) == Some(true) {
            self.show(file, Showing::of_length(), false).await;
        }
    }

    /// Has programs find this state of an open file, or a later one. With `adds_writer`, a handle can change it from then on.
    pub async fn show_version(&self, seen: &ExactStat, asked: Time, adds_writer: bool) {
        let version =
            seen.version().map(|times| Version { times, length: seen.attr.length, serial: seen.serial });
        let showing = Showing::of_version(measured(&seen.attr, Age::Fresh(asked)), version);
        self.show(seen.attr.file, showing, adds_writer).await;
    }

    async fn show(&self, file: FileId, mut showing: Showing, adds_writer: bool) {
        let Some(turn) = self.kernel_inodes.turn(file) else { return };
        let _turn = turn.lock().await;
        let mut byte = 0;
        while let Some(action) = self.kernel_inodes.view(file, |view| view.advance(&mut showing)).flatten() {
            match action {
                Action::DropPages => self.drop_pages(file, 0, 0).await,
                Action::ReadByte(offset) => match self.byte_at(file, offset).await {
                    Some(found) => byte = found,
                    None => showing.lacks_byte(),
                },
                Action::StoreByte(offset) => {
                    let ino = self.ino(file);
                    let store = move |kernel: fuser::Notifier| {
                        let stored = kernel.store(ino, offset, &[byte]);
                        kernel.inval_inode(ino, offset as i64, 1).and(stored)
                    };
                    self.notify_kernel(store).await;
                }
                Action::DropAttributes => self.drop_attr_of_open(file),
            }
        }
        if adds_writer {
            self.kernel_inodes.view(file, FileView::add_writer);
        }
    }

    async fn byte_at(&self, file: FileId, offset: u64) -> Option<u8> {
        let open = self.handles.get(file)?;
        let parts = tokio::time::timeout(BYTE_WAIT, open.read(offset, 1)).await.ok()?.ok()?;
        parts.iter().find_map(|part| part.first().copied())
    }

    /// Others may have changed a file that is open here, and programs must see that: one of them has locked it.
    pub async fn catch_up(&self, file: FileId) -> Outcome<()> {
        if self.handles.get(file).is_none() {
            return Ok(());
        }
        self.handles.early_reads.forget(file);
        let began = boot_time();
        let (seen, asked) = self.settled_stat(began, self.stat_with_layout(file).await?).await?;
        self.show_version(&seen, asked, false).await;
        Ok(())
    }

    /// For `--strict`. `sendfile`, `splice` and `mmap` use the kernel's pages and length all the same, and ask for nothing.
    pub async fn watch_paged_files(self: Arc<Self>) {
        loop {
            tokio::time::sleep(WATCH_EVERY).await;
            let is_paged =
                |file: &FileId| self.kernel_inodes.view(*file, |view| view.has_had_pages()) == Some(true);
            let looks = self.handles.files().into_iter().filter(is_paged).map(|file| self.catch_up(file));
            // The next look repeats one that has failed.
            futures::future::join_all(looks).await;
        }
    }
}
