//! `cairn admin locks`.

use crate::support::output::{print, printable};
use client::Client;
use common::LockRange;
use serde_json::json;

pub async fn list(client: &Client, json: bool) -> anyhow::Result<()> {
    let items = client.locks().await?;
    for item in &items {
        let path = item.path.as_ref().map(|path| printable(path));
        let kind = if item.of.flock { "flock" } else { "fcntl" };
        if json {
            let range = |r: &LockRange| json!({"first": r.first, "last": r.last, "exclusive": r.exclusive});
            let ranges: Vec<_> = item.ranges.iter().map(range).collect();
            print(
                &json!({"file": item.of.file.0, "path": path, "kind": kind, "holder": item.holder.to_string(),
                "mount": item.name, "ranges": ranges, "may_not_be_needed": item.wide}),
            );
            continue;
        }
        let range = |r: &LockRange| {
            let how = if r.exclusive { "alone" } else { "shared" };
            // The kernel locks up to its own greatest offset, which means the same.
            match (r.first, r.last >= i64::MAX as u64) {
                (0, true) => format!("all, {how}"),
                (first, true) => format!("from {first}, {how}"),
                (first, false) => format!("{first}-{}, {how}", r.last),
            }
        };
        let ranges = item.ranges.iter().map(range).collect::<Vec<_>>().join("; ");
        let what = if item.wide { "can lock any part without asking the masters" } else { &ranges };
        let path = path.unwrap_or_else(|| format!("{} (deleted)", item.of.file));
        println!("{path}  {kind}  {}  {what}", item.name);
    }
    if items.is_empty() && !json {
        println!("no file is locked");
    }
    Ok(())
}
