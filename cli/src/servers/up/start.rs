//! Starts the servers of a directory, and gives a new cluster its first settings.

use super::notices::warn_of_lost_master;
use super::started::{self, NewServers};
use crate::args::Up;
use crate::servers::spec::{DEFAULT_MASTERS, ignored_options};
use crate::support::find_cluster::process_owner;
use crate::support::output::eprint_line;
use anyhow::bail;
use client::{Changes, Client, Owner, Policy};
use common::limits::REPLICATION_DEFAULT;
use ops::cluster::{self, Cluster, Spec};
use std::collections::BTreeSet;
use std::path::Path;

/// Starts all servers, and adds chunkservers up to the requested number. Returns a client (only on a host
/// with a master), and whether the cluster is up or still waits for other hosts.
pub async fn start(cluster: &mut Cluster, spec: &Spec, args: &Up) -> anyhow::Result<(Option<Client>, bool)> {
    let names = cluster.chunkservers()?;
    let more = args.chunkservers.map_or(0, |wanted| i64::from(wanted) - names.len() as i64);
    if let (true, Some(last)) = (more < 0, names.last()) {
        bail!(
            "there are {} chunkservers. To have fewer: `cairn admin drain {last} --wait`, `cairn down`, and remove {}",
            names.len(),
            cluster.dir().join(last).display()
        );
    }
    let has_master = cluster.names()?.len() > names.len();
    if more > 0 && !has_master {
        bail!(
            "--chunkservers: only a host with a master can add some. Here, edit `data` in the configuration of {names:?}"
        );
    }
    if more > 0 {
        cluster.set_stores_on_disk(spec.chunkservers)?;
    } else if !cluster::is_new(cluster.dir()) {
        for option in ignored_options(args, cluster)? {
            eprint_line(format_args!(
                "cairn: {option} has no effect: it applies to new servers, and {} has a cluster already. For a new \
                 cluster, name another directory with --dir",
                args.dir.display()
            ));
        }
    }
    let newcomers = NewServers::of(cluster)?;
    cluster.start_all_interruptibly().await?;
    if !has_master {
        warn_of_lost_master(cluster.dir()).await;
        return Ok((None, newcomers.wait(cluster).await?));
    }
    let Some(mut client) = started::wait_until_healthy(cluster).await? else {
        return Ok((Some(Client::new(cluster.client_config()?)?), false));
    };
    if !newcomers.wait(cluster).await? {
        return Ok((Some(client), false));
    }
    for _ in 0..more {
        cluster.add_chunkserver(spec, &client).await?;
        client = cluster.wait_until_healthy().await?;
    }
    Ok((Some(client), true))
}

/// Initializes a new cluster. Makes this user the owner of the root directory, so that writes through a mount
/// work. Lowers the replication to the number of chunkservers if they are too few, unless `others_join`, and
/// returns the lowered value.
pub async fn set_up_new_cluster(
    cluster: &Cluster,
    client: &Client,
    others_join: bool,
) -> anyhow::Result<Option<u8>> {
    let few = reduced_replication(cluster.dir())?.filter(|_| !others_join);
    if few.is_some() {
        client.admin().set_policy(b"/", Policy { replication: few, ..Policy::default() }).await?;
    }
    let Owner { uid, gid } = process_owner()?;
    client.change(b"/".into(), Changes { uid: Some(uid), gid: Some(gid), ..Changes::default() }).await?;
    cluster.record_setup_done()?;
    Ok(few)
}

/// The number of replicas in a cluster with too few chunkservers for the usual number; otherwise none.
pub fn reduced_replication(dir: &Path) -> anyhow::Result<Option<u8>> {
    let chunkservers = cluster::names(dir)?.iter().filter(|name| name.starts_with("cs")).count();
    Ok(u8::try_from(chunkservers).ok().filter(|n| *n < REPLICATION_DEFAULT))
}

/// Silences the health warning about a small cluster, if the user chose its size and all its servers are in
/// this directory.
pub async fn accept_size(cluster: &Cluster, client: &Client, args: &Up) -> anyhow::Result<()> {
    let chunkservers = cluster.chunkservers()?.len();
    let masters = cluster.names()?.len() - chunkservers;
    let is_small = masters < DEFAULT_MASTERS as usize || chunkservers < REPLICATION_DEFAULT.into();
    if !is_small || args.masters.is_none() && args.chunkservers.is_none() {
        return Ok(());
    }
    let status = client.admin().status().await?;
    let stores = client.admin().stores().await?;
    let servers: BTreeSet<_> = stores.iter().filter(|store| store.up).map(|store| store.server).collect();
    if (status.masters.len(), servers.len()) == (masters, chunkservers) {
        client.admin().accept_size(true).await?;
    }
    Ok(())
}
