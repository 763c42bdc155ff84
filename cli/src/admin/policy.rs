//! `cairn admin policy`.

use crate::support::output::{format_bytes, print, printable};
use client::{Client, Policy};
use serde_json::json;

pub async fn show_or_set(
    client: &Client,
    dir: &[u8],
    given: Policy,
    inherit: bool,
    json: bool,
) -> anyhow::Result<()> {
    let changes = given != Policy::default() || inherit;
    let policy = match changes {
        true => client.set_policy(dir, given).await?,
        false => client.policy(dir).await?,
    };
    if changes && !json {
        println!("changed the policy of {}", printable(dir));
    }
    show(dir, &policy, json);
    Ok(())
}

fn show(dir: &[u8], policy: &Policy, json: bool) {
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
