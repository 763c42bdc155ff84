//! Binds a program's call to the locks under which it arrived. A call can wait for longer than its locks
//! last, and must not undo what their next holder has done meanwhile.

use super::Masters;
use crate::Result;
use common::ClientId;
use common::wire::client_master::{Condition, MasterReply, Mutation};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Instant;

/// What a mount knows of the locks of one call.
pub trait LockTicket: Send + Sync {
    /// The holder of the locks.
    ///
    /// # Errors
    /// The locks are lost.
    fn holder(&self) -> Result<ClientId>;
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
    /// Sends a change on the condition that the current call still has its locks.
    pub(super) fn mutate_under_ticket(
        &self,
        change: Mutation,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<MasterReply>> {
        let Some(ticket) = current_ticket().filter(|_| change.can_undo_later_changes()) else {
            return self.mutate_until(change, deadline);
        };
        Box::pin(async move {
            let bound = change.clone().only_if(Condition::Holder(ticket.holder()?));
            match self.mutate_until(bound, deadline).await {
                // Old masters cannot check the holder. But they answer, so the wait is over, and the mount's own
                // check is recent.
                Err(error) if error.is_unsupported() => {
                    ticket.holder()?;
                    self.mutate_until(change, deadline).await
                }
                done => done,
            }
        })
    }
}
