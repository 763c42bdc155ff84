//! What goes wrong in a run, and how often. It depends on the seed, so that some runs are harsh.

use super::scheduler::Scheduler;
use common::{Span, Time};
use std::ops::Range;

/// Programs begin no operation after this time, unless stores hang for longer.
const WORKLOAD_END: Time = Time(12_000_000_000);

#[derive(Clone, Debug)]
pub struct Plan {
    pub crash_chance: f64,
    /// Probability that stores take up to four seconds to write a file's data.
    pub slow_store_chance: f64,
    /// Probability that stores refuse a file's data permanently.
    pub refusal_chance: f64,
    /// Whether the masters forget clients that have changed nothing for a few seconds.
    pub expires_clients: bool,
    /// Whether machines are suspended.
    pub suspends_hosts: bool,
    /// Whether the masters, like earlier builds, answer the polls of a mount that is overdue with returning a
    /// delegation.
    pub answers_late_polls: bool,
    /// The period in which stores accept no data.
    pub store_hang: Range<Time>,
    /// Programs begin no operation after this time.
    pub workload_end: Time,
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
            crash_chance: if harsh { 1.0 } else { 0.3 },
            slow_store_chance: if harsh { 0.3 } else { 0.05 },
            refusal_chance: if tasks.chance(0.1) { 0.02 } else { 0.0 },
            expires_clients: tasks.chance(0.25),
            suspends_hosts: tasks.chance(0.5),
            answers_late_polls: tasks.chance(0.5),
            store_hang: begin..end,
            workload_end: WORKLOAD_END.max(if seconds > 0 {
                end + Span::from_ms(3000)
            } else {
                WORKLOAD_END
            }),
        }
    }

    pub fn stores_hang_at(&self, now: Time) -> bool {
        self.store_hang.contains(&now)
    }

    /// The duration of the stores' hang, by which all timeouts are extended.
    pub fn hang_duration(&self) -> Span {
        self.store_hang.end.since(self.store_hang.start)
    }
}
