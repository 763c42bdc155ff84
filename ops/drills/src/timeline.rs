//! Records the timeline of a drill: operations, pauses, failures and repairs. The timeline is global, since a
//! process runs one drill at a time and many threads contribute. Outside a drill nothing is recorded.

use ops::cluster::steps::{self, Step};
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
/// Operations are counted in periods of this length.
pub const TIME_SLOT: Duration = Duration::from_millis(100);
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
    /// By kind, the successful operations that have ended in each `TIME_SLOT`.
    counts: BTreeMap<&'static str, Vec<u32>>,
    marks: Vec<Mark>,
    pauses: Vec<Pause>,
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
    let mut timeline = CURRENT.lock().expect("never poisoned").take().unwrap_or_default();
    let now = timeline.now();
    for (kind, from) in std::mem::take(&mut timeline.running_ops).into_values() {
        timeline.add_wait(kind, from, now);
    }
    Timeline { length: now, ..timeline }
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

    fn mark_now(&mut self, kind: MarkKind, text: String) {
        let at = self.now();
        match self.marks.last_mut() {
            Some(last) if last.kind == kind && at - last.at < MARK_MERGE_WINDOW => {
                last.text += &format!("; {text}")
            }
            _ => self.marks.push(Mark { at, kind, text }),
        }
    }

    fn add_success(&mut self, kind: &'static str, now: Duration) {
        let slot = (now.as_millis() / TIME_SLOT.as_millis()) as usize;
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
    }

    /// When the timeline began, in nanoseconds since 1970.
    pub fn began_ns(&self) -> i64 {
        let began = self.origin.map_or_else(SystemTime::now, |(_, began)| began);
        began.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos() as i64
    }

    /// By kind, the successful operations that have ended in each `TIME_SLOT`.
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
