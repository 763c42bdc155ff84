//! Tests snapshots in two ways. First, many snapshots are taken of files that are overwritten and truncated
//! at the same time. Then a snapshot is taken of a large tree, which is afterwards overwritten, extended,
//! moved and deleted while servers are killed. The snapshot must not change. After the snapshot and the tree
//! were deleted, the disks must be as empty as before, also after the same number of further files was
//! created and deleted.

use super::faults::wait_until_repaired;
use super::many::{create_until_stopped, for_each_file};
use super::outcome::Outcome;
use super::{Setup, kill_and_report, leader};
use crate::health;
use crate::timeline::Operation;
use anyhow::{Context, bail, ensure};
use client::{Client, Config};
use ops::cluster::{Cluster, Spec};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Number of files in the tree, number of files in each directory, and size of a file in bytes.
const FILES: u64 = 100_000;
const FILES_PER_DIRECTORY: u64 = 1000;
const FILE_BYTES: usize = 300;
/// Number of clients that work at the same time.
const WORKERS: u64 = 32;
/// Number of files that are overwritten while snapshots of them are taken.
const REWRITTEN_FILES: u64 = 40;
/// Number of consecutive snapshots taken of the files that are being overwritten.
const CONSECUTIVE_SNAPSHOTS: u64 = 20;
/// Time limit until deleted data has left the disks.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(120);

fn path(tree: &str, n: u64) -> Vec<u8> {
    format!("{tree}/{}/{n}", n / FILES_PER_DIRECTORY).into_bytes()
}

fn file_content(n: u64) -> Vec<u8> {
    super::load::seeded_bytes(n, FILE_BYTES)
}

/// What happens to a file after the snapshot. Each change affects one in ten files.
#[derive(Clone, Copy, PartialEq)]
enum FileChange {
    Overwritten,
    Appended,
    Deleted,
    Moved,
    Unchanged,
}

fn change_of(n: u64) -> FileChange {
    match n % 10 {
        0 => FileChange::Overwritten,
        1 => FileChange::Appended,
        2 => FileChange::Deleted,
        3 => FileChange::Moved,
        _ => FileChange::Unchanged,
    }
}

async fn create_tree(config: &Config, tree: &'static str) -> anyhow::Result<()> {
    let client = Client::connect(config.clone()).await?;
    for n in 0..FILES.div_ceil(FILES_PER_DIRECTORY) {
        client.mkdir(&format!("{tree}/{n}").into_bytes(), true, 0o755).await?;
    }
    for_each_file(config, FILES, WORKERS, move |client, n| async move {
        Ok(client.create_with(&path(tree, n), &file_content(n)).await?)
    })
    .await
}

async fn change(client: Client, n: u64) -> anyhow::Result<()> {
    match change_of(n) {
        FileChange::Overwritten => client.write_at(&path("/tree", n), 0, &file_content(n + FILES)).await?,
        FileChange::Appended => {
            client.appender(&path("/tree", n)).await?.append(&file_content(n + FILES)).await?;
        }
        FileChange::Deleted => client.unlink(&path("/tree", n), false).await?,
        FileChange::Moved => {
            client.rename(&path("/tree", n), &format!("/moved/{n}").into_bytes(), false).await?;
        }
        FileChange::Unchanged => {}
    }
    Ok(())
}

async fn check_content(client: &Client, path: &[u8], wanted: &[u8]) -> anyhow::Result<()> {
    let shown = || String::from_utf8_lossy(path).into_owned();
    let file = client.open(path).await.with_context(shown)?;
    if file.len() != wanted.len() as u64 || file.read_at(0, u64::MAX).await? != wanted {
        bail!("{} is corrupt", shown());
    }
    Ok(())
}

/// Checks that the file in the snapshot is unchanged, and that the live one has the new state.
async fn verify(client: Client, n: u64) -> anyhow::Result<()> {
    check_content(&client, &path("/tree/.snapshot/before", n), &file_content(n)).await?;
    let live = path("/tree", n);
    match change_of(n) {
        FileChange::Overwritten => check_content(&client, &live, &file_content(n + FILES)).await,
        FileChange::Appended => {
            check_content(&client, &live, &[file_content(n), file_content(n + FILES)].concat()).await
        }
        FileChange::Moved => {
            check_content(&client, &format!("/moved/{n}").into_bytes(), &file_content(n)).await
        }
        FileChange::Unchanged => check_content(&client, &live, &file_content(n)).await,
        FileChange::Deleted => match client.lookup(&live).await {
            Err(_) => Ok(()),
            Ok(_) => bail!("a deleted file is there"),
        },
    }
}

/// Overwrites or recreates small files until it is stopped, and checks that they contain what was written
/// last. Returns the longest wait.
async fn rewrite_until_stopped(client: Client, stop: Arc<AtomicBool>) -> anyhow::Result<Duration> {
    let path = |n: u64| format!("/writes/{}", n % REWRITTEN_FILES).into_bytes();
    for n in 0..REWRITTEN_FILES {
        client.create_with(&path(n), &file_content(n)).await?;
    }
    let mut longest = Duration::ZERO;
    let mut n = 0;
    while !stop.load(Ordering::Relaxed) {
        n += 1;
        let operation = Operation::begin("overwrites");
        if n % 3 == 0 {
            client.truncate(&path(n), 0).await?;
        }
        client.write_at(&path(n), 0, &file_content(n)).await?;
        longest = longest.max(operation.done());
    }
    for last in n.saturating_sub(REWRITTEN_FILES) + 1..=n {
        check_content(&client, &path(last), &file_content(last)).await?;
    }
    Ok(longest)
}

