//! Shows the servers: their summary on the overview, their list, and the page of each chunkserver.

use super::charts::{Period, Timeline, latency_ms};
use super::episodes::Episode;
use super::events::episodes_table;
use super::frame::{names_hidden_section, search_form, usage_bar};
use super::query::Query;
use super::view::{ClusterReport, Safety};
use common::load::Load;
use common::wire::StoreInfo;
use common::wire::figures::{StoreFigures, StoreHistory};
use common::{ServerId, StoreId};
use common_pages::chart::Line;
use common_pages::definition_list;
use common_pages::text::{age, bytes, counted, duration, number, with_commas};
use maud::{Html, html};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The overview lists this many chunkservers. Larger clusters also get a square for each.
const TOP_SERVERS: usize = 6;
const SERVER_ROWS_MAX: usize = 500;
const LOAD_COLUMNS: [&str; 3] = ["Operations/s", "MB/s", "Latency (p99)"];

/// A chunkserver with its stores, of which it has at least one.
struct Server<'a> {
    id: ServerId,
    stores: Vec<&'a StoreInfo>,
    host: &'a str,
    labels: BTreeSet<&'a str>,
    /// How well the worst store is.
    level: Safety,
    state: String,
}

impl<'a> Server<'a> {
    fn new(found: &'a ClusterReport, id: ServerId, stores: Vec<&'a StoreInfo>) -> Server<'a> {
        let conditions: Vec<(Safety, String)> =
            stores.iter().map(|store| found.condition_of(store)).collect();
        // Among equals, "draining" and "maintenance" come before "up".
        let worst = conditions.iter().min_by_key(|(level, state)| (Reverse(*level), state.clone()));
        let (level, mut state) = worst.cloned().expect("a server has a store");
        let affected = conditions.iter().filter(|(_, other)| *other == state).count();
        if affected < stores.len() {
            state = format!("{state} ({affected} of {})", stores.len());
        }

        let details = stores.iter().find_map(|store| found.details.get(&store.store));
        let host = details.map_or("–", |details| details.host.as_str());
        let labels =
            stores.iter().filter_map(|store| found.labels.get(&store.store)).map(String::as_str).collect();
        Server { id, stores, host, labels, level, state }
    }

    fn load(&self, loads: &BTreeMap<StoreId, Load>) -> Option<Load> {
        self.stores
            .iter()
            .filter_map(|store| loads.get(&store.store).copied())
            .reduce(|sum, load| sum.plus(&load))
    }

    /// The words by which a search finds the server.
    fn keywords(&self) -> String {
        let mut words = vec![format!("{} {} {} {}", self.id, self.host, self.state, self.stores[0].rack)];
        words.extend(self.labels.iter().copied().map(String::from));
        words.extend(self.stores.iter().map(|store| store.store.to_string()));
        words.join(" ")
    }
}

/// All chunkservers, those that need attention first.
fn servers_of(found: &ClusterReport) -> Vec<Server<'_>> {
    let mut stores = BTreeMap::<ServerId, Vec<&StoreInfo>>::new();
    for store in &found.stores {
        stores.entry(store.server).or_default().push(store);
    }
    let mut servers: Vec<Server> = stores.into_iter().map(|(id, own)| Server::new(found, id, own)).collect();
    common::cold::sort_by_key(&mut servers, |server| (Reverse(server.level), server.id));
    servers
}

fn address_of(server: ServerId) -> String {
    format!("/server?id={}", server.0)
}

pub fn server_link(server: ServerId) -> Html {
    html! { a href=(address_of(server)) { (server.to_string()) } }
}

fn space_of(stores: &[&StoreInfo]) -> Html {
    let used = stores.iter().map(|store| store.used).fold(0, u64::saturating_add);
    let capacity = stores.iter().map(|store| store.capacity).fold(0, u64::saturating_add);
    html! { (usage_bar(used, capacity)) " " span.note.fill { "of " (bytes(capacity)) } }
}

fn load_cells(load: Option<Load>) -> Html {
    let texts =
        load.map(|load| [number(load.operations()), number(load.bytes() / 1e6), duration(load.p99_us())]);
    let texts = texts.unwrap_or_else(|| ["–"; 3].map(String::from));
    html! { @for (title, text) in LOAD_COLUMNS.iter().zip(texts) { td.number data-label=(title) { (text) } } }
}

