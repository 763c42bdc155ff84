//! The spare segments of the log: files of zeros, and old segments. `DiskSpace` says when there is space for
//! them.

use super::direct::{self, DirectWriter};
use super::segment::SEGMENT_BYTES;
use parking_lot::Mutex;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Maximum number of old segments that are kept for reuse.
const SPARE_SEGMENTS_MAX: usize = 4;
/// Beginning of the names of spare segments that were never used. The others keep their number.
const UNUSED_PREFIX: &str = "new-";

#[derive(Default)]
pub(super) struct SegmentPool {
    /// The directory of the log, once that is open.
    dir: OnceLock<PathBuf>,
    ready: Mutex<Vec<PathBuf>>,
}

impl SegmentPool {
    /// Keeps those of `files` that are complete spare segments, and deletes the others. An old segment must
    /// lie before the segment `first`, so that its batches can never pass for new ones.
    pub fn adopt(&self, dir: &Path, files: Vec<PathBuf>, first: u64) -> io::Result<()> {
        self.dir.get_or_init(|| dir.into());
        let is_unneeded =
            |name: &str| name.starts_with(UNUSED_PREFIX) || name.parse().is_ok_and(|n: u64| n < first);
        let (spares, others): (Vec<_>, Vec<_>) = files.into_iter().partition(|path| {
            let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".spare"));
            name.is_some_and(is_unneeded) && path.metadata().is_ok_and(|file| file.len() == SEGMENT_BYTES)
        });
        // A master that was killed may not have made the length durable.
        spares.iter().try_for_each(|path| std::fs::File::open(path)?.sync_all())?;
        *self.ready.lock() = spares;
        others.into_iter().try_for_each(std::fs::remove_file)
    }

    pub fn len(&self) -> usize {
        self.ready.lock().len()
    }

    pub fn take(&self) -> Option<PathBuf> {
        self.ready.lock().pop()
    }

    /// Keeps a segment that the log no longer needs.
    pub fn recycle(&self, path: &Path) -> io::Result<()> {
        if self.len() >= SPARE_SEGMENTS_MAX {
            return std::fs::remove_file(path);
        }
        let spare = path.with_extension("spare");
        std::fs::rename(path, &spare)?;
        self.ready.lock().push(spare);
        Ok(())
    }

    /// Deletes all spare segments but one.
    pub fn keep_one(&self) {
        let mut ready = self.ready.lock();
        let kept = ready.len().min(1);
        let surplus = ready.split_off(kept);
        drop(ready);
        for path in surplus {
            if let Err(error) = std::fs::remove_file(&path) {
                // This costs only space, and only until the next start.
                tracing::warn!(%error, path = %path.display(), "cannot delete a spare log segment");
            }
        }
    }

    /// Adds a segment of zeros. Waits for the disk.
    pub fn create(&self) -> io::Result<()> {
        let dir = self.dir.get().expect("only an open log needs segments");
        // The name must differ from those of earlier processes.
        let path = dir.join(format!("{UNUSED_PREFIX}{:016x}.spare", rand::random::<u64>()));
        if let Err(error) = create_zeroed(&path) {
            // Do not waste space on an incomplete segment.
            let _ = std::fs::remove_file(&path);
            return Err(error);
        }
        self.ready.lock().push(path);
        Ok(())
    }
}

fn create_zeroed(path: &Path) -> io::Result<()> {
    let zeros = vec![0; 64 * 1024];
    let file = direct::open(path)?;
    // Take all the space at once, before another writer does. If that fails, the writes tell why.
    let _ = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, SEGMENT_BYTES);
    let mut out = DirectWriter::new(file);
    for _ in 0..SEGMENT_BYTES / zeros.len() as u64 {
        out.write_all(&zeros)?;
    }
    out.finish().map(drop)
}
