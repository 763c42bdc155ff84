//! Shows the present problems: each incident with its effects and one remedy, and the other problems.

use super::frame::class_of;
use super::view::{ClusterReport, title_of};
use common::wire::health::{Incident, IncidentReport, Problem, Severity};
use common_pages::text::{age, with_commas};
use common_pages::with_code_spans;
use maud::{Html, html};

/// A problem is marked as new for this time, in milliseconds.
const NEW_PROBLEM_MS: u64 = 60_000;

pub fn section(found: &ClusterReport) -> Html {
    let report = IncidentReport { health: found.health.clone(), incidents: found.incidents.clone() };
    // A store that is down or suspected may recover by itself.
    let has_unhealthy_store = found.stores.iter().any(|store| found.state_of(store).1);
    html! {
        section {
            h2 { "Problems now" }
            @if report.health.problems.is_empty() {
                p {
                    @if has_unhealthy_store { "None yet. A server that stays slow for a minute is reported here." }
                    @else { "None. Nothing needs your attention." }
                }
            }
            @for problem in report.other_problems(Severity::Critical) { (problem_article(problem)) }
            @for incident in &report.incidents { (incident_article(&report, incident)) }
            @for problem in report.other_problems(Severity::Warning) { (problem_article(problem)) }
        }
    }
}

/// The section if nothing but this problem is known.
pub fn sole_section(problem: &Problem) -> Html {
    html! { section { h2 { "Problems now" } (problem_article(problem)) } }
}

fn incident_article(report: &IncidentReport, incident: &Incident) -> Html {
    let severity = report.effects_of(incident).map(|problem| problem.severity).max();
    html! {
        article class=(class_of(severity.unwrap_or(Severity::Warning))) {
            h3.item { (incident.title) }
            ul.effects {
                @for problem in report.effects_of(incident) {
                    li { b { (title_of(&problem.code)) } " " span.note { (code_and_age(problem)) } (affected(problem)) }
                }
            }
            p { b { "What to do: " } (with_code_spans(&incident.remedy)) }
        }
    }
}

fn problem_article(problem: &Problem) -> Html {
    html! {
        article class=(class_of(problem.severity)) {
            h3 { (title_of(&problem.code)) }
            p.note { (code_and_age(problem)) }
            (affected(problem))
            p { b { "What to do: " } (with_code_spans(&problem.remedy)) }
        }
    }
}

fn code_and_age(problem: &Problem) -> String {
    let new = if problem.ms < NEW_PROBLEM_MS { " (new)" } else { "" };
    format!("{} {} for {}{new}", problem.severity.text(), problem.code, age(problem.ms))
}

fn affected(problem: &Problem) -> Html {
    let more = problem.count.saturating_sub(problem.items.len() as u64);
    html! {
        @if problem.items.is_empty() { p { "Affected: " (with_commas(problem.count)) } }
        @else {
            ul {
                @for item in &problem.items { li.item { (item) } }
                @if more > 0 { li { "and " (with_commas(more)) " more" } }
            }
        }
    }
}
