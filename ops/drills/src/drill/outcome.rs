//! The results of a drill, and their output as text or JSON.

pub(crate) mod verdict;

use super::Drill;
use super::faults::DrillKind;
use super::load::{ERRORS_LABEL, LINEARIZABLE_LABEL, OpStats};
use crate::soak::Summary;
use crate::timeline::{self, PAUSE_MIN, Timeline};
use common::wire::health::events::Event;
use common_pages::units::format_time;
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;
use std::time::Duration;
use verdict::{DataFinding, Verdict};

/// The waits of one kind of operation.
#[derive(Default)]
pub(super) struct WaitStats {
    /// The longest wait before the fault.
    pub longest_before: Duration,
    /// The longest wait after the fault, for each repeat.
    pub longest_after: Vec<Duration>,
    /// Operations per second before the fault, and after it without the longest wait, for each repeat.
    rates: Vec<[f64; 2]>,
    /// Operations during the fault in percent of those before it, for each repeat.
    load_percents: Vec<f64>,
}

impl WaitStats {
    /// The highest rate before the fault and the lowest one after it, which is the worst case.
    fn rates(&self) -> Option<[f64; 2]> {
        let before = self.rates.iter().map(|rates| rates[0]).reduce(f64::max)?;
        Some([before, self.rates.iter().map(|rates| rates[1]).reduce(f64::min)?])
    }

    /// The median of the load during the fault, in percent of the load before it.
    pub fn percent_during_fault(&self) -> Option<u64> {
        let mut sorted = self.load_percents.clone();
        sorted.sort_by(f64::total_cmp);
        sorted.get(sorted.len().saturating_sub(1) / 2).map(|percent| percent.round() as u64)
    }
}

/// The results of all repeats of a drill. Lost, duplicate or corrupt data fails a drill at once, so there is
/// no count of it.
pub struct Outcome {
    pub(super) drill: &'static Drill,
    pub(super) repeats: u32,
    /// A short description of the cluster.
    pub(crate) cluster: String,
    /// The verdict and its reason, if the drill has not passed.
    failure: Option<(Verdict, String)>,
    /// What is known about the data, if the drill has not passed.
    data: Option<DataFinding>,
    pub(super) timeline: Timeline,
    /// The entries of the masters' event log during the drill.
    pub(crate) events: Vec<Event>,
    pub(super) waits: BTreeMap<&'static str, WaitStats>,
    /// Time from the start of all servers until all stores had a lease.
    pub(super) recovery_times: Vec<Duration>,
    /// Time from the fault until every chunk had all its replicas again.
    pub(super) repair_times: Vec<Duration>,
    counters: BTreeMap<&'static str, u64>,
    /// Further results as free text.
    pub(crate) notes: Vec<String>,
    /// What a soak has done and measured.
    pub(crate) soak: Option<Summary>,
}

impl Outcome {
    pub(crate) fn new(drill: &'static Drill, repeats: u32) -> Outcome {
        Outcome {
            drill,
            repeats,
            cluster: "a new one on this machine".into(),
            failure: None,
            data: None,
            timeline: Timeline::default(),
            events: vec![],
            waits: BTreeMap::new(),
            recovery_times: vec![],
            repair_times: vec![],
            counters: BTreeMap::new(),
            notes: vec![],
            soak: None,
        }
    }

    /// Adds the longest wait after the fault in one repeat.
    pub(super) fn add_wait_after_fault(&mut self, kind: &'static str, longest: Duration) {
        self.waits.entry(kind).or_default().longest_after.push(longest);
    }

    /// Adds the longest wait before the fault.
    pub(super) fn add_wait_before_fault(&mut self, kind: &'static str, longest: Duration) {
        let known = &mut self.waits.entry(kind).or_default().longest_before;
        *known = longest.max(*known);
    }

    /// Adds the longest waits and the rates of one repeat, before the fault and after it.
    pub(super) fn add_op_stats(&mut self, op_stats: BTreeMap<&'static str, [OpStats; 2]>) {
        for (kind, [before, after]) in op_stats {
            self.add_wait_before_fault(kind, before.longest);
            self.add_wait_after_fault(kind, after.longest);
            self.waits.entry(kind).or_default().rates.push([before.per_s(), after.per_s()]);
        }
    }

    /// Adds one repeat's throughput during the fault, in percent of the throughput before it.
    pub(super) fn add_load_during_fault(&mut self, kind: &'static str, percent: f64) {
        self.waits.entry(kind).or_default().load_percents.push(percent);
    }

    pub(crate) fn count(&mut self, what: &'static str, more: u64) {
        *self.counters.entry(what).or_default() += more;
    }

