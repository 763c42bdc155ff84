//! Ages a cluster with uneven disks in a few minutes. The disks are filled completely, and half of the files
//! are deleted. Then disks are added and replaced, and a server is drained, while a client overwrites files.
//! Servers are killed during compaction and moves. In the end all data must be intact, the cluster healthy,
//! and no chunk moving.

use super::load::seeded_bytes;
use super::outcome::Outcome;
use super::{Setup, env_number, kill_and_report, leader};
use crate::health;
use crate::timeline::Operation;
use anyhow::{Context, bail, ensure};
use client::{Client, Error, Policy};
use common::problem::ProblemCode;
use common::wire::{ChunkConfig, StoreInfo};
use common::{Code, ServerId};
use ops::cluster::{Cluster, Spec};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
/// The size of each disk of the first three servers, and of the fourth.
const DISK_CAPACITIES: [u64; 4] = [256 * MIB, 288 * MIB, 320 * MIB, 768 * MIB];
/// The lengths of files, in bytes. Their deletion leaves holes that only compaction makes usable.
const FILE_LENGTHS: std::ops::Range<usize> = 100_000..900_000;
const PHASE_TIMEOUT: Duration = Duration::from_secs(180);
/// The cluster is stable if no chunk moves for this long, which exceeds the planner's memory of recent moves.
const QUIET_PERIOD: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The acknowledged content of each file.
type Files = BTreeMap<String, Vec<u8>>;

pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    for round in 0..setup.repeats {
        let seed = env_number("SEED", rand::random)?;
        run_round(setup, round, seed, outcome)
            .await
            .with_context(|| format!("round {round}, SEED={seed}"))?;
    }
    Ok(())
}

async fn run_round(setup: Setup<'_>, round: u32, seed: u64, outcome: &mut Outcome) -> anyhow::Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster =
        Cluster::open(&setup.home.join(round.to_string()), &spec(DISK_CAPACITIES[3]), setup.binary)?;
    for (name, capacity) in cluster.chunkservers()?.iter().zip(DISK_CAPACITIES) {
        cluster.configure(name, "capacity_bytes", &capacity.to_string())?;
    }
    cluster.start_all()?;
    let client = health::begin(&mut cluster).await?;
    client.admin().set_policy(b"/", Policy { chunk_bytes: Some(MIB), ..Policy::default() }).await?;
    let mut files = fill(&client, &mut rng).await?;
    let full = client.admin().stores().await?.swap_remove(0);
    for (path, _) in files.extract_if(.., |_, _| rng.random()) {
        client.unlink(path.as_bytes(), false).await?;
    }
    client.empty_trash().await?;
    let is_emptied = async || Ok(client.admin().stores().await?[0].used < full.used / 3 * 2);
    wait("the deleted files keep their space", is_emptied).await?;

    let mut life = AgingCluster { cluster, client: &client, rng: StdRng::seed_from_u64(!seed) };
    let is_over = Cell::new(false);
    let events = async {
        life.run_phases(&full).await?;
        is_over.set(true);
        anyhow::Ok(())
    };
    let ((), (writes, longest)) =
        tokio::try_join!(events, overwrite(&client, &mut files, &mut rng, &is_over))?;
    wait_until_stable(&client, &files).await?;
    for (path, data) in &files {
        let found = client.open(path.as_bytes()).await?.read_at(0, MIB).await?;
        ensure!(found == *data, "{path} is corrupt");
    }
    outcome.add_wait_after_fault("overwrites", longest);
    outcome.count("overwrites acknowledged", writes);
    outcome.count("files verified", files.len() as u64);
    health::finish(&mut life.cluster).await
}

fn spec(capacity: u64) -> Spec {
    let chunkserver_extra =
        format!("segment_bytes = 16777216\nlog_segment_bytes = 8388608\ncapacity_bytes = {capacity}\n");
    Spec { chunkserver_extra, ..Spec::small(3, 3) }
}

