//! What goes on in the cluster: its load within the last hour and day, its events, and its clients.

use super::page::{Tab, document};
use crate::http::html::chart::{Chart, Line};
use crate::http::html::text::{number, with_commas};
use crate::http::html::{self, with_code_spans};
use common::wire::figures::clients::{CLIENT_LOAD_SECONDS, ClientLoad};
use common::wire::figures::{MINUTES_PER_DAY, MinuteLoad};
use common::wire::health::events::Event;
use maud::{Markup, html};

/// The main page shows this many events, and as many clients.
const TOP_ROWS: usize = 5;
/// Maximum number of rows on the clients page.
const CLIENTS_MAX: usize = 200;
const MINUTES_PER_POINT: usize = 5;

/// The charts. `minutes` has each minute with its age.
pub fn load_charts(minutes: &[(u32, MinuteLoad)]) -> Markup {
    let mut by_age = vec![None; MINUTES_PER_DAY as usize + 1];
    minutes
        .iter()
        .filter(|(age, _)| *age < MINUTES_PER_DAY)
        .for_each(|(age, load)| by_age[*age as usize] = Some(*load));
    // The present minute may not have its record yet.
    let first = usize::from(by_age[0].is_none());
    let day = &by_age[first..][..MINUTES_PER_DAY as usize];

    html! {
        section {
            h2 { "Last hour" }
            (charts(&day[..60], 1, ["1 h ago", "30 min ago", "now"]))
            h2.further { "Last day" }
            (charts(day, MINUTES_PER_POINT, ["24 h ago", "12 h ago", "now"]))
            p.note {
                "Means of a minute over all stores; for the day, the highest of " (MINUTES_PER_POINT) " minutes. "
                "A write counts at each replica."
                @if minutes.is_empty() { " The lines begin when all masters keep events." }
            }
        }
    }
}

/// `minutes` begins with the latest.
fn charts(minutes: &[Option<MinuteLoad>], in_a_point: usize, ticks: [&str; 3]) -> Markup {
    let line = |name: &str, value: fn(&MinuteLoad) -> Option<f64>| {
        let highest =
            |point: &[Option<MinuteLoad>]| point.iter().flatten().filter_map(value).reduce(f64::max);
        let values: Vec<Option<f64>> = minutes.chunks(in_a_point).rev().map(highest).collect();
        let figure = match in_a_point {
            1 => values.last().copied().flatten().map(number),
            _ => values
                .iter()
                .flatten()
                .copied()
                .reduce(f64::max)
                .map(|most| format!("up to {}", number(most))),
        };
        Line { name: name.into(), summary: figure.unwrap_or("–".into()), values }
    };

    let chart = |title: &str, lines: &[Line]| Chart {
        title: title.into(),
        lines: lines.into(),
        ticks: ticks.map(String::from).into(),
        ..Chart::default()
    };

    let data = [
        line("read", |minute| Some(minute.read_bytes as f64 / 60e6)),
        line("written", |minute| Some(minute.written_bytes as f64 / 60e6)),
    ];
    let operations = [
        line("reads", |minute| Some(minute.reads as f64 / 60.0)),
        line("writes", |minute| Some(minute.writes as f64 / 60.0)),
    ];
    // Durations above the largest bound of a bucket are drawn at 10 s.
    let latency =
        [line("99 of 100 within", |minute| minute.p99_us.map(|us| us.min(10_000_000) as f64 / 1000.0))];

    html! { div.plots { (chart("MB/s", &data)) (chart("Operations/s", &operations)) (chart("Latency, ms", &latency)) } }
}

pub fn latest_events(events: &[Event]) -> Markup {
    html! {
        section {
            h2 { "Latest events" }
            (html::events_table(events.iter().rev().take(TOP_ROWS)))
            p.note { a href="/events" { "More events" } }
        }
    }
}

pub fn events_page(events: &Result<Vec<Event>, String>) -> String {
    let content = html! {
        section {
            h2 { "Events, the latest first" }
            @match events {
                Err(why) => { p { (with_code_spans(why)) } }
                Ok(events) => {
                    (html::events_table(events.iter().rev()))
                    p.note { code { "cairn admin events --since 30d" } " also shows earlier ones." }
                }
            }
        }
    };
    document("Events – Cairn", Tab::Events, &content)
}

pub fn busiest_clients(clients: &[ClientLoad]) -> Markup {
    html! {
        section {
            h2 { "Busiest clients" }
            (clients_table(&clients[..clients.len().min(TOP_ROWS)]))
            p.note { a href="/clients" { "All clients" } }
        }
    }
}

pub fn clients_page(clients: &Result<Vec<ClientLoad>, String>) -> String {
    let content = html! {
        section {
            h2 { "Clients, the busiest first" }
            @match clients {
                Err(why) => { p { (with_code_spans(why)) } }
                Ok(clients) => {
                    (clients_table(&clients[..clients.len().min(CLIENTS_MAX)]))
                    p.note {
                        "Means of the last " (CLIENT_LOAD_SECONDS) " seconds. Clients report their bytes and their requests to "
                        "stores themselves."
                        @if clients.len() > CLIENTS_MAX { " " (with_commas((clients.len() - CLIENTS_MAX) as u64)) " less busy ones are left out." }
                    }
                }
            }
        }
    };
    document("Clients – Cairn", Tab::Clients, &content)
}

fn clients_table(clients: &[ClientLoad]) -> Markup {
    const RATES: [&str; 4] = ["To masters/s", "To stores/s", "Read MB/s", "Written MB/s"];
    html! {
        @if clients.is_empty() { p { "No client is connected." } }
        @else {
            table.servers.clients {
                thead { tr { th { "Client" } th { "From" } th { "Program" } th { "Build" } @for title in RATES { th.number { (title) } } } }
                @for client in clients {
                    @let [masters, stores, read, written] = client.rates();
                    tr {
                        td.store.item { (client.shown_name()) }
                        td.item data-label="From" { (client.addr_and_host()) }
                        td.item data-label="Program" { (client.program()) }
                        td.item data-label="Build" { (client.build()) }
                        @for (title, rate) in RATES.iter().zip([masters, stores, read / 1e6, written / 1e6]) {
                            td.number data-label=(title) { (number(rate)) }
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_minute_of_last_night_shows_in_the_chart_of_the_day() {
        let read =
            |megabytes: u64| MinuteLoad { read_bytes: megabytes * 60_000_000, ..MinuteLoad::default() };
        let shown =
            load_charts(&[(9999, read(500)), (701, read(1)), (700, read(70)), (1, read(3))]).into_string();
        assert!(shown.contains("read <b>3.0</b>") && shown.contains("read <b>up to 70</b>"), "{shown}");
        assert!(load_charts(&[]).into_string().contains("read <b>–</b>"));
    }
}
