//! `cairn df --accounts`: shows what takes the space of the cluster, and of each directory with a quota.

use crate::support::output::{format_bytes, print_json, printable};
use client::{Accounts, Client};
use serde_json::json;

pub async fn list(client: &Client, json: bool) -> anyhow::Result<()> {
    let all = client.admin().accounts().await?;
    let quotas = all.quotas.iter().map(|item| (Some(printable(&item.path)), item.quota.bytes, item.accounts));
    if !json {
        let heads = ["files", "open", "unfinished", "limit", "trash", "snapshots"];
        print_line(heads.map(String::from), "directory");
    }
    for (path, max, accounts) in all.cluster.map(|cluster| (None, None, cluster)).into_iter().chain(quotas) {
        let Accounts { unfinished_puts: unfinished, files, open_deleted: open, trash, snapshots } = accounts;
        if json {
            print_json(
                &json!({"path": path, "max_bytes": max, "files": files, "open": open, "unfinished": unfinished,
                "trash": trash, "snapshots": snapshots}),
            );
        } else {
            let columns = [Some(files), Some(open), Some(unfinished), max, Some(trash), Some(snapshots)];
            let columns = columns.map(|bytes| bytes.map_or("none".into(), format_bytes));
            print_line(columns, path.as_deref().unwrap_or("(cluster)"));
        }
    }
    Ok(())
}

fn print_line(columns: [String; 6], directory: &str) {
    println!("{} {directory}", columns.map(|column| format!("{column:>10} ")).concat());
}
