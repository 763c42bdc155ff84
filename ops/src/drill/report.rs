//! The report of drills as one HTML file.

use super::outcome::verdict::Verdict;
use super::outcome::{Outcome, format_seconds, percentiles_ms};
use crate::timeline::{MarkKind, PAUSE_MIN, TIME_SLOT};
use common::problem::ProblemCode;
use common::wire::health::events::{Event, EventKind};
use master::html::chart::{Chart, Line, Mark};
use master::html::text::{time, with_commas};
use master::html::{self, definition_list};
use maud::{Markup, html};
use std::time::Duration;

/// Maximum number of points in a line of the chart.
const CHART_POINTS_MAX: usize = 300;
/// Minimum number of operations per point of the chart. Fewer would mostly show noise.
const OPS_PER_POINT_MIN: usize = 40;
/// Maximum number of rows in the table below the timeline.
const ROWS_MAX: usize = 500;

/// An entry of the timeline: a fault, step, repair, pause or event.
struct TimelineRow {
    from: Duration,
    to: Duration,
    /// A value of `Mark::kind`, or `event` for a row that the chart omits.
    kind: &'static str,
    text: String,
}

pub fn report(outcomes: &[Outcome]) -> String {
    let title = match outcomes {
        [only] => format!("Cairn drill: {}", only.drill.name),
        _ => format!(
            "Cairn drills: {} of {} passed",
            outcomes.iter().filter(|o| o.failure().is_none()).count(),
            outcomes.len()
        ),
    };
    html::report(&title, &html! { @for outcome in outcomes { (drill_section(outcome)) } })
}

fn drill_section(outcome: &Outcome) -> Markup {
    let rows = rows(outcome);
    let timeline = &outcome.timeline;
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let about = [
        ("Date", time(timeline.began_ns())),
        ("Cluster", outcome.cluster.clone()),
        ("Build", common::version().into()),
        ("Run on", host.trim().into()),
        ("Repeats", outcome.repeats.to_string()),
    ];
    let state = match outcome.verdict() {
        Verdict::Passed => "safe",
        Verdict::PassedWithWarnings | Verdict::CouldNotRun => "reduced",
        Verdict::Failed => "at-risk",
    };
    html! {
        section class=(state) {
            h2 { (outcome.drill.name) ": " (outcome.drill.description) }
            p.answer { (capitalized(outcome.verdict().text())) }
            p.item { (capitalized(&outcome.reason())) "." }
            (definition_list(&about))
        }
        section.timeline {
            h2 { "Timeline" }
            @if timeline.length() >= TIME_SLOT { (chart(outcome, &rows)) }
            table.story {
                @for TimelineRow { from, kind, text, .. } in rows.iter().take(ROWS_MAX) {
                    tr { td.time.number { (format_seconds(*from)) } td.state { span class=(kind) { (kind) } } td.item { (text) } }
                }
            }
            p.note {
                "A pause is a time in which an operation waited for " (format_seconds(PAUSE_MIN)) " or more. "
                "Waits that overlap are one pause, and other operations may complete during it. "
                "Events are what the masters have recorded; a problem becomes one after a second or two."
                @if rows.len() > ROWS_MAX { " " (rows.len() - ROWS_MAX) " later rows are left out." }
            }
        }
        div.halves {
            @if !outcome.waits.is_empty() { (waits_section(outcome)) }
            section {
                h2 { "Checks" }
                @if outcome.failure().is_some() {
                    p.item {
                        "The drill ended early. Only the checks listed here were completed, "
                        "so it is not known whether other data is intact."
                    }
                }
                ul { @for line in outcome.counter_lines().iter().chain(&outcome.notes) { li.item { (line) } } }
            }
        }
    }
}

fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

