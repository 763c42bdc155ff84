//! Refuses to copy a directory of the cluster into itself through a mount, and finds the data of running
//! clusters.

use crate::support::output::{printable, printable_path};
use crate::support::paths::parent;
use crate::through_mount::same_directory::is_same_dir;
use anyhow::{Context, bail};
use client::Client;
use std::path::Path;

/// Whether `dir` belongs to a running `cairn up`. A copy of its files would be inconsistent, and storing them
/// in that same cluster would make them grow during the copy.
pub fn is_running_cluster(dir: &Path) -> bool {
    matches!(ops::cluster::running_pid(dir), Ok(Some(_)))
}

/// Refuses to store a directory inside itself through a mount, or to store a running cluster's directory.
pub async fn refuse_put(client: &Client, from: &Path, to: &[u8]) -> anyhow::Result<()> {
    if is_running_cluster(from) {
        let from = printable_path(from);
        bail!("{from}: contains the data of a running cluster, which changes while it is copied");
    }
    for at in std::iter::successors(Some(to), |at| (*at != b"/").then(|| parent(at))) {
        if is_same_dir(client, from, at).await? {
            let to = printable(to);
            let from = printable_path(from);
            let at = printable(at);
            bail!("{to}: is inside {from}, which is a mount of {at}");
        }
    }
    Ok(())
}

/// Refuses to fetch a directory of the cluster to a local path that lies within it.
pub async fn refuse_get(client: &Client, from: &[u8], to: &Path) -> anyhow::Result<()> {
    let full = std::path::absolute(to).with_context(|| format!("read {}", printable_path(to)))?;
    let there = full.ancestors().find_map(|at| at.canonicalize().ok()).unwrap_or(full);
    for at in there.ancestors() {
        if is_same_dir(client, at, from).await? {
            bail!("{}: is inside {}, seen through a mount", printable_path(to), printable(from));
        }
    }
    Ok(())
}
