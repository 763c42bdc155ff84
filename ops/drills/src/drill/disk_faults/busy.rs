//! Hard disks get far more reads than they can serve at once, beside synced writes, the scrub and a repair.
//! No store may be taken for faulty. Then one disk hangs under the same load, and its store must leave.

mod load;

use super::VICTIM;
use crate::drill::disk::servers::ServerDisks;
use crate::drill::faults::{DrillKind, wait_until_repaired};
use crate::drill::{DiskOptions, LoopDisk, Outcome, REPAIR_TIMEOUT, Setup, store_of};
use crate::health;
use crate::timeline::{self, MarkKind};
use anyhow::{Context, ensure};
use client::{Client, Config, Policy};
use common::StoreId;
use common::metrics::{STORE_CORRUPT, STORE_SCRUBBED, STORE_SESSIONS_LOST};
use load::{KnownFile, RandomLoad};
use ops::cannot_run::CannotRun;
use ops::cluster::{Cluster, Spec};
use ops::erasure::{chunks, sum_of_stores};
use rustix::fs::{Advice, fadvise};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const DISKS: u32 = 4;
const READS_PER_DISK: usize = 128;
const REPLICAS: u8 = 3;
/// Each file is a single chunk.
const FILE_BYTES: usize = 8 << 20;
/// The files in this directory begin with a replica too few.
const REPAIRED_DIR: &str = "/repaired";
const SCRUB_PERIOD_S: u64 = 30;

/// The overload lasts at least this long, and until the repair has ended.
const OVERLOAD_TIME: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Disks that work for less of their time were not overloaded, and the drill would prove nothing.
const BUSY_PERCENT_MIN: u128 = 50;
/// The time in which the store of a hung hard disk must be out of service.
const LEAVES_WITHIN: Duration = Duration::from_secs(1);
const HANG_TIME: Duration = Duration::from_secs(3);

/// Runs each repeat on a new cluster, since the masters avoid a store for long after its disk has hung.
pub(in crate::drill) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let mut spec = Spec { racks: DISKS, ..Spec::small(1, DISKS) };
    spec.chunkserver_extra += &format!("scrub_period_s = {SCRUB_PERIOD_S}\n");
    let options = DiskOptions { are_hard: true, ..setup.disks };
    std::fs::create_dir_all(setup.home)?;

    for round in 0..setup.repeats {
        let home = setup.home.join(format!("round{round}"));
        let disks =
            ServerDisks::new(DrillKind::BusyDisks, &spec, Setup { home: &home, disks: options, ..setup })?;
        let mut cluster = Cluster::open(&home.join("cluster"), &spec, setup.binary)?;
        disks.move_data_here(&cluster)?;
        cluster.start_all()?;
        run_round(&mut cluster, disks.all(), outcome).await.with_context(|| format!("round {round}"))?;

        health::finish(&mut cluster).await?;
        drop(disks);
        std::fs::remove_dir_all(&home).with_context(|| format!("remove {}", home.display()))?;
    }
    Ok(())
}

async fn run_round(cluster: &mut Cluster, disks: &[LoopDisk], outcome: &mut Outcome) -> anyhow::Result<()> {
    health::begin(cluster).await?;
    let victim = store_of(cluster, VICTIM)?;
    // All reads must pass through the stores, like those of other hosts.
    let config = Config { reads_here: false, ..cluster.client_config()? };
    let client = Client::connect(config.clone()).await?;

    client.mkdir(REPAIRED_DIR.as_bytes(), false, 0o755).await?;
    set_replication(&client, REPLICAS - 1).await?;
    let read = KnownFile::create_all(&client, "/read-", 0..16, FILE_BYTES).await?;
    let written = KnownFile::create_all(&client, "/written-", 16..20, FILE_BYTES).await?;
    let repaired = KnownFile::create_all(&client, &format!("{REPAIRED_DIR}/"), 20..24, FILE_BYTES).await?;
    let all = read.iter().chain(&written).chain(&repaired);
    let mut replicas = Replicas(all.map(|file| (file.path().to_owned(), vec![])).collect());
    replicas.check(&client).await?;

    let read: Vec<Arc<KnownFile>> = read.into_iter().map(Arc::new).collect();
    let mut load = RandomLoad::default();
    load.add_readers(&config, &read, disks.len() * READS_PER_DISK).await?;
    for file in written {
        load.add_writer(Client::connect(config.clone()).await?, file);
    }
    outcome.notes.push(repair_under_load(cluster, disks, &client, &mut load, &mut replicas).await?);
    for (kind, tally) in load.take_tallies() {
        outcome.add_wait_before_fault(kind, tally.longest);
        outcome.count(kind, tally.count);
    }

    outcome.notes.push(hang(&disks[0], victim, &client).await?);
    load.stop().await?;
    for (kind, tally) in load.take_tallies() {
        outcome.add_wait_after_fault(kind, tally.longest);
        outcome.count(kind, tally.count);
    }

    wait_until_repaired(&cluster.wait_until_healthy().await?).await?;
    for file in read.iter().map(|file| &**file).chain(&repaired) {
        file.verify(&client).await?;
    }
    // Clients do not notice a corrupt replica, since they read another one.
    let corrupt = sum_of_stores(cluster, &STORE_CORRUPT)?;
    ensure!(corrupt == 0, "the stores have found {corrupt} corrupt blocks");
    Ok(())
}