    /// Stops recording the timeline, and stores the drill's verdict. `left` follows the text of an error.
    pub(crate) fn finish(self, done: anyhow::Result<()>, left: &str) -> Outcome {
        let data = done.as_ref().err().and_then(|error| error.downcast_ref::<DataFinding>()).copied();
        let failure = done.err().map(|error| (Verdict::of_error(&error), format!("{error:#}{left}")));
        Outcome { failure, data, timeline: timeline::end(), ..self }
    }

    /// The outcome of a drill that goes on, with the timeline until now. `found` says what has failed so far.
    pub(crate) fn so_far(self, found: Option<String>) -> Outcome {
        let unfinished = "no check has failed so far; the drill still runs, or was killed after this report";
        let failure = found.map_or((Verdict::Unfinished, unfinished.into()), |why| (Verdict::Failed, why));
        Outcome { failure: Some(failure), timeline: timeline::so_far(), ..self }
    }

    /// The outcome of a drill that could not even begin.
    pub fn could_not_run(drill: &'static Drill, repeats: u32, error: &anyhow::Error) -> Outcome {
        let failure = Some((Verdict::CouldNotRun, format!("{}: {error:#}", drill.name)));
        Outcome { failure, ..Outcome::new(drill, repeats) }
    }

    pub(super) fn verdict(&self) -> Verdict {
        match &self.failure {
            Some((verdict, _)) => *verdict,
            None if self.counters.contains_key(ERRORS_LABEL) || !self.standstills().is_empty() => {
                Verdict::PassedWithWarnings
            }
            None if !self.timeline.unrecovered().is_empty() => Verdict::PassedWithWarnings,
            None => Verdict::Passed,
        }
    }

    /// The standstills of `watch`. Other drills interrupt their writes on purpose.
    pub(super) fn standstills(&self) -> &[Range<Duration>] {
        if self.drill.kind == DrillKind::Watch { self.timeline.standstills() } else { &[] }
    }