pub fn servers_section(found: &ClusterReport) -> Html {
    let servers = servers_of(found);
    html! {
        section {
            div.heading { h2 { "Servers" } a href="/servers" { "All servers" } }
            @if servers.len() > TOP_SERVERS {
                div.squares {
                    @for server in servers.iter().take(SERVER_ROWS_MAX) {
                        @let title = format!("{}: {}", server.id, server.state);
                        a class=(server.level.class()) href=(address_of(server.id)) title=(title) aria-label=(title) {}
                    }
                }
            }
            (servers_table(found, &servers, TOP_SERVERS))
            (tiers(found))
        }
    }
}

/// The space of each label. Empty if no store has one.
fn tiers(found: &ClusterReport) -> Html {
    let mut tiers = BTreeMap::<Option<&str>, Vec<&StoreInfo>>::new();
    for store in &found.stores {
        tiers.entry(found.labels.get(&store.store).map(String::as_str)).or_default().push(store);
    }
    html! {
        @if !found.labels.is_empty() {
            dl.facts.tiers {
                @for (label, stores) in tiers {
                    div {
                        dt { bdi.label { (label.unwrap_or("no label")) } (counted(stores.len() as u64, "disk", "disks")) }
                        dd { (space_of(&stores)) }
                    }
                }
            }
        }
    }
}

fn servers_table(found: &ClusterReport, servers: &[Server], rows_max: usize) -> Html {
    let loads = found.loads();
    html! {
        table.servers.chunkservers {
            thead {
                tr {
                    @for title in ["Server", "State", "Host", "Rack", "Labels", "Disks", "Used"] { th { (title) } }
                    @for title in LOAD_COLUMNS { th.number { (title) } }
                }
            }
            @for server in servers.iter().take(rows_max) {
                tr {
                    td.store { (server_link(server.id)) }
                    td.state { span class=(server.level.class()) { (server.state) } }
                    td.item.whole data-label="Host" { (server.host) }
                    td.item data-label="Rack" { (server.stores[0].rack) }
                    td.item data-label="Labels" {
                        @for label in &server.labels { bdi.label { (label) } }
                        @if server.labels.is_empty() { "–" }
                    }
                    td data-label="Disks" { (server.stores.len()) }
                    td.wide data-label="Used" { (space_of(&server.stores)) }
                    (load_cells(server.load(&loads)))
                }
            }
        }
        @if servers.len() > rows_max {
            p.note { (rows_max) " of " (with_commas(servers.len() as u64)) " chunkservers, those that need attention first" }
        }
    }
}

pub fn servers_page(found: &ClusterReport, query: Query) -> Html {
    let mut servers = servers_of(found);
    servers.retain(|server| query.finds(&server.keywords()));
    html! {
        (masters_section(found))
        (search_form(query, "Server, host, rack, label or state", &Html::default()))
        section {
            h2 { (counted(servers.len() as u64, "chunkserver", "chunkservers")) }
            (servers_table(found, &servers, SERVER_ROWS_MAX))
            (tiers(found))
        }
        (super::outlook::full_section(found))
    }
}

fn masters_section(found: &ClusterReport) -> Html {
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
                        td.item.whole data-label="Address" { (addr) }
                    }
                }
            }
        }
    }
}

