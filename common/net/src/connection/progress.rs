//! Timeouts that are extended while data keeps arriving. On a slow or busy link a large answer takes long,
//! although all servers are healthy. If nothing arrives at all, a server hangs or the network is down.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The time of the last progress. Clones share it.
#[derive(Clone, Debug)]
pub struct Progress(Arc<LastProgress>);

#[derive(Debug)]
struct LastProgress {
    origin: Instant,
    /// Microseconds from `began` to the last progress.
    offset_us: AtomicU64,
}

/// An idle timeout and a total timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patience {
    /// Maximum time without any progress.
    pub quiet: Duration,
    /// Maximum total time.
    pub most: Duration,
}

impl Default for Progress {
    fn default() -> Self {
        Progress(Arc::new(LastProgress { origin: Instant::now(), offset_us: AtomicU64::new(0) }))
    }
}

impl Progress {
    pub fn record(&self) {
        self.0.offset_us.fetch_max(self.0.origin.elapsed().as_micros() as u64, Ordering::Relaxed);
    }

    /// Time since the last progress.
    pub fn quiet(&self) -> Duration {
        self.0
            .origin
            .elapsed()
            .saturating_sub(Duration::from_micros(self.0.offset_us.load(Ordering::Relaxed)))
    }

    /// Waits for a future. Returns `None` if either timeout of `patience` expires first.
    pub async fn wait<T>(&self, patience: Patience, what: impl Future<Output = T>) -> Option<T> {
        wait_while_moving(|| patience, || self.quiet(), what).await
    }
}

/// Like `Progress::wait`, with timeouts that may grow meanwhile. `quiet` is the time since the last progress.
pub(crate) async fn wait_while_moving<T>(
    patience: impl Fn() -> Patience,
    quiet: impl Fn() -> Duration,
    what: impl Future<Output = T>,
) -> Option<T> {
    let began = Instant::now();
    let mut what = std::pin::pin!(what);
    let mut wait = patience().quiet;
    loop {
        if let Ok(done) = tokio::time::timeout(wait, &mut what).await {
            return Some(done);
        }
        // Idle time from before this call does not count.
        let waited = began.elapsed();
        let patience = patience();
        let quiet_left = patience.quiet.saturating_sub(quiet().min(waited));
        wait = quiet_left.min(patience.most.saturating_sub(waited));
        if wait.is_zero() {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUIET: Duration = Duration::from_millis(500);

    /// Waits in vain. If `moves`, there is progress whenever the task runs, however late that is.
    async fn waited(progress: &Progress, most: Duration, moves: bool) -> Duration {
        let never = std::future::poll_fn(|_| {
            if moves {
                progress.record();
            }
            std::task::Poll::<()>::Pending
        });
        let began = Instant::now();
        assert!(progress.wait(Patience { quiet: QUIET, most }, never).await.is_none());
        began.elapsed()
    }

    #[tokio::test]
    async fn waiting_ends_soon_without_progress_and_late_with_it() {
        let progress = Progress::default();
        // A silence before the wait must not end it at once.
        tokio::time::sleep(QUIET * 2).await;
        let quiet = waited(&progress, QUIET * 60, false).await;
        assert!(quiet >= QUIET && quiet < QUIET * 60, "{quiet:?}");
        let moving = waited(&progress, QUIET * 3, true).await;
        assert!(moving >= QUIET * 3, "{moving:?}");
    }
}
