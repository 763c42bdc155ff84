//! Records the timeline of a drill: operations, pauses, failures and repairs. The timeline is global, since a
//! process runs one drill at a time and many threads contribute. Outside a drill nothing is recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

/// An operation that takes this long is a pause.
pub const PAUSE_MIN: Duration = Duration::from_millis(500);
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
}

fn with_current<T>(work: impl FnOnce(&mut Timeline) -> T) -> Option<T> {
    CURRENT.lock().expect("never poisoned").as_mut().map(work)
}

/// Starts recording a new timeline.
pub fn begin() {
    *CURRENT.lock().expect("never poisoned") = Some(Timeline::default());
}

/// Stops recording, and returns the timeline.
pub fn end() -> Timeline {
    CURRENT.lock().expect("never poisoned").take().unwrap_or_default()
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
            let slot = (timeline.now().as_millis() / TIME_SLOT.as_millis()) as usize;
            let counts = timeline.counts.entry(self.kind).or_default();
            counts.resize(counts.len().max(slot + 1), 0);
            counts[slot] += 1;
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

    /// Records a long wait as a pause, merging overlaps. Waits must be added in the order of `to`.
    fn add_wait(&mut self, kind: &'static str, from: Duration, to: Duration) {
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_that_overlap_are_one_pause() {
        let (mut timeline, ms) = (Timeline::default(), Duration::from_millis);
        for (kind, from, to) in
            [("a", 0, 499), ("a", 600, 1200), ("b", 1300, 1900), ("c", 1000, 2000), ("a", 2001, 2600)]
        {
            timeline.add_wait(kind, ms(from), ms(to));
        }
        let first = Pause { from: ms(600), to: ms(2000), kinds: ["a", "b", "c"].into() };
        assert_eq!(timeline.pauses(), [first, Pause { from: ms(2001), to: ms(2600), kinds: ["a"].into() }]);
    }
}
