//! Measures a cluster with very many chunks: how long clients wait when a chunkserver restarts or the leading
//! master is killed, and how much memory a chunk takes.

use super::crowd::{resident_bytes, server_pids};
use super::faults::wait_until_repaired;
use super::outcome::Outcome;
use super::{Setup, kill_and_report, leader};
use crate::health;
use crate::timeline::Operation;
use anyhow::{Context, ensure};
use client::{Client, Config};
use ops::cluster::{Cluster, Spec};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Number of files, with one chunk each.
const FILES: u64 = 1_000_000;
/// Number of files in each directory, and size of a file in bytes.
const FILES_PER_DIRECTORY: u64 = 10_000;
const FILE_BYTES: usize = 256;
const CREATING_CLIENTS: u64 = 64;
/// Time between two faults, and after the last one.
const FAULT_INTERVAL: Duration = Duration::from_secs(5);

fn path(n: u64) -> Vec<u8> {
    format!("/many/{}/{n}", n / FILES_PER_DIRECTORY).into_bytes()
}

fn file_content(n: u64) -> Vec<u8> {
    super::load::seeded_bytes(n, FILE_BYTES)
}

/// Runs `work` for the number of each file, with several clients.
pub(super) async fn for_each_file<F>(
    config: &Config,
    files: u64,
    clients: u64,
    work: impl Fn(Client, u64) -> F + Copy + Send + 'static,
) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>> + Send,
{
    let next = Arc::new(AtomicU64::new(0));
    let mut workers = vec![];
    for _ in 0..clients {
        let client = Client::connect(config.clone()).await?;
        let next = next.clone();
        workers.push(tokio::spawn(async move {
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                if n >= files {
                    return anyhow::Ok(());
                }
                work(client.clone(), n).await.with_context(|| format!("file {n}"))?;
            }
        }));
    }
    for worker in workers {
        worker.await??;
    }
    Ok(())
}

/// Creates small files with many clients. `what` returns the path and content of a file.
pub(super) async fn make_files(
    config: &Config,
    files: u64,
    what: fn(u64) -> (Vec<u8>, Vec<u8>),
) -> anyhow::Result<()> {
    let make = move |client: Client, n| async move {
        let (path, bytes) = what(n);
        Ok(client.create_with(&path, &bytes).await.map(drop)?)
    };
    for_each_file(config, files, CREATING_CLIENTS, make).await
}

/// Creates files one after another until it is stopped. Returns the longest wait.
pub(super) async fn create_until_stopped(
    client: Client,
    stop: Arc<AtomicBool>,
    name: &str,
) -> anyhow::Result<Duration> {
    let mut longest = Duration::ZERO;
    for n in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let operation = Operation::begin("metadata");
        client.create(&format!("/{name}/{n}").into_bytes(), true).await?;
        longest = longest.max(operation.done());
    }
    Ok(longest)
}

/// Runs all repeats on one cluster.
pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let spec = Spec { chunkserver_extra: "segment_bytes = 268435456\n".into(), ..Spec::small(3, 3) };
    let (mut cluster, client) = setup.start(setup.home, &spec).await?;
    client.mkdir(b"/many", true, 0o755).await?;
    for n in 0..FILES.div_ceil(FILES_PER_DIRECTORY) {
        client.mkdir(&format!("/many/{n}").into_bytes(), true, 0o755).await?;
    }
    let memory = memory_of(&cluster)?;
    let began = Instant::now();
    make_files(&cluster.client_config()?, FILES, |n| (path(n), file_content(n))).await?;
    let took = began.elapsed().as_secs_f64();
    outcome.count("chunks made, with three replicas each", FILES);
    outcome.notes.push(format!("{:.0} files of {FILE_BYTES} bytes made a second", FILES as f64 / took));
    for ((name, before), (_, after)) in memory.into_iter().zip(memory_of(&cluster)?) {
        let each = after.saturating_sub(before) / FILES;
        outcome.notes.push(format!("{name}: {} MiB resident, {each} bytes a chunk", after >> 20));
    }
    for round in 0..setup.repeats {
        run_round(&mut cluster, round, outcome).await?;
    }
    health::finish(&mut cluster).await
}

fn memory_of(cluster: &Cluster) -> anyhow::Result<Vec<(String, u64)>> {
    server_pids(cluster)?.into_iter().map(|(name, pid)| Ok((name, resident_bytes(pid)?))).collect()
}

/// Creates files without a fault, during a chunkserver's restart, and after the leader is killed.
async fn run_round(cluster: &mut Cluster, round: u32, outcome: &mut Outcome) -> anyhow::Result<()> {
    let client = cluster.wait_until_healthy().await?;
    for dir in ["calm", "server", "leader"] {
        client.mkdir(&format!("/{dir}").into_bytes(), true, 0o755).await?;
        let stop = Arc::new(AtomicBool::new(false));
        let loader = Client::connect(cluster.client_config()?).await?;
        let load = tokio::spawn(create_until_stopped(loader, stop.clone(), dir));
        tokio::time::sleep(FAULT_INTERVAL).await;
        match dir {
            "server" => {
                let began = Instant::now();
                let name = format!("cs{}", round % 3 + 1);
                kill_and_report(cluster, &name).await?;
                cluster.start(&name)?;
                wait_until_repaired(&cluster.wait_until_healthy().await?).await?;
                outcome.repair_times.push(began.elapsed());
            }
            "leader" => {
                let leader = leader(&client).await?;
                cluster.kill(&leader)?;
                tokio::time::sleep(FAULT_INTERVAL).await;
                cluster.start(&leader)?;
                cluster.wait_until_healthy().await?;
            }
            _ => {}
        }
        tokio::time::sleep(FAULT_INTERVAL).await;
        stop.store(true, Ordering::Relaxed);
        let longest = load.await??;
        match dir {
            "calm" => outcome.add_wait_before_fault("metadata, server", longest),
            "server" => outcome.add_wait_after_fault("metadata, server", longest),
            _ => outcome.add_wait_after_fault("metadata, leader", longest),
        }
        client.unlink(&format!("/{dir}").into_bytes(), true).await?;
    }
    // Check one file in a thousand.
    for n in (0..FILES).step_by(1000) {
        let file = client.open(&path(n)).await?;
        ensure!(file.read_at(0, FILE_BYTES as u64).await? == file_content(n), "file {n} is corrupt");
        outcome.count("files verified", 1);
    }
    Ok(())
}
