//! How a client reacts to a refusal, and how long it repeats a request without an answer.

use common::limits::{CHANGE_RETRY_MS, CLIENT_RETRY_MS};
use common::round_trip::RoundTrip;
use common::{Code, Mutant, Span, Time};
use std::time::Duration;

/// On a local network, an attempt at one store that takes longer has had progress. It covers connecting, too.
const ATTEMPT_SILENCE_MAX: Duration = Duration::from_secs(2);

/// How much of an attempt at one store counts against the deadline of its call. That grows with the distance,
/// but not with the queue of a full link, where one attempt could otherwise use up the whole deadline.
pub fn counted_attempt_time(round_trip: RoundTrip) -> Duration {
    round_trip.behind(Duration::ZERO).for_transfer(ATTEMPT_SILENCE_MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAction {
    /// Ask the masters for the chunk's configuration, then try again.
    RefreshConfig,
    /// Wait a moment, then try again at the same store.
    Wait,
    /// Send the data again, to the primary alone.
    PushAgain,
    TryOtherReplica,
    /// Return the refusal to the caller: the request was not carried out, and a retry would not help.
    GiveUp,
}

/// Limits the retries of a request that must take effect only once. Servers detect duplicates for a limited
/// time; a later retry would be applied again, even under a new id. All times come from a clock that keeps
/// running while the client's machine is suspended.
#[derive(Clone, Copy, Debug)]
pub struct Attempts {
    dedup_window: Span,
    first_sent: Option<Time>,
}

impl Attempts {
    pub fn of_write() -> Attempts {
        Attempts::with_dedup_window(Span::from_ms(CLIENT_RETRY_MS))
    }

    pub fn of_change() -> Attempts {
        Attempts::with_dedup_window(Span::from_ms(CHANGE_RETRY_MS))
    }

    /// No limit, for a read-only request.
    pub fn of_query() -> Attempts {
        Attempts::with_dedup_window(Span(u64::MAX))
    }

    /// The retry limit for a request whose duplicates servers detect for this long.
    pub fn with_dedup_window(dedup_window: Span) -> Attempts {
        Attempts { dedup_window, first_sent: None }
    }

    /// Begins an attempt now. Returns whether it may be sent.
    pub fn begin(&mut self, now: Time) -> bool {
        self.first_sent.get_or_insert(now);
        !self.have_expired(now)
    }

    pub fn have_begun(&self) -> bool {
        self.first_sent.is_some()
    }

    /// Whether a retry is unsafe, because the servers may no longer detect it as a duplicate.
    pub fn have_expired(&self, now: Time) -> bool {
        let is_old = self.first_sent.is_some_and(|since| now.since(since) >= self.dedup_window);
        is_old && !Mutant::ChangeRepeated.on()
    }
}

pub fn retry_action(code: Code) -> RetryAction {
    match code {
        Code::StaleEpoch | Code::UnknownEpoch | Code::NotPrimary | Code::NotInSession => {
            RetryAction::RefreshConfig
        }
        Code::Reconfiguring | Code::Shutdown | Code::DiskFailed | Code::NoServers => {
            RetryAction::RefreshConfig
        }
        // The masters add a new capability to each configuration.
        Code::Frozen | Code::Unavailable | Code::NotLeader | Code::NoCapability => RetryAction::RefreshConfig,
        Code::Busy | Code::Gap => RetryAction::Wait,
        Code::PieceMissing | Code::ChainBroken => RetryAction::PushAgain,
        Code::Corrupt | Code::BadChecksum => RetryAction::TryOtherReplica,
        _ => RetryAction::GiveUp,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_sent_again_for_as_long_as_servers_recognise_it() {
        let first = Time(7_000_000_000);
        for (attempts, ms) in
            [(Attempts::of_write(), CLIENT_RETRY_MS), (Attempts::of_change(), CHANGE_RETRY_MS)]
        {
            assert!(!attempts.have_begun() && !attempts.have_expired(Time::NEVER), "no server has it");
            let mut attempts = attempts;
            assert!(attempts.begin(first) && attempts.have_begun());
            let mut after = |ms| attempts.begin(first + Span::from_ms(ms));
            assert!(after(0) && after(ms - 1) && !after(ms) && !after(ms * 99));
        }
    }
}
