//! Drills with coded files on seven chunkservers. Each repeat ends with reading all files while two servers
//! are down, so that their parity is verified, too.

mod load;

use super::faults::wait_until_repaired;
use super::outcome::Outcome;
use super::{LoopDisk, POWER_LOSS_DISK_BYTES, REPAIR_TIMEOUT, Setup, WARM_UP, kill_and_report, leader};
use crate::health;
use anyhow::{Context, ensure};
use client::{Client, Policy};
use common::StoreId;
use load::{CodedLoad, Files};
use ops::cluster::Cluster;
use ops::erasure;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::time::{Duration, Instant};

/// The fault that an erasure coding drill injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CodedFault {
    ServerKill,
    StoreLost,
    Rewrite,
    PowerLoss,
}

const DIRECTORY: &[u8] = b"/coded";
/// Chunk size in bytes. It is small, so that there are many conversions.
const CHUNK_BYTES: u64 = 4 << 20;
/// How long a killed server is down.
const DOWNTIME: Duration = Duration::from_secs(2);
/// How long the load continues after a loss of power.
const RUN_AFTER_POWER_LOSS: Duration = Duration::from_secs(3);
/// Number of servers that are killed while files are rewritten: in turn a chunkserver and the leading master.
const KILLS: usize = 4;

/// Runs all repeats on one cluster. The environment variable `SEED` sets the seed.
pub(super) async fn run(fault: CodedFault, setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let seed = super::env_number("SEED", || rand::random::<u32>().into())?;
    outcome.notes.push(format!("seed {seed}"));
    let mut spec = erasure::spec(3);
    std::fs::create_dir_all(setup.home)?;
    // The disk is dropped after the cluster, whose servers use it.
    let mut disk = None;
    if fault == CodedFault::PowerLoss {
        spec.chunkserver_extra += &format!("capacity_bytes = {}\n", POWER_LOSS_DISK_BYTES / 8);
        disk = Some(LoopDisk::new(&setup.home.join("disk"), POWER_LOSS_DISK_BYTES, setup.disks.file_system)?);
    }
    let mut cluster = Cluster::open(&setup.home.join("cluster"), &spec, setup.binary)?;
    if let Some(disk) = &disk {
        spec.names().iter().try_for_each(|name| disk.move_data_here(&cluster, name))?;
    }
    cluster.start_all()?;
    let mut rng = StdRng::seed_from_u64(seed);
    for round in 0..setup.repeats {
        let client = health::begin(&mut cluster).await?;
        let repeat =
            DrillRound { cluster: &mut cluster, disk: disk.as_ref(), client, rng: &mut rng, outcome };
        repeat.run(fault).await.with_context(|| format!("SEED={seed}, round {round}"))?;
    }
    health::finish(&mut cluster).await
}

/// One repeat of a drill.
struct DrillRound<'a> {
    cluster: &'a mut Cluster,
    disk: Option<&'a LoopDisk>,
    client: Client,
    rng: &'a mut StdRng,
    outcome: &'a mut Outcome,
}

