//! The capacity of a store. It can change at any time, since other programs may use the same disk.

use crate::directory::DataDir;
use crate::io::dir_threads::DirThreads;
use crate::io::disk::usable_space;
use chunkserver_core::Stats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How often the free space of a disk is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The device of the file system of each store that this server has opened, by the store's position in the
/// configuration.
#[derive(Clone, Default)]
pub struct StoreDevices(Arc<Mutex<BTreeMap<usize, u64>>>);

impl StoreDevices {
    pub fn set(&self, store: usize, device: u64) {
        self.0.lock().insert(store, device);
    }

    fn stores_on(&self, device: u64) -> u64 {
        self.0.lock().values().filter(|other| **other == device).count() as u64
    }
}

/// The share of its disk that a store can use.
#[derive(Clone)]
pub struct DiskShare {
    segment_bytes: u64,
    /// The configured number of stores on the disk. If this server has opened more stores there, the higher
    /// number counts.
    stores_on_disk: u64,
    device: u64,
    devices: StoreDevices,
    /// Free bytes at the last check. Callers use this value, so that a disk that hangs does not hold them up.
    free_bytes: Arc<AtomicU64>,
}

impl DiskShare {
    pub fn new(dir: &DataDir, stores_on_disk: u32, devices: StoreDevices) -> io::Result<DiskShare> {
        Ok(DiskShare {
            segment_bytes: dir.meta.segment_bytes,
            stores_on_disk: stores_on_disk.into(),
            device: dir.dev_ino.0,
            devices,
            free_bytes: Arc::new(AtomicU64::new(usable_space(&dir.path)?)),
        })
    }

    /// Number of further segments that fit into the store's share of the free space.
    pub fn free_segments(&self) -> u32 {
        let stores = self.stores_on_disk.max(self.devices.stores_on(self.device));
        let free = self.free_bytes.load(Ordering::Relaxed) / stores;
        u32::try_from(free / self.segment_bytes).unwrap_or(u32::MAX)
    }

    /// Maximum number of bytes that the store can hold, if nobody else takes more of the disk.
    pub fn capacity(&self, stats: &Stats) -> u64 {
        let segments = u64::from(self.free_segments().min(stats.segments_left));
        stats.used_bytes + stats.usable_bytes + segments * self.segment_bytes
    }

    /// Checks the free space periodically.
    pub async fn watch(self, dir: &DirThreads) -> ! {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // Ignore errors here: if the disk has failed, its next operation reports that.
            if let Ok(free) = dir.look(usable_space).await {
                self.free_bytes.store(free, Ordering::Relaxed);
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
        let devices = StoreDevices::default();
        let share = DiskShare {
            segment_bytes: 100,
            stores_on_disk: 3,
            device: 7,
            devices: devices.clone(),
            free_bytes: free.clone(),
        };
        let mut stats = Stats { used_bytes: 40, usable_bytes: 50, segments_left: 9, ..Stats::default() };
        assert_eq!(share.capacity(&stats), 40 + 50 + 300);
        stats.segments_left = 2;
        assert_eq!(share.capacity(&stats), 40 + 50 + 200, "it may have only two more segments");
        [7, 7, 8, 7, 7, 7, 7].into_iter().enumerate().for_each(|(store, device)| devices.set(store, device));
        assert_eq!(share.capacity(&stats), 40 + 50 + 100, "the server has six stores on this disk");
        free.store(299, Ordering::Relaxed);
        assert_eq!(share.capacity(&stats), 40 + 50, "others have taken the rest");
    }
}
