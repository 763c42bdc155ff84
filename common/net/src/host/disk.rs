//! File system settings for the directories of masters and chunkservers.

use rustix::fs::{IFlags, fstatfs, ioctl_getflags, ioctl_setflags};
use std::fs::File;
use std::io;
use std::path::Path;

/// The type of btrfs (`statfs`, `f_type`).
const BTRFS: u64 = 0x9123_683e;

/// Has new files in this directory overwritten in place.
///
/// Ext4 and XFS do so anyway. Btrfs would write each block to a new place instead. Then a write into
/// allocated space could find the disk full, and each small write would also change the trees of btrfs.
///
/// # Errors
/// The system's error. Files in this directory can be written all the same.
pub fn overwrite_in_place(dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    if fstatfs(&dir)?.f_type as u64 != BTRFS {
        return Ok(());
    }
    let flags = ioctl_getflags(&dir)?;
    Ok(ioctl_setflags(&dir, flags | IFlags::NOCOW)?)
}
