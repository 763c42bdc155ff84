//! The timers of a node.

use common::{ChunkHandle, Time};
use std::collections::{BTreeMap, BTreeSet};

/// The kinds of timeouts, each with the chunk or request that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// The replicas should have acknowledged the primary's writes by now.
    AckTimeout(ChunkHandle),
    /// The primary sends its commit point to the secondaries, unless a write did so before.
    IdleCommit(ChunkHandle),
    /// The lease of a removed replica may have ended.
    FenceWait(ChunkHandle),
    RetryQuery(ChunkHandle),
    /// The primary has not answered a read's request for the commit point.
    ReadTimeout(ChunkHandle),
    /// Other replicas have not reported their last record.
    RetryComparison(ChunkHandle),
    /// The primary has not answered a copy's request for data, or the next request may be sent.
    RetryCopy(ChunkHandle),
    /// The copy throttle now allows the reply to a delayed request for data.
    SendCopy(ChunkHandle),
    /// Writes have been paused too long for a joining replica.
    PauseTimeout(ChunkHandle),
    /// A fork takes its next step, or repeats the last one.
    ForkStep(ChunkHandle),
    /// Writes are sent again to the replicas that had no space for them.
    Retransmit(ChunkHandle),
    /// The masters should have removed a corrupt copy by now.
    ReportCorrupt(ChunkHandle),
    /// Some clients have been idle for so long that their cached replies can be evicted.
    ExpireClients(ChunkHandle),
    /// The store checks its unanswered requests for progress (`node/flow.rs`).
    ReviewWaits,
    /// The mover or the compaction may take its next step.
    MoverStep,
    /// The masters have not answered the request to switch the chunk from replicas to strips.
    RetrySwitch(ChunkHandle),
    /// The erasure-coding job of this chunk takes its next step on this store.
    JobStep(ChunkHandle),
    /// The gather (read of a strip range) with this number has timed out.
    GatherTimeout(u64),
}

impl Timer {
    /// Whether the timer's handler sets it again. Such a timer is set at most once for each chunk, or
    /// duplicates would accumulate.
    fn is_repeating(self) -> bool {
        use Timer::*;
        matches!(
            self,
            AckTimeout(_)
                | IdleCommit(_)
                | RetryQuery(_)
                | RetryComparison(_)
                | FenceWait(_)
                | ForkStep(_)
                | Retransmit(_)
                | ExpireClients(_)
                | ReviewWaits
                | MoverStep
                | RetrySwitch(_)
                | JobStep(_)
                | GatherTimeout(_)
        )
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Timers {
    set: BTreeSet<(Time, Timer)>,
    /// When each repeating timer fires.
    repeating: BTreeMap<Timer, Time>,
}

impl Timers {
    /// Sets a timer. If a repeating one is set already, the earlier time counts.
    pub fn set(&mut self, at: Time, timer: Timer) {
        if timer.is_repeating() {
            let before = self.repeating.get(&timer).copied();
            if before.is_some_and(|before| before <= at) {
                return;
            }
            if let Some(before) = before {
                self.set.remove(&(before, timer));
            }
            self.repeating.insert(timer, at);
        }
        self.set.insert((at, timer));
    }

    /// Removes a repeating timer.
    pub fn cancel(&mut self, timer: Timer) {
        if let Some(at) = self.repeating.remove(&timer) {
            self.set.remove(&(at, timer));
        }
    }

    /// Whether a repeating timer is set.
    pub fn is_set(&self, timer: Timer) -> bool {
        assert!(timer.is_repeating(), "{timer:?} can be set several times");
        self.repeating.contains_key(&timer)
    }

    pub fn next_deadline(&self) -> Option<Time> {
        self.set.first().map(|(at, _)| *at)
    }

    /// Removes and returns a timer that is due.
    pub fn pop_due(&mut self, now: Time) -> Option<Timer> {
        let (at, timer) = self.set.first().copied().filter(|(at, _)| *at <= now)?;
        self.set.remove(&(at, timer));
        self.repeating.remove(&timer);
        Some(timer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeating_timer_is_set_once_at_the_earliest_time() {
        let mut timers = Timers::default();
        let again = Timer::RetryQuery(ChunkHandle(1));
        let read = Timer::ReadTimeout(ChunkHandle(1));
        for at in [5, 3, 4] {
            timers.set(Time(at), again);
            timers.set(Time(at), read);
        }
        assert!(timers.is_set(again));
        assert_eq!((timers.next_deadline(), timers.pop_due(Time(2))), (Some(Time(3)), None));
        let fired: Vec<Timer> = std::iter::from_fn(|| timers.pop_due(Time(9))).collect();
        assert_eq!(fired, [again, read, read, read]);
        assert!(!timers.is_set(again));
    }
}
