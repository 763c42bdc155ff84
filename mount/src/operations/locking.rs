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
        match wanted.range.exclusive {
            true => self.pending.flush_all().await?,
            false => self.flush_for_reader().await?,
        }
        self.locks.lock(wanted, &|| Box::pin(self.catch_up(wanted.of.file))).await
    }

    /// A lock that conflicts with the wanted one, and its process if that is on this machine.
    pub async fn find_conflict(&self, wanted: LockRequest) -> Outcome<Option<(LockRange, u32)>> {
        self.flush_for_reader().await?;
        self.locks.find_conflict(wanted).await
    }

    /// Like `flush_all`, but changes that write-behind has lost stop only programs that want to make further ones.
    async fn flush_for_reader(&self) -> Outcome<()> {
        let flushed = self.pending.flush_all().await;
        if self.pending.check_lost().is_err() { Ok(()) } else { flushed }
    }
}
