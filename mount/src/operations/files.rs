//! Opens, reads and writes files for the kernel.

use crate::Cache;
use crate::handles::early_reads::{EARLY_BYTES, FirstRead};
use crate::kernel::errno::{Errno, Outcome};
use crate::kernel::process::{check_wanted, while_wanted};
use crate::state::Mount;
use bytes::Bytes;
use client::file_view::Age;
use client::{Attr, ExactStat, FileKind, Gathered, KnownErrors, LocalRead, OpenFile, Uncached, boot_time};
use common::wire::path::inode_path;
use common::{FileId, Time};
use fuser::{FileHandle, FopenFlags, OpenFlags};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

impl Mount {
    /// How the kernel treats its pages for a new handle. It keeps them, since the mount drops those that are outdated.
    /// These handles bypass them:
    ///
    /// - Appends. With the cache, the kernel would send two requests for a record that begins within a page
    ///   that is not cached, and others could append between them. It would also cache the record at what it
    ///   believes to be the end of the file.
    /// - Handles that create a file, and can only write: the kernel needs no copy of their data. With other files,
    ///   a page that a program changes through a mapping could undo such a write.
    /// - Writes with `O_DIRECT`. Without this flag, the kernel truncates the file when a synchronous write behind
    ///   the end fails: to the length that it knows, which removes what others have appended.
    pub fn page_flags(&self, flags: i32, is_new: bool) -> FopenFlags {
        let (mode, drops) = (flags & libc::O_ACCMODE, self.drops_direct.load(Ordering::Relaxed));
        let is_direct = flags & libc::O_APPEND != 0
            || drops && (is_new && mode == libc::O_WRONLY || flags & libc::O_DIRECT != 0);
        match self.cache == Cache::Strict || mode != libc::O_RDONLY && is_direct {
            true => FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_DIRECT_IO,
            false => FopenFlags::FOPEN_KEEP_CACHE,
        }
    }

    /// Opens a file that was just created.
    pub async fn open_new(&self, seen: &ExactStat, handle: FileHandle) {
        let open = self.handles.open(&self.client, seen, true, None);
        // Others can have written to it since.
        self.add_handle((seen, Time(0)), handle, open).await;
    }

    /// Opens a file that was looked up at this time, with its first read if that was sent already. `before` is the object that
    /// it had before the lookup, if it was open here.
    pub async fn open_seen(
        &self,
        (seen, asked): (&ExactStat, Time),
        handle: FileHandle,
        before: Option<Arc<OpenFile>>,
        early: Option<FirstRead>,
    ) {
        let open = self.handles.open(&self.client, seen, false, early);
        let other = open.filter(|open| !before.is_some_and(|before| Arc::ptr_eq(&before, open)));
        self.add_handle((seen, asked), handle, other).await;
    }

    /// `other` is the open file if another thread has opened it since the lookup, perhaps with an older answer.
    async fn add_handle(
        &self,
        (seen, asked): (&ExactStat, Time),
        handle: FileHandle,
        other: Option<Arc<OpenFile>>,
    ) {
        self.kernel_inodes.add_handle(seen.attr.file, seen.attr.length);
        if let Some(other) = other {
            other.revalidate(None).await;
        }
        self.learn(asked, &seen.attr, Age::Fresh(asked));
        self.show_version(seen, asked, Mount::is_writer(handle)).await;
    }

    /// Removes a handle of a file.
    pub fn close(&self, file: FileId, handle: FileHandle) {
        self.handles.close(file, handle.0);
        self.kernel_inodes.remove_handle(file, Mount::is_writer(handle));
    }

    pub fn open_file(&self, id: FileId) -> Outcome<Arc<OpenFile>> {
        self.handles.get(id).ok_or(Errno::EBADF)
    }

    /// Opens a file for a thread of a program.
    pub async fn open(
        self: &Arc<Self>,
        id: FileId,
        handle: FileHandle,
        flags: OpenFlags,
        thread: u32,
    ) -> Outcome<()> {
        self.create_retries.opened(thread);
        if self.try_open_delegated(id, handle).await?.is_some() {
            return Ok(());
        }
        let (open, began) = (self.handles.get(id), boot_time());
        let mut first = None;
        let seen = match flags.0 & libc::O_ACCMODE == libc::O_RDONLY {
            true => {
                let asked = Instant::now();
                let mut known = self.client.look_up_inode(id).await?;
                let mut early = None;
                if open.is_none() && flags.0 & libc::O_DIRECT == 0 && self.will_be_read(&known.attr) {
                    early = self.client.ask_length_and_bytes(&mut known, EARLY_BYTES).await;
                }
                let seen = self.exact_stat(known.clone(), asked).await?;
                first = early.filter(|_| known.agrees(&seen)).map(FirstRead::Sent);
                seen
            }
            false => {
                // A quota may leave less space for the file than when it was looked up.
                let asked = Instant::now();
                let known = self.client.lookup_with_length(&inode_path(id), id).await;
                self.exact_stat(known?, asked).await?
            }
        };
        if seen.attr.kind != FileKind::File {
            return Err(Errno::EINVAL);
        }
        let (seen, asked) = self.settled_stat(began, seen).await?;
        self.open_seen((&seen, asked), handle, open, first.filter(|_| asked == began)).await;
        Ok(())
    }

