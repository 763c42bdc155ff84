//! Renders the overview, and the frame of all pages that show the leader's report. `maud` escapes all strings.

use super::frame::{Tab, document, names_hidden_section, usage_bar};
use super::query::Query;
use super::view::{ClusterReport, NoReport, Safety, View, safety, title_of};
use super::{charts, clients, events, files, outlook, problems, servers};
use common::load::Load;
use common::wire::client_master::RepairItem;
use common::wire::erasure::ErasureReport;
use common::wire::health::Severity;
use common::wire::space::Accounts;
use common_pages::text::{age, bytes, counted, number, with_commas};
use common_pages::with_code_spans;
use maud::{Html, html};

/// A page about the leader's report, or about the lack of a leader. The parts that `content` makes should
/// always have the same order and number, so that the browser replaces only those that have changed.
pub fn report_page(view: &View, tab: Tab, content: &dyn Fn(&ClusterReport) -> Html) -> String {
    let content = html! {
        @match &view.report {
            Ok(found) => {
                div { @for gap in &found.gaps { section.reduced.item { (gap) } } }
                (content(found))
            }
            Err(unknown) => { (leaderless_page(unknown)) }
        }
        p.note {
            "Cluster " (view.cluster) ", shown by master " (view.master)
            @if let Some(leader) = view.report.as_ref().ok().and_then(|found| found.leader) {
                ", led by master " (leader)
            }
            ". Times are in " span.zone { "UTC" } "."
        }
    };

    let alarm = match &view.report {
        Ok(found) if found.health.problems.is_empty() => String::new(),
        Ok(found) => format!("({}) ", found.health.problems.len()),
        Err(_) => "(!) ".into(),
    };
    document(&format!("{alarm}{} – Cairn", tab.title()), tab, &content)
}

pub fn overview(found: &ClusterReport, query: Query) -> Html {
    html! {
        (safety_section(found))
        (tiles(found))
        (problems::section(found))
        @if found.restricted.is_some() { (events::last_day_section(found)) } @else { (names_hidden_section()) }
        (servers::servers_section(found))
        (outlook::worst_section(found))
        (charts::history_section(found, query))
        div.halves {
            (space_section(found))
            (repair_section(found))
            @if let Some(restricted) = &found.restricted {
                section { h2 { "Largest directories and files" } (files::directory_table(b"/", &restricted.largest_entries, false)) }
            }
        }
        @if found.restricted.is_some() { (clients::busiest_section(found)) }
    }
}

/// The main figures of the cluster.
fn tiles(found: &ClusterReport) -> Html {
    let masters = found.masters.iter().filter(|(id, _, votes)| !found.state_of_master(*id, *votes).1).count();
    let disks = found.stores.iter().filter(|store| store.up).count();
    let (capacity, used) = found.capacity_and_used();
    let load = found.loads().values().fold(Load::default(), |sum, load| sum.plus(load));
    let count = |well: usize, all: usize| {
        let class = if well < all { "answer at-risk" } else { "answer" };
        html! { p class=(class) { (well) " of " (all) } }
    };
    html! {
        div.tiles {
            section {
                h2 { "Healthy masters" }
                (count(masters, found.masters.len()))
                @if let Some(leader) = found.leader { p.note { "m" (leader) " leads" } }
                @if let Some(backups) = found.backups {
                    p.note {
                        @if let Some(ms) = backups.record.age_ms(backups.now_ns) { "Backed up " (age(ms)) " ago" }
                        @else { "No backup is known" }
                    }
                }
            }
            section {
                h2 { "Disks up" }
                (count(disks, found.stores.len()))
                p.note { "on " (counted(found.servers_and_racks().0, "chunkserver", "chunkservers")) }
            }
            section { h2 { "Used space" } p.answer { (bytes(used)) } p.note { "of " (bytes(capacity)) } }
            section {
                h2 { "Load" }
                p.answer { (number(load.bytes() / 1e6)) " MB/s" }
                p.note { (number(load.operations())) " operations/s" }
            }
        }
    }
}

/// The page while the masters have no leader: nothing is known then, and nothing is called safe.
fn leaderless_page(unknown: &NoReport) -> Html {
    html! {
        section.at-risk {
            h2 { "Is my data safe?" }
            p.answer { "Unknown: no leading master answers." }
            p { "Nothing can be read or changed until the masters have a leader again. Stored data stays on the disks." }
            @if unknown.problem.is_none() { p { (unknown.why) } }
        }
        @if let Some(problem) = &unknown.problem { (problems::sole_section(problem)) }
    }
}

