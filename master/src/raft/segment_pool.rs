//! Prepared segments for the log, which are files of zeros. Old segments are reused. If there are none, one
//! is created when half of the current segment is used. That writes 16 MiB, so a thread of its own does it,
//! and the log does not wait, unless the current segment is full before the next one is ready.

use super::direct::{self, DirectWriter};
use super::disk_space::DiskSpace;
use super::segment::SEGMENT_BYTES;
use parking_lot::Mutex;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

/// Maximum number of old segments that are kept for reuse.
const SPARE_SEGMENTS_MAX: usize = 4;

pub(super) struct SegmentPool {
    dir: PathBuf,
    disk_space: Arc<DiskSpace>,
    ready: Mutex<Vec<PathBuf>>,
    /// Held while a segment is created.
    creation_lock: Mutex<()>,
    requests: mpsc::SyncSender<()>,
}

impl SegmentPool {
    pub fn open(dir: &Path, disk_space: Arc<DiskSpace>) -> io::Result<Arc<SegmentPool>> {
        let (wanted, wants) = mpsc::sync_channel(1);
        let pool = SegmentPool {
            dir: dir.into(),
            disk_space,
            ready: Mutex::default(),
            creation_lock: Mutex::default(),
            requests: wanted,
        };
        let pool = Arc::new(pool);
        let made_for = Arc::downgrade(&pool);
        std::thread::Builder::new().name("raft-stock".into()).spawn(move || {
            while wants.recv().is_ok() {
                let Some(pool) = made_for.upgrade() else { return };
                pool.prepare();
            }
        })?;
        Ok(pool)
    }

    pub fn len(&self) -> usize {
        self.ready.lock().len()
    }

    /// Requests a segment that will be needed soon.
    pub fn request_segment(&self) {
        // If one is requested already, that is enough.
        let _ = self.requests.try_send(());
    }

    /// Takes a prepared segment. If there is none, this waits for the disk.
    pub fn take(&self) -> io::Result<PathBuf> {
        loop {
            if let Some(path) = self.ready.lock().pop() {
                return Ok(path);
            }
            self.ensure_ready()?;
        }
    }

    /// Keeps a segment that the log no longer needs.
    pub fn recycle(&self, path: &Path, sequence: u64) -> io::Result<()> {
        let mut ready = self.ready.lock();
        if ready.len() >= SPARE_SEGMENTS_MAX {
            return std::fs::remove_file(path);
        }
        let spare = self.dir.join(format!("{sequence:012}.spare"));
        std::fs::rename(path, &spare)?;
        ready.push(spare);
        drop(ready);
        self.disk_space.set_low_for_log(false);
        Ok(())
    }

    /// Creates a segment if none is ready and there is space. Waits for the disk.
    pub fn prepare(&self) {
        if let Err(error) = self.ensure_ready() {
            tracing::debug!(%error, dir = %self.dir.display(), "cannot create a segment of the Raft log in advance");
        }
        self.disk_space.set_low_for_log(self.len() == 0);
    }

    fn ensure_ready(&self) -> io::Result<()> {
        let alone = self.creation_lock.lock();
        if self.len() > 0 {
            return Ok(());
        }
        // File names are unique, because a closed log in this process may still be creating a segment.
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let path = self.dir.join(format!("new-{}.spare", NUMBER.fetch_add(1, Ordering::Relaxed)));
        if let Err(error) = self.disk_space.ensure_free(SEGMENT_BYTES).and_then(|()| create_zeroed(&path)) {
            // Do not waste space on an incomplete segment.
            let _ = std::fs::remove_file(&path);
            return Err(error);
        }
        self.ready.lock().push(path);
        drop(alone);
        Ok(())
    }
}

fn create_zeroed(path: &Path) -> io::Result<()> {
    let zeros = vec![0; 64 * 1024];
    let mut out = DirectWriter::new(direct::open(path)?);
    for _ in 0..SEGMENT_BYTES / zeros.len() as u64 {
        out.write_all(&zeros)?;
    }
    out.finish().map(drop)
}
