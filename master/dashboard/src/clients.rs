//! Shows clients: those that are connected, and the busiest of the last day.

use super::charts::{Period, Timeline};
use super::episodes::MINUTE_NS;
use super::frame::local_time;
use super::query::Query;
use super::view::ClusterReport;
use common::wire::figures::clients::{CLIENT_LOAD_SECONDS, ClientLoad, IoCounts};
use common::wire::figures::trends::{BUSY_CLIENTS_MAX, BusyClient, MinuteTrend};
use common_pages::chart::Line;
use common_pages::text::{bytes, number, with_commas};
use maud::{Html, html};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The overview and the charts show this many clients.
const TOP_CLIENTS: usize = 4;
const CLIENT_ROWS_MAX: usize = 200;
/// A noisy client has at least this `IoCounts::load_score` in a minute: 20 requests or 1.3 MB per second.
const NOISY_SCORE_MIN: u64 = 1200;
/// A noisy client's busiest minute has this multiple of the load in that of any other client.
const NOISY_FACTOR: u64 = 3;

/// The recorded minutes of one client.
struct ClientDay<'a> {
    /// The client's busiest minute.
    peak: &'a BusyClient,
    peak_age: u32,
    /// The highest rates per second, which need not be those of the busiest minute.
    most_requests: f64,
    most_megabytes: f64,
    total: IoCounts,
}

fn key_of(client: &BusyClient) -> (&str, &str) {
    (&client.name, &client.addr)
}

fn name_of(client: &BusyClient) -> &str {
    if client.name.is_empty() { &client.addr } else { &client.name }
}

fn requests(counts: IoCounts) -> u64 {
    counts.master_requests.saturating_add(counts.store_requests)
}

fn requests_per_second(minute: IoCounts) -> f64 {
    requests(minute) as f64 / 60.0
}

fn megabytes_per_second(minute: IoCounts) -> f64 {
    minute.bytes() as f64 / 60e6
}

/// Ranks the clients by their busiest minute, since a sum would hide a burst behind steady work.
fn ranked(trends: &[(u32, MinuteTrend)]) -> Vec<ClientDay<'_>> {
    let mut days = BTreeMap::<(&str, &str), ClientDay>::new();
    for (age, trend) in trends {
        for client in &trend.clients {
            let first = ClientDay {
                peak: client,
                peak_age: *age,
                most_requests: 0.0,
                most_megabytes: 0.0,
                total: IoCounts::default(),
            };
            let day = days.entry(key_of(client)).or_insert(first);
            day.total = day.total.plus(client.counts);
            day.most_requests = day.most_requests.max(requests_per_second(client.counts));
            day.most_megabytes = day.most_megabytes.max(megabytes_per_second(client.counts));
            if client.counts.load_score() > day.peak.counts.load_score() {
                day.peak = client;
                day.peak_age = *age;
            }
        }
    }

    let mut all: Vec<ClientDay> = days.into_values().collect();
    common::cold::sort_by_key(&mut all, |day| Reverse(day.peak.counts.load_score()));
    all
}

/// How many times busier than all others the first client was, if that makes it noisy.
fn noise_factor(days: &[ClientDay]) -> Option<u64> {
    let first = days.first()?;
    // One certificate can be noisy from several addresses.
    let second = days.iter().find(|day| name_of(day.peak) != name_of(first.peak))?;
    let score = first.peak.counts.load_score();
    let factor = score / second.peak.counts.load_score().max(1);
    (score >= NOISY_SCORE_MIN && factor >= NOISY_FACTOR).then_some(factor)
}

/// When the busiest minute began. A record describes the minute before its own.
fn peak_began_ns(day: &ClientDay, now_ns: i64) -> i64 {
    (now_ns / MINUTE_NS - i64::from(day.peak_age) - 1) * MINUTE_NS
}

/// The card, and the time by which it is sorted: the middle of the client's busiest minute.
pub fn noisy_client_card(found: &ClusterReport) -> Option<(i64, Html)> {
    let days = ranked(&found.trends);
    let factor = noise_factor(&days)?;
    let peak = days[0].peak;
    let began_ns = peak_began_ns(&days[0], found.now_ns);
    let card = html! {
        article.reduced {
            h3 { a href="/clients" { "Noisy client" } }
            p.item {
                b { bdi { (name_of(peak)) } } " reached " (number(days[0].most_requests)) " requests/s and "
                (number(days[0].most_megabytes)) " MB/s, " (with_commas(factor)) " times the load of any other client"
            }
            p.note.item {
                "in the minute from " (local_time(began_ns)) " · connected from " (peak.addr)
                @if !peak.program.is_empty() { " with the program " code { bdi { (peak.program) } } }
            }
        }
    };
    Some((began_ns + MINUTE_NS / 2, card))
}

fn connected_clients(found: &ClusterReport) -> &[ClientLoad] {
    found.restricted.as_ref().map(|parts| parts.clients.as_slice()).unwrap_or_default()
}

