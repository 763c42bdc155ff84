//! Checks that the alerts and the dashboard fit the table of metrics.

use common::metrics::{Kind, METRICS};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
}

/// All names of time series that the table allows.
fn series() -> BTreeSet<String> {
    let names = METRICS.iter().flat_map(|metric| {
        let suffixes: &[&str] = match metric.kind {
            Kind::Histogram => &["_bucket", "_sum", "_count"],
            Kind::Gauge | Kind::Counter => &[""],
        };
        suffixes.iter().map(move |suffix| format!("{}{suffix}", metric.name))
    });
    names.collect()
}

#[test]
fn alerts_and_dashboard_use_only_metrics_that_exist() {
    let series = series();
    let is_of_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let files = [("ops/monitoring/alerts.yml", "expr: "), ("ops/monitoring/dashboard.json", "\"expr\": ")];
    for (name, key) in files {
        let text = read(name);
        let expressions: Vec<&str> = text.lines().filter_map(|line| line.trim().strip_prefix(key)).collect();
        assert!(expressions.len() > 5, "{name}: {expressions:?}");
        for expression in expressions {
            let words = expression.split(|c: char| !is_of_name(c));
            for word in words.filter(|word| word.starts_with("cairn_") || word.starts_with("process_")) {
                assert!(series.contains(word), "{name}: there is no {word}");
            }
        }
    }
    serde_json::from_str::<serde_json::Value>(&read("ops/monitoring/dashboard.json")).unwrap();
}

#[test]
fn each_panel_shows_only_the_chosen_cluster() {
    for line in read("ops/monitoring/dashboard.json").lines().filter(|line| line.contains("\"expr\": ")) {
        let metrics = line.matches("cairn_").count() + line.matches("process_").count();
        assert_eq!(line.matches("$cluster").count(), metrics, "{line}");
    }
}
