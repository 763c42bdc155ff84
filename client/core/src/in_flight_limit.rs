//! Adapts the number of a stream's reads or writes in flight: enough to fill a fast path, but fewer when
//! latency rises, since further requests would only queue and delay other traffic. (Brakmo and Peterson, "TCP
//! Vegas", IEEE JSAC 1995.)

#[derive(Clone, Debug)]
pub struct InFlightLimit {
    limit: usize,
    /// The minimum limit, which keeps one link busy.
    min: usize,
    /// The maximum limit while requests are slow, but do not queue behind each other.
    max_if_slow: usize,
    /// A request faster than this is bound by disks, which serve many requests in parallel, and not by a
    /// shared link. The limit may then grow to `max_if_fast`.
    fast_latency_ms: u64,
    max_if_fast: usize,
    /// Latency of the fastest request so far, taken as the latency without queueing.
    latency_min_ms: u64,
}

impl InFlightLimit {
    /// For writes of at most 1 MiB (`WRITE_BYTES_MAX`).
    pub fn of_writes() -> InFlightLimit {
        InFlightLimit {
            limit: 2,
            min: 2,
            max_if_slow: 6,
            fast_latency_ms: 50,
            max_if_fast: 12,
            latency_min_ms: u64::MAX,
        }
    }

    /// For reads of at most 256 KiB (`PIECE_BYTES_MAX`).
    pub fn of_reads() -> InFlightLimit {
        InFlightLimit {
            limit: 4,
            min: 4,
            max_if_slow: 4,
            fast_latency_ms: 12,
            max_if_fast: 8,
            latency_min_ms: u64::MAX,
        }
    }

    pub fn is_full(&self, in_flight: usize) -> bool {
        in_flight >= self.limit
    }

    pub fn record_latency(&mut self, ms: u64) {
        self.latency_min_ms = self.latency_min_ms.min(ms);
        if ms < self.fast_latency_ms {
            self.limit = (self.limit + 1).min(self.max_if_fast);
            return;
        }
        // Estimate how many of the requests in flight were merely queued.
        let waited = self.limit as f64 * (1.0 - self.latency_min_ms as f64 / ms as f64);
        self.limit = match waited {
            ..0.5 => self.limit + 1,
            1.5.. => self.limit - 1,
            _ => self.limit,
        };
        self.limit = self.limit.clamp(self.min, self.max_if_slow);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_writes_keep_a_link_busy_and_more_only_wait() {
        let mut window = InFlightLimit::of_writes();
        assert!(!window.is_full(1) && window.is_full(2));
        // On a single link, each request takes as long as all requests in flight together.
        for _ in 0..50 {
            window.record_latency(100 * window.limit as u64);
            assert!(window.limit <= 3);
        }
        (0..10).for_each(|_| window.record_latency(5000));
        assert!(window.is_full(2) && !window.is_full(1), "other streams use the link, too");
    }

    #[test]
    fn more_are_under_way_where_none_waits_for_another() {
        let mut window = InFlightLimit::of_writes();
        (0..20).for_each(|_| window.record_latency(100));
        assert!(window.is_full(6) && !window.is_full(5));
        (0..20).for_each(|_| window.record_latency(10));
        assert!(window.is_full(12) && !window.is_full(11));
        window.record_latency(100);
        assert!(window.is_full(6));
    }

    #[test]
    fn a_few_reads_are_enough_for_a_busy_link() {
        let mut window = InFlightLimit::of_reads();
        assert!(!window.is_full(3) && window.is_full(4), "a read of the kernel is sent in one round");
        (0..20).for_each(|_| window.record_latency(80));
        assert!(window.is_full(4) && !window.is_full(3));
        (0..20).for_each(|_| window.record_latency(1));
        assert!(window.is_full(8) && !window.is_full(7));
    }
}
