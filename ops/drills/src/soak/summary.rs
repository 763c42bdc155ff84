//! What a soak has done and measured so far, in bounded memory.

mod page;

use super::action::{Action, Family};
use super::faults::Ending;
use crate::drill::outcome::verdict::DataFinding;
use ops::cannot_run::CannotRun;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// Even a run that keeps going ends with this many findings.
const FINDINGS_MAX: usize = 100;
/// Each gauge has at most this many points, whose period doubles as the run goes on.
const POINTS_MAX: usize = 400;
const FIRST_PERIOD: Duration = Duration::from_secs(2);
/// A gauge has to return below its ceiling within this time. The data of killed programs stays for ten minutes.
const RETURN_WITHIN: Duration = Duration::from_secs(900);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gauge {
    /// The longest wait of an operation, in seconds.
    Wait,
    /// The memory of the largest process of a group, in MiB.
    Memory(&'static str),
    Descriptors(&'static str),
    /// Of all stores that are up, in MiB.
    Used,
    Capacity,
}

impl Gauge {
    /// How far it may stay above its first value. That covers caches and buffers, and the users' files.
    fn allowance(self) -> f64 {
        match self {
            Gauge::Memory(_) => 384.0,
            Gauge::Descriptors(_) => 1024.0,
            Gauge::Used => 2048.0,
            Gauge::Wait | Gauge::Capacity => f64::INFINITY,
        }
    }

    fn text(self) -> String {
        match self {
            Gauge::Wait => "seconds of the longest wait".into(),
            Gauge::Memory(group) => format!("MiB of memory of {group}"),
            Gauge::Descriptors(group) => format!("descriptors of {group}"),
            Gauge::Used => "MiB in use on the stores".into(),
            Gauge::Capacity => "MiB of capacity".into(),
        }
    }
}

#[derive(Clone, Debug)]
struct Series {
    /// The highest value in each period.
    points: Vec<Option<f64>>,
    ceiling: f64,
    last: f64,
    /// When the value was last below its ceiling.
    returned: Duration,
}

#[derive(Clone, Debug)]
pub(crate) struct Summary {
    seed: u64,
    episodes: u64,
    steps: BTreeMap<(Action, Ending), u64>,
    /// The steps that are under way.
    running: Vec<Action>,
    /// How often two actions were under way at once. The first is not the greater one.
    pairs: BTreeMap<(Action, Action), u64>,
    counters: BTreeMap<&'static str, u64>,
    findings: Vec<(Duration, String)>,
    is_data_damaged: bool,
    is_machine_at_fault: bool,
    period: Duration,
    gauges: BTreeMap<Gauge, Series>,
}

impl Summary {
    pub(super) fn new(seed: u64) -> Summary {
        Summary {
            seed,
            episodes: 0,
            steps: BTreeMap::new(),
            running: vec![],
            pairs: BTreeMap::new(),
            counters: BTreeMap::new(),
            findings: vec![],
            is_data_damaged: false,
            is_machine_at_fault: false,
            period: FIRST_PERIOD,
            gauges: BTreeMap::new(),
        }
    }

    pub(super) fn begin_episode(&mut self) {
        self.episodes += 1;
    }

    pub(super) fn begin_step(&mut self, action: Action) {
        for other in &self.running {
            *self.pairs.entry((action.min(*other), action.max(*other))).or_default() += 1;
        }
        self.running.push(action);
    }

    /// `has_begun` says whether `begin_step` was called for it.
    pub(super) fn end_step(&mut self, action: Action, has_begun: bool, ending: Ending) {
        if let Some(at) = self.running.iter().position(|other| *other == action).filter(|_| has_begun) {
            self.running.swap_remove(at);
        }
        *self.steps.entry((action, ending)).or_default() += 1;
    }

    pub(super) fn count(&mut self, what: &'static str, more: u64) {
        *self.counters.entry(what).or_default() += more;
    }

    pub(super) fn counters(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.counters.iter().map(|(what, count)| (*what, *count))
    }

    /// Returns whether the run has had as many findings as it can keep.
    pub(super) fn add_finding(&mut self, now: Duration, error: &anyhow::Error) -> bool {
        self.is_data_damaged |= error.downcast_ref() == Some(&DataFinding::Damaged);
        self.is_machine_at_fault |= self.findings.is_empty() && error.is::<CannotRun>();
        self.findings.push((now, format!("{error:#}")));
        self.findings.len() >= FINDINGS_MAX
    }

    /// The error of the whole run, if a check has failed.
    pub(super) fn error(&self) -> Option<anyhow::Error> {
        let (_, first) = self.findings.first()?;
        let text = match self.findings.len() {
            1 => first.clone(),
            count => format!("{count} findings; the first: {first}"),
        };
        Some(match (self.is_data_damaged, self.is_machine_at_fault) {
            (true, _) => anyhow::anyhow!(DataFinding::Damaged).context(text),
            (_, true) => CannotRun(text).into(),
            _ => anyhow::anyhow!(text),
        })
    }

    pub(super) fn measure(&mut self, now: Duration, gauge: Gauge, value: f64) {
        while now >= self.period * POINTS_MAX as u32 {
            self.period *= 2;
            for series in self.gauges.values_mut() {
                let highest = |pair: &[Option<f64>]| pair.iter().flatten().copied().reduce(f64::max);
                series.points = series.points.chunks(2).map(highest).collect();
            }
        }

        let first =
            || Series { points: vec![], ceiling: value + gauge.allowance(), last: value, returned: now };
        let series = self.gauges.entry(gauge).or_insert_with(first);
        let index = (now.as_millis() / self.period.as_millis()) as usize;
        series.points.resize(series.points.len().max(index + 1), None);
        series.points[index] = Some(series.points[index].map_or(value, |earlier| earlier.max(value)));
        series.last = value;
        if value <= series.ceiling {
            series.returned = now;
        }
    }

    /// Describes a gauge that has not returned in time. It gets as much time again.
    pub(super) fn take_leak(&mut self, now: Duration) -> Option<String> {
        let is_late = |series: &Series| series.last > series.ceiling && now > series.returned + RETURN_WITHIN;
        let (gauge, series) = self.gauges.iter_mut().find(|(_, series)| is_late(series))?;
        series.returned = now;
        Some(format!(
            "for {} min, {}",
            RETURN_WITHIN.as_secs() / 60,
            Summary::describe_excess(*gauge, series)
        ))
    }

    /// Describes a gauge of a process that is above its ceiling now.
    pub(super) fn excess(&self) -> Option<String> {
        let mut gauges = self.gauges.iter().filter(|(gauge, _)| **gauge != Gauge::Used);
        let (gauge, series) = gauges.find(|(_, series)| series.last > series.ceiling)?;
        Some(Summary::describe_excess(*gauge, series))
    }

    fn describe_excess(gauge: Gauge, series: &Series) -> String {
        format!(
            "the {} have not returned below {:.0}, and are {:.0}",
            gauge.text(),
            series.ceiling,
            series.last
        )
    }

    fn steps_of(&self, action: Action, ending: Ending) -> u64 {
        self.steps.get(&(action, ending)).copied().unwrap_or(0)
    }

    fn done_of(&self, family: Family) -> u64 {
        let actions = Action::ALL.iter().filter(|action| action.family() == family);
        actions.map(|action| self.steps_of(*action, Ending::Done)).sum()
    }

    pub(super) fn has_steps(&self) -> bool {
        self.steps.keys().any(|(_, ending)| *ending == Ending::Done)
    }

    /// What the run has contained so far.
    pub(super) fn progress(&self) -> String {
        let [faults, procedures, bursts] =
            [Family::Fault, Family::Procedure, Family::Burst].map(|it| self.done_of(it));
        let possible = Action::ALL.len() * (Action::ALL.len() + 1) / 2;
        format!(
            "episodes {}, faults {faults}, procedures {procedures}, bursts {bursts}, pairs that have overlapped {} of \
             {possible}, findings {}",
            self.episodes,
            self.pairs.len(),
            self.findings.len()
        )
    }

    /// The lines for the text of the drill's result.
    pub(crate) fn lines(&self) -> Vec<String> {
        let findings =
            self.findings.iter().map(|(at, text)| format!("found after {} s: {text}", at.as_secs()));
        [self.progress()].into_iter().chain(findings).collect()
    }

    pub(crate) fn json(&self) -> serde_json::Value {
        let steps = Action::ALL.iter().map(|action| {
            let [done, declined, skipped] = ENDINGS.map(|ending| self.steps_of(*action, ending));
            (action.name(), json!({"done": done, "declined": declined, "skipped": skipped}))
        });
        let pairs =
            self.pairs.iter().map(|((one, other), count)| json!({"actions": [one, other], "count": count}));
        let findings =
            self.findings.iter().map(|(at, text)| json!({"at_ms": at.as_millis() as u64, "text": text}));
        json!({
            "seed": self.seed, "episodes": self.episodes, "steps": BTreeMap::from_iter(steps),
            "pairs": Vec::from_iter(pairs), "findings": Vec::from_iter(findings),
        })
    }
}

const ENDINGS: [Ending; 3] = [Ending::Done, Ending::Declined, Ending::Skipped];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_steps_that_are_under_way_together_are_a_pair() {
        let mut summary = Summary::new(0);
        summary.begin_step(Action::PowerCut);
        summary.end_step(Action::PowerCut, false, Ending::Skipped);
        summary.begin_step(Action::KillMaster);
        summary.end_step(Action::PowerCut, true, Ending::Done);
        summary.end_step(Action::KillMaster, true, Ending::Done);
        summary.begin_step(Action::Maintenance);
        assert_eq!(summary.json()["pairs"], json!([{"actions": ["kill-master", "power-cut"], "count": 1}]));
    }

    #[test]
    fn a_gauge_may_rise_for_a_while_but_not_stay_high_and_weeks_need_few_points() {
        let gauge = Gauge::Descriptors("masters");
        let minute = |number: u64| Duration::from_secs(60 * number);
        let mut summary = Summary::new(0);
        for number in 0..30_000 {
            summary.measure(minute(number), gauge, if number % 10 == 0 { 50.0 } else { 5000.0 });
            assert_eq!(summary.take_leak(minute(number)), None);
        }
        assert!(summary.gauges[&gauge].points.len() <= POINTS_MAX);

        summary.measure(minute(30_006), gauge, 1100.0);
        let expected = "for 15 min, the descriptors of masters have not returned below 1074, and are 1100";
        assert_eq!(summary.take_leak(minute(30_006)).as_deref(), Some(expected));
    }
}
