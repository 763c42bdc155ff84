//! Programs write through a mount while a chunkserver and the leading master are killed, and the longest call
//! is measured. Others read the same files through a second mount, mostly directly from the disks of stores
//! on this host. They must see everything that was synced or closed before they opened the file.

use super::faults::wait_until_repaired;
use super::load::{fill_seeded, seeded_bytes};
use super::outcome::Outcome;
use super::{Setup, kill_and_report, leader};
use crate::health;
use crate::timeline::Operation;
use anyhow::{Context, bail};
use client::Client;
use ops::cluster::{Cluster, Spec};
use ops::mount::LocalMount;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

/// A test program's workload: it writes blocks one after another and then starts again at the beginning. It
/// calls `fdatasync` after every `sync_every` blocks, and with `reopens` it also closes and opens the file
/// then.
struct WritePattern {
    name: &'static str,
    block_bytes: usize,
    sync_every: u64,
    blocks: u64,
    reopens: bool,
    /// The pause after each block.
    pause: Duration,
}

const SMALL: WritePattern = WritePattern {
    name: "4k",
    block_bytes: 4096,
    sync_every: 1,
    blocks: 1024,
    reopens: false,
    pause: Duration::ZERO,
};
const LARGE: WritePattern =
    WritePattern { name: "1m", block_bytes: 1 << 20, sync_every: 16, blocks: 128, ..SMALL };
const CLOSED: WritePattern =
    WritePattern { name: "closed", sync_every: 8, blocks: 96, reopens: true, ..LARGE };
const PROGRAMS: [WritePattern; 3] = [SMALL, LARGE, CLOSED];
/// The programs for a cluster that others use.
const LIGHT_PROGRAMS: [WritePattern; 2] = [
    WritePattern { pause: Duration::from_millis(200), ..SMALL },
    WritePattern { block_bytes: 128 << 10, sync_every: 1, pause: Duration::from_secs(1), ..CLOSED },
];

impl WritePattern {
    /// Whether a reader that opens the file sees all synced writes. Writes to the last chunk are visible at
    /// once, and those to other chunks only after the writer has closed the file.
    fn is_visible_to_readers(&self) -> bool {
        self.reopens || self.blocks * (self.block_bytes as u64) < common::limits::CHUNK_BYTES_MAX
    }
}

/// Size in bytes of a part that is written atomically.
const ATOMIC_WRITE_BYTES: usize = 4096;

/// The faults, and the names of the three programs' waits in the results.
const FAULTS: [(&str, [&str; 3]); 2] = [
    ("server", ["4 KiB synced, server", "1 MiB, server", "1 MiB and open, server"]),
    ("leader", ["4 KiB synced, leader", "1 MiB, leader", "1 MiB and open, leader"]),
];
/// How long programs run before and after a fault.
const RUN_BEFORE_FAULT: Duration = Duration::from_secs(2);
const RUN_AFTER_FAULT: Duration = Duration::from_secs(4);
const MOUNTED_WITHIN: Duration = Duration::from_secs(10);

const PHASE_BEFORE_FAULT: u8 = 0;
const PHASE_AFTER_FAULT: u8 = 1;
const PHASE_STOPPED: u8 = 2;

/// What a program measured: the number of blocks written, and its longest call before and after the fault.
struct WriterResult {
    blocks_written: u64,
    longest_before: Duration,
    longest_after: Duration,
}

/// Mounts at `home/name`, with additional options.
pub(super) fn mount_at(
    home: &Path,
    name: &str,
    cluster: &Cluster,
    binary: &Path,
    options: &[&str],
) -> anyhow::Result<LocalMount> {
    LocalMount::start(
        LocalMount::command(binary, cluster.dir()).args(options),
        &home.join(name),
        MOUNTED_WITHIN,
    )
}

/// Progress of a program, for the reader of its file.
#[derive(Default)]
struct Progress {
    blocks_begun: AtomicU64,
    /// Number of blocks that are durable.
    blocks_synced: AtomicU64,
}

