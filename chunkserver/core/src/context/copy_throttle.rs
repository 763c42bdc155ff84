//! Limits the rate at which chunks are copied from and to this store while clients use it, so that flushes of
//! the log and small reads take little longer than without copies.
//!
//! The controller is delay-based, like LEDBAT (RFC 6817). It learns the latencies without copies. While the
//! current ones are far above these, it lowers the rate by a factor, and otherwise it raises it. Without
//! clients there is no limit. With clients the rate does not fall below a minimum, so that every copy ends.
//! This sees only the disk. `link_share.rs` protects the link, and may allow less.

use common::limits::COPY_MIN_BYTES_PER_S;
use common::{Span, Time};

/// Kinds of latency that clients notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LatencyKind {
    /// Time from the write of a log batch with small writes to its durability.
    Flush = 0,
    /// Like `Flush`, for a batch with which extents are flushed.
    BulkFlush = 1,
    /// A read of at most `SMALL_READ_BYTES` that needs the disk.
    Read = 2,
}

/// Maximum length of a read that is measured, in bytes. The time for a longer one depends on its length, so
/// it says little.
pub(crate) const SMALL_READ_BYTES: u32 = 64 * 1024;

/// The rate is adjusted this often if there are enough measurements, in milliseconds.
const ADJUST_PERIOD_MS: u64 = 200;
/// Minimum number of measurements in a period. Fewer may be chance.
const SAMPLES_MIN: usize = 4;
/// Clients count as idle if fewer than `SAMPLES_MIN` measurements arrive in this many milliseconds.
const CLIENTS_IDLE_MS: u64 = 1000;
/// Maximum number of measurements in a period. More would not make the result more precise.
const SAMPLES_MAX: usize = 64;
/// Each period moves the baseline latency by one eighth of its distance to the new measurement.
const BASELINE_SMOOTHING: u64 = 8;
/// While copies go on, they are slowed down to the minimum rate this often, for this many periods, to measure
/// the latencies without them.
const PROBE_INTERVAL_MS: u64 = 30_000;
const PROBE_PERIODS: u32 = 5;
/// Copies slow down while latencies exceed this percentage of the baseline. The percentage is capped at
/// `SLOWDOWN_PERCENT_MAX` in each period, and then averaged with weight `1 / SLOWDOWN_SMOOTHING`.
const SLOWDOWN_TARGET_PERCENT: u64 = 200;
const SLOWDOWN_SMOOTHING: u64 = 4;
const SLOWDOWN_PERCENT_MAX: u64 = 800;
/// Rate at which copies begin while clients are active, in bytes per second.
const INITIAL_BYTES_PER_S: u64 = 32 << 20;
/// Above this rate, in bytes per second, there is no limit.
const UNLIMITED_BYTES_PER_S: u64 = 2 << 30;

/// Measurements of one kind of latency.
#[derive(Clone, Debug, Default)]
struct LatencyGauge {
    /// The measurements of this period, in nanoseconds.
    samples: Vec<u64>,
    /// The latency without copies, in nanoseconds. 0 means that it is not known yet.
    baseline_ns: u64,
}

impl LatencyGauge {
    /// Ends the period. Returns its third quartile as a percentage of the latency without copies.
    fn end_period(&mut self, learn: bool) -> Option<u64> {
        let mut samples = std::mem::take(&mut self.samples);
        if samples.len() < SAMPLES_MIN {
            return None;
        }
        let at = samples.len() * 3 / 4;
        let now = *samples.select_nth_unstable(at).1;
        if self.baseline_ns == 0 {
            self.baseline_ns = now;
        } else if learn {
            self.baseline_ns =
                (self.baseline_ns - self.baseline_ns / BASELINE_SMOOTHING + now / BASELINE_SMOOTHING).max(1);
        }
        Some(now.saturating_mul(100) / self.baseline_ns)
    }
}

