//! Renders the dashboard as HTML. `maud` escapes all strings, including file names.

use super::view::{ClusterReport, NoReport, Safety, View, safety, title_of};
use super::{NAMES_HIDDEN_NOTICE, activity, files};
use crate::http::html::text::{age, bytes, counted, duration, number, with_commas};
use crate::http::html::with_code_spans;
use common::load::Load;
use common::wire::StoreInfo;
use common::wire::client_master::RepairItem;
use common::wire::erasure::ErasureReport;
use common::wire::health::{Problem, Severity};
use common::wire::space::Accounts;
use maud::{DOCTYPE, Markup, html};

/// A problem is marked as new for this time, in milliseconds.
const NEW_PROBLEM_MS: u64 = 60_000;
const STORE_ROWS_MAX: usize = 200;

/// The pages in the navigation bar.
#[derive(Clone, Copy, PartialEq)]
pub enum Tab {
    Overview,
    Files,
    Events,
    Clients,
    None,
}

/// The main page. Its parts always have the same order and number while there is a leader, so that the
/// browser replaces only those that have changed.
pub fn page(view: &View) -> String {
    let content = match &view.report {
        Ok(found) => html! {
            (safety_section(found))
            (problems_section(&found.health.problems, found.stores.iter().any(|store| found.state_of(store).1)))
            div.halves { (space_section(found)) (repair_section(found)) }
            @match &found.restricted {
                Some(restricted) => {
                    div.halves {
                        (activity::latest_events(&restricted.events))
                        section { h2 { "Largest directories and files" } (files::directory_table(b"/", &restricted.largest_entries, false)) }
                    }
                    (files::mirrors_section(&restricted.mirrors))
                    (activity::busiest_clients(&restricted.clients))
                }
                None => { section { p.note { (with_code_spans(NAMES_HIDDEN_NOTICE)) } } }
            }
            (activity::load_charts(&found.load_by_minute))
            (masters_section(found))
            (servers_section(found))
        },
        Err(unknown) => leaderless_page(unknown),
    };

    let content = html! {
        (content)
        p.note {
            "Cluster " (view.cluster) ", shown by master " (view.master)
            @if let Some(leader) = view.report.as_ref().ok().and_then(|found| found.leader) {
                ", led by master " (leader)
            }
        }
    };

    let title = match &view.report {
        Ok(found) if found.health.problems.is_empty() => "Cairn".into(),
        Ok(found) => format!("({}) Cairn", found.health.problems.len()),
        Err(_) => "(!) Cairn".into(),
    };
    document(&title, Tab::Overview, &content)
}

/// The page for a visitor who may not see names.
pub fn forbidden_page() -> String {
    document("Cairn", Tab::None, &html! { section { p { (with_code_spans(NAMES_HIDDEN_NOTICE)) } } })
}

pub fn document(title: &str, tab: Tab, content: &Markup) -> String {
    let current = |other: Tab| (tab == other).then_some("page");
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                link rel="icon" href="/dashboard.svg";
                link rel="stylesheet" href="/dashboard.css";
                script src="/dashboard.js" defer {}
                noscript { meta http-equiv="refresh" content="5"; }
            }
            body {
                header {
                    nav {
                        a.brand href="/" { img src="/dashboard.svg" alt=""; "Cairn" }
                        a href="/" aria-current=[current(Tab::Overview)] { "Overview" }
                        a href="/files" aria-current=[current(Tab::Files)] { "Files" }
                        a href="/events" aria-current=[current(Tab::Events)] { "Events" }
                        a href="/clients" aria-current=[current(Tab::Clients)] { "Clients" }
                    }
                }
                main { (content) }
                p #notice role="status" hidden {}
            }
        }
    };
    page.into_string()
}

/// The page while the masters have no leader: nothing is known then, and nothing is called safe.
fn leaderless_page(unknown: &NoReport) -> Markup {
    html! {
        section.at-risk {
            h2 { "Is my data safe?" }
            p.answer { "Unknown: no leading master answers." }
            p { "Nothing can be read or changed until the masters have a leader again. Stored data stays on the disks." }
            @if unknown.problem.is_none() { p { (unknown.why) } }
        }
        @if let Some(problem) = &unknown.problem { (problems_section(std::slice::from_ref(problem), false)) }
    }
}

fn safety_section(found: &ClusterReport) -> Markup {
    let chunks = &found.health.chunks;
    let (level, answer) = safety(chunks);
    let class = match level {
        Safety::Safe => "safe",
        Safety::Reduced => "reduced",
        Safety::AtRisk => "at-risk",
    };

    html! {
        section class={ "data " (class) } {
            div {
                h2 { "Is my data safe?" }
                p.answer { (answer) }
                @if level == Safety::Reduced && found.health.problems.is_empty() && !found.lacks_servers() {
                    p { "Cairn makes new replicas by itself. There is nothing to do for now." }
                }
                @if found.erasure.coded.chunks > 0 {
                    p.note { "A coded chunk counts as one replica more than the strips that it can still lose." }
                }
            }
            @if !chunks.is_empty() { (replica_matrix(chunks)) }
        }
    }
}

