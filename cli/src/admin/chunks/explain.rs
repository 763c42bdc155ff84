//! `cairn admin explain`: describes the state of a chunk in sentences.

use crate::admin::replicas::{format_stores, view_json};
use crate::admin::strips;
use crate::support::failures::refusal;
use crate::support::output::{format_bytes, print_json, printable};
use client::{ChunkReport, Client, ErasureCode, ReplicaView};
use common::wire::StoreInfo;
use common::{ChunkHandle, Code, StoreId};
use serde_json::json;

pub async fn run(client: &Client, handle: ChunkHandle, json: bool) -> anyhow::Result<()> {
    let report = client.admin().explain(handle).await.map_err(|error| match error.code() {
        Some(code @ Code::NoSuchChunk) => refusal(
            code,
            format!(
                "{handle}: the cluster has no such chunk; `cairn admin chunks FILE` lists those of a file"
            ),
        ),
        _ => error.into(),
    })?;
    let stores = client.admin().stores().await?;
    let mut views = vec![];
    for store in &report.config.members {
        views.push((*store, client.admin().replica(&report.config, *store).await));
    }
    let config = &report.config;
    let live = views.iter().filter(|(_, view)| view.is_ok()).count();
    if json {
        let ids = |list: &[StoreId]| list.iter().map(|s| s.0).collect::<Vec<_>>();
        let code = config.code();
        let (replicas, strips): (Vec<_>, _) = match code {
            Some(code) => (vec![], strips::views_json(code, &views)),
            None => (views.iter().map(|(store, view)| view_json(*store, view)).collect(), vec![]),
        };
        let live = code.map_or(live, |code| (live + 1).saturating_sub(code.data()));
        let wait_ms = if code.is_some() { 0 } else { config.wait_ms };
        let forks: Vec<_> =
            report.forks.iter().map(|(h, n)| json!({"handle": h.to_string(), "upto": n})).collect();
        print_json(
            &json!({"handle": handle.to_string(), "epoch": config.epoch.0, "primary": config.primary.0,
            "want": report.want, "live": live, "length": report.length, "sealed": config.sealed.is_some(), "file": report.file.0,
            "path": report.path.as_ref().map(|p| printable(p)), "kept_for": report.kept,
            "fork_of": report.fork_of.map(|(h, n)| json!({"handle": h.to_string(), "upto": n})), "forks": forks,
            "leaving": ids(&report.leaving), "target": report.target.map(|s| s.0), "old_copies": ids(&report.old),
            "unconfirmed": ids(&report.unconfirmed), "wait_ms": wait_ms,
            "code": code.map(|code| code.to_string()), "strips": strips,
            "lacking_ms": report.lacking.as_ref().map(|(ms, _)| *ms),
            "why": report.lacking.as_ref().map(|(_, why)| why.clone()), "replicas": replicas}),
        );
        return Ok(());
    }
    println!("{}", describe_owner(handle, &report));
    if let Some(code) = config.code() {
        show_strips(code, &report, &views, &stores);
        return Ok(());
    }
    let state = match config.sealed {
        Some(length) => format!("sealed at {} ({length} bytes)", format_bytes(length)),
        None => format!("open, {} as last reported", format_bytes(report.length)),
    };
    println!("It is {state}, at {}; {live} of {} replicas are live.", config.epoch, report.want);
    for (store, view) in &views {
        let role = if *store == config.primary { "primary" } else { "secondary" };
        let place = describe_store(&stores, *store);
        match view {
            Ok(v) => println!(
                "  {store} ({role}) {place}: {}, {} bytes, committed {}, applied {}",
                v.epoch, v.length, v.committed, v.applied
            ),
            Err(e) => println!("  {store} ({role}) {place}: {e}"),
        }
    }
    println!("{}", describe_pending_work(&report, &stores).join("\n"));
    Ok(())
}

fn show_strips(
    code: ErasureCode,
    report: &ChunkReport,
    views: &[(StoreId, client::Result<ReplicaView>)],
    stores: &[StoreInfo],
) {
    let length = report.length;
    let live = views.iter().filter(|(_, view)| view.is_ok()).count();
    println!(
        "It has {} ({length} bytes), coded with {code}, at {}; {live} of {} strips are live, and any {} suffice.",
        format_bytes(length),
        report.config.epoch,
        code.strips(),
        code.data()
    );
    for (position, (store, view)) in views.iter().enumerate() {
        let name = strips::name(code, position);
        let place = describe_store(stores, *store);
        println!("  {store} ({name}) {place}: {}", strips::view_text(code, view));
    }
    println!("{}", describe_pending_work(report, stores).join("\n"));
}

