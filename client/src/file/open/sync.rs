//! Waits until the writes to an open file are durable, returns their errors, and reports them to the masters.

use super::{FileState, OpenFile};
use crate::chunk::caps::uncapped;
use crate::file::open::KnownErrors;
use crate::masters::call_ticket::with_ticket;
use crate::metadata::length_reports::{ReportReceipt, unix_nanos};
use crate::{Changes, Error, Result, begin};
use common::wire::ChunkConfig;
use common::wire::client_master::WriteReport;
use common::wire::path::inode_path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::task::unconstrained;

/// If `sync` finds overwritten data again within this time, it leaves the report for later.
const FREQUENT_SYNC_INTERVAL: Duration = Duration::from_secs(1);

impl OpenFile {
    /// Waits until all written data is durable, and other clients can detect that their cached data is stale.
    ///
    /// # Errors
    /// The first error of a write since the last call. Each error is returned once.
    pub async fn sync(&self) -> Result<()> {
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        self.report_overwrites(&mut state).await;
        self.write_errors.take()
    }

    /// Like `sync`, for one of several handles, which has seen the errors up to `known`.
    ///
    /// # Errors
    /// The last error of a write, even if another handle has got it already.
    #[doc(hidden)]
    pub async fn sync_for(&self, known: KnownErrors) -> Result<()> {
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        self.report_overwrites(&mut state).await;
        self.write_errors.check_since(known)
    }

    /// Like `sync_for`, for a file with `PersistentWrites`. Returns `false` if writes are still in flight
    /// after the request timeout; they keep retrying. No cap delays the data.
    #[doc(hidden)]
    pub async fn sync_persistently(&self, known: KnownErrors) -> Result<bool> {
        let mut state = self.state.lock().await;
        match uncapped(self.drain(&mut state)).await {
            Ok(()) => self.write_errors.check_since(known).map(|()| true),
            Err(_) => Ok(false),
        }
    }

    /// Returns the last write error after `known`, without waiting for writes in flight.
    pub(crate) fn errors_since(&self, known: KnownErrors) -> Result<()> {
        self.write_errors.check_since(known)
    }

    /// The error cursor for a handle that was just opened, or has just got an error.
    #[doc(hidden)]
    pub fn known_errors(&self) -> KnownErrors {
        self.write_errors.delivered_cursor()
    }

    /// The last write error after `known`, without marking it as delivered.
    #[doc(hidden)]
    pub fn untold_error(&self, known: KnownErrors) -> Option<Error> {
        self.write_errors.peek(known)
    }

    /// Records an error of the previous worker process. Returns the cursor for handles that have seen it.
    #[doc(hidden)]
    pub fn inherit_error(&self, error: Error) -> KnownErrors {
        self.write_errors.add(error);
        let _ = self.write_errors.check_since(KnownErrors::default());
        self.write_errors.delivered_cursor()
    }

    /// Records a deferred error of an operation that has already returned success. `sync` returns the error.
    #[doc(hidden)]
    pub async fn fails(&self, error: Error) {
        self.write_errors.add(error);
    }

    /// Like `write_through`, and clients that open the file afterwards do not use stale cached data.
    pub async fn write_visibly(&self, offset: u64, data: &[u8]) -> Result<()> {
        let known = self.known_errors();
        self.write_through(offset, data).await?;
        let mut state = self.state.lock().await;
        if self.has_unreported_overwrites(&state) {
            // A report covers only the writes that have ended.
            self.drain(&mut state).await?;
            self.report_overwrites(&mut state).await;
        }
        self.write_errors.check_since(known)
    }

    /// Whether there were writes that other clients notice only by the file's time.
    fn has_unreported_overwrites(&self, state: &FileState) -> bool {
        state.has_overwrites && !self.client.inner.reports.is_overwriting(self.file)
    }

    /// Reports overwritten data to the masters. An error is recorded in `write_errors`.
    async fn report_overwrites(&self, state: &mut FileState) {
        if !state.has_overwrites {
            return;
        }
        // A second `sync` in quick succession suggests that many more follow. Skip their reports while the
        // overwrite announcement covers them.
        let last_sync = state.overwrites_synced.replace(Instant::now());
        let is_often = last_sync.is_some_and(|last| last.elapsed() < FREQUENT_SYNC_INTERVAL);
        if (!is_often || self.has_unreported_overwrites(state))
            && let Err(error) = self.report_writes(state).await
        {
            self.write_errors.add(error);
        }
    }

