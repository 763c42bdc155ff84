//! Commands for administrators.

pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod certificates;
pub(crate) mod diag;
pub(crate) mod doctor;
pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod masters;
pub(crate) mod quotas;
pub(crate) mod repair;
pub(crate) mod replicas;
pub(crate) mod s3_keys;
pub(crate) mod security;
pub(crate) mod slow;
pub(crate) mod status;
pub(crate) mod stores;
pub(crate) mod top;

use crate::args::Admin;
use crate::files::{path, regular};
use crate::support::output::{eprint_line, format_bytes, print, printable};
use crate::support::paths::follow;
use client::{Client, Policy, Quota};
use common::wire::StoreInfo;
use common::{ChunkHandle, ServerId, StoreId};
use repair::Maintenance;
use serde_json::json;
use std::time::Duration;

/// How long the primary of a chunk has to tell its length.
const LENGTH_WITHIN: Duration = Duration::from_secs(2);

pub async fn run(client: Client, command: Admin, json: bool) -> anyhow::Result<()> {
    match command {
        Admin::Status
        | Admin::Health { .. }
        | Admin::Diag { .. }
        | Admin::Doctor { .. }
        | Admin::Security { .. }
        | Admin::Slow { .. } => {
            unreachable!("these make their own connections")
        }
        Admin::AcceptSize { undo } => crate::admin::health::accept_size(&client, undo, json).await,
        Admin::Servers => crate::admin::stores::run(&client, json).await,
        Admin::Top { once } => crate::admin::top::run(&client, once, json).await,
        Admin::Chunks { path: p } => chunks(&client, &follow(&client, &p).await?.0, json).await,
        Admin::Explain { chunk } => crate::admin::explain::run(&client, ChunkHandle(chunk), json).await,
        Admin::Audit { path: p, from, rate, repair, save } => {
            let from = from.map(|p| path(&p));
            let options = crate::admin::audit::Options { from, rate, repair, save, json };
            crate::admin::audit::run(&client, &path(&p), options).await
        }
        Admin::Locate { path: p, offset } => {
            locate(&client, &follow(&client, &p).await?.0, offset, json).await
        }
        Admin::Policy { path: p, replication, chunk_mib, label, trash, inherit } => {
            let chunk_bytes = chunk_mib.map(|m| m * 1024 * 1024);
            let given = Policy { replication, chunk_bytes, memory: None, label, trash };
            let (dir, _) = follow(&client, &p).await?;
            let changes = given != Policy::default() || inherit;
            let policy = match changes {
                true => client.set_policy(&dir, given).await?,
                false => client.policy(&dir).await?,
            };
            if changes && !json {
                println!("changed the policy of {}", printable(&dir));
            }
            show_policy(&dir, &policy, json);
            Ok(())
        }
        Admin::Quota { path: None, .. } => crate::admin::quotas::list(&client, json).await,
        Admin::Quota { path: Some(p), entries, bytes, remove } => {
            let (dir, _) = follow(&client, &p).await?;
            crate::admin::quotas::show_or_set(&client, &dir, Quota { entries, bytes }, remove, json).await
        }
        Admin::Client { command } => crate::admin::certificates::clients(&client, command, json).await,
        Admin::Token { master } => crate::admin::certificates::token(&client, master, json).await,
        Admin::Certs { command } => crate::admin::certificates::certificates(&client, command, json).await,
        Admin::Master { command } => crate::admin::masters::change(&client, command, json).await,
        Admin::Repair { wait, all } => repair::repair(&client, wait, all, json).await,
        Admin::Drain { server, undo, wait } => {
            repair::drain(&client, server.map(ServerId), undo, wait, json).await
        }
        Admin::Maintenance { server, minutes, end, force } => {
            let what = match end {
                true => Maintenance::End,
                false => Maintenance::Begin { time: Duration::from_secs(minutes * 60), force },
            };
            repair::maintenance(&client, server.map(ServerId), what, json).await
        }
        Admin::Backup { file, replace } => crate::admin::backup::run(&client, &file, replace, json).await,
        Admin::Locks => locks(&client, json).await,
        Admin::AcceptLoss { store, yes } => repair::accept_loss(&client, StoreId(store), yes, json).await,
        Admin::Forget { store } => repair::forget(&client, StoreId(store)).await,
        Admin::EmptyTrash => Ok(client.empty_trash().await?),
    }
}

async fn locks(client: &Client, json: bool) -> anyhow::Result<()> {
    let items = client.locks().await?;
    for item in &items {
        let path = item.path.as_ref().map(|path| printable(path));
        let kind = if item.of.flock { "flock" } else { "fcntl" };
        if json {
            let ranges: Vec<_> = item
                .ranges
                .iter()
                .map(|r| json!({"first": r.first, "last": r.last, "exclusive": r.exclusive}))
                .collect();
            print(
                &json!({"file": item.of.file.0, "path": path, "kind": kind, "holder": item.holder.to_string(),
                "mount": item.name, "ranges": ranges, "may_not_be_needed": item.wide}),
            );
            continue;
        }
        let range = |r: &common::LockRange| {
            let how = if r.exclusive { "alone" } else { "shared" };
            // The kernel locks up to its own greatest offset, which means the same.
            match (r.first, r.last >= i64::MAX as u64) {
                (0, true) => format!("all, {how}"),
                (first, true) => format!("from {first}, {how}"),
                (first, false) => format!("{first}-{}, {how}", r.last),
            }
        };
        let ranges: Vec<String> = item.ranges.iter().map(range).collect();
        let what = if item.wide {
            "can lock any part without asking the masters".to_owned()
        } else {
            ranges.join("; ")
        };
        let path = path.unwrap_or_else(|| format!("{} (deleted)", item.of.file));
        println!("{path}  {kind}  {}  {what}", item.name);
    }
    if items.is_empty() && !json {
        println!("no file is locked");
    }
    Ok(())
}

