//! The masters' time of day. `master_core::leader::AgreedClock` decides it; this passes it the clocks of this
//! machine, and the readings of `tasks/membership.rs`.

use crate::raft::network::SinceBoot;
use common::Time;
use master_core::leader::{AgreedClock, ClockDoubt};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Notify;

/// How often a round is asked for while the log waits for the first comparison.
const URGENT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct WallClock {
    agreed: Mutex<AgreedClock>,
    round_requested: Notify,
    /// Wakes those who wait for the first comparison.
    round_settled: Notify,
}

impl WallClock {
    /// The time for stamps and reports, in nanoseconds since 1970.
    pub fn wall_ns(&self) -> i64 {
        self.agreed.lock().wall_ns(now(), uncorrected_ns())
    }

    /// The time by which objects and snapshots may be deleted, if there is one.
    pub fn confirmed_ns(&self) -> Option<i64> {
        self.agreed.lock().confirmed_ns(now(), uncorrected_ns())
    }

    pub fn doubt(&self) -> Option<(ClockDoubt, u64)> {
        self.agreed.lock().doubt(now())
    }

    pub fn is_set(&self) -> bool {
        self.agreed.lock().is_set()
    }

    /// Asks for rounds until this process has compared the clocks.
    pub async fn wait_for_comparison(&self) {
        loop {
            let settled = self.round_settled.notified();
            if self.is_set() {
                return;
            }
            self.round_requested.notify_one();
            let _ = tokio::time::timeout(URGENT_INTERVAL, settled).await;
        }
    }

    /// Waits until the next round is due. Returns whether it is urgent, because somebody waits for it.
    pub async fn wait_for_round(&self, interval: Duration) -> bool {
        tokio::time::timeout(interval, self.round_requested.notified()).await.is_ok()
    }

    pub fn begin_round(&self, own_id: u64, voters: BTreeSet<u64>) {
        self.agreed.lock().begin_round(now(), voters);
        self.on_reading(own_id, uncorrected_ns());
    }

    pub fn on_reading(&self, master: u64, wall_ns: i64) {
        self.agreed.lock().on_reading(now(), master, wall_ns);
        if self.is_set() {
            self.round_settled.notify_waiters();
        }
    }

    pub fn end_round(&self, is_urgent: bool) {
        self.agreed.lock().end_round(now(), is_urgent);
        if self.is_set() {
            self.round_settled.notify_waiters();
        }
    }
}

/// The monotonic time. It includes a suspension of the machine, which would otherwise look like a jump.
fn now() -> Time {
    SinceBoot::now().time()
}

/// The clock of this machine, in nanoseconds since 1970. Masters tell each other this one, since they would
/// otherwise confirm each other's corrections.
pub fn uncorrected_ns() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_nanos() as i64)
}
