//! Shuts a mounted file system down, or freezes it. `xfs_io` can do the same, but first looks at every mount
//! of the machine, and so waits for minutes while the drill's cluster is down.

use anyhow::Context;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

const FS_IOC_SHUTDOWN: libc::Ioctl = libc::_IOR::<u32>(b'X' as u32, 125);
const FIFREEZE: libc::Ioctl = libc::_IOWR::<libc::c_int>(b'X' as u32, 119);
const FITHAW: libc::Ioctl = libc::_IOWR::<libc::c_int>(b'X' as u32, 120);
/// Neither data nor the journal is flushed before the shutdown.
const NO_LOG_FLUSH: u32 = 2;

pub(super) fn shut_down(mount: &Path) -> anyhow::Result<()> {
    control(mount, FS_IOC_SHUTDOWN, NO_LOG_FLUSH).with_context(|| format!("shut down {}", mount.display()))
}

pub(super) fn set_frozen(mount: &Path, is_frozen: bool) -> anyhow::Result<()> {
    let (request, verb) = if is_frozen { (FIFREEZE, "freeze") } else { (FITHAW, "thaw") };
    control(mount, request, 0).with_context(|| format!("{verb} {}", mount.display()))
}

#[expect(unsafe_code, reason = "no library has these requests")]
fn control(mount: &Path, request: libc::Ioctl, mut argument: u32) -> std::io::Result<()> {
    let root = File::open(mount)?;
    // SAFETY: The descriptor is open, and none of the three requests uses more than the four bytes of `argument`.
    let result = unsafe { libc::ioctl(root.as_raw_fd(), request, &raw mut argument) };
    if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}