fn describe_store(stores: &[StoreInfo], id: StoreId) -> String {
    let Some(s) = stores.iter().find(|s| s.store == id) else { return "unknown".into() };
    let state = match (s.up, s.doubted) {
        (true, true) => ", which is suspected to be faulty",
        (true, false) => "",
        (false, _) if s.given_up => ", which was declared lost",
        (false, _) => ", which is down",
    };
    format!("on {} in rack {} at {}{state}", s.server, s.rack, s.addr)
}

pub fn describe_owner(handle: ChunkHandle, report: &ChunkReport) -> String {
    let of = match &report.path {
        Some(path) => printable(path),
        None => format!("a deleted file ({})", report.file),
    };
    match (report.fork_of, report.kept) {
        (Some((chunk, number)), _) => {
            format!("{handle} is a copy of {chunk} of {of}, as it was in snapshots up to number {number}.")
        }
        (None, Some(number)) => {
            format!("{handle} was a chunk of {of}, and is kept for snapshots up to number {number}.")
        }
        (None, None) => format!("{handle} is a chunk of {of}."),
    }
}

/// Describes the pending repairs and moves of the chunk, and what blocks them.
fn describe_pending_work(report: &ChunkReport, stores: &[StoreInfo]) -> Vec<String> {
    let mut lines = vec![];
    let code = report.config.code();
    for (fork, number) in &report.forks {
        lines.push(format!("{fork} is its copy for snapshots up to number {number}."));
    }
    if !report.leaving.is_empty() {
        let leaving = format_stores(&report.leaving);
        lines.push(match code {
            Some(_) => format!("{leaving} will be removed from it when another store has the strip."),
            None => format!("{leaving} will be removed from it when there are enough other replicas."),
        });
    }
    if let Some(target) = report.target {
        let place = describe_store(stores, target);
        lines.push(match code {
            Some(_) if report.config.members.contains(&target) => {
                format!("The strip on {target} was found damaged or missing, and is rebuilt there.")
            }
            Some(_) => format!("A strip is being built on {target} {place}."),
            None => format!("It is being copied to {target} {place}."),
        });
    }
    if !report.unconfirmed.is_empty() && code.is_some() {
        lines.push(format!(
            "{} was removed from it, and has not confirmed that yet.",
            format_stores(&report.unconfirmed)
        ));
    } else if !report.unconfirmed.is_empty() {
        lines.push(format!(
            "{} was removed from it, and may still serve it: writes wait for at most {} ms.",
            format_stores(&report.unconfirmed),
            report.config.wait_ms
        ));
    }
    if !report.old.is_empty() {
        lines.push(format!("Outdated copies are on {}.", format_stores(&report.old)));
    }
    let is_down = |id: &&StoreId| stores.iter().any(|s| s.store == **id && !s.up && !s.given_up);
    let down: Vec<StoreId> = report.config.members.iter().filter(is_down).copied().collect();
    let is_live = |id: &StoreId| stores.iter().any(|s| s.store == *id && s.up);
    let live = report.config.members.iter().filter(|id| is_live(id)).count();
    if !down.is_empty() && live < code.map_or(1, ErasureCode::data) {
        let lack = if code.is_some() { "Too few strips are live" } else { "No replica is live" };
        lines.push(format!(
            "{lack}: start the server of {}. If a store is lost for good, run `cairn admin accept-loss {}`.",
            format_stores(&down),
            down[0]
        ));
    } else if !down.is_empty() {
        lines.push(format!(
            "{} is down: start its server, or wait until it is replaced.",
            format_stores(&down)
        ));
    }
    if let Some((ms, why)) = &report.lacking {
        let what = if code.is_some() { "strips" } else { "replicas" };
        let since = format!("It has had too few {what} for {:.1} s", *ms as f64 / 1e3);
        lines.push(if why.is_empty() {
            format!("{since}, and is repaired next.")
        } else {
            format!("{since}. The repair waits: {why}.")
        });
    }
    if lines.is_empty() {
        lines.push("Nothing needs to be done.".into());
    }
    lines
}
