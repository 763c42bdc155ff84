//! Charts over time, with marks for the problems and the events of the cluster.

use super::episodes::{Episode, MINUTE_NS, Outcome};
use super::query::Query;
use super::view::ClusterReport;
use common::wire::figures::MINUTES_PER_DAY;
use common::wire::health::Severity;
use common::wire::health::events::EventKind;
use common_pages::chart::{Chart, Line, Mark};
use common_pages::text::number;
use maud::{Html, html};
use std::cmp::Reverse;

/// The periods that a visitor can choose, in minutes, with their labels.
const PERIODS: [(u32, &str); 4] = [(12, "12 min"), (60, "1 h"), (360, "6 h"), (MINUTES_PER_DAY, "24 h")];
/// A line has at most this many steps.
const STEPS_MAX: u32 = 360;
/// More marks would hide the lines. The most serious ones are kept.
const MARKS_MAX: usize = 30;
const TICK_STEPS: i64 = 3;

/// How far a chart looks back.
#[derive(Clone, Copy)]
pub struct Period {
    minutes: u32,
}

impl Period {
    pub const HOUR: Period = Period { minutes: 60 };

    /// The visitor's choice, or else the shortest period that has all of the history.
    pub fn chosen(query: Query, found: &ClusterReport) -> Period {
        let oldest = found.load_by_minute.iter().map(|(age, _)| *age).max().unwrap_or(0);
        let wanted = query.field("minutes").parse::<u32>().unwrap_or(oldest + 2);
        let fitting = PERIODS.into_iter().find(|(minutes, _)| *minutes >= wanted);
        Period { minutes: fitting.map_or(MINUTES_PER_DAY, |(minutes, _)| minutes) }
    }

    /// The links to all periods.
    pub fn switch(self) -> Html {
        html! {
            div.switch id="period" {
                @for (minutes, label) in PERIODS {
                    @let current = (minutes == self.minutes).then_some("true");
                    a href=(format!("?minutes={minutes}#period")) aria-current=[current] { (label) }
                }
            }
        }
    }

    /// A line through records with their ages in minutes. A point for several records has their highest value.
    pub fn line<T>(self, name: &str, records: &[(u32, T)], value_of: impl Fn(&T) -> Option<f64>) -> Line {
        let step = self.minutes.div_ceil(STEPS_MAX);
        let mut values: Vec<Option<f64>> = vec![None; (self.minutes / step) as usize + 1];
        for (age, record) in records {
            // The right edge is the end of the present minute.
            if let Some(point) = values.get_mut((age.saturating_add(1) / step) as usize)
                && let Some(value) = value_of(record)
            {
                *point = Some(point.map_or(value, |other| other.max(value)));
            }
        }
        values.reverse();

        let highest = values.iter().flatten().copied().reduce(f64::max);
        let summary = highest.map_or("–".into(), |most| format!("up to {}", number(most)));
        Line { name: name.into(), summary, values }
    }
}

/// The horizontal axis that several charts share.
pub struct Timeline {
    ticks_ns: Vec<i64>,
    marks: Vec<Mark>,
}

impl Timeline {
    pub fn new<'a>(period: Period, now_ns: i64, episodes: impl Iterator<Item = &'a Episode>) -> Timeline {
        let length_ns = i64::from(period.minutes) * MINUTE_NS;
        let start_ns = (now_ns / MINUTE_NS + 1) * MINUTE_NS - length_ns;
        let position =
            |at_ns: i64| (at_ns.saturating_sub(start_ns) as f64 / length_ns as f64).clamp(0.0, 1.0);

        let mut marked: Vec<&Episode> = episodes.filter(|episode| episode.began_ns >= start_ns).collect();
        marked.retain(|episode| episode.severity().is_some() || episode.note.kind == EventKind::Cluster);
        common::cold::sort_by_key(&mut marked, |episode| Reverse((episode.severity(), episode.began_ns)));
        marked.truncate(MARKS_MAX);

        let mut marks = vec![];
        for episode in marked.into_iter().rev() {
            let from = position(episode.began_ns);
            let kind = episode.severity().map_or("event", Severity::text);
            let beginning = Mark { from, to: from, kind, tooltip: episode.note.to_string() };
            if let Outcome::Ended(at_ns) = episode.outcome {
                marks.push(Mark { to: position(at_ns), ..beginning.clone() });
            }
            marks.push(beginning);
        }
        Timeline {
            ticks_ns: (0..=TICK_STEPS).map(|n| start_ns + length_ns * n / TICK_STEPS).collect(),
            marks,
        }
    }

    /// Draws a chart for each title with its lines. The script puts the ticks into the browser's time zone.
    pub fn plots(&self, charts: Vec<(&str, Vec<Line>)>) -> Html {
        let in_utc =
            |at_ns: &i64| chrono::DateTime::from_timestamp_nanos(*at_ns).format("%H:%M UTC").to_string();
        let ticks_ms: Vec<String> =
            self.ticks_ns.iter().map(|at_ns| (at_ns / 1_000_000).to_string()).collect();
        let charts = charts.into_iter().map(|(title, lines)| Chart {
            title: title.into(),
            lines,
            marks: self.marks.clone(),
            ticks: self.ticks_ns.iter().map(in_utc).collect(),
            is_logarithmic: false,
        });
        html! {
            div.plots data-ticks=(ticks_ms.join(" ")) { @for chart in charts { (chart) } }
            @if !self.marks.is_empty() {
                p.note.legend {
                    span.critical { "critical" } span.warning { "warning" } span.event { "other event" }
                    "Point at a mark to read it."
                }
            }
        }
    }
}

