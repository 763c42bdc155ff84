//! Unmounts the mount of this process, and no other. The kernel unmounts by path, but by now that path can
//! lead to another file system: after `umount -l` and a new mount, or because one was mounted on top.

use crate::kernel::{self, MountEntry};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::mount::UnmountFlags;
use std::io;
use std::path::Path;
use std::process::Command;

/// Unmounts without a request to the file system.
pub(crate) struct Unmounter {
    /// The `mountinfo` entry at the time of mounting.
    own_entry: MountEntry,
}

impl Unmounter {
    /// Identifies the file system that was just mounted on `point`.
    pub(crate) fn new(point: &Path) -> io::Result<Unmounter> {
        let own = kernel::fuse_mount_at(point)?;
        Ok(Unmounter { own_entry: own.ok_or_else(kernel::not_mounted_error)? })
    }

    /// The device of the file system, as in `mountinfo`.
    pub(crate) fn device(&self) -> &str {
        &self.own_entry.device
    }

    /// Unmounts lazily. Programs can go on with the files that they have open.
    ///
    /// # Errors
    /// Another file system hides this one, or the kernel refuses.
    pub fn unmount(&self) -> io::Result<()> {
        let is_own =
            |entry: &MountEntry| entry.id == self.own_entry.id && entry.device == self.own_entry.device;
        let Some(MountEntry { point, .. }) = kernel::mount_entries()?.into_iter().find(is_own) else {
            return Ok(());
        };
        if device_at(&point)? != self.own_entry.device {
            return Err(io::Error::other("another file system is mounted over it; unmount that first"));
        }
        match rustix::mount::unmount(&point, UnmountFlags::DETACH) {
            Err(rustix::io::Errno::PERM) => unmount_as_user(&point),
            unmounted => Ok(unmounted?),
        }
    }
}

/// Unmounts through the setuid helper `fusermount3`, which is located as fuser does it.
fn unmount_as_user(point: &Path) -> io::Result<()> {
    let named = std::env::var_os("FUSERMOUNT_PATH");
    for program in named.into_iter().chain(["fusermount3", "fusermount", "/bin/fusermount3"].map(Into::into))
    {
        match Command::new(program).args(["-u", "-z", "--"]).arg(point).output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => {
                return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
            }
        }
    }
    Err(io::Error::other("fusermount3 is not installed"))
}

/// The device to which a path leads, as in `mountinfo`. This sends no request to a FUSE file system.
fn device_at(path: &Path) -> io::Result<String> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    let found = rustix::fs::statx(CWD, path, flags, StatxFlags::empty())?;
    Ok(format!("{}:{}", found.stx_dev_major, found.stx_dev_minor))
}
