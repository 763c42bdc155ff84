//! The results of drills as a table in a CSV or Markdown file.

use super::outcome::{Outcome, percentiles_ms};
use super::{DRILLS, Drill};
use anyhow::Context;
use std::path::Path;

impl Outcome {
    /// The results as the cells below `HEADINGS`; `None` if the drill measures no times. A drill that has
    /// not passed shows its verdict in place of them.
    pub(super) fn cells(&self) -> Option<Vec<String>> {
        let drill: Vec<String> =
            vec![self.drill.name.into(), self.drill.description.into(), self.repeats.to_string()];
        if self.failure().is_some() {
            let mut cells = drill;
            cells.push(self.verdict().text().into());
            cells.resize(HEADINGS.len(), "-".into());
            return Some(cells);
        }
        if self.waits.is_empty() && self.repair_times.is_empty() {
            return None;
        }
        let cell = |kind: &str| match self.waits.get(kind).map(|gaps| percentiles_ms(&gaps.longest_after)) {
            Some((p50, _, max)) => format!("{p50} / {max}"),
            None => "-".into(),
        };
        let columns: Vec<String> = COLUMNS.iter().map(|kind| cell(kind)).collect();
        let whole = if self.repair_times.is_empty() {
            "-".into()
        } else {
            format!("{:.1}", f64::from(percentiles_ms(&self.repair_times).2 as u32) / 1e3)
        };
        let others = self.waits.keys().filter(|kind| !COLUMNS.contains(kind));
        let others: Vec<String> = others.map(|kind| format!("{kind}: {}", cell(kind))).collect();
        let during = |kind: &&str| self.waits.get(*kind)?.percent_during_fault();
        let during: Vec<String> =
            COLUMNS.iter().filter_map(during).map(|percent| percent.to_string()).collect();
        Some([drill, columns, vec![whole, others.join("; "), during.join(" / ")]].concat())
    }
}

/// The kinds of operations with a column of their own.
const COLUMNS: [&str; 4] = ["appends", "metadata", "put", "reads"];
/// The lines of a Markdown file between which the table is.
const TABLE_MARKERS: [&str; 2] = ["<!-- drills: begin -->", "<!-- drills: end -->"];
pub(super) const HEADINGS: [&str; 10] = [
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
    let quoted = |cell: &String| {
        if cell.contains([',', '"']) { format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell.clone() }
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

/// Writes the results into a CSV file, or into the table in a Markdown file. Rows of other drills stay as
/// they are. A missing file is created.
pub fn write_table(path: &Path, outcomes: &[Outcome]) -> anyhow::Result<()> {
    ops::files::replace(path, &updated_text(path, outcomes)?)
}

/// Checks that `write_table` could write to a file.
pub fn check_table(path: &Path) -> anyhow::Result<()> {
    updated_text(path, &[])?;
    ops::files::check_writable(path)
}

fn updated_text(path: &Path, outcomes: &[Outcome]) -> anyhow::Result<String> {
    let is_csv = path.extension().is_some_and(|end| end == "csv");
    let headings = HEADINGS.map(String::from);
    let text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    if is_csv {
        return Ok(format!("{}\n{}", csv_line(&headings), rows(&text, outcomes, csv_line)));
    }
    let text = if text.is_empty() { format!("{}\n{}\n", TABLE_MARKERS[0], TABLE_MARKERS[1]) } else { text };
    let place = text
        .split_once(TABLE_MARKERS[0])
        .and_then(|(before, rest)| Some((before, rest.split_once(TABLE_MARKERS[1])?)));
    let (before, (old, after)) = place.with_context(|| {
        format!(
            "{}: write the lines {} and {} where the table shall stand",
            path.display(),
            TABLE_MARKERS[0],
            TABLE_MARKERS[1]
        )
    })?;
    let head = format!("{}\n|{}", markdown_line(&headings), "---|".repeat(headings.len()));
    let rows = rows(old, outcomes, markdown_line);
    Ok(format!("{before}{}\n{head}\n{rows}{}{after}", TABLE_MARKERS[0], TABLE_MARKERS[1]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_table_keeps_the_rows_of_other_drills() {
        let outcome = |name, ms| {
            let mut outcome = Outcome::new(Drill::named(name).unwrap(), 1);
            outcome.add_wait_after_fault("appends", Duration::from_millis(ms));
            [outcome]
        };
        let dir = tempfile::tempdir().unwrap();
        let csv = dir.path().join("drills.csv");
        let page = dir.path().join("drills.md");
        std::fs::write(&page, format!("before\n{}\n{}\nafter\n", TABLE_MARKERS[0], TABLE_MARKERS[1]))
            .unwrap();
        for (path, lines) in [(&csv, 3), (&page, 8), (&dir.path().join("new.md"), 6)] {
            check_table(path).unwrap();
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
        assert!(check_table(&dir.path().join("missing/new.md")).is_err());
        assert_eq!(csv_line(&["a".into(), "b, \"c\"".into()]), "a,\"b, \"\"c\"\"\"");
    }
}
