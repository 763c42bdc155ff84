//! Finds the masters that run, but do not keep up with the leader's log.
//!
//! An answer proves nothing: a master whose disk hangs, or has no space for a Raft snapshot, still answers.
//! So the leader sets each master a target, which is the end of its own log at that moment. A master that
//! misses a target is behind until it reaches one in time, or has the whole log.

use common::{Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// How long a master has to reach a target, in milliseconds.
const TARGET_MS: u64 = 5000;
/// For this long, an answer to a probe shows that a master's process runs.
const PROBE_TTL: Span = Span::from_ms(3000);

/// What Raft knows of one master's log.
#[derive(Clone, Copy, Debug)]
pub struct Replication {
    /// Whether the master has acknowledged a recent message of the leader.
    pub is_live: bool,
    /// The last entry that is durable there.
    pub matched: u64,
}

#[derive(Clone, Copy, Debug)]
struct Target {
    index: u64,
    set_at: Time,
    /// When the first of an unbroken series of missed targets was set.
    behind_since: Option<Time>,
}

/// The leader's record of the progress of all masters, its own log included.
#[derive(Debug)]
pub struct ProgressWatch {
    limit: Span,
    term: u64,
    targets: BTreeMap<u64, Target>,
    /// The masters that answered the last round of probes.
    answering: BTreeSet<u64>,
    probed_at: Time,
}

impl ProgressWatch {
    pub fn new(time_scale: u64) -> ProgressWatch {
        ProgressWatch {
            limit: Span::from_ms(TARGET_MS * time_scale),
            term: 0,
            targets: BTreeMap::new(),
            answering: BTreeSet::new(),
            probed_at: Time::default(),
        }
    }

    /// Records which masters have answered a request that needs neither Raft nor a disk.
    pub fn on_probes(&mut self, now: Time, answering: BTreeSet<u64>) {
        self.answering = answering;
        self.probed_at = now;
    }

    /// Compares the logs of all members with the leader's, which ends at `last`.
    pub fn observe(&mut self, now: Time, term: u64, last: u64, logs: &BTreeMap<u64, Replication>) {
        if std::mem::replace(&mut self.term, term) != term {
            self.targets.clear();
        }
        let next = logs.iter().filter_map(|(id, log)| Some((*id, self.next_target(now, last, *id, *log)?)));
        self.targets = next.collect();
    }

    fn next_target(&self, now: Time, last: u64, id: u64, log: Replication) -> Option<Target> {
        let has = |index: u64| log.is_live && log.matched >= index;
        if has(last) {
            return None;
        }
        let fresh = Target { index: last, set_at: now, behind_since: None };
        let target = self.targets.get(&id).copied().unwrap_or(fresh);
        // A master that is down gets the full time after its return, unless it was behind before.
        if !log.is_live && !self.is_running(now, id) {
            return target.behind_since.is_some().then_some(target);
        }
        let is_overdue = now.since(target.set_at) >= self.limit;
        Some(match (has(target.index), is_overdue) {
            (true, false) => fresh,
            (true, true) => Target { behind_since: target.behind_since, ..fresh },
            (false, false) => target,
            (false, true) => Target { behind_since: target.behind_since.or(Some(target.set_at)), ..target },
        })
    }

    /// Whether the process of another master has answered the last probe.
    pub fn is_running(&self, now: Time, id: u64) -> bool {
        self.answering.contains(&id) && now.since(self.probed_at) < PROBE_TTL
    }

    /// For how many milliseconds a master has been behind in this term, if it is.
    pub fn behind_ms(&self, now: Time, term: u64, id: u64) -> Option<u64> {
        let since = self.targets.get(&id)?.behind_since?;
        (term == self.term).then(|| now.since(since).ms_up())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds in which a master counts as behind, while the log grows by 10 entries in each.
    fn seconds_behind(is_running: bool, log_at: impl Fn(u64) -> Replication) -> Vec<u64> {
        let mut watch = ProgressWatch::new(1);
        let is_behind = |second: &u64| {
            let now = Time(second * 1_000_000_000);
            watch.on_probes(now, is_running.then_some(2).into_iter().collect());
            watch.observe(now, 1, second * 10, &[(2, log_at(*second))].into());
            assert_eq!(watch.behind_ms(now, 2, 2), None, "another term");
            watch.behind_ms(now, 1, 2).is_some()
        };
        (1..40).filter(is_behind).collect()
    }

    #[test]
    fn a_master_is_behind_while_it_is_stuck_or_too_slow() {
        let stuck = |s: u64| Replication { is_live: true, matched: if s < 9 { 3 } else { s * 10 } };
        assert_eq!(seconds_behind(true, stuck), [6, 7, 8]);
        let hung = |s: u64| Replication { is_live: s >= 9, matched: s * 10 };
        assert_eq!(seconds_behind(true, hung), [6, 7, 8]);
        let slow = |s: u64| Replication { is_live: true, matched: s };
        assert_eq!(seconds_behind(true, slow), Vec::from_iter(6..40_u64));
    }

    #[test]
    fn a_master_that_is_busy_or_returns_is_not_behind() {
        let busy = |s: u64| Replication { is_live: true, matched: s.saturating_sub(3) * 10 };
        assert!(seconds_behind(true, busy).is_empty());
        let returns = |s: u64| Replication { is_live: s >= 20, matched: if s < 23 { 0 } else { s * 10 } };
        assert!(seconds_behind(false, returns).is_empty());
    }
}