/// Chunks by wanted and live replicas.
fn replica_matrix(chunks: &[(u8, u8, u64)]) -> Markup {
    let most = chunks.iter().map(|(wanted, live, _)| (*wanted).max(*live)).max().unwrap_or(0);
    let mut rows: Vec<u8> = chunks.iter().map(|(wanted, ..)| *wanted).collect();
    common::cold::sort(&mut rows);
    rows.dedup();
    let count = |wanted: u8, live: u8| -> u64 {
        chunks.iter().filter(|(w, l, _)| (*w, *l) == (wanted, live)).map(|(.., count)| count).sum()
    };

    html! {
        table.matrix {
            caption { "Chunks by wanted and live replicas" }
            tr {
                th { "Wanted" }
                @for live in 0..=most { th.number { (live) " live" } }
            }
            @for wanted in rows {
                tr {
                    th { (wanted) }
                    @for live in 0..=most {
                        @let chunks = count(wanted, live);
                        @let class = match (chunks, live) {
                            (0, _) => "none",
                            (_, live) if live >= wanted => "safe",
                            (_, 0 | 1) => "at-risk",
                            _ => "reduced",
                        };
                        td class={ "number " (class) } { (with_commas(chunks)) }
                    }
                }
            }
        }
    }
}

/// `has_unhealthy_store` tells whether a store is down or suspected, which may pass by itself.
fn problems_section(problems: &[Problem], has_unhealthy_store: bool) -> Markup {
    html! {
        section {
            h2 { "Problems" }
            @if problems.is_empty() {
                p {
                    @if has_unhealthy_store { "None yet. A server that stays slow for a minute is reported here." }
                    @else { "None. Nothing needs your attention." }
                }
            }
            @for problem in problems {
                @let class = match problem.severity {
                    Severity::Warning => "reduced",
                    Severity::Critical => "at-risk",
                };
                article class=(class) {
                    h3 { (title_of(problem)) }
                    p.note { (problem.severity.text()) " " (problem.code) " for " (age(problem.ms)) @if problem.ms < NEW_PROBLEM_MS { " (new)" } }
                    @if problem.items.is_empty() { p { "Affected: " (with_commas(problem.count)) } }
                    @else {
                        ul {
                            @for item in &problem.items { li.item { (item) } }
                            @let more = problem.count.saturating_sub(problem.items.len() as u64);
                            @if more > 0 { li { "and " (with_commas(more)) " more" } }
                        }
                    }
                    p { b { "What to do: " } (with_code_spans(&problem.remedy)) }
                }
            }
        }
    }
}

fn masters_section(found: &ClusterReport) -> Markup {
    html! {
        section {
            h2 { "Masters" }
            table.servers {
                thead { tr { th { "Master" } th { "State" } th { "Address" } } }
                @for (id, addr, votes) in &found.masters {
                    @let (state, needs_attention) = found.state_of_master(*id, *votes);
                    tr {
                        td.store { "m" (id) }
                        td.state { span class=(if needs_attention { "at-risk" } else { "safe" }) { (state) } }
                        td.item data-label="Address" { (addr) }
                    }
                }
            }
        }
    }
}

/// The stores, those that need attention first.
fn servers_section(found: &ClusterReport) -> Markup {
    let loads = found.loads();
    let mut stores: Vec<&StoreInfo> = found.stores.iter().collect();
    common::cold::sort_by_key(&mut stores, |store| (!found.state_of(store).1, store.store));
    let cell = |label: &str, text: String| html! { td.number data-label=(label) { (text) } };

    html! {
        section {
            h2 { "Servers" }
            table.servers {
                thead {
                    tr {
                        th { "Store" } th { "State" } th { "Server" } th { "Host" } th { "Rack" } th { "Full" }
                        th.number { "Operations/s" } th.number { "MB/s" }
                        th.number title="99 of 100 requests took no longer" { "Latency (p99)" }
                        th.number title="Age of the oldest disk operation under way" { "Disk waits" }
                    }
                }
                @for store in stores.iter().take(STORE_ROWS_MAX) {
                    @let (state, needs_attention) = found.state_of(store);
                    @let load = loads.get(&store.store);
                    tr {
                        td.store { (store.store.to_string()) }
                        td.state { span class=(if needs_attention { "at-risk" } else { "safe" }) { (state) } }
                        td data-label="Server" { (store.server.to_string()) }
                        td.item data-label="Host" { (found.hosts.get(&store.store).map_or("–", String::as_str)) }
                        td.item data-label="Rack" { (store.rack) }
                        td data-label="Full" { (usage_bar(store.used, store.capacity)) }
                        (cell("Operations/s", load_or_dash(load, |load| number(load.operations()))))
                        (cell("MB/s", load_or_dash(load, |load| number(load.bytes() / 1e6))))
                        (cell("Latency (p99)", load_or_dash(load, |load| duration(load.p99_us()))))
                        (cell("Disk waits", load_or_dash(load, |load| format!("{} ms", with_commas(load.disk_oldest_ms)))))
                    }
                }
            }
            @if stores.len() > STORE_ROWS_MAX {
                p.note { "There are " (with_commas(stores.len() as u64)) " stores; " code { "cairn admin servers" } " lists all." }
            }
        }
    }
}

