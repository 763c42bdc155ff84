//! Makes written data durable for `fsync` and `close`, and releases handles.

use crate::handles::is_writer;
use crate::handles::losses::server::ClosingProcess;
use crate::handles::unfinished::Subject;
use crate::kernel::{CallingProcess, Errno, Outcome, is_killed};
use crate::operations::Mount;
use client::{KnownErrors, OpenFile};
use common::{FileId, Lockable};
use fuser::FileHandle;
use std::sync::Arc;

/// A closed file with more bytes than this is on all replicas when `close` returns.
const DELAYED_CLOSE_BYTES_MAX: u64 = 1 << 20;

impl Mount {
    /// Handles `close` of a descriptor. If this returns a future, the reply must wait for it.
    pub fn close_descriptor(
        self: &Arc<Self>,
        id: FileId,
        handle: FileHandle,
        owner: u64,
    ) -> Option<impl Future<Output = Outcome<()>> + Send + use<>> {
        let checked = self.loss_checks().check_handle(id, handle);
        let target = Lockable { file: id, flock: false };
        let locked = self.locks.table().has_locked(target, owner);
        // A close releases all `fcntl` locks of its process on the file, whichever handle they were requested
        // through. That cannot wait for the flush: if the process is killed, the next one can have its owner.
        let unlocked = if locked { self.locks.table().unlock(target, owner, 0, u64::MAX) } else { Ok(()) };
        // `close` need not repeat errors that `fsync` has returned. Read-only handles get no write errors.
        let known =
            if is_writer(handle) { self.handles.known_errors(id, handle.0) } else { KnownErrors::ALL };
        let is_quiet = !locked && !self.calls().must_wait(id);
        if is_quiet && checked.is_ok() && (self.try_close_delayed(id) || self.try_close_clean(id, known)) {
            return None;
        }
        let mount = self.clone();
        Some(async move {
            let flushed = checked.and(mount.flush(id, known).await);
            let returned = if locked { mount.locks.return_if_contended(target).await } else { Ok(()) };
            flushed.and(unlocked).and(returned)
        })
    }

    /// Releases a handle after its last descriptor and mapping are gone. The returned future, if any, closes
    /// the handle. No program sees the result, so write errors stay unreported.
    pub fn release(
        self: &Arc<Self>,
        id: FileId,
        handle: FileHandle,
    ) -> Option<impl Future<Output = Outcome<()>> + Send + use<>> {
        if !self.handles.contains(id, handle.0) {
            return None;
        }

        let has_locks = || self.locks.table().has_lock_through(id, handle.0);
        let is_quiet = || !has_locks() && !self.calls().must_wait(id);
        let is_delayed = is_quiet() && self.pending.has_unsent_name(id);
        let is_done = if is_delayed {
            !self.pending.is_written_since_close(id) || self.try_close_delayed(id)
        } else {
            self.try_close_clean(id, KnownErrors::ALL) && is_quiet()
        };
        if is_done {
            self.close(id, handle);
            return None;
        }

        let mount = self.clone();
        Some(async move {
            if is_delayed {
                let flushed = if mount.pending.is_written_since_close(id) {
                    mount.flush(id, KnownErrors::ALL).await
                } else {
                    // The file's data is already being flushed in the background.
                    Ok(())
                };
                mount.close(id, handle);
                return flushed;
            }

            // The program may have written through a mapping after its last close.
            let flushed = mount.flush(id, KnownErrors::ALL).await;
            mount.locks.unlock_handle(id, handle.0).await;
            let unflushed = mount.handles.get(id).filter(|_| flushed.is_err());
            mount.close(id, handle);
            if let Some(file) = unflushed.filter(|_| mount.handles.get(id).is_none()) {
                mount.locks.give_up_writes(&file);
            }
            flushed
        })
    }

    pub async fn fsync(&self, id: FileId, handle: FileHandle) -> Outcome<()> {
        self.sync(id, handle).await?;
        self.pending.flush_all().await?;
        self.saver().lower_mark_after_sync(id).await;
        Ok(())
    }

    pub(super) fn close(&self, file: FileId, handle: FileHandle) {
        if is_writer(handle) {
            self.pending.on_writer_released(file);
        }
        self.handles.close(file, handle.0);
        self.locks.table().on_closed(handle.0, None);
        self.view.inodes().remove_handle(file, is_writer(handle));
    }

    /// Whether a file can be closed at once: nothing needs flushing, and it has no errors besides `known`.
    fn try_close_clean(&self, id: FileId, known: KnownErrors) -> bool {
        self.handles.open_file(id).is_ok_and(|file| {
            file.is_clean_for(known) && self.pending.new_files().try_end_deferral(file.file())
        })
    }

