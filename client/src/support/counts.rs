//! Counts what a client does because a server is slow or does not answer.

use std::sync::atomic::{AtomicU64, Ordering};

/// Requests to stores that were made more than once, since the client was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepeatedRequests {
    /// Reads and writes that were repeated after a failure.
    pub retries: u64,
    /// Reads that were sent to another replica because the first one was slow.
    pub hedged_reads: u64,
}

/// The counters behind it.
#[derive(Default)]
pub(crate) struct Counts {
    retries: AtomicU64,
    hedged_reads: AtomicU64,
}

impl Counts {
    pub fn on_retry(&self) {
        self.retries.fetch_add(1, Ordering::Relaxed);
    }

    pub fn on_hedged_read(&self) {
        self.hedged_reads.fetch_add(1, Ordering::Relaxed);
    }

    pub fn repeated_requests(&self) -> RepeatedRequests {
        let Counts { retries, hedged_reads } = self;
        RepeatedRequests {
            retries: retries.load(Ordering::Relaxed),
            hedged_reads: hedged_reads.load(Ordering::Relaxed),
        }
    }
}
