//! Runs system calls that can block on a mount in a child process. A thread that waits for a dead worker is
//! unkillable: it would keep this process and its locks alive, so no successor could take the mount over.

use rustix::fs::{Gid, Mode};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The child exits with this offset plus the errno, which keeps errnos apart from other exit codes.
const ERRNO_EXIT_BASE: i32 = 120;

#[derive(clap::Subcommand)]
pub enum Call {
    Probe { path: PathBuf },
    Space { path: PathBuf },
    Share { path: PathBuf, group: u32 },
    Detach { path: PathBuf },
    Abort { path: PathBuf },
}

impl Call {
    /// Makes the system call. Runs in the child process.
    pub fn execute(self) -> ExitCode {
        let made = match self {
            // A random name misses every cache, so the lookup tests that the masters accept the credential.
            Call::Probe { path } => {
                match rustix::fs::lstat(path.join(format!(".{:032x}", rand::random::<u128>()))) {
                    Err(Errno::NOENT) => Ok(()),
                    found => found.map(drop),
                }
            }
            Call::Space { path } => rustix::fs::statvfs(path).map(|space| {
                println!("{} {}", space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize)
            }),
            Call::Share { path, group } => rustix::fs::stat(&path).and_then(|root| match root.st_gid {
                // Set the mode first, since a changed group marks the operation as complete.
                0 => rustix::fs::chmod(&path, Mode::from_raw_mode(root.st_mode) | Mode::RWXG | Mode::SGID)
                    .and_then(|()| rustix::fs::chown(&path, None, Some(Gid::from_raw(group)))),
                _ => Ok(()),
            }),
            Call::Abort { path } => rustix::mount::unmount(
                path,
                UnmountFlags::FORCE | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW,
            ),
            Call::Detach { path } => {
                rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
            }
        };
        made.map_or_else(
            |errno| ExitCode::from((ERRNO_EXIT_BASE + errno.raw_os_error()) as u8),
            |()| ExitCode::SUCCESS,
        )
    }
}

async fn call_in_child(name: &str, path: &Path, more: Option<&OsStr>) -> io::Result<String> {
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command.args(["call", name]).arg(path).args(more).stdin(Stdio::null()).kill_on_drop(true);
    let Ok(output) = tokio::time::timeout(REPLY_TIMEOUT, command.output()).await else {
        let why = format!("it has not answered for {} s; do the masters run?", REPLY_TIMEOUT.as_secs());
        return Err(io::Error::new(io::ErrorKind::TimedOut, why));
    };
    let output = output?;
    match output.status.code() {
        Some(0) => Ok(String::from_utf8_lossy(&output.stdout).into()),
        Some(code @ ERRNO_EXIT_BASE..) => Err(io::Error::from_raw_os_error(code - ERRNO_EXIT_BASE)),
        _ => Err(io::Error::other(format!("the call `{name}` has ended with {}", output.status))),
    }
}

/// Whether an error means that a mount has lost its connection for good.
pub fn is_mount_dead(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotConnected | io::ErrorKind::ConnectionAborted)
}

/// Checks that a mount and its masters answer.
pub async fn probe(path: &Path) -> io::Result<()> {
    call_in_child("probe", path, None).await.map(drop)
}

/// Total and available bytes.
pub async fn space(path: &Path) -> io::Result<(u64, u64)> {
    let printed = call_in_child("space", path, None).await?;
    let numbers =
        printed.trim().split_once(' ').and_then(|(total, free)| total.parse().ok().zip(free.parse().ok()));
    numbers.ok_or_else(|| io::Error::other("the call `space` has printed no numbers"))
}

/// Gives the top directory to a pod's `fsGroup`, unless it has a group already. New files inherit the group.
pub async fn apply_fs_group(path: &Path, group: u32) -> io::Result<()> {
    call_in_child("share", path, Some(group.to_string().as_ref())).await.map(drop)
}

/// Lazily unmounts the topmost mount at this path. Programs can go on with the files that they have open.
pub async fn detach(path: &Path) -> io::Result<()> {
    call_in_child("detach", path, None).await.map(drop)
}

/// Like `detach`, but the kernel also aborts the connection, so that all calls on it fail.
pub async fn abort(path: &Path) -> io::Result<()> {
    call_in_child("abort", path, None).await.map(drop)
}
