//! A cluster with very many chunks, clients with their own connections, and open files on a mount. The memory
//! of the servers and of the mount must stay within bounds.

use super::Setup;
use super::load::seeded_bytes;
use super::many::make_files;
use super::mounted::mount_at;
use super::outcome::Outcome;
use crate::health;
use crate::timeline::Operation;
use anyhow::{Context, bail, ensure};
use client::{Client, Config};
use ops::cluster::{Cluster, Spec};
use ops::process::ProcessStatus;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Number of chunks, each of which belongs to a small file.
const CHUNKS: u64 = 100_000;
/// Number of clients. Each has its own connections and appends to its own file.
const CLIENTS: u64 = 1000;
/// Number of files that are open on a mount at the same time.
const OPEN_FILES: u64 = 10_000;
/// Size of a small file, of a record, and of a write to an open file, in bytes.
const SMALL_FILE_BYTES: usize = 256;
const RECORD_BYTES: usize = 4096;
const FILES_PER_DIRECTORY: u64 = 1000;
/// Memory limits for a mount and for a chunkserver, in bytes. Small writes stay in a chunkserver's memory
/// until they are written back, and a chunk takes 0.5 to 1 KB.
const MOUNT_MEMORY_MAX: u64 = 256 << 20;
const CHUNKSERVER_MEMORY_MAX: u64 = 256 << 20;
/// Interval at which memory is measured.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long clients append, and the interval between two records of a client.
const APPEND_DURATION: Duration = Duration::from_secs(15);
const APPEND_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    ProcessStatus::read(pid)?.resident_bytes()
}

/// The processes that serve requests: masters, and the workers of chunkservers.
pub(super) fn server_pids(cluster: &Cluster) -> anyhow::Result<Vec<(String, u32)>> {
    let pid = |name: &str| if name.starts_with("cs") { cluster.worker_pid(name) } else { cluster.pid(name) };
    let of = |name: String| Ok((name.clone(), pid(&name).with_context(|| format!("{name} does not run"))?));
    cluster.names()?.into_iter().map(of).collect()
}