    /// Why the drill has failed or could not run; `None` if it has passed.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_ref().map(|(_, why)| why.as_str())
    }

    /// The reason for the verdict.
    pub(super) fn reason(&self) -> String {
        if let Some((_, why)) = &self.failure {
            return why.clone();
        }
        let errors = match self.counters.get(ERRORS_LABEL) {
            Some(count) => format!(", but {count} operations ended with an error"),
            None if self.drill.errors_allowed() => String::new(),
            None => ", and no client saw an unexpected error".into(),
        };
        let unrecovered = match self.timeline.unrecovered().join("; ") {
            problems if problems.is_empty() => problems,
            problems => format!("; the cluster has not recovered: {problems}"),
        };
        let waits = self.describe_waits();
        format!("all acknowledged data is there once and unchanged{errors}; {waits}{unrecovered}")
    }

    /// The cluster's health before and after the drill, as far as it is known, each with its label.
    pub(super) fn health_facts(&self) -> impl Iterator<Item = (&'static str, String)> {
        let known = ["Health before", "Health after"].into_iter().zip(self.timeline.health());
        known.filter_map(|(label, health)| Some((label, health?.to_string())))
    }

    /// Whether data was lost, in words.
    pub(super) fn describe_data(&self) -> &'static str {
        match self.data {
            Some(DataFinding::Damaged) => "acknowledged data was lost, duplicated or changed",
            Some(DataFinding::Intact) => {
                "no data was lost: all acknowledged files and records were read back"
            }
            None if self.failure.is_none() => "no data was lost",
            None if self.verdict() == Verdict::Unfinished => "no loss of data has been found so far",
            None if self.timeline.counts().is_empty() && self.verdict() == Verdict::CouldNotRun => {
                "the drill has not verified any data"
            }
            // With `--keep-going`, a soak makes its last checks after a finding, too.
            None if self.soak.is_some() => "not all checks have passed, so a loss of data is not ruled out",
            None => "the drill ended before all its checks, so a loss of data is not ruled out",
        }
    }

    fn describe_waits(&self) -> String {
        let still: Duration = self.standstills().iter().map(|time| time.end - time.start).sum();
        if !still.is_zero() {
            return format!(
                "all writes stood still for {} of {}",
                format_seconds(still),
                format_seconds(self.timeline.length())
            );
        }
        let pauses = self.timeline.pauses();
        let longest_wait = self.timeline.longest_wait();
        match pauses.iter().map(|pause| pause.to - pause.from).max() {
            None => format!("no operation waited for {}", format_seconds(PAUSE_MIN)),
            // Under overload, short waits overlap without a gap, although operations complete all the time.
            Some(longest) if longest > longest_wait + PAUSE_MIN => format!(
                "some operations were slow during {}, but none waited for more than {}",
                format_seconds(longest),
                format_seconds(longest_wait)
            ),
            Some(only) if pauses.len() == 1 => format!("there was one pause, of {}", format_seconds(only)),
            Some(longest) => {
                format!(
                    "the longest of {} pauses took {}",
                    self.timeline.pause_count(),
                    format_seconds(longest)
                )
            }
        }
    }

    /// One line of text for each counter.
    pub(crate) fn counter_lines(&self) -> Vec<String> {
        let words = |what| {
            if what == LINEARIZABLE_LABEL {
                "reads and writes of shared blocks in a consistent order"
            } else {
                what
            }
        };
        self.counters.iter().map(|(what, n)| format!("{n} {}", words(*what))).collect()
    }

    /// The results as text.
    pub fn text(&self) -> String {
        let times = if self.repeats == 1 { String::new() } else { format!(", {} times", self.repeats) };
        let mut text = format!("{}: {}{times}\n", self.drill.name, self.drill.description);
        let mut line = |words: String| {
            let _ = writeln!(text, "  {words}");
        };
        let in_units =
            |ms: u64| if ms < 1000 { format!("{ms} ms") } else { format_time(Duration::from_millis(ms)) };
        let shown = |times: &[Duration]| match (times.len(), percentiles_ms(times)) {
            (1, (.., only)) => format!("{:>9}", in_units(only)),
            (_, (median, _, max)) => format!("{:>9}, median {}", in_units(max), in_units(median)),
        };
        for (kind, gaps) in &self.waits {
            let mut more = String::new();
            if !gaps.longest_before.is_zero() {
                more += &format!("; {} before the fault", format_time(gaps.longest_before));
            }
            if let Some([before, after]) = gaps.rates() {
                more += &format!("; {before:.0}/s before, {after:.0}/s after");
            }
            if let Some(percent) = gaps.percent_during_fault() {
                more += &format!("; {percent} % of the load during the fault");
            }
            line(format!("longest wait of {kind:<12} {}{more}", shown(&gaps.longest_after)));
        }
        for (what, times) in
            [("healthy again after", &self.recovery_times), ("all replicas again after", &self.repair_times)]
        {
            if !times.is_empty() {
                line(format!("{what:<28} {}", shown(times)));
            }
        }
        self.notes.iter().for_each(|note| line(note.clone()));
        self.soak.iter().flat_map(Summary::lines).for_each(&mut line);
        self.health_facts().for_each(|(label, health)| line(format!("{}: {health}", label.to_lowercase())));
        let last_line = format!("{}: {}\n", self.verdict().text(), self.reason());
        if self.failure.is_some() {
            if self.timeline.longest_wait() >= PAUSE_MIN {
                line(format!("an operation waited for {}", format_seconds(self.timeline.longest_wait())));
            }
            line(self.describe_data().into());
            return text + &last_line;
        }
        let errors = if self.drill.errors_allowed() {
            "errors allowed".into()
        } else if self.soak.is_some() {
            "unexplained errors 0".into()
        } else {
            format!("errors {}", self.counters.get(ERRORS_LABEL).unwrap_or(&0))
        };
        line(format!("{}; lost 0, duplicated 0, corrupt 0, {errors}", self.counter_lines().join(", ")));
        text + &last_line
    }

    /// The results as one line of JSON.
    pub fn json(&self) -> String {
        let of_kind = |gaps: &WaitStats| {
            let (p50, p99, max) = percentiles_ms(&gaps.longest_after);
            let [most_before, least_after] = gaps.rates().map_or([None; 2], |rates| rates.map(Some));
            json!({"p50": p50, "p99": p99, "max": max, "before": gaps.longest_before.as_millis() as u64,
                    "per_s_before_most": most_before, "per_s_after_least": least_after,
                    "load_during_fault_percent": gaps.percent_during_fault()})
        };
        let gaps: BTreeMap<_, _> = self.waits.iter().map(|(kind, gaps)| (*kind, of_kind(gaps))).collect();
        let spread_of = |times: &[Duration]| {
            let (p50, p99, max) = percentiles_ms(times);
            (!times.is_empty()).then(|| json!({"p50": p50, "p99": p99, "max": max}))
        };
        let ms = |time: Duration| time.as_millis() as u64;
        let pauses = self.timeline.pauses().iter();
        let pauses = pauses.map(
            |pause| json!({"at_ms": ms(pause.from), "ms": ms(pause.to - pause.from), "kinds": pause.kinds}),
        );
        let standstills = self
            .standstills()
            .iter()
            .map(|time| json!({"at_ms": ms(time.start), "ms": ms(time.end - time.start)}));
        let [before, after] = self.timeline.health().map(|health| health.map(|health| health.lines()));
        let damaged = self.failure.is_none().then_some(0);
        json!({
            "passed": self.failure.is_none(), "reason": self.reason(), "pauses": Vec::from_iter(pauses),
            "verdict": self.verdict().text(), "standstills": Vec::from_iter(standstills),
            "drill": self.drill.name, "repeats": self.repeats, "gap_ms": gaps, "counts": self.counters,
            "healthy_ms": spread_of(&self.recovery_times), "all_members_ms": spread_of(&self.repair_times),
            "notes": self.notes, "lost": damaged, "duplicated": damaged, "corrupt": damaged,
            "health_before": before, "health_after": after, "soak": self.soak.as_ref().map(Summary::json),
        })
        .to_string()
    }
}

