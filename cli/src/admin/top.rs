//! `cairn admin top`: the load of each store or client, busiest first.

pub(super) mod clients;

use crate::support::failures::with_remedy;
use crate::support::output::{eprint_line, print_json, printable, terminal_size};
use anyhow::Context;
use client::{Client, StoreDetails};
use common::load::Load;
use common::wire::StoreInfo;
use common::wire::figures::clients::ACTIVITY_REPORT_MS;
use common::wire::figures::{FIGURES_MS, StoreHistory};
use common::{ServerId, StoreId};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

/// Moves the cursor to the first line, and deletes everything below.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

const HOST_COLUMN_WIDTH: usize = 15;

#[derive(Clone, Debug, PartialEq)]
struct StoreRow {
    store: StoreId,
    server: ServerId,
    host: String,
    up: bool,
    /// `None` if the store has sent fewer than two load reports, or none recently.
    load: Option<Load>,
}

#[derive(Clone, Copy)]
pub struct Options {
    pub once: bool,
    pub clients: bool,
    pub json: bool,
}

/// Shows the table once, or refreshes it at each reporting interval and keeps going after errors.
pub async fn run(client: &Client, Options { once, clients, json }: Options) -> anyhow::Result<()> {
    loop {
        let found = if clients { fetch_client_load(client).await } else { fetch_store_load(client).await };
        let size = terminal_size().filter(|_| !once && !json);
        let clear = if size.is_some() { CLEAR_SCREEN } else { "" };
        match found {
            Ok((_, objects)) if json => objects.iter().for_each(print_json),
            // Leave the terminal's last line empty, so that the table does not scroll.
            Ok((lines, _)) => {
                print!("{clear}{}", fit_to_height(lines, size.map_or(usize::MAX, |(_, lines)| lines - 1)))
            }
            Err(error) if once => return Err(error),
            Err(error) if json => eprint_line(format_args!("cairn: {:#}", with_remedy(error))),
            Err(error) => println!("{clear}{:#}", with_remedy(error)),
        }
        if once {
            return Ok(());
        }
        std::io::stdout().flush()?;
        tokio::time::sleep(Duration::from_millis(if clients { ACTIVITY_REPORT_MS } else { FIGURES_MS }))
            .await;
    }
}

/// Fetches the clients' load, as table lines and as JSON objects.
async fn fetch_client_load(client: &Client) -> anyhow::Result<(Vec<String>, Vec<Value>)> {
    let loads = client.admin().client_loads().await?;
    let loads = loads
        .context("the leading master is of an earlier build, which does not count by client; upgrade it")?;
    Ok((clients::format_table(&loads), loads.iter().map(clients::as_json).collect()))
}

async fn fetch_store_load(client: &Client) -> anyhow::Result<(Vec<String>, Vec<Value>)> {
    let (stores, figures, details) =
        tokio::try_join!(client.admin().stores(), client.admin().figures(2), client.admin().store_details())?;
    let rows = store_rows(&stores, &figures, &details);
    Ok((format_table(&rows), rows.iter().map(as_json).collect()))
}

fn store_rows(
    stores: &[StoreInfo],
    histories: &[StoreHistory],
    details: &[(StoreId, StoreDetails)],
) -> Vec<StoreRow> {
    let loads: BTreeMap<StoreId, Load> = histories
        .iter()
        .filter_map(|history| Some((history.store, Load::latest(history)?)))
        // A store that has missed three reports is down or cannot reach the leader.
        .filter_map(|(store, (age_ms, load))| (age_ms <= 3 * FIGURES_MS).then_some((store, load)))
        .collect();
    let hosts: BTreeMap<StoreId, &str> =
        details.iter().map(|(store, details)| (*store, details.host.as_str())).collect();
    let row = |info: &StoreInfo| StoreRow {
        store: info.store,
        server: info.server,
        host: hosts.get(&info.store).copied().unwrap_or("?").to_owned(),
        up: info.up,
        load: loads.get(&info.store).copied(),
    };
    let mut rows: Vec<StoreRow> = stores.iter().filter(|info| !info.given_up).map(row).collect();
    let operations = |row: &StoreRow| row.load.map_or(-1.0, |load| load.operations());
    rows.sort_by(|a, b| operations(b).total_cmp(&operations(a)).then(a.store.cmp(&b.store)));
    rows
}

/// Formats the upper bound of a latency histogram's bucket.
fn format_us(us: Option<u64>) -> String {
    match us {
        None => "-".into(),
        Some(u64::MAX) => "> 10 s".into(),
        Some(us) => format!("{:.1} ms", us as f64 / 1000.0),
    }
}

