//! Aborts the FUSE connection when the keeper exits for any reason.
//!
//! Normally the kernel aborts it when the last descriptor closes. But a killed worker cannot exit while one
//! of its threads waits for a page that nobody will supply (`kernel::isolation`), and programs would hang. So
//! a separate process aborts the connection: a shell, which `killall cairn` spares.

use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
use std::fs::File;
use std::io::{self, PipeWriter};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Waits in the background for the end of standard input, and then writes to standard output.
const ABORT_SCRIPT: &str = "exec 3<&0; { read -r line <&3; echo 1; } &";

/// The connection is aborted when this is dropped, or its process ends.
pub struct AbortSentinel {
    _alive: PipeWriter,
}

impl AbortSentinel {
    /// Starts the sentinel for the mount with this device number, as in `mountinfo`.
    ///
    /// # Errors
    /// There is no shell, or the control files of FUSE cannot be reached.
    pub fn start(device: &str) -> io::Result<AbortSentinel> {
        let number = device.strip_prefix("0:").ok_or_else(|| io::Error::other("not a device of FUSE"))?;
        let (ended, alive) = io::pipe()?;
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", ABORT_SCRIPT, "fuse-sentinel"]).env_clear().current_dir("/").process_group(0);
        let status = shell.stdin(ended).stdout(open_abort_file(number)?).stderr(Stdio::null()).status()?;
        if status.success() {
            Ok(AbortSentinel { _alive: alive })
        } else {
            Err(io::Error::other(format!("/bin/sh has ended with {status}")))
        }
    }
}

/// Opens the connection's `abort` file. The descriptor stays bound to this connection, even if a later mount
/// reuses the number.
fn open_abort_file(number: &str) -> io::Result<File> {
    File::options().write(true).open(format!("/sys/fs/fuse/connections/{number}/abort")).or_else(|_| {
        // Without systemd, `fusectl` is seldom mounted. Root can open it without a mount point.
        let context = rustix::mount::fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
        rustix::mount::fsconfig_create(&context)?;
        let root = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(root, format!("{number}/abort"), flags, Mode::empty())?.into())
    })
}
