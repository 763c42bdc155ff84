//! Logs the failures of listeners, and knows how long they have lacked descriptors or memory. All listeners
//! of a process share these resources, and therefore one record.

use std::io::{self, ErrorKind};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Pause after a failure, so that a listener does not use a whole core.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A shortage ends after this time without a failure. One success does not end it, because each connection
/// that closes makes room for another one.
const RECOVERED_AFTER: Duration = Duration::from_secs(1);

static FAILURES: Mutex<Failures> = Mutex::new(Failures { shortage: None, warned: None });

/// Records that a listener could not accept a connection, and waits until it should try again.
pub async fn pause_after(error: io::Error) {
    record(&error);
    tokio::time::sleep(RETRY_DELAY).await;
}

/// How long listeners have been failing for lack of descriptors or memory; `None` if they work.
pub fn short_for() -> Option<Duration> {
    let shortage = FAILURES.lock().expect("never poisoned").shortage_at(Instant::now())?;
    Some(shortage.latest - shortage.first)
}

fn record(error: &io::Error) {
    let is_due = FAILURES.lock().expect("never poisoned").on_failure(error, Instant::now());
    if is_due {
        tracing::warn!(
            %error,
            open_files_max = super::files::open_max(),
            "cannot accept connections; if descriptors are lacking, raise LimitNOFILE or `ulimit -n`"
        );
    } else {
        tracing::debug!(%error, "accept failed");
    }
}

#[derive(Default)]
struct Failures {
    shortage: Option<Shortage>,
    warned: Option<Instant>,
}

/// The first and the latest of a series of failures.
#[derive(Clone, Copy)]
struct Shortage {
    first: Instant,
    latest: Instant,
}

impl Failures {
    /// Records a failure, and returns whether a warning is due.
    fn on_failure(&mut self, error: &io::Error, now: Instant) -> bool {
        if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS | libc::ENOMEM)) {
            let first = self.shortage_at(now).map_or(now, |shortage| shortage.first);
            self.shortage = Some(Shortage { first, latest: now });
        }
        let has_caller_left = matches!(
            error.kind(),
            ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset | ErrorKind::NotConnected
        );
        let is_due = !has_caller_left && self.warned.is_none_or(|at| now - at >= WARNING_INTERVAL);
        if is_due {
            self.warned = Some(now);
        }
        is_due
    }

    fn shortage_at(&self, now: Instant) -> Option<Shortage> {
        self.shortage.filter(|shortage| now - shortage.latest < RECOVERED_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_is_logged_once_a_minute_and_ends_with_its_failures() {
        let mut failures = Failures::default();
        let began = Instant::now();
        assert!(!failures.on_failure(&io::Error::from_raw_os_error(libc::ECONNABORTED), began));
        assert!(failures.shortage_at(began).is_none(), "callers cannot cause a shortage by leaving");

        let error = io::Error::from_raw_os_error(libc::EMFILE);
        let at = |tenths: u64| began + Duration::from_millis(100 * tenths);
        let warned: Vec<u64> = (0..1000).filter(|n| failures.on_failure(&error, at(*n))).collect();
        assert_eq!(warned, [0, 600]);
        assert_eq!(failures.shortage_at(at(1000)).unwrap().first, began);
        assert!(failures.shortage_at(at(1100)).is_none());
        assert!(!failures.on_failure(&error, at(1100)));
        assert_eq!(failures.shortage_at(at(1100)).unwrap().first, at(1100));
    }
}
