//! `cairn admin servers`: the stores, their states and scrubs, and where they are.

use crate::admin::repair::drains::Drains;
use crate::support::output::{format_age, format_bytes, print_json, printable, terminal_size};
use client::{Client, StoreDetails, StoreScrub};
use common::wire::StoreInfo;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A store in the table of `cairn admin servers`.
struct StoreRow<'a> {
    info: &'a StoreInfo,
    details: Option<&'a StoreDetails>,
    is_drained: bool,
    scrub: Option<&'a StoreScrub>,
}

/// Prints one line for each store. In a narrow terminal, its place and its scrub get lines of their own.
pub async fn run(client: &Client, json: bool) -> anyhow::Result<()> {
    let mut stores = client.admin().stores().await?;
    let labels: BTreeMap<_, _> = client.admin().tiers(b"/").await?.labels.into_iter().collect();
    if !json {
        for store in &mut stores {
            store.rack.extend(labels.get(&store.store).map(|label| format!(" ({label})")));
        }
    }
    let drains = Drains::fetch(client).await?;
    let details: BTreeMap<_, _> = client.admin().store_details().await?.into_iter().collect();
    let scrubs: BTreeMap<_, _> =
        client.admin().scrubs().await?.into_iter().map(|scrub| (scrub.store, scrub)).collect();
    let mut rows: Vec<StoreRow> = vec![];
    for info in &stores {
        let is_drained = drains.cover(info);
        let scrub = scrubs.get(&info.store);
        rows.push(StoreRow { info, details: details.get(&info.store), is_drained, scrub });
    }
    if json {
        for row in &rows {
            let mut all = as_json(row);
            all["label"] = json!(labels.get(&row.info.store));
            print_json(&all);
        }
        return Ok(());
    }
    let lines = wide_table(&rows);
    let width = terminal_size().map_or(usize::MAX, |(columns, _)| columns);
    let fits = lines.iter().all(|line| line.chars().count() <= width);
    (if fits { lines } else { narrow_table(&rows) }).iter().for_each(|line| println!("{line}"));
    Ok(())
}

fn as_json(StoreRow { info: s, details: place, is_drained, scrub }: &StoreRow) -> Value {
    json!({"store": s.store.0, "server": s.server.0, "rack": s.rack, "addr": s.addr.to_string(),
        "up": s.up, "doubted": s.doubted, "drained": is_drained, "given_up": s.given_up, "used": s.used, "capacity": s.capacity,
        "host": place.map(|p| &p.host), "dir": place.map(|p| &p.dir),
        "disk": place.map(|p| &p.disk), "version": place.map(|p| &p.version),
        "scrub_percent": scrub_percent(*scrub), "scrubbed_ago_ms": scrub.map(|scrub| scrub.scrubbed_ms),
        "scrub_period_ms": scrub.map(|scrub| scrub.period_ms)})
}

fn state_label(StoreRow { info: s, is_drained, .. }: &StoreRow) -> &'static str {
    match (s.up, s.doubted) {
        (true, _) if *is_drained => "drain",
        (true, true) => "sick?",
        (true, false) => "up",
        (false, _) if s.given_up => "gone",
        (false, _) => "down",
    }
}

fn format_location(details: Option<&StoreDetails>) -> String {
    let text = match details {
        Some(p) if p.disk.is_empty() => format!("{}:{}", p.host, p.dir),
        Some(p) => format!("{}:{} ({})", p.host, p.dir, p.disk),
        None => "?".into(),
    };
    printable(text.as_bytes())
}

fn format_version(details: Option<&StoreDetails>) -> String {
    details.map_or("?".into(), |details| printable(details.version.as_bytes()))
}

/// The width of the version column. Packaged builds have longer version strings.
fn version_width(rows: &[StoreRow]) -> usize {
    rows.iter().map(|row| format_version(row.details).chars().count()).max().unwrap_or(0).max(8)
}

fn used_percent(s: &StoreInfo) -> f64 {
    s.used as f64 * 100.0 / s.capacity.max(1) as f64
}

fn scrub_percent(scrub: Option<&StoreScrub>) -> Option<f64> {
    Some(f64::from(scrub?.per_mille?) / 10.0)
}

/// How much of the scrub's present pass is done.
fn scrub_progress(scrub: Option<&StoreScrub>) -> String {
    scrub_percent(scrub).map_or("?".into(), |percent| format!("{percent:.1}%"))
}

/// How long ago the last scrub pass ended.
fn last_scrub_age(scrub: Option<&StoreScrub>) -> String {
    scrub.map_or("?".into(), |scrub| format!("{} ago", format_age(scrub.scrubbed_ms)))
}

