//! Decides on the arrival of a call whether it relies on locks, and stops it when they are lost.

use super::Locks;
use crate::kernel::CallingProcess;
use client::LockTicket;
use common::{ClientId, Code, FileId, Refusal};
use std::sync::Arc;

/// The locks in a `client::CallTicket`. `None` if the call relies on no lock.
pub type Ticket = Option<Arc<dyn LockTicket>>;

struct CallUnderLocks {
    locks: Arc<Locks>,
    /// The lease on which the call relies; `None` if that had ended before the call.
    holder: Option<ClientId>,
}

impl LockTicket for CallUnderLocks {
    fn holder(&self) -> client::Result<ClientId> {
        let lost =
            || Refusal::new(Code::ClientEnded, "a lock is lost: close its file, and lock it again").into();
        self.locks.table.holder().filter(|present| Some(*present) == self.holder).ok_or_else(lost)
    }
}

impl Locks {
    /// The ticket of a call that arrives now. The call relies on the locks of `file`, and on all locks of the
    /// process of `thread`. Check its handle afterwards, so that no loss falls between the two.
    pub fn ticket(self: &Arc<Self>, file: Option<FileId>, thread: Option<CallingProcess>) -> Ticket {
        let holder = self.table.lease_relied_on(file, thread)?;
        Some(Arc::new(CallUnderLocks { locks: self.clone(), holder }))
    }
}
