//! Decides on the arrival of a call whether it relies on locks, and stops it when they are lost.

use super::Locks;
use super::lease::Tenure;
use crate::kernel::CallingProcess;
use client::{LockTicket, Suspension};
use common::{ClientId, Code, FileId, Refusal};
use std::sync::Arc;

/// The locks in a `client::CallTicket`. `None` if the call relies on no lock.
pub type Ticket = Option<Arc<dyn LockTicket>>;

struct CallUnderLocks {
    locks: Arc<Locks>,
    /// The lease and the claims on which the call relies.
    tenures: Vec<Tenure>,
}

impl LockTicket for CallUnderLocks {
    fn holder(&self) -> client::Result<ClientId> {
        let lost =
            || Refusal::new(Code::ClientEnded, "a lock is lost: close its file, and lock it again").into();
        self.locks.table.holder().filter(|_| !self.tenures.iter().any(Tenure::is_lost)).ok_or_else(lost)
    }

    fn suspension(&self) -> Option<Suspension> {
        self.locks.suspension()
    }

    fn on_refused(&self, holder: ClientId) {
        self.locks.table.on_holder_refused(holder);
    }
}

impl Locks {
    /// The ticket of a call that arrives now. The call relies on the locks of `file`, and on all locks of the
    /// process of `thread`. Check its handle afterwards, so that no loss falls between the two.
    pub fn ticket(self: &Arc<Self>, file: Option<FileId>, thread: Option<CallingProcess>) -> Ticket {
        let tenures = self.table.tenures_relied_on(file, thread)?;
        Some(Arc::new(CallUnderLocks { locks: self.clone(), tenures }))
    }
}
