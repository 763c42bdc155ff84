//! Decides how long a client waits for a leader that may only be busy.
//!
//! A client that gives up on the leader makes a TLS handshake with each other master, and at last a new one
//! with the leader. Under overload all clients do so at once, which adds to the overload. Resumed sessions
//! would not help much: most of these connections are a client's first to that master.

use super::CALL_TIMEOUT;
use crate::Patience;
use common::limits::{ELECTION_MS_MAX, ELECTION_MS_MIN};
use std::time::{Duration, Instant};

/// Followers begin an election after this much silence, so an earlier search finds no successor. A leader
/// that dies closes its connections instead, and one that hands over says so.
pub(super) const SUCCESSOR_AFTER: Duration = Duration::from_millis(ELECTION_MS_MAX + ELECTION_MS_MIN);
/// How long the leader counts as busy after a late answer.
const BUSY_FOR: Duration = Duration::from_secs(3);
/// A busy leader gets this many times as long.
const BUSY_FACTOR: u32 = 2;

#[derive(Default)]
pub(super) struct LeaderPace {
    busy_until: Option<Instant>,
}

impl LeaderPace {
    /// Records that a master has answered late, and still leads.
    pub fn on_late_answer(&mut self, now: Instant) {
        self.busy_until = Some(now + BUSY_FOR);
    }

    /// The timeouts for a request to a leader whose last message arrived `heard_ago`.
    pub fn patience(&self, usual: Patience, heard_ago: Duration, now: Instant) -> Patience {
        let mut silence = SUCCESSOR_AFTER;
        let mut most = usual.most;
        if self.busy_until.is_some_and(|until| now < until) {
            silence *= BUSY_FACTOR;
            most = most.max(CALL_TIMEOUT * BUSY_FACTOR);
        }
        Patience { quiet: usual.quiet.max(silence.saturating_sub(heard_ago)).min(most), most }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Wait;

    #[test]
    fn a_leader_gets_more_time_only_if_it_has_just_been_heard_or_is_busy() {
        let limits_ms = |pace: &LeaderPace, heard_ms: u64, now: Instant| {
            let patience = pace.patience(Wait::Short.patience(), Duration::from_millis(heard_ms), now);
            (patience.quiet.as_millis(), patience.most.as_millis())
        };
        let mut pace = LeaderPace::default();
        let now = Instant::now();
        assert_eq!(limits_ms(&pace, 50, now), (700, 1200));
        assert_eq!(limits_ms(&pace, 5000, now), (300, 1200), "it may have a successor already");
        pace.on_late_answer(now);
        assert_eq!(limits_ms(&pace, 0, now), (1500, 2400));
        assert_eq!(limits_ms(&pace, 0, now + BUSY_FOR), (750, 1200));
        assert_eq!(pace.patience(Wait::Change.patience(), Duration::ZERO, now), Wait::Change.patience());
    }
}
