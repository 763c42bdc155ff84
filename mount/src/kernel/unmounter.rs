//! Unmounts the mount of this process, and no other. The kernel unmounts by path, but by now that path can lead to
//! another file system: after `umount -l` and a new mount, or because one was mounted on top.

use crate::kernel::{self, MountEntry};
use fuser::SessionUnmounter;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use std::io;
use std::path::Path;
use std::process::Command;

/// Unmounts from outside of `mount`.
pub struct Unmounter {
    session: SessionUnmounter,
    /// As it was mounted.
    own: MountEntry,
}

impl Unmounter {
    /// For a file system that was just mounted on this directory.
    pub(crate) fn new(session: SessionUnmounter, point: &Path) -> io::Result<Unmounter> {
        let own = kernel::fuse_mount_at(point)?;
        Ok(Unmounter { session, own: own.ok_or_else(kernel::not_listed)? })
    }

    /// Frees the directory. Programs can go on with the files that they have open.
    ///
    /// # Errors
    /// Another file system hides this one, or the kernel refuses.
    pub fn unmount(&mut self) -> io::Result<()> {
        let is_own = |entry: &MountEntry| entry.id == self.own.id && entry.device == self.own.device;
        let Some(MountEntry { point, .. }) = kernel::mount_entries()?.into_iter().find(is_own) else {
            return Ok(());
        };
        if device_at(&point)? != self.own.device {
            return Err(io::Error::other("another file system is mounted over it; unmount that first"));
        }
        if point == self.own.point {
            return self.session.unmount();
        }
        // It was moved, or a directory above it was renamed. `fuser` knows only the old path.
        let status = Command::new("umount").arg("-l").arg(&point).status()?;
        match status.success() {
            true => Ok(()),
            false => Err(io::Error::other(format!("it is at {} now, and umount failed", point.display()))),
        }
    }
}

/// The device to which a path leads, as in `mountinfo`. This sends no request to a FUSE file system.
fn device_at(path: &Path) -> io::Result<String> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    let found = rustix::fs::statx(CWD, path, flags, StatxFlags::empty())?;
    Ok(format!("{}:{}", found.stx_dev_major, found.stx_dev_minor))
}
