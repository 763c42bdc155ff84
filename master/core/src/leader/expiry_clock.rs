//! The clock by which unfinished puts and open deleted files expire. Clients keep such files alive by log
//! entries, which is impossible while the leader has no quorum or is paused. So after an outage this clock
//! stands still until clients have had time to report again. A new leader knows of no outage, so it lets no
//! such file expire at first.

use common::limits::ORPHAN_UNEXTENDED_FULL_MS;

/// The time within which a client must report that it still uses a file, in nanoseconds.
const KEEP_ALIVE_NS: u64 = ORPHAN_UNEXTENDED_FULL_MS * 1_000_000;
/// Shorter outages are ignored, because they leave clients enough time to report.
const OUTAGE_MIN_NS: u64 = KEEP_ALIVE_NS / 2;

/// A clock that follows the log's time, but stops during and after an outage.
#[derive(Clone, Debug, Default)]
pub struct ExpiryClock {
    /// When the leader last had a majority.
    last_quorum_ns: Option<u64>,
    /// The log times during which the clock stands still, at the start of the range.
    stopped_ns: std::ops::Range<u64>,
}

impl ExpiryClock {
    /// Records that the leader has a quorum at this time.
    pub fn on_quorum(&mut self, now_ns: u64) {
        if self.outage_start(now_ns).is_some() {
            self.stopped_ns = self.time_ns(now_ns)..now_ns + KEEP_ALIVE_NS;
        }
        self.last_quorum_ns = Some(now_ns);
    }

    /// The clock's reading at the log time `now_ns`.
    pub fn time_ns(&self, now_ns: u64) -> u64 {
        let ns = self.outage_start(now_ns).unwrap_or(now_ns);
        if self.stopped_ns.contains(&ns) { self.stopped_ns.start } else { ns }
    }

    fn outage_start(&self, now_ns: u64) -> Option<u64> {
        self.last_quorum_ns.filter(|last_quorum_ns| now_ns.saturating_sub(*last_quorum_ns) > OUTAGE_MIN_NS)
    }
}
