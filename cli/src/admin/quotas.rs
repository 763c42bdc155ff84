//! `cairn admin quota`: shows or sets the quota of a directory, or lists all quotas.

use crate::support::output::{format_bytes, notice, plural, print_json, printable};
use client::{Client, Quota, QuotaItem, Usage};
use serde_json::{Value, json};

/// Sets the limits that `new` names, or removes all, and prints the usage of the directory.
pub async fn show_or_set(
    client: &Client,
    dir: &[u8],
    new: Quota,
    remove: bool,
    json: bool,
) -> anyhow::Result<()> {
    let mut usage = client.admin().usage(dir).await?;
    if remove || new != Quota::default() {
        let old = if remove { Quota::default() } else { usage.quota };
        let quota = Quota { entries: new.entries.or(old.entries), bytes: new.bytes.or(old.bytes) };
        usage = client.admin().set_quota(dir, quota).await?;
        if !json {
            println!("changed the quota of {}", printable(dir));
        }
        if new.bytes == Some(0) || new.entries == Some(0) {
            notice(format_args!("a limit of 0 lets nothing more be stored there; --remove means no limit"));
        }
    }
    if json {
        print_json(&as_json(dir, &usage));
        return Ok(());
    }
    let Quota { entries, bytes } = usage.quota;
    let of = |max: Option<String>| max.map_or("no limit".into(), |max| format!("of {max}"));
    println!("{}, {}", plural(usage.entries, "entry", "entries"), of(entries.map(|n| n.to_string())));
    println!("{}, {}", format_bytes(usage.bytes), of(bytes.map(format_bytes)));
    Ok(())
}

pub async fn list(client: &Client, json: bool) -> anyhow::Result<()> {
    let items = client.admin().quotas().await?;
    if json {
        items.iter().for_each(|item| print_json(&as_json(&item.path, &item.usage)));
    } else if items.is_empty() {
        println!("no directory has a quota");
    } else {
        println!("{:>10} {:>10}  {:>10} {:>10}  directory", "bytes", "limit", "entries", "limit");
        items.iter().for_each(|item| println!("{}", format_row(item)));
    }
    Ok(())
}

fn as_json(dir: &[u8], usage: &Usage) -> Value {
    json!({"path": printable(dir), "entries": usage.entries, "bytes": usage.bytes,
        "max_entries": usage.quota.entries, "max_bytes": usage.quota.bytes})
}

fn format_row(QuotaItem { path, usage, .. }: &QuotaItem) -> String {
    let bytes = format_bytes(usage.bytes);
    let entries = usage.entries;
    let bytes_max = usage.quota.bytes.map_or("none".into(), format_bytes);
    let entries_max = usage.quota.entries.map_or("none".into(), |max| max.to_string());
    format!("{bytes:>10} {bytes_max:>10}  {entries:>10} {entries_max:>10}  {}", printable(path))
}
