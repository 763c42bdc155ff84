//! Runs this command again, in the background.
//!
//! The child starts in the command's process group, because during an automount the kernel lets only that
//! group access the mount point. Once ready, the child leaves the group, the terminal and the working
//! directory.

use anyhow::{Context, bail};
use rustix::process::{Pid, setsid, test_kill_process_group};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Interval between checks whether the background process is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Creates a log for a background process. An earlier log is renamed, since it may explain why that process
/// exited. Appending would be unsafe: in the world-writable temporary directory, the name may be a link to
/// one of root's files.
pub fn new_log(path: &Path) -> anyhow::Result<File> {
    let mut old = path.as_os_str().to_owned();
    old.push(".old");
    match std::fs::rename(path, &old) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e),
        _ => File::options().append(true).create_new(true).open(path),
    }
    .with_context(|| format!("make {}", path.display()))
}

/// Opens a log to append to it, so that the output of earlier processes stays.
pub fn open_log(path: &Path) -> anyhow::Result<File> {
    File::options().create(true).append(true).open(path).with_context(|| format!("open {}", path.display()))
}

/// Deletes this process's log if it is empty and no other process has replaced it.
pub fn remove_empty_log() -> io::Result<()> {
    let own = Path::new("/proc/self/fd/2");
    let path = own.read_link()?;
    let log = own.metadata()?;
    let there = path.symlink_metadata()?;
    if log.is_file() && log.len() == 0 && (there.dev(), there.ino()) == (log.dev(), log.ino()) {
        std::fs::remove_file(path)?;
    }
    Ok(())
}

/// Detaches this process from the terminal and the directory in which its command was given.
pub fn detach_from_session() -> io::Result<()> {
    setsid()?;
    std::env::set_current_dir("/")
}

/// Tells systemd that a service of `Type=notify` is ready.
pub fn notify_systemd() -> io::Result<()> {
    std::env::var_os("NOTIFY_SOCKET").map_or(Ok(()), |name| send_ready(&name))
}

/// Sends the message of sd_notify(3) to a socket, whose name begins with `@` if it is abstract.
fn send_ready(name: &OsStr) -> io::Result<()> {
    let addr = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &addr).map(drop)
}

/// Runs this command again as a background process, with its output appended to the log. Waits until it is
/// ready and has called `detach_from_session`, and returns its output up to then.
///
/// # Errors
/// The process has ended before that (the error contains its output), or was not ready in time and has been
/// killed.
pub fn start(
    log: File,
    log_path: &Path,
    timeout: Duration,
    mut ready: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<String> {
    let before = log.metadata().map_or(0, |log| log.len());
    let output = || {
        let output = std::fs::read(log_path).unwrap_or_default();
        String::from_utf8_lossy(output.get(before as usize..).unwrap_or_default()).into_owned()
    };
    chunkserver::parent::set_cloexec_on_all().context("keep the files of this process")?;
    let role = |word: OsString| if word == "--detach" { "--in-background".into() } else { word };
    let mut child = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1).map(role))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("start the background process")?;
    let began = Instant::now();
    let pid = Pid::from_child(&child);
    // The child has detached once it leads a process group. `getpgid` cannot check that, since a group
    // created outside a container has no id inside it.
    while !ready()? || test_kill_process_group(pid).is_err() {
        if let Some(status) = child.try_wait()? {
            match output().trim().trim_start_matches("cairn: ") {
                "" => bail!("the background process has ended ({status}); see {}", log_path.display()),
                output => bail!("{output}"),
            }
        }
        if began.elapsed() > timeout {
            child.kill().and_then(|()| child.wait()).context("end the background process")?;
            bail!("it is not ready after {} s; see {}", timeout.as_secs(), log_path.display());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(output())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_is_told_by_either_kind_of_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("@{}", path.display());
        let addr = SocketAddr::from_abstract_name(&name[1..]).unwrap();
        for (name, socket) in [
            (path.as_os_str(), UnixDatagram::bind(&path).unwrap()),
            (name.as_ref(), UnixDatagram::bind_addr(&addr).unwrap()),
        ] {
            send_ready(name).unwrap();
            let mut told = [0; 20];
            let len = socket.recv(&mut told).unwrap();
            assert_eq!(&told[..len], b"READY=1");
        }
    }

    /// If another user has put a link where root's log will be, root must not write to the link's target.
    #[test]
    fn a_new_log_is_written_nowhere_else() {
        let dir = tempfile::tempdir().unwrap();
        let precious = dir.path().join("precious");
        let log = dir.path().join("log");
        std::fs::write(&precious, "kept").unwrap();
        std::os::unix::fs::symlink(&precious, &log).unwrap();
        new_log(&log).unwrap();
        assert_eq!(std::fs::read_to_string(&precious).unwrap(), "kept");
        assert!(log.symlink_metadata().unwrap().is_file());
    }
}
