//! Derives a cluster specification from the options of `cairn up`, and compares it with the existing servers.

use crate::args::Up;
use crate::servers::host::chunkserver_config;
use anyhow::{bail, ensure};
use ops::cluster::{Cluster, Ports, Security, Spec};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

pub const DEFAULT_MASTERS: u32 = 3;
/// Number of chunkservers of a new cluster, and of the racks over which they are spread.
const DEFAULT_CHUNKSERVERS: u32 = 5;
const DEFAULT_RACKS: u32 = 3;

/// Whether a new cluster begins with one master and one chunkserver on this host, and others shall join.
pub fn is_for_several_hosts(args: &Up) -> bool {
    let is_reachable = args.bind.is_some_and(|bind| !bind.is_loopback());
    is_reachable && args.masters.is_none() && args.chunkservers.is_none() && args.racks.is_none()
}

/// The properties of a new cluster, or of new chunkservers of an existing one.
pub fn spec(args: &Up) -> anyhow::Result<Spec> {
    let existing = chunkserver_config(&args.dir);
    let bind = args.bind.or(existing.as_ref().map(|config| config.bind));
    let bind = bind.unwrap_or(Ipv4Addr::LOCALHOST.into());
    if existing.is_none() && is_for_several_hosts(args) {
        return build_spec(args, bind, Ports::Fixed, 1, 1, 0);
    }
    let chunkservers = args.chunkservers.unwrap_or(DEFAULT_CHUNKSERVERS);
    // In a multi-host cluster, each host is a rack, named after its address.
    let is_rack = existing.is_some_and(|config| config.rack == bind.to_string());
    let racks = if is_rack { 0 } else { DEFAULT_RACKS.min(chunkservers) };
    let ports = if bind.is_loopback() { Ports::Any } else { Ports::NextFree };
    build_spec(args, bind, ports, args.masters.unwrap_or(DEFAULT_MASTERS), chunkservers, racks)
}

/// The properties of the servers of a host that joins a cluster.
pub fn of_joining_host(args: &Up, bind: IpAddr) -> anyhow::Result<Spec> {
    let ports = if bind.is_loopback() { Ports::Any } else { Ports::Fixed };
    build_spec(args, bind, ports, 1, 1, 0)
}

fn build_spec(
    args: &Up,
    bind: IpAddr,
    ports: Ports,
    masters: u32,
    chunkservers: u32,
    racks: u32,
) -> anyhow::Result<Spec> {
    let racks = args.racks.unwrap_or(racks);
    ensure!(racks <= chunkservers, "--racks {racks}: more racks than chunkservers ({chunkservers})");
    let mut extra = String::new();
    if let Some(bytes) = args.segment_bytes {
        extra += &format!("segment_bytes = {bytes}\n");
    }
    if let Some(bytes) = args.log_segment_bytes {
        extra += &format!("log_segment_bytes = {bytes}\n");
    }
    Ok(Spec {
        masters,
        chunkservers,
        racks,
        bind,
        ports,
        chunkserver_extra: extra,
        time_scale: args.time_scale.unwrap_or(1),
        security: security_from_env()?,
    })
}

/// Whether the members of a new cluster need certificates. For tests, `CAIRN_SECURITY` can be `open` or
/// `closed`.
fn security_from_env() -> anyhow::Result<Security> {
    match std::env::var_os("CAIRN_SECURITY") {
        None => Ok(Security::Closed),
        Some(value) if value == "open" => Ok(Security::Open),
        Some(value) if value == "closed" => Ok(Security::Closed),
        Some(value) => bail!("CAIRN_SECURITY={}: needs `open` or `closed`", value.display()),
    }
}

/// Rejects a `--masters` that differs from the cluster's count, which only the running masters can change.
pub fn check_master_count(cluster: &Cluster, wanted: Option<u32>) -> anyhow::Result<()> {
    let masters = cluster.names()?.len() - cluster.chunkservers()?.len();
    match wanted {
        Some(wanted) if wanted as usize != masters => bail!(
            "--masters {wanted}: the cluster in {} has {masters}. `cairn admin master add` and `remove` change that while it runs",
            cluster.dir().display()
        ),
        _ => Ok(()),
    }
}

/// Options for new servers that differ from what the existing servers have.
pub fn ignored_options(args: &Up, cluster: &Cluster) -> anyhow::Result<Vec<&'static str>> {
    let configs = cluster.chunkservers()?.into_iter().map(|name| cluster.chunkserver_config(&name));
    let configs = configs.collect::<anyhow::Result<Vec<_>>>()?;
    let master = cluster.names()?.into_iter().find(|name| name.starts_with('m'));
    let master = master.map(|name| cluster.master_config(&name)).transpose()?;
    let racks: BTreeSet<&str> = configs.iter().map(|c| c.rack.as_str()).collect();
    let differs = [
        ("--bind", args.bind.is_some_and(|bind| configs.iter().any(|c| c.bind != bind))),
        ("--racks", args.racks.is_some_and(|n| racks.len() != n as usize)),
        ("--segment-bytes", args.segment_bytes.is_some_and(|n| configs.iter().any(|c| c.segment_bytes != n))),
        (
            "--log-segment-bytes",
            args.log_segment_bytes.is_some_and(|n| configs.iter().any(|c| c.log_segment_bytes != n)),
        ),
        (
            "--time-scale",
            args.time_scale.is_some_and(|n| master.is_some_and(|master| master.time_scale != n)),
        ),
    ];
    Ok(differs.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect())
}