/// Formats a duration in seconds.
pub(crate) fn format_seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

/// Median, 99th percentile and maximum in milliseconds.
pub(super) fn percentiles_ms(times: &[Duration]) -> (u64, u64, u64) {
    let mut sorted: Vec<u64> = times.iter().map(|t| t.as_millis() as u64).collect();
    sorted.sort_unstable();
    let at = |q: f64| {
        let n = ((sorted.len() as f64 * q).ceil() as usize).max(1);
        sorted.get(n - 1).copied().unwrap_or(0)
    };
    (at(0.5), at(0.99), at(1.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drill::report;
    use crate::drill::table::HEADINGS;

    #[test]
    fn a_drill_without_its_tool_could_not_run() {
        let error = ops::net::run_tool("cairn-no-such-tool", &[]).unwrap_err().context("round 0");
        let outcome = Outcome::new(Drill::named("closed-port").unwrap(), 1).finish(Err(error), "");
        assert!(outcome.failure().is_some());
        let cells = outcome.cells().unwrap();
        assert_eq!(cells.len(), HEADINGS.len());
        assert!(cells.iter().any(|cell| cell == "could not run"), "{cells:?}");
        for text in [outcome.text(), report(&[outcome])] {
            assert!(text.contains("could not run: round 0: start cairn-no-such-tool"), "{text}");
        }
    }

    #[test]
    fn a_failed_drill_names_its_longest_wait_and_says_whether_data_was_lost() {
        let error = || anyhow::anyhow!("append");
        for (error, expected) in [
            (error(), "is not ruled out"),
            (error().context(DataFinding::Intact), "were read back"),
            (error().context(DataFinding::Damaged), "lost, duplicated or changed"),
        ] {
            let outcome = Outcome::new(Drill::named("leader-kill").unwrap(), 1);
            let mut outcome = outcome.finish(Err(error.context("round 0")), "");
            outcome.timeline.add_wait("appends", Duration::ZERO, Duration::from_secs(30));
            assert_eq!(outcome.verdict(), Verdict::Failed);
            for text in [outcome.text(), report(&[outcome])] {
                assert!(text.contains(expected) && text.contains("30.0 s"), "{text}");
                assert!(!text.contains("<h2>Checks"), "{text}");
            }
        }
    }

    #[test]
    fn a_report_with_errors_is_not_green() {
        let mut outcome = Outcome::new(Drill::named("leader-kill").unwrap(), 1);
        outcome.count(ERRORS_LABEL, 17);
        let page = report(&[outcome]);
        assert!(
            page.contains("<section class=\"reduced\">") && page.contains("Passed with warnings"),
            "{page}"
        );
    }

    #[test]
    fn short_waits_that_overlap_are_not_called_one_long_pause() {
        let mut outcome = Outcome::new(Drill::named("busy-disks").unwrap(), 1);
        for second in 0..14 {
            outcome.timeline.add_wait("reads", Duration::from_secs(second), Duration::from_secs(second + 2));
        }
        let expected = "some operations were slow during 15.0 s, but none waited for more than 2.0 s";
        assert_eq!(outcome.describe_waits(), expected);
    }

    #[test]
    fn the_load_during_a_fault_is_compared_with_that_before() {
        let mut outcome = Outcome::new(Drill::named("server-pause").unwrap(), 3);
        for (percent, ms) in [(10.4, 5), (70.0, 2000), (64.6, 9)] {
            outcome.add_wait_after_fault("appends", Duration::from_millis(ms));
            outcome.add_load_during_fault("appends", percent);
        }
        outcome.add_load_during_fault("reads", 99.0);
        let json: serde_json::Value = serde_json::from_str(&outcome.json()).unwrap();
        assert_eq!(json["gap_ms"]["appends"]["load_during_fault_percent"], 65);
        assert!(outcome.text().contains("65 % of the load during the fault"), "{}", outcome.text());
        let cells = outcome.cells().unwrap();
        assert_eq!((cells.len(), cells.last().unwrap().as_str()), (HEADINGS.len(), "65 / 99"));
    }
}
