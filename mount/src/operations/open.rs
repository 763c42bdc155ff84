//! `Opener` looks a file up, prefetches its first bytes, and registers the new handle. `Refresher` then
//! brings the kernel's cache up to date. `Mount::open` closes the handle again if the program is killed.

use crate::handles::early_reads::{FirstRead, PREFETCH_BYTES};
use crate::handles::small_files::is_small_and_sealed;
use crate::handles::{Handles, is_writer};
use crate::kernel::{Errno, Outcome};
use crate::operations::Mount;
use crate::operations::calls::Call;
use crate::operations::lengths::Refresher;
use crate::operations::rights::Rights;
use crate::operations::stats::Stats;
use crate::pending::PendingChanges;
use crate::view::KernelView;
use client::file_view::Age;
use client::{Attr, Client, ExactStat, FileKind, OpenFile, boot_time};
use common::wire::path::inode_path;
use common::{FileId, Time};
use fuser::FileHandle;
use std::sync::Arc;
use std::time::Instant;

pub struct Opener<'a> {
    client: &'a Client,
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Handles,
    stats: Stats<'a>,
    refresher: Refresher<'a>,
    rights: Rights<'a>,
}

impl Mount {
    pub(super) fn opener(&self) -> Opener<'_> {
        Opener {
            client: &self.client,
            view: &self.view,
            pending: &self.pending,
            handles: &self.handles,
            stats: self.stats(),
            refresher: self.refresher(),
            rights: self.rights(),
        }
    }

    pub async fn open(
        self: Arc<Self>,
        id: FileId,
        handle: FileHandle,
        flags: i32,
        call: Call,
    ) -> Outcome<()> {
        self.view.create_retries().on_opened(call.caller.0);
        if id.is_in_snapshot() && (is_writer(handle) || flags & libc::O_TRUNC != 0) {
            return Err(Errno::EROFS);
        }
        let mount = self.clone();
        let unused = self.clone();
        let opened = async move {
            let must_fail = self.loss_checks().must_fail_new_handle(id, flags).await?;
            self.opener().look_up_and_open(id, handle, flags).await?;
            self.handles.mark_errors_known(id, handle.0);
            if must_fail {
                self.loss_checks().fail_new_handle(id, handle);
            }
            Ok(())
        };
        mount.calls().run(call, opened, move |()| unused.close(id, handle)).await
    }
}

impl Opener<'_> {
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
            let mut known = self.client.cached_names().look_up_inode(id).await?;
            let mut early = None;
            let will_be_read = flags & libc::O_DIRECT == 0 && self.will_be_read(&known.attr);
            if will_be_read {
                early = self.client.open_lengths().ask_length_and_bytes(&mut known, PREFETCH_BYTES).await;
            }

            let seen = self.stats.exact_stat(known.clone(), requested_at).await?;
            first = early.filter(|_| known.agrees(&seen)).map(FirstRead::Sent);
            if will_be_read && is_small_and_sealed(&seen.attr) {
                first = self.read_ahead(&seen.attr);
            }
            seen
        } else {
            // Bypass the cache: the space that the quota leaves for the file may have shrunk since the
            // lookup.
            let requested_at = Instant::now();
            self.stats
                .exact_stat(
                    self.client.open_lengths().lookup_with_length(&inode_path(id), id).await?,
                    requested_at,
                )
                .await?
        };
        if seen.attr.kind != FileKind::File {
            return Err(Errno::EINVAL);
        }

        let (seen, requested_at) = self.refresher.consistent_stat(began, seen).await?;
        self.open_with_stat(&seen, requested_at, handle, open, first.filter(|_| requested_at == began)).await;
        if is_writer(handle) {
            self.rights.on_rights_known(&seen.attr);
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
        let directory = self.view.recent_names().last_name(attr.file)?.directory;
        self.handles.small_files().on_open(self.client, directory, attr, |file| self.is_unread(file))
    }

    pub(super) async fn open_new(&self, seen: &ExactStat, handle: FileHandle) {
        let open = self.handles.open(self.client, seen, handle, true, None);
        seal_after_close(self.handles, self.view, seen.attr.file);
        self.rights.on_rights_known(&seen.attr);
        // Treat the attributes as old, since other clients may have written since the creation.
        self.add_handle(seen, Time(0), handle, open).await;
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
        let open = self.handles.open(self.client, seen, handle, false, early);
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
            self.refresher.forget_layout(&other).await;
        }
        self.view.record_length(requested_at, &seen.attr, Age::Fresh(requested_at));
        self.refresher.refresh_version(seen, requested_at, is_writer(handle)).await;
    }
}

/// Schedules the seal of a file that a program has created or emptied, since such a file is usually
/// complete at its close. With `--strict`, a seal would save little, and cost each later overwrite a
/// report to the masters.
pub(super) fn seal_after_close(handles: &Handles, view: &KernelView, file: FileId) {
    handles.set_must_seal(file, !view.is_strict());
}
