//! Space on a master's disk. A master fails if its log cannot grow, so space is allocated early: the next
//! segment when the current one is half full, and the next Raft snapshot ("image") right after the last one
//! is written. If that allocation fails, a leader refuses changes that grow the state, which leaves the rest
//! of the log for all other entries.

use super::direct;
use super::segment::SEGMENT_BYTES;
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::FallocateFlags;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Minimum space that is reserved for an image, in bytes.
const IMAGE_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// The next image may be larger than the last one by this fraction (1/2).
const GROWTH_DIVISOR: u64 = 2;

/// Tracks disk space for the Raft log and snapshots.
#[derive(Debug, Default)]
pub struct DiskSpace {
    /// Directory of the Raft snapshots.
    dir: PathBuf,
    is_low_for_log: AtomicBool,
    /// Bytes that are left in the log.
    log_left: AtomicU64,
    is_low_for_image: AtomicBool,
    /// The space that is reserved for the next image, in bytes.
    next_image_bytes: AtomicU64,
    /// Since when there has been too little space for the log or the next image.
    low_since: Mutex<Option<Instant>>,
    /// Held while an image is written, or space for one is reserved.
    image_lock: Mutex<()>,
}

impl DiskSpace {
    /// Reserves space for a Raft snapshot in `dir`, which is created if necessary.
    pub fn open(dir: &Path) -> io::Result<Arc<DiskSpace>> {
        std::fs::create_dir_all(dir)?;
        let disk_space = DiskSpace { dir: dir.into(), log_left: u64::MAX.into(), ..DiskSpace::default() };
        disk_space
            .reserve_for_next_image(std::fs::metadata(disk_space.image_path()).map_or(0, |file| file.len()));
        Ok(Arc::new(disk_space))
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn image_path(&self) -> PathBuf {
        DiskSpace::image_path_in(&self.dir)
    }

    pub fn image_path_in(dir: &Path) -> PathBuf {
        dir.join("snapshot")
    }

    /// The path of the file into which the next image is written. Its space is already reserved.
    pub fn temporary_image_path(&self) -> PathBuf {
        self.dir.join("snapshot.tmp")
    }

    /// Checks that the disk has this many bytes left. Without this check, an attempt to reserve them could
    /// take the remaining space from writers that need less.
    ///
    /// # Errors
    /// The disk is full, or its free space is unknown.
    pub fn ensure_free(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) >= bytes {
            Ok(())
        } else {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    fn update_low_since(&self) {
        let is_short =
            self.is_low_for_log.load(Ordering::Relaxed) || self.is_low_for_image.load(Ordering::Relaxed);
        let mut since = self.low_since.lock();
        match (is_short, *since) {
            (true, None) => {
                tracing::warn!(dir = %self.dir.display(), "the disk of this master is full: free some space on it");
                *since = Some(Instant::now());
            }
            (false, Some(_)) => {
                tracing::info!(dir = %self.dir.display(), "the disk of this master has free space again");
                *since = None;
            }
            _ => {}
        }
    }

    /// Records whether the log has no next segment, although the current one is half full.
    pub fn set_low_for_log(&self, is_short: bool) {
        self.is_low_for_log.store(is_short, Ordering::Relaxed);
        self.update_low_since();
    }

    /// Whether the log has no next segment, although the current one is half full.
    pub fn lacks_segment(&self) -> bool {
        self.is_low_for_log.load(Ordering::Relaxed)
    }

    pub fn set_log_left(&self, bytes: u64) {
        self.log_left.store(bytes, Ordering::Relaxed);
    }

    pub fn log_left(&self) -> u64 {
        self.log_left.load(Ordering::Relaxed)
    }

    /// How long the disk has been short of space; `None` if it is not.
    pub fn low_for(&self) -> Option<Duration> {
        self.low_since.lock().map(|since| since.elapsed())
    }

    /// Whether space is low already, or the disk could not hold one more segment.
    pub fn is_low(&self) -> bool {
        self.low_for().is_some() || self.ensure_free(SEGMENT_BYTES).is_err()
    }

    /// The lock to hold while writing an image.
    pub fn image_lock(&self) -> MutexGuard<'_, ()> {
        self.image_lock.lock()
    }

    /// Records that there was no space for an image.
    pub fn set_low_for_image(&self) {
        self.is_low_for_image.store(true, Ordering::Relaxed);
        self.update_low_since();
    }

    /// Reserves space for the next image, if all pages and other parts of the last one have `last` bytes.
    pub fn reserve_for_next_image(&self, last: u64) {
        let bytes = IMAGE_BYTES_MIN.max(last + last / GROWTH_DIVISOR);
        self.next_image_bytes.store(bytes, Ordering::Relaxed);
        self.reserve();
    }

    /// Whether space for the next image is reserved, but the disk does not have as much again.
    pub fn has_only_reserve(&self) -> bool {
        !self.is_low_for_image.load(Ordering::Relaxed)
            && self.ensure_free(self.next_image_bytes.load(Ordering::Relaxed)).is_err()
    }

    fn reserve(&self) {
        let bytes = self.next_image_bytes.load(Ordering::Relaxed);
        let taken = direct::open(&self.temporary_image_path()).and_then(|file| {
            self.ensure_free(bytes.saturating_sub(file.metadata()?.len()))?;
            Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes)?)
        });
        // If the file system cannot reserve space, there is nothing else to try.
        self.is_low_for_image.store(taken.is_err_and(|error| is_full(&error)), Ordering::Relaxed);
        self.update_low_since();
    }

    /// Tries again to reserve space for an image, if there was none.
    pub fn retry_reservation(&self) {
        if self.is_low_for_image.load(Ordering::Relaxed)
            && let Some(_alone) = self.image_lock.try_lock()
        {
            self.reserve();
        }
    }
}

/// Whether an error says that the disk is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
