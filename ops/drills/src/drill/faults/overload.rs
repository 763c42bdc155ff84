//! Many streams want more than the links or the disks carry, while nothing is broken. They may be slow, but no
//! call may fail, and no store may be taken for faulty.

use crate::drill::disk::servers::ServerDisks;
use crate::drill::faults::DrillKind;
use crate::drill::load::seeded_bytes;
use crate::drill::outcome::verdict::DataFinding;
use crate::drill::{DiskOptions, LEADER_GRACE, LoopDisk, Outcome, Setup, unprompted_events};
use crate::hard_disk::HardDisk;
use crate::health;
use crate::timeline::{self, MarkKind, Operation};
use anyhow::{Context, anyhow, ensure};
use client::{Client, Config};
use common::Epoch;
use common::metrics::{STORE_CORRUPT, STORE_SESSIONS_LOST};
use ops::cluster::{Cluster, Spec};
use ops::erasure::{chunks, sum_of_stores};
use ops::net::{LinkRates, Net};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Each store has a replica of each chunk.
const STORES: u32 = 3;
const CLIENTS: usize = 4;
const STREAMS: usize = 64;
const FILE_BYTES: usize = 4 << 20;
const DIR: &str = "/streams";
/// The clients share the trunk. Writes fill the links of the stores, and reads fill the trunk.
const LINKS: LinkRates = LinkRates { host_mbit: 100, trunk_mbit: 200 };
/// Clients have no deadline while the stores make progress, so the drill needs its own.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bottleneck {
    Links,
    Disks,
}

pub(in crate::drill) async fn run(
    bottleneck: Bottleneck,
    setup: Setup<'_>,
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    let spec = Spec::small(1, STORES);
    std::fs::create_dir_all(setup.home)?;
    let (net, disks) = match bottleneck {
        Bottleneck::Links => (Some(Net::shaped(vec![], spec.names(), LINKS)?), ServerDisks::default()),
        Bottleneck::Disks => (None, slow_volumes(&spec, setup)?),
    };
    let mut cluster = Cluster::open_on(&setup.home.join("cluster"), &spec, setup.binary, net)?;
    disks.move_data_here(&cluster)?;
    cluster.start_all()?;
    let admin = health::begin(&mut cluster).await?;
    tokio::time::sleep(LEADER_GRACE).await;

    for round in 0..setup.repeats {
        run_round(&cluster, &admin, round, outcome).await.with_context(|| format!("round {round}"))?;
    }
    outcome.notes.push("no lease or replica lost".into());
    outcome.events = unprompted_events(&admin).await?;
    health::finish(&mut cluster).await
}

fn slow_volumes(spec: &Spec, setup: Setup<'_>) -> anyhow::Result<ServerDisks> {
    let setup = Setup { disks: DiskOptions { are_hard: true, ..setup.disks }, ..setup };
    let disks = ServerDisks::new(DrillKind::Overload(Bottleneck::Disks), spec, setup)?;
    disks.all().iter().filter_map(LoopDisk::hard_disk).try_for_each(HardDisk::become_volume)?;
    Ok(disks)
}

async fn run_round(
    cluster: &Cluster,
    admin: &Client,
    round: u32,
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    // All reads must pass through the stores, like those of other hosts.
    let config = Config { reads_here: false, ..cluster.client_config()? };
    let mut clients = vec![];
    for _ in 0..CLIENTS {
        clients.push(Client::connect(config.clone()).await?);
    }
    let pool = Arc::new(seeded_bytes(round.into(), FILE_BYTES + STREAMS));
    let files = || (0..STREAMS).map(|number| StreamFile { number, pool: pool.clone() });
    admin.mkdir(DIR.as_bytes(), false, 0o755).await?;

    timeline::mark_failure(format!("{STREAMS} streams begin at once"));
    let writes = files().zip(clients.iter().cycle()).map(|(file, client)| file.write(client.clone()));
    run_streams("put", writes, outcome).await?;
    check_stores(cluster, admin).await?;

    run_streams("reads", files().map(|file| file.verify(clients[0].clone())), outcome).await?;
    timeline::mark_recovery(MarkKind::Step, "the streams have ended");
    check_stores(cluster, admin).await?;
    for file in files() {
        file.check_replicas(admin).await?;
    }
    outcome.count("files verified", STREAMS as u64);

    admin.unlink(DIR.as_bytes(), true).await.context("remove the drill's files")?;
    Ok(admin.empty_trash().await?)
}

/// Runs all streams at once, until the first error.
async fn run_streams(
    kind: &'static str,
    streams: impl Iterator<Item = impl Future<Output = anyhow::Result<()>> + Send + 'static>,
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for stream in streams {
        let operation = Operation::begin(kind);
        tasks.spawn(async move { stream.await.map(|()| operation.done()) });
    }

    let deadline = (began + STREAMS_TIMEOUT).into();
    let late = || format!("{kind}: the streams have not ended within {} s", STREAMS_TIMEOUT.as_secs());
    while let Some(ended) = tokio::time::timeout_at(deadline, tasks.join_next()).await.with_context(late)? {
        ended??;
    }

    let mb_per_s = (STREAMS * FILE_BYTES) as f64 / 1e6 / began.elapsed().as_secs_f64();
    outcome.add_wait_after_fault(kind, began.elapsed());
    outcome.notes.push(format!("{kind}: {mb_per_s:.1} MB/s in {STREAMS} streams"));
    Ok(())
}

async fn check_stores(cluster: &Cluster, admin: &Client) -> anyhow::Result<()> {
    let lost = sum_of_stores(cluster, &STORE_SESSIONS_LOST)?;
    ensure!(lost == 0, "stores that were only busy have lost {lost} leases");
    for info in admin.admin().stores().await? {
        ensure!(info.up && !info.doubted, "{} is down or suspected, but it was only busy", info.store);
    }

    // Clients do not notice a corrupt replica, since they read another one.
    let corrupt = sum_of_stores(cluster, &STORE_CORRUPT)?;
    ensure!(corrupt == 0, "the stores have found {corrupt} corrupt blocks");
    Ok(())
}

/// The file of one stream. Each begins at another offset of the same random bytes.
struct StreamFile {
    number: usize,
    pool: Arc<Vec<u8>>,
}

impl StreamFile {
    fn path(&self) -> String {
        format!("{DIR}/{}", self.number)
    }

    fn data(&self) -> &[u8] {
        &self.pool[self.number..][..FILE_BYTES]
    }

    async fn write(self, client: Client) -> anyhow::Result<()> {
        client.write(self.path(), self.data()).await.with_context(|| format!("write {}", self.path()))?;
        self.check_replicas(&client).await
    }

    async fn verify(self, client: Client) -> anyhow::Result<()> {
        let found = client.read(self.path()).await.with_context(|| format!("read {}", self.path()))?;
        ensure!(found == self.data(), anyhow!("{} is corrupt", self.path()).context(DataFinding::Damaged));
        Ok(())
    }

    /// The epoch also shows a replica that was removed and has been repaired since.
    async fn check_replicas(&self, client: &Client) -> anyhow::Result<()> {
        let path = self.path();
        for chunk in chunks(client, path.as_bytes()).await? {
            let replicas = chunk.members.len();
            ensure!(
                replicas == STORES as usize,
                "{path} has {replicas} of {STORES} replicas on healthy stores"
            );
            ensure!(
                chunk.epoch == Epoch::first(0),
                "the masters have changed the replicas of {path}: {chunk:?}"
            );
        }
        Ok(())
    }
}
