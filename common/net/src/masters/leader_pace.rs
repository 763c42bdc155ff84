//! Decides how long a caller waits for a leader that may only be busy.
//!
//! A client that gives up on the leader makes a TLS handshake with each other master, and at last a new one
//! with the leader. Under overload all clients would do so at once, and lose their places in its queue. So the
//! leader sends notices to those who wait, and no time limit counts while it does.

use crate::{Conn, Patience};
use common::limits::{CHANGE_RETRY_MS, CLIENT_ANSWERS_MS, ELECTION_MS_MAX, ELECTION_MS_MIN};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Followers begin an election after this much silence, so an earlier search finds no successor. A leader
/// that dies closes its connections instead, and one that hands over says so.
pub(super) const SUCCESSOR_AFTER: Duration = Duration::from_millis(ELECTION_MS_MAX + ELECTION_MS_MIN);
/// Notices move a deadline by this much at most, since the masters must still know a change that is repeated.
const EXTENSION_MAX: Duration = Duration::from_millis((CLIENT_ANSWERS_MS - CHANGE_RETRY_MS) / 2);

/// The timeouts for a client's request to a leader whose last message arrived `heard_ago`.
pub(super) fn patience(usual: Patience, heard_ago: Duration) -> Patience {
    Patience { quiet: usual.quiet.max(SUCCESSOR_AFTER.saturating_sub(heard_ago)).min(usual.most), ..usual }
}

/// The deadline of a request. Its time begins again with each notice.
pub(super) struct Deadline {
    began: Instant,
    first: Instant,
    queued_until: Mutex<Option<Instant>>,
}

impl Deadline {
    pub fn new(began: Instant, first: Instant) -> Deadline {
        Deadline { began, first, queued_until: Mutex::default() }
    }

    pub fn age(&self) -> Duration {
        self.began.elapsed()
    }

    pub fn get(&self) -> Instant {
        let queued_until = *self.queued_until.lock().expect("never poisoned");
        let queued = queued_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(self.began));
        self.first + queued.min(EXTENSION_MAX)
    }

    /// Looks for a notice on the connection of an attempt, and returns until when that goes on in any case.
    pub fn watch(&self, conn: &Conn) -> Option<Instant> {
        let until = conn.queued_until()?;
        *self.queued_until.lock().expect("never poisoned") = Some(until);
        Some(until.min(self.get()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Wait;

    #[test]
    fn a_leader_gets_more_time_only_if_it_has_just_been_heard() {
        let limits_ms = |heard_ms: u64| {
            let patience = patience(Wait::Short.patience(), Duration::from_millis(heard_ms));
            (patience.quiet.as_millis(), patience.most.as_millis())
        };
        assert_eq!(limits_ms(50), (700, 1200));
        assert_eq!(limits_ms(5000), (300, 1200), "it may have a successor already");
        assert_eq!(patience(Wait::Change.patience(), Duration::ZERO), Wait::Change.patience());
    }
}
