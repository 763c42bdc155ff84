//! Compares the results of two runs, as `cairn bench --json` prints them.

use anyhow::{Context, ensure};
use common_pages::units::format_micros;
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::path::Path;

/// Relative difference that is common between two runs of the same build on the same machine.
pub(crate) const NOISE_THRESHOLD: f64 = 0.10;
/// Maximum size of a result file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The figures of one kind of operation.
#[derive(Clone, Debug, Deserialize)]
struct ResultRow {
    load: String,
    kind: String,
    ops_per_s: f64,
    p99_us: f64,
}

#[derive(Clone, Debug)]
pub struct Results(Vec<ResultRow>);

/// A kind of operation that both runs have measured.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct RowComparison {
    pub load: String,
    pub kind: String,
    /// The earlier run's value, then this run's.
    pub ops_per_s: [f64; 2],
    pub p99_us: [f64; 2],
}

impl Results {
    /// Reads a file with the output of `cairn bench --json`.
    pub fn read(path: &Path) -> anyhow::Result<Results> {
        let mut text = String::new();
        let read =
            std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
        read.with_context(|| format!("read {}", path.display()))?;
        let values = serde_json::Deserializer::from_str(text.trim_start_matches('\u{feff}')).into_iter();
        let remedy = || format!("{} is not the output of `cairn bench --json`", path.display());
        let results = Results::from_json(values.collect::<Result<Vec<_>, _>>().with_context(remedy)?);
        ensure!(!results.0.is_empty(), "{}: it has no result of a load", remedy());
        Ok(results)
    }

    /// Collects the rows of loads from JSON lines. Skips other objects, such as the limits of the machine.
    pub(crate) fn from_json(lines: impl IntoIterator<Item = serde_json::Value>) -> Results {
        Results(lines.into_iter().filter_map(|line| serde_json::from_value(line).ok()).collect())
    }

    /// Compares with an earlier run. Each earlier row matches once, since loads can share a name.
    pub(crate) fn compare_with(&self, earlier: &Results) -> Vec<RowComparison> {
        let mut unused: Vec<&ResultRow> = earlier.0.iter().collect();
        let change = |now: &ResultRow| {
            let earlier = unused
                .remove(unused.iter().position(|row| (&row.load, &row.kind) == (&now.load, &now.kind))?);
            let load = now.load.clone();
            let kind = now.kind.clone();
            Some(RowComparison {
                load,
                kind,
                ops_per_s: [earlier.ops_per_s, now.ops_per_s],
                p99_us: [earlier.p99_us, now.p99_us],
            })
        };
        self.0.iter().filter_map(change).collect()
    }
}

impl RowComparison {
    /// `faster` or `slower` if the rate has changed by more than chance explains.
    pub fn verdict(&self) -> &'static str {
        match self.ops_per_s[1] / self.ops_per_s[0] - 1.0 {
            share if share > NOISE_THRESHOLD => "faster",
            share if share < -NOISE_THRESHOLD => "slower",
            _ => "",
        }
    }

    /// The table cells, in the order of `RowComparison::TITLES`.
    pub fn cells(&self) -> [String; 6] {
        let texts = |[earlier, now]: [f64; 2], show: fn(f64) -> String| {
            let change =
                if earlier > 0.0 { format!("{:+.0} %", 100.0 * (now / earlier - 1.0)) } else { "-".into() };
            [show(earlier), show(now), change]
        };
        let [a, b, c] = texts(self.ops_per_s, |rate: f64| format!("{rate:.0}"));
        let [d, e, f] = texts(self.p99_us, format_micros);
        [a, b, c, d, e, f]
    }

    pub const TITLES: [&str; 6] = ["op/s before", "op/s now", "change", "p99 before", "p99 now", "change"];
}

/// The footnote below the comparison table.
pub(crate) fn footnote(changes: &[RowComparison]) -> String {
    match changes {
        [] => "The earlier run has none of these loads with the same sizes and numbers of clients.".into(),
        _ => format!(
            "Rates of equal runs often differ by {:.0} %, and their p99 by more.",
            100.0 * NOISE_THRESHOLD
        ),
    }
}

pub(crate) fn print(changes: &[RowComparison], json: bool) {
    if json {
        return changes.iter().for_each(|change| println!("{}", serde_json::json!({ "compared": change })));
    }
    let columns = |cells: [&str; 6]| {
        let widths = RowComparison::TITLES.map(|title| title.len().max(7));
        Vec::from_iter(cells.iter().zip(widths).map(|(cell, width)| format!("{cell:>width$}"))).join("  ")
    };
    println!("\n{:<26}{}", "beside the earlier run", columns(RowComparison::TITLES));
    for load in changes.chunk_by(|a, b| a.load == b.load) {
        println!("  {}", load[0].load);
        for change in load {
            let cells = columns(change.cells().each_ref().map(String::as_str));
            println!("{}", format!("    {:<22}{cells}  {}", change.kind, change.verdict()).trim_end());
        }
    }
    println!("{}", footnote(changes));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rows_with_the_same_names_are_compared() {
        let row =
            |load, ops| json!({"load": load, "kind": "read", "ops_per_s": ops, "p99_us": 10, "more": null});
        let earlier =
            Results::from_json([row("a", 100), row("a", 200), row("gone", 1), json!({"limits": {}})]);
        let changes =
            Results::from_json([row("new", 1), row("a", 109), row("a", 100)]).compare_with(&earlier);
        assert_eq!(Vec::from_iter(changes.iter().map(RowComparison::verdict)), ["", "slower"]);
        assert_eq!(changes[1].cells(), ["200", "100", "-50 %", "10 µs", "10 µs", "+0 %"]);
    }

    #[test]
    fn another_file_is_refused_with_the_remedy() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["", "<html>", "{\"limits\": {}}"] {
            std::fs::write(file.path(), text).unwrap();
            assert!(
                Results::read(file.path()).unwrap_err().to_string().contains("cairn bench --json"),
                "{text}"
            );
        }
    }
}