async fn set_replication(client: &Client, replicas: u8) -> anyhow::Result<()> {
    let policy = Policy { replication: Some(replicas), ..Policy::default() };
    client.admin().set_policy(REPAIRED_DIR.as_bytes(), policy).await?;
    client.admin().apply_policy_to_existing(REPAIRED_DIR.as_bytes()).await?;
    Ok(())
}

/// The stores on which each file was last seen.
struct Replicas(BTreeMap<String, Vec<StoreId>>);

impl Replicas {
    /// Checks that no file has lost a replica since the last call.
    async fn check(&mut self, client: &Client) -> anyhow::Result<()> {
        for (path, before) in &mut self.0 {
            let chunk = chunks(client, path.as_bytes()).await?.pop();
            let now = chunk.with_context(|| format!("{path} has no chunk"))?.members;
            for store in before.iter() {
                ensure!(
                    now.contains(store),
                    "the replica of {path} on {store} was removed from a healthy disk"
                );
            }
            *before = now;
        }
        Ok(())
    }

    fn incomplete_files(&self) -> usize {
        self.0.values().filter(|stores| stores.len() < usize::from(REPLICAS)).count()
    }
}

/// Begins a repair, and watches the stores until it has ended and the scrub has advanced.
async fn repair_under_load(
    cluster: &Cluster,
    disks: &[LoopDisk],
    client: &Client,
    load: &mut RandomLoad,
    replicas: &mut Replicas,
) -> anyhow::Result<String> {
    let began = Instant::now();
    let busy_before = busy_time(disks)?;
    let scrubbed_before = sum_of_stores(cluster, &STORE_SCRUBBED)?;
    set_replication(client, REPLICAS).await?;

    let mut scrubbed = 0;
    while began.elapsed() < OVERLOAD_TIME || replicas.incomplete_files() > 0 || scrubbed == 0 {
        ensure!(
            began.elapsed() <= REPAIR_TIMEOUT,
            "the reads starve other work: {} files lack a replica, and the scrub has read {scrubbed} bytes",
            replicas.incomplete_files()
        );
        for name in cluster.chunkservers()? {
            let extents = cluster.dir().join(name).join("data/extents");
            tokio::task::spawn_blocking(move || evict(&extents)).await?.context("empty the page cache")?;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;

        load.check()?;
        let lost = sum_of_stores(cluster, &STORE_SESSIONS_LOST)?;
        ensure!(lost == 0, "stores with healthy disks have lost {lost} leases");
        for info in client.admin().stores().await? {
            ensure!(info.up && !info.doubted, "{} is down or suspected, but its disk is healthy", info.store);
        }
        replicas.check(client).await?;
        scrubbed = sum_of_stores(cluster, &STORE_SCRUBBED)?.saturating_sub(scrubbed_before);
    }

    let busy = busy_time(disks)? - busy_before;
    let percent = 100 * busy.as_millis() / (began.elapsed() * DISKS).as_millis();
    ensure!(
        percent >= BUSY_PERCENT_MIN,
        CannotRun(format!(
            "the disks were only {percent} % busy, which is no overload; run the drill on an idle machine"
        ))
    );
    Ok(format!(
        "no lease or replica lost in {} s, with the disks {percent} % busy and {} MiB scrubbed",
        began.elapsed().as_secs(),
        scrubbed >> 20
    ))
}

/// How long all disks together have worked.
fn busy_time(disks: &[LoopDisk]) -> anyhow::Result<Duration> {
    let mut busy_ns = 0;
    for disk in disks.iter().filter_map(LoopDisk::hard_disk) {
        busy_ns += disk.counters()?.busy_ns;
    }
    Ok(Duration::from_nanos(busy_ns))
}

/// Drops the files of a directory from the page cache, which would soon hold all of a disk this small.
fn evict(dir: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        match File::open(entry?.path()) {
            // The store has just renamed or deleted the segment.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            file => fadvise(file?, 0, None, Advice::DontNeed)?,
        }
    }
    Ok(())
}

/// Hangs the disk of `victim`, which must leave in time, and alone.
async fn hang(disk: &LoopDisk, victim: StoreId, client: &Client) -> anyhow::Result<String> {
    timeline::mark_failure(format!("the disk of {victim} hangs"));
    let _frozen = disk.freeze()?;
    let began = Instant::now();
    let mut left_after = None;
    while began.elapsed() < HANG_TIME {
        for info in client.admin().stores().await?.iter().filter(|info| !info.up) {
            ensure!(info.store == victim, "{} is down, but only the disk of {victim} hangs", info.store);
            left_after = left_after.or(Some(began.elapsed()));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    timeline::mark_recovery(MarkKind::Step, "the failure is over");

    let time = left_after.with_context(|| format!("{victim} stays in service while its disk hangs"))?;
    let text = format!("the hung disk was out of service after {} ms", time.as_millis());
    ensure!(time <= LEAVES_WITHIN, "{text}, and the limit is {} ms", LEAVES_WITHIN.as_millis());
    Ok(text)
}
