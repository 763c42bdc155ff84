//! Binds a program's call to its life, and to the locks under which it arrived. A call can wait for longer than
//! either lasts, and must not undo what others have done meanwhile.

use super::Masters;
use crate::{Error, Result};
use common::wire::client_master::{Condition, MasterReply, Mutation};
use common::{ClientId, Code, Refusal};
use futures::future::{BoxFuture, OptionFuture};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tokio::sync::Notify;

/// Ends when a mount has learned whether it still has its locks. It fails if the masters do not tell in time.
pub type Suspension = BoxFuture<'static, Result<()>>;

/// What a mount knows of the locks of one call.
pub trait LockTicket: Send + Sync {
    /// The holder of the locks.
    ///
    /// # Errors
    /// The locks are lost.
    fn holder(&self) -> Result<ClientId>;

    /// What the call has to wait for, if the lease of the locks has run out.
    fn suspension(&self) -> Option<Suspension> {
        None
    }

    /// Tells the mount that the masters have refused this holder.
    fn on_refused(&self, _holder: ClientId) {}
}

/// Tells a call that its program was killed.
#[derive(Default)]
pub struct KillNotice {
    is_given: AtomicBool,
    given: Notify,
}

impl KillNotice {
    /// Says that the program waits no more.
    pub fn give(&self) {
        self.is_given.store(true, Ordering::Release);
        self.given.notify_waiters();
    }

    /// Whether the program was killed.
    pub fn is_given(&self) -> bool {
        self.is_given.load(Ordering::Acquire)
    }

    /// Returns when the program is killed.
    pub async fn given(&self) {
        let given = self.given.notified();
        if !self.is_given() {
            given.await;
        }
    }
}

/// What stops the changes of a call.
#[derive(Clone, Default)]
pub struct CallTicket {
    /// `None` if the call relies on no lock.
    pub locks: Option<Arc<dyn LockTicket>>,
    /// `None` if the call goes on without its program.
    pub kill: Option<Arc<KillNotice>>,
}

tokio::task_local! {
    static TICKET: CallTicket;
}

impl CallTicket {
    /// Runs all steps of `call` under this ticket. Tasks that it spawns have none.
    pub fn scope<F: Future>(self, call: F) -> impl Future<Output = F::Output> {
        TICKET.scope(self, call)
    }

    fn current() -> CallTicket {
        TICKET.try_with(Clone::clone).unwrap_or_default()
    }
}

/// Runs a call that only the loss of these locks stops. With `None`, that is work which belongs to no program.
pub fn with_ticket<F: Future>(
    locks: Option<Arc<dyn LockTicket>>,
    call: F,
) -> impl Future<Output = F::Output> {
    CallTicket { locks, kill: None }.scope(call)
}

/// Fails if the current call must begin no further change, and waits while that is unknown. A change that
/// follows without another wait is past the point of no return.
pub async fn check_ticket() -> Result<()> {
    let CallTicket { locks, kill } = CallTicket::current();
    match locks {
        Some(locks) => confirmed_holder(&*locks, kill.as_deref()).await.map(drop),
        None => check_alive(kill.as_deref()),
    }
}

fn check_alive(kill: Option<&KillNotice>) -> Result<()> {
    if kill.is_some_and(KillNotice::is_given) { Err(killed()) } else { Ok(()) }
}

async fn confirmed_holder(locks: &dyn LockTicket, kill: Option<&KillNotice>) -> Result<ClientId> {
    loop {
        check_alive(kill)?;
        let suspension = locks.suspension();
        // The holder comes second, so that it shows a loss which has just ended the suspension.
        let holder = locks.holder()?;
        let Some(suspension) = suspension else { return Ok(holder) };
        Box::pin(async {
            tokio::select! {
                Some(()) = OptionFuture::from(kill.map(KillNotice::given)) => Ok(()),
                ended = suspension => ended,
            }
        })
        .await?;
    }
}

pub(super) fn killed() -> Error {
    Refusal::new(Code::ClientEnded, "the program was killed").into()
}

fn adds_name(change: &Mutation) -> bool {
    use Mutation::*;
    matches!(change, Mkdir { .. } | Create { .. } | Symlink { .. } | Link { .. } | MakeSpecial { .. })
}

/// What is sent, under the same request id, in place of a killed program's change that may have arrived. The
/// masters answer each id once, so they either repeat the outcome, or refuse both. A new name harms nobody,
/// and is just sent again.
pub(super) fn withdrawal_of(change: &Mutation) -> Mutation {
    if !change.can_undo_later_changes() {
        return change.clone();
    }
    let nobody = ClientId(rand::random());
    change.unconditional().clone().only_if(Condition::Holder(nobody))
}

impl Masters {
    /// Sends a change on the condition that the current call still has its program and its locks.
    pub(super) fn mutate_under_ticket(
        &self,
        change: Mutation,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<MasterReply>> {
        let CallTicket { locks, kill } = CallTicket::current();
        let can_undo = change.can_undo_later_changes();
        let kill = kill.filter(|_| can_undo || adds_name(&change));
        let Some(locks) = locks.filter(|_| can_undo) else {
            return self.mutate_unless(kill, change, deadline);
        };
        Box::pin(async move {
            let mut refused = None;
            loop {
                let holder = confirmed_holder(&*locks, kill.as_deref()).await?;
                let bound = change.clone().only_if(Condition::Holder(holder));
                match self.mutate_unless(kill.clone(), bound, deadline).await {
                    // Old masters cannot check the holder. But they answer, so the wait is over, and the mount's
                    // own check is recent.
                    Err(error) if error.is_unsupported() => {
                        confirmed_holder(&*locks, kill.as_deref()).await?;
                        return self.mutate_unless(kill, change, deadline).await;
                    }
                    // The change has had no effect, and the mount may get its locks back under another id.
                    Err(error) if error.code() == Some(Code::ClientEnded) && refused != Some(holder) => {
                        check_alive(kill.as_deref())?;
                        locks.on_refused(holder);
                        refused = Some(holder);
                    }
                    done => return done,
                }
            }
        })
    }
}
