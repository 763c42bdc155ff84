//! The capacity of a store. It can change without the store's doing, since others may use the same disk.

use crate::directory::DataDir;
use crate::io::disk::room;
use chunkserver_core::Stats;
use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How often the free space of a disk is checked.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The share of its disk that a store can use.
#[derive(Clone)]
pub struct DiskShare {
    dir: PathBuf,
    segment_bytes: u64,
    stores_on_disk: u64,
    /// Free bytes at the last check. Callers use this value, so that a disk that hangs does not hold them up.
    free: Arc<AtomicU64>,
}

impl DiskShare {
    pub fn new(dir: &DataDir, stores_on_disk: u32) -> io::Result<DiskShare> {
        Ok(DiskShare {
            dir: dir.path.clone(),
            segment_bytes: dir.meta.segment_bytes,
            stores_on_disk: stores_on_disk.into(),
            free: Arc::new(AtomicU64::new(room(&dir.path)?)),
        })
    }

    /// Maximum number of bytes that the store can hold, if nobody else takes more of the disk.
    pub fn capacity(&self, stats: &Stats) -> u64 {
        let free = self.free.load(Ordering::Relaxed) / self.stores_on_disk;
        let segments = (free / self.segment_bytes).min(stats.segments_left.into());
        stats.used_bytes + stats.room_bytes + segments * self.segment_bytes
    }

    /// Checks the free space periodically.
    pub async fn watch(self) -> Infallible {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let dir = self.dir.clone();
            // Ignore errors here: if the disk has failed, its next operation reports that.
            if let Ok(Ok(free)) = tokio::task::spawn_blocking(move || room(&dir)).await {
                self.free.store(free, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_counts_its_share_of_the_free_space_in_whole_segments() {
        let free = Arc::new(AtomicU64::new(1000));
        let share =
            DiskShare { dir: PathBuf::new(), segment_bytes: 100, stores_on_disk: 3, free: free.clone() };
        let mut stats = Stats { used_bytes: 40, room_bytes: 50, segments_left: 9, ..Stats::default() };
        assert_eq!(share.capacity(&stats), 40 + 50 + 300);
        stats.segments_left = 2;
        assert_eq!(share.capacity(&stats), 40 + 50 + 200, "it may have only two more segments");
        free.store(299, Ordering::Relaxed);
        assert_eq!(share.capacity(&stats), 40 + 50, "others have taken the rest");
    }
}
