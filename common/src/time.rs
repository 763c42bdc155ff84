//! Moments and periods as plain numbers. Nothing here reads a clock: the time is always an argument.

use std::fmt;
use std::ops::{Add, Sub};

/// A moment on the host's boot-time clock, in nanoseconds. Moments of different hosts cannot be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

/// A period, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(pub u64);

impl Time {
    /// Later than every real moment.
    pub const NEVER: Time = Time(u64::MAX);

    /// The time since `earlier`, or zero if that is later.
    pub fn since(self, earlier: Time) -> Span {
        Span(self.0.saturating_sub(earlier.0))
    }
}

impl Span {
    /// A period of `ms` milliseconds, or the longest possible one: `ms` may come from the network.
    pub const fn from_ms(ms: u64) -> Span {
        Span(ms.saturating_mul(1_000_000))
    }

    /// Whole milliseconds, rounded up.
    pub const fn ms_up(self) -> u64 {
        self.0.div_ceil(1_000_000)
    }
}

impl Add<Span> for Time {
    type Output = Time;
    fn add(self, span: Span) -> Time {
        Time(self.0.saturating_add(span.0))
    }
}

impl Sub<Span> for Time {
    type Output = Time;
    fn sub(self, span: Span) -> Time {
        Time(self.0.saturating_sub(span.0))
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} ms", self.0 as f64 / 1e6)
    }
}

/// The modification and change times of a file after a write at `at_ns`, in nanoseconds since 1970. Masters
/// and mounts share this function, so that they agree.
///
/// The modification time becomes `at_ns`, unless it is ahead of `at_ns` by less than a second. That is clock
/// skew, so the time advances by 1 ns instead of going back. A modification time later than the change time
/// was set by a program, and is always replaced.
///
/// The change time advances with every new write, because versions and ETags are derived from it.
pub fn after_write(mtime_ns: i64, ctime_ns: i64, at_ns: i64) -> (i64, i64) {
    const SKEW_NS_MAX: i64 = 1_000_000_000;
    if mtime_ns == at_ns {
        return (mtime_ns, ctime_ns.max(mtime_ns));
    }
    let is_just_ahead = (1..SKEW_NS_MAX).contains(&mtime_ns.saturating_sub(at_ns)) && mtime_ns <= ctime_ns;
    let mtime_ns = if is_just_ahead { mtime_ns.saturating_add(1) } else { at_ns };
    (mtime_ns, ctime_ns.saturating_add(1).max(mtime_ns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_changes_both_times_and_counts_once() {
        assert_eq!(after_write(5, 7, 9), (9, 9));
        assert_eq!(after_write(9, 9, 9), (9, 9), "it was reported already");
        assert_eq!(after_write(5, 20, 9), (9, 21), "its mode was changed since");
        assert_eq!(after_write(15, 20, 9), (16, 21), "the clock of the machine is a little behind");
        assert_eq!(after_write(2 << 30, 2 << 30, 9), (9, (2 << 30) + 1), "another clock was far ahead");
        assert_eq!(after_write(99, 7, 9), (9, 9), "it was set to the future");
    }
}
