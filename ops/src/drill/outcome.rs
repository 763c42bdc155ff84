//! The results of a drill, and their output as text, JSON, or a row of a table.

use super::load::OpStats;
use super::{DRILLS, Drill};
use anyhow::Context;
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

/// The waits of one kind of operation.
#[derive(Default)]
struct Gaps {
    /// The longest wait before the fault.
    before: Duration,
    /// The longest wait after the fault, for each repeat.
    after: Vec<Duration>,
    /// Operations per second before the fault, and after it without the longest wait, for each repeat.
    rates: Vec<[f64; 2]>,
    /// Operations during the fault in percent of those before it, for each repeat.
    during_fault: Vec<f64>,
}

impl Gaps {
    /// The highest rate before the fault and the lowest one after it, which is the worst case.
    fn rates(&self) -> Option<[f64; 2]> {
        let before = self.rates.iter().map(|rates| rates[0]).reduce(f64::max)?;
        Some([before, self.rates.iter().map(|rates| rates[1]).reduce(f64::min)?])
    }

    /// The median of the load during the fault, in percent of the load before it.
    fn percent_during_fault(&self) -> Option<u64> {
        let mut sorted = self.during_fault.clone();
        sorted.sort_by(f64::total_cmp);
        sorted.get(sorted.len().saturating_sub(1) / 2).map(|percent| percent.round() as u64)
    }
}

/// The results of all repeats of a drill. Lost, duplicate or corrupt data fails a drill at once, so there is
/// no count of it.
pub struct Outcome {
    drill: &'static Drill,
    repeats: u32,
    gaps: BTreeMap<&'static str, Gaps>,
    /// Time from the start of all servers until all stores had a lease.
    pub(super) recovery: Vec<Duration>,
    /// Time from the fault until every chunk had all its replicas again.
    pub(super) repair_times: Vec<Duration>,
    facts: BTreeMap<&'static str, u64>,
    /// Other results.
    pub(super) notes: Vec<String>,
}

impl Outcome {
    pub(super) fn new(drill: &'static Drill, repeats: u32) -> Outcome {
        Outcome {
            drill,
            repeats,
            gaps: BTreeMap::new(),
            recovery: vec![],
            repair_times: vec![],
            facts: BTreeMap::new(),
            notes: vec![],
        }
    }

    /// Adds the longest wait after the fault in one repeat.
    pub(super) fn add_wait_after_fault(&mut self, kind: &'static str, longest: Duration) {
        self.gaps.entry(kind).or_default().after.push(longest);
    }

    /// Adds the longest wait before the fault.
    pub(super) fn add_wait_before_fault(&mut self, kind: &'static str, longest: Duration) {
        let known = &mut self.gaps.entry(kind).or_default().before;
        *known = longest.max(*known);
    }

    /// Adds the longest waits and the rates of one repeat, before the fault and after it.
    pub(super) fn add_sides(&mut self, sides: BTreeMap<&'static str, [OpStats; 2]>) {
        for (kind, [before, after]) in sides {
            self.add_wait_before_fault(kind, before.longest);
            self.add_wait_after_fault(kind, after.longest);
            self.gaps.entry(kind).or_default().rates.push([before.per_s(), after.per_s()]);
        }
    }

    /// Adds how much was done during the fault of one repeat, in percent of the same time before it.
    pub(super) fn add_load_during_fault(&mut self, kind: &'static str, percent: f64) {
        self.gaps.entry(kind).or_default().during_fault.push(percent);
    }

    /// Increases a counter.
    pub(super) fn count(&mut self, what: &'static str, more: u64) {
        *self.facts.entry(what).or_default() += more;
    }

