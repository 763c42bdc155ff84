//! Records the timeline of a drill: operations, pauses, failures and repairs. The timeline is global, since a
//! process runs one drill at a time and many threads contribute. Outside a drill nothing is recorded.

use crate::health::Health;
use ops::cluster::steps::{self, Step};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

/// An operation that takes this long is a pause.
pub const PAUSE_MIN: Duration = Duration::from_millis(500);
/// If writes are tried, and none succeeds for this long, that is a standstill.
pub const STANDSTILL_MIN: Duration = Duration::from_secs(5);
/// The kind of the operations that neither begin nor end a standstill.
const READS: &str = "reads";
/// Operations are counted in periods of this length, which doubles whenever there would be over `SLOTS_MAX`.
pub const FIRST_TIME_SLOT: Duration = Duration::from_millis(100);
const SLOTS_MAX: usize = 6000;
/// A timeline keeps about this many of the latest marks. Of the pauses, it keeps as many of the latest and of
/// the longest.
const KEPT_MAX: usize = 1000;
/// Marks of one kind within this time count as one.
const MARK_MERGE_WINDOW: Duration = Duration::from_millis(300);

static CURRENT: Mutex<Option<Timeline>> = Mutex::new(None);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkKind {
    /// A fault is injected.
    Failure,
    /// A recovery step, such as the restart of a server.
    Step,
    /// The cluster has recovered.
    Repair,
}

/// An event on the timeline. All times count from the first operation or failure.
#[derive(Clone, Debug)]
pub struct Mark {
    pub at: Duration,
    pub kind: MarkKind,
    pub text: String,
}

/// A period in which at least one operation waited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pause {
    /// Start of the first stalled operation.
    pub from: Duration,
    /// End of the last stalled operation.
    pub to: Duration,
    /// The kinds of operations that stalled.
    pub kinds: BTreeSet<&'static str>,
}

#[derive(Clone, Debug, Default)]
pub struct Timeline {
    origin: Option<(Instant, SystemTime)>,
    /// By kind, the successful operations that have ended in each time slot.
    counts: BTreeMap<&'static str, Vec<u32>>,
    /// How often the time slot has doubled.
    doublings: u32,
    marks: Vec<Mark>,
    pauses: Vec<Pause>,
    pauses_dropped: usize,
    health_before: Option<Health>,
    health_after: Option<Health>,
    /// The operations under way by their numbers, which is the order in which they began.
    running_ops: BTreeMap<u64, (&'static str, Duration)>,
    ops_begun: u64,
    longest_wait: Duration,
    /// When a write has last succeeded.
    last_write: Duration,
    standstills: Vec<Range<Duration>>,
    has_cluster_started: bool,
    /// When the recording has stopped.
    length: Duration,
}

fn with_current<T>(work: impl FnOnce(&mut Timeline) -> T) -> Option<T> {
    CURRENT.lock().expect("never poisoned").as_mut().map(work)
}

/// Starts recording a new timeline.
pub fn begin() {
    steps::watch(mark_step);
    *CURRENT.lock().expect("never poisoned") = Some(Timeline::default());
}

/// Stops recording, and returns the timeline. Operations that still run count with their wait so far.
pub fn end() -> Timeline {
    CURRENT.lock().expect("never poisoned").take().unwrap_or_default().ended()
}

/// What `end` would return now. The recording goes on.
pub fn so_far() -> Timeline {
    with_current(|timeline| timeline.clone()).unwrap_or_default().ended()
}

/// Records the cluster's health before the drill. Of several clusters, the first one counts.
pub(crate) fn set_health_before(health: Health) {
    with_current(|timeline| _ = timeline.health_before.get_or_insert(health));
}

pub(crate) fn health_before() -> Option<Health> {
    with_current(|timeline| timeline.health_before.clone()).flatten()
}

/// Records the cluster's health after the drill. Of several clusters, one that has not recovered counts.
pub(crate) fn set_health_after(health: Health) {
    with_current(|timeline| {
        if timeline.unrecovered().is_empty() {
            timeline.health_after = Some(health);
        }
    });
}

/// The operations under way: the number of each, its kind, and for how long it has waited.
pub(crate) fn running_operations() -> Vec<(u64, &'static str, Duration)> {
    let list = |timeline: &mut Timeline| {
        let now = timeline.now();
        timeline.running_ops.iter().map(|(number, (kind, began))| (*number, *kind, now - *began)).collect()
    };
    with_current(list).unwrap_or_default()
}

fn mark_step(step: Step) {
    match step {
        Step::Started(name) => mark_recovery(MarkKind::Step, format!("{name} is started")),
        Step::Stopped(name) => mark_failure(format!("{name} is stopped")),
        Step::Killed(name) => mark_failure(format!("{name} is killed")),
        Step::Healthy => _ = with_current(|timeline| timeline.has_cluster_started = true),
    }
}

/// Whether a cluster has been healthy since the recording began.
pub fn has_cluster_started() -> bool {
    with_current(|timeline| timeline.has_cluster_started).unwrap_or(false)
}

/// The length of the standstill with this index, and whether it has ended; `None` if it has not begun.
pub fn standstill(index: usize) -> Option<(Duration, bool)> {
    let find = |timeline: &mut Timeline| {
        if timeline.running_ops.values().any(|(kind, _)| *kind != READS) {
            let now = timeline.now();
            timeline.extend_standstill(now);
        }
        let found = timeline.standstills.get(index)?;
        Some((found.end - found.start, found.start < timeline.last_write))
    };
    with_current(find).flatten()
}

/// Records an injected fault.
pub fn mark_failure(text: impl Into<String>) {
    with_current(|timeline| timeline.mark_now(MarkKind::Failure, text.into()));
}

/// Records a step or a repair, but only after a failure, so that a cluster's first start is omitted.
pub fn mark_recovery(kind: MarkKind, text: impl Into<String>) {
    with_current(|timeline| {
        if timeline.marks.last().is_some_and(|last| last.kind != MarkKind::Repair) {
            timeline.mark_now(kind, text.into());
        }
    });
}

/// Returns the kinds of operations that are stalled now, and the pauses that ended later than `after`.
pub fn stalls_and_pauses(after: Duration) -> (BTreeSet<&'static str>, Vec<Pause>) {
    let stalls_and_pauses = |timeline: &mut Timeline| {
        let now = timeline.now();
        let waiting = timeline.running_ops.values().take_while(|(_, began)| now - *began >= PAUSE_MIN);
        let first = timeline.pauses.partition_point(|pause| pause.to <= after);
        (waiting.map(|(kind, _)| *kind).collect(), timeline.pauses[first..].to_vec())
    };
    with_current(stalls_and_pauses).unwrap_or_default()
}

/// A client operation in progress. Dropping it without `done` counts as a failure.
pub struct Operation {
    kind: &'static str,
    began: Instant,
    number: Option<u64>,
}

impl Operation {
    /// Records the start of an operation.
    pub fn begin(kind: &'static str) -> Operation {
        let number = with_current(|timeline| {
            let now = timeline.now();
            timeline.ops_begun += 1;
            timeline.running_ops.insert(timeline.ops_begun, (kind, now));
            timeline.ops_begun
        });
        Operation { kind, began: Instant::now(), number }
    }

