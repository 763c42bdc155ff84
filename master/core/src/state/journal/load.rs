//! Load, space, repairs and clients in each minute of the last day.

use crate::small_map::SmallMap;
use common::wire::figures::trends::MinuteTrend;
use common::wire::figures::{MINUTES_PER_DAY, MinuteLoad};

/// The number of a minute since 1970.
fn minute_of(wall_ns: i64) -> i64 {
    wall_ns.div_euclid(60_000_000_000)
}

pub type LoadHistory = MinuteHistory<MinuteLoad>;
pub type TrendHistory = MinuteHistory<MinuteTrend>;

/// Each record by the number of the minute in which it was recorded.
#[derive(Clone, Debug, Default)]
pub struct MinuteHistory<T>(SmallMap<i64, T>);

impl<T: Clone> MinuteHistory<T> {
    /// Whether the minute that contains `wall_ns` has a record.
    pub fn has_minute(&self, wall_ns: i64) -> bool {
        self.0.contains_key(&minute_of(wall_ns))
    }

    /// The records of the day before this time, each with its age in minutes.
    pub fn day_before(&self, wall_ns: i64) -> Vec<(u32, T)> {
        let now = minute_of(wall_ns);
        let day = self.0.range(now - i64::from(MINUTES_PER_DAY) + 1..=now);
        day.map(|(minute, record)| ((now - minute) as u32, record.clone())).collect()
    }

    /// Adds a record, and drops those that are a day or more away: also future ones, since the clock may have
    /// been set back.
    pub(crate) fn add(&mut self, wall_ns: i64, record: T) {
        let now = minute_of(wall_ns);
        self.0.insert(now, record);
        let ends = |all: &SmallMap<i64, T>| [all.get_min(), all.get_max()].map(|end| end.map(|(at, _)| *at));
        while let Some(other) =
            ends(&self.0).into_iter().flatten().find(|at| at.abs_diff(now) >= MINUTES_PER_DAY.into())
        {
            self.0.remove(&other);
        }
    }

    pub(crate) fn all(&self) -> &SmallMap<i64, T> {
        &self.0
    }

    pub(crate) fn restore(&mut self, list: Vec<(i64, T)>) {
        self.0.extend(list);
    }
}
