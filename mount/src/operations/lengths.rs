//! `Refresher` refreshes the kernel's cached length and pages of an open file, by the steps that
//! `client::file_view` chooses.

use crate::handles::Handles;
use crate::kernel::Outcome;
use crate::kernel::attr::KernelAttr;
use crate::operations::Mount;
use crate::operations::stats::Stats;
use crate::pending::PendingChanges;
use crate::view::KernelView;
use crate::view::file_views::measurement_of;
use client::file_view::{Action, Age, FileView, Invalidation, KernelRefresh, Version};
use client::{ExactStat, OpenFile, boot_time};
use common::{FileId, Time};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for reading the last byte of a file that has grown remotely, so that `open` works even if the
/// stores are unreachable.
const LAST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);
/// With `--strict`, files in the page cache are revalidated at this interval.
const REVALIDATE_EVERY: Duration = Duration::from_millis(500);

pub struct Refresher<'a> {
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Handles,
    stats: Stats<'a>,
}

impl Mount {
    pub fn refresher(&self) -> Refresher<'_> {
        Refresher { view: &self.view, pending: &self.pending, handles: &self.handles, stats: self.stats() }
    }
}

impl Refresher<'_> {
    /// The attributes for the kernel, which may get a length that is up to a second old. `wants_length` says
    /// whether a program needs the length, or the kernel only checks permissions.
    pub async fn stat_for_kernel(
        &self,
        id: FileId,
        wants_length: impl Future<Output = bool>,
    ) -> Outcome<KernelAttr> {
        let began = boot_time();
        let mut stat = self.stats.fetch_attr(id, !self.view.is_strict()).await?;
        while !self.view.record_length(began, &stat.attr, stat.length_age) {
            stat = self.stats.fetch_attr(id, false).await?;
        }
        self.refresh_length(&stat, wants_length).await;
        Ok(stat)
    }

    /// Refetches `seen`, which was requested at `began`, until the file's view accepts the length. Returns
    /// the accepted state and the time of its request.
    pub(super) async fn consistent_stat(
        &self,
        began: Time,
        mut seen: ExactStat,
    ) -> Outcome<(ExactStat, Time)> {
        let mut requested_at = began;
        while !self.view.record_length(began, &seen.attr, Age::Fresh(requested_at)) {
            requested_at = boot_time();
            seen = self.stats.stat_with_layout(seen.attr.file).await?;
        }
        Ok((seen, requested_at))
    }

    /// Brings the kernel's cached length of a file up to date, before it gets these attributes.
    async fn refresh_length(&self, stat: &KernelAttr, wants_length: impl Future<Output = bool>) {
        let file = stat.attr.file;
        let found = measurement_of(&stat.attr, stat.length_age);
        let need = self.view.inodes().with_view(file, |view| view.needs_refresh(&found));
        if need == Some(Invalidation::Needed)
            || need == Some(Invalidation::IfLengthIsWanted) && wants_length.await
        {
            self.refresh_kernel(file, KernelRefresh::of_length(), false).await;
        }
    }

    /// Refreshes the kernel's cache of an open file to `seen` or newer. Then counts a writable handle if
    /// `adds_writer` is set.
    pub(super) async fn refresh_version(&self, seen: &ExactStat, requested_at: Time, adds_writer: bool) {
        let version =
            seen.version().map(|times| Version { times, length: seen.attr.length, serial: seen.serial });
        let refresh =
            KernelRefresh::of_version(measurement_of(&seen.attr, Age::Fresh(requested_at)), version);
        self.refresh_kernel(seen.attr.file, refresh, adds_writer).await;
    }

    async fn refresh_kernel(&self, file: FileId, mut refresh: KernelRefresh, adds_writer: bool) {
        let Some(lock) = self.view.inodes().refresh_lock(file) else { return };
        let _guard = lock.lock().await;
        let mut byte = 0;
        while let Some(action) =
            self.view.inodes().with_view(file, |view| view.advance(boot_time(), &mut refresh)).flatten()
        {
            match action {
                Action::DropPages => self.view.invalidate_pages(file, 0, 0).await,
                Action::ReadByte(offset) => match self.byte_at(file, offset).await {
                    Some(found) => byte = found,
                    None => refresh.lacks_byte(),
                },
                Action::StoreByte(offset) => self.view.store_last_byte(file, offset, byte).await,
                Action::DropAttributes => self.view.invalidate_open_attr(file),
            }
        }
        if adds_writer {
            self.view.inodes().with_view(file, FileView::add_writer);
        }
    }

    async fn byte_at(&self, file: FileId, offset: u64) -> Option<u8> {
        let open = self.handles.get(file)?;
        let parts = tokio::time::timeout(LAST_BYTE_TIMEOUT, open.read(offset, 1)).await.ok()?.ok()?;
        parts.iter().find_map(|part| part.first().copied())
    }

    /// Makes the next access to a file ask the masters for its chunks, unless they do not know the file yet.
    pub(super) async fn forget_layout(&self, file: &OpenFile) {
        if !self.pending.is_uncreated(file.file()) {
            file.revalidate(None).await;
        }
    }

    /// Revalidates an open file, so that programs see remote changes, as they must after taking a lock.
    pub(super) async fn revalidate(&self, file: FileId) -> Outcome<()> {
        if self.handles.get(file).is_none() {
            return Ok(());
        }
        self.handles.early_reads().forget(file);
        let began = boot_time();
        let (seen, requested_at) =
            self.consistent_stat(began, self.stats.stat_with_layout(file).await?).await?;
        self.refresh_version(&seen, requested_at, false).await;
        Ok(())
    }

    /// Revalidates cached files periodically, for `--strict`. Even in that mode, `sendfile`, `splice` and
    /// `mmap` use the page cache without sending requests.
    pub async fn revalidate_cached_files(&self) {
        loop {
            tokio::time::sleep(REVALIDATE_EVERY).await;
            let is_paged = |file: &FileId| {
                self.view.inodes().with_view(*file, |view| view.has_had_pages()) == Some(true)
            };
            let revalidations =
                self.handles.files().into_iter().filter(is_paged).map(|file| self.revalidate(file));
            // Errors are ignored, since the next round retries.
            join_all(revalidations).await;
        }
    }
}
