//! `LossChecks` makes sure that programs notice lost writes. `fsync` returns the error on any handle. And the
//! file is unusable while a program that relies on the lost data has it open: programs can share state beyond
//! the file, as the users of a SQLite database share the index of its log.

use crate::handles::losses::ErrorReport;
use crate::handles::{Handles, LossKind, LostHandles};
use crate::kernel::{Errno, Outcome};
use crate::operations::Mount;
use crate::view::KernelView;
use common::FileId;
use fuser::FileHandle;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The kernel releases a handle after `close` has returned. An `open` waits this long for that, and polls at
/// the interval below.
const HANDLE_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub struct LossChecks<'a> {
    view: &'a Arc<KernelView>,
    handles: &'a Handles,
}

impl Mount {
    pub fn loss_checks(&self) -> LossChecks<'_> {
        LossChecks { view: &self.view, handles: &self.handles }
    }
}

impl LossChecks<'_> {
    /// Fails if a handle has lost data or a lock.
    pub fn check_handle(&self, file: FileId, handle: FileHandle) -> Outcome<()> {
        self.handles.check_not_lost(file, handle.0)
    }

    /// Records that a crash has lost data of these files. `locked` are the files on which programs have used
    /// locks.
    pub(super) fn record_losses(&self, files: &[FileId], locked: &[FileId]) {
        let names = |file: &FileId| self.view.inodes().names_of(*file);
        // A database's lock also protects the other files in its directory.
        let with_locks: HashSet<FileId> =
            locked.iter().flat_map(names).map(|place| place.directory).collect();

        for file in files {
            self.handles.losses().add(*file, Errno::EIO);
            if names(file).iter().any(|place| with_locks.contains(&place.directory)) {
                // The readers of a database share state with its writers, too.
                self.handles.mark_lost(*file, LossKind::Data, |_| true);
            } else {
                self.handles.losses().set_may_be_cached(*file);
            }
            let name = names(file).pop().map(|place| place.name).unwrap_or_default();
            let name = String::from_utf8_lossy(&name);
            tracing::error!(%file, ?name, "changes of a file may be lost, because a worker has ended before it had saved them: programs get I/O errors until all of them have closed it, and from its next `fsync`");
        }

        for file in self.handles.losses().files() {
            let view = self.view.clone();
            client::task::spawn(async move { view.invalidate_pages(file, 0, 0).await });
        }
    }

    async fn lost_handles(&self, id: FileId) -> Option<LostHandles> {
        let began = Instant::now();
        loop {
            let lost = self.handles.with_lost_data(id)?;
            if !lost.are_closing || began.elapsed() >= HANDLE_RELEASE_TIMEOUT {
                return Some(lost);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails while a file has handles that fail because of lost data.
    pub async fn check_no_lost_data(&self, id: FileId) -> Outcome<()> {
        self.lost_handles(id).await.map_or(Ok(()), |_| Err(Errno::EIO))
    }

    /// Whether a new handle of this file must be marked as failed. Its program then sees the loss as an error
    /// of a read, a write or `fsync`, where it expects one.
    ///
    /// # Errors
    /// `EIO` if all remaining failed handles were opened after the loss. Their programs may share the stale
    /// state, so the file stays blocked. No handle is added, or retrying programs would keep the file open
    /// for ever.
    pub(super) async fn must_fail_new_handle(&self, id: FileId, flags: i32) -> Outcome<bool> {
        if let Some(lost) = self.lost_handles(id).await {
            return if lost.any_predates_loss { Ok(true) } else { Err(Errno::EIO) };
        }
        // Only a program that both reads and writes can base a change on stale data.
        if flags & libc::O_ACCMODE == libc::O_RDWR
            && let Some(server) = self.handles.losses().forking_server(id)
            && server.is_running().await
        {
            tracing::error!(file = %id, ?server, "a server has not heard that a crash has lost its data, so it cannot use the file: restart the server, or run `sync FILE`");
            return Ok(true);
        }
        Ok(false)
    }

    /// Marks a new handle as failed, even for reads from the page cache.
    pub(super) fn fail_new_handle(&self, id: FileId, handle: FileHandle) {
        self.handles.mark_lost(id, LossKind::OpenedAfterLoss, |number| number == handle.0);
        self.view.invalidate_open_attr(id);
    }

    /// The error with which `fsync` of a handle fails at once.
    pub fn report_loss(&self, id: FileId, handle: FileHandle) -> Option<ErrorReport> {
        self.handles.losses().take_error(id, handle.0, self.check_handle(id, handle).err())
    }

    /// Called when `fsync` fails with an error of its own. This also counts as reporting a loss that an
    /// exiting program left while the handle was open.
    pub fn report_fsync_failure(&self, id: FileId, handle: FileHandle, errno: Errno) -> Option<ErrorReport> {
        // `EINTR` means that the program was killed, so the loss stays unreported.
        self.handles.losses().take_error(id, handle.0, Some(errno).filter(|errno| *errno != Errno::EINTR))
    }
}
