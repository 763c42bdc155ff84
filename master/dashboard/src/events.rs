//! Shows events: the summary of the last day, and the page with its filter.

use super::clients::noisy_client_card;
use super::episodes::{Episode, Incident, MINUTE_NS, Outcome, incidents};
use super::frame::{class_of, local_time, search_form};
use super::query::Query;
use super::servers::server_link;
use super::view::{ClusterReport, title_of};
use common::wire::figures::MINUTES_PER_DAY;
use common::wire::health::Severity;
use common::wire::health::events::EventKind;
use common_pages::text::{age, counted, with_commas};
use maud::{Html, html};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

const EVENT_ROWS_MAX: usize = 200;

/// The choices of the filter: the value in the address, and the label.
const KINDS: [(&str, &str); 6] = [
    ("", "All kinds"),
    ("problem", "Problems"),
    ("cluster", "Cluster"),
    ("change", "Changes"),
    ("access", "Access"),
    ("refusal", "Refusals"),
];
const HOURS: [(&str, &str); 4] =
    [("", "Any time"), ("1", "Last hour"), ("24", "Last 24 hours"), ("168", "Last 7 days")];

/// What went wrong in the last day, whether or not it is over, the earliest first.
pub fn last_day_section(found: &ClusterReport) -> Html {
    let all = incidents(found.episodes(), found.now_ns - i64::from(MINUTES_PER_DAY) * MINUTE_NS);
    let mut cards: Vec<(i64, Html)> =
        all.iter().map(|incident| (incident.worst.began_ns, incident_card(found, incident))).collect();
    cards.extend(noisy_client_card(found));
    common::cold::sort_by_key(&mut cards, |(at_ns, _)| *at_ns);

    html! {
        section.incidents {
            div.heading { h2 { "Incidents of the last 24 hours" } a href="/events" { "All events" } }
            @if cards.is_empty() { p { "None is recorded." } }
            div.cards { @for (_, card) in &cards { (card) } }
        }
    }
}

fn incident_card(found: &ClusterReport, incident: &Incident) -> Html {
    let worst = incident.worst;
    let link = format!("/events?hours=24&q={}", utf8_percent_encode(&worst.note.code, NON_ALPHANUMERIC));
    html! {
        article class=(row_class(worst)) {
            h3 { a href=(link) { (title_of(&worst.note.code)) } }
            p.item { (worst.note.text) }
            @if !incident.effects.is_empty() {
                p { "Effects: " (Vec::from_iter(incident.effects.iter().map(|code| title_of(code).to_lowercase())).join(", ")) }
            }
            p.note {
                @if worst.outcome == Outcome::Moment { "ended at " }
                (local_time(worst.began_ns))
                @if let Some(length) = length_of(worst, found.now_ns) { " · " (length) }
                @if let Some(server) = found.server_of(worst) { " · " (server_link(server)) }
                @if incident.count > 1 { " · " a href=(link) { (with_commas(incident.count - 1)) " more" } }
            }
        }
    }
}

fn row_class(episode: &Episode) -> &'static str {
    match (episode.severity(), episode.note.kind) {
        (Some(severity), _) => class_of(severity),
        (None, EventKind::Refusal) => "reduced",
        (None, EventKind::ProblemEnded) => "safe",
        (None, _) => "",
    }
}

fn length_of(episode: &Episode, now_ns: i64) -> Option<String> {
    let until = |end_ns: i64| age(end_ns.saturating_sub(episode.began_ns).max(0) as u64 / 1_000_000);
    match episode.outcome {
        Outcome::Moment => None,
        Outcome::Ongoing => Some(format!("ongoing for {}", until(now_ns))),
        Outcome::Ended(at) => Some(format!("ended after {}", until(at))),
        Outcome::Unknown(at) => Some(format!("unknown after {}", until(at))),
    }
}

pub fn events_page(found: &ClusterReport, query: Query) -> Html {
    let kind = query.field("kind");
    let hours = query.field("hours");
    let since_ns =
        hours.parse::<u16>().map_or(i64::MIN, |hours| found.now_ns - i64::from(hours) * 60 * MINUTE_NS);
    let is_selected = |episode: &&Episode| {
        let own_kind = if episode.severity().is_some() { "problem" } else { episode.note.kind.text() };
        (kind.is_empty() || kind == own_kind)
            && episode.reaches(since_ns)
            && query.finds(&format!("{} {} {}", episode.note, episode.note.code, episode.note.object))
    };
    let selected: Vec<&Episode> = found.episodes().iter().rev().filter(is_selected).collect();

    let choices =
        html! { (choice("kind", "Kind", &KINDS, &kind)) (choice("hours", "Period", &HOURS, &hours)) };
    html! {
        (search_form(query, "Path, server, client or code", &choices))
        section {
            h2 { (counted(selected.len() as u64, "event", "events")) ", the latest first" }
            (episodes_table(&selected, found.now_ns))
        }
    }
}

fn choice(name: &str, title: &str, options: &[(&str, &str)], chosen: &str) -> Html {
    html! {
        select name=(name) aria-label=(title) {
            @for (value, label) in options { option value=(value) selected[*value == chosen] { (label) } }
        }
    }
}

pub fn episodes_table(episodes: &[&Episode], now_ns: i64) -> Html {
    html! {
        table.story {
            @for episode in episodes.iter().take(EVENT_ROWS_MAX) {
                @let kind = episode.severity().map_or(episode.note.kind.text(), Severity::text);
                tr {
                    td.time { (local_time(episode.began_ns)) }
                    td.state { span class=(row_class(episode)) { (kind) } }
                    td.item { (episode.note.to_string()) }
                    td.time { (length_of(episode, now_ns).unwrap_or_default()) }
                }
            }
        }
        @if episodes.len() > EVENT_ROWS_MAX {
            p.note { "These are the latest " (EVENT_ROWS_MAX) "; " code { "cairn admin events --since 30d" } " also shows earlier ones." }
        }
    }
}
