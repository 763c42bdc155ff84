//! `cairn du`: the sizes of directories, the largest first.

use crate::support::failures::FileFailures;
use crate::support::output::{format_bytes, plural, print_as, printable};
use crate::support::paths::{existing_path, join};
use client::{Client, Code, FileKind, Usage};
use futures::{StreamExt, TryStreamExt};
use indicatif::ProgressBar;
use serde_json::json;
use std::cmp::Reverse;
use std::ffi::{OsStr, OsString};

const CONCURRENT_REQUESTS: usize = 16;

pub async fn run(client: &Client, paths: &[OsString], depth: u32, json: bool) -> anyhow::Result<()> {
    let mut all = vec![];
    let mut failures = FileFailures::new(ProgressBar::hidden());
    for path in paths {
        all.extend(failures.ok_or_print(sizes(client, path, depth).await)?.into_iter().flatten());
    }
    all.sort_by_key(|(_, usage)| Reverse(usage.bytes));
    let sizes: Vec<[String; 2]> = all
        .iter()
        .map(|(_, usage)| [format_bytes(usage.bytes), plural(usage.entries, "entry", "entries")])
        .collect();
    let [bytes_width, entries_width] =
        [0, 1].map(|n| sizes.iter().map(|size| size[n].len()).max().unwrap_or(0));
    for ((path, usage), [bytes, entries]) in all.iter().zip(sizes) {
        let path = printable(path);
        let quota = json!({"bytes": usage.quota.bytes, "entries": usage.quota.entries});
        let object = json!({"path": path, "bytes": usage.bytes, "entries": usage.entries, "quota": quota});
        print_as(json, &object, format!("{bytes:>bytes_width$} in {entries:<entries_width$}  {path}"));
    }
    failures.into_result()
}

/// The size of a path, and those of the directories below it.
async fn sizes(client: &Client, typed: &OsStr, depth: u32) -> anyhow::Result<Vec<(Vec<u8>, Usage)>> {
    let root = existing_path(client, typed).await?;
    let mut all = vec![(root.clone(), client.admin().usage(&root).await?)];
    let is_directory = depth > 0 && client.lookup(&root).await?.kind == FileKind::Directory;
    let mut unlisted = Vec::from_iter(is_directory.then_some((root, depth)));
    while let Some((dir, depth)) = unlisted.pop() {
        let entries = unless_deleted(client.list(&dir).await)?.unwrap_or_default();
        let below = entries.iter().filter(|entry| entry.attr.kind == FileKind::Directory);
        let size = async |path: Vec<u8>| {
            unless_deleted(client.admin().usage(&path).await).map(|usage| Some(path).zip(usage))
        };
        let found = futures::stream::iter(below.map(|entry| join(&dir, &entry.name)))
            .map(size)
            .buffered(CONCURRENT_REQUESTS);
        for (path, usage) in found.try_collect::<Vec<_>>().await?.into_iter().flatten() {
            unlisted.extend((depth > 1 && usage.entries > 0).then(|| (path.clone(), depth - 1)));
            all.push((path, usage));
        }
    }
    Ok(all)
}

fn unless_deleted<T>(found: client::Result<T>) -> client::Result<Option<T>> {
    match found {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
        found => found.map(Some),
    }
}