/// The rate limit for copies of a store.
#[derive(Clone, Debug, Default)]
pub(crate) struct CopyThrottle {
    /// Bytes per second. `None` means that there is no limit.
    rate: Option<u64>,
    /// When the next fragment may be copied.
    next_copy_at: Time,
    has_copied: bool,
    period_start: Time,
    /// The baseline probe, which measures latencies without copies: its remaining periods, the rate to
    /// restore afterwards, and when the last probe began.
    probe_periods_left: u32,
    saved_rate: u64,
    probed_at: Time,
    gauges: [LatencyGauge; 3],
    /// Moving average of the worst latency, as a percentage of its baseline.
    slowdown_percent: u64,
}

impl CopyThrottle {
    /// Adds a measurement. 0 does not count, since it means that the disk was not needed.
    pub fn record_latency(&mut self, now: Time, what: LatencyKind, latency: Span) {
        if latency.0 > 0 {
            let gauge = &mut self.gauges[what as usize];
            if gauge.samples.len() < SAMPLES_MAX {
                gauge.samples.push(latency.0);
            }
            self.end_period(now);
        }
    }

    /// Reserves time to copy this many bytes. Returns when the copy may start.
    pub fn reserve(&mut self, now: Time, bytes: u64) -> Time {
        self.end_period(now);
        self.has_copied = true;
        let Some(rate) = self.rate else { return now };
        let at = self.next_copy_at.max(now);
        self.next_copy_at = at + Span(bytes.saturating_mul(1_000_000_000) / rate);
        at
    }

    /// The limit in bytes per second, if there is one.
    pub fn rate(&self) -> Option<u64> {
        self.rate
    }

    fn end_period(&mut self, now: Time) {
        let elapsed = now.since(self.period_start);
        let measured = self.gauges.iter().any(|g| g.samples.len() >= SAMPLES_MIN);
        if elapsed < Span::from_ms(if measured { ADJUST_PERIOD_MS } else { CLIENTS_IDLE_MS }) {
            return;
        }

        self.period_start = now;
        let copied = std::mem::take(&mut self.has_copied);
        // Skip the first period of a probe: earlier copies still affect its latencies.
        let learn = !copied || (1..PROBE_PERIODS).contains(&self.probe_periods_left);
        let worst = self.gauges.iter_mut().filter_map(|gauge| gauge.end_period(learn)).max();
        if let Some(growth) = worst.filter(|_| self.probe_periods_left == 0) {
            let before = self.slowdown_percent;
            let now = growth.min(SLOWDOWN_PERCENT_MAX);
            self.slowdown_percent = before - before / SLOWDOWN_SMOOTHING + now / SLOWDOWN_SMOOTHING;
        }

        if self.probe_periods_left > 0 {
            self.probe_periods_left -= 1;
            if self.probe_periods_left == 0 {
                self.rate = Some(self.saved_rate);
            }
            return;
        }

        self.rate = match (worst, self.rate) {
            // No client is waiting.
            (None, rate) => rate.map(|r| r.saturating_mul(2)),
            (Some(_), None) if !copied => None,
            (Some(_), None) => {
                self.begin_probe(now, INITIAL_BYTES_PER_S);
                return;
            }
            (Some(_), Some(rate)) if self.slowdown_percent > SLOWDOWN_TARGET_PERCENT => Some(rate / 10 * 8),
            (Some(_), Some(rate)) => Some(rate / 10 * 11),
        };
        self.rate = self.rate.map(|r| r.max(COPY_MIN_BYTES_PER_S)).filter(|r| *r < UNLIMITED_BYTES_PER_S);

        let limited =
            self.rate.filter(|_| copied && now.since(self.probed_at) >= Span::from_ms(PROBE_INTERVAL_MS));
        if let Some(rate) = limited {
            self.begin_probe(now, rate);
        }
    }