fn load_or_dash(load: Option<&Load>, text: impl FnOnce(&Load) -> String) -> String {
    load.map_or("–".into(), text)
}

/// A bar that shows how full something is.
pub fn usage_bar(used: u64, capacity: u64) -> Markup {
    let percent = (used as f64 * 100.0 / capacity.max(1) as f64).min(100.0);
    let text = if used > 0 && percent < 1.0 { "< 1 %".into() } else { format!("{percent:.0} %") };
    let class = if percent >= 85.0 { "bar high" } else { "bar" };
    html! {
        span.fill {
            svg class=(class) viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true" {
                rect width=(format!("{percent:.1}")) height="1" {}
            }
            (text)
        }
    }
}

/// Erasure-coded bytes, and the chunks that wait for conversion, by reason. Empty if erasure coding is not
/// used.
fn erasure_summary(ErasureReport { coded, waiting, .. }: &ErasureReport) -> Markup {
    html! {
        @if coded.chunks > 0 {
            p {
                "Erasure coding stores " (bytes(coded.bytes)) " in " (bytes(coded.stored_bytes))
                ", which saves " (bytes(coded.saved_bytes()))
            }
        }
        @for item in waiting.iter().flatten() {
            p.note {
                (bytes(item.bytes)) " in " (counted(item.chunks, "chunk", "chunks")) " wait for conversion: "
                (with_code_spans(&item.why))
            }
        }
    }
}

/// Used space by category, as in `cairn df`.
fn space_by_category(
    &Accounts { unfinished_puts: unfinished, files, open_deleted: open, trash, snapshots }: &Accounts,
) -> Markup {
    let all = [
        ("Files", files),
        ("Trash", trash),
        ("Only in snapshots", snapshots),
        ("Deleted but open", open),
        ("Unfinished", unfinished),
    ];
    html! { (crate::http::html::definition_list(&all.map(|(name, size)| (name, bytes(size))))) p.note { "without further replicas" } }
}

fn space_section(found: &ClusterReport) -> Markup {
    let (capacity, used) = found.capacity_and_used();
    let (servers, racks) = found.servers_and_racks();

    html! {
        section {
            h2 { "Space" }
            p.answer { (bytes(found.health.usable_free)) " can still be stored" }
            p.note {
                "on " (counted(servers, "server", "servers")) " in " (counted(racks, "rack", "racks"))
                @if found.lacks_servers() { ", with fewer copies than wanted" }
            }
            p { (usage_bar(used, capacity)) " of " (bytes(capacity)) " on all disks is used" }
            @if let Some(found) = &found.accounts { (space_by_category(found)) }
            (erasure_summary(&found.erasure))
            @if let Some((rack, free)) = found.smallest_rack() {
                p { "Rack " (rack) " has only " (bytes(free)) " left. When it is full, new chunks use fewer racks" }
            }
            @if let Some(days) = found.days_until_full() {
                p {
                    "At the rate of the last day, it lasts for at least "
                    @if days < 2.0 { (counted((days * 24.0) as u64, "hour", "hours")) }
                    @else if days < 1000.0 { (format!("{days:.0} days")) }
                    @else { "1,000 days" }
                }
            }
        }
    }
}

