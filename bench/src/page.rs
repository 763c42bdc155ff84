//! The results as one HTML file: first what was measured and five figures, then a table and two charts for
//! each load.

use crate::compare::{RowComparison, footnote};
use crate::load::{Row, TIME_SLOT};
use crate::report::{
    QUANTILES, STEAL_WARNING_THRESHOLD, cpu_per_gib_text, named_limits, steal_warning, throughput_text,
};
use crate::workloads::{DURABLE_WRITE, FIRST_READ, HOT_READ, LARGE_WRITE};
use crate::yardstick::Yardstick;
use common_pages::chart::{Chart, Line};
use common_pages::definition_list;
use common_pages::text::{number, time};
use common_pages::units::format_micros;
use maud::{Html, html};

/// The highest percentile in the charts, as a number of nines: 99.99.
const PERCENTILE_NINES: u32 = 4;
const HEADLINE_COUNT: usize = 5;
/// The rows to show as headline figures: first word of the load's name, kind of operation, and title.
const HEADLINE_ROWS: [(&str, &str, &str); HEADLINE_COUNT] = [
    ("put", LARGE_WRITE, "Writing large files"),
    ("get", FIRST_READ, "Reading them from disk"),
    ("get", HOT_READ, "Reading them again"),
    ("append", "append", "A durable append"),
    ("random", DURABLE_WRITE, "A durable overwrite"),
];

pub(crate) struct Page<'a> {
    pub rows: &'a [Row],
    pub yardstick: &'a Yardstick,
    pub changes: Option<&'a [RowComparison]>,
}

impl Page<'_> {
    pub fn render(&self) -> String {
        let content = html! {
            (about(self.yardstick.cluster()))
            section {
                h2 { "Results" }
                div.figures { @for (title, row) in self.headline_rows() { (self.headline(title, row)) } }
                p.note { (self.yardstick.note()) }
            }
            @if let Some(changes) = self.changes { (comparison(changes)) }
            @for group in self.rows.chunk_by(|a, b| a.load_name == b.load_name) {
                section {
                    h2 { (group[0].load_name) }
                    (self.table(group))
                    div.plots { (latency_chart(group)) (throughput_chart(group)) }
                }
            }
            @if let Some(limits) = self.yardstick.limits() {
                section { h2 { "Limits of this machine" } (definition_list(&named_limits(limits))) }
            }
        };
        common_pages::report("Cairn benchmark", &content)
    }

    /// The rows for the headline figures: those in `HEADLINE_ROWS`, or the first rows if the run has none of
    /// them.
    fn headline_rows(&self) -> Vec<(&str, &Row)> {
        let find = |(load, kind, title): (&str, &str, &'static str)| {
            Some((
                title,
                self.rows
                    .iter()
                    .find(|row| row.load_name.split(' ').next() == Some(load) && row.name == kind)?,
            ))
        };
        match Vec::from_iter(HEADLINE_ROWS.into_iter().filter_map(find)) {
            none if none.is_empty() => {
                self.rows.iter().take(HEADLINE_COUNT).map(|row| (row.name.as_str(), row)).collect()
            }
            preferred => preferred,
        }
    }

    fn headline(&self, title: &str, row: &Row) -> Html {
        let figure = match row.load_name.split(' ').next() {
            Some("put" | "get") => format!("{} MB/s", number(row.mb_per_s())),
            Some("append" | "random") => format_micros(row.latency_us(0.5)),
            _ => format!("{} op/s", number(row.ops_per_s())),
        };
        html! {
            div {
                p { (title) }
                p.answer { (figure) }
                @if let Some(share) = self.yardstick.share(row) { p { (share.text) } }
                p.note { (row.load_name) }
            }
        }
    }

    fn table(&self, rows: &[Row]) -> Html {
        let titles =
            [&["MB/s", "op/s"][..], &QUANTILES.map(|(title, _)| title), &["CPU s/GiB", "CPU/op"]].concat();
        let cells = |row: &Row| {
            let times = QUANTILES.map(|(_, quantile)| format_micros(row.latency_us(quantile)));
            [
                &[throughput_text(row), number(row.ops_per_s())][..],
                &times,
                &[cpu_per_gib_text(row), format_micros(row.cpu_per_op())],
            ]
            .concat()
        };
        html! {
            table.servers {
                thead { tr { th {} @for title in &titles { th.number { (title) } } } }
                @for row in rows {
                    tr {
                        td.store.whole { (row.name) }
                        @for (title, cell) in titles.iter().zip(cells(row)) { td.number data-label=(title) { (cell) } }
                    }
                }
            }
            @for row in rows {
                @if let Some(share) = self.yardstick.share(row) { p.note { (row.name) ": " (share.text) } }
                @if row.cpu_steal > STEAL_WARNING_THRESHOLD { p.note { (row.name) ": " (steal_warning(row.cpu_steal)) } }
            }
        }
    }
}

