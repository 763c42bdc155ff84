//! An adaptive request timeout, which grows with the measured latency. Retrying requests that are merely slow
//! would add load to a congested link. (Jacobson, "Congestion avoidance and control", SIGCOMM 1988; RFC
//! 6298.)

const DOUBLINGS_MAX: u32 = 3;

/// The timeout for one kind of request, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Timeout {
    min_ms: u64,
    /// Moving averages of the latency and of its deviation. Both are 0 before the first answer.
    smoothed_ms: u64,
    deviation_ms: u64,
    /// How often the timeout is doubled, because requests got no answer in time.
    doublings: u32,
}

impl Timeout {
    pub fn new(min_ms: u64) -> Timeout {
        Timeout { min_ms, smoothed_ms: 0, deviation_ms: 0, doublings: 0 }
    }

    pub fn current_ms(&self) -> u64 {
        let usual = self.smoothed_ms + 4 * self.deviation_ms;
        (usual.max(self.min_ms) << self.doublings).min(self.min_ms << DOUBLINGS_MAX)
    }

    pub fn record_latency(&mut self, ms: u64) {
        self.doublings = 0;
        self.deviation_ms = (3 * self.deviation_ms + self.smoothed_ms.abs_diff(ms)) / 4;
        self.smoothed_ms = (7 * self.smoothed_ms + ms) / 8;
    }

    /// Doubles the timeout after an unanswered request. `then` is the timeout with which that request was
    /// sent, so that concurrent requests cause only one doubling.
    pub fn record_timeout(&mut self, then: Timeout) {
        self.doublings = self.doublings.max((then.doublings + 1).min(DOUBLINGS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows_what_answers_take_and_is_never_short() {
        let mut timeout = Timeout::new(700);
        (0..20).for_each(|_| timeout.record_latency(30));
        assert_eq!(timeout.current_ms(), 700);
        (0..50).for_each(|n| timeout.record_latency(if n % 2 == 0 { 1000 } else { 2000 }));
        assert!((2000..5600).contains(&timeout.current_ms()), "{}", timeout.current_ms());
        (0..50).for_each(|_| timeout.record_latency(30));
        assert_eq!(timeout.current_ms(), 700);
    }

    #[test]
    fn it_doubles_once_for_requests_that_were_in_flight_together() {
        let mut timeout = Timeout::new(700);
        let then = timeout;
        (0..6).for_each(|_| timeout.record_timeout(then));
        assert_eq!(timeout.current_ms(), 1400);
        (0..6).for_each(|_| timeout.record_timeout(timeout));
        assert_eq!(timeout.current_ms(), 5600);
        timeout.record_latency(100);
        assert_eq!(timeout.current_ms(), 700, "an answer ends it");
    }
}
