//! What `cairn up` and `cairn down` tell the user about the cluster.

use super::STATUS_TIMEOUT;
use crate::servers::host::{self, chunkserver_config, has_external_address};
use crate::servers::spec::DEFAULT_MASTERS;
use crate::support::output::{eprint_line, print_line};
use client::Client;
use common::limits::REPLICATION_DEFAULT;
use ops::cluster;
use ops::shell::shell_quote;
use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

/// Warns about local mounts of a cluster that is about to stop.
pub fn warn_of_mounts(dir: &Path) {
    let is_own = |source: &str| {
        // A source from `mount.cairn` can have the form `CLUSTER:/DIRECTORY`.
        let named = Path::new(source.split_once(":/").map_or(source, |(named, _)| named));
        named.is_absolute()
            && named.canonicalize().is_ok_and(|path| path == dir || path.parent() == Some(dir))
    };
    let mounts = mount::mounts().unwrap_or_default();
    for (point, _) in mounts.into_iter().filter(|(_, source)| is_own(source)) {
        eprint_line(format_args!(
            "cairn: still mounted on {}: `umount {}`, since programs there wait for the servers",
            point.display(),
            shell_quote(&point)
        ));
    }
}

pub fn print_dashboard_url(dir: &Path) {
    if let Some(addr) = host::master_configs(dir).into_iter().find_map(|config| config.http) {
        print_line(format_args!("  watch it: http://{addr}/"));
    }
}

/// Prints advice if the directory of this host's master was deleted while that master is still a Raft member.
pub async fn warn_of_lost_master(dir: &Path) {
    if let (Some(credential), Some(config)) = (host::chunkserver_credential(dir), chunkserver_config(dir))
        && let Some(advice) = host::lost_master_advice(&credential, config.bind, None).await
    {
        eprint_line(format_args!("cairn: {advice}"));
    }
}

pub fn warn_of_few_replicas(replicas: Option<u8>, others_join: bool) {
    if others_join {
        print_line(format_args!(
            "  files can be stored when a second host has joined. If this host stays alone: `cairn down`, then `cairn up --chunkservers 3`"
        ));
    }
    if let Some(n) = replicas {
        print_line(format_args!(
            "files have {n} of {REPLICATION_DEFAULT} replicas; `cairn admin policy /` changes that when there are more chunkservers"
        ));
    }
}

/// Prints how other hosts can join, while the cluster has too few masters. The token is printed only to a
/// terminal, since any reader of a log could use it.
pub async fn print_join_hint(dir: &Path, client: &Client) {
    let is_closed = client::read_client_file(&dir.join(cluster::CLIENT_FILE))
        .is_ok_and(|file| file.certificate.is_some());
    if !is_closed || !has_external_address(dir) {
        return;
    }
    let masters = tokio::time::timeout(STATUS_TIMEOUT, client.admin().status()).await;
    if !matches!(masters, Ok(Ok(status)) if status.masters.len() < DEFAULT_MASTERS as usize) {
        return;
    }
    if !std::io::stdout().is_terminal() {
        print_line(format_args!("  add a host: `cairn admin token --master` prints the token for it"));
        return;
    }
    match client.admin().make_join_token(true).await {
        Ok(token) => print_line(format_args!("  add a host, within an hour: cairn up --join {token}")),
        Err(error) => eprint_line(format_args!("cairn: no join token could be made: {error}")),
    }
}

/// The state of the cluster in one line, if the leading master answers at once.
pub async fn status_line(client: &Client) -> Option<String> {
    let limit = Duration::from_millis(500);
    let s = tokio::time::timeout(limit, client.admin().status()).await.ok()?.ok()?;
    let replicas = match tokio::time::timeout(limit, client.admin().health()).await {
        Err(_) => "the leader waits for heartbeats".into(),
        Ok(health) => {
            let health = health.ok()?;
            match (health.lacking(), health.replicas.iter().find(|c| c.live < c.want)) {
                (0, _) | (_, None) => "all replicas live".into(),
                (lacking, Some(fewest)) => {
                    format!("{lacking} with too few live replicas, some with {}", fewest.live)
                }
            }
        }
    };
    let leader = s.leader.map_or("none".into(), |l| format!("m{l}"));
    Some(format!(
        "leader {leader} (term {})  stores {}/{}  files {}  chunks {} ({replicas})",
        s.term, s.stores.1, s.stores.0, s.files, s.chunks
    ))
}
