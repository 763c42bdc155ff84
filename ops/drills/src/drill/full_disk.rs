//! The disk becomes full. It is a small file system on a loop device that contains a whole cluster.
//! Acknowledged data must stay, writes must be refused quickly, and they must work again when other programs
//! free space or when files are deleted. At the end, the masters have no space left either.

use super::Setup;
use super::disk::LoopDisk;
use super::faults::wait_for_problem;
use super::load::{block, put_blocks};
use super::outcome::Outcome;
use crate::health;
use crate::timeline::{self, MarkKind};
use anyhow::{Context, bail, ensure};
use client::{Client, Error};
use common::Code;
use common::limits::CHUNK_BYTES_MAX;
use common::problem::ProblemCode;
use ops::cluster::{Cluster, Spec};
use rustix::fs::FallocateFlags;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

const DISK_BYTES: u64 = 2000 << 20;
/// Size of another program's file on the disk. Deleting it frees four chunks for each of the three stores,
/// which need two to accept a new chunk.
const FOREIGN_FILE_BYTES: u64 = 3 * 4 * CHUNK_BYTES_MAX;
const FILE_BLOCKS: u64 = 8;
/// The disk must be full before this many files were written.
const FILES_MAX: u64 = 200;
/// Masters without space must refuse before this many files were created.
const NAMES_MAX: u64 = 20_000;
/// Time limit for a refusal, and for writes to work again after space was freed.
const TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

fn path(n: u64) -> Vec<u8> {
    format!("/full-{n}").into_bytes()
}

async fn put(client: &Client, n: u64) -> client::Result<()> {
    put_blocks(client, &path(n), n, FILE_BLOCKS).await.map(drop)
}

async fn verify(client: &Client, files: Range<u64>) -> anyhow::Result<()> {
    for n in files {
        let file = client.open(&path(n)).await?;
        for i in 0..FILE_BLOCKS {
            let wanted = block(n * FILE_BLOCKS + i);
            if file.read_at(i * wanted.len() as u64, wanted.len() as u64).await? != wanted {
                bail!("file {n} is corrupt in block {i}");
            }
        }
    }
    Ok(())
}

/// Writes files until one is refused. Returns how long the refusal took.
async fn put_until_refused(client: &Client, acked: &mut u64) -> anyhow::Result<Duration> {
    loop {
        let began = Instant::now();
        match put(client, *acked).await {
            Ok(()) => *acked += 1,
            Err(Error::Refused(r)) if matches!(r.code, Code::DiskFull | Code::NoServers) => {
                return Ok(began.elapsed());
            }
            // The disk became full between a write and its answer. The file was not published.
            Err(Error::Unknown { last, .. }) if last.contains(Code::DiskFull.text()) => {
                return Ok(began.elapsed());
            }
            Err(error) => return Err(error).context("a full disk is answered with another error"),
        }
        ensure!(*acked <= FILES_MAX, "{acked} files fit on a disk of {DISK_BYTES} bytes");
    }
}

/// Repeats a change until there is space for it. Returns how long that took.
async fn retry_until_done(change: impl AsyncFn() -> client::Result<()>) -> client::Result<Duration> {
    let began = Instant::now();
    loop {
        match change().await {
            Err(_) if began.elapsed() <= TIMEOUT => tokio::time::sleep(RETRY_INTERVAL).await,
            done => return done.map(|()| began.elapsed()),
        }
    }
}

pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    for round in 0..setup.repeats {
        let home = setup.home.join(round.to_string());
        run_round(&home, setup, outcome).await.with_context(|| format!("round {round}"))?;
    }
    Ok(())
}

