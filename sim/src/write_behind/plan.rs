//! What goes wrong in a run, and how often. It depends on the seed, so that some runs are harsh.

use super::scheduler::Scheduler;
use common::{Span, Time};
use std::ops::Range;

/// Programs begin no operation after this time, unless stores hang for longer.
const WORKLOAD_END: Time = Time(12_000_000_000);

#[derive(Clone, Debug)]
pub struct Plan {
    /// How likely a mount crashes.
    pub crashes: f64,
    /// Probability that stores take up to four seconds to write a file's data.
    pub slow_stores: f64,
    /// Probability that stores refuse a file's data permanently.
    pub refusals: f64,
    /// Whether the masters forget clients that have changed nothing for a few seconds.
    pub forgets: bool,
    /// Whether machines are suspended.
    pub suspends: bool,
    /// Whether the masters are of an earlier build, which answers a mount however late it returns a directory.
    pub renews_always: bool,
    /// The period in which stores accept no data.
    pub hang: Range<Time>,
    /// Programs begin no operation after this time.
    pub work: Time,
}

impl Plan {
    pub fn new(tasks: &Scheduler) -> Plan {
        let harsh = tasks.chance(0.25);
        let begin = Time(tasks.random(0..WORKLOAD_END.0));
        let seconds = match tasks.random(0..100) {
            // Longer than a mount may keep a directory that another client needs.
            0..3 => tasks.random(610..900),
            // Longer than a client repeats a write.
            3..6 => tasks.random(240..600),
            6..15 => tasks.random(5..30),
            _ => 0,
        };
        let end = begin + Span::from_ms(seconds * 1000);
        Plan {
            crashes: if harsh { 1.0 } else { 0.3 },
            slow_stores: if harsh { 0.3 } else { 0.05 },
            refusals: if tasks.chance(0.1) { 0.02 } else { 0.0 },
            forgets: tasks.chance(0.25),
            suspends: tasks.chance(0.5),
            renews_always: tasks.chance(0.5),
            hang: begin..end,
            work: WORKLOAD_END.max(if seconds > 0 { end + Span::from_ms(3000) } else { WORKLOAD_END }),
        }
    }

    pub fn hangs(&self, now: Time) -> bool {
        self.hang.contains(&now)
    }

    /// The duration of the stores' hang, by which all timeouts are extended.
    pub fn delay(&self) -> Span {
        self.hang.end.since(self.hang.start)
    }
}
