//! The report of drills as one HTML file.

mod story;

use super::outcome::verdict::Verdict;
use super::outcome::{Outcome, format_seconds};
use crate::timeline::{FIRST_TIME_SLOT, MarkKind, PAUSE_MIN};
use common::problem::ProblemCode;
use common::wire::health::events::{Event, EventKind};
use common_pages::chart::{Chart, Line, Mark};
use common_pages::definition_list;
use common_pages::text::{counted, time};
use common_pages::units::format_time;
use maud::{Html, html};
use std::time::Duration;
use story::{Story, TimelineRow};

/// Maximum number of points in a line of the chart.
const CHART_POINTS_MAX: usize = 300;
const CHART_MARKS_MAX: usize = 200;
/// Minimum number of operations per point of the chart. Fewer would mostly show noise.
const OPS_PER_POINT_MIN: usize = 40;
/// Maximum number of rows in the table below the timeline.
const ROWS_MAX: usize = 500;
/// The masters record a problem within this time.
const EVENT_LAG: Duration = Duration::from_secs(3);

pub fn report(outcomes: &[Outcome]) -> String {
    let title = match outcomes {
        [only] => format!("Cairn drill: {}", only.drill.name),
        _ => format!(
            "Cairn drills: {} of {} passed",
            outcomes.iter().filter(|o| o.failure().is_none()).count(),
            outcomes.len()
        ),
    };
    common_pages::report(&title, &html! { @for outcome in outcomes { (drill_section(outcome)) } })
}

fn drill_section(outcome: &Outcome) -> Html {
    let story = story_of(outcome);
    let checks = [outcome.counter_lines(), outcome.notes.clone()].concat();
    let timeline = &outcome.timeline;
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let about = [
        ("Date", time(timeline.began_ns())),
        ("Cluster", outcome.cluster.clone()),
        ("Build", common::version().into()),
        ("Run on", host.trim().into()),
        ("Repeats", outcome.repeats.to_string()),
        ("Longest wait", wait_text(timeline.longest_wait())),
    ];
    let state = match outcome.verdict() {
        Verdict::Passed => "safe",
        Verdict::PassedWithWarnings | Verdict::Unfinished | Verdict::CouldNotRun => "reduced",
        Verdict::Failed => "at-risk",
    };
    html! {
        section class=(state) {
            h2 { (outcome.drill.name) ": " (outcome.drill.description) }
            p.answer { (capitalized(outcome.verdict().text())) }
            p.item { (capitalized(&outcome.reason())) "." }
            p.item { (capitalized(outcome.describe_data())) "." }
            (definition_list(&about))
            @for (label, health) in outcome.health_facts() { p.item { b { (label) ": " } (health) } }
        }
        @if let Some(soak) = &outcome.soak { (soak) }
        section.timeline {
            h2 { "Timeline" }
            @if outcome.soak.is_some() {
                details { summary { "The latest steps, events and pauses" } (rows_table(latest(&story.rows))) }
            } @else {
                @if timeline.length() >= FIRST_TIME_SLOT { (chart(outcome, &story)) }
                (rows_table(&story.rows))
            }
            @if let Some(longest) = story.other_pauses.first() {
                details {
                    summary {
                        (counted(story.other_pauses.len() as u64, "more pause", "more pauses"))
                        " of up to " (format_seconds(longest.to - longest.from))
                    }
                    (rows_table(&story.other_pauses))
                }
            }
            p.note {
                "A pause is a time in which an operation waited for " (format_seconds(PAUSE_MIN)) " or more. "
                "Waits that overlap are one pause, and other operations may complete during it. "
                "Events are what the masters have recorded; a problem becomes one after a second or two. "
                "So a pause is listed behind the failure near it, even if its own time is earlier."
            }
        }
        div.halves {
            @if !outcome.waits.is_empty() { (waits_section(outcome)) }
            @if !checks.is_empty() {
                section { h2 { "Checks" } ul { @for line in &checks { li.item { (line) } } } }
            }
        }
    }
}

fn latest(rows: &[TimelineRow]) -> &[TimelineRow] {
    &rows[rows.len().saturating_sub(ROWS_MAX)..]
}

