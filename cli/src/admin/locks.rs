//! `cairn admin locks` and `cairn admin client evict`.

use crate::support::output::{plural, print_as, print_json, printable};
use anyhow::ensure;
use client::{Client, LockItem};
use common::LockRange;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

pub async fn list(client: &Client, json: bool) -> anyhow::Result<()> {
    let items = client.admin().locks().await?;
    for item in &items {
        let path = item.path.as_ref().map(|path| printable(path));
        let kind = if item.of.flock { "flock" } else { "fcntl" };
        if json {
            let range = |r: &LockRange| json!({"first": r.first, "last": r.last, "exclusive": r.exclusive});
            let ranges: Vec<_> = item.ranges.iter().map(range).collect();
            print_json(
                &json!({"file": item.of.file.0, "path": path, "kind": kind, "holder": item.holder.to_string(),
                "mount": item.name, "ranges": ranges, "may_not_be_needed": item.wide}),
            );
            continue;
        }
        let range = |r: &LockRange| {
            let how = if r.exclusive { "alone" } else { "shared" };
            // The kernel expresses "to the end of the file" as `i64::MAX`.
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

/// Whether a lock belongs to this mount. A mount's name is its host, process and directory; a prefix of whole
/// words matches, too.
fn is_held_by(item: &LockItem, mount: &str) -> bool {
    let rest = item.name.strip_prefix(mount).filter(|_| !mount.is_empty());
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' ')) || item.holder.to_string() == mount
}

pub async fn evict(client: &Client, mount: &str, json: bool) -> anyhow::Result<()> {
    let mut holders = BTreeMap::<_, BTreeSet<_>>::new();
    // Claims move between the two lists, so the first one is read twice.
    let lists =
        [client.admin().locks().await?, client.admin().lapsed_locks().await?, client.admin().locks().await?];
    for item in lists.into_iter().flatten().filter(|item| is_held_by(item, mount)) {
        holders.entry((item.name, item.holder)).or_default().insert(item.of.file);
    }
    let wanted = printable(mount.as_bytes());
    ensure!(
        !holders.is_empty(),
        "{wanted}: no such mount holds locks; name a host, or a host and a process, from `cairn admin locks`"
    );
    for ((name, holder), files) in holders {
        client.admin().evict(holder).await?;
        let object = json!({"mount": name, "holder": holder.to_string(), "files": files.len()});
        let files = plural(files.len() as u64, "file", "files");
        let name = printable(name.as_bytes());
        print_as(json, &object, format!("evicted {name}: its locks in {files} are free"));
    }
    Ok(())
}