/// A latency in milliseconds. Those above the largest bound of a bucket are drawn at 10 s.
pub fn latency_ms(p99_us: Option<u64>) -> Option<f64> {
    p99_us.map(|us| us.min(10_000_000) as f64 / 1000.0)
}

pub fn history_section(found: &ClusterReport, query: Query) -> Html {
    let period = Period::chosen(query, found);
    let loads = found.load_by_minute.as_slice();
    let trends = found.trends.as_slice();
    let most_used = trends.iter().map(|(_, trend)| trend.used_bytes).max().unwrap_or(0);
    let (space_title, unit) = match most_used >> 30 {
        0 => ("Used space, MiB", 1u64 << 20),
        1..1024 => ("Used space, GiB", 1 << 30),
        _ => ("Used space, TiB", 1 << 40),
    };

    let read = period.line("read", loads, |minute| Some(minute.read_bytes as f64 / 60e6));
    let written = period.line("written", loads, |minute| Some(minute.written_bytes as f64 / 60e6));
    let reads = period.line("reads", loads, |minute| Some(minute.reads as f64 / 60.0));
    let writes = period.line("writes", loads, |minute| Some(minute.writes as f64 / 60.0));
    let latency = period.line("p99", loads, |minute| latency_ms(minute.p99_us));
    let used = period.line("on all disks", trends, |minute| Some(minute.used_bytes as f64 / unit as f64));
    let short = period.line("under-replicated", trends, |minute| Some(minute.under_replicated as f64));
    let copied = period.line("copied", trends, |minute| Some(minute.copied_bytes as f64 / 1e6));
    let charts = vec![
        ("Throughput, MB/s", vec![read, written]),
        ("Operations/s", vec![reads, writes]),
        ("Latency, ms", vec![latency]),
        (space_title, vec![used]),
        ("Chunks to repair", vec![short]),
        ("Repairs and moves, MB/min", vec![copied]),
    ];

    html! {
        section {
            div.heading { h2 { "History" } (period.switch()) }
            (Timeline::new(period, found.now_ns, found.episodes().iter()).plots(charts))
            p.note {
                "Rates are means of a minute over all stores. A write counts at each replica. "
                "What a client reads directly from a disk of its own host counts only for that client, not here."
            }
            p.note {
                "Chunks also count as under-replicated while a store of theirs is down. After an outage of the masters, "
                "all stores can be down for a moment, until they have registered again."
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::figures::MinuteLoad;

    #[test]
    fn a_busy_minute_of_last_night_shows_in_the_chart_of_the_day() {
        let read =
            |megabytes: u64| MinuteLoad { read_bytes: megabytes * 60_000_000, ..MinuteLoad::default() };
        let load_by_minute = vec![(9999, read(500)), (701, read(70)), (700, read(1)), (1, read(3))];
        let found = ClusterReport { load_by_minute, ..ClusterReport::default() };
        for (query, expected) in [("", "<b>up to 70</b>"), ("minutes=60", "<b>up to 3.0</b>")] {
            let shown = history_section(&found, Query(query)).into_string();
            assert!(shown.contains(expected), "{shown}");
        }
    }
}