    /// Makes a file's data and deferred attributes durable. Fails on write errors other than `known`.
    async fn sync_ignoring(&self, id: FileId, known: KnownErrors) -> Outcome<Arc<OpenFile>> {
        let file = self.handles.open_file(id)?;
        let (synced, had_deferred) =
            tokio::join!(file.sync_for(known), self.pending.send_deferred(file.file()));
        synced.inspect_err(|_| self.view.forget_contents(file.file()))?;
        if had_deferred {
            // The masters may have refused the attributes: a second `sync` reports it.
            file.sync_for(known).await?;
        }
        Ok(file)
    }

    /// Like `sync_ignoring`, for a program's `fsync`. Each handle returns an error once.
    pub(super) async fn sync(&self, id: FileId, handle: FileHandle) -> Outcome<Arc<OpenFile>> {
        let synced = self.sync_ignoring(id, self.handles.known_errors(id, handle.0)).await;
        synced.inspect_err(|errno| self.on_sync_failed(id, handle, *errno))
    }

    /// A killed program does not get the error, so it is kept for the file's next `fsync`.
    fn on_sync_failed(&self, id: FileId, handle: FileHandle, errno: Errno) {
        if is_killed() {
            self.handles.losses().add_copy(id, errno);
        } else {
            self.handles.mark_errors_known(id, handle.0);
        }
    }

    /// Like `sync`, for a synchronous write. Ignores the `earlier` errors, which `fsync` still returns.
    pub(super) async fn sync_write(
        &self,
        id: FileId,
        handle: FileHandle,
        earlier: KnownErrors,
    ) -> Outcome<()> {
        let synced = self.sync_ignoring(id, earlier.max(self.handles.known_errors(id, handle.0))).await;
        synced.map(drop).inspect_err(|errno| self.on_sync_failed(id, handle, *errno))
    }

    /// Syncs a file for `close`, and reports its writes to the masters. Ignores the `known` write errors.
    async fn flush(&self, id: FileId, known: KnownErrors) -> Outcome<()> {
        self.handles.unfinished().wait_for([Subject::Inode(id)]).await;
        let file = self.sync_ignoring(id, known).await?;
        // With write-behind, a large new file has its name when `close` returns.
        self.pending.flush_all().await?;
        match file.report().await {
            // The open file remembers the refusal, and reports it to its writers.
            Err(client::Error::Refused(_)) if known == KnownErrors::ALL => {}
            reported => reported?,
        }
        self.saver().lower_dirty_mark(id);
        if self.view.is_strict() {
            self.client.write_reports().send().await?;
        }
        Ok(())
    }

    pub(super) fn is_small_file(&self, file: FileId) -> bool {
        self.view.inodes().with_view(file, |view| view.length() <= DELAYED_CLOSE_BYTES_MAX).unwrap_or(true)
    }

    /// Whether a file is small, and write-behind has not sent its name to the masters yet.
    pub(super) fn is_small_and_unsent(&self, id: FileId) -> bool {
        self.pending.check_not_lost().is_ok() && self.pending.has_unsent_name(id) && self.is_small_file(id)
    }

    fn try_close_delayed(&self, id: FileId) -> bool {
        self.is_small_and_unsent(id) && self.pending.try_close_delayed(id)
    }

    /// Awaits the `rest` of a close. If no program receives its error, the error is kept for the file's next
    /// `fsync`.
    pub async fn close_keeping_error(
        self: Arc<Self>,
        id: FileId,
        handle: FileHandle,
        caller: CallingProcess,
        rest: impl Future<Output = Outcome<()>>,
    ) -> Outcome<()> {
        let closed = rest.await;
        self.locks.table().on_closed(handle.0, Some(caller));
        let Err(errno) = closed else { return Ok(()) };
        let losses = self.handles.losses();
        let is_lost = self.loss_checks().check_handle(id, handle).is_err();
        if is_writer(handle) {
            match if is_killed() { ClosingProcess::Exited } else { ClosingProcess::of(caller).await } {
                ClosingProcess::Running => losses.on_reported_to(id, caller.0),
                ClosingProcess::ExitedChildOf(server) if is_lost => losses.set_server(id, server),
                ClosingProcess::Exited if is_lost => {}
                ClosingProcess::Exited | ClosingProcess::ExitedChildOf(_) => losses.add(id, errno),
            }
        } else if !is_lost && self.pending.check_not_lost().is_err() {
            // The changes that write-behind has lost do not affect a program that only reads.
            return Ok(());
        }
        self.handles.on_close_failed(id, handle.0);
        Err(errno)
    }
}
