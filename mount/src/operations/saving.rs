//! `Saver` flushes all open files, and maintains their dirty marks, from which the next worker learns what a
//! crash has lost.

use crate::handles::Handles;
use crate::handles::unfinished::Subject;
use crate::handles::unsaved::DirtyGuard;
use crate::kernel::Outcome;
use crate::operations::Mount;
use crate::pending::PendingChanges;
use client::{Client, Error, KnownErrors, Unsaved};
use common::FileId;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Interval for lowering the dirty marks of files that were flushed in the background.
const LOWER_DIRTY_MARKS_EVERY: Duration = Duration::from_secs(1);
/// How long an ending mount waits for its pending requests to seal chunks.
const SEAL_TIMEOUT: Duration = Duration::from_millis(500);

pub struct Saver<'a> {
    client: &'a Client,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Handles,
}

impl Mount {
    pub fn saver(&self) -> Saver<'_> {
        Saver { client: &self.client, pending: &self.pending, handles: &self.handles }
    }
}

impl Saver<'_> {
    /// Raises a file's dirty mark for a change. Returns `None` if the file is not open, and so nothing is
    /// deferred.
    pub(super) fn begin_change(&self, id: FileId, unsaved: Unsaved) -> Option<DirtyGuard> {
        self.handles.file_and_mark(id).map(|(_, mark)| mark.begin_change(unsaved))
    }

    /// Runs `change` with the file's dirty mark raised to at least `unsaved`.
    pub(super) async fn with_dirty_mark<T>(
        &self,
        id: FileId,
        unsaved: Unsaved,
        change: impl Future<Output = T>,
    ) -> T {
        let changing = self.begin_change(id, unsaved);
        let changed = change.await;
        drop(changing);
        self.lower_dirty_mark(id);
        changed
    }

    /// Lowers a file's dirty mark. The mark stays after a failed write, since the error reply may never reach
    /// the kernel.
    pub(super) fn lower_dirty_mark(&self, id: FileId) {
        self.lower_mark_ignoring(id, KnownErrors::default());
    }

    /// Like `lower_dirty_mark`, but the `known` errors do not keep the mark raised. Returns `false` if a
    /// change is in progress.
    fn lower_mark_ignoring(&self, id: FileId, known: KnownErrors) -> bool {
        let Some((file, mark)) = self.handles.file_and_mark(id) else { return true };
        mark.lower_mark(|| if self.has_unsent_metadata(id) { Unsaved::Data } else { file.unsaved(known) })
    }

    /// Like `lower_dirty_mark`, but waits if another task, such as the flush timer, holds the file's mutex.
    /// Otherwise a crash right after `fsync` would count as a loss.
    pub(super) async fn lower_mark_after_sync(&self, id: FileId) {
        let known = KnownErrors::default();
        if self.lower_mark_ignoring(id, known)
            && let Some((file, mark)) =
                self.handles.file_and_mark(id).filter(|(_, mark)| mark.get() == Unsaved::Data)
        {
            let lower = |found| {
                _ = mark.lower_mark(|| if self.has_unsent_metadata(id) { Unsaved::Data } else { found })
            };
            file.tell_unsaved(known, lower).await;
        }
    }

    /// Whether the masters lack the name or the attributes of a new file.
    fn has_unsent_metadata(&self, id: FileId) -> bool {
        self.pending.new_files().has_unsent(id) || self.pending.has_unsent_name(id)
    }

    /// Flushes all open files, after the changes of killed programs. Errors of earlier writes stay with their files.
    async fn flush_open_files(&self) -> Vec<client::Result<()>> {
        self.handles.unfinished().wait_for([Subject::Worker]).await;
        let save = async |id| {
            let Some(file) = self.handles.get(id) else { return Ok(()) };
            self.pending.send_deferred(id).await;
            file.sync_for(KnownErrors::ALL).await?;
            // The masters refuse a report for a file without a name. Callers get this error from `flush_all`.
            let _ = self.pending.flush_inode(id).await;
            file.report().await
        };
        join_all(self.handles.unsaved_files().into_iter().map(save)).await
    }

    /// Makes all changes of programs durable, also in files that are still open. It fails if data is lost and
    /// no program has received the error yet.
    pub async fn sync_mount(&self) -> Outcome<()> {
        let saved: client::Result<()> = self.flush_open_files().await.into_iter().collect();
        self.pending.flush_all().await?;
        saved.and(self.client.write_reports().send().await)?;
        let files = self.handles.unsaved_files();
        files.iter().for_each(|file| self.lower_dirty_mark(*file));
        let mut open = files.into_iter().filter_map(|file| self.handles.get(file));
        let unreported = open.find_map(|file| file.untold_error(file.known_errors()));
        self.handles.losses().report_for_mount().or(unreported.map(Into::into)).map_or(Ok(()), Err)
    }

    /// Lowers the dirty marks periodically, until the mount ends.
    pub async fn lower_marks_periodically(&self) {
        loop {
            tokio::time::sleep(LOWER_DIRTY_MARKS_EVERY).await;
            self.handles.unsaved_files().into_iter().for_each(|file| self.lower_dirty_mark(file));
        }
    }

    /// Flushes all changes so far. Write errors stay pending for each file's `fsync`.
    ///
    /// # Errors
    /// Servers do not answer.
    pub async fn save_all(&self) -> Result<(), String> {
        let mut saved = self.flush_open_files().await;
        if self.pending.flush_all().await.is_err() && self.pending.check_not_lost().is_ok() {
            return Err("the masters do not take delayed changes".into());
        }
        saved.push(self.client.write_reports().send().await);
        let unanswered =
            saved.into_iter().filter_map(Result::err).find(|error| !matches!(error, Error::Refused(_)));
        unanswered.map_or(Ok(()), |error| Err(error.to_string()))
    }

    /// Sends the pending requests to seal chunks. A timeout is harmless: an unsealed file is only slower.
    pub async fn send_seals(&self) {
        let _ = timeout(SEAL_TIMEOUT, self.client.seals().send_seals()).await;
    }

    /// Lowers all dirty marks after `save_all`, while no request is in progress. Returns whether everything
    /// that can be flushed is flushed.
    pub fn lower_all_dirty_marks(&self) -> bool {
        self.handles.record_errors();
        self.handles.unsaved_files().into_iter().all(|id| {
            let Some((_, mark)) = self.handles.file_and_mark(id) else { return true };
            let is_hopeless = || self.pending.check_not_lost().is_err();
            self.lower_mark_ignoring(id, KnownErrors::ALL) && (mark.get() < Unsaved::Data || is_hopeless())
        })
    }
}
