//! Describes erasure-coded chunks, which have strips instead of replicas, as text or JSON.

use crate::admin::replicas::format_chunks;
use crate::support::output::{format_bytes, plural};
use client::{Client, Code, ErasureCode, ErasureReport, RepairItem, ReplicaView};
use common::wire::ChunkConfig;
use common::{ChunkHandle, StoreId};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Explains to the user how erasure-coded chunks appear in replica counts.
pub const REPLICA_COUNT_NOTE: &str =
    "a coded chunk counts as one replica more than the strips that it can still lose";

/// Maximum number of concurrent requests for chunk configurations.
const CONCURRENT_REQUESTS: usize = 16;

/// The state of erasure coding. `None` if the masters are of an earlier build, or this client is no
/// administrator.
pub async fn fetch_report(client: &Client, path: &[u8]) -> client::Result<Option<ErasureReport>> {
    match client.admin().erasure(path).await {
        Err(error) if matches!(error.code(), Some(Code::UnknownVersion | Code::NoRight)) => Ok(None),
        report => report.map(Some),
    }
}

pub async fn has_coded_chunks(client: &Client) -> client::Result<bool> {
    Ok(fetch_report(client, b"/").await?.is_some_and(|report| report.coded.chunks > 0))
}

/// Describes how much data is coded, and why other data still waits. Empty if erasure coding is not used.
pub fn report_lines(report: &ErasureReport) -> Vec<String> {
    let ErasureReport { coded, jobs, policies, waiting, .. } = report;
    if (coded.chunks, *jobs, *policies) == (0, 0, 0) {
        return vec![];
    }
    let mut first = match coded.chunks {
        0 => "erasure coding: no chunk is coded".into(),
        count => format!(
            "erasure coding: {} in {}, stored in {}, which saves {}",
            format_bytes(coded.bytes),
            format_chunks(count),
            format_bytes(coded.stored_bytes),
            format_bytes(coded.saved_bytes())
        ),
    };
    if *jobs > 0 {
        first += &format!("; {} being converted or rebuilt", plural(*jobs, "chunk is", "chunks are"));
    }
    let mut lines = vec![first];
    match waiting {
        None => lines.push("  the leading master has not yet looked at all chunks".into()),
        Some(waiting) => lines.extend(waiting.iter().map(|item| {
            format!("  {} in {} waiting: {}", format_bytes(item.bytes), format_chunks(item.chunks), item.why)
        })),
    }
    lines
}

pub fn report_json(ErasureReport { coded, jobs, policies, waiting, .. }: &ErasureReport) -> Value {
    let waiting: Option<Vec<Value>> = waiting.as_ref().map(|all| {
        all.iter().map(|item| json!({"why": item.why, "chunks": item.chunks, "bytes": item.bytes})).collect()
    });
    json!({"policies": policies, "chunks": coded.chunks, "bytes": coded.bytes,
        "stored_bytes": coded.stored_bytes, "saved_bytes": coded.saved_bytes(), "jobs": jobs, "waiting": waiting})
}

/// Whether the strip at `position` holds data or parity.
pub fn role(code: ErasureCode, position: usize) -> &'static str {
    if position < code.data() { "data" } else { "parity" }
}

pub fn name(code: ErasureCode, position: usize) -> String {
    format!("{} strip {}", role(code, position), position + 1)
}

/// The length of each strip in bytes. Stores report the length that the chunk had when it was coded.
pub fn strip_bytes(code: ErasureCode, view: &ReplicaView) -> u64 {
    code.strip_bytes(view.length as u32).into()
}

/// The state of a strip as reported by its store, as text.
pub fn view_text(code: ErasureCode, view: &client::Result<ReplicaView>) -> String {
    match view {
        Ok(view) => format!("{}, {} bytes", view.epoch, strip_bytes(code, view)),
        Err(error) => error.to_string(),
    }
}

/// The states of strips as reported by their stores, as JSON. `views` is in the order of the strips.
pub fn views_json(code: ErasureCode, views: &[(StoreId, client::Result<ReplicaView>)]) -> Vec<Value> {
    let object = |(position, (store, view)): (usize, &(StoreId, client::Result<ReplicaView>))| {
        let mut strip = json!({"store": store.0, "strip": position + 1, "role": role(code, position)});
        match view {
            Ok(view) => {
                (strip["epoch"], strip["length"]) = (view.epoch.0.into(), strip_bytes(code, view).into())
            }
            Err(error) => strip["error"] = error.to_string().into(),
        }
        strip
    };
    views.iter().enumerate().map(object).collect()
}

/// The coded chunks among those that are being repaired or moved.
#[derive(Default)]
pub struct CodedRepairs(BTreeMap<ChunkHandle, (ErasureCode, ChunkConfig)>);

impl CodedRepairs {
    /// Asks the masters which of these chunks are coded.
    pub async fn fetch(client: &Client, items: &[RepairItem]) -> client::Result<CodedRepairs> {
        if items.is_empty() || !has_coded_chunks(client).await? {
            return Ok(CodedRepairs::default());
        }
        // `config` fails for a lost chunk, but `explain` still returns its configuration.
        let config_of = async |handle| match client.admin().config(handle).await {
            Err(error) if error.code() == Some(Code::Lost) => {
                Ok(client.admin().explain(handle).await?.config)
            }
            config => config,
        };
        let ask = async |item: &RepairItem| match config_of(item.handle).await {
            Err(error) if error.code() == Some(Code::NoSuchChunk) => Ok(None),
            config => config.map(|config| Some((item.handle, (config.code()?, config)))),
        };
        let found: Vec<_> =
            stream::iter(items).map(ask).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await?;
        Ok(CodedRepairs(found.into_iter().flatten().collect()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The code of a chunk; `None` if it has replicas.
    pub fn code(&self, handle: ChunkHandle) -> Option<ErasureCode> {
        self.0.get(&handle).map(|(code, _)| *code)
    }

    /// The code with the most strips among the chunks that have a strip on a store selected by `is_meant`.
    pub fn widest_code_on(&self, is_meant: impl Fn(StoreId) -> bool) -> Option<ErasureCode> {
        let meant = self.0.values().filter(|(_, config)| config.members.iter().any(|store| is_meant(*store)));
        meant.map(|(code, _)| *code).max_by_key(|code| code.strips())
    }
}

/// Formats the number of live strips, given the equivalent replica count `live` (see `REPLICA_COUNT_NOTE`).
pub fn format_live_strips(code: ErasureCode, live: u8) -> String {
    match usize::from(live) {
        0 => format!("fewer than {} of {} strips", code.data(), code.strips()),
        live => format!("{} of {} strips", live + code.data() - 1, code.strips()),
    }
}