    fn begin_probe(&mut self, now: Time, saved_rate: u64) {
        self.probe_periods_left = PROBE_PERIODS;
        self.saved_rate = saved_rate;
        self.probed_at = now;
        self.rate = Some(COPY_MIN_BYTES_PER_S);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Simulates ten flushes in 200 ms with these latencies, while a fragment is copied. Returns the rate
    /// after that.
    fn period(pace: &mut CopyThrottle, now: &mut Time, latency_us: impl Fn(u64) -> u64) -> Option<u64> {
        for n in 0..10 {
            *now = Time(now.0 + 20 * MS);
            pace.record_latency(*now, LatencyKind::Flush, Span(latency_us(now.0 / MS + n) * 1000));
        }
        pace.reserve(*now, 1);
        pace.rate()
    }

    #[test]
    fn without_clients_there_is_no_limit() {
        let mut pace = CopyThrottle::default();
        for ms in 0..5000 {
            assert_eq!(pace.reserve(Time(ms * MS), 256 << 10), Time(ms * MS));
        }
    }

    #[test]
    fn copies_yield_to_slow_flushes_and_come_back() {
        let mut pace = CopyThrottle::default();
        let mut now = Time(0);
        for _ in 0..10 {
            period(&mut pace, &mut now, |_| 500);
        }
        let calm = period(&mut pace, &mut now, |_| 500).expect("there is a limit while clients write");
        assert!(calm > COPY_MIN_BYTES_PER_S, "{calm}");
        for _ in 0..50 {
            period(&mut pace, &mut now, |_| 5000);
        }
        assert_eq!(pace.rate(), Some(COPY_MIN_BYTES_PER_S), "the minimum rate");
        for _ in 0..30 {
            period(&mut pace, &mut now, |_| 600);
        }
        assert!(pace.rate() > Some(4 * COPY_MIN_BYTES_PER_S), "{:?}", pace.rate());
        // The clients stop, and soon there is no limit.
        for _ in 0..20 {
            now = Time(now.0 + 1000 * MS);
            pace.reserve(now, 1);
        }
        assert_eq!(pace.rate(), None);
    }

    #[test]
    fn reserved_copies_keep_to_the_rate() {
        let mut pace = CopyThrottle::default();
        let mut now = Time(0);
        for _ in 0..3 {
            period(&mut pace, &mut now, |_| 500);
        }
        let rate = pace.rate().expect("there is a limit while clients write");
        let first = pace.reserve(now, rate / 10);
        let second = pace.reserve(now, rate / 10);
        assert!(second.since(first).0.abs_diff(100 * MS) < MS, "{first:?} {second:?}");
    }

    /// If a disk has become slower for good, copies do not stay at the minimum rate.
    #[test]
    fn the_latency_without_copies_is_learned_again() {
        let mut pace = CopyThrottle::default();
        let mut now = Time(0);
        for _ in 0..10 {
            period(&mut pace, &mut now, |_| 500);
        }
        let best = (0..20 * 60 * 5).map(|_| period(&mut pace, &mut now, |_| 5000)).skip(20 * 60 * 4).max();
        assert!(best.flatten() > Some(2 * COPY_MIN_BYTES_PER_S), "{best:?}");
    }

    /// Latencies that vary by themselves do not stop copies.
    #[test]
    fn noise_does_not_hold_copies_up() {
        let mut pace = CopyThrottle::default();
        let mut now = Time(0);
        let noise = |n: u64| 300 + n * 7919 % 97 * 10 + if n.is_multiple_of(20) { 20_000 } else { 0 };
        let mut low = 0;
        for _ in 0..600 {
            let rate = period(&mut pace, &mut now, noise);
            low += u32::from(rate.is_some_and(|r| r <= COPY_MIN_BYTES_PER_S));
        }
        assert!(low < 120, "at the minimum rate in {low} of 600 periods");
    }

    /// The effect of copies never counts as the latency without copies, however long they go on.
    #[test]
    fn long_copies_do_not_take_their_own_effect_for_normal() {
        let mut pace = CopyThrottle::default();
        let mut now = Time(0);
        // 300 us without copies, and 10 us more for each MiB per second.
        let mut sum = 0;
        for n in 0..20_000u64 {
            let rate = pace.rate().unwrap_or(200 << 20) >> 20;
            period(&mut pace, &mut now, |_| 300 + 10 * rate);
            sum += if n >= 10_000 { rate } else { 0 };
        }
        // The minimum rate adds 160 us, so the controller learns 460 us. It allows twice that, 920 us, which
        // is reached at 62 MiB per second.
        let mean = sum / 10_000;
        assert!((35..75).contains(&mean), "{mean} MiB a second");
    }
}