fn rack(stores: &[StoreInfo], id: StoreId) -> &str {
    stores.iter().find(|s| s.store == id).map_or("?", |s| s.rack.as_str())
}

async fn chunks(client: &Client, file: &[u8], json: bool) -> anyhow::Result<()> {
    let attr = client.lookup(file).await?;
    regular(file, &attr)?;
    let layout = match tokio::time::timeout(LENGTH_WITHIN, client.layout(attr.file)).await {
        Ok(layout) => layout?,
        Err(_) => {
            eprint_line(format_args!(
                "cairn: the primary of the last chunk does not answer: its length is as last reported"
            ));
            client.reported_layout(attr.file).await?
        }
    };
    let stores = client.stores().await?;
    for chunk in layout.chunks() {
        let config = &chunk.config;
        if config.handle == ChunkHandle::HOLE {
            if json {
                print(
                    &json!({"index": chunk.index, "hole": true, "start": chunk.start, "length": chunk.length}),
                );
            } else {
                println!("{:>5} hole at {} length {}", chunk.index, chunk.start, chunk.length);
            }
            continue;
        }
        let mut replicas = vec![];
        for store in &config.members {
            replicas.push((*store, client.replica(config, *store).await));
        }
        if json {
            let list: Vec<_> = replicas
                .iter()
                .map(|(store, view)| match view {
                    Ok(v) => json!({"store": store.0, "rack": rack(&stores, *store), "epoch": v.epoch.0,
                        "length": v.length, "committed": v.committed.0, "applied": v.applied.0}),
                    Err(e) => {
                        json!({"store": store.0, "rack": rack(&stores, *store), "error": e.to_string()})
                    }
                })
                .collect();
            print(
                &json!({"index": chunk.index, "handle": config.handle.to_string(), "epoch": config.epoch.0,
                "start": chunk.start, "length": chunk.length, "sealed": config.sealed.is_some(),
                "primary": config.primary.0, "replicas": list}),
            );
            continue;
        }
        let state = if config.sealed.is_some() { "sealed" } else { "open" };
        println!(
            "{:>5} {} {} start {} length {} {state} primary {}",
            chunk.index, config.handle, config.epoch, chunk.start, chunk.length, config.primary
        );
        for (store, view) in replicas {
            let place = format!("{store} on rack {}", rack(&stores, store));
            match view {
                Ok(v) => println!(
                    "      {place}: {}, serials committed {} applied {}, {} bytes",
                    v.epoch, v.committed, v.applied, v.length
                ),
                Err(e) => println!("      {place}: {e}"),
            }
        }
    }
    Ok(())
}

async fn locate(client: &Client, file: &[u8], offset: u64, json: bool) -> anyhow::Result<()> {
    let attr = client.lookup(file).await?;
    regular(file, &attr)?;
    let layout = client.layout(attr.file).await?;
    let stores = client.stores().await?;
    let Some(span) = layout.spans(offset, 1, 1).into_iter().next() else {
        anyhow::bail!("offset {offset} is beyond the end of the file ({} bytes)", layout.len());
    };
    let config = &layout.chunks()[span.chunk].config;
    for store in &config.members {
        let info = stores.iter().find(|s| s.store == *store);
        let (rack, addr) = info.map_or(("?".into(), "?".into()), |s| (s.rack.clone(), s.addr.to_string()));
        let role = if *store == config.primary { "primary" } else { "secondary" };
        if json {
            print(
                &json!({"handle": config.handle.to_string(), "offset_in_chunk": span.offset, "store": store.0,
                "rack": rack, "addr": addr, "role": role}),
            );
        } else {
            println!("{} + {}: {store} ({role}) on rack {rack} at {addr}", config.handle, span.offset);
        }
    }
    Ok(())
}

fn show_policy(dir: &[u8], policy: &Policy, json: bool) {
    let (replication, chunk) = (policy.replication.unwrap_or(0), policy.chunk_bytes.unwrap_or(0));
    let label = policy.label.clone().unwrap_or_default();
    let trash = policy.trash != Some(false);
    if json {
        return print(
            &json!({"path": printable(dir), "replication": replication, "chunk_bytes": chunk, "label": label, "durability": "disk", "trash": trash}),
        );
    }
    println!(
        "replication {replication}, chunks of {}, racks {}, {}",
        format_bytes(chunk),
        if label.is_empty() { "any" } else { &label },
        if trash { "deleted files stay in the trash for a day" } else { "deleted files are not kept" }
    );
}
