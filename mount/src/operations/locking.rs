//! Flushes pending changes before a file lock is granted, and revalidates the file afterwards.

use crate::kernel::Outcome;
use crate::locks::table::LockRequest;
use crate::operations::Mount;
use common::LockRange;

impl Mount {
    pub async fn lock(&self, wanted: LockRequest) -> Outcome<()> {
        // Send deferred attributes now: the next holder of the lock must see all changes made under it.
        self.pending.send_deferred(wanted.target.file).await;
        // Flush write-behind: the masters must know the file, and its name must be the same for other
        // clients.
        if wanted.range.exclusive {
            self.pending.flush_all().await?
        } else {
            self.flush_for_reader().await?
        }

        let refresher = self.refresher();
        self.locks.lock(wanted, &|| Box::pin(refresher.revalidate(wanted.target.file))).await
    }

    /// A lock that conflicts with the wanted one, and its process if that is on this machine.
    pub async fn find_conflict(&self, wanted: LockRequest) -> Outcome<Option<(LockRange, u32)>> {
        self.flush_for_reader().await?;
        self.locks.find_conflict(wanted).await
    }

    /// Like `flush_all`, but ignores that write-behind has lost changes, which only fails writers.
    async fn flush_for_reader(&self) -> Outcome<()> {
        let flushed = self.pending.flush_all().await;
        if self.pending.check_not_lost().is_err() { Ok(()) } else { flushed }
    }
}
