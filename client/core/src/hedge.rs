//! Decides when a read is also sent to a second replica: after the time within which nearly all reads are
//! answered. (Dean and Barroso, "The Tail at Scale", CACM 2013: hedged requests.)

/// Number of recent reads whose times are remembered.
const SAMPLES: usize = 128;
const RECOMPUTE_EVERY: usize = 16;
/// Bounds of the hedge delay. A shorter delay would cost more than it gains; with a longer delay, programs
/// would notice a server that hangs.
const DELAY_US_MIN: u64 = 5_000;
const DELAY_US_MAX: u64 = 100_000;
const INITIAL_DELAY_US: u64 = 50_000;

/// The times of recent reads, and the delay that follows from them.
#[derive(Clone, Debug)]
pub struct Hedge {
    samples: Vec<u64>,
    next: usize,
    after_us: u64,
}

impl Default for Hedge {
    fn default() -> Self {
        Hedge { samples: Vec::with_capacity(SAMPLES), next: 0, after_us: INITIAL_DELAY_US }
    }
}

impl Hedge {
    pub fn record_latency(&mut self, us: u64) {
        if self.samples.len() < SAMPLES {
            self.samples.push(us);
        } else {
            self.samples[self.next] = us;
        }
        self.next = (self.next + 1) % SAMPLES;
        if self.next.is_multiple_of(RECOMPUTE_EVERY) {
            let mut sorted = self.samples.clone();
            let at = (sorted.len() * 95 / 100).min(sorted.len() - 1);
            let (_, p95, _) = sorted.select_nth_unstable(at);
            self.after_us = (2 * *p95).clamp(DELAY_US_MIN, DELAY_US_MAX);
        }
    }

    /// Delay before a second replica is asked, in microseconds: twice the 95th percentile.
    pub fn after_us(&self) -> u64 {
        self.after_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows_what_reads_take_within_bounds() {
        let mut hedge = Hedge::default();
        assert_eq!(hedge.after_us(), INITIAL_DELAY_US);
        for _ in 0..SAMPLES {
            hedge.record_latency(10);
        }
        assert_eq!(hedge.after_us(), DELAY_US_MIN);
        // Fewer than one read in twenty is slow. These are the ones that hedging replaces.
        for n in 0..SAMPLES {
            hedge.record_latency(if n % 25 == 0 { 900_000 } else { 10_000 });
        }
        assert_eq!(hedge.after_us(), 20_000);
        for _ in 0..SAMPLES {
            hedge.record_latency(900_000);
        }
        assert_eq!(hedge.after_us(), DELAY_US_MAX);
    }
}
