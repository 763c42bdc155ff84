//! The disk of a chunkserver hangs, is slow, or returns an error for every request. The store must go out of
//! service by itself, its chunks must get other replicas, and it must return when the disk works again. In
//! another drill, the disk of the leading master hangs, and the disks of the other two masters must be
//! enough.

pub(super) mod busy;
pub(super) mod three_hosts;

use super::disk::LoopDisk;
use super::faults::{SLOW_DETECTION_TIME, wait_until_repaired};
use super::load::Load;
use super::{REPAIR_TIMEOUT, store_of};
use anyhow::{Context, ensure};
use client::Client;
use ops::cluster::Cluster;
use std::time::{Duration, Instant};

pub(super) const DISK_BYTES: u64 = 8 << 30;
pub(super) const MASTER_DISK_BYTES: u64 = 1 << 30;
/// The chunkserver whose disk fails.
pub(super) const VICTIM: &str = "cs1";

/// How long the disk hangs: writes neither finish nor fail.
const HANG_DURATION: Duration = Duration::from_secs(6);

/// Interval between checks of whether the masters still suspect the store.
const SUSPICION_POLL_INTERVAL: Duration = Duration::from_secs(1);

const SLOW_WRITES_PER_S: u32 = 20;

/// Waits until the masters use the store again. After an earlier round they avoid it for some time.
async fn wait_until_unsuspected(cluster: &Cluster, client: &Client) -> anyhow::Result<()> {
    let store = store_of(cluster, VICTIM)?;
    let began = Instant::now();
    while client.admin().stores().await?.iter().any(|s| s.store == store && s.doubted) {
        ensure!(began.elapsed() <= REPAIR_TIMEOUT, "{store} is still doubted");
        tokio::time::sleep(SUSPICION_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Hangs the disk, and says when its store went out of service.
pub(super) async fn hang_disk(cluster: &Cluster, disk: &LoopDisk, client: &Client) -> anyhow::Result<String> {
    wait_until_unsuspected(cluster, client).await?;
    let store = store_of(cluster, VICTIM)?;
    let _frozen = disk.freeze()?;
    let began = Instant::now();
    let mut left_after = None;
    while began.elapsed() < HANG_DURATION {
        if left_after.is_none() && !client.admin().stores().await?.iter().any(|s| s.store == store && s.up) {
            left_after = Some(began.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // A store that gets no write does not notice that its disk hangs.
    Ok(match left_after {
        Some(time) => format!("out of service after {} ms", time.as_millis()),
        None => format!("{store} stayed in service"),
    })
}

/// Freezes the leader's disk. Another master must take over long before the election timeout, and lead while
/// the disk hangs.
pub(super) async fn hang_leader(disk: &LoopDisk, client: &Client) -> anyhow::Result<String> {
    let before = client.admin().status().await?.leader;
    let _frozen = disk.freeze()?;
    let began = Instant::now();
    let mut changed = None;
    while began.elapsed() < HANG_DURATION {
        if changed.is_none() && client.admin().status().await?.leader != before {
            changed = Some(began.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let after = changed.context("the master whose disk hangs leads on")?;
    Ok(format!("another leads after {} ms", after.as_millis()))
}

/// Throttles the disk, and measures client waits once the masters have had time to detect the slowness.
pub(super) async fn slow_disk(
    cluster: &Cluster,
    disk: &LoopDisk,
    client: &Client,
    load: &Load,
) -> anyhow::Result<()> {
    wait_until_unsuspected(cluster, client).await?;
    let pid = cluster.worker_pid(VICTIM).context("the worker does not run")?;
    let _throttled = disk.throttle(pid, SLOW_WRITES_PER_S)?;
    tokio::time::sleep(SLOW_DETECTION_TIME).await;
    load.mark_fault();
    // The masters must suspect the store, since a minute of suspicion raises a warning for administrators.
    let store = store_of(cluster, VICTIM)?;
    let began = Instant::now();
    let mut is_suspected = false;
    while began.elapsed() < HANG_DURATION {
        is_suspected |= client.admin().stores().await?.iter().any(|s| s.store == store && s.doubted);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    ensure!(is_suspected, "the masters do not suspect {store}, whose disk is slow");
    Ok(())
}

pub(super) async fn unplug_disk(
    cluster: &mut Cluster,
    disk: &LoopDisk,
    client: &Client,
) -> anyhow::Result<String> {
    let store = store_of(cluster, VICTIM)?;
    let began = Instant::now();
    disk.unplug()?;
    while client.admin().stores().await?.iter().any(|s| s.store == store && s.up) {
        ensure!(began.elapsed() <= REPAIR_TIMEOUT, "{store} is still in service");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let out = began.elapsed();
    while cluster.take_exited().is_none_or(|name| name != VICTIM) {
        ensure!(began.elapsed() <= REPAIR_TIMEOUT, "{VICTIM} does not end without its disk");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    wait_until_repaired(client).await?;
    disk.remount()?;
    cluster.start(VICTIM)?;
    Ok(format!("out of service after {} ms", out.as_millis()))
}
