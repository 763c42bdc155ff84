//! Injects the faults of the drills.

pub(super) mod overload;
pub(crate) mod sick;
pub(super) mod stampede;

use super::coded::CodedFault;
use super::load::Load;
use super::{REPAIR_TIMEOUT, kill_and_report, leader, store_of};
use crate::timeline::{self, MarkKind};
use anyhow::{Context, bail};
use client::Client;
use common::problem::ProblemCode;
use ops::cluster::{Cluster, signal};
use ops::net::Net;
use overload::Bottleneck;
use sick::SickFault;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrillKind {
    LeaderKill,
    LeaderPause,
    QuorumLoss,
    RollingRestart,
    Drain,
    AddServer,
    AgedCluster,
    WorkerKill,
    ServerKill,
    ServerPause,
    PartitionServer,
    PartitionLeader,
    PartitionRack,
    PartitionOneWay,
    PartitionPrimary,
    PartitionMasters,
    BusyLinks,
    BadCable,
    KillAll,
    PowerLoss,
    DiskPulled,
    DiskHang,
    LeaderHang,
    SlowDisk,
    BusyDisks,
    Overload(Bottleneck),
    Stampede,
    ClientKill,
    StoreLost,
    ThreeHosts,
    FullDisk,
    AppendStorm,
    ManyChunks,
    ManyClients,
    ManyNames,
    SiteLost,
    EnableSecurity,
    MountWrites,
    RandomFileOps,
    Snapshots,
    SlowServer,
    ServerAway,
    Watch,
    Soak,
    Coded(CodedFault),
    Sick(SickFault),
}

/// How long a process is paused, or a host disconnected.
const DOWNTIME: Duration = Duration::from_secs(6);
/// A slow process alternates between being stopped for `THROTTLE_STOP_TIME` and running for
/// `THROTTLE_RUN_TIME`.
const THROTTLE_STOP_TIME: Duration = Duration::from_millis(180);
const THROTTLE_RUN_TIME: Duration = Duration::from_millis(20);
/// Time limit until a slow process is noticed.
pub(super) const SLOW_DETECTION_TIME: Duration = Duration::from_secs(4);
/// Time limit for the health report to show or clear a problem that has no grace period.
pub(crate) const HEALTH_REPORT_TIMEOUT: Duration = Duration::from_secs(20);
const QUORUM_LOSS_TIME: Duration = Duration::from_secs(4);

/// Where the fault is injected.
pub(super) struct FaultContext<'a> {
    pub cluster: &'a mut Cluster,
    pub client: &'a Client,
    pub load: &'a Load,
}

