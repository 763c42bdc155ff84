//! Orders the rows below a report's timeline, so that a reader finds each failure before the waits that it
//! has caused, and not among dozens of unrelated pauses.

use std::cmp::Reverse;
use std::time::Duration;

/// A wait that begins within this time after a failure belongs to it.
const EFFECT_DELAY_MAX: Duration = Duration::from_secs(2);
/// The table has this many of the longest pauses that belong to no failure.
const UNRELATED_PAUSES_MAX: usize = 3;

/// An entry of the timeline: a fault, step, repair, pause or event.
pub(super) struct TimelineRow {
    pub from: Duration,
    pub to: Duration,
    /// A value of `Mark::kind`, or `event` for a row that the chart omits.
    pub kind: &'static str,
    pub text: String,
}

pub(super) struct Story {
    pub rows: Vec<TimelineRow>,
    /// The pauses that are left out of `rows`, the longest first.
    pub other_pauses: Vec<TimelineRow>,
}

impl Story {
    /// Merges what happened to the cluster with the waits of its clients. A failure among the `incidents` may
    /// have been recorded up to `lag` after the end of its wait.
    pub fn new(incidents: Vec<TimelineRow>, waits: Vec<TimelineRow>, lag: Duration) -> Story {
        let failures =
            Vec::from_iter(incidents.iter().filter(|row| row.kind == "failure").map(|row| row.from));
        let mut placed = Vec::from_iter(incidents.into_iter().map(|row| (row.from, row)));
        let mut unrelated: Vec<TimelineRow> = vec![];
        for wait in waits {
            let near = wait.from.saturating_sub(EFFECT_DELAY_MAX)..=wait.to + lag;
            match failures.iter().copied().filter(|at| near.contains(at)).min() {
                Some(cause) => placed.push((cause.max(wait.from), wait)),
                None if wait.kind == "pause" => unrelated.push(wait),
                None => placed.push((wait.from, wait)),
            }
        }

        unrelated.sort_by_key(|row| Reverse(row.to - row.from));
        let other_pauses = unrelated.split_off(unrelated.len().min(UNRELATED_PAUSES_MAX));
        placed.extend(unrelated.into_iter().map(|row| (row.from, row)));
        // The sort is stable, so a wait stays behind a failure with the same time.
        placed.sort_by_key(|(at, _)| *at);
        Story { rows: placed.into_iter().map(|(_, row)| row).collect(), other_pauses }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(kind: &'static str, from_ms: u64, ms: u64) -> TimelineRow {
        let from = Duration::from_millis(from_ms);
        TimelineRow { from, to: from + Duration::from_millis(ms), kind, text: String::new() }
    }

    #[test]
    fn a_failure_comes_before_its_pause_and_unrelated_pauses_are_set_aside() {
        let mut pauses = Vec::from_iter((0..57).map(|n| row("pause", n * 1000, 600 + n)));
        pauses.push(row("pause", 99_000, 500));
        let story = Story::new(vec![row("failure", 100_000, 0)], pauses, Duration::from_secs(1));
        let seconds = Vec::from_iter(story.rows.iter().map(|row| row.from.as_secs()));
        assert_eq!(seconds, [54, 55, 56, 100, 99]);
        assert_eq!(story.other_pauses.len(), 54);
    }
}
