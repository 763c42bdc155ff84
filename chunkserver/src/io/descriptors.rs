//! Divides the limit on open files, so that connections never use up the descriptors that the store's files
//! need. A store could not tell a write whose file cannot be opened from a broken disk.

use common::limits::{CONNS_MAX, LOCAL_CONNS_MAX};
use common_net::files;
use std::time::{Duration, Instant};

/// A segment is open twice: for direct writes, and for reads through the page cache.
const FDS_PER_SEGMENT: u64 = 2;
/// What a store needs besides segments and connections: its log, checkpoints, lock, listeners and runtime.
const FDS_PER_STORE: u64 = 24;
/// What the runtime and the ring of a lane need.
const FDS_PER_LANE: u64 = 6;
/// Failed calls are repeated several times a second, so a shortage is over after this time without a failure.
/// A success may never come: nobody connects to a store that is out of service.
const SHORTAGE_OVER_AFTER: Duration = Duration::from_secs(1);
/// How often a shortage is logged.
const SHORTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Whether an error means that no more files can be open.
pub fn is_fd_exhaustion(error: &std::io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// The times of the first and the last of consecutive failures.
#[derive(Clone, Copy, Debug)]
struct FailureSeries {
    first: Instant,
    last: Instant,
}

/// Tracks the calls of one kind that fail for lack of descriptors.
#[derive(Debug, Default)]
pub struct FdShortage {
    failures: Option<FailureSeries>,
    logged_at: Option<Instant>,
}

impl FdShortage {
    /// Records a failed call. Returns whether to log it.
    pub fn on_failure(&mut self, now: Instant) -> bool {
        let first = self.series(now).map_or(now, |series| series.first);
        self.failures = Some(FailureSeries { first, last: now });

        let is_due = self.logged_at.is_none_or(|at| now.duration_since(at) >= SHORTAGE_LOG_INTERVAL);
        if is_due {
            self.logged_at = Some(now);
        }
        is_due
    }

    pub fn on_success(&mut self) {
        self.failures = None;
    }

    /// For how long calls have failed, if they still do.
    pub fn duration(&self, now: Instant) -> Option<Duration> {
        self.series(now).map(|series| series.last.duration_since(series.first))
    }

    fn series(&self, now: Instant) -> Option<FailureSeries> {
        self.failures.filter(|series| now.duration_since(series.last) < SHORTAGE_OVER_AFTER)
    }
}

/// Limits on open files and connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FdLimits {
    /// Connections to each data port.
    pub conns: usize,
    /// Connections of clients on this host to each store's socket for direct reads.
    pub local_conns: usize,
    /// Extent segments that each store keeps open.
    pub segments: u32,
}

impl FdLimits {
    /// The limits that the system allows for this many stores.
    pub fn for_stores(stores: usize) -> FdLimits {
        FdLimits::divide(files::open_max(), stores.max(1) as u64)
    }

    /// The extent segments that a store with this many lanes keeps open.
    pub fn segments_beside(self, lanes: usize) -> u32 {
        self.segments.saturating_sub((lanes as u64 * FDS_PER_LANE / FDS_PER_SEGMENT) as u32).max(2)
    }

    /// Half of the descriptors are for the stores' files, a quarter for connections, and an eighth for direct
    /// reads. The rest is for connections to masters and other stores.
    fn divide(limit: u64, stores: u64) -> FdLimits {
        let for_segments = (limit / 2 / stores).saturating_sub(FDS_PER_STORE);
        FdLimits {
            conns: files::conns_max(CONNS_MAX, limit, stores),
            local_conns: files::conns_max(LOCAL_CONNS_MAX, limit, 2 * stores),
            segments: (for_segments / FDS_PER_SEGMENT).clamp(2, u32::MAX.into()) as u32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_is_logged_once_a_minute_and_ends_with_its_failures() {
        let began = Instant::now();
        let at = |ms: u64| began + Duration::from_millis(ms);
        let mut shortage = FdShortage::default();
        let logged: Vec<u64> = (0..=130_000).step_by(50).filter(|ms| shortage.on_failure(at(*ms))).collect();
        assert_eq!(logged, [0, 60_000, 120_000]);
        assert_eq!(shortage.duration(at(130_999)), Some(Duration::from_secs(130)));
        assert_eq!(shortage.duration(at(131_000)), None);
    }

    #[test]
    fn all_files_together_stay_within_the_limit() {
        for (limit, stores) in [(1024, 1), (1024, 6), (20_000, 2), (1 << 20, 36), (u64::MAX, 1)] {
            let files = FdLimits::divide(limit, stores);
            let each =
                files.conns as u64 + files.local_conns as u64 + FDS_PER_SEGMENT * u64::from(files.segments);
            assert!(
                (each + FDS_PER_STORE) * stores <= limit / 8 * 7 + 7,
                "{files:?} of {limit} for {stores}"
            );
        }
        assert_eq!(
            FdLimits::divide(1 << 20, 1),
            FdLimits { conns: CONNS_MAX, local_conns: LOCAL_CONNS_MAX, segments: (1 << 18) - 12 }
        );
    }
}
