//! `cairn mirror status`.

use crate::support::failures::AlreadyPrinted;
use crate::support::output::{format_age, print_json, printable};
use crate::support::paths::follow_path;
use anyhow::Result;
use client::{Client, SnapshotInfo};
use common::wire::client_master::snapshots::MirrorStatus;
use serde_json::json;
use std::ffi::OsString;

pub async fn status(client: Client, dir: Option<OsString>, json: bool) -> Result<()> {
    client.admin().wait_for_mirrors().await?;
    let mut all = client.admin().mirrors().await?;
    let mut diverged = client.admin().snapshots().await?;
    diverged.retain(|snapshot| mirror::is_diverged(&snapshot.name));
    if let Some(dir) = dir {
        let (path, attr) = follow_path(&client, &dir).await?;
        diverged.retain(|snapshot| snapshot.path == path);
        all.retain(|status| status.directory == attr.file);
    }
    if all.is_empty() && !json {
        println!("no mirrors");
    }
    all.iter().for_each(|status| print_status(status, &diverged, json));
    for other in diverged.iter().filter(|it| !json && all.iter().all(|status| status.path != it.path)) {
        println!("{} keeps what a rollback has undone", path_of(other));
    }
    if all.iter().any(MirrorStatus::is_late) { Err(AlreadyPrinted.into()) } else { Ok(()) }
}

fn print_status(status: &MirrorStatus, diverged: &[SnapshotInfo], json: bool) {
    let MirrorStatus { path, mirror, latest, age_ms, is_unfinished, .. } = status;
    let dir = printable(path);
    let peer_name = printable(mirror.peer_name.as_bytes());
    let latest = latest.as_deref().map(printable);
    let role = mirror.role.name();
    let peer = mirror.peer.to_string();
    let diverged = diverged.iter().filter(|snapshot| snapshot.path == *path);
    if json {
        let diverged = Vec::from_iter(diverged.map(|snapshot| printable(&snapshot.name)));
        return print_json(
            &json!({"dir": dir, "role": role, "peer": peer, "peer_name": peer_name, "snapshot": latest,
            "age_ms": age_ms, "period_ms": mirror.period_ms, "late": status.is_late(), "unfinished": is_unfinished,
            "diverged": diverged}),
        );
    }
    println!("{dir}\n  role     {role}\n  peer     {peer} ({peer_name})");
    let late = if status.is_late() { ", which is late" } else { "" };
    match latest {
        Some(name) => println!(
            "  latest   {}/.snapshot/{name}, {} old{late}",
            dir.trim_end_matches('/'),
            format_age(*age_ms)
        ),
        None => println!("  latest   no complete copy after {}{late}", format_age(*age_ms)),
    }
    if mirror.period_ms > 0 {
        println!("  period   {}", format_age(mirror.period_ms));
    }
    diverged.for_each(|snapshot| println!("  undone   {}", path_of(snapshot)));
    if *is_unfinished {
        println!("  a transfer is running, or was interrupted or refused");
    }
}

fn path_of(snapshot: &SnapshotInfo) -> String {
    format!("{}/.snapshot/{}", printable(&snapshot.path).trim_end_matches('/'), printable(&snapshot.name))
}
