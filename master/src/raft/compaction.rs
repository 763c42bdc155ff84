//! Decides when a Raft snapshot is written, and how much of the log before it stays.
//!
//! A start applies the log behind the snapshot, so that should be short. But each snapshot costs what it
//! writes, so the log between two grows with that. Some log stays before the snapshot, so that a master that
//! was down for a while can get just the entries that it lacks, and not the whole state.

use super::Raft;
use super::disk_space::DiskSpace;
use super::image::{ImageSize, Images};
use super::log::LogStore;
use super::state_machine::SharedState;
use master_core::disk_budget::Pressure;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use std::sync::Arc;
use std::time::Duration;

/// Minimum length of the log between two snapshots, in bytes.
const LOG_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// A snapshot may write this many bytes of pages for each byte of the log.
const PAGE_BYTES_PER_LOG_BYTE: u64 = 8;
/// The log that stays is longer by this fraction (1/4) of the pages, since a master that is sent all of them
/// needs the entries that arrive meanwhile.
const CATCH_UP_DIVISOR: u64 = 4;
/// Limit of that addition in bytes, since a start reads the whole log.
const CATCH_UP_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Masters stagger their snapshots: their thresholds differ in steps of this fraction (1/8).
const STAGGER_DIVISOR: u64 = 8;
/// Number of distinct snapshot thresholds. A master uses its id modulo this.
const STAGGER_STEPS: u64 = 4;
const TICK: Duration = Duration::from_millis(500);

/// Writes snapshots of a master's state and purges its log, as long as Raft runs.
pub async fn run(
    raft: Raft,
    log: LogStore,
    disk_space: Arc<DiskSpace>,
    images: Arc<Images>,
    state: SharedState,
) {
    loop {
        let size = images.current().map(|current| current.snapshot.size()).unwrap_or_default();
        let needs_rewrite = images.needs_rewrite(&state.read());
        if compact_if_due(&raft, &log, &disk_space, size, needs_rewrite).await.is_err() {
            return;
        }
        tokio::time::sleep(TICK).await;
    }
}

/// The bytes of the log between a snapshot of this size and the next one.
fn log_bytes_between(last: ImageSize) -> u64 {
    LOG_BYTES_MIN.max(last.unpaged + last.new_pages / PAGE_BYTES_PER_LOG_BYTE)
}

async fn compact_if_due(
    raft: &Raft,
    log: &LogStore,
    disk_space: &DiskSpace,
    size: ImageSize,
    needs_rewrite: bool,
) -> Result<(), Fatal<super::TypeConfig>> {
    let (id, applied, image, purged) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<super::LogId>| id.map_or(0, |id| id.index);
        (metrics.id, index(&metrics.last_applied), index(&metrics.snapshot), index(&metrics.purged))
    };

    let most = log_bytes_between(size);
    let catch_up = ((size.new_pages + size.earlier_pages) / CATCH_UP_DIVISOR).min(CATCH_UP_BYTES_MAX);
    let budget = disk_space.budget();
    let has_paused = disk_space.has_paused();
    let frees_segment = log.purge_point(1).is_some_and(|last| last > image);

    let (is_due, stays) = match disk_space.pressure() {
        // Only a snapshot tells how large the state is, and frees the space of what was deleted.
        Pressure::Full => (frees_segment || has_paused && applied > image && budget.may_shrink(), 1),
        // Purge as early as possible, so that old segments can be reused.
        Pressure::Tight => (frees_segment, 1),
        Pressure::None => {
            (log.bytes_after(image) >= most + most / STAGGER_DIVISOR * (id % STAGGER_STEPS), most + catch_up)
        }
    };
    let is_due = if budget.has_failed() { has_paused } else { is_due || needs_rewrite };
    if is_due {
        raft.trigger().snapshot().await?;
    }

    let upto = log.purge_point(stays).map_or(0, |last| last.min(image));
    if upto > purged {
        raft.trigger().purge_log(upto).await?;
    }
    Ok(())
}