    /// Whether a program that opens a file will probably request its first bytes: it is small, and the kernel has no pages
    /// of it.
    fn will_be_read(&self, attr: &Attr) -> bool {
        self.cache != Cache::Strict
            && attr.length <= EARLY_BYTES.into()
            && self.kernel_inodes.view(attr.file, |view| view.has_pages()) != Some(true)
    }

    /// Whether a file is known to be longer than this. The kernel takes a short read for the end of the file.
    fn is_longer(&self, id: FileId, length: u64) -> bool {
        self.kernel_inodes.view(id, |view| view.length() > length) == Some(true)
    }

    /// Reads from the disk of a store on this machine, on the calling thread.
    pub fn read_local(&self, id: FileId, offset: u64, out: &mut [u8], uncached: Uncached) -> LocalRead {
        match self.open_file(id) {
            Ok(file) if self.cache != Cache::Strict => match file.try_read(offset, out, uncached) {
                LocalRead::Read(len) if len < out.len() && self.is_longer(id, offset + len as u64) => {
                    LocalRead::Not
                }
                here => here,
            },
            _ => LocalRead::Not,
        }
    }

    /// Whether it is known where a range is on a disk of this machine. Asks a server if necessary.
    pub async fn is_placed(&self, id: FileId, offset: u64, len: u32) -> bool {
        match self.open_file(id) {
            Ok(file) if self.cache != Cache::Strict => file.is_placed(offset, len.into()).await,
            _ => false,
        }
    }

    pub async fn read(&self, id: FileId, offset: u64, len: u32) -> Outcome<Vec<Bytes>> {
        let file = self.open_file(id)?;
        if self.cache == Cache::Strict {
            file.revalidate(None).await;
        }
        let read = async || file.read(offset, len.into()).await.map_err(Errno::from);
        let ends_early = |parts: &[Bytes]| {
            let found: usize = parts.iter().map(Bytes::len).sum();
            found < len as usize && self.is_longer(id, offset + found as u64)
        };
        let early = match offset {
            0 => self.handles.early_reads.take(id),
            _ => None,
        };
        let early = match early {
            Some(early) => early.bytes(len).await,
            None => None,
        };
        let mut parts = match early {
            Some(parts) => parts,
            None => read().await?,
        };
        if ends_early(&parts) {
            // The file has grown since its layout was fetched, or was truncated.
            let asked = boot_time();
            file.revalidate(None).await;
            parts = read().await?;
            if ends_early(&parts) {
                let length = file.length().await?;
                self.kernel_inodes.view(id, |view| view.ended_early(boot_time(), asked, length));
            }
        }
        Ok(parts)
    }

    /// Collects a write to send it later, on the thread that took it from the kernel. Most writes of a stream
    /// need no more.
    pub fn gather(&self, id: FileId, offset: u64, data: &[u8], flags: OpenFlags) -> Gathered {
        let at_once = flags.0 & (libc::O_APPEND | libc::O_SYNC | libc::O_DSYNC | libc::O_DIRECT) != 0;
        match self.open_file(id) {
            Ok(file)
                if !at_once
                    && self.cache != Cache::Strict
                    && !self.lacks_chunk(file.file())
                    && self.check_lost().is_ok()
                    && !self.deferred_attrs.has_unsent(file.file()) =>
            {
                let gathered = file.try_gather(offset, data);
                if !matches!(gathered, Gathered::Not) {
                    self.on_written(file.file(), offset + data.len() as u64);
                }
                gathered
            }
            _ => Gathered::Not,
        }
    }

    pub async fn send_gathered(&self, id: FileId) -> Outcome<()> {
        let sent = self.open_file(id)?.send_gathered().await;
        sent.inspect_err(|_| self.forget_contents(id)).map_err(Errno::from)
    }

    pub async fn write(
        &self,
        id: FileId,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        flags: OpenFlags,
    ) -> Outcome<()> {
        let file = self.open_file(id)?;
        self.check_lost()?;
        if self.lacks_chunk(file.file()) {
            self.flush_inode(id).await?;
        }
        if self.deferred_attrs.has_unsent(file.file()) {
            // The masters must get a deferred mode first, since it decides who may read the new data.
            self.send_deferred(file.file()).await;
            check_wanted()?;
        }
        let written = match flags.0 & libc::O_APPEND != 0 {
            true => file.append(data).await.map(drop),
            false if flags.0 & libc::O_DIRECT != 0 => file.write_through(offset, data).await,
            false => file.write(offset, data).await,
        };
        written?;
        self.on_written(file.file(), offset.saturating_add(data.len() as u64));
        if flags.0 & (libc::O_SYNC | libc::O_DSYNC) != 0 || self.cache == Cache::Strict {
            self.sync(id, handle).await?;
            self.flush_all().await?;
        }
        Ok(())
    }