    /// The results as text.
    pub fn text(&self) -> String {
        let mut text = format!("{}: {}, {} times\n", self.drill.name, self.drill.description, self.repeats);
        let mut line = |words: String| {
            let _ = writeln!(text, "  {words}");
        };
        for (kind, gaps) in &self.gaps {
            let (p50, p99, max) = spread(&gaps.after);
            let before = gaps.before.as_millis();
            let rates = gaps.rates().map_or(String::new(), |[before, after]| {
                format!("   at most {before:.0}/s before, at least {after:.0}/s after")
            });
            let during = gaps.percent_during_fault();
            let during = during
                .map_or(String::new(), |percent| format!("   {percent} % of the load during the fault"));
            line(format!(
                "longest gap of {kind:<10} p50 {p50:>6} ms   p99 {p99:>6} ms   max {max:>6} ms   before {before:>5} ms{rates}{during}"
            ));
        }
        if !self.recovery.is_empty() {
            let (p50, _, max) = spread(&self.recovery);
            line(format!("healthy again after      p50 {p50:>6} ms   max {max:>6} ms"));
        }
        if !self.repair_times.is_empty() {
            let (p50, _, max) = spread(&self.repair_times);
            line(format!("all members again after  p50 {p50:>6} ms   max {max:>6} ms"));
        }
        self.notes.iter().for_each(|note| line(note.clone()));
        let facts: Vec<String> = self.facts.iter().map(|(what, n)| format!("{n} {what}")).collect();
        let errors = if self.drill.errors_allowed() { "errors allowed" } else { "errors 0" };
        line(format!("{}; lost 0, duplicated 0, corrupt 0, {errors}", facts.join(", ")));
        text
    }

    /// The results as one line of JSON.
    pub fn json(&self) -> String {
        let of_kind = |gaps: &Gaps| {
            let (p50, p99, max) = spread(&gaps.after);
            let [most_before, least_after] = gaps.rates().map_or([None; 2], |rates| rates.map(Some));
            json!({"p50": p50, "p99": p99, "max": max, "before": gaps.before.as_millis() as u64,
                    "per_s_before_most": most_before, "per_s_after_least": least_after,
                    "load_during_fault_percent": gaps.percent_during_fault()})
        };
        let gaps: BTreeMap<_, _> = self.gaps.iter().map(|(kind, gaps)| (*kind, of_kind(gaps))).collect();
        let spread_of = |times: &[Duration]| {
            let (p50, p99, max) = spread(times);
            (!times.is_empty()).then(|| json!({"p50": p50, "p99": p99, "max": max}))
        };
        json!({
            "drill": self.drill.name, "repeats": self.repeats, "gap_ms": gaps, "counts": self.facts,
            "healthy_ms": spread_of(&self.recovery), "all_members_ms": spread_of(&self.repair_times),
            "notes": self.notes, "lost": 0, "duplicated": 0, "corrupt": 0,
        })
        .to_string()
    }

    /// The results as the cells below `HEADINGS`; `None` if the drill measures no times.
    fn cells(&self) -> Option<Vec<String>> {
        if self.gaps.is_empty() && self.repair_times.is_empty() {
            return None;
        }
        let cell = |kind: &str| match self.gaps.get(kind).map(|gaps| spread(&gaps.after)) {
            Some((p50, _, max)) => format!("{p50} / {max}"),
            None => "-".into(),
        };
        let columns: Vec<String> = COLUMNS.iter().map(|kind| cell(kind)).collect();
        let whole = match self.repair_times.is_empty() {
            true => "-".into(),
            false => format!("{:.1}", f64::from(spread(&self.repair_times).2 as u32) / 1e3),
        };
        let others = self.gaps.keys().filter(|kind| !COLUMNS.contains(kind));
        let others: Vec<String> = others.map(|kind| format!("{kind}: {}", cell(kind))).collect();
        let during = |kind: &&str| self.gaps.get(*kind)?.percent_during_fault();
        let during: Vec<String> =
            COLUMNS.iter().filter_map(during).map(|percent| percent.to_string()).collect();
        let drill = vec![self.drill.name.into(), self.drill.description.into(), self.repeats.to_string()];
        Some([drill, columns, vec![whole, others.join("; "), during.join(" / ")]].concat())
    }
}