/// The page of a chunkserver. `histories` has the reports of its stores.
pub fn server_page(
    found: &ClusterReport,
    id: ServerId,
    histories: &Result<Vec<StoreHistory>, String>,
) -> Html {
    let Some(server) = servers_of(found).into_iter().find(|server| server.id == id) else {
        return html! { section { p { "The cluster has no such chunkserver. " a href="/servers" { "All servers" } } } };
    };
    let first = server.stores[0];
    let facts = [
        ("Host", server.host.to_owned()),
        ("Address", first.addr.ip().to_string()),
        ("Rack", first.rack.clone()),
        ("Build", found.details.get(&first.store).map_or("–".into(), |details| details.version.clone())),
    ];
    let episodes: Vec<&Episode> =
        found.episodes().iter().rev().filter(|episode| found.server_of(episode) == Some(id)).collect();
    let timeline = Timeline::new(Period::HOUR, found.now_ns, episodes.iter().copied());

    html! {
        section class=(server.level.class()) {
            p.answer { "Chunkserver " (id.to_string()) ": " (server.state) }
            (definition_list(&facts))
        }
        section { h2 { "Disks" } (disks_table(found, &server)) }
        section {
            h2 { "Load in the last hour" }
            @match histories {
                Ok(histories) => { (disk_charts(&timeline, histories)) }
                Err(why) => { p.item { "The load is unknown: " (why) } }
            }
            p.note { "The highest values of each minute. These lines begin again when another master leads." }
        }
        @if found.restricted.is_some() {
            section {
                h2 { "Errors and events" }
                @if episodes.is_empty() { p { "None is recorded." } }
                (episodes_table(&episodes, found.now_ns))
            }
        } @else { (names_hidden_section()) }
    }
}

fn disks_table(found: &ClusterReport, server: &Server) -> Html {
    const DISK_COLUMNS: [&str; 3] = ["Disk waits", "Bad reads", "Scrubbed"];
    let loads = found.loads();
    let texts_of = |last: &StoreFigures| {
        [
            format!("{} ms", with_commas(last.disk_oldest_ms)),
            with_commas(last.corrupt),
            format!("{} ago", age(last.scrubbed_ms)),
        ]
    };
    let figures = |store: StoreId| {
        let history = found.store_histories.iter().find(|history| history.store == store);
        let last = history.and_then(|history| history.samples.first());
        last.map_or_else(|| ["–"; 3].map(String::from), |(_, last)| texts_of(last))
    };
    html! {
        table.servers {
            thead {
                tr {
                    @for title in ["Store", "State", "Directory", "Label", "Used"] { th { (title) } }
                    @for title in LOAD_COLUMNS.iter().chain(&DISK_COLUMNS) { th.number { (title) } }
                }
            }
            @for store in &server.stores {
                @let (level, state) = found.condition_of(store);
                tr {
                    td.store { (store.store.to_string()) }
                    td.state { span class=(level.class()) { (state) } }
                    td.item.whole data-label="Directory" {
                        @if let Some(details) = found.details.get(&store.store) { (details.dir) div.note { (details.disk) } }
                        @else { "–" }
                    }
                    td data-label="Label" {
                        @if let Some(label) = found.labels.get(&store.store) { bdi.label { (label) } } @else { "–" }
                    }
                    td.wide data-label="Used" { (space_of(std::slice::from_ref(store))) }
                    (load_cells(loads.get(&store.store).copied()))
                    @for (title, text) in DISK_COLUMNS.iter().zip(figures(store.store)) { td.number data-label=(title) { (text) } }
                }
            }
        }
        p.note {
            "Disk waits is the age of the oldest disk operation under way. Bad reads did not match their checksums, "
            "and are counted since the chunkserver was started."
        }
    }
}

/// The load between all neighbouring reports of a store, each with its age in minutes.
fn loads_by_age(history: &StoreHistory) -> Vec<(u32, Load)> {
    let loads = history.samples.windows(2).filter_map(|pair| {
        let [(age_ms, later), (earlier_age_ms, earlier)] = pair else { return None };
        let load = Load::between(earlier, later, earlier_age_ms.saturating_sub(*age_ms))?;
        Some(((age_ms / 60_000) as u32, load))
    });
    loads.collect()
}

fn disk_charts(timeline: &Timeline, histories: &[StoreHistory]) -> Html {
    let lines = |value: fn(&Load) -> Option<f64>| -> Vec<Line> {
        let line = |history: &StoreHistory| {
            Period::HOUR.line(&history.store.to_string(), loads_by_age(history).as_slice(), value)
        };
        histories.iter().map(line).collect()
    };
    timeline.plots(vec![
        ("Throughput, MB/s", lines(|load| Some(load.bytes() / 1e6))),
        ("Operations/s", lines(|load| Some(load.operations()))),
        ("Latency (p99), ms", lines(|load| latency_ms(load.p99_us()))),
    ])
}
