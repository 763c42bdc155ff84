//! The clock by which leases are counted.

use common::Time;
use rustix::time::{ClockId, clock_gettime};

/// The time since this host was started. Unlike `std::time::Instant`, it continues while the host sleeps, as
/// the clocks of the servers do.
pub fn boot_time() -> Time {
    let now = clock_gettime(ClockId::Boottime);
    Time(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
}
