//! The rule by which clients and stores end a wait: a server has failed when it makes no progress, never
//! because a request has waited. `docs/design/load.md` says what counts as progress.

use crate::{Mutant, Span, Time};
use std::collections::BTreeMap;

/// A store repeats its notice for a waiting request no sooner than this.
const NOTICE_INTERVAL_MIN: Span = Span::from_ms(100);
const GRACE_MAX: Span = Span::from_ms(10_000);

/// The pause that a wait tolerates beyond its time limit, after it has seen progress for this long. In a long
/// queue, signs of progress are rare: TCP backs off, and so do the notices.
fn grace(waited: Span) -> Span {
    Span(waited.0 / 2).min(GRACE_MAX)
}

/// The time until the next notice for a request that has waited this long. It stays within the grace, and
/// keeps the notices to a crowd from filling the link.
pub fn notice_interval(waited: Span) -> Span {
    Span(grace(waited).0 / 2).max(NOTICE_INTERVAL_MIN)
}

/// The wait for one answer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wait {
    began: Time,
    silent_from: Time,
}

impl Wait {
    pub fn new(began: Time) -> Wait {
        Wait { began, silent_from: began }
    }

    pub fn began(self) -> Time {
        self.began
    }

    /// The wait after a sign of progress. One from before its beginning changes nothing.
    #[must_use]
    pub fn with_progress(self, at: Time) -> Wait {
        self.excused_until(at + grace(at.since(self.began)))
    }

    fn excused_until(self, until: Time) -> Wait {
        if Mutant::WaitEndsByAge.on() {
            return self;
        }
        Wait { silent_from: self.silent_from.max(until), ..self }
    }

    /// The moment from which a time limit counts. It can be in the future.
    pub fn silent_from(self) -> Time {
        self.silent_from
    }
}

/// The unanswered requests of a connection, numbered in the order in which they were sent. A request may still
/// be on its way until the server has mentioned it or a later one. So long, all progress of the connection is
/// its own. After that, it needs notices.
#[derive(Clone, Debug)]
pub struct Pipeline<T> {
    requests: BTreeMap<u64, (Wait, T)>,
    /// The server has received all requests with lower numbers.
    arrived_below: u64,
    moved_at: Time,
    /// The server owes no further notice before this time.
    noticed_until: Time,
}

impl<T> Default for Pipeline<T> {
    fn default() -> Pipeline<T> {
        Pipeline { requests: BTreeMap::new(), arrived_below: 0, moved_at: Time(0), noticed_until: Time(0) }
    }
}

impl<T> Pipeline<T> {
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub fn on_sent(&mut self, now: Time, request: u64, waiter: T) {
        self.requests.insert(request, (Wait::new(now), waiter));
    }

    /// Bytes have arrived, or the other host has acknowledged a part of a backlog.
    pub fn on_moved(&mut self, at: Time) {
        self.moved_at = self.moved_at.max(at);
    }

    /// The server says that this request waits in a queue that moves.
    pub fn on_notice(&mut self, now: Time, request: u64) {
        let Some((wait, _)) = self.requests.get_mut(&request) else { return };
        *wait = wait.with_progress(now);
        self.noticed_until = self.noticed_until.max(wait.silent_from);
        self.on_arrived(now, request);
    }

    pub fn on_answer(&mut self, now: Time, request: u64) -> Option<T> {
        let (_, waiter) = self.requests.remove(&request)?;
        self.on_arrived(now, request);
        if self.requests.is_empty() {
            self.noticed_until = Time(0);
        }
        Some(waiter)
    }

    fn on_arrived(&mut self, now: Time, request: u64) {
        self.on_moved(now);
        if request >= self.arrived_below {
            for (_, (wait, _)) in self.requests.range_mut(self.arrived_below..request) {
                *wait = wait.with_progress(now);
            }
            self.arrived_below = request + 1;
        }
    }

    /// The moment from which the connection counts as silent.
    pub fn silent_from(&self) -> Time {
        self.moved_at.max(self.noticed_until)
    }

    /// When a request has failed unless there is further progress: when its connection has been silent for
    /// `quiet`, or the server has passed it over for `passed_over`. `None` if it has its answer.
    pub fn fails_at(&self, request: u64, quiet: Span, passed_over: Span) -> Option<Time> {
        let own = self.requests.get(&request)?.0;
        let shared = own.with_progress(self.moved_at).excused_until(self.noticed_until);
        let by_silence = shared.silent_from + quiet;
        let has_arrived = request < self.arrived_below;
        Some(if has_arrived { by_silence.min(own.silent_from + passed_over) } else { by_silence })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Span = Span::from_ms(700);

    fn at(ms: u64) -> Time {
        Time(0) + Span::from_ms(ms)
    }

    fn pipeline() -> Pipeline<()> {
        let mut pipeline = Pipeline::default();
        (1..=100).for_each(|request| pipeline.on_sent(at(0), request, ()));
        pipeline
    }

    #[test]
    fn a_request_waits_while_earlier_ones_are_answered_but_not_while_later_ones_are() {
        let mut pipeline = pipeline();
        assert_eq!(pipeline.fails_at(100, LIMIT, LIMIT), Some(at(700)));
        for request in 2..100 {
            assert!(pipeline.fails_at(100, LIMIT, LIMIT) > Some(at(300 * request)));
            pipeline.on_answer(at(300 * request), request);
        }
        assert_eq!(pipeline.fails_at(1, LIMIT, LIMIT), Some(at(600 + 300 + 700)));
        assert_eq!(pipeline.fails_at(2, LIMIT, LIMIT), None);
    }

    #[test]
    fn notices_keep_a_request_waiting_and_those_that_are_sent_behind_it() {
        let mut pipeline = pipeline();
        let mut now = at(200);
        for later in 101..400 {
            pipeline.on_notice(now, 1);
            pipeline.on_sent(now, later, ());
            now = now + notice_interval(now.since(at(0)));
            assert!([1, later].iter().all(|request| pipeline.fails_at(*request, LIMIT, LIMIT) > Some(now)));
        }
        assert!(now > at(1_000_000), "notices become rare");
        assert!(pipeline.fails_at(1, LIMIT, LIMIT) < Some(now + GRACE_MAX));
    }
}