    /// Copies a range between open files by reference, as far as possible. Returns the number of bytes.
    pub async fn clone_range(&self, from: FileId, range: Range<u64>, to: FileId, at: u64) -> Outcome<u64> {
        if self.copies_later(from, to) {
            return Ok(0);
        }
        self.forget_contents(to);
        self.flush_inode(from).await?;
        let _guard = self.at_masters(&[], &[to]).await?;
        let (from, to) = (self.open_file(from)?, self.open_file(to)?);
        self.send_deferred(to.file()).await;
        check_wanted()?;
        if self.cache == Cache::Strict {
            from.revalidate(None).await;
            to.revalidate(None).await;
        }
        to.clone_range(&from, range, at).await.map_err(Errno::from)
    }

    /// The errors of writes that `close` need not return: those that `fsync` has returned. A program that only
    /// reads would not know what to do with any.
    pub fn errors_before_close(&self, file: FileId, handle: FileHandle) -> KnownErrors {
        match Mount::is_writer(handle) {
            true => self.handles.known_errors(file, handle.0),
            false => KnownErrors::ALL,
        }
    }

    /// A file is being closed. Whether nothing has to be flushed, and there are no other errors than these.
    pub fn closes_clean(&self, id: FileId, known: KnownErrors) -> bool {
        self.open_file(id)
            .is_ok_and(|file| file.is_clean_for(known) && self.deferred_attrs.try_end(file.file()))
    }

    /// Makes everything durable that was written to a file, and its deferred attributes. Returns an error of
    /// earlier writes, unless it is known.
    async fn sync_for(&self, id: FileId, known: KnownErrors) -> Outcome<Arc<OpenFile>> {
        let file = self.open_file(id)?;
        let (synced, had_deferred) = tokio::join!(file.sync_for(known), self.send_deferred(file.file()));
        synced.inspect_err(|_| self.forget_contents(file.file()))?;
        if had_deferred {
            // The masters may have refused the attributes: a second `sync` reports it.
            file.sync_for(known).await?;
        }
        Ok(file)
    }

    /// The same for a program that calls `fsync`. Each handle returns an error once.
    pub async fn sync(&self, id: FileId, handle: FileHandle) -> Outcome<Arc<OpenFile>> {
        let synced = self.sync_for(id, self.handles.known_errors(id, handle.0)).await;
        if synced.is_err() {
            self.handles.mark_errors_known(id, handle.0);
        }
        synced
    }

    /// Makes everything durable that was written through the file. `close` returns errors of earlier writes,
    /// unless they are known.
    pub async fn flush(self: &Arc<Self>, id: FileId, known: KnownErrors) -> Outcome<()> {
        let file = self.sync_for(id, known).await?;
        // With write-behind, a large new file has its name when `close` returns.
        self.flush_all().await?;
        file.report().await?;
        match self.cache {
            Cache::Strict => self.client.send_reports().await.map_err(Errno::from),
            Cache::CloseToOpen => Ok(()),
        }
    }

    /// Truncates a file. A program that has it open will mostly write to it again, as after `O_TRUNC`, which
    /// the kernel sends after the open.
    pub async fn truncate_file(&self, id: FileId, length: u64) -> Outcome<ExactStat> {
        self.handles.early_reads.forget(id);
        self.forget_contents(id);
        let cut = match self.handles.get(id) {
            Some(file) => file.truncate(length, true).await,
            None => {
                self.client.forget_mtime(id).await;
                while_wanted(self.client.truncate(&inode_path(id), length)).await
            }
        };
        self.repeated_getattr.forget(id);
        cut.map_err(Errno::from)
    }

    pub async fn allocate(
        &self,
        id: FileId,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
    ) -> Outcome<()> {
        let file = self.open_file(id)?;
        self.forget_contents(file.file());
        let _guard = self.at_masters(&[], &[id]).await?;
        self.send_deferred(file.file()).await;
        check_wanted()?;
        let end = offset.checked_add(length).ok_or(Errno::EFBIG)?;
        let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        let zeros = mode & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) != 0;
        if mode & !(libc::FALLOC_FL_KEEP_SIZE | libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) != 0
        {
            return Err(Errno::EOPNOTSUPP);
        }
        if zeros {
            file.zero(offset..end).await?;
        }
        if !keep_size {
            file.extend(end).await?;
        }
        if self.cache == Cache::Strict {
            self.sync(id, handle).await?;
        }
        Ok(())
    }
}
