//! Guesses whether a disk seeks. A probe reads a distant block and then its neighbour, while the store has
//! nothing else at the disk. Only a seek makes the first read slow and the second quick again and again: busy
//! processors, other users of the disk and a network delay both alike.

use crate::io::{DiskProfile, ProbeTimes};
use common::{Span, Time};

/// A seek takes longer than this, and so many times as long as the read of the next block.
const SEEK_TIME_MIN: Span = Span::from_ms(2);
const SEEK_FACTOR_MIN: u64 = 4;
/// A disk seeks if so many probes of a series say so.
const SEEKS_MIN: u8 = 7;
const SERIES_PROBES_MAX: u8 = 9;
/// A disk that has sought counts as fast after `SERIES_PROBES_MAX` quick probes in a row. So many of them lie
/// in different periods, since the disk's own cache can hide seeks for a while.
const QUICK_PERIODS_MIN: u8 = 3;
const PERIOD: Span = Span::from_ms(10_000);
/// A fast disk is interrupted only when operations of at least this time are so many ahead of the others.
const SLOW_OP: Span = Span::from_ms(4);
const SLOW_OPS_MAX: u8 = 8;
/// After such an interruption, the next one waits this many times as long as it took, up to `PERIOD`.
const PAUSE_FACTOR: u64 = 200;
const PAUSE_MIN: Span = Span::from_ms(1000);
/// A series is given up when the disk completes nothing for this long.
const PATIENCE: Span = Span::from_ms(50);

/// Probes that follow each other, while all other operations wait.
#[derive(Clone, Copy, Debug, Default)]
struct Series {
    began: Time,
    progress_at: Time,
    is_for_slow_ops: bool,
    probes: u8,
    seeks: u8,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Prober {
    profile: DiskProfile,
    /// When the next regular series is due. `None` if the store does not probe.
    due: Option<Time>,
    paused_until: Time,
    series: Option<Series>,
    slow_ops: u8,
    quick_probes: u8,
}

impl Prober {
    pub fn begin(&mut self, now: Time) {
        self.due = Some(now);
    }

    pub fn profile(&self) -> DiskProfile {
        self.profile
    }

    pub fn assume(&mut self, profile: DiskProfile) {
        self.profile = profile;
        self.quick_probes = 0;
    }

    /// Until when other operations wait at most, if the probes need the disk now.
    pub fn holds_until(&self) -> Option<Time> {
        self.series.map(|series| series.progress_at + PATIENCE)
    }

    /// An operation that was no probe has ended.
    pub fn on_op_done(&mut self, now: Time, took: Span) {
        let is_slow = self.due.is_some() && took >= SLOW_OP;
        self.slow_ops =
            if is_slow { SLOW_OPS_MAX.min(self.slow_ops + 1) } else { self.slow_ops.saturating_sub(1) };
        if let Some(series) = &mut self.series {
            series.progress_at = now;
        }
    }

    pub fn begin_series_if_due(&mut self, now: Time, is_idle: bool) {
        let is_fast = self.profile == DiskProfile::Fast;
        let is_regular = self.due.is_some_and(|due| due <= now) && (is_idle || !is_fast);
        let is_for_slow_ops = is_fast && self.slow_ops == SLOW_OPS_MAX && self.paused_until <= now;
        if self.series.is_none() && (is_regular || is_for_slow_ops) {
            self.series = Some(Series { began: now, progress_at: now, is_for_slow_ops, ..Series::default() });
        }
    }

    pub fn end_series_if_stuck(&mut self, now: Time) {
        if self.holds_until().is_some_and(|until| until <= now) {
            self.end_series(now);
        }
    }

    /// Takes the result of a probe. `None` means that it has failed.
    pub fn on_probe(&mut self, now: Time, times: Option<ProbeTimes>) {
        let (Some(series), Some(times)) = (&mut self.series, times) else { return self.end_series(now) };
        let is_quick = times.distant <= SEEK_TIME_MIN;
        let is_seek = !is_quick && times.distant.0 / SEEK_FACTOR_MIN >= times.adjacent.0;
        series.progress_at = now;
        series.probes += 1;
        series.seeks += u8::from(is_seek);
        let Series { probes, seeks, .. } = *series;

        let goes_on = match self.profile {
            DiskProfile::Fast if seeks >= SEEKS_MIN => {
                self.assume(DiskProfile::Seeking);
                false
            }
            DiskProfile::Fast => (seeks > 0 || !is_quick) && probes - seeks <= SERIES_PROBES_MAX - SEEKS_MIN,
            DiskProfile::Seeking => {
                self.quick_probes = if is_seek { 0 } else { self.quick_probes + u8::from(is_quick) };
                if self.quick_probes == SERIES_PROBES_MAX {
                    self.assume(DiskProfile::Fast);
                }
                is_quick && self.quick_probes >= QUICK_PERIODS_MIN
            }
        };
        if !goes_on {
            self.end_series(now);
        }
    }

    fn end_series(&mut self, now: Time) {
        let Some(series) = self.series.take() else { return };
        self.due = Some(now + PERIOD);
        self.slow_ops = 0;
        if series.is_for_slow_ops {
            let pause = Span(now.since(series.began).0.saturating_mul(PAUSE_FACTOR));
            self.paused_until = now + pause.clamp(PAUSE_MIN, PERIOD);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prober() -> Prober {
        let mut prober = Prober::default();
        prober.begin(Time(0));
        prober
    }

    /// Runs the series of a period on an idle disk with these times. Returns the number of its probes.
    fn series(prober: &mut Prober, period: u64, distant_us: u64, adjacent_us: u64) -> usize {
        let now = Time(period * PERIOD.0);
        let times = ProbeTimes { distant: Span(distant_us * 1000), adjacent: Span(adjacent_us * 1000) };
        prober.begin_series_if_due(now, true);
        let mut probes = 0;
        while prober.holds_until().is_some() {
            prober.on_probe(now, ProbeTimes::decode(&times.encode()));
            probes += 1;
        }
        probes
    }

    #[test]
    fn a_disk_seeks_only_if_distance_makes_it_slow() {
        let mut prober = prober();
        assert_eq!(series(&mut prober, 0, 200, 20), 1);
        assert_eq!(series(&mut prober, 1, 9000, 6000), 3);
        assert_eq!(prober.profile(), DiskProfile::Fast);
        assert_eq!(series(&mut prober, 2, 8000, 200), 7);

        for period in 3..6 {
            assert_eq!(prober.profile(), DiskProfile::Seeking);
            series(&mut prober, period, 200, 200);
        }
        assert_eq!(prober.profile(), DiskProfile::Fast);
    }

    #[test]
    fn a_busy_disk_is_interrupted_only_if_it_is_slow_and_not_for_long() {
        let mut prober = prober();
        let mut is_held = |now: Time, took: Span| {
            prober.end_series_if_stuck(now);
            (0..100).for_each(|_| prober.on_op_done(now, took));
            prober.begin_series_if_due(now, false);
            prober.holds_until().is_some()
        };
        assert!(!is_held(Time(0), Span::from_ms(1)));
        assert!(is_held(Time(0), SLOW_OP));
        assert!(!is_held(Time(0) + PATIENCE, SLOW_OP));
    }
}
