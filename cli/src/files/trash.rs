//! The list of the trash, for `cairn undelete`.

use crate::support::output::{
    bytes_unless_utf8, format_bytes, local_time, print_json, printable, with_split_times,
};
use crate::support::paths::resolve;
use client::{Client, TrashEntry};
use common::wire::path::inode_path;
use futures::StreamExt;
use serde_json::json;
use std::ffi::OsStr;
use std::io::IsTerminal;

/// On a terminal, only this many of the most recently deleted entries are listed.
const TERMINAL_LINES_MAX: usize = 20;
const CONCURRENT_REQUESTS: usize = 16;

/// Prints what was deleted at or below a path. Each size costs a request.
pub async fn list(
    client: &Client,
    below: Option<&OsStr>,
    with_sizes: bool,
    json: bool,
) -> anyhow::Result<()> {
    let mut all = client.trash().await?;
    if let Some(below) = below {
        let below = resolve(client, below).await?;
        let below = below.strip_suffix(b"/").unwrap_or(&below);
        all.retain(|entry| {
            entry.path.strip_prefix(below).is_some_and(|rest| matches!(rest, [] | [b'/', ..]))
        });
    }
    // Truncate the list only on a terminal, not for pipes or JSON.
    let is_read_by_user = !json && std::io::stdout().is_terminal();
    let older = if is_read_by_user { all.len().saturating_sub(TERMINAL_LINES_MAX) } else { 0 };
    let sized = async |entry: TrashEntry| {
        let usage = if with_sizes { client.admin().usage(&inode_path(entry.file)).await.ok() } else { None };
        (entry, usage.map(|usage| usage.bytes))
    };
    let mut entries = futures::stream::iter(all).skip(older).map(sized).buffered(CONCURRENT_REQUESTS);
    while let Some((TrashEntry { file, path, deleted_ns, .. }, bytes)) = entries.next().await {
        if json {
            let mut all = json!({"path": String::from_utf8_lossy(&path), "path_bytes": bytes_unless_utf8(&path), "id": file.0,
                "deleted_ns": deleted_ns});
            if with_sizes {
                all["bytes"] = json!(bytes);
            }
            print_json(&with_split_times(all));
        } else {
            let size = if with_sizes {
                format!("{:>10}  ", bytes.map_or("-".into(), format_bytes))
            } else {
                String::new()
            };
            println!("{}  {size}{}", local_time(deleted_ns), printable(&path));
        }
    }
    if older > 0 {
        println!("and {older} deleted before; add `| less` to see all");
    }
    Ok(())
}
