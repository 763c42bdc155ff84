//! Decides whether a call may go on after the mount has lost its locks.

use super::Locks;
use crate::kernel::CallingProcess;
use client::LockTicket;
use common::{ClientId, Code, FileId, Refusal};
use std::sync::Arc;

/// What `client::with_ticket` takes. `None` if no locks are in use.
pub type Ticket = Option<Arc<dyn LockTicket>>;

struct CallUnderLocks {
    locks: Arc<Locks>,
    /// The lease at the arrival of the call.
    holder: Option<ClientId>,
    is_file_claimed: bool,
    thread: Option<CallingProcess>,
}

impl LockTicket for CallUnderLocks {
    fn holder(&self) -> client::Result<Option<ClientId>> {
        let table = &self.locks.table;
        let holder = table.holder().filter(|present| Some(*present) == self.holder);
        if holder.is_none() && self.is_file_claimed
            || self.thread.is_some_and(|thread| table.has_lost_lock(thread))
        {
            return Err(
                Refusal::new(Code::ClientEnded, "a lock is lost: close its file, and lock it again").into()
            );
        }
        Ok(holder)
    }

    fn on_refused(&self) {
        self.holder.inspect(|holder| self.locks.table.lose_lease(*holder));
    }
}

impl Locks {
    /// The ticket of a call that arrives now. The call depends on the locks of `file`, and on all locks of the
    /// process of `thread`. Check its handle afterwards, so that no loss falls between the two.
    pub fn ticket(self: &Arc<Self>, file: Option<FileId>, thread: Option<CallingProcess>) -> Ticket {
        let (holder, is_file_claimed) = self.table.lease_and_claim(file)?;
        let call = CallUnderLocks { locks: self.clone(), holder, is_file_claimed, thread };
        (is_file_claimed || thread.is_some()).then(|| Arc::new(call) as Arc<dyn LockTicket>)
    }
}