async fn run_round(home: &Path, setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let disk = LoopDisk::new(home, DISK_BYTES, setup.disks.file_system)?;
    let others = disk.path().join("others");
    rustix::fs::fallocate(std::fs::File::create(&others)?, FallocateFlags::empty(), 0, FOREIGN_FILE_BYTES)?;
    let (mut cluster, client) = setup.start(&disk.path().join("cluster"), &Spec::small(3, 3)).await?;
    let mut acked = 0;
    let mut refused_after = put_until_refused(&client, &mut acked).await?;
    timeline::mark_failure("the disk is full");
    std::fs::remove_file(&others)?;
    timeline::mark_recovery(MarkKind::Repair, "another program gives space back");
    let again = retry_until_done(async || put(&client, acked).await).await;
    let given_after = again.context("nothing can be written after others have given room back")?;
    acked += 1;
    refused_after = refused_after.max(put_until_refused(&client, &mut acked).await?);
    timeline::mark_failure("the disk is full again");
    wait_for_problem(&client, ProblemCode::SpaceFull, true).await?;
    ensure!(refused_after <= TIMEOUT, "the refusal took {} s", refused_after.as_secs());
    verify(&client, 0..acked).await?;
    for name in cluster.names()? {
        cluster.kill(&name)?;
    }
    cluster.start_all()?;
    let client = cluster.wait_until_healthy().await.context("after a restart on the full disk")?;
    verify(&client, 0..acked).await.context("after a restart on the full disk")?;
    let deleted = acked / 2;
    for n in 0..deleted {
        client.unlink(&path(n), false).await?;
    }
    // The masters purge these files from the trash early, and writers wait for that instead of failing.
    let began = Instant::now();
    for _ in 0..deleted / 2 {
        put(&client, acked).await.context("what was deleted is in the way")?;
        acked += 1;
    }
    let writable_after = began.elapsed();
    wait_for_problem(&client, ProblemCode::SpaceFull, false).await?;
    verify(&client, deleted..acked).await?;
    let (made, names_after) = check_masters_on_full_disk(&client, &mut cluster, disk.path()).await?;
    verify(&client, deleted..acked).await.context("after the masters had no room")?;
    health::finish(&mut cluster).await?;
    outcome.count("files verified, before and after a restart on the full disk", acked);
    outcome.add_wait_after_fault("refusals", refused_after);
    outcome.add_wait_after_fault("room again", writable_after);
    outcome.add_wait_after_fault("room of others", given_after);
    outcome.count("names made and deleted before and while masters had no room", made);
    outcome.add_wait_after_fault("names again", names_after);
    Ok(())
}

/// Fills the disk completely with a file of another program.
fn fill_disk(disk: &Path, others: &Path) -> anyhow::Result<()> {
    let file = std::fs::File::create(others)?;
    let full = rustix::fs::statvfs(disk)?;
    let mut bytes = full.f_bfree * full.f_frsize;
    while bytes > 0 && rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes).is_err() {
        bytes = bytes.saturating_sub(64 * 1024);
    }
    let mut end = bytes;
    while file.write_all_at(&[1; 4096], end).is_ok() && file.sync_data().is_ok() {
        end += 4096;
    }
    Ok(())
}

/// Fills the disk. The masters must refuse new files without losing any, no master may exit, and chunkservers
/// must be able to restart. Returns how many files were created, and how long it took until one could be
/// created again after space was freed.
async fn check_masters_on_full_disk(
    client: &Client,
    cluster: &mut Cluster,
    disk: &Path,
) -> anyhow::Result<(u64, Duration)> {
    let others = disk.join("others");
    fill_disk(disk, &others)?;
    let name = |n: u64| format!("/name-{n}").into_bytes();
    let make = async |n: u64| client.mkdir(&name(n), false, 0o755).await;
    let mut made = 0;
    loop {
        match make(made).await {
            Ok(_) => made += 1,
            Err(Error::Refused(r)) if r.code == Code::MasterFull => break,
            Err(error) => return Err(error).context("masters without room answer with another error"),
        }
        ensure!(made <= NAMES_MAX, "{made} names were made without room");
    }
    for n in 0..made {
        client.stat(&name(n)).await.with_context(|| format!("name {n} is lost"))?;
    }
    // Even without space, the masters accept changes that shrink their state.
    client.unlink(&name(0), true).await.context("delete while masters have no room")?;
    for server in &cluster.chunkservers()? {
        cluster.kill(server)?;
        cluster.start(server)?;
    }
    let healthy = cluster.wait_until_healthy().await;
    healthy.context("chunkservers that were started on a disk that is full to the last block")?;
    std::fs::remove_file(&others)?;
    let again = retry_until_done(async || make(made).await.map(drop)).await;
    Ok((made, again.context("no name can be made though there is room for the masters")?))
}