fn rows(outcome: &Outcome) -> Vec<TimelineRow> {
    let timeline = &outcome.timeline;
    let marks = timeline.marks().iter().map(|mark| {
        let kind = match mark.kind {
            MarkKind::Failure => "failure",
            MarkKind::Step => "step",
            MarkKind::Repair => "repair",
        };
        TimelineRow { from: mark.at, to: mark.at, kind, text: mark.text.clone() }
    });
    let pauses = timeline.pauses().iter().map(|pause| {
        let kinds = Vec::from_iter(pause.kinds.iter().copied()).join(", ");
        TimelineRow {
            from: pause.from,
            to: pause.to,
            kind: "pause",
            text: format!("of {} for {kinds}", format_seconds(pause.to - pause.from)),
        }
    });
    let events = outcome.events.iter().filter_map(|Event { wall_ns, note, .. }| {
        let at = Duration::from_nanos(wall_ns.checked_sub(timeline.began_ns())?.try_into().ok()?);
        // If the drill injects no faults itself, only the masters' events show failures and repairs.
        let kind = match note.kind {
            _ if !timeline.marks().is_empty() || note.problem_code() == Some(ProblemCode::QuotaLow) => {
                "event"
            }
            EventKind::ProblemBegan(_) => "failure",
            EventKind::ProblemEnded => "repair",
            _ => "event",
        };
        Some(TimelineRow { from: at, to: at, kind, text: note.to_string() })
    });
    let failure = |at: Duration, text: String| TimelineRow { from: at, to: at, kind: "failure", text };
    let standstills = outcome.standstills().iter().map(|still| {
        let length = format_seconds(still.end - still.start);
        failure(still.start, format!("standstill: no write succeeded for {length}"))
    });
    let fatal = outcome
        .failure()
        .map(|why| failure(timeline.length(), format!("{}: {why}", outcome.verdict().text())));
    let mut rows: Vec<TimelineRow> =
        marks.chain(standstills).chain(pauses).chain(events).chain(fatal).collect();
    rows.sort_by_key(|row| row.from);
    rows
}

fn chart(outcome: &Outcome, rows: &[TimelineRow]) -> Chart {
    let counts = outcome.timeline.counts();
    let marked = || rows.iter().filter(|row| row.kind != "event");
    let last_mark = marked().map(|row| (row.to.as_millis() / TIME_SLOT.as_millis()) as usize + 1);
    let slots = counts.values().map(Vec::len).chain(last_mark).max().unwrap_or(1);
    let operations = counts.values().flatten().map(|count| *count as usize).sum::<usize>().max(1);
    let in_a_point = slots
        .div_ceil(CHART_POINTS_MAX)
        .max((OPS_PER_POINT_MIN * slots).div_ceil(operations).min(slots / 10));
    let points = slots.div_ceil(in_a_point);
    let step = TIME_SLOT * in_a_point as u32;
    let line = |(kind, counts): (&&str, &Vec<u32>)| {
        let rate = |slots: &[u32]| {
            Some(f64::from(slots.iter().sum::<u32>()) / (TIME_SLOT * slots.len() as u32).as_secs_f64())
        };
        // Each value is plotted at the end of its period.
        let values = [None]
            .into_iter()
            .chain(counts.chunks_exact(in_a_point).map(rate))
            .chain(std::iter::repeat(None));
        Line { name: (*kind).into(), summary: String::new(), values: values.take(points + 1).collect() }
    };
    let end = step * points as u32;
    let mark = |TimelineRow { from, to, kind, text }: &TimelineRow| Mark {
        from: from.div_duration_f64(end),
        to: to.div_duration_f64(end),
        kind,
        tooltip: text.clone(),
    };
    Chart {
        title: "Operations/s".into(),
        // Omit kinds with less than one operation per point, which would look like a long pause.
        lines: counts
            .iter()
            .filter(|(_, counts)| counts.iter().sum::<u32>() as usize * in_a_point >= counts.len())
            .map(line)
            .collect(),
        marks: marked().map(mark).collect(),
        ticks: (0..=4).map(|n| format_seconds(end * n / 4)).collect(),
        is_logarithmic: true,
    }
}

fn waits_section(outcome: &Outcome) -> Markup {
    html! {
        section {
            h2 { "Longest wait of an operation" }
            table.files {
                thead { tr { th { "Kind" } th.number { "Before the failure" } th.number { "After it" } } }
                @for (kind, gaps) in &outcome.waits {
                    tr {
                        td { (kind) }
                        td.number { @if gaps.longest_before.is_zero() { "–" } @else { (with_commas(gaps.longest_before.as_millis() as u64)) " ms" } }
                        td.number { (with_commas(percentiles_ms(&gaps.longest_after).2)) " ms" }
                    }
                }
            }
        }
    }
}
