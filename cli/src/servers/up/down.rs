//! `cairn down`.

use super::started::has_majority;
use super::{STATUS_TIMEOUT, warn_of_mounts};
use crate::servers::host;
use crate::support::output::eprint_line;
use anyhow::ensure;
use client::Status;
use common::StoreId;
use common::limits::MIN_REPLICAS;
use common::wire::StoreInfo;
use ops::cluster;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::path::Path;
use std::time::{Duration, Instant};

/// Grace period in which a user at a terminal can cancel. A confirmation prompt would block scripts.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Time limit for the end of all servers.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);

pub fn down(dir: &Path) -> anyhow::Result<()> {
    let Some(pid) = cluster::running_pid(dir)? else {
        println!("no cluster is running in {}", dir.display());
        return Ok(());
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let Some(warning) = runtime.block_on(outage_warning(dir)) {
        eprint_line(format_args!("cairn: {warning}"));
        if std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
            eprint_line(format_args!("cairn: stopping in {} s; Ctrl-C cancels", GRACE_PERIOD.as_secs()));
            std::thread::sleep(GRACE_PERIOD);
        }
    }
    runtime.shutdown_background();
    warn_of_mounts(&dir.canonicalize()?);
    cluster::signal(pid, "TERM")?;
    let began = Instant::now();
    while cluster::running_pid(dir)?.is_some() {
        ensure!(began.elapsed() <= STOP_TIMEOUT, "process {pid} does not stop");
        std::thread::sleep(Duration::from_millis(10));
    }
    println!("stopped after {:.1} s", began.elapsed().as_secs_f64());
    Ok(())
}

/// A warning if stopping the servers in `dir` would disrupt the rest of the cluster.
async fn outage_warning(dir: &Path) -> Option<String> {
    let client = host::admin_client(dir)?;
    let own: Vec<u64> = host::master_configs(dir).iter().map(|config| config.id).collect();
    let answers = client.admin().statuses().await;
    if let Some(warning) = quorum_warning(&answers, &own) {
        return Some(warning);
    }
    if own.is_empty() || !common::no_leader::has_majority(&answers) {
        return None;
    }
    let stores = tokio::time::timeout(STATUS_TIMEOUT, client.admin().stores()).await.ok()?.ok()?;
    let chunkservers = cluster::names(dir).ok()?.into_iter().filter(|name| name.starts_with("cs"));
    blocked_writes_warning(&stores, &chunkservers.flat_map(|name| host::store_ids(dir, &name)).collect())
}

/// A warning if the running masters (`answers`) lose their quorum without this host's masters (`own`).
fn quorum_warning(answers: &BTreeMap<u64, Status>, own: &[u64]) -> Option<String> {
    let status = common::no_leader::latest(answers)?;
    let is_shared = status.masters.iter().any(|(id, ..)| !own.contains(id));
    let has_now = has_majority(status, |id| answers.contains_key(&id));
    if !is_shared || !has_now || has_majority(status, |id| answers.contains_key(&id) && !own.contains(&id)) {
        return None;
    }
    let silent = status.masters.iter().filter(|(id, _, votes)| *votes && !answers.contains_key(id));
    let silent: Vec<String> = silent.map(|(id, addr, _)| format!("m{id} at {addr}")).collect();
    let instead = if silent.is_empty() {
        String::new()
    } else {
        format!(". To avoid that, first start {} on its own host", silent.join(", "))
    };
    Some(format!(
        "this stops the whole cluster until `cairn up` runs here again, because the masters have no majority without \
         this host{instead}"
    ))
}

/// A warning if stopping this host's stores (`own`) would leave too few chunkservers for writes.
fn blocked_writes_warning(stores: &[StoreInfo], own: &BTreeSet<StoreId>) -> Option<String> {
    let (here, elsewhere): (Vec<_>, Vec<_>) =
        stores.iter().filter(|store| store.up).partition(|store| own.contains(&store.store));
    let left: BTreeSet<_> = elsewhere.iter().map(|store| store.server).collect();
    (!here.is_empty() && (1..MIN_REPLICAS).contains(&left.len())).then(|| {
        "writes wait until `cairn up` runs here again, because only one chunkserver is up without this host".into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_that_others_need_for_their_majority_gets_a_warning() {
        let warning = |votes: &[bool], running: &[u64], own: &[u64]| {
            let masters: Vec<_> =
                (1..).zip(votes).map(|(id, votes)| (id, format!("h{id}:7000"), *votes)).collect();
            let status = |id| Status {
                id,
                leader: Some(1),
                term: 1,
                applied: 1,
                last_log: 1,
                snapshot: 0,
                masters: masters.clone(),
                files: 1,
                chunks: 0,
                degraded: 0,
                stores: (3, 3),
                digest: (0, 0),
                rules: (1, 1),
            };
            quorum_warning(&running.iter().map(|id| (*id, status(*id))).collect(), own)
        };
        assert_eq!(warning(&[true; 3], &[1, 2, 3], &[1]), None);
        assert_eq!(warning(&[true; 3], &[1, 2, 3], &[1, 2, 3]), None, "the whole cluster is meant");
        assert_eq!(warning(&[true; 3], &[1], &[1]), None, "it has stopped already");
        assert_eq!(warning(&[true; 3], &[1, 2], &[3]), None, "its master has ended");
        assert!(warning(&[true; 3], &[1, 2], &[1]).unwrap().contains("first start m3 at h3:7000"));
        assert!(warning(&[true, false], &[1, 2], &[1]).unwrap().starts_with("this stops the whole cluster"));
        assert_eq!(warning(&[true, false], &[1, 2], &[2]), None);
    }
}