impl FaultContext<'_> {
    /// Injects a fault. Returns the servers that must be started again.
    pub async fn inject(&mut self, fault: DrillKind) -> anyhow::Result<Vec<String>> {
        match fault {
            DrillKind::LeaderKill => {
                let name = leader(self.client).await?;
                self.cluster.kill(&name)?;
                return Ok(vec![name]);
            }
            DrillKind::LeaderPause => {
                let name = leader(self.client).await?;
                pause(self.cluster.pid(&name).context("the leader does not run")?).await?;
            }
            DrillKind::QuorumLoss => self.kill_two_masters().await?,
            DrillKind::RollingRestart => {
                for name in self.cluster.names()? {
                    self.cluster.stop_server(&name)?;
                    self.cluster.start(&name)?;
                    wait_until_repaired(&self.cluster.wait_until_healthy().await?).await?;
                }
            }
            DrillKind::Drain => self.drain().await?,
            DrillKind::WorkerKill => {
                let name = self.victim().await?;
                signal(self.worker_pid(&name)?, "KILL")?;
                return Ok(vec![name]);
            }
            DrillKind::ServerKill | DrillKind::StoreLost | DrillKind::BusyLinks => {
                let name = self.victim().await?;
                kill_and_report(self.cluster, &name).await?;
                return Ok(vec![name]);
            }
            DrillKind::ServerPause => pause(self.worker_pid(&self.victim().await?)?).await?,
            DrillKind::SlowServer => {
                let name = self.victim().await?;
                let pid = self.worker_pid(&name)?;
                throttle_process(pid, SLOW_DETECTION_TIME).await?;
                // Only waits after this moment count.
                self.load.mark_fault();
                throttle_process(pid, DOWNTIME).await?;
            }
            DrillKind::PartitionServer => self.disconnect(&[self.victim().await?]).await?,
            DrillKind::PartitionLeader => self.disconnect(&[leader(self.client).await?]).await?,
            DrillKind::PartitionRack => {
                let leader = leader(self.client).await?;
                let victim = self.victim().await?;
                let servers = self.cluster.chunkservers()?;
                let at = servers.iter().position(|n| *n == victim).context("the victim is a chunkserver")?;
                // The racks are assigned to chunkservers in turn.
                let rack = |i: usize| i % 3 == at % 3;
                let with = servers.into_iter().enumerate().filter(|(i, _)| rack(*i)).map(|(_, name)| name);
                self.disconnect(&with.chain([leader]).collect::<Vec<_>>()).await?;
            }
            DrillKind::PartitionOneWay => {
                let (primary, others) = self.replica_servers().await?;
                let other = others.first().context("it has a secondary")?.clone();
                let (from, to) =
                    if self.load.round().is_multiple_of(2) { (primary, other) } else { (other, primary) };
                self.drop_packets(&from, &[to]).await?;
            }
            DrillKind::PartitionPrimary => {
                let (primary, _) = self.replica_servers().await?;
                let others: Vec<String> =
                    self.cluster.chunkservers()?.into_iter().filter(|n| *n != primary).collect();
                self.drop_packets(&primary, &others).await?;
            }
            DrillKind::PartitionMasters => {
                let (primary, _) = self.replica_servers().await?;
                let masters = self.cluster.names()?.into_iter().filter(|n| n.starts_with('m'));
                self.drop_packets(&primary, &masters.collect::<Vec<_>>()).await?;
            }
            DrillKind::BadCable => {
                let name = self.victim().await?;
                self.net().add_packet_loss(&name)?;
                tokio::time::sleep(SLOW_DETECTION_TIME).await;
                self.load.mark_fault();
                tokio::time::sleep(DOWNTIME).await;
                self.net().remove_packet_loss(&name)?;
            }
            DrillKind::KillAll | DrillKind::PowerLoss => {
                for name in self.cluster.names()? {
                    self.cluster.kill(&name)?;
                }
            }
            _ => unreachable!("{fault:?} has a course of its own"),
        }
        Ok(vec![])
    }

    fn worker_pid(&self, name: &str) -> anyhow::Result<u32> {
        self.cluster.worker_pid(name).context("the worker does not run")
    }

    fn net(&self) -> &Net {
        self.cluster.net.as_ref().expect("a drill that disconnects hosts has a network")
    }

    async fn kill_two_masters(&mut self) -> anyhow::Result<()> {
        let leader = self.client.admin().status().await?.leader.context("no master leads")?;
        let names = [format!("m{leader}"), format!("m{}", leader % 3 + 1)];
        for name in &names {
            self.cluster.kill(name)?;
        }
        let reported = wait_for_problem(self.client, ProblemCode::NoMajority, true);
        tokio::try_join!(reported, async {
            tokio::time::sleep(QUORUM_LOSS_TIME).await;
            Ok(())
        })?;
        names.iter().try_for_each(|name| self.cluster.start(name))?;
        wait_for_problem(self.client, ProblemCode::NoMajority, false).await
    }

    async fn drain(&mut self) -> anyhow::Result<()> {
        let name = self.victim().await?;
        let store = store_of(self.cluster, &name)?;
        let stores = self.client.admin().stores().await?;
        let server = stores.iter().find(|s| s.store == store).context("it is not in the table")?.server;
        self.client.admin().drain(server, true).await?;
        let began = Instant::now();
        loop {
            let drains = self.client.admin().drains().await?;
            if !drains.iter().any(|d| d.server == server && d.chunks + d.copies > 0) {
                break;
            }
            if began.elapsed() > REPAIR_TIMEOUT {
                bail!("{drains:?}: not drained; {:?}", self.client.admin().repairs().await?.0.first());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(self.client.admin().drain(server, false).await?)
    }

    /// Disconnects hosts for some time.
    async fn disconnect(&self, names: &[String]) -> anyhow::Result<()> {
        names.iter().try_for_each(|name| self.net().disconnect(name))?;
        tokio::time::sleep(DOWNTIME).await;
        names.iter().try_for_each(|name| self.net().reconnect(name))
    }

    /// Drops all packets from one host to the hosts in `to` for some time.
    async fn drop_packets(&self, from: &str, to: &[String]) -> anyhow::Result<()> {
        to.iter().try_for_each(|to| self.net().block(from, to))?;
        tokio::time::sleep(DOWNTIME).await;
        to.iter().try_for_each(|to| self.net().unblock(from, to))
    }

    /// The chunkservers with the file to which clients append: the primary, and the others.
    async fn replica_servers(&self) -> anyhow::Result<(String, Vec<String>)> {
        let attr = self.client.lookup(&self.load.log_path()).await?;
        let layout = self.client.layout(attr.file).await?;
        let config = &layout.chunks().last().context("the log has no chunk yet")?.config;
        let mut primary = None;
        let mut others = vec![];
        for name in self.cluster.chunkservers()? {
            let store = store_of(self.cluster, &name)?;
            if store == config.primary {
                primary = Some(name);
            } else if config.members.contains(&store) {
                others.push(name);
            }
        }
        Ok((primary.with_context(|| format!("nobody serves {}", config.primary))?, others))
    }

    /// A chunkserver that holds the appended file: a secondary in even rounds, the primary in odd ones.
    pub async fn victim(&self) -> anyhow::Result<String> {
        let (primary, others) = self.replica_servers().await?;
        match others.into_iter().next() {
            Some(other) if self.load.round().is_multiple_of(2) => Ok(other),
            _ => Ok(primary),
        }
    }
}

/// Lets a process run only for short periods.
pub(crate) async fn throttle_process(pid: u32, time: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    while began.elapsed() < time {
        signal(pid, "STOP")?;
        tokio::time::sleep(THROTTLE_STOP_TIME).await;
        signal(pid, "CONT")?;
        tokio::time::sleep(THROTTLE_RUN_TIME).await;
    }
    Ok(())
}

/// Pauses a process for some time.
async fn pause(pid: u32) -> anyhow::Result<()> {
    signal(pid, "STOP")?;
    tokio::time::sleep(DOWNTIME).await;
    signal(pid, "CONT")
}

/// Waits until the report on the cluster's health has a problem with this code, or has it no more.
pub(super) async fn wait_for_problem(
    client: &Client,
    code: ProblemCode,
    is_there: bool,
) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let problems = client.admin().health_report().await?.problems;
        if problems.iter().any(|problem| problem.is(code)) == is_there {
            return Ok(());
        }
        if began.elapsed() > HEALTH_REPORT_TIMEOUT {
            let codes: Vec<&str> = problems.iter().map(|problem| problem.code.as_str()).collect();
            bail!("the report on the cluster's health has {codes:?}, which is wrong about {code}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until every chunk has all its replicas.
pub(super) async fn wait_until_repaired(client: &Client) -> anyhow::Result<()> {
    let began = Instant::now();
    while client.admin().status().await?.degraded > 0 || client.admin().repairs().await?.1 > 0 {
        if began.elapsed() > REPAIR_TIMEOUT {
            let (items, count) = client.admin().repairs().await?;
            bail!("{count} chunks still lack members: {:?}", items.first());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    timeline::mark_recovery(MarkKind::Repair, "every chunk has all its replicas");
    Ok(())
}
