//! Keeps work to a rate, in bytes or requests per second. A `Pacer` knows when the work is paid for. Processes
//! that share a rate draw on one pacer, and each keeps what it has drawn in an `Allowance`.

use crate::{Span, Time};

/// Of a pause, this much can be made up for afterwards. So late timers and round trips cost no rate.
pub const BURST: Span = Span::from_ms(250);
/// A busy process draws for this long at a time, or for two round trips.
const DRAW_FOR: Span = Span::from_ms(100);
/// A process draws at most one nth of its past use in advance, since the rest is lost when it ends.
const ADVANCE_DIVISOR: u64 = 16;
const NS_PER_S: u128 = 1_000_000_000;

/// What a rate allows in some time.
pub fn amount_in(time: Span, per_s: u64) -> u64 {
    (u128::from(per_s) * u128::from(time.0) / NS_PER_S).try_into().unwrap_or(u64::MAX)
}

/// The time until which a rate is used up.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pacer {
    paid_at: Time,
}

impl Pacer {
    /// When all that was charged is paid for.
    pub fn paid_at(self) -> Time {
        self.paid_at
    }

    /// Charges an amount, and returns how long it takes until that is paid for.
    pub fn charge(&mut self, now: Time, amount: u64, per_s: u64) -> Span {
        let cost = (u128::from(amount) * NS_PER_S).div_ceil(per_s.max(1).into());
        self.paid_at = self.paid_at.max(now - BURST) + Span(cost.try_into().unwrap_or(u64::MAX));
        self.paid_at.since(now)
    }

    /// Charges an amount if it is paid for at once. Otherwise nothing changes, and the error is the wait.
    pub fn try_charge(&mut self, now: Time, amount: u64, per_s: u64) -> Result<(), Span> {
        let mut after = *self;
        match after.charge(now, amount, per_s) {
            Span(0) => {
                *self = after;
                Ok(())
            }
            wait => Err(wait),
        }
    }
}

/// What a process has drawn of a shared rate.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allowance {
    per_s: u64,
    left: u64,
    spent: u64,
}

impl Allowance {
    /// Spends an amount, if so much is left. What was drawn at another rate does not count.
    pub fn try_spend(&mut self, amount: u64, per_s: u64) -> bool {
        if self.per_s != per_s {
            *self = Allowance { per_s, ..Allowance::default() };
        }
        let Some(left) = self.left.checked_sub(amount) else { return false };
        self.left = left;
        self.spent = self.spent.saturating_add(amount);
        true
    }

    /// How much to draw next, while work of this amount waits.
    pub fn next_draw(self, waiting: u64, round_trip: Span) -> u64 {
        let most = amount_in(DRAW_FOR.max(Span(round_trip.0.saturating_mul(2))), self.per_s);
        waiting.saturating_sub(self.left).max(self.spent / ADVANCE_DIVISOR).min(most).max(1)
    }

    /// Adds what was drawn at a rate, and is paid for.
    pub fn add(&mut self, amount: u64, per_s: u64) {
        if self.per_s == per_s {
            self.left = self.left.saturating_add(amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const START: Time = Time(1_000_000_000_000);
    const SECONDS: u64 = 20;

    /// A program that wants `calls` calls of `size` at a time, and is started anew after `lifetime` calls.
    #[derive(Clone, Copy)]
    struct Program {
        size: u64,
        calls: u64,
        lifetime: u64,
        round_trip: Span,
    }

    const STREAM: Program =
        Program { size: MIB / 4, calls: 8, lifetime: u64::MAX, round_trip: Span::from_ms(1) };

    /// What each program gets, in percent of the rate. The pacer is replaced every 5 s, as by an election.
    fn percents(per_s: u64, programs: &[Program]) -> Vec<u64> {
        let mut pacer = (START, Pacer::default());
        let mut processes = vec![(START, Allowance::default(), 0_u64); programs.len()];
        loop {
            let at = (0..programs.len()).min_by_key(|at| processes[*at].0).unwrap();
            let Program { size, calls, lifetime, round_trip } = programs[at];
            let (now, allowance, done) = &mut processes[at];
            if now.since(START) >= Span::from_ms(SECONDS * 1000) {
                break;
            }
            if now.since(pacer.0) >= Span::from_ms(5000) {
                pacer = (*now, Pacer::default());
            }
            while allowance.try_spend(size, per_s) {
                *done += 1;
                if done.is_multiple_of(lifetime) {
                    *allowance = Allowance::default();
                }
            }
            let amount = allowance.next_draw(size * calls, round_trip);
            *now = *now + pacer.1.charge(*now, amount, per_s) + round_trip;
            allowance.add(amount, per_s);
        }
        let percent = |(process, program): (&(Time, Allowance, u64), &Program)| {
            process.2 * program.size * 100 / (per_s * SECONDS)
        };
        processes.iter().zip(programs).map(percent).collect()
    }

    fn assert_met(per_s: u64, programs: &[Program]) -> Vec<u64> {
        let got = percents(per_s, programs);
        assert!((90..=110).contains(&got.iter().sum::<u64>()), "{per_s}: {got:?}");
        got
    }

    #[test]
    fn one_process_gets_the_whole_rate() {
        for per_s in [MIB, 50 * MIB, 2000 * MIB] {
            assert_met(per_s, &[STREAM]);
        }
        assert_met(10, &[Program { size: 1, calls: 1, ..STREAM }]);
        assert_met(20 * MIB, &[Program { round_trip: Span::from_ms(100), ..STREAM }]);
    }

    #[test]
    fn busy_processes_share_the_rate() {
        let got = assert_met(50 * MIB, &[STREAM, Program { calls: 128, ..STREAM }, STREAM]);
        assert!(got.iter().all(|percent| (25..=45).contains(percent)), "{got:?}");
    }

    #[test]
    fn short_processes_waste_little() {
        for lifetime in [1, 10, 100] {
            assert_met(10 * MIB, &[Program { calls: 1, lifetime, ..STREAM }; 2]);
        }
    }

    #[test]
    fn a_caller_that_gives_up_leaves_no_debt() {
        let mut pacer = Pacer::default();
        let mut now = START;
        let mut served = 0;
        while now.since(START) < Span::from_ms(10_000) {
            match pacer.try_charge(now, 1, 200) {
                Ok(()) => served += 1,
                Err(wait) => {
                    (0..9).for_each(|_| assert_eq!(pacer.try_charge(now, 1, 200), Err(wait)));
                    now = now + wait + Span::from_ms(30);
                }
            }
        }
        assert!((2000..=2100).contains(&served), "{served}");
    }

    #[test]
    fn what_was_drawn_at_a_higher_rate_is_void() {
        let mut allowance = Allowance::default();
        assert!(!allowance.try_spend(1, 1000));
        allowance.add(100, 1000);
        assert!(allowance.try_spend(1, 1000) && !allowance.try_spend(1, 10));
        allowance.add(100, 1000);
        assert!(!allowance.try_spend(1, 10));
    }
}