/// The first section of a report.
pub(crate) fn about(cluster: &str) -> Html {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let about = [
        ("Cluster", cluster.into()),
        ("Build", common::version().into()),
        ("Date", time(std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as i64)),
        ("Run on", format!("{}, {cores} cores", host.trim())),
    ];
    html! { section { h2 { "What was measured" } (definition_list(&about)) } }
}

fn comparison(changes: &[RowComparison]) -> Html {
    html! {
        section {
            h2 { "Beside the earlier run" }
            table.servers {
                thead { tr { th {} @for title in RowComparison::TITLES { th.number { (title) } } } }
                @for change in changes {
                    tr {
                        td.state.whole {
                            (change.load) ": " (change.kind) " "
                            span class=(if change.verdict() == "slower" { "at-risk" } else { "safe" }) { (change.verdict()) }
                        }
                        @for (title, cell) in RowComparison::TITLES.iter().zip(change.cells()) { td.number data-label=(title) { (cell) } }
                    }
                }
            }
            p.note { (footnote(changes)) }
        }
    }
}

/// Plots latency by percentile, with 90, 99, 99.9 and 99.99 evenly spaced.
fn latency_chart(rows: &[Row]) -> Chart {
    // The axis begins at 1, so fast loads need the smaller unit.
    let is_fast =
        rows.iter().any(|row| row.latency_us(0.5) < 1e3) && rows.iter().all(|row| row.latency_us(1.0) < 1e5);
    let (unit, unit_us) = if is_fast { ("µs", 1.0) } else { ("ms", 1e3) };
    let line = |row: &Row| {
        let values = (0..=20 * PERCENTILE_NINES)
            .map(|n| Some(row.latency_us(1.0 - 10f64.powf(-f64::from(n) / 20.0)) / unit_us));
        Line { name: row.name.clone(), summary: String::new(), values: values.collect() }
    };
    Chart {
        title: format!("Latency in {unit} by percentile, on a logarithmic axis"),
        lines: rows.iter().map(line).collect(),
        ticks: ["0", "90", "99", "99.9", "99.99"].map(String::from).into(),
        is_logarithmic: true,
        ..Chart::default()
    }
}

/// Operations per second over time, where a stall shows as a dip. The last period of a row is incomplete, and
/// left out.
fn throughput_chart(rows: &[Row]) -> Chart {
    let complete = |row: &Row| row.ops_per_slot.len().saturating_sub(1);
    let slots = rows.iter().map(complete).max().unwrap_or(0);
    let line = |row: &Row| {
        let rate = |slot| {
            (slot < complete(row)).then(|| f64::from(row.ops_per_slot[slot]) / TIME_SLOT.as_secs_f64())
        };
        Line { name: row.name.clone(), summary: String::new(), values: (0..slots).map(rate).collect() }
    };
    Chart {
        title: "Operations/s".into(),
        lines: rows.iter().map(line).collect(),
        ticks: [0.0, 0.5, 1.0]
            .map(|share| format!("{:.1} s", share * slots as f64 * TIME_SLOT.as_secs_f64()))
            .into(),
        ..Chart::default()
    }
}