fn safety_section(found: &ClusterReport) -> Html {
    let chunks = &found.health.chunks;
    let (level, answer) = safety(chunks);
    let critical = found.health.problems.iter().filter(|problem| problem.severity == Severity::Critical);
    let titles: Vec<String> = critical.map(|problem| title_of(&problem.code)).collect();
    let has_caveat = level != Safety::AtRisk && !titles.is_empty();
    let shown_level = if has_caveat { Safety::Reduced } else { level };

    html! {
        section class={ "data " (shown_level.class()) } {
            div {
                h2 { "Is my data safe?" }
                p.answer { (answer) }
                @if has_caveat {
                    p {
                        "But " (counted(titles.len() as u64, "critical problem needs", "critical problems need"))
                        " your attention: " b { (titles.join(", ")) } "."
                    }
                }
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
fn replica_matrix(chunks: &[(u8, u8, u64)]) -> Html {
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

/// Erasure-coded bytes, and the chunks that wait for conversion, by reason. Empty if erasure coding is not
/// used.
fn erasure_summary(ErasureReport { coded, waiting, .. }: &ErasureReport) -> Html {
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
) -> Html {
    let all = [
        ("Files", files),
        ("Trash", trash),
        ("Only in snapshots", snapshots),
        ("Deleted but open", open),
        ("Unfinished", unfinished),
    ];
    html! { (common_pages::definition_list(&all.map(|(name, size)| (name, bytes(size))))) p.note { "without further replicas" } }
}

fn space_section(found: &ClusterReport) -> Html {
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
                p { "Rack " bdi { (rack) } " has only " (bytes(free)) " left. When it is full, new chunks use fewer racks" }
            }
            @if let Some(days) = found.days_until_full() {
                p {
                    "At the rate of the last " (age(found.load_by_minute.len() as u64 * 60_000)) ", it lasts for at least "
                    @if days < 2.0 { (counted((days * 24.0) as u64, "hour", "hours")) }
                    @else if days < 1000.0 { (format!("{days:.0} days")) }
                    @else { "1,000 days" }
                }
            }
        }
    }
}

fn repair_section(found: &ClusterReport) -> Html {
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
    use super::super::episodes::episodes_of;
    use super::super::view::RestrictedParts;
    use super::*;
    use common::wire::StoreInfo;
    use common::wire::figures::trends::{BusyClient, MinuteTrend};
    use common::wire::health::events::{Event, EventKind, EventNote};
    use common::wire::health::{HealthReport, Problem};
    use common::{ServerId, StoreId};

    const EVIL: &str = "<script>alert(1)</script>";

    fn view(found: Result<ClusterReport, NoReport>) -> View {
        View { master: 1, cluster: "00000000000000aa".into(), report: found }
    }

    fn render(view: &View) -> String {
        report_page(view, Tab::Overview, &|found| overview(found, Query::default()))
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
        let page = render(&view(Ok(found())));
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
            "m2 leads",
        ] {
            assert!(page.contains(expected), "{expected} is not in\n{page}");
        }
        assert!(page.contains("&lt;script&gt;alert(1)") && is_harmless(&page), "{page}");
    }

    #[test]
    fn a_visitor_who_may_not_see_names_gets_the_problems_without_them() {
        let mut found = found();
        found.health.problems[0].items = vec!["/payroll".into()];
        let events = [Event {
            number: 1,
            wall_ns: 0,
            note: EventNote::new(EventKind::ProblemBegan(Severity::Warning), "X", "s3", "/payroll"),
        }];
        let episodes = episodes_of(&events).into();
        found.restricted = Some(RestrictedParts { episodes, ..RestrictedParts::default() });
        let clients = vec![BusyClient { name: "payroll-host".into(), ..BusyClient::default() }];
        found.trends = vec![(3, MinuteTrend { clients, ..MinuteTrend::default() })];
        let of_server = |view: &View| {
            report_page(view, Tab::Servers, &|found| servers::server_page(found, ServerId(2), &Ok(vec![])))
        };
        let view = view(Ok(found));
        assert!(render(&view).contains("payroll-host") && of_server(&view).contains("/payroll"));

        let view = view.without_names();
        let page = render(&view);
        assert!(page.contains("ONE_REPLICA") && page.contains("Affected: 3"), "{page}");
        let all = format!("{page} {} {view:?}", of_server(&view));
        assert!(!all.contains("payroll"), "{all}");
    }

    #[test]
    fn no_name_reverses_a_line() {
        let mut found = found();
        found.stores[0].rack = "a\u{202e}b\u{200f}".into();
        let page = render(&view(Ok(found)));
        assert!(page.contains(r"a\u{202e}b\u{200f}") && !page.contains('\u{202e}'), "{page}");
    }

    #[test]
    fn without_a_leader_nothing_is_called_safe() {
        let page = render(&view(Err(NoReport { why: format!("no answer {EVIL}"), problem: None })));
        assert!(page.contains("Unknown: no leading master answers.") && is_harmless(&page), "{page}");
        assert!(!page.contains("Problems"), "they are unknown");
        let problem = found().health.problems.remove(0);
        let page = render(&view(Err(NoReport { why: String::new(), problem: Some(problem) })));
        assert!(page.contains("ONE_REPLICA") && page.contains("Start cs2."), "{page}");
    }

    #[test]
    fn the_answer_is_not_green_above_a_critical_problem() {
        let mut found = found();
        found.health.chunks = vec![(3, 3, 6)];
        found.health.problems[0].code = "CORRUPTION".into();
        let shown = safety_section(&found).into_string();
        assert!(shown.contains("data reduced") && shown.contains("Disk damages data"), "{shown}");

        found.health.problems[0].severity = Severity::Warning;
        assert!(safety_section(&found).into_string().contains("data safe"));
    }
}
