//! Exponential backoff between the attempts of a request, bounded by its deadline.

use crate::Error;
use std::time::{Duration, Instant};

pub(crate) const FIRST_PAUSE: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

pub(crate) struct Backoff {
    began: Instant,
    deadline: Instant,
    pause: Duration,
}

impl Backoff {
    pub fn until(deadline: Instant) -> Backoff {
        Backoff { began: Instant::now(), deadline, pause: FIRST_PAUSE }
    }

    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Moves the deadline after an attempt that silence would have ended within `silence_max`. The rest of its
    /// time was a wait with progress, which does not count.
    pub fn on_attempt(&mut self, began: Instant, silence_max: Duration) {
        self.deadline += began.elapsed().saturating_sub(silence_max);
    }

    /// Whether no time would be left for an attempt after the next pause.
    pub fn is_over(&self) -> bool {
        Instant::now() + self.pause >= self.deadline
    }

    pub async fn pause(&mut self) {
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
    }

    /// The error for a request that is given up without an answer. `last` is the result of its last attempt.
    pub fn timeout_error(&self, action: String, last: String) -> Error {
        Error::Unknown { action, ms: self.elapsed_ms(), last }
    }

    pub fn elapsed_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }
}