fn repair_section(found: &ClusterReport) -> Markup {
    let (items, count) = &found.repairs;
    let active = items.iter().filter(|item| item.target.is_some()).count() as u64;
    let is_complete = safety(&found.health.chunks).0 == Safety::Safe;
    let waits = |item: &&RepairItem| item.target.is_none() && !item.why.is_empty();

    html! {
        section {
            h2 { "Repair" }
            @if *count == 0 && is_complete {
                p.answer { "Nothing to repair" }
            } @else if *count == 0 && found.stores.iter().all(|store| store.up) && found.lacks_servers() {
                p.answer { "Waiting for another server" }
            } @else if *count == 0 {
                p.answer { "Waiting for servers that are down" }
                p { "If they do not return soon, Cairn copies their chunks to other servers." }
            } @else {
                p.answer { (counted(*count, "chunk", "chunks")) " to copy" }
                p {
                    (with_commas(active)) " of them now"
                    @if let Some(seconds) = found.repair_seconds() {
                        ", at " (number(found.copy_rate() / 1e6)) " MB/s; at this rate, it takes "
                        (age((seconds * 1000.0) as u64))
                    }
                }
                @if found.waiting_chunks() > 0 {
                    p { (with_commas(found.waiting_chunks())) " more lack a replica on a server that may return soon" }
                }
                @if let Some(item) = items.iter().find(waits) {
                    p { (item.handle.to_string()) " waits for " (age(item.ms)) ": " (item.why) }
                }
            }
        }
    }
}

/// Whether a page has no element or attribute that would run a script from a text.
#[cfg(test)]
pub fn is_harmless(page: &str) -> bool {
    page.matches("<script").count() == 1 && page.contains("<script src=\"/dashboard.js\"")
}

#[cfg(test)]
mod tests {
    use super::super::view::RestrictedParts;
    use super::*;
    use common::wire::health::HealthReport;
    use common::wire::health::events::{Event, EventKind, EventNote};
    use common::{ServerId, StoreId};

    const EVIL: &str = "<script>alert(1)</script>";

    fn view(found: Result<ClusterReport, NoReport>) -> View {
        View { master: 1, cluster: "00000000000000aa".into(), report: found }
    }

    fn found() -> ClusterReport {
        let problem = Problem {
            code: "ONE_REPLICA".into(),
            severity: Severity::Critical,
            items: vec![format!("/{EVIL}")],
            count: 3,
            ms: 200_000,
            remedy: "Start cs2. `cairn admin repair --wait` returns at the end.".into(),
        };
        let store = StoreInfo {
            store: StoreId(3),
            server: ServerId(2),
            rack: EVIL.into(),
            addr: "127.0.0.1:7100".parse().unwrap(),
            up: false,
            capacity: 1 << 40,
            used: 1 << 39,
            doubted: false,
            given_up: false,
        };
        ClusterReport {
            leader: Some(2),
            masters: vec![(1, "h1:7000".into(), true), (2, "h2:7000".into(), true)],
            health: HealthReport {
                problems: vec![problem],
                chunks: vec![(3, 1, 4), (3, 3, 6)],
                usable_free: 5 << 30,
            },
            stores: vec![store],
            ..ClusterReport::default()
        }
    }

    #[test]
    fn the_page_answers_the_questions_of_an_operator() {
        let page = page(&view(Ok(found())));
        for expected in [
            "4 of 10 chunks have a single live replica",
            "ONE_REPLICA",
            "for 3 min",
            "<code>cairn admin repair --wait</code>",
            "What to do: </b>Start cs2.",
            "5.0 GiB can still be stored",
            "on 0 servers in 0 racks, with fewer copies than wanted",
            "<span class=\"at-risk\">down</span>",
            "Waiting for servers that are down",
            "led by master 2",
            "<td class=\"store\">m2</td><td class=\"state\"><span class=\"safe\">leads</span>",
        ] {
            assert!(page.contains(expected), "{expected} is not in\n{page}");
        }
        assert!(page.contains("&lt;script&gt;alert(1)") && is_harmless(&page), "{page}");
    }

    #[test]
    fn a_visitor_who_may_not_see_names_gets_the_problems_without_them() {
        let mut found = found();
        found.health.problems[0].items = vec!["/payroll".into()];
        let events = vec![Event {
            number: 1,
            wall_ns: 0,
            note: EventNote::new(EventKind::Change, "X", "", "deleted /payroll"),
        }];
        found.restricted = Some(RestrictedParts { events, ..RestrictedParts::default() });
        let view = view(Ok(found));
        assert_eq!(page(&view).matches("payroll").count(), 2);
        let page = page(&view.without_names());
        assert!(
            page.contains("ONE_REPLICA") && page.contains("Affected: 3") && !page.contains("payroll"),
            "{page}"
        );
    }

    #[test]
    fn without_a_leader_nothing_is_called_safe() {
        let page = page(&view(Err(NoReport { why: format!("no answer {EVIL}"), problem: None })));
        assert!(page.contains("Unknown: no leading master answers.") && is_harmless(&page), "{page}");
        assert!(!page.contains("Problems"), "they are unknown");
        let problem = found().health.problems.remove(0);
        let page = super::page(&view(Err(NoReport { why: String::new(), problem: Some(problem) })));
        assert!(page.contains("ONE_REPLICA") && page.contains("Start cs2."), "{page}");
    }
}