fn wide_table(rows: &[StoreRow]) -> Vec<String> {
    let width = version_width(rows);
    let head = format!(
        "{:>6} {:>6} {:<10} {:<22} {:<5} {:>12} {:>12} {:>6}  {:<width$} {:>5} {:>11}  host:directory (disk)",
        "store",
        "server",
        "rack",
        "address",
        "state",
        "used",
        "capacity",
        "full",
        "version",
        "scrub",
        "scrubbed"
    );
    let line = |row: &StoreRow| {
        let StoreRow { info: s, details, scrub, .. } = row;
        format!(
            "{:>6} {:>6} {:<10} {:<22} {:<5} {:>12} {:>12} {:>5.1}%  {:<width$} {:>5} {:>11}  {}",
            s.store.to_string(),
            s.server.to_string(),
            printable(s.rack.as_bytes()),
            s.addr.to_string(),
            state_label(row),
            format_bytes(s.used),
            format_bytes(s.capacity),
            used_percent(s),
            format_version(*details),
            scrub_progress(*scrub),
            last_scrub_age(*scrub),
            format_location(*details)
        )
    };
    std::iter::once(head).chain(rows.iter().map(line)).collect()
}

fn narrow_table(rows: &[StoreRow]) -> Vec<String> {
    let width = version_width(rows);
    let head = format!(
        "{:>6} {:>6} {:<5} {:>10} {:>10} {:>6}  {:<width$} rack",
        "store", "server", "state", "used", "capacity", "full", "version"
    );
    let lines = |row: &StoreRow| {
        let StoreRow { info: s, details, scrub, .. } = row;
        let first = format!(
            "{:>6} {:>6} {:<5} {:>10} {:>10} {:>5.1}%  {:<width$} {}",
            s.store.to_string(),
            s.server.to_string(),
            state_label(row),
            format_bytes(s.used),
            format_bytes(s.capacity),
            used_percent(s),
            format_version(*details),
            printable(s.rack.as_bytes())
        );
        let second = format!("{:14}{} at {}", "", format_location(*details), s.addr);
        let third = format!("{:14}scrub {}, scrubbed {}", "", scrub_progress(*scrub), last_scrub_age(*scrub));
        [first, second, third]
    };
    std::iter::once(head).chain(rows.iter().flat_map(lines)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{ServerId, StoreId};

    fn store(rack: &str) -> StoreInfo {
        StoreInfo {
            store: StoreId(12),
            server: ServerId(3),
            rack: rack.into(),
            addr: "10.0.0.1:7100".parse().unwrap(),
            up: true,
            capacity: 1 << 40,
            used: 1 << 39,
            doubted: true,
            given_up: false,
        }
    }

    #[test]
    fn names_cannot_control_the_terminal() {
        let info = store("\x1b[31mrack");
        let [host, dir, disk, version] =
            ["host", "dir", "disk", "version"].map(|name| format!("\x1b[2J{name}\n"));
        let details = StoreDetails { host, dir, disk, version };
        let rows = [StoreRow { info: &info, details: Some(&details), is_drained: false, scrub: None }];
        for lines in [wide_table(&rows), narrow_table(&rows)] {
            let text = lines.concat();
            assert!(!text.contains(char::is_control), "{text:?}");
            for name in ["[31mrack", "[2Jhost", "[2Jdir", "[2Jdisk", "[2Jversion"] {
                assert!(text.contains(&format!("\\x1b{name}")), "{name}: {text}");
            }
        }
    }

    #[test]
    fn a_narrow_terminal_shows_the_same_in_three_lines() {
        let info = store("room-2");
        let details = StoreDetails {
            host: "node3".into(),
            dir: "/srv/cairn".into(),
            disk: "/dev/sdb".into(),
            version: "1.2.3+1797932473".into(),
        };
        let scrub =
            StoreScrub { store: info.store, scrubbed_ms: 3 * 86_400_000, period_ms: 1, per_mille: Some(214) };
        let rows =
            [StoreRow { info: &info, details: Some(&details), is_drained: false, scrub: Some(&scrub) }];
        let wide = wide_table(&rows);
        let narrow = narrow_table(&rows);
        assert_eq!((wide.len(), narrow.len()), (2, 4));
        assert!(narrow.iter().all(|line| line.len() <= 80), "{narrow:#?}");
        let shown =
            ["s12", "cs3", "sick?", "512.0 GiB", "1.0 TiB", "50.0%", "1.2.3", "room-2", "10.0.0.1:7100"];
        for text in shown.into_iter().chain(["node3:/srv/cairn (/dev/sdb)", "21.4%", "3 days ago"]) {
            assert!(wide[1].contains(text) && narrow[1..].concat().contains(text), "{text}: {narrow:#?}");
        }
    }
}