async fn used_bytes(client: &Client) -> anyhow::Result<u64> {
    Ok(client.admin().stores().await?.iter().map(|s| s.used).sum())
}

/// Waits until the disks contain at most this much data. Returns how long that took.
async fn wait_until_freed(client: &Client, limit: u64) -> anyhow::Result<Duration> {
    let began = Instant::now();
    loop {
        let now = used_bytes(client).await?;
        if now <= limit {
            return Ok(began.elapsed());
        }
        ensure!(
            began.elapsed() <= RECLAIM_TIMEOUT,
            "{now} bytes stay on the disks; at first there were {limit}"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

const MIB: u64 = 1 << 20;

/// Runs all repeats on one cluster.
pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let (mut cluster, _) = setup.start(setup.home, &Spec::small(3, 4)).await?;
    for round in 0..setup.repeats {
        run_round(&mut cluster, outcome).await.with_context(|| format!("round {round}"))?;
    }
    health::finish(&mut cluster).await
}

async fn run_round(cluster: &mut Cluster, outcome: &mut Outcome) -> anyhow::Result<()> {
    let client = cluster.wait_until_healthy().await?;
    let config = cluster.client_config()?;
    for dir in ["/tree", "/moved", "/creates", "/writes"] {
        client.mkdir(dir.as_bytes(), true, 0o755).await?;
    }
    let at_first = used_bytes(&client).await?;
    create_tree(&config, "/tree").await.context("fill the tree")?;
    let full = used_bytes(&client).await?;

    let stop = Arc::new(AtomicBool::new(false));
    let load =
        tokio::spawn(create_until_stopped(Client::connect(config.clone()).await?, stop.clone(), "creates"));
    tokio::time::sleep(Duration::from_millis(500)).await;
    let began = Instant::now();
    client.admin().take_snapshot(b"/tree", b"before").await?;
    let took = began.elapsed();
    tokio::time::sleep(Duration::from_millis(500)).await;
    stop.store(true, Ordering::Relaxed);
    outcome.add_wait_after_fault("metadata, snapshot", load.await??);

    // A snapshot may come between the creation of a chunk and its first write, or between any two writes.
    let stop = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn(rewrite_until_stopped(Client::connect(config.clone()).await?, stop.clone()));
    for n in 0..CONSECUTIVE_SNAPSHOTS {
        client.admin().take_snapshot(b"/writes", format!("s{n}").as_bytes()).await?;
    }
    stop.store(true, Ordering::Relaxed);
    outcome.add_wait_after_fault("small writes, snapshots in a row", load.await??);
    for n in 0..CONSECUTIVE_SNAPSHOTS {
        client.admin().delete_snapshot(b"/writes", format!("s{n}").as_bytes()).await?;
    }

    let changing = tokio::spawn({
        let config = config.clone();
        async move { for_each_file(&config, FILES, WORKERS, change).await }
    });
    tokio::time::sleep(Duration::from_millis(1500)).await;
    kill_and_report(cluster, "cs2").await?;
    cluster.start("cs2")?;
    let leader = leader(&client).await?;
    cluster.kill(&leader)?;
    cluster.start(&leader)?;
    changing.await?.context("change the tree")?;
    wait_until_repaired(&client).await?;
    let changed = used_bytes(&client).await?;
    for_each_file(&config, FILES, WORKERS, verify).await.context("verify the snapshot")?;
    outcome.count("files verified, in the snapshot and out of it", FILES);

    client.admin().delete_snapshot(b"/tree", b"before").await?;
    for dir in ["/tree", "/moved", "/creates", "/writes"] {
        client.unlink(dir.as_bytes(), true).await?;
    }
    client.empty_trash().await?;
    let emptied = wait_until_freed(&client, at_first).await.context("after the snapshot was deleted")?;
    outcome.notes.push(format!(
        "snapshot of {FILES} files taken after {} ms; on the disks {} MiB at first, {} with the tree, {} with the snapshot and the changed tree, and as at first {} s after all was deleted",
        took.as_millis(),
        at_first / MIB,
        full / MIB,
        changed / MIB,
        emptied.as_secs()
    ));
    create_tree(&config, "/storm").await.context("storm")?;
    for_each_file(&config, FILES, WORKERS, |client, n| async move {
        Ok(client.unlink(&path("/storm", n), false).await?)
    })
    .await?;
    client.unlink(b"/storm", true).await?;
    client.empty_trash().await?;
    let emptied = wait_until_freed(&client, at_first).await.context("after the storm")?;
    let (chunks, files) = client.admin().status().await.map(|s| (s.chunks, s.files))?;
    outcome.notes.push(format!(
        "{FILES} files created and deleted again: the disks are as before after {} s; {chunks} chunks, {files} names left",
        emptied.as_secs()
    ));
    Ok(())
}
