//! Keeps what has lost its last name while something on this machine refers to it: an open file, a bind mount, or a
//! descriptor that was opened with `O_PATH`.
//!
//! The kernel does not report such references. But it forgets an inode as soon as it has neither a name nor a reference.
//! So the mount has the masters keep the files that the kernel knows without a name. After another machine has deleted a
//! file, the kernel can still have its name. So the mount asks the masters about these files, too, and has the kernel drop
//! the names of deleted ones.

use crate::operations::Mount;
use common::FileId;
use std::sync::Arc;
use std::time::Duration;

/// Interval between the requests that keep deleted files. Without one for `ORPHAN_UNEXTENDED_FULL_MS`, the masters
/// delete them when a writer waits for space.
const EXTEND_EVERY: Duration = Duration::from_millis(common::limits::ORPHAN_UNEXTENDED_FULL_MS / 4);
/// In each interval, the masters are asked about at most this many files with a name. The kernel can know millions.
const CHECKED_MAX: usize = 10_000;

impl Mount {
    /// Runs until the mount ends.
    pub async fn keep_orphans(self: Arc<Self>) {
        tokio::join!(self.extend_orphans(), self.drop_names_of_orphans());
    }

    async fn extend_orphans(&self) {
        let mut before = vec![];
        loop {
            // The last worker may have been gone for a while, so the first turn comes at once.
            let mut files = self.handles.files();
            let unnamed = self.view.inodes().unnamed_files();
            files.extend(&unnamed);
            files.sort();
            files.dedup();
            if let Err(error) = self.client.hold(&files).await {
                tracing::warn!(%error, "cannot keep deleted files that are in use; the masters delete them after one to ten minutes");
            }
            // After a whole turn, no answer with such a file is on its way any more.
            before.retain(|file| unnamed.binary_search(file).is_ok() && !self.handles.is_used(*file));
            self.view.forget_unknown(std::mem::replace(&mut before, unnamed)).await;
            tokio::time::sleep(EXTEND_EVERY).await;
        }
    }

    async fn drop_names_of_orphans(&self) {
        let mut after = FileId(0);
        // The kernel forgets a file a moment after its name is dropped. A request to keep files that came in between would keep
        // it for `ORPHAN_MS`, so the two loops take turns.
        tokio::time::sleep(EXTEND_EVERY / 2).await;
        loop {
            let inodes = self.view.inodes().named_files(after, CHECKED_MAX);
            after = inodes.get(CHECKED_MAX - 1).copied().unwrap_or(FileId(0));
            // Snapshots never change. With write-behind, a new file has no name at the masters for a moment.
            let may_be_deleted =
                |file: &FileId| file.snapshot_and_file().0 == 0 && !self.pending.has_unsent_name(*file);
            let files: Vec<FileId> = inodes.into_iter().filter(may_be_deleted).collect();
            // After an error, these files are checked in their next turn.
            for file in self.client.orphans_among(&files).await.unwrap_or_default() {
                for (directory, name) in self.view.inodes().names_of(file) {
                    self.view.drop_name(directory, name).await;
                }
            }
            tokio::time::sleep(EXTEND_EVERY).await;
        }
    }
}