/// A moment of a drill, on an axis that ends at `end`.
pub(crate) fn tick_label(at: Duration, end: Duration) -> String {
    match end.as_secs() {
        0..600 => format_seconds(at),
        600..18_000 => format!("{:.0} min", at.as_secs_f64() / 60.0),
        _ => format!("{:.1} h", at.as_secs_f64() / 3600.0),
    }
}

fn rows_table(rows: &[TimelineRow]) -> Html {
    html! {
        table.story {
            @for TimelineRow { from, kind, text, .. } in rows.iter().take(ROWS_MAX) {
                tr { td.time.number { (format_seconds(*from)) } td.state { span class=(kind) { (kind) } } td.item { (text) } }
            }
        }
        @if rows.len() > ROWS_MAX { p.note { (rows.len() - ROWS_MAX) " further rows are left out." } }
    }
}

fn wait_text(wait: Duration) -> String {
    if wait.is_zero() { "–".into() } else { format_time(wait) }
}

fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

fn story_of(outcome: &Outcome) -> Story {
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
            _ if !timeline.marks().is_empty()
                || note
                    .problem_code()
                    .is_some_and(|code| code.is_about_quota() || code == ProblemCode::Overloaded) =>
            {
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
        let text = format!("standstill: no write succeeded for {length}");
        TimelineRow { to: still.end, ..failure(still.start, text) }
    });
    let fatal = outcome
        .failure()
        .map(|why| failure(timeline.length(), format!("{}: {why}", outcome.verdict().text())));

    let lag = if timeline.marks().is_empty() { EVENT_LAG } else { Duration::ZERO };
    let mut story = Story::new(marks.chain(events).collect(), standstills.chain(pauses).collect(), lag);
    story.rows.extend(fatal);
    story
}

fn chart(outcome: &Outcome, story: &Story) -> Chart {
    let counts = outcome.timeline.counts();
    let time_slot = outcome.timeline.time_slot();
    let marked = || story.other_pauses.iter().chain(&story.rows).filter(|row| row.kind != "event");
    let last_mark = marked().map(|row| outcome.timeline.slot_of(row.to) + 1);
    let slots = counts.values().map(Vec::len).chain(last_mark).max().unwrap_or(1);
    let operations = counts.values().flatten().map(|count| *count as usize).sum::<usize>().max(1);
    let in_a_point = slots
        .div_ceil(CHART_POINTS_MAX)
        .max((OPS_PER_POINT_MIN * slots).div_ceil(operations).min(slots / 10));
    let points = slots.div_ceil(in_a_point);
    let step = time_slot * in_a_point as u32;
    let line = |(kind, counts): (&&str, &Vec<u32>)| {
        let rate = |slots: &[u32]| {
            Some(f64::from(slots.iter().sum::<u32>()) / (time_slot * slots.len() as u32).as_secs_f64())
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
        // A standstill is a line at its beginning, since its pause already covers the period.
        to: (if *kind == "pause" { to } else { from }).div_duration_f64(end),
        kind,
        tooltip: text.clone(),
    };
    Chart {
        title: "Operations/s, on a logarithmic axis".into(),
        // Omit kinds with less than one operation per point, which would look like a long pause.
        lines: counts
            .iter()
            .filter(|(_, counts)| counts.iter().sum::<u32>() as usize * in_a_point >= counts.len())
            .map(line)
            .collect(),
        // More marks would hide the lines.
        marks: if marked().count() > CHART_MARKS_MAX { vec![] } else { marked().map(mark).collect() },
        ticks: (0..=4).map(|n| tick_label(end * n / 4, end)).collect(),
        is_logarithmic: true,
    }
}

fn waits_section(outcome: &Outcome) -> Html {
    html! {
        section {
            h2 { "Longest wait of an operation" }
            table.files {
                thead { tr { th { "Kind" } th.number { "Before the failure" } th.number { "After it" } } }
                @for (kind, gaps) in &outcome.waits {
                    tr {
                        td { (kind) }
                        td.number { (wait_text(gaps.longest_before)) }
                        td.number { (wait_text(gaps.longest_after.iter().copied().max().unwrap_or_default())) }
                    }
                }
            }
        }
    }
}
