//! Binds a program's call to the locks under which it arrived. A call can wait for longer than its locks
//! last, and must not undo what their next holder has done meanwhile.

use super::Masters;
use crate::Result;
use common::wire::client_master::{Condition, MasterReply, Mutation};
use common::{ClientId, Code};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Instant;

/// What a mount knows of the locks of one call.
pub trait LockTicket: Send + Sync {
    /// The holder of the locks. `None` if they are lost, but the call does not depend on them.
    ///
    /// # Errors
    /// The call depends on locks that are lost.
    fn holder(&self) -> Result<Option<ClientId>>;

    /// The masters say that the holder has lost its locks.
    fn on_refused(&self);
}

tokio::task_local! {
    static TICKET: Option<Arc<dyn LockTicket>>;
}

/// Runs all steps of `call` under a ticket. Tasks that it spawns have none.
pub fn with_ticket<F: Future>(
    ticket: Option<Arc<dyn LockTicket>>,
    call: F,
) -> impl Future<Output = F::Output> {
    TICKET.scope(ticket, call)
}

fn current_ticket() -> Option<Arc<dyn LockTicket>> {
    TICKET.try_with(Clone::clone).ok().flatten()
}

/// Fails if the current call depends on locks that are lost.
pub fn check_ticket() -> Result<()> {
    current_ticket().map_or(Ok(()), |ticket| ticket.holder().map(drop))
}

impl Masters {
    /// Sends a change on the condition that the current call still has its locks, and without the condition if
    /// the call does not depend on them.
    pub(super) fn mutate_under_ticket(
        &self,
        change: Mutation,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<MasterReply>> {
        let Some(ticket) = current_ticket().filter(|_| change.can_undo_later_changes()) else {
            return self.mutate_until(change, deadline);
        };
        Box::pin(async move {
            if let Some(holder) = ticket.holder()? {
                match self.mutate_until(change.clone().only_if(Condition::Holder(holder)), deadline).await {
                    Err(error) if error.code() == Some(Code::ClientEnded) => ticket.on_refused(),
                    // Old masters cannot check the holder. But they answer, so the wait is over, and the mount's
                    // own check below is recent.
                    Err(error) if error.is_unsupported() => {}
                    done => return done,
                }
                ticket.holder()?;
            }
            self.mutate_until(change, deadline).await
        })
    }
}
