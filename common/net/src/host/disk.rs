//! File system settings for the directories of masters and chunkservers.

use rustix::fs::{IFlags, OFlags, fstatfs, ioctl_getflags, ioctl_setflags};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The type of btrfs (`statfs`, `f_type`).
const BTRFS_MAGIC: u64 = 0x9123_683e;

/// Disables copy-on-write for new files in this directory.
///
/// Ext4 and XFS overwrite in place anyway. Btrfs would write each block to a new place instead. Then a write
/// into allocated space could find the disk full, and each small write would also change the trees of btrfs.
///
/// # Errors
/// The system's error. Files in this directory can be written all the same.
pub fn overwrite_in_place(dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    if fstatfs(&dir)?.f_type as u64 != BTRFS_MAGIC {
        return Ok(());
    }
    let flags = ioctl_getflags(&dir)?;
    Ok(ioctl_setflags(&dir, flags | IFlags::NOCOW)?)
}

/// Opens a file for writes that bypass the page cache. `flags` are further flags of open(2).
///
/// # Errors
/// The system's error. If the file system cannot write in this way, as tmpfs before Linux 6.6, the error says
/// so.
pub fn open_direct(options: &mut OpenOptions, flags: i32, path: &Path) -> io::Result<File> {
    let opened = options.write(true).custom_flags(flags | OFlags::DIRECT.bits().cast_signed()).open(path);
    opened.map_err(|error| match error.kind() {
        kind @ io::ErrorKind::InvalidInput => {
            let cause = format!("the file system of {} does not support O_DIRECT", path.display());
            io::Error::new(kind, format!("{cause}: use a directory on ext4 or XFS"))
        }
        _ => error,
    })
}