/// Measures the memory of processes until it is stopped. Returns the maximum of each.
async fn watch_peak_memory(
    processes: Vec<(String, u32)>,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<BTreeMap<String, u64>> {
    let mut most = BTreeMap::new();
    while !stop.load(Ordering::Relaxed) {
        for (name, pid) in &processes {
            let now = resident_bytes(*pid).with_context(|| format!("{name} is gone"))?;
            let known: &mut u64 = most.entry(name.clone()).or_default();
            *known = now.max(*known);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(most)
}

fn directory(kind: &str, n: u64) -> String {
    format!("/{kind}-{}", n / FILES_PER_DIRECTORY)
}

fn path(kind: &str, n: u64) -> String {
    format!("{}/{n}", directory(kind, n))
}

async fn make_directories(client: &Client, kind: &str, files: u64) -> anyhow::Result<()> {
    for n in (0..files).step_by(FILES_PER_DIRECTORY as usize) {
        client.mkdir(directory(kind, n).as_bytes(), true, 0o755).await?;
    }
    Ok(())
}

fn small_file(n: u64) -> (Vec<u8>, Vec<u8>) {
    (path("chunk", n).into_bytes(), seeded_bytes(n, SMALL_FILE_BYTES))
}

/// Appends as one client until it is stopped, and reads back its records. Returns their number.
async fn append(config: Config, n: u64, stop: Arc<AtomicBool>) -> anyhow::Result<u64> {
    let client = Client::connect(config).await?;
    let path = path("appended", n);
    let mut appender = client.appender(path.as_bytes()).await?;
    let mut records = 0;
    // The clients begin at different times.
    tokio::time::sleep(APPEND_INTERVAL * n as u32 / CLIENTS as u32).await;
    let mut turns = tokio::time::interval(APPEND_INTERVAL);
    turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !stop.load(Ordering::Relaxed) {
        turns.tick().await;
        let operation = Operation::begin("appends");
        appender.append(&seeded_bytes(n << 32 | records, RECORD_BYTES)).await?;
        operation.done();
        records += 1;
    }
    appender.close().await?;
    let all = client.open(path.as_bytes()).await?.read_at(0, u64::MAX).await?;
    for (found, record) in all.chunks(RECORD_BYTES).zip(0..) {
        if found != seeded_bytes(n << 32 | record, RECORD_BYTES) {
            bail!("{path}: record {record} is not what was appended");
        }
    }
    if all.len() as u64 != records * RECORD_BYTES as u64 {
        bail!("{path} has {} bytes, of {records} records", all.len());
    }
    Ok(records)
}

/// Opens many files, writes to all of them while they are open, and reads them.
fn open_many(point: &Path) -> anyhow::Result<u64> {
    let at = |n: u64| -> PathBuf { point.join(&path("open", n)[1..]) };
    let new = |n: u64| {
        let mut options = File::options();
        options.read(true).write(true).create_new(true).open(at(n)).with_context(|| format!("open file {n}"))
    };
    let files = (0..OPEN_FILES).map(new).collect::<anyhow::Result<Vec<File>>>()?;
    for (file, n) in files.iter().zip(0..) {
        file.write_all_at(&seeded_bytes(n, RECORD_BYTES), 0)?;
    }
    let mut found = vec![0; RECORD_BYTES];
    for (file, n) in files.iter().zip(0..) {
        file.sync_data()?;
        file.read_exact_at(&mut found, 0)?;
        ensure!(found == seeded_bytes(n, RECORD_BYTES), "open file {n} has not what was written to it");
    }
    Ok(OPEN_FILES)
}

/// Runs all repeats on one cluster.
pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let spec = Spec { chunkserver_extra: "segment_bytes = 268435456\n".into(), ..Spec::small(3, 3) };
    let (mut cluster, client) = setup.start(&setup.home.join("cluster"), &spec).await?;
    let config = cluster.client_config()?;
    make_directories(&client, "chunk", CHUNKS).await?;
    make_files(&config, CHUNKS, small_file).await?;
    outcome.count("chunks made, with three replicas each", CHUNKS);
    for _ in 0..setup.repeats {
        make_directories(&client, "appended", CLIENTS).await?;
        make_directories(&client, "open", OPEN_FILES).await?;
        run_round(&cluster, setup, outcome).await?;
        for kind in ["appended", "open"] {
            for n in (0..OPEN_FILES.max(CLIENTS)).step_by(FILES_PER_DIRECTORY as usize) {
                // There are fewer files of some kinds, so some directories do not exist.
                let _ = client.unlink(directory(kind, n).as_bytes(), true).await;
            }
        }
    }
    health::finish(&mut cluster).await
}

async fn run_round(cluster: &Cluster, setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let config = cluster.client_config()?;
    let mount = mount_at(setup.home, "mnt", cluster, setup.binary, &[])?;
    let mut watched = server_pids(cluster)?;
    watched.push(("mount".into(), mount.worker()?));
    let stop_watching = Arc::new(AtomicBool::new(false));
    let stop_appending = Arc::new(AtomicBool::new(false));
    let watching = tokio::spawn(watch_peak_memory(watched, stop_watching.clone()));
    let appending: Vec<_> =
        (0..CLIENTS).map(|n| tokio::spawn(append(config.clone(), n, stop_appending.clone()))).collect();
    let point = mount.point().to_owned();
    let opening = tokio::task::spawn_blocking(move || open_many(&point));
    tokio::time::sleep(APPEND_DURATION).await;
    let opened = opening.await??;
    stop_appending.store(true, Ordering::Relaxed);
    let mut records = 0;
    for client in appending {
        records += client.await??;
    }
    stop_watching.store(true, Ordering::Relaxed);
    let most = watching.await??;
    mount.unmount()?;
    outcome.count("records appended and verified", records);
    outcome.count("files open at a time, written and verified", opened);
    for (name, bytes) in most {
        outcome.notes.push(format!("{name}: {} MiB resident at most", bytes >> 20));
        let most = match name.as_str() {
            "mount" => MOUNT_MEMORY_MAX,
            name if name.starts_with("cs") => CHUNKSERVER_MEMORY_MAX,
            _ => u64::MAX,
        };
        ensure!(bytes <= most, "{name} took {} MiB of memory, more than {}", bytes >> 20, most >> 20);
    }
    Ok(())
}
