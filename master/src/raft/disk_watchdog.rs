//! Measures for how long the log's disk has completed nothing. The threads that wait for the disk cannot
//! report that themselves. A leader whose own write is late needs all its followers
//! (`deferred_followers.rs`), and an administrator should check the disk.

use common::limits::DISK_HUNG_MS;
use common::metrics::SharedHistogram;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const STALL_THRESHOLD: Duration = Duration::from_millis(DISK_HUNG_MS);

/// Times the disk operations of the Raft log.
#[derive(Debug)]
pub struct DiskWatchdog {
    opened: Instant,
    /// Start of the current operation according to `now`, which is never 0; 0 if idle.
    write_began_ms: AtomicU64,
    /// How long the complete operations took.
    pub write_times: SharedHistogram,
    pub entries_per_write: SharedHistogram,
}

impl Default for DiskWatchdog {
    fn default() -> DiskWatchdog {
        DiskWatchdog {
            opened: Instant::now(),
            write_began_ms: AtomicU64::new(0),
            write_times: SharedHistogram::default(),
            entries_per_write: SharedHistogram::default(),
        }
    }
}

impl DiskWatchdog {
    /// Starts a thread that logs when the disk of `dir` hangs. The thread ends when the watchdog is dropped.
    pub fn watch(dir: &Path) -> std::io::Result<Arc<DiskWatchdog>> {
        let watchdog = Arc::new(DiskWatchdog::default());
        let watched = Arc::downgrade(&watchdog);
        let dir = dir.to_owned();
        std::thread::Builder::new().name("raft-disk".into()).spawn(move || log_stalls(&watched, &dir))?;
        Ok(watchdog)
    }

    fn now_ms(&self) -> u64 {
        self.opened.elapsed().as_millis() as u64 + 1
    }

    /// Runs an operation that waits for the disk.
    pub fn measure<T>(&self, write: impl FnOnce() -> T) -> T {
        self.write_began_ms.store(self.now_ms(), Ordering::Relaxed);
        let began = Instant::now();
        let done = write();
        self.write_began_ms.store(0, Ordering::Relaxed);
        self.write_times.add_time(began.elapsed().as_micros() as u64);
        done
    }

    /// How long the operation in progress has taken; zero if there is none. Exact to a millisecond.
    pub fn stalled_for(&self) -> Duration {
        match self.write_began_ms.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            began => Duration::from_millis(self.now_ms().saturating_sub(began)),
        }
    }
}

fn log_stalls(watched: &Weak<DiskWatchdog>, dir: &Path) {
    let mut has_warned = false;
    loop {
        std::thread::sleep(Duration::from_millis(DISK_HUNG_MS / 2));
        let Some(watchdog) = watched.upgrade() else { return };
        match watchdog.stalled_for() {
            since if since >= STALL_THRESHOLD && !has_warned => {
                tracing::warn!(?since, ?dir, "the disk of the Raft log completes no writes; check it");
                has_warned = true;
            }
            since if since < STALL_THRESHOLD && has_warned => {
                tracing::info!(?dir, "the disk of the Raft log completes writes again");
                has_warned = false;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_operation_in_progress_is_measured() {
        let watchdog = DiskWatchdog::default();
        let pause = Duration::from_millis(20);
        std::thread::sleep(pause);
        assert_eq!(watchdog.stalled_for(), Duration::ZERO, "no operation is in progress");
        watchdog.measure(|| {
            let began = watchdog.stalled_for();
            std::thread::sleep(pause);
            assert!(watchdog.stalled_for() >= began + pause - Duration::from_millis(1));
        });
        assert_eq!(watchdog.stalled_for(), Duration::ZERO);
    }
}