pub fn busiest_section(found: &ClusterReport) -> Html {
    let connected = connected_clients(found);
    html! {
        section {
            div.heading { h2 { "Busiest clients of the last 24 hours" } a href="/clients" { "All clients" } }
            (days_table(&ranked(&found.trends), TOP_CLIENTS, found.now_ns))
            h2.further { "Busiest clients now" }
            (clients_table(&connected[..connected.len().min(TOP_CLIENTS)]))
        }
    }
}

pub fn clients_page(found: &ClusterReport, query: Query) -> Html {
    let connected = connected_clients(found);
    let days = ranked(&found.trends);
    let period = Period::chosen(query, found);
    let timeline = Timeline::new(period, found.now_ns, found.episodes().iter());
    let lines = |rate: fn(IoCounts) -> f64| -> Vec<Line> {
        let line = |day: &ClientDay| {
            period.line(name_of(day.peak), &found.trends, |trend| {
                let own = trend.clients.iter().find(|client| key_of(client) == key_of(day.peak));
                Some(own.map_or(0.0, |client| rate(client.counts)))
            })
        };
        days.iter().take(TOP_CLIENTS).map(line).collect()
    };
    let charts = vec![("Requests/s", lines(requests_per_second)), ("MB/s", lines(megabytes_per_second))];

    html! {
        section {
            div.heading { h2 { "Load by client" } (period.switch()) }
            (timeline.plots(charts))
            p.note { "This includes direct reads from disks of a client's own host, which the throughput of the stores lacks." }
        }
        section {
            h2 { "Busiest clients of the last 24 hours" }
            (days_table(&days, CLIENT_ROWS_MAX, found.now_ns))
            p.note { "Only the minutes count in which a client was among the " (BUSY_CLIENTS_MAX) " busiest." }
        }
        section {
            h2 { "Connected now" }
            (clients_table(&connected[..connected.len().min(CLIENT_ROWS_MAX)]))
            p.note {
                "Means of the last " (CLIENT_LOAD_SECONDS) " seconds. Clients report their bytes and their requests to stores themselves."
                @if connected.len() > CLIENT_ROWS_MAX { " Only the " (CLIENT_ROWS_MAX) " busiest are shown." }
            }
        }
    }
}

fn days_table(days: &[ClientDay], rows_max: usize, now_ns: i64) -> Html {
    const FIGURES: [&str; 5] = ["Peak requests/s", "Peak MB/s", "Requests", "Read", "Written"];
    let figures = |day: &ClientDay| {
        [
            number(day.most_requests),
            number(day.most_megabytes),
            with_commas(requests(day.total)),
            bytes(day.total.read_bytes),
            bytes(day.total.written_bytes),
        ]
    };
    html! {
        @if days.is_empty() { p { "None is recorded." } }
        @else {
            table.servers.clients.busiest {
                thead { tr { th { "Client" } th { "From" } th { "Program" } th { "Busiest minute" } @for title in FIGURES { th.number { (title) } } } }
                @for day in days.iter().take(rows_max) {
                    tr {
                        td.store.item { (name_of(day.peak)) }
                        td.item data-label="From" { (day.peak.addr) }
                        td.item data-label="Program" { @if day.peak.program.is_empty() { "–" } @else { (day.peak.program) } }
                        td.item data-label="Busiest minute" { (local_time(peak_began_ns(day, now_ns))) }
                        @for (title, figure) in FIGURES.iter().zip(figures(day)) { td.number data-label=(title) { (figure) } }
                    }
                }
            }
        }
    }
}

fn clients_table(clients: &[ClientLoad]) -> Html {
    const RATES: [&str; 4] = ["To masters/s", "To stores/s", "Read MB/s", "Written MB/s"];
    html! {
        @if clients.is_empty() { p { "No client is connected." } }
        @else {
            table.servers.clients.connected {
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

    fn minute(age: u32, name: &str, master_requests: u64) -> (u32, MinuteTrend) {
        let counts = IoCounts { master_requests, ..IoCounts::default() };
        let clients = vec![BusyClient { name: name.into(), counts, ..BusyClient::default() }];
        (age, MinuteTrend { clients, ..MinuteTrend::default() })
    }

    #[test]
    fn a_burst_at_night_is_noisy_and_steady_work_is_not() {
        let mut trends: Vec<_> = (0..500).map(|age| minute(age, "web", 2000)).collect();
        trends.push(minute(500, "mail", 1500));
        assert_eq!(noise_factor(&ranked(&trends)), None);

        trends.extend([minute(601, "batch", 5), minute(600, "batch", 20_000)]);
        let days = ranked(&trends);
        assert_eq!((name_of(days[0].peak), days[0].peak_age, noise_factor(&days)), ("batch", 600, Some(10)));
    }

    #[test]
    fn each_rate_has_its_own_peak() {
        let mut trends = [minute(2, "admin", 180), minute(1, "admin", 216)];
        trends[0].1.clients[0].counts.written_bytes = 120_000_000;
        let shown = days_table(&ranked(&trends), 1, 0).into_string();
        assert!(shown.contains(">3.6<") && shown.contains(">2.0<"), "{shown}");
    }
}
