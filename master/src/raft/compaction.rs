//! Decides when a Raft snapshot is written, and how much of the log before it stays.
//!
//! Both have costs in proportion to their length. A snapshot of millions of files takes hundreds of
//! megabytes, and a follower that lacks entries which no master has any more gets all of it. So a snapshot is
//! written when the log since the last one is as long as that snapshot, and the same length of log stays
//! before it. Then a master that was down for a while can get just the entries that it lacks, and for each
//! new segment an old one becomes free.

use super::Raft;
use super::disk_space::DiskSpace;
use super::log::LogStore;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use std::sync::Arc;
use std::time::Duration;

/// Minimum length of the log between two snapshots, in bytes.
const LOG_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// Masters stagger their snapshots: their thresholds differ in steps of this fraction (1/8).
const STAGGER_DIVISOR: u64 = 8;
/// Number of distinct snapshot thresholds. A master uses its id modulo this.
const STAGGER_STEPS: u64 = 4;
const TICK: Duration = Duration::from_millis(500);

/// Writes snapshots of a master's state and purges its log, as long as Raft runs.
pub async fn run(raft: Raft, log: LogStore, disk_space: Arc<DiskSpace>) {
    while compact_if_due(&raft, &log, &disk_space).await.is_ok() {
        tokio::time::sleep(TICK).await;
    }
}

async fn compact_if_due(
    raft: &Raft,
    log: &LogStore,
    disk_space: &DiskSpace,
) -> Result<(), Fatal<super::TypeConfig>> {
    let (id, image, purged) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<super::LogId>| id.map_or(0, |id| id.index);
        (metrics.id, index(&metrics.snapshot), index(&metrics.purged))
    };
    let most = LOG_BYTES_MIN.max(disk_space.last_image_bytes());
    let (is_due, stays) = match disk_space.low_for() {
        // On a full disk, purge as early as possible, so that old segments can be reused.
        Some(_) => (log.purge_point(1).is_some_and(|last| last > image), 1),
        None => (log.bytes_after(image) >= most + most / STAGGER_DIVISOR * (id % STAGGER_STEPS), most),
    };
    if is_due {
        raft.trigger().snapshot().await?;
    }
    let upto = log.purge_point(stays).map_or(0, |last| last.min(image));
    if upto > purged {
        raft.trigger().purge_log(upto).await?;
    }
    Ok(())
}
