//! `cairn admin chunks` and `cairn admin locate`: where the data of a file is.

pub(crate) mod explain;

use crate::admin::replicas::view_json;
use crate::admin::strips;
use crate::files::ensure_regular;
use crate::support::output::{eprint_line, print_as, print_json};
use client::{Client, ErasureCode};
use common::wire::client_master::ChunkInfo;
use common::wire::{ChunkConfig, StoreInfo};
use common::{ChunkHandle, StoreId};
use serde_json::json;
use std::time::Duration;

/// Timeout for getting a chunk's length from its primary.
const LENGTH_TIMEOUT: Duration = Duration::from_secs(2);

fn rack_of(stores: &[StoreInfo], id: StoreId) -> &str {
    stores.iter().find(|s| s.store == id).map_or("?", |s| s.rack.as_str())
}

pub async fn list(client: &Client, file: &[u8], json: bool) -> anyhow::Result<()> {
    let attr = client.lookup(file).await?;
    ensure_regular(file, &attr)?;
    let layout = match tokio::time::timeout(LENGTH_TIMEOUT, client.layout(attr.file)).await {
        Ok(layout) => layout?,
        Err(_) => {
            eprint_line(format_args!(
                "cairn: the primary of the last chunk does not answer: its length is as last reported"
            ));
            client.reported_layout(attr.file).await?
        }
    };
    let stores = client.admin().stores().await?;
    for ChunkInfo { index, start, length, config, .. } in layout.chunks() {
        if config.handle == ChunkHandle::HOLE {
            let hole = json!({"index": index, "hole": true, "start": start, "length": length});
            print_as(json, &hole, format_args!("{index:>5} hole at {start} length {length}"));
            continue;
        }
        let mut replicas = vec![];
        for store in &config.members {
            replicas.push((*store, client.admin().replica(config, *store).await));
        }
        if json {
            let mut list = match config.code() {
                Some(code) => strips::views_json(code, &replicas),
                None => replicas.iter().map(|(store, view)| view_json(*store, view)).collect(),
            };
            for (object, store) in list.iter_mut().zip(&config.members) {
                object["rack"] = rack_of(&stores, *store).into();
            }
            let (list, strips) = if config.code().is_some() { (vec![], list) } else { (list, vec![]) };
            print_json(&json!({"index": index, "handle": config.handle.to_string(), "epoch": config.epoch.0,
                "start": start, "length": length, "sealed": config.sealed.is_some(),
                "primary": config.primary.0, "replicas": list,
                "code": config.code().map(|code| code.to_string()), "strips": strips}));
            continue;
        }
        let state = match (config.code(), config.sealed) {
            (Some(code), _) => format!("coded {code}"),
            (None, Some(_)) => "sealed".into(),
            (None, None) => "open".into(),
        };
        let ChunkConfig { handle, epoch, primary, .. } = config;
        println!("{index:>5} {handle} {epoch} start {start} length {length} {state} primary {primary}");
        for (position, (store, view)) in replicas.into_iter().enumerate() {
            let place = format!("{store} on rack {}", rack_of(&stores, store));
            if let Some(code) = config.code() {
                println!(
                    "      {place}: {}, {}",
                    strips::name(code, position),
                    strips::view_text(code, &view)
                );
                continue;
            }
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

pub async fn locate(client: &Client, file: &[u8], offset: u64, json: bool) -> anyhow::Result<()> {
    let attr = client.lookup(file).await?;
    ensure_regular(file, &attr)?;
    let layout = client.layout(attr.file).await?;
    let stores = client.admin().stores().await?;
    let Some(span) = layout.spans(offset, 1, 1).into_iter().next() else {
        anyhow::bail!("offset {offset} is beyond the end of the file ({} bytes)", layout.len());
    };
    let config = &layout.chunks()[span.chunk].config;
    let role = |store: &StoreId| if *store == config.primary { "primary" } else { "secondary" };
    let holders = match config.code() {
        Some(code) => strips_at_offset(client, code, config, span.offset).await?,
        None => config.members.iter().map(|store| (*store, role(store))).collect(),
    };
    for (store, role) in &holders {
        let info = stores.iter().find(|s| s.store == *store);
        let (rack, addr) = info.map_or(("?".into(), "?".into()), |s| (s.rack.clone(), s.addr.to_string()));
        if json {
            print_json(
                &json!({"handle": config.handle.to_string(), "offset_in_chunk": span.offset, "store": store.0,
                "rack": rack, "addr": addr, "role": role}),
            );
        } else {
            println!("{} + {}: {store} ({role}) on rack {rack} at {addr}", config.handle, span.offset);
        }
    }
    Ok(())
}

/// For the byte at `offset` of a coded chunk, returns the store with its data strip and the stores with
/// parity, each with its role.
async fn strips_at_offset(
    client: &Client,
    code: ErasureCode,
    config: &ChunkConfig,
    offset: u64,
) -> anyhow::Result<Vec<(StoreId, &'static str)>> {
    // Strip boundaries depend on the chunk's length when it was encoded. After a truncation, only the stores
    // know that length.
    let asked = config.members.iter().map(|store| Box::pin(client.admin().replica(config, *store)));
    let (view, _) = futures::future::select_ok(asked).await?;
    let data = (offset / strips::strip_bytes(code, &view).max(1)) as usize;
    let all = config.members.iter().enumerate();
    let meant = all.filter(|(position, _)| *position == data || *position >= code.data());
    Ok(meant.map(|(position, store)| (*store, strips::role(code, position))).collect())
}
