//! Finds the secondaries for which commits wait. The time during which only one acknowledgement is missing
//! counts against that replica. It lags if such waits fill half of a one-second window, and are longer on
//! average than a disk should need. Whether it is slow or only busy is decided in `node/slow_stores.rs`.

use common::{Span, StoreId, Time};
use std::collections::BTreeMap;

/// Length of the measurement window, in milliseconds.
const WINDOW_MS: u64 = 1000;
/// A replica lags only if writes wait for it alone during this percentage of a window.
const WAIT_PERCENT_MIN: u64 = 50;
/// Minimum mean duration of the waits for a replica to lag, in milliseconds.
const MEAN_WAIT_MS_MIN: u64 = 20;
/// The minimum for a primary whose own disk seeks. Commits of runs take long there, and not equally long.
const SEEKING_MEAN_WAIT_MS_MIN: u64 = 100;

/// How long writes have waited for one replica alone.
#[derive(Clone, Copy, Debug, Default)]
struct StragglerWaits {
    window_start: Time,
    /// End of the time counted so far, so that overlapping waits of several chunks count once.
    counted_until: Time,
    total_ns: u64,
    count: u64,
    /// Whether the replica delayed writes in the last window.
    was_lagging: bool,
}

/// The replicas for which this store's primaries have waited.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stragglers(BTreeMap<StoreId, StragglerWaits>);

impl Stragglers {
    /// Writes have waited for a replica alone, from `since` until now.
    pub fn record_wait(&mut self, member: StoreId, since: Time, now: Time, is_seeking: bool) {
        let first = StragglerWaits { window_start: since, counted_until: since, ..StragglerWaits::default() };
        let waits = self.0.entry(member).or_insert(first);
        if now.since(waits.counted_until) > Span::from_ms(WINDOW_MS) && since > waits.counted_until {
            // No write has waited for this replica in the last window, so start over.
            *waits = StragglerWaits { window_start: since, ..StragglerWaits::default() };
        }

        waits.total_ns += now.since(since.max(waits.counted_until)).0;
        waits.counted_until = waits.counted_until.max(now);
        waits.count += 1;

        let window = now.since(waits.window_start);
        if window >= Span::from_ms(WINDOW_MS) {
            let share = waits.total_ns * 100 / window.0;
            let mean = waits.total_ns / waits.count;
            let least_ms = if is_seeking { SEEKING_MEAN_WAIT_MS_MIN } else { MEAN_WAIT_MS_MIN };
            waits.was_lagging = share >= WAIT_PERCENT_MIN && mean >= Span::from_ms(least_ms).0;
            waits.window_start = now;
            waits.total_ns = 0;
            waits.count = 0;
        }
    }

    /// The replicas that delayed writes in their last window, unless that is long ago.
    pub fn lagging(&self, now: Time) -> impl Iterator<Item = StoreId> {
        let is_recent =
            move |waits: &StragglerWaits| now.since(waits.counted_until) < Span::from_ms(WINDOW_MS / 2);
        self.0.iter().filter(move |(_, waits)| waits.was_lagging && is_recent(waits)).map(|(store, _)| *store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;
    const A: StoreId = StoreId(1);

    fn lags_after(stragglers: &mut Stragglers, since: Time, now: Time, is_seeking: bool) -> bool {
        stragglers.record_wait(A, since, now, is_seeking);
        stragglers.lagging(now).eq([A])
    }

    /// Simulates writes that wait this long, at this interval, for ten seconds. Returns when the replica
    /// lags.
    fn judged(wait_ms: u64, every_ms: u64) -> Option<u64> {
        let mut slow = Stragglers::default();
        (1..10_000 / every_ms).map(|n| n * every_ms).find(|at| {
            let now = Time(at * MS);
            lags_after(&mut slow, Time((at - wait_ms) * MS), now, false)
        })
    }

    #[test]
    fn a_replica_that_delays_writes_lags_after_a_second() {
        assert!(judged(200, 200).is_some_and(|ms| (1000..=1200).contains(&ms)), "{:?}", judged(200, 200));
        assert!(judged(90, 100).is_some_and(|ms| (1000..=1200).contains(&ms)));
    }

    #[test]
    fn disks_that_seek_may_differ_more() {
        let is_slow = |wait: u64| {
            let mut slow = Stragglers::default();
            (0..100).any(|n| lags_after(&mut slow, Time(n * wait), Time((n + 1) * wait), true))
        };
        assert!(!is_slow(90 * MS) && is_slow(200 * MS));
    }

    #[test]
    fn one_long_delay_is_soon_forgotten() {
        let mut slow = Stragglers::default();
        assert!(lags_after(&mut slow, Time(0), Time(1100 * MS), false), "a packet was lost, twice");
        assert_eq!(slow.lagging(Time(1600 * MS)).count(), 0);
    }

    #[test]
    fn rare_or_short_delays_do_not_make_a_replica_lag() {
        assert_eq!(judged(5, 5), None, "always the last, but quick");
        assert_eq!(judged(30, 100), None, "slow, but not often");
        assert_eq!(judged(500, 5000), None, "once");
    }

    #[test]
    fn a_delay_of_many_chunks_at_once_counts_once() {
        let mut slow = Stragglers::default();
        for n in 1..100 {
            for _chunk in 0..10 {
                assert!(
                    !lags_after(&mut slow, Time((n * 100 - 25) * MS), Time(n * 100 * MS), false),
                    "a quarter of the time"
                );
            }
        }
    }
}