/// Truncates `text` to `length` characters, ending with an ellipsis.
fn truncate(text: &str, length: usize) -> String {
    if text.chars().count() > length {
        text.chars().take(length - 1).chain(['…']).collect()
    } else {
        text.to_owned()
    }
}

fn format_table(rows: &[StoreRow]) -> Vec<String> {
    let head = format!(
        "{:>5} {:<15} {:>7} {:>8} {:>7} {:>7} {:>7} {:>8} {:>7}",
        "store", "host", "reads/s", "writes/s", "rd MB/s", "wr MB/s", "cp MB/s", "p99", "disk"
    );
    let line = |StoreRow { store, host, up, load, .. }: &StoreRow| {
        let start = format!(
            "{:>5} {:<15}",
            store.to_string(),
            truncate(&printable(host.as_bytes()), HOST_COLUMN_WIDTH)
        );
        match load {
            None if *up => format!("{start} no figures yet"),
            None => format!("{start} down"),
            Some(load) => format!(
                "{start} {:>7.0} {:>8.0} {:>7.1} {:>7.1} {:>7.1} {:>8} {:>7}",
                load.reads,
                load.writes,
                load.read_bytes / 1e6,
                load.written_bytes / 1e6,
                load.copied_bytes / 1e6,
                format_us(load.p99_us()),
                format!("{} ms", load.disk_oldest_ms)
            ),
        }
    };
    std::iter::once(head).chain(rows.iter().map(line)).collect()
}

/// Joins the lines of a table, truncated to `lines_max` lines.
fn fit_to_height(mut lines: Vec<String>, lines_max: usize) -> String {
    let all = lines.len();
    if all > lines_max {
        lines.truncate(lines_max.max(2) - 1);
        lines.push(format!("{} more; --once shows all", all - lines.len()));
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

fn as_json(row: &StoreRow) -> Value {
    let load = row.load.as_ref();
    // The histogram's overflow bucket has no upper bound, so the latency is unknown.
    let p99_us = load.and_then(Load::p99_us).filter(|us| *us < u64::MAX);
    json!({"store": row.store.0, "server": row.server.0, "host": row.host, "up": row.up,
        "reads_per_s": load.map(|load| load.reads), "writes_per_s": load.map(|load| load.writes),
        "read_bytes_per_s": load.map(|load| load.read_bytes),
        "written_bytes_per_s": load.map(|load| load.written_bytes),
        "copied_bytes_per_s": load.map(|load| load.copied_bytes),
        "p99_us": p99_us, "disk_oldest_ms": load.map(|load| load.disk_oldest_ms)})
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::figures::StoreFigures;

    fn info(store: u32, up: bool) -> StoreInfo {
        StoreInfo {
            store: StoreId(store),
            server: ServerId(store),
            rack: "r1".into(),
            addr: "127.0.0.1:7100".parse().unwrap(),
            up,
            capacity: 0,
            used: 0,
            doubted: false,
            given_up: false,
        }
    }

    fn history(store: u32, age_ms: u64, reads: u64) -> StoreHistory {
        let later = StoreFigures { reads, read_bytes: reads * 1_000_000, ..StoreFigures::default() };
        let samples = vec![(age_ms, later), (age_ms + 5000, StoreFigures::default())];
        StoreHistory { store: StoreId(store), samples }
    }

    #[test]
    fn the_busiest_store_comes_first_and_the_silent_ones_last() {
        let stores = [info(1, true), info(2, false), info(3, true), info(4, true)];
        let histories = [history(1, 100, 50), history(2, 60_000, 900), history(3, 4000, 500)];
        let details = [(StoreId(3), StoreDetails { host: "host3".into(), ..StoreDetails::default() })];
        let rows = store_rows(&stores, &histories, &details);
        assert_eq!(rows.iter().map(|row| row.store.0).collect::<Vec<_>>(), [3, 1, 2, 4]);
        let text = fit_to_height(format_table(&rows), 5);
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[1].contains("host3") && lines[1].contains(" 100 ") && lines[1].contains(" 100.0 "),
            "{text}"
        );
        assert!(lines[3].ends_with("down") && lines[4].ends_with("no figures yet"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        let few = fit_to_height(super::format_table(&rows), 3);
        assert!(few.lines().count() == 3 && few.ends_with("3 more; --once shows all\n"), "{few}");
        assert_eq!(truncate("a-long-name.example", 10), "a-long-na…");
        assert_eq!(as_json(&rows[0])["reads_per_s"], 100.0);
        assert_eq!(as_json(&rows[3])["reads_per_s"], Value::Null);
    }
}