/// The kinds of operations with a column of their own.
const COLUMNS: [&str; 4] = ["appends", "metadata", "put", "reads"];
/// The lines of a Markdown file between which the table is.
const TABLE: [&str; 2] = ["<!-- drills: begin -->", "<!-- drills: end -->"];
const HEADINGS: [&str; 10] = [
    "Drill",
    "Fault",
    "Repeats",
    "Appends",
    "Metadata operations",
    "Writes of a new file",
    "Reads",
    "All replicas again, s",
    "Others",
    "Load during the fault, % of before",
];

fn markdown_line(cells: &[String]) -> String {
    format!("| {} |", cells.join(" | "))
}

fn csv_line(cells: &[String]) -> String {
    let quoted = |cell: &String| match cell.contains([',', '"']) {
        true => format!("\"{}\"", cell.replace('"', "\"\"")),
        false => cell.clone(),
    };
    cells.iter().map(quoted).collect::<Vec<_>>().join(",")
}

/// One line for each drill: its new results, or else its line in `old`.
fn rows(old: &str, outcomes: &[Outcome], line: fn(&[String]) -> String) -> String {
    let row = |drill: &Drill| match outcomes.iter().find(|o| o.drill.name == drill.name) {
        Some(outcome) => outcome.cells().map(|cells| line(&cells)),
        None => {
            let is_its =
                |old: &&str| old.trim_start_matches("| ").split([' ', ',']).next() == Some(drill.name);
            old.lines().find(is_its).map(str::to_owned)
        }
    };
    DRILLS.iter().filter_map(row).map(|row| row + "\n").collect()
}

/// Writes the results into a CSV file, or into the table in a Markdown file. Rows of other drills stay as they
/// are.
pub fn write_table(path: &Path, outcomes: &[Outcome]) -> anyhow::Result<()> {
    let (is_csv, headings) = (path.extension().is_some_and(|end| end == "csv"), HEADINGS.map(String::from));
    let text = match std::fs::read_to_string(path) {
        Err(error) if is_csv && error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    if is_csv {
        let text = format!("{}\n{}", csv_line(&headings), rows(&text, outcomes, csv_line));
        return crate::files::replace(path, &text);
    }
    let place =
        text.split_once(TABLE[0]).and_then(|(before, rest)| Some((before, rest.split_once(TABLE[1])?)));
    let (before, (old, after)) =
        place.with_context(|| format!("{}: no lines {} and {}", path.display(), TABLE[0], TABLE[1]))?;
    let head = format!("{}\n|{}", markdown_line(&headings), "---|".repeat(headings.len()));
    let rows = rows(old, outcomes, markdown_line);
    crate::files::replace(path, &format!("{before}{}\n{head}\n{rows}{}{after}", TABLE[0], TABLE[1]))
}

/// Median, 99th percentile and maximum in milliseconds.
fn spread(times: &[Duration]) -> (u64, u64, u64) {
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

    #[test]
    fn a_table_keeps_the_rows_of_other_drills() {
        let outcome = |name, ms| {
            let mut outcome = Outcome::new(Drill::named(name).unwrap(), 1);
            outcome.add_wait_after_fault("appends", Duration::from_millis(ms));
            [outcome]
        };
        let dir = tempfile::tempdir().unwrap();
        let (csv, page) = (dir.path().join("drills.csv"), dir.path().join("drills.md"));
        std::fs::write(&page, format!("before\n{}\n{}\nafter\n", TABLE[0], TABLE[1])).unwrap();
        for (path, lines) in [(&csv, 3), (&page, 8)] {
            for (name, ms) in [("masters-lost", 11), ("leader-kill", 22), ("leader-kill", 33)] {
                write_table(path, &outcome(name, ms)).unwrap();
            }
            let text = std::fs::read_to_string(path).unwrap();
            assert!(
                text.contains("11 / 11") && text.contains("33 / 33") && !text.contains("22 / 22"),
                "{text}"
            );
            assert_eq!(text.lines().count(), lines, "{text}");
        }
        assert_eq!(csv_line(&["a".into(), "b, \"c\"".into()]), "a,\"b, \"\"c\"\"\"");
    }
}
