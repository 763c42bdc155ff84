//! Describes the state of replicas, as text or JSON.

use crate::support::output::plural;
use client::{Health, ReplicaView};
use common::StoreId;
use serde_json::{Value, json};

pub fn format_chunks(count: u64) -> String {
    plural(count, "chunk", "chunks")
}

/// A number of chunks, followed by "has" or "have".
pub fn chunks_have(count: u64) -> String {
    plural(count, "chunk has", "chunks have")
}

pub fn format_stores(stores: &[StoreId]) -> String {
    stores.iter().map(StoreId::to_string).collect::<Vec<_>>().join(", ")
}

/// The state of a replica as reported by its store, as JSON.
pub fn view_json(store: StoreId, view: &client::Result<ReplicaView>) -> Value {
    match view {
        Ok(v) => json!({"store": store.0, "epoch": v.epoch.0, "length": v.length, "committed": v.committed.0,
                        "applied": v.applied.0}),
        Err(e) => json!({"store": store.0, "error": e.to_string()}),
    }
}

pub fn total_chunks(health: &Health) -> u64 {
    health.replicas.iter().map(|c| c.chunks).sum()
}

/// Describes the under-replicated chunks, one line per count of live replicas, followed by the known causes.
pub fn health_lines(health: &Health) -> Vec<String> {
    let mut lines = vec![];
    for c in health.replicas.iter().filter(|c| c.live < c.want) {
        let have = chunks_have(c.chunks);
        lines.push(match c.live {
            0 => format!("{have} no live replica (of {}): their bytes cannot be read", c.want),
            1 => format!("{have} 1 live replica of {}", c.want),
            live => format!("{have} {live} live replicas of {}", c.want),
        });
    }
    if health.lost > 0 {
        lines.push(format!("{} no store left: the data is lost", chunks_have(health.lost)));
    }
    if health.crowded > 0 {
        let have = chunks_have(health.crowded);
        lines.push(format!(
            "{have} too many replicas or strips in one rack, although another rack has space: they will be moved"
        ));
    }
    if !health.down.is_empty() {
        lines.push(format!("stores that are down: {}", format_stores(&health.down)));
    }
    lines
}

/// The problem in one sentence; none if all chunks have enough live replicas.
pub fn problem_summary(health: &Health) -> Option<String> {
    let lacking = health.lacking();
    (lacking > 0).then(|| format!("{lacking} of {} chunks have too few live replicas", total_chunks(health)))
}

/// Adds the replica counts of `health` to a JSON object.
pub fn add_to_json(object: &mut Value, health: &Health) {
    let counts: Vec<_> =
        health.replicas.iter().map(|c| json!({"want": c.want, "live": c.live, "chunks": c.chunks})).collect();
    object["replicas"] = counts.into();
    object["lacking"] = health.lacking().into();
    object["lost"] = health.lost.into();
    object["crowded"] = health.crowded.into();
    object["down"] = health.down.iter().map(|s| s.0).collect::<Vec<_>>().into();
}