impl DrillRound<'_> {
    async fn run(mut self, fault: CodedFault) -> anyhow::Result<()> {
        self.client.mkdir(DIRECTORY, true, 0o755).await?;
        let policy = Policy { chunk_bytes: Some(CHUNK_BYTES), trash: Some(false), ..Policy::default() };
        self.client.admin().set_policy(DIRECTORY, policy).await?;
        let files = Files::write(&self.client, self.rng).await?;
        erasure::encode_now(&self.client, DIRECTORY).await?;
        if fault != CodedFault::PowerLoss {
            files.wait_until_coded(&self.client).await?;
        }
        let rewrites = matches!(fault, CodedFault::Rewrite | CodedFault::PowerLoss);
        let load = CodedLoad::start(&self.cluster.client_config()?, files, rewrites, self.rng).await?;
        let mut lost = None;
        match fault {
            CodedFault::ServerKill => self.kill_two_servers(&load).await?,
            CodedFault::StoreLost => lost = Some(self.lose_store(&load).await?),
            CodedFault::Rewrite => self.kill_in_turn(&load).await?,
            CodedFault::PowerLoss => self.lose_power(&load).await?,
        }
        let files = load.stop(self.outcome).await?;
        files.wait_until_coded(&self.client).await?;
        wait_until_repaired(&self.client).await?;
        let down = self.kill_servers_with_data(2).await?;
        self.outcome.count("files verified", files.verify(&self.client).await?);
        down.iter().chain(&lost).try_for_each(|name| self.cluster.start(name))?;
        Ok(self.client.unlink(DIRECTORY, true).await?)
    }

    /// Stores with data strips of a chunk that is being read.
    async fn stores_with_data(&mut self, count: usize) -> anyhow::Result<Vec<StoreId>> {
        let chunks = erasure::wait_until_coded(&self.client, &load::path(0)).await?;
        let config = chunks.choose(self.rng).context("the file has no chunk")?;
        let data = &config.members[..config.code().context("the chunk is coded")?.data()];
        Ok(data.sample(self.rng, count).copied().collect())
    }

    async fn kill_servers_with_data(&mut self, count: usize) -> anyhow::Result<Vec<String>> {
        let mut names = vec![];
        for store in self.stores_with_data(count).await? {
            let name = self.cluster.server_of(store)?;
            kill_and_report(self.cluster, &name).await?;
            names.push(name);
        }
        Ok(names)
    }

    async fn kill_two_servers(&mut self, load: &CodedLoad) -> anyhow::Result<()> {
        tokio::time::sleep(WARM_UP).await;
        let struck = load.mark_fault();
        let down = self.kill_servers_with_data(2).await?;
        tokio::time::sleep(DOWNTIME).await;
        down.iter().try_for_each(|name| self.cluster.start(name))?;
        wait_until_repaired(&self.cluster.wait_until_healthy().await?).await?;
        self.outcome.repair_times.push(struck.elapsed());
        Ok(())
    }

    /// Returns the server of the lost store, which is still down.
    async fn lose_store(&mut self, load: &CodedLoad) -> anyhow::Result<String> {
        tokio::time::sleep(WARM_UP).await;
        let store = self.stores_with_data(1).await?[0];
        let name = self.cluster.server_of(store)?;
        let struck = load.mark_fault();
        kill_and_report(self.cluster, &name).await?;
        erasure::declare_lost(&self.client, store).await?;
        for path in load::paths() {
            erasure::wait_for_chunks(&self.client, &path, |config| !config.members.contains(&store)).await?;
        }
        self.outcome.repair_times.push(struck.elapsed());
        Ok(name)
    }

    async fn kill_in_turn(&mut self, load: &CodedLoad) -> anyhow::Result<()> {
        tokio::time::sleep(WARM_UP).await;
        load.mark_fault();
        for n in 0..KILLS {
            self.wait_for_job().await?;
            let name = match n % 2 {
                0 => {
                    self.cluster.chunkservers()?.choose(self.rng).context("there is no chunkserver")?.clone()
                }
                _ => leader(&self.client).await?,
            };
            if n % 2 == 0 {
                kill_and_report(self.cluster, &name).await?;
            } else {
                self.cluster.kill(&name)?;
            }
            tokio::time::sleep(DOWNTIME).await;
            self.cluster.start(&name)?;
            self.cluster.wait_until_healthy().await?;
        }
        Ok(())
    }

    async fn lose_power(&mut self, load: &CodedLoad) -> anyhow::Result<()> {
        let disk = self.disk.context("the cluster has a disk of its own")?;
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..2000))).await;
        self.wait_for_job().await?;
        load.mark_fault();
        for name in self.cluster.names()? {
            self.cluster.kill(&name)?;
        }
        disk.unplug()?;
        disk.remount()?;
        let began = Instant::now();
        self.cluster.start_all()?;
        self.cluster.wait_until_healthy().await?;
        self.outcome.recovery_times.push(began.elapsed());
        tokio::time::sleep(RUN_AFTER_POWER_LOSS).await;
        Ok(())
    }

    /// Waits until strips or replicas are being built.
    async fn wait_for_job(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let report = self.client.admin().erasure(DIRECTORY).await?;
            if report.jobs > 0 {
                return Ok(());
            }
            ensure!(began.elapsed() < REPAIR_TIMEOUT, "no conversion begins: {report:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
