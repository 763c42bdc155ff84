//! A chunkserver is down for a minute, while much data is written elsewhere. After its return it must copy
//! what it missed, and the writes that were in flight when it was killed, but no more.

use super::faults::wait_until_repaired;
use super::load::{block, put_blocks};
use super::outcome::Outcome;
use super::{Setup, kill_and_report};
use crate::health;
use anyhow::{Context, bail};
use ops::cluster::{Cluster, Spec};
use std::time::{Duration, Instant};

/// The chunkserver that is killed. It stays down long enough to be removed from its chunks.
const VICTIM: &str = "cs2";
const DOWNTIME: Duration = Duration::from_secs(60);
/// Number of files before the fault, and number of writes to each.
const FILES: u64 = 8;
const FILE_BLOCKS: u64 = 128;
/// One in this many writes is overwritten while the chunkserver is down.
const OVERWRITE_STRIDE: u64 = 8;
/// How much more than the missed data the chunkserver may copy. Copies include whole fragments, and writes
/// made during the copy.
const SLACK_PERCENT: u64 = 20;
/// Extra bytes that may be copied per chunk, for writes that the killed chunkserver did not know to be
/// committed. A checkpoint records such commits only after five idle seconds.
const IN_FLIGHT_BYTES: u64 = 8 * 1024 * 1024;

fn path(n: u64) -> Vec<u8> {
    format!("/away-{n}").into_bytes()
}

/// Bytes that the chunkserver has copied as a joining replica, according to its log after `since`.
fn copied_bytes(cluster: &Cluster, since: usize) -> anyhow::Result<u64> {
    let log = std::fs::read_to_string(cluster.dir().join(VICTIM).join("log.txt"))?;
    let lines = log[since..].lines().filter(|l| l.contains("copied data for new replicas"));
    let bytes = lines.filter_map(|l| l.split("bytes=").nth(1)?.split(' ').next()?.parse::<u64>().ok());
    Ok(bytes.sum())
}

/// Runs all repeats on one cluster of only three servers, so that none can replace the missing server.
pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let (mut cluster, _) = setup.start(setup.home, &Spec::small(3, 3)).await?;
    for round in 0..setup.repeats as u64 {
        run_round(&mut cluster, round, outcome).await.with_context(|| format!("round {round}"))?;
    }
    health::finish(&mut cluster).await
}

async fn run_round(cluster: &mut Cluster, round: u64, outcome: &mut Outcome) -> anyhow::Result<()> {
    let client = cluster.wait_until_healthy().await?;
    // Each round uses new names, because files of earlier rounds were overwritten.
    let first = round * (FILES + 1);
    let last = round * (FILES + 1) + FILES;
    let mut held = 0;
    for n in first..last {
        held += put_blocks(&client, &path(n), n, FILE_BLOCKS).await?;
    }
    kill_and_report(cluster, VICTIM).await?;
    let gone = Instant::now();
    let mut missed = put_blocks(&client, &path(last), last, FILE_BLOCKS).await?;
    let other = |i: u64| block(1_000_000 + i);
    for n in first..last {
        for i in (0..FILE_BLOCKS).step_by(OVERWRITE_STRIDE as usize) {
            let data = other(n * FILE_BLOCKS + i);
            client.write_at(&path(n), i * data.len() as u64, &data).await?;
            missed += data.len() as u64;
        }
    }
    tokio::time::sleep(DOWNTIME.saturating_sub(gone.elapsed())).await;
    let log = std::fs::metadata(cluster.dir().join(VICTIM).join("log.txt"))?.len() as usize;
    let back = Instant::now();
    cluster.start(VICTIM)?;
    wait_until_repaired(&cluster.wait_until_healthy().await?).await?;
    outcome.repair_times.push(back.elapsed());
    // The chunkserver logs the copied bytes only at its next heartbeat.
    let deadline = Instant::now() + Duration::from_secs(10);
    while copied_bytes(cluster, log)? < missed {
        if Instant::now() > deadline {
            bail!("it was given {} bytes, and missed {missed}", copied_bytes(cluster, log)?);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let bytes = copied_bytes(cluster, log)?;
    outcome.notes.push(format!(
        "held {} MiB, missed {} MiB in {} s, was given {} MiB ({bytes} bytes)",
        held >> 20,
        missed >> 20,
        DOWNTIME.as_secs(),
        bytes >> 20
    ));
    let chunks = held.div_ceil(common::limits::CHUNK_BYTES_MAX);
    if bytes > missed * (100 + SLACK_PERCENT) / 100 + chunks * IN_FLIGHT_BYTES {
        bail!("it was given {bytes} bytes, and had missed {missed} of {held}");
    }
    // Read everything with each of the other two chunkservers down in turn.
    for name in ["cs1", "cs3"] {
        kill_and_report(cluster, name).await?;
        for n in first..=last {
            let file = client.open(&path(n)).await?;
            for i in 0..FILE_BLOCKS {
                let over = n < last && i.is_multiple_of(OVERWRITE_STRIDE);
                let wanted = if over { other(n * FILE_BLOCKS + i) } else { block(n * FILE_BLOCKS + i) };
                if file.read_at(i * wanted.len() as u64, wanted.len() as u64).await? != wanted {
                    bail!("file {n} is corrupt in block {i}");
                }
            }
            outcome.count("files verified", 1);
        }
        cluster.start(name)?;
        wait_until_repaired(&cluster.wait_until_healthy().await?).await?;
    }
    for n in first..=last {
        client.unlink(&path(n), false).await?;
    }
    Ok(client.empty_trash().await?)
}
