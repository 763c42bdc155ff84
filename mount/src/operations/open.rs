//! Opens files.

use crate::handles::early_reads::{FirstRead, PREFETCH_BYTES};
use crate::handles::is_writer;
use crate::handles::small_files::is_small_and_sealed;
use crate::kernel::{CallingProcess, Errno, Outcome};
use crate::operations::Mount;
use client::file_view::Age;
use client::{Attr, ExactStat, FileKind, OpenFile, boot_time};
use common::wire::path::inode_path;
use common::{FileId, Time};
use fuser::FileHandle;
use std::sync::Arc;
use std::time::Instant;

impl Mount {
    pub async fn open(
        self: Arc<Self>,
        id: FileId,
        handle: FileHandle,
        flags: i32,
        caller: CallingProcess,
    ) -> Outcome<()> {
        self.view.create_retries().on_opened(caller.0);
        if id.is_in_snapshot() && (is_writer(handle) || flags & libc::O_TRUNC != 0) {
            return Err(Errno::EROFS);
        }
        let unused = self.clone();
        let opened = async move {
            let must_fail = self.must_fail_new_handle(id, flags).await?;
            self.look_up_and_open(id, handle, flags).await?;
            self.handles.mark_errors_known(id, handle.0);
            if must_fail {
                self.fail_new_handle(id, handle);
            }
            Ok(())
        };
        caller.run_killable(opened, move |()| unused.close(id, handle)).await
    }

    async fn look_up_and_open(&self, id: FileId, handle: FileHandle, flags: i32) -> Outcome<()> {
        let requested_at = boot_time();
        if let Some(seen) = self.pending.try_open_delegated(id, handle).await? {
            let open = self.handles.get(id);
            let contents =
                self.pending.new_file_cache().filter(|_| !is_writer(handle) && !self.handles.has_handles(id));
            let first =
                contents.and_then(|contents| contents.get(id, seen.attr.length)).map(FirstRead::Cached);
            self.open_with_stat(&seen, requested_at, handle, open, first).await;
            return Ok(());
        }
        let open = self.handles.get(id);
        let began = boot_time();
        let mut first = None;
        let seen = if flags & libc::O_ACCMODE == libc::O_RDONLY {
            let requested_at = Instant::now();
            let mut known = self.client.look_up_inode(id).await?;
            let mut early = None;
            let will_be_read = flags & libc::O_DIRECT == 0 && self.will_be_read(&known.attr);
            if will_be_read {
                early = self.client.ask_length_and_bytes(&mut known, PREFETCH_BYTES).await;
            }
            let seen = self.exact_stat(known.clone(), requested_at).await?;
            first = early.filter(|_| known.agrees(&seen)).map(FirstRead::Sent);
            if will_be_read && is_small_and_sealed(&seen.attr) {
                first = self.read_ahead(&seen.attr);
            }
            seen
        } else {
            // Bypass the cache: the space that the quota leaves for the file may have shrunk since the
            // lookup.
            let requested_at = Instant::now();
            self.exact_stat(self.client.lookup_with_length(&inode_path(id), id).await?, requested_at).await?
        };
        if seen.attr.kind != FileKind::File {
            return Err(Errno::EINVAL);
        }
        let (seen, requested_at) = self.consistent_stat(began, seen).await?;
        self.open_with_stat(&seen, requested_at, handle, open, first.filter(|_| requested_at == began)).await;
        if is_writer(handle) {
            self.on_rights_known(&seen.attr);
        }
        Ok(())
    }

    /// Whether a program that opens a file will probably request its first bytes: it is small, and the kernel
    /// has no pages of it.
    fn will_be_read(&self, attr: &Attr) -> bool {
        !self.view.is_strict() && attr.length <= PREFETCH_BYTES.into() && self.is_unread(attr.file)
    }

    fn is_unread(&self, file: FileId) -> bool {
        self.handles.get(file).is_none()
            && self.view.inodes().with_view(file, |view| view.has_pages()) != Some(true)
    }

    /// Takes the prefetched data of a small file, and prefetches the files likely to be opened next.
    fn read_ahead(&self, attr: &Attr) -> Option<FirstRead> {
        let (directory, _) = self.view.recent_names().last_name(attr.file)?;
        self.handles.small_files().on_open(&self.client, directory, attr, |file| self.is_unread(file))
    }

    pub(super) async fn open_new(&self, seen: &ExactStat, handle: FileHandle) {
        let open = self.handles.open(&self.client, seen, handle, true, None);
        self.seal_after_close(seen.attr.file);
        self.on_rights_known(&seen.attr);
        // Treat the attributes as old, since other clients may have written since the creation.
        self.add_handle(seen, Time(0), handle, open).await;
    }

    /// Schedules the seal of a file that a program has created or emptied, since such a file is usually
    /// complete at its close. With `--strict`, a seal would save little, and cost each later overwrite a
    /// report to the masters.
    pub(super) fn seal_after_close(&self, file: FileId) {
        self.handles.set_must_seal(file, !self.view.is_strict());
    }

    /// Opens a file that was looked up at `requested_at`. `early` is its prefetched read. `before` is its
    /// `OpenFile` from before the lookup, if it was already open.
    async fn open_with_stat(
        &self,
        seen: &ExactStat,
        requested_at: Time,
        handle: FileHandle,
        before: Option<Arc<OpenFile>>,
        early: Option<FirstRead>,
    ) {
        let open = self.handles.open(&self.client, seen, handle, false, early);
        let other = open.filter(|open| !before.is_some_and(|before| Arc::ptr_eq(&before, open)));
        self.add_handle(seen, requested_at, handle, other).await;
    }

    /// Registers a handle in the kernel view. `other` is set if another thread has opened the file since the
    /// lookup, perhaps with older attributes.
    async fn add_handle(
        &self,
        seen: &ExactStat,
        requested_at: Time,
        handle: FileHandle,
        other: Option<Arc<OpenFile>>,
    ) {
        self.view.inodes().add_handle(seen.attr.file, seen.attr.length);
        if let Some(other) = other {
            self.forget_layout(&other).await;
        }
        self.view.record_length(requested_at, &seen.attr, Age::Fresh(requested_at));
        self.refresh_version(seen, requested_at, is_writer(handle)).await;
    }
}
