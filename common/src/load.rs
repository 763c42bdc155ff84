//! Rates and durations from the counters that stores report. `cairn admin top` and the dashboard show them.

use crate::metrics::{BUCKETS, TIME_BOUNDS_US};
use crate::wire::figures::{MinuteLoad, StoreFigures, StoreHistory};

/// The load of one or more stores within a period.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Load {
    /// Reads per second.
    pub reads: f64,
    /// Writes per second, counted at each replica.
    pub writes: f64,
    /// Bytes per second that were read.
    pub read_bytes: f64,
    /// Bytes per second that were written, counted at each replica.
    pub written_bytes: f64,
    /// Bytes per second that were copied for new replicas.
    pub copied_bytes: f64,
    /// Latency histogram of the period's requests, with the buckets of `TIME_BOUNDS_US`.
    pub durations: [u64; BUCKETS],
    /// Age of the oldest disk operation at the end of the period, in milliseconds.
    pub disk_oldest_ms: u64,
}

impl Load {
    /// The load between two reports of a store that are `ms` apart. `None` if the store was restarted in
    /// between, and so counts from 0 again.
    pub fn between(earlier: &StoreFigures, later: &StoreFigures, ms: u64) -> Option<Load> {
        let rate = |count: fn(&StoreFigures) -> u64| {
            let more = count(later).checked_sub(count(earlier))?;
            Some(more as f64 * 1000.0 / ms.max(1) as f64)
        };
        let mut durations = [0; BUCKETS];
        for (bucket, count) in durations.iter_mut().enumerate() {
            let of = |figures: &StoreFigures| figures.read_us[bucket].checked_add(figures.write_us[bucket]);
            *count = of(later)?.checked_sub(of(earlier)?)?;
        }
        Some(Load {
            reads: rate(|figures| figures.reads)?,
            writes: rate(|figures| figures.writes)?,
            read_bytes: rate(|figures| figures.read_bytes)?,
            written_bytes: rate(|figures| figures.written_bytes)?,
            copied_bytes: rate(|figures| figures.copied_bytes)?,
            durations,
            disk_oldest_ms: later.disk_oldest_ms,
        })
    }

    /// The load of a store between its last two reports, and the age of the last one in milliseconds.
    pub fn latest(history: &StoreHistory) -> Option<(u64, Load)> {
        let [(age, later), (earlier_age, earlier), ..] = &history.samples[..] else { return None };
        Some((*age, Load::between(earlier, later, earlier_age.saturating_sub(*age))?))
    }

    /// The total load of these stores, each averaged over all its reports. `None` if no store has reported
    /// twice.
    pub fn of_all(histories: &[StoreHistory]) -> Option<Load> {
        let of_store = |history: &StoreHistory| {
            let pairs = history.samples.windows(2);
            let loads = pairs.filter_map(|pair| {
                Load::between(&pair[1].1, &pair[0].1, pair[1].0.saturating_sub(pair[0].0))
            });
            let loads: Vec<Load> = loads.collect();
            loads.iter().copied().reduce(|sum, load| sum.plus(&load)).map(|sum| sum.mean(loads.len() as u32))
        };
        histories.iter().filter_map(of_store).reduce(|sum, load| sum.plus(&load))
    }

    /// Converts the rates per second into totals for one minute.
    pub fn minute_totals(&self) -> MinuteLoad {
        let [reads, writes, read_bytes, written_bytes] =
            [self.reads, self.writes, self.read_bytes, self.written_bytes]
                .map(|rate| (rate * 60.0).round() as u64);
        MinuteLoad { reads, writes, read_bytes, written_bytes, p99_us: self.p99_us() }
    }

    /// Operations per second.
    pub fn operations(&self) -> f64 {
        self.reads + self.writes
    }

    /// Bytes per second that clients have read and written.
    pub fn bytes(&self) -> f64 {
        self.read_bytes + self.written_bytes
    }