fn write(
    path: &Path,
    program: &WritePattern,
    phase: &AtomicU8,
    progress: &Progress,
) -> anyhow::Result<WriterResult> {
    let mut file = File::create(path)?;
    let mut seen =
        WriterResult { blocks_written: 0, longest_before: Duration::ZERO, longest_after: Duration::ZERO };
    let mut bytes = vec![];
    loop {
        let n = seen.blocks_written;
        bytes.clear();
        fill_seeded(&mut bytes, n, program.block_bytes);
        let operation = Operation::begin("writes");
        progress.blocks_begun.store(n + 1, Ordering::Release);
        file.write_all_at(&bytes, n % program.blocks * program.block_bytes as u64)?;
        if (n + 1).is_multiple_of(program.sync_every) {
            file.sync_data()?;
            if program.reopens {
                drop(file);
                file = File::options().write(true).open(path)?;
            }
            progress.blocks_synced.store(n + 1, Ordering::Release);
        }
        seen.blocks_written += 1;
        let now = phase.load(Ordering::Relaxed);
        let longest =
            if now == PHASE_BEFORE_FAULT { &mut seen.longest_before } else { &mut seen.longest_after };
        *longest = operation.done().max(*longest);
        if now == PHASE_STOPPED {
            file.sync_all()?;
            return Ok(seen);
        }
        std::thread::sleep(program.pause);
    }
}

/// Opens the file repeatedly and reads one of the blocks that were synced last. Returns the number of reads.
fn read_concurrently(
    path: &Path,
    program: &WritePattern,
    phase: &AtomicU8,
    progress: &Progress,
) -> anyhow::Result<u64> {
    let mut read = 0;
    let mut bytes = vec![];
    let mut found = vec![0; program.block_bytes];
    while phase.load(Ordering::Relaxed) != PHASE_STOPPED {
        let synced = progress.blocks_synced.load(Ordering::Acquire);
        if synced == 0 {
            std::thread::sleep(Duration::from_millis(1));
            continue;
        }
        // Mostly the last block, because outdated data would be noticed there first.
        let back = if read % 4 == 0 { read % synced.min(program.blocks) } else { 0 };
        let first = synced - 1 - back;
        let slot = (synced - 1 - back) % program.blocks;
        let file = File::open(path)?;
        file.read_exact_at(&mut found, slot * program.block_bytes as u64).with_context(|| {
            let bytes = file.metadata().map(|m| m.len());
            format!("{}: read block {slot}, of {synced} synced: it has {bytes:?} bytes", path.display())
        })?;
        let begun = progress.blocks_begun.load(Ordering::Acquire);
        // The block may have been overwritten in the meantime, also partly, by writes that have begun by now.
        let mut fits = vec![false; program.block_bytes / ATOMIC_WRITE_BYTES];
        for n in (first..begun).step_by(program.blocks as usize) {
            bytes.clear();
            fill_seeded(&mut bytes, n, program.block_bytes);
            let parts = bytes.chunks(ATOMIC_WRITE_BYTES).zip(found.chunks(ATOMIC_WRITE_BYTES));
            fits.iter_mut().zip(parts).for_each(|(fits, (one, other))| *fits |= one == other);
        }
        if fits.contains(&false) {
            bail!("{}: block {slot} is not write {first}, which was synced, nor a later one", path.display());
        }
        read += 1;
    }
    Ok(read)
}

/// Checks with the client library that the file contains what was written last.
async fn verify(client: &Client, path: &[u8], program: &WritePattern, written: u64) -> anyhow::Result<u64> {
    let file = client.open(path).await?;
    let slots = written.min(program.blocks);
    for slot in 0..slots {
        let last = slot + (written - 1 - slot) / program.blocks * program.blocks;
        let bytes = seeded_bytes(last, program.block_bytes);
        if file.read_at(slot * program.block_bytes as u64, program.block_bytes as u64).await? != bytes {
            bail!("{}: block {slot}: it is not what was written last", String::from_utf8_lossy(path));
        }
    }
    Ok(slots)
}

/// Programs that write a little through a mount, until they are stopped or dropped.
pub(super) struct MountLoad {
    phase: Arc<AtomicU8>,
    writers: Vec<JoinHandle<anyhow::Result<WriterResult>>>,
}