async fn wait(what: &str, is_done: impl AsyncFn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let began = Instant::now();
    while !is_done().await? {
        ensure!(began.elapsed() < PHASE_TIMEOUT, "{what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Stores files until the cluster refuses one.
async fn fill(client: &Client, rng: &mut StdRng) -> anyhow::Result<Files> {
    let mut files = Files::new();
    while files.len() < DISK_CAPACITIES[2] as usize / FILE_LENGTHS.start {
        let path = format!("/{}", files.len());
        let data = seeded_bytes(rng.random(), rng.random_range(FILE_LENGTHS));
        let put = async {
            let mut writer = client.put(path.as_bytes());
            writer.write(&data).await?;
            writer.finish(0o644, 0, false).await
        };
        match put.await {
            Ok(_) => _ = files.insert(path, data),
            Err(Error::Refused(r)) if matches!(r.code, Code::DiskFull | Code::NoServers) => return Ok(files),
            // A disk filled up between a write and its reply. The file was not published.
            Err(Error::Unknown { last, .. }) if last.contains(Code::DiskFull.text()) => return Ok(files),
            Err(error) => return Err(error).context("a full cluster answers with another error"),
        }
    }
    bail!("the cluster is never full")
}

/// Overwrites parts of files, and reads each one back. Returns the number of writes, and how long the longest
/// took.
async fn overwrite(
    client: &Client,
    files: &mut Files,
    rng: &mut StdRng,
    is_over: &Cell<bool>,
) -> anyhow::Result<(u64, Duration)> {
    let mut writes = 0;
    let mut longest = Duration::ZERO;
    while !is_over.get() {
        let index = rng.random_range(0..files.len());
        let (path, content) = files.iter_mut().nth(index).expect("there are so many");
        let data = seeded_bytes(rng.random(), rng.random_range(1..20_000));
        let at = rng.random_range(0..content.len() - data.len());
        let operation = Operation::begin("overwrites");
        client
            .write_at(path.as_bytes(), at as u64, &data)
            .await
            .with_context(|| format!("overwrite {path}"))?;
        writes += 1;
        longest = longest.max(operation.done());
        content[at..at + data.len()].copy_from_slice(&data);
        let found = client.open(path.as_bytes()).await?.read_at(0, MIB).await?;
        ensure!(found == *content, "{path} is corrupt after a write");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok((writes, longest))
}

/// Applies the drill's faults and hardware changes to the cluster.
struct AgingCluster<'a> {
    cluster: Cluster,
    client: &'a Client,
    rng: StdRng,
}

impl AgingCluster<'_> {
    /// Runs all phases. `full` is the state of the smallest store when it was full.
    async fn run_phases(&mut self, full: &StoreInfo) -> anyhow::Result<()> {
        let client = self.client;
        // Holes do not count as capacity until compaction merges them, which begins within two seconds.
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(500..2500))).await;
        self.crash("cs1").await?;
        let is_compacted = async || Ok(client.admin().stores().await?[0].capacity > full.capacity / 10 * 9);
        wait("the holes of the deleted files stay unusable", is_compacted).await?;

        for name in self.cluster.chunkservers()? {
            self.restart_with_disk(&name, "second").await?;
        }
        self.crash_during_move("cs2").await?;
        let have_data =
            async || Ok(client.admin().stores().await?.iter().all(|store| store.used > store.capacity / 10));
        wait("an added disk gets no data", have_data).await?;

        self.restart_with_disk("cs1", "replacement").await?;
        let stores = client.admin().stores().await?;
        let failed =
            stores.iter().find(|s| s.server == full.server && !s.up).context("the removed disk is up")?.store;
        client.admin().give_up(failed).await?;
        super::wait_until_repaired(client).await?;

        self.cluster.add_chunkserver(&spec(DISK_CAPACITIES[3]), client).await?;
        let drained = ServerId(3);
        client.admin().drain(drained, true).await?;
        self.crash_during_move(&leader(client).await?).await?;
        let is_empty =
            async || Ok(client.admin().drains().await?.iter().all(|drain| drain.chunks + drain.copies == 0));
        wait("the drain does not end", is_empty).await?;
        Ok(client.admin().drain(drained, false).await?)
    }

    /// Starts a chunkserver again with its first disk and a new one.
    async fn restart_with_disk(&mut self, name: &str, disk: &str) -> anyhow::Result<()> {
        let known = self.client.admin().stores().await?.len();
        self.cluster.stop_server(name)?;
        std::fs::create_dir(self.cluster.dir().join(name).join(disk))?;
        self.cluster.configure(name, "data", &format!("[\"data\", \"{disk}\"]"))?;
        self.cluster.start(name)?;
        wait("a new disk does not register", async || Ok(self.client.admin().stores().await?.len() > known))
            .await?;
        self.cluster.wait_until_healthy().await.map(drop)
    }

    async fn crash_during_move(&mut self, name: &str) -> anyhow::Result<()> {
        let is_moving =
            async || Ok(self.client.admin().repairs().await?.0.iter().any(|item| item.target.is_some()));
        wait("nothing moves", is_moving).await?;
        self.crash(name).await
    }

    async fn crash(&mut self, name: &str) -> anyhow::Result<()> {
        if name.starts_with("cs") {
            kill_and_report(&mut self.cluster, name).await?
        } else {
            self.cluster.kill(name)?
        }
        self.cluster.start(name)?;
        self.cluster.wait_until_healthy().await.map(drop)
    }
}

async fn configs(client: &Client, files: &Files) -> anyhow::Result<Vec<ChunkConfig>> {
    let mut all = vec![];
    for path in files.keys() {
        let layout = client.layout(client.lookup(path.as_bytes()).await?.file).await?;
        all.extend(layout.chunks().iter().map(|chunk| ChunkConfig { wait_ms: 0, ..chunk.config.clone() }));
    }
    Ok(all)
}

/// Waits until no chunk changes any more. Then each must have its replicas on three servers, and the health
/// report must be clean.
async fn wait_until_stable(client: &Client, files: &Files) -> anyhow::Result<()> {
    let rests = async || {
        super::wait_until_repaired(client).await?;
        let before = configs(client, files).await?;
        tokio::time::sleep(QUIET_PERIOD).await;
        Ok(before == configs(client, files).await?)
    };
    wait("chunks go on moving", rests).await?;
    let servers: BTreeMap<_, _> =
        client.admin().stores().await?.iter().map(|s| (s.store, s.server)).collect();
    for config in configs(client, files).await? {
        let of_chunk: std::collections::BTreeSet<_> =
            config.members.iter().map(|id| servers.get(id)).collect();
        ensure!(of_chunk.len() == 3 && config.members.len() == 3, "{config:?} is not on three servers");
    }
    let mut problems = client.admin().health_report().await?.problems;
    // This drill kills the same servers several times, and its load can be too much for a small machine.
    problems
        .retain(|problem| !problem.is(ProblemCode::ServersFlapping) && !problem.is(ProblemCode::Overloaded));
    ensure!(problems.is_empty(), "health reports {problems:?}");
    Ok(())
}