    /// The duration in microseconds that 99 of 100 requests did not exceed, rounded up to the next of
    /// `TIME_BOUNDS_US`; `u64::MAX` if it is above all of them. `None` if there were no requests.
    pub fn p99_us(&self) -> Option<u64> {
        let all = self.durations.iter().fold(0u64, |sum, count| sum.saturating_add(*count));
        let rank = all - all / 100;
        let mut below = 0u64;
        let reaches = |count: &u64| {
            below = below.saturating_add(*count);
            below >= rank
        };
        let bucket = self.durations.iter().position(reaches)?;
        (all > 0).then(|| TIME_BOUNDS_US.get(bucket).copied().unwrap_or(u64::MAX))
    }

    /// Divides the rates by `loads`, to turn a sum of loads into their mean. The histogram is not divided.
    pub fn mean(&self, loads: u32) -> Load {
        let mean = |sum: f64| sum / f64::from(loads.max(1));
        Load {
            reads: mean(self.reads),
            writes: mean(self.writes),
            read_bytes: mean(self.read_bytes),
            written_bytes: mean(self.written_bytes),
            copied_bytes: mean(self.copied_bytes),
            ..*self
        }
    }

    /// Adds rates and histograms, and takes the maximum of `disk_oldest_ms`.
    pub fn plus(&self, other: &Load) -> Load {
        let mut durations = self.durations;
        durations.iter_mut().zip(other.durations).for_each(|(sum, count)| *sum = sum.saturating_add(count));
        Load {
            reads: self.reads + other.reads,
            writes: self.writes + other.writes,
            read_bytes: self.read_bytes + other.read_bytes,
            written_bytes: self.written_bytes + other.written_bytes,
            copied_bytes: self.copied_bytes + other.copied_bytes,
            durations,
            disk_oldest_ms: self.disk_oldest_ms.max(other.disk_oldest_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoreId;

    fn figures(reads: u64, buckets: &[(usize, u64)]) -> StoreFigures {
        let mut figures = StoreFigures { reads, read_bytes: reads * 4096, ..StoreFigures::default() };
        buckets.iter().for_each(|(bucket, count)| figures.read_us[*bucket] = *count);
        figures
    }

    #[test]
    fn rates_come_from_the_last_two_reports() {
        let samples = vec![(1000, figures(300, &[])), (6000, figures(200, &[])), (11_000, figures(0, &[]))];
        let mut history = StoreHistory { store: StoreId(1), samples };
        let (age, load) = Load::latest(&history).unwrap();
        assert_eq!((age, load.operations(), load.bytes()), (1000, 20.0, 20.0 * 4096.0));
        assert_eq!(load.p99_us(), None);
        history.samples[0].1.reads = 10;
        assert_eq!(Load::latest(&history), None, "the store was restarted");
        history.samples.truncate(1);
        assert_eq!(Load::latest(&history), None);
    }

    #[test]
    fn one_slow_request_of_a_hundred_is_not_in_the_99th_percentile() {
        let p99 = |buckets: &[(usize, u64)]| {
            Load::between(&figures(0, &[]), &figures(0, buckets), 1000).unwrap().p99_us()
        };
        assert_eq!(p99(&[(0, 99), (9, 1)]), Some(100));
        assert_eq!(p99(&[(0, 98), (9, 2)]), Some(100_000));
        assert_eq!(p99(&[(3, 1)]), Some(1000));
        assert_eq!(p99(&[(15, 1)]), Some(u64::MAX));
    }

    #[test]
    fn loads_add_up() {
        let one = Load::between(&figures(0, &[]), &figures(5, &[(2, 5)]), 1000).unwrap();
        let sum = one.plus(&one);
        assert_eq!((sum.reads, sum.durations[2]), (10.0, 10));
        assert_eq!((sum.mean(2).reads, sum.mean(2).durations[2]), (5.0, 10));
        let samples = vec![(0, figures(300, &[])), (5000, figures(200, &[])), (10_000, figures(0, &[]))];
        let stores = [1, 2].map(|id| StoreHistory { store: StoreId(id), samples: samples.clone() });
        assert_eq!(Load::of_all(&stores).unwrap().minute_totals().reads, 2 * 30 * 60);
        assert_eq!(Load::of_all(&[]), None);
    }
}
