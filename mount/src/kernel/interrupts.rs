//! Ends the wait for a lock when the kernel says that the program has got a signal.

use crate::kernel::errno::{Errno, Outcome};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// A semaphore without permits, which is closed when the program gets a signal.
type Signal = Arc<Semaphore>;

tokio::task_local! {
    static SIGNAL: Signal;
}

/// The interruptible requests in progress, by request id.
#[derive(Default)]
pub struct Interrupts(Mutex<HashMap<u64, Signal>>);

struct WatchGuard {
    interrupts: Arc<Interrupts>,
    request: u64,
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.interrupts.0.lock().remove(&self.request);
    }
}

impl Interrupts {
    /// Wraps the operation for a request, so that it can call `interruptible`. Signals count from now on.
    pub fn watch<F: Future>(
        self: &Arc<Self>,
        request: u64,
        operation: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let signal = Arc::new(Semaphore::new(0));
        self.0.lock().insert(request, signal.clone());
        let watched = WatchGuard { interrupts: self.clone(), request };
        SIGNAL.scope(signal, async move {
            let _watched = watched;
            operation.await
        })
    }

    /// Interrupts a request, because its program has got a signal.
    pub fn interrupt(&self, request: u64) {
        self.0.lock().get(&request).inspect(|signal| signal.close());
    }
}

/// Awaits a future, or returns `EINTR` when the program gets a signal. The kernel restarts the system call if
/// the program wants that. Only the requests of `Interrupts::watch` end in this way.
pub async fn interruptible<T>(what: impl Future<Output = T>) -> Outcome<T> {
    let Ok(signal) = SIGNAL.try_with(Signal::clone) else { return Ok(what.await) };
    tokio::select! {
        biased;
        done = what => Ok(done),
        _ = signal.acquire() => Err(Errno::EINTR),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    #[tokio::test]
    async fn a_signal_ends_only_its_own_request_also_before_that_waits() {
        let interrupts = Arc::<Interrupts>::default();
        let interrupted = interrupts.watch(2, interruptible(pending::<()>()));
        let other = interrupts.watch(4, interruptible(tokio::task::yield_now()));
        interrupts.interrupt(2);
        assert_eq!((interrupted.await, other.await), (Err(Errno::EINTR), Ok(())));
        assert!(interrupts.0.lock().is_empty());
    }
}