    /// Prepares for a write that replaces data in this chunk: announces it to the masters first. With only a
    /// report afterwards, the file would keep its times and its version for good if this client died in
    /// between.
    ///
    /// # Errors
    /// The masters refuse the announcement, or do not answer. The data must not be written then.
    pub(super) async fn begin_overwrite(&self, state: &mut FileState, chunk: &ChunkConfig) -> Result<()> {
        if chunk.sealed.is_none() && !state.keeps_mtime && self.is_private.get().is_some_and(|is| is()) {
            return Ok(());
        }
        // Only a report with an mtime ends an announcement. So a write that keeps the mtime is not announced,
        // and `sync` raises the ctime instead.
        if let Some(written) = state.time_written() {
            Box::pin(self.client.inner.reports.announce_overwrites(self.file, unix_nanos(written))).await?;
        }
        state.has_overwrites = true;
        Ok(())
    }

    /// Reports announced writes before their time is forgotten. Otherwise the masters would change the file's
    /// times once more, when the announcement runs out.
    pub(super) async fn end_announcement(&self, state: &mut FileState) {
        if self.client.inner.reports.is_overwriting(self.file)
            && self.drain(state).await.is_ok()
            && let Err(error) = self.report_writes(state).await
        {
            self.write_errors.add(error);
        }
    }

    /// Prepares for a change of the file's time: earlier writes must not change it afterwards.
    #[doc(hidden)]
    pub async fn forget_time(&self) {
        let mut state = self.state.lock().await;
        self.end_announcement(&mut state).await;
        state.had_object_metadata = state.has_object_metadata();
        state.keeps_mtime = true;
        state.emptied_at = None;
        // The state stays locked, so that the time of a later write is not forgotten, too.
        self.client.write_reports().forget_mtime(self.file).await;
    }

    /// Calls `forget_time`, and then runs `change`, which sets the file's mtime. If `change` fails, earlier
    /// writes determine the mtime again.
    #[doc(hidden)]
    pub async fn set_time_by<T, E>(
        &self,
        change: impl Future<Output = std::result::Result<T, E>>,
    ) -> std::result::Result<T, E> {
        let kept_time = self.state.lock().await.keeps_mtime;
        self.forget_time().await;
        let changed = change.await;
        if changed.is_err() {
            self.state.lock().await.keeps_mtime &= kept_time;
        }
        changed
    }

    /// Like `forget_time`, in the background. Queues for the file's lock at once, ahead of any later write.
    #[doc(hidden)]
    pub fn forget_time_in_turn(self: Arc<Self>) {
        begin(&Handle::current(), unconstrained(async move { self.forget_time().await }));
    }

    /// Reports writes to the masters. On return, all clients see the new mtime. The length may be reported a
    /// little later, since clients that open the file get the length from the last chunk's primary.
    pub async fn report(&self) -> Result<()> {
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        self.report_writes(&mut state).await
    }

    /// Schedules the seal of the last chunk. Call this when the file is complete and has no more writers.
    #[doc(hidden)]
    pub fn seal_later(&self) {
        let Ok(state) = self.state.try_lock() else { return };
        let last = state.layout.as_ref().and_then(|layout| layout.chunks().last());
        if let Some(last) = last.filter(|_| state.is_flushed()) {
            self.client.seals().seal_later(self.file, &last.config);
        }
    }

    async fn report_writes(&self, state: &mut FileState) -> Result<()> {
        if state.written_at.is_none() {
            return Ok(());
        }

        // Keep the state locked until the report is made, so no caller sees a clean file or an old mtime.
        let receipt = self.queue_report(state).await?;
        let has_time = !state.keeps_mtime;
        let written = state.written_at.take();
        let overwrote = std::mem::take(&mut state.has_overwrites);

        let reported = match (overwrote, has_time) {
            (true, true) => self.client.write_reports().send().await,
            // Other clients learn only from the change time that their cached data is out of date.
            // The report covers the writes of all programs, so it does not end with this call.
            (true, false) => with_ticket(None, self.client.change(inode_path(self.file), Changes::default()))
                .await
                .map(drop),
            (false, true) => {
                // The data is durable, so a writer does not wait for masters that cannot be reached.
                self.client.inner.reports.send_with_timeout().await;
                Ok(())
            }
            (false, false) => Ok(()),
        };

        if overwrote && reported.is_err() {
            // Other clients may still use stale data, so the next `fsync` reports this again.
            state.written_at = written;
            state.has_overwrites = true;
        }
        // Also record a refusal in `write_errors`: the writer must get it, and may not be this caller.
        reported.and_then(|()| receipt.check().inspect_err(|refusal| self.write_errors.add(refusal.clone())))
    }

    /// Queues a report of what was written, with the new modification time unless the file keeps its time.
    pub(super) async fn queue_report(&self, state: &mut FileState) -> Result<ReportReceipt> {
        let layout = self.layout(state).await?;
        let open = layout.chunks().last().filter(|c| c.config.sealed.is_none());
        let open = open.map(|chunk| (chunk.config.handle, chunk.length));
        let mtime_ns = state.time_written().map(unix_nanos);
        Ok(self.client.inner.reports.queue(WriteReport { file: self.file, open, mtime_ns }).await)
    }
}
