//! Restores the previous worker's state, and prepares the hand-over to the next worker.

use crate::handles::{LossKind, is_writer, unsaved};
use crate::journal::{InheritedRecords, Journal, RecordKind};
use crate::operations::Mount;
use client::{OpenFile, Unsaved};
use common::{ClientId, Feature, FileId};
use fuser::FileHandle;
use std::sync::Arc;

impl Mount {
    /// Takes over what earlier workers have left in the journal.
    ///
    /// # Errors
    /// The masters do not answer. The journal is then unchanged.
    pub async fn resume(
        &self,
        journal: &Arc<Journal>,
        inherited: &mut InheritedRecords,
    ) -> client::Result<()> {
        // Fence the previous worker: its late request could give back a claim that this worker has
        // reacquired.
        for [low, high] in inherited.peek(RecordKind::Client) {
            self.client.succession().fence(ClientId(u128::from(high) << 64 | u128::from(low))).await?;
        }
        let has_files = !inherited.peek::<0>(RecordKind::Handle).is_empty();
        let may_be_described = has_files && self.client.admin().status().await?.has(Feature::BeginWrite);
        self.locks.fence_last_worker(journal, inherited).await?;

        inherited.take::<2>(RecordKind::Client).for_each(drop);
        let record = journal.add(RecordKind::Client, &[0, 0], &[]);
        self.client.succession().watch_id(move |id| {
            record.set_word(0, id.0 as u64);
            record.set_word(1, (id.0 >> 64) as u64);
        });

        let open = |file, chunk_bytes| OpenFile::resumed(&self.client, file, chunk_bytes, may_be_described);
        let handles = self.handles.resume(inherited, open);
        let marks: Vec<_> = unsaved::inherit_marks(inherited).collect();
        let lost: Vec<FileId> = marks
            .iter()
            .filter(|(_, unsaved, _)| *unsaved == Unsaved::Data)
            .map(|(file, ..)| *file)
            .collect();
        for &file in &lost {
            // Read-only handles fail, too, but only writers block the file for other programs.
            self.handles.mark_lock_lost(file, |_| true);
            self.handles.mark_lost(file, LossKind::Data, |number| is_writer(FileHandle(number)));
        }

        let locked: Vec<FileId> =
            inherited.peek(RecordKind::LockClaim).into_iter().map(|[file]| FileId(file)).collect();
        self.pending.resume(journal, inherited);
        // Report first: other clients must see the new modification times when they get the locks.
        self.report_unsaved(marks.iter().map(|(file, ..)| *file).collect()).await;
        // Resume the locks first: the lease renewal must not wait until millions of inodes are loaded.
        self.locks.resume(inherited);
        self.view.resume(inherited, &handles);
        self.directories.resume(inherited);

        self.loss_checks().record_losses(&lost, &locked);
        // The dirty marks may go only now that the resulting losses are in the journal.
        drop(marks);
        Ok(())
    }

    async fn report_unsaved(&self, files: Vec<FileId>) {
        // A file with unsaved data can also have synced writes whose time is not reported.
        if let Err(error) = self.client.write_reports().report_written(&files).await {
            tracing::warn!(%error, "cannot report the times of written files to the masters; trying again");
        }
    }

    /// Closes a handle whose worker died before replying to the `open`.
    pub fn close_unsent_handle(&self, handle: FileHandle) {
        self.handles.file_of(handle.0).inspect(|file| self.close(*file, handle));
    }

    /// The last step before this worker exits for a successor. File locks stay held.
    pub async fn hand_over(&self) {
        self.pending.hand_over().await;
        self.directories.hand_over();
    }
}
