//! Measures the processor time of short pieces of work.

use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};

/// Work that seems to take longer may have been interrupted.
const UNINTERRUPTED_MAX: Duration = Duration::from_micros(500);

/// The thread's own clock costs a system call, so this reads it only after a piece that seems long. A process
/// whose share of a core is used up stands still for many milliseconds, and no client should pay for that.
pub struct WorkTimer {
    thread_time: Duration,
}

pub(super) fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl WorkTimer {
    pub fn start() -> WorkTimer {
        WorkTimer { thread_time: thread_time() }
    }

    /// The time of this thread's work from `began` until now.
    pub fn work_since(&mut self, began: Instant) -> Duration {
        self.without_pauses(began.elapsed())
    }

    pub(super) fn without_pauses(&mut self, elapsed: Duration) -> Duration {
        if elapsed <= UNINTERRUPTED_MAX {
            return elapsed;
        }
        let before = std::mem::replace(&mut self.thread_time, thread_time());
        elapsed.min(self.thread_time.saturating_sub(before))
    }
}
