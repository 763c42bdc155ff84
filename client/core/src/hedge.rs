//! Decides when a read is also sent to a second replica: after the time within which nearly all reads are
//! answered, and within a budget. (Dean and Barroso, "The Tail at Scale", CACM 2013: hedged requests.)

/// Number of recent reads whose times are remembered.
const LATENCY_SAMPLES: usize = 128;
const SAMPLES_PER_UPDATE: usize = 16;
/// Bounds of the hedge delay. A shorter delay would cost more than it gains; with a longer delay, programs
/// would notice a server that hangs.
const DELAY_US_MIN: u64 = 5_000;
const DELAY_US_MAX: u64 = 100_000;
const INITIAL_DELAY_US: u64 = 50_000;
const ANSWERS_PER_HEDGE: usize = 20;
const SAVED_HEDGES_MAX: usize = 32;

/// The times of recent reads, and the delay that follows from them.
#[derive(Clone, Debug)]
pub struct HedgeDelay {
    latencies_us: Vec<u64>,
    next_slot: usize,
    after_us: u64,
}

impl Default for HedgeDelay {
    fn default() -> Self {
        HedgeDelay {
            latencies_us: Vec::with_capacity(LATENCY_SAMPLES),
            next_slot: 0,
            after_us: INITIAL_DELAY_US,
        }
    }
}

impl HedgeDelay {
    pub fn record_latency(&mut self, us: u64) {
        if self.latencies_us.len() < LATENCY_SAMPLES {
            self.latencies_us.push(us);
        } else {
            self.latencies_us[self.next_slot] = us;
        }
        self.next_slot = (self.next_slot + 1) % LATENCY_SAMPLES;
        if self.next_slot.is_multiple_of(SAMPLES_PER_UPDATE) {
            let mut sorted = self.latencies_us.clone();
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

/// Limits hedges to a share of the answers. When all disks are busy, all reads are late, and hedging each one
/// would multiply the load. The budget is full at first.
#[derive(Clone, Debug, Default)]
pub struct HedgeBudget {
    /// How many answers would fill the budget again.
    owed_answers: usize,
}

impl HedgeBudget {
    /// Pays for a hedge if the budget allows one.
    pub fn try_spend(&mut self) -> bool {
        let owed = self.owed_answers + ANSWERS_PER_HEDGE;
        let is_allowed = owed <= SAVED_HEDGES_MAX * ANSWERS_PER_HEDGE;
        if is_allowed {
            self.owed_answers = owed;
        }
        is_allowed
    }

    /// Records an answer that took its store `us`. `overtaken` counts the hedges of this read away from stores
    /// that are still silent. A prompt answer refunds them, because a stream can have more reads
    /// at a stopped store than the budget holds. Silence alone earns nothing: busy disks are silent, too.
    pub fn on_answer(&mut self, us: u64, overtaken: usize) {
        let refund = if us < DELAY_US_MAX { overtaken * ANSWERS_PER_HEDGE } else { 0 };
        self.owed_answers = self.owed_answers.saturating_sub(1 + refund);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows_what_reads_take_within_bounds() {
        let mut hedge = HedgeDelay::default();
        assert_eq!(hedge.after_us(), INITIAL_DELAY_US);
        for _ in 0..LATENCY_SAMPLES {
            hedge.record_latency(10);
        }
        assert_eq!(hedge.after_us(), DELAY_US_MIN);
        // Fewer than one read in twenty is slow. These are the ones that hedging replaces.
        for n in 0..LATENCY_SAMPLES {
            hedge.record_latency(if n % 25 == 0 { 900_000 } else { 10_000 });
        }
        assert_eq!(hedge.after_us(), 20_000);
        for _ in 0..LATENCY_SAMPLES {
            hedge.record_latency(900_000);
        }
        assert_eq!(hedge.after_us(), DELAY_US_MAX);
    }

    /// How many of 2,000 late reads are hedged after a long time without any.
    fn hedges(us: u64, overtaken: usize) -> usize {
        let mut budget = HedgeBudget::default();
        (0..10_000).for_each(|_| budget.on_answer(10, 0));
        let mut hedges = 0;
        for _ in 0..2000 {
            hedges += usize::from(budget.try_spend());
            budget.on_answer(us, overtaken);
        }
        hedges
    }

    #[test]
    fn busy_stores_get_one_hedge_for_twenty_answers_even_if_they_are_silent() {
        assert_eq!([hedges(1000, 0), hedges(300_000, 1)], [SAVED_HEDGES_MAX + 99; 2]);
    }

    #[test]
    fn all_reads_leave_a_stopped_store_if_the_others_answer_promptly() {
        assert_eq!(hedges(1000, 1), 2000);
    }
}