    pub fn kind(&self) -> &'static str {
        self.kind
    }

    /// Records the operation's success, and returns its duration.
    pub fn done(self) -> Duration {
        with_current(|timeline| {
            let now = timeline.now();
            timeline.add_success(self.kind, now);
        });
        self.began.elapsed()
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        with_current(|timeline| {
            if let Some((kind, from)) = self.number.and_then(|number| timeline.running_ops.remove(&number)) {
                let to = timeline.now();
                timeline.add_wait(kind, from, to);
            }
        });
    }
}

impl Timeline {
    fn now(&mut self) -> Duration {
        self.origin.get_or_insert_with(|| (Instant::now(), SystemTime::now())).0.elapsed()
    }

    fn ended(mut self) -> Timeline {
        let now = self.now();
        for (kind, from) in std::mem::take(&mut self.running_ops).into_values() {
            self.add_wait(kind, from, now);
        }
        Timeline { length: now, ..self }
    }

    fn mark_now(&mut self, kind: MarkKind, text: String) {
        let at = self.now();
        if self.marks.len() == 2 * KEPT_MAX {
            self.marks.drain(..KEPT_MAX);
        }
        match self.marks.last_mut() {
            Some(last) if last.kind == kind && at - last.at < MARK_MERGE_WINDOW => {
                last.text += &format!("; {text}")
            }
            _ => self.marks.push(Mark { at, kind, text }),
        }
    }

    fn add_success(&mut self, kind: &'static str, now: Duration) {
        while self.slot_of(now) >= SLOTS_MAX {
            self.doublings += 1;
            for counts in self.counts.values_mut() {
                *counts = counts.chunks(2).map(|pair| pair.iter().sum()).collect();
            }
        }

        let slot = self.slot_of(now);
        let counts = self.counts.entry(kind).or_default();
        counts.resize(counts.len().max(slot + 1), 0);
        counts[slot] += 1;
        if kind != READS {
            self.extend_standstill(now);
            self.last_write = now;
        }
    }

    /// Records that a write was under way until `now`.
    fn extend_standstill(&mut self, now: Duration) {
        let from = self.last_write;
        match self.standstills.last_mut() {
            Some(last) if last.start == from => last.end = now,
            _ if now - from >= STANDSTILL_MIN => self.standstills.push(from..now),
            _ => {}
        }
    }