impl MountLoad {
    /// Starts the programs in an existing directory of a mount.
    pub fn start(dir: &Path) -> MountLoad {
        let phase = Arc::new(AtomicU8::new(PHASE_BEFORE_FAULT));
        let start = |program: &'static WritePattern| {
            let path = dir.join(program.name);
            let phase = phase.clone();
            tokio::task::spawn_blocking(move || {
                let written = write(&path, program, &phase, &Progress::default());
                written.with_context(|| format!("write {}", path.display()))
            })
        };
        MountLoad { writers: LIGHT_PROGRAMS.iter().map(start).collect(), phase }
    }

    pub fn has_failed(&self) -> bool {
        self.writers.iter().any(JoinHandle::is_finished)
    }

    /// Returns the number of blocks that each program has written.
    pub async fn stop(mut self) -> anyhow::Result<Vec<u64>> {
        self.phase.store(PHASE_STOPPED, Ordering::Relaxed);
        let mut written = vec![];
        for writer in &mut self.writers {
            written.push(writer.await??.blocks_written);
        }
        Ok(written)
    }

    /// Reads the files in the cluster's directory `dir`, past the mount's cache. Returns the number of blocks.
    pub async fn verify(client: &Client, dir: &[u8], written: &[u64]) -> anyhow::Result<u64> {
        let mut blocks = 0;
        for (program, written) in LIGHT_PROGRAMS.iter().zip(written) {
            blocks +=
                verify(client, &[dir, b"/", program.name.as_bytes()].concat(), program, *written).await?;
        }
        Ok(blocks)
    }
}

impl Drop for MountLoad {
    fn drop(&mut self) {
        self.phase.store(PHASE_STOPPED, Ordering::Relaxed);
    }
}

/// Runs all repeats on one cluster.
pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let (mut cluster, _) = setup.start(&setup.home.join("cluster"), &Spec::small(3, 4)).await?;
    // For 3 s after its start, a leader does not remove replicas of stores that have not registered yet.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for round in 0..setup.repeats {
        for (fault, kinds) in FAULTS {
            let mount = mount_at(setup.home, "mnt", &cluster, setup.binary, &[])?;
            let second = mount_at(setup.home, "second", &cluster, setup.binary, &[])?;
            let done =
                run_round(&mut cluster, mount.point(), second.point(), round, fault, kinds, outcome).await;
            done.with_context(|| format!("round {round}: {fault}"))?;
            mount.unmount()?;
            second.unmount()?;
        }
    }
    health::finish(&mut cluster).await
}

async fn run_round(
    cluster: &mut Cluster,
    point: &Path,
    second: &Path,
    round: u32,
    fault: &str,
    kinds: [&'static str; 3],
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    let name = |program: &WritePattern| format!("{}-{fault}-{round}", program.name);
    let phase = Arc::new(AtomicU8::new(PHASE_BEFORE_FAULT));
    let mut running = vec![];
    let mut reading = vec![];
    for program in &PROGRAMS {
        let path = point.join(name(program));
        let along = second.join(name(program));
        let ours = phase.clone();
        let theirs = phase.clone();
        let progress = Arc::new(Progress::default());
        let seen = progress.clone();
        running.push(tokio::task::spawn_blocking(move || write(&path, program, &ours, &seen)));
        if program.is_visible_to_readers() {
            reading.push(tokio::task::spawn_blocking(move || {
                read_concurrently(&along, program, &theirs, &progress)
            }));
        }
    }
    tokio::time::sleep(RUN_BEFORE_FAULT).await;
    let client = cluster.wait_until_healthy().await?;
    let victim = match fault {
        "leader" => leader(&client).await?,
        _ => primary_of(cluster, &client, format!("/{}", name(&PROGRAMS[0])).as_bytes()).await?,
    };
    phase.store(PHASE_AFTER_FAULT, Ordering::Relaxed);
    if fault == "server" {
        kill_and_report(cluster, &victim).await?
    } else {
        cluster.kill(&victim)?
    }
    tokio::time::sleep(RUN_AFTER_FAULT).await;
    phase.store(PHASE_STOPPED, Ordering::Relaxed);
    for reader in reading {
        outcome.count("reads through a second mount", reader.await??);
    }
    for ((program, kind), seen) in PROGRAMS.iter().zip(kinds).zip(running) {
        let WriterResult { blocks_written: written, longest_before, longest_after } = seen.await??;
        outcome.add_wait_before_fault(kind, longest_before);
        outcome.add_wait_after_fault(kind, longest_after);
        outcome.count("writes acknowledged", written);
        let path = format!("/{}", name(program));
        outcome.count("blocks verified", verify(&client, path.as_bytes(), program, written).await?);
        std::fs::remove_file(point.join(name(program)))?;
    }
    cluster.start(&victim)?;
    wait_until_repaired(&cluster.wait_until_healthy().await?).await
}

/// The chunkserver with the primary of a file's first chunk.
async fn primary_of(cluster: &Cluster, client: &Client, path: &[u8]) -> anyhow::Result<String> {
    let layout = client.layout(client.lookup(path).await?.file).await?;
    cluster.server_of(layout.chunks().first().context("the file has no chunk yet")?.config.primary)
}
