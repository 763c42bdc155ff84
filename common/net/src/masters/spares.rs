//! Hands connections to masters from one search for the leader to the next, also while they are being made.
//!
//! All callers search at the same time when the leader is busy or has died, and a TLS handshake costs a
//! master as much as dozens of requests. If each search began its own handshakes and abandoned the slow ones,
//! the handshakes alone would keep the masters busy, and so cause the next searches.

use crate::{Conn, NetError};
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// A spare connection is closed after this time, since nobody would notice that its master has gone.
pub(super) const SPARE_TTL: Duration = Duration::from_secs(5);

/// A connection that is being made.
pub(super) type Dial = BoxFuture<'static, Result<Conn, NetError>>;

/// The outcome of a `Dial`, until somebody takes it. It is locked while the dial is in progress.
type Slot = tokio::sync::Mutex<Option<Result<Conn, NetError>>>;

/// At most one connection for each address, which is new or has just answered. One that has only left requests
/// unanswered is closed instead, so that the kernel does not deliver that request much later.
#[derive(Default)]
pub(super) struct Spares {
    /// Each slot belongs to the task that fills it.
    by_addr: Mutex<HashMap<String, Weak<Slot>>>,
}

impl Spares {
    /// Takes the spare connection to an address if it is usable, and otherwise one from `dial`. If this
    /// future is dropped, the dial goes on, and the next call gets its connection.
    pub async fn take(
        &self,
        addr: &str,
        is_usable: impl Fn(&Conn) -> bool,
        dial: impl FnOnce() -> Dial,
    ) -> Result<Conn, NetError> {
        let earlier = self.by_addr.lock().expect("never poisoned").get(addr).and_then(Weak::upgrade);
        if let Some(slot) = earlier
            && let Some(Ok(conn)) = slot.lock().await.take()
            && is_usable(&conn)
        {
            return Ok(conn);
        }
        let outcome = self.fill(addr, dial()).lock().await.take();
        // The slot stays empty only if the runtime is stopping.
        outcome.unwrap_or_else(|| Err(NetError::Closed { addr: addr.into() }))
    }

    /// Keeps the connection to a master that has refused a request because it does not lead, or has no majority.
    pub fn put_back(&self, conn: Conn) {
        let addr = conn.addr().to_owned();
        self.fill(&addr, Box::pin(async { Ok(conn) }));
    }

    /// Makes later searches connect again.
    pub fn forget_all(&self) {
        self.by_addr.lock().expect("never poisoned").clear();
    }

    fn fill(&self, addr: &str, dial: Dial) -> Arc<Slot> {
        let slot = Arc::new(Slot::default());
        let kept = slot.clone();
        let mut outcome = slot.clone().try_lock_owned().expect("it is new");
        crate::task::spawn(async move {
            *outcome = Some(dial.await);
            drop(outcome);
            tokio::time::sleep(SPARE_TTL).await;
            drop(kept);
        });
        let mut by_addr = self.by_addr.lock().expect("never poisoned");
        by_addr.retain(|_, slot| slot.strong_count() > 0);
        by_addr.insert(addr.into(), Arc::downgrade(&slot));
        slot
    }
}
