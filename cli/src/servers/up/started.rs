//! Waits until the servers started by `cairn up` are ready, and fails early if they never can be.

use super::start_notice::StartNotice::{JoinIncomplete, WaitsForHosts};
use crate::servers::host::{self, has_external_address};
use crate::support::find_cluster::is_listening;
use crate::support::output::eprint_line;
use anyhow::{anyhow, bail, ensure};
use client::{Client, Status};
use common::no_leader::latest;
use ops::cluster::{self, Cluster};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long a host waits for other hosts before its servers count as started.
const OTHER_HOSTS_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which the servers' state is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Masters that have joined become voters once the cluster has this many masters.
const VOTERS_MIN: usize = 3;

/// Refuses a start that cannot succeed, because all masters belong on this machine, and their directories are
/// missing.
pub fn check_masters(cluster: &Cluster) -> anyhow::Result<()> {
    let file = cluster.client_file()?;
    // A host that has joined without a master has no certificate of an administrator.
    let had_master = file.certificate.is_some() || file.authority.is_empty();
    let Some(chunkserver) = host::chunkserver_config(cluster.dir()) else { return Ok(()) };
    let is_here = |addr: &String| addr.parse::<SocketAddr>().is_ok_and(|at| at.ip() == chunkserver.bind);
    let has_master = cluster.names()?.len() > cluster.chunkservers()?.len();
    if had_master && !has_master && file.masters.iter().all(|addr| is_here(addr) && !is_listening(addr)) {
        bail!(
            "{} has no directory of a master, such as m1, so the cluster cannot start. Put it back, or restore the \
             metadata from a backup (docs/backup.md)",
            cluster.dir().display()
        );
    }
    Ok(())
}

/// Waits until the cluster is healthy. Returns `None` after a timeout if other hosts have yet to start.
pub async fn wait_until_healthy(cluster: &mut Cluster) -> anyhow::Result<Option<Client>> {
    if cluster::is_new(cluster.dir()) {
        return cluster.wait_until_healthy().await.map(Some);
    }
    let own = host::master_configs(cluster.dir());
    let is_reachable = has_external_address(cluster.dir());
    let client = Client::new(cluster.client_config()?)?;
    let ended = RefCell::new(BTreeSet::new());
    let healthy = cluster.wait_until_running_are_healthy(|name, error| {
        print_error(&error);
        ended.borrow_mut().insert(name.to_owned());
        Ok(())
    });
    let healthy = tokio::select! {
        healthy = healthy => Some(healthy?),
        error = wait_for_quorum_loss(&client, &own, &ended) => return Err(error),
        () = tokio::time::sleep(OTHER_HOSTS_TIMEOUT), if is_reachable => None,
    };
    if !ended.borrow().is_empty() {
        eprint_line(format_args!("cairn: the other servers of this host go on"));
    }
    if healthy.is_none() {
        WaitsForHosts.report(cluster.dir(), "more than half of the masters must run");
    }
    Ok(healthy)
}

fn print_error(error: &anyhow::Error) {
    format!("{error:#}").lines().for_each(|line| eprint_line(format_args!("cairn: {line}")));
}

/// Completes with an error once so many local masters have exited or are missing that no quorum is possible.
async fn wait_for_quorum_loss(
    client: &Client,
    own: &[master::config::Config],
    ended: &RefCell<BTreeSet<String>>,
) -> anyhow::Error {
    // The masters in `initial` were created together, in this directory. Only masters with a loopback address
    // count as missing: any other may have moved to a host that starts later.
    let is_loopback = |addr: &str| addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_loopback());
    let created = own.iter().flat_map(|config| &config.initial).filter(|master| is_loopback(&master.addr));
    let created = created.map(|master| master.id);
    let missing: BTreeSet<u64> = created.filter(|id| own.iter().all(|config| config.id != *id)).collect();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let has_ended = |id: &u64| ended.borrow().contains(&format!("m{id}"));
        let gone: BTreeSet<u64> = own.iter().map(|config| config.id).filter(has_ended).collect();
        if gone.is_empty() && missing.is_empty() {
            continue;
        }
        let is_alone = client.masters().iter().all(|addr| own.iter().any(|config| config.listen == *addr));
        let is_hopeless = (is_alone && gone.len() == own.len()) || {
            let answers = client.admin().statuses().await;
            let may_come =
                |id: u64| answers.contains_key(&id) || !gone.contains(&id) && !missing.contains(&id);
            latest(&answers)
                .is_some_and(|status| !status.masters.is_empty() && !has_majority(status, may_come))
        };
        if is_hopeless {
            let names: Vec<String> = gone.union(&missing).map(|id| format!("m{id}")).collect();
            return anyhow!(
                "the cluster cannot start without {}. Correct what the log says, put lost data back, or restore the metadata from \
                 a backup (docs/backup.md)",
                names.join(", ")
            );
        }
    }
}

/// Whether `is_there` holds for a majority of the voting masters.
pub fn has_majority(status: &Status, is_there: impl Fn(u64) -> bool) -> bool {
    let voters = || status.masters.iter().filter(|(_, _, votes)| *votes);
    voters().filter(|(id, ..)| is_there(*id)).count() > voters().count() / 2
}

/// The servers that have joined an existing cluster, and start for the first time.
pub struct NewServers(Vec<String>);

impl NewServers {
    /// Finds the servers that have never run. Must be called before any server is started.
    pub fn of(cluster: &Cluster) -> anyhow::Result<NewServers> {
        let dir = cluster.dir();
        let is_newcomer = |name: &String| {
            let has_run = dir.join(name).join("log.txt").exists();
            if name.starts_with("cs") {
                host::store_ids(dir, name).is_empty() && (!has_run || has_external_address(dir))
            } else {
                !has_run
            }
        };
        let names = if cluster::is_new(dir) { vec![] } else { cluster.names()? };
        Ok(NewServers(names.into_iter().filter(is_newcomer).collect()))
    }

    /// Waits until the new chunkservers are registered and the new masters are Raft members. Otherwise prints
    /// which server failed, and returns `false`.
    pub async fn wait(mut self, cluster: &mut Cluster) -> anyhow::Result<bool> {
        let began = Instant::now();
        let client = host::admin_client(cluster.dir());
        while !self.0.is_empty() {
            while let Some((_, error)) = cluster.take_exit_error() {
                print_error(&error);
            }
            ensure!(!cluster.processes.is_empty(), "no server runs");
            let status = match client.as_ref().filter(|_| self.0.iter().any(|name| name.starts_with('m'))) {
                Some(client) => latest(&client.admin().statuses().await).cloned(),
                None => None,
            };
            self.0.retain(|name| {
                if name.starts_with("cs") {
                    host::store_ids(cluster.dir(), name).is_empty()
                } else {
                    !status.as_ref().is_some_and(|status| has_joined_raft(status, name))
                }
            });
            let is_late = began.elapsed() > OTHER_HOSTS_TIMEOUT;
            if let Some(name) = self.0.iter().find(|name| is_late || cluster.pid(name).is_none()) {
                let log = cluster.dir().join(name).join("log.txt");
                JoinIncomplete.report(cluster.dir(), &format!("{name} does not work; see {}", log.display()));
                return Ok(false);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }
}

/// Whether a master is a Raft member, and also a voter if the cluster has `VOTERS_MIN` masters.
fn has_joined_raft(status: &Status, name: &str) -> bool {
    let own = status.masters.iter().find(|(id, ..)| format!("m{id}") == name);
    own.is_some_and(|(_, _, votes)| *votes || status.masters.len() < VOTERS_MIN)
}