    /// Records a long wait as a pause, merging overlaps. Waits must be added in the order of `to`.
    pub(crate) fn add_wait(&mut self, kind: &'static str, from: Duration, to: Duration) {
        self.longest_wait = self.longest_wait.max(to - from);
        if kind != READS {
            self.extend_standstill(to);
        }
        if to - from >= PAUSE_MIN {
            let mut pause = Pause { from, to, kinds: [kind].into() };
            while let Some(earlier) = self.pauses.pop_if(|earlier| earlier.to >= pause.from) {
                pause.from = pause.from.min(earlier.from);
                pause.kinds.extend(earlier.kinds);
            }
            self.pauses.push(pause);
        }

        if self.pauses.len() == 3 * KEPT_MAX {
            let latest = self.pauses.split_off(2 * KEPT_MAX);
            self.pauses.sort_by_key(|pause| Reverse(pause.to - pause.from));
            self.pauses.truncate(KEPT_MAX);
            self.pauses.sort_by_key(|pause| pause.from);
            self.pauses.extend(latest);
            self.pauses_dropped += KEPT_MAX;
        }
    }

    /// The length of the periods in which operations are counted.
    pub fn time_slot(&self) -> Duration {
        FIRST_TIME_SLOT * (1 << self.doublings)
    }

    /// The index of the time slot that contains a moment.
    pub fn slot_of(&self, at: Duration) -> usize {
        (at.as_millis() / self.time_slot().as_millis()) as usize
    }

    /// The number of all pauses, including those that are no longer kept.
    pub fn pause_count(&self) -> usize {
        self.pauses.len() + self.pauses_dropped
    }

    /// The cluster's health before the drill and after it, as far as it was recorded.
    pub(crate) fn health(&self) -> [Option<&Health>; 2] {
        [self.health_before.as_ref(), self.health_after.as_ref()]
    }

    /// What is still wrong with the cluster after the drill, and was not before it.
    pub(crate) fn unrecovered(&self) -> Vec<String> {
        let before = self.health_before.clone().unwrap_or_default();
        self.health_after.as_ref().map_or(vec![], |after| after.worse_than(&before))
    }

    /// When the timeline began, in nanoseconds since 1970.
    pub fn began_ns(&self) -> i64 {
        let began = self.origin.map_or_else(SystemTime::now, |(_, began)| began);
        began.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos() as i64
    }

    /// By kind, the successful operations that have ended in each time slot.
    pub fn counts(&self) -> &BTreeMap<&'static str, Vec<u32>> {
        &self.counts
    }

    /// The marks, the earliest first.
    pub fn marks(&self) -> &[Mark] {
        &self.marks
    }

    /// The pauses, the earliest first.
    pub fn pauses(&self) -> &[Pause] {
        &self.pauses
    }

    /// The longest time that a single operation took. A pause is longer if waits overlap.
    pub fn longest_wait(&self) -> Duration {
        self.longest_wait
    }

    /// The standstills, the earliest first. They mean something only if the load writes all the time.
    pub fn standstills(&self) -> &[Range<Duration>] {
        &self.standstills
    }

    pub fn length(&self) -> Duration {
        self.length
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_write_ends_a_standstill() {
        let mut timeline = Timeline::default();
        let s = Duration::from_secs;
        timeline.add_success("appends", s(4));
        timeline.add_success(READS, s(20));
        timeline.add_wait("appends", s(4), s(34));
        timeline.add_success("appends", s(51));
        timeline.add_success("appends", s(52));
        timeline.add_wait("appends", s(60), s(60));
        assert_eq!(timeline.standstills(), [s(4)..s(51), s(52)..s(60)]);
    }

    #[test]
    fn a_timeline_of_weeks_stays_small_and_keeps_its_sums_and_its_longest_pause() {
        let mut timeline = Timeline::default();
        let minutes = 30_000;
        for minute in 0..minutes {
            let from = Duration::from_secs(60 * minute);
            timeline.add_wait("appends", from, from + Duration::from_secs(if minute == 7 { 30 } else { 1 }));
            timeline.add_success("appends", from + Duration::from_secs(30));
        }
        let counts = &timeline.counts()["appends"];
        assert!(counts.len() <= SLOTS_MAX && timeline.pauses().len() < 3 * KEPT_MAX);
        assert_eq!(u64::from(counts.iter().sum::<u32>()), minutes);
        assert_eq!(timeline.pause_count() as u64, minutes);
        assert!(timeline.pauses().iter().any(|pause| (pause.to - pause.from).as_secs() == 30));
        assert!(timeline.pauses().is_sorted_by_key(|pause| pause.to));
    }

    #[test]
    fn waits_that_overlap_are_one_pause() {
        let mut timeline = Timeline::default();
        let ms = Duration::from_millis;
        for (kind, from, to) in
            [("a", 0, 499), ("a", 600, 1200), ("b", 1300, 1900), ("c", 1000, 2000), ("a", 2001, 2600)]
        {
            timeline.add_wait(kind, ms(from), ms(to));
        }
        let first = Pause { from: ms(600), to: ms(2000), kinds: ["a", "b", "c"].into() };
        assert_eq!(timeline.pauses(), [first, Pause { from: ms(2001), to: ms(2600), kinds: ["a"].into() }]);
    }
}
