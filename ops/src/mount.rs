//! Starts and ends mounts, for drills, benchmarks and tests.

use crate::cannot_run::CannotRun;
use crate::cluster::{child_of, signal};
use anyhow::{Context, bail, ensure};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A mount whose keeper is a child of this process. Dropping it kills the keeper, and frees the mount point.
pub struct LocalMount {
    point: PathBuf,
    keeper: Child,
}

impl LocalMount {
    /// The command that mounts the cluster in a directory, and ends with the thread that starts it.
    pub fn command(program: &Path, cluster: &Path) -> Command {
        let mut command = Command::new(program);
        command.arg("--cluster").arg(cluster).args(["mount", "--die-with-parent"]);
        command.arg(std::process::id().to_string()).stdin(Stdio::null());
        command
    }

    /// Creates the directory `point`, and waits until `command` has mounted there.
    pub fn start(command: &mut Command, point: &Path, within: Duration) -> anyhow::Result<LocalMount> {
        Ok(LocalMount { keeper: start_keeper(command, point, within)?, point: point.into() })
    }

    pub fn point(&self) -> &Path {
        &self.point
    }

    /// The process that serves the kernel's requests.
    pub fn worker(&self) -> anyhow::Result<u32> {
        child_of(self.keeper.id()).context("the worker of the mount has ended")
    }

    /// Ends the mount in order, and removes its directory.
    pub fn unmount(mut self) -> anyhow::Result<()> {
        signal(self.keeper.id(), "TERM")?;
        let status = self.keeper.wait()?;
        ensure!(status.success(), "the mount ended: {status}");
        Ok(std::fs::remove_dir(&self.point)?)
    }
}

impl Drop for LocalMount {
    fn drop(&mut self) {
        kill(&mut self.keeper, &self.point);
    }
}

/// Like `LocalMount::start`, for a caller that ends the keeper itself.
pub fn start_keeper(command: &mut Command, point: &Path, within: Duration) -> anyhow::Result<Child> {
    std::fs::create_dir(point).with_context(|| format!("make {}", point.display()))?;
    let mut keeper = command.arg(point).stdout(Stdio::null()).spawn().context("start the mount")?;
    wait_until_mounted(&mut keeper, point, within).inspect_err(|_| kill(&mut keeper, point))?;
    Ok(keeper)
}

fn wait_until_mounted(keeper: &mut Child, point: &Path, within: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    while !is_mounted(point)? {
        if let Some(status) = keeper.try_wait()? {
            bail!(CannotRun(format!("start a mount, which needs root and /dev/fuse: {status}")));
        }
        ensure!(began.elapsed() <= within, "{} is not mounted after {within:?}", point.display());
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Whether a file system is mounted here. This does not touch it, so it also answers for one that hangs.
pub fn is_mounted(point: &Path) -> std::io::Result<bool> {
    let parent = point.parent().and_then(|parent| parent.canonicalize().ok());
    let whole = parent.zip(point.file_name()).map_or(point.into(), |(parent, name)| parent.join(name));
    // The kernel spells these characters in octal.
    let escape = |text: String, c: char| text.replace(c, &format!("\\{:03o}", c as u32));
    let listed = ['\\', ' ', '\t', '\n'].into_iter().fold(whole.display().to_string(), escape);
    let mounts = std::fs::read("/proc/self/mounts")?;
    Ok(String::from_utf8_lossy(&mounts).lines().any(|line| line.split(' ').nth(1) == Some(&listed)))
}

/// Kills a keeper, unless it has ended already, and frees its mount point.
pub fn kill(keeper: &mut Child, point: &Path) {
    let _ = keeper.kill();
    let _ = keeper.wait();
    if is_mounted(point).unwrap_or(false) {
        let _ = Command::new("umount").arg("-l").arg(point).status();
    }
}
