//! How busy each disk was between the last two reports of its store.

use common::wire::figures::{DiskTimes, FIGURES_MS};
use common::{Span, StoreId, Time};
use std::collections::BTreeMap;

/// A full disk has work for this part of the time.
const BUSY_PERCENT_MIN: u64 = 80;
/// A fast disk can always have work without being full, but then its operations take less than this.
const OP_US_MIN: u64 = 20_000;
/// One report may be lost.
const REPORT_TTL: Span = Span::from_ms(5 * FIGURES_MS / 2);

#[derive(Clone, Copy, Debug)]
struct Period {
    is_full: bool,
    /// The average time of an operation in the store's queue.
    queue_wait: Span,
}

impl Period {
    /// `None` if the counters have begun again.
    fn between(earlier: DiskTimes, later: DiskTimes, length: Span) -> Option<Period> {
        let ops = later.ops.checked_sub(earlier.ops)?;
        let busy_us = later.busy_us.checked_sub(earlier.busy_us)?;
        // A disk that completes nothing hangs, which is another problem.
        let average = |us: u64| us.checked_div(ops).unwrap_or(0);
        let queued_us = average(later.queued_us.checked_sub(earlier.queued_us)?);
        let running_us = average(later.running_us.checked_sub(earlier.running_us)?);
        let is_busy = busy_us >= length.0 / 1000 / 100 * BUSY_PERCENT_MIN;
        Some(Period {
            is_full: is_busy && queued_us.saturating_add(running_us) >= OP_US_MIN,
            queue_wait: Span(queued_us.saturating_mul(1000)),
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct Disk {
    reported_at: Time,
    times: DiskTimes,
    period: Option<Period>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Disks {
    reported: BTreeMap<StoreId, Disk>,
    /// Whether any disk was full at the last `expire`.
    has_full: bool,
}

impl Disks {
    pub fn on_report(&mut self, now: Time, store: StoreId, times: DiskTimes) {
        let last = self.reported.get(&store);
        let period = last.and_then(|last| Period::between(last.times, times, now.since(last.reported_at)));
        self.reported.insert(store, Disk { reported_at: now, times, period });
    }

    /// Forgets the stores that no longer report.
    pub fn expire(&mut self, now: Time) {
        self.reported.retain(|_, disk| now.since(disk.reported_at) < REPORT_TTL);
        self.has_full = self.reported.values().any(|disk| disk.period.is_some_and(|period| period.is_full));
    }

    pub fn count(&self) -> u64 {
        self.reported.len() as u64
    }

    /// `None` if the store has not said so, like those of earlier builds.
    pub fn is_full(&self, store: StoreId) -> Option<bool> {
        Some(self.reported.get(&store)?.period?.is_full)
    }

    pub fn has_full(&self) -> bool {
        self.has_full
    }

    /// The wait in each store's queue, and when it was reported.
    pub fn queue_waits(&self) -> Vec<(StoreId, Span, Time)> {
        let wait =
            |(store, disk): (&StoreId, &Disk)| Some((*store, disk.period?.queue_wait, disk.reported_at));
        self.reported.iter().filter_map(wait).collect()
    }
}
