//! `Orphans` keeps unlinked files alive while this machine refers to them by an open file, a bind mount, or
//! an `O_PATH` descriptor.
//!
//! The kernel does not report such references, but it forgets an inode that has neither a name nor a
//! reference. So the mount asks the masters to keep the files that the kernel knows without a name. The
//! kernel can also still cache the name of a file that another machine has deleted. So the mount checks named
//! files at the masters, too, and invalidates the names of deleted ones.

use crate::handles::Handles;
use crate::operations::Mount;
use crate::pending::PendingChanges;
use crate::view::KernelView;
use client::Client;
use common::FileId;
use std::sync::Arc;
use std::time::Duration;

/// When space is short, the masters delete orphans that were not extended for `ORPHAN_UNEXTENDED_FULL_MS`.
const EXTEND_ORPHANS_EVERY: Duration = Duration::from_millis(common::limits::ORPHAN_UNEXTENDED_FULL_MS / 4);
/// Limits the named files that are checked for deletion per interval. The kernel can cache millions.
const CHECKED_FILES_MAX: usize = 10_000;

pub struct Orphans<'a> {
    client: &'a Client,
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Handles,
}

impl Mount {
    pub fn orphans(&self) -> Orphans<'_> {
        Orphans { client: &self.client, view: &self.view, pending: &self.pending, handles: &self.handles }
    }
}

impl Orphans<'_> {
    /// Keeps unlinked files alive while they are in use. Runs until the mount ends.
    pub async fn keep_orphans(&self) {
        tokio::join!(self.extend_orphans(), self.invalidate_orphan_names());
    }

    async fn extend_orphans(&self) {
        let mut before = vec![];
        loop {
            // The last worker may have been gone for a while, so the first round runs at once.
            let mut files = self.handles.files();
            let unnamed = self.view.inodes().unnamed_files();
            files.extend(&unnamed);
            common::cold::sort(&mut files);
            files.dedup();
            if let Err(error) = self.client.hold(&files).await {
                tracing::warn!(%error, "cannot keep deleted files that are in use; the masters delete them after one to ten minutes");
            }
            // After a whole interval, no reply about a file that was already unnamed can still be in flight.
            before.retain(|file| unnamed.binary_search(file).is_ok() && !self.handles.has_handles(*file));
            self.view.forget_unknown_inodes(std::mem::replace(&mut before, unnamed)).await;
            tokio::time::sleep(EXTEND_ORPHANS_EVERY).await;
        }
    }

    async fn invalidate_orphan_names(&self) {
        let mut after = FileId(0);
        // The kernel forgets a file shortly after its name is invalidated. An extension in between would keep
        // the file for `ORPHAN_MS`, so the two loops are staggered.
        tokio::time::sleep(EXTEND_ORPHANS_EVERY / 2).await;
        loop {
            let inodes = self.view.inodes().named_files(after, CHECKED_FILES_MAX);
            after = inodes.get(CHECKED_FILES_MAX - 1).copied().unwrap_or(FileId(0));
            // Snapshots never change. With write-behind, a new file has no name at the masters for a moment.
            let may_be_deleted =
                |file: &FileId| file.snapshot_and_file().0 == 0 && !self.pending.has_unsent_name(*file);
            let files: Vec<FileId> = inodes.into_iter().filter(may_be_deleted).collect();
            // After an error, these files are checked in the next pass.
            for file in self.client.orphans_among(&files).await.unwrap_or_default() {
                for place in self.view.inodes().names_of(file) {
                    self.view.invalidate_name(place.directory, place.name).await;
                }
            }
            tokio::time::sleep(EXTEND_ORPHANS_EVERY).await;
        }
    }
}
