//! What has to happen before and after `Locks` gives a program a lock.

use crate::kernel::Outcome;
use crate::locks::table::LockRequest;
use crate::operations::Mount;
use common::LockRange;

impl Mount {
    /// Locks a range for a program.
    pub async fn lock(&self, wanted: LockRequest) -> Outcome<()> {
        // Ends the deferral of attributes: others must see changes made under this lock as soon as they get
        // it.
        self.pending.send_deferred(wanted.of.file).await;
        // The masters must know the file, and programs compare its name with what others see.
        self.pending.flush_all().await?;
        self.locks.lock(wanted, &|| Box::pin(self.catch_up(wanted.of.file))).await
    }

    /// A lock that conflicts with the wanted one, and its process if that is on this machine.
    pub async fn find_conflict(&self, wanted: LockRequest) -> Outcome<Option<(LockRange, u32)>> {
        self.pending.flush_all().await?;
        self.locks.find_conflict(wanted).await
    }
}
