//! `cairn mount`: mounts the cluster in a directory of this machine. This folder owns the options, the
//! processes and their signals; the crate `mount` keeps the mount and answers the kernel. It imports `args`
//! and `support`.

pub(crate) mod dev_fuse;
pub(crate) mod helper;
pub mod options;
mod restart;
mod worker;

use crate::args::Mount;
use crate::support::background;
use crate::support::find_cluster;
use crate::support::output::{eprint_line, print_line};
use anyhow::{Context, bail, ensure};
use client::Client;
use mount::{KeeperConfig, MountHandle};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::SignalKind;
use tokio::sync::oneshot;

/// How long `cairn mount` waits for the masters to reply.
const MASTERS_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before the user is told what the command is waiting for.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// Timeout for the background process to mount, including its own wait for the masters.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(40);

/// A log's name uses at most this many trailing bytes of the mount point, to stay within `NAME_MAX`.
const LOG_NAME_BYTES_MAX: usize = 200;

/// Counting of the entries hidden by a mount stops here, since a directory can have millions.
const HIDDEN_ENTRIES_MAX: usize = 1000;

/// Mounts the cluster, and serves until it is unmounted or the process is interrupted.
pub fn run(mut args: Mount, cluster: &Option<String>) -> anyhow::Result<()> {
    if let Some(keeper) = args.worker_of {
        return worker::run(args, cluster, keeper);
    }
    if let Some(parent) = args.die_with_parent {
        chunkserver::parent::die_with_parent(parent);
    }
    if restart::is_requested(&args) {
        return restart::run(args);
    }
    let (_, wait) = options::apply(&mut args)?;
    let point = prepare_mount_point(&args.point)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(wait_for_masters(&find_cluster::find(cluster)?))?;
    // This ends the connections to the masters.
    runtime.shutdown_background();
    // `--source` means that mount(8) is the caller, which prints nothing on success.
    let is_silent = args.in_background || args.source.is_some();
    if !is_silent && let Some(warning) = warning_of_hidden_entries(&point) {
        eprint_line(format_args!("{warning}"));
    }
    if args.detach {
        return detach(&args, &point);
    }
    run_keeper(point, wait, args.in_background)
}

/// Runs the keeper, which holds the FUSE connection and starts workers with this process's arguments.
fn run_keeper(point: PathBuf, wait: Duration, in_background: bool) -> anyhow::Result<()> {
    let mut arguments: Vec<_> = std::env::args_os().collect();
    let end_of_options = arguments.iter().position(|word| word == "--").unwrap_or(arguments.len());
    arguments.insert(end_of_options, format!("--worker-of={}", std::process::id()).into());
    let (mounted_tx, mounted_rx) = oneshot::channel();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let signals = runtime.block_on(async { ops::shutdown::service_signal().map(Box::pin) })?;
    let shown = point.clone();
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || runtime.block_on(handle_signals(signals, mounted_rx, shown)))?;
    let announce = |mounted| {
        // In the background, only errors are logged.
        if !in_background {
            let shown = point.display();
            let word = ops::shell::shell_quote(&point);
            print_line(format_args!("mounted on {shown}; `umount {word}` or Ctrl-C ends it"));
        }
        if in_background && let Err(error) = background::detach_from_session() {
            tracing::warn!(%error, "the mount still belongs to the session in which it was started");
        }
        if let Err(error) = background::notify_systemd() {
            tracing::warn!(%error, "cannot tell systemd that the cluster is mounted");
        }
        let _ = mounted_tx.send(mounted);
    };
    let program = std::env::current_exe()?;
    let kept = mount::keep_standalone(
        KeeperConfig { mount_point: point.clone(), program, arguments, worker_timeout: wait },
        announce,
    );
    kept.with_context(|| format!("mount on {}", point.display()))
}

/// Waits until the masters answer. After a second it tells the user that it waits, and why.
async fn wait_for_masters(config: &client::Config) -> anyhow::Result<()> {
    let ask = async |within| Client::connect(client::Config { deadline: within, ..config.clone() }).await;
    let masters = config.masters.join(", ");
    let Err(error) = ask(WAIT_NOTICE_DELAY).await else { return Ok(()) };
    let client::Error::Unknown { last, .. } = error else { return Err(error.into()) };
    let within = MASTERS_TIMEOUT - WAIT_NOTICE_DELAY;
    eprint_line(format_args!(
        "cairn: no master answers at {masters} ({last}); trying for {} s more",
        within.as_secs()
    ));
    match ask(within).await {
        Ok(_) => Ok(()),
        Err(client::Error::Unknown { last, .. }) => {
            bail!("no master answers at {masters} ({last}): does the cluster run, and is the port right?")
        }
        Err(error) => Err(error.into()),
    }
}

/// Handles shutdown signals. The first unmounts lazily, so open files stay usable. The second flushes written
/// data and stops the mount. The third exits at once.
async fn handle_signals(
    mut signals: impl Future<Output = SignalKind> + Unpin,
    mounted: oneshot::Receiver<MountHandle>,
    point: PathBuf,
) {
    (&mut signals).await;
    // Do not count further SIGHUPs: the shell and the kernel can both send one when the terminal closes.
    let mut again = async || while (&mut signals).await == SignalKind::hangup() {};
    let mounted = tokio::select! {
        biased;
        Ok(mounted) = mounted => Arc::new(mounted),
        () = again() => std::process::exit(1),
    };
    let unmounter = mounted.clone();
    let unmounted = tokio::task::spawn_blocking(move || unmounter.unmount()).await;
    let point = point.display();
    match unmounted.map_err(std::io::Error::other).flatten() {
        Ok(()) if tokio::time::timeout(WAIT_NOTICE_DELAY, again()).await.is_ok() => {}
        Ok(()) => {
            eprint_line(format_args!(
                "cairn: {point} is unmounted, but programs still have files open there; Ctrl-C again cuts them off"
            ));
            again().await;
        }
        Err(error) => {
            eprint_line(format_args!(
                "cairn: cannot unmount {point}: {error}; Ctrl-C again ends the mount anyway"
            ));
            again().await;
        }
    }
    eprint_line(format_args!("cairn: writing cached data; Ctrl-C again discards it"));
    mounted.stop();
    again().await;
    std::process::exit(1);
}

/// The canonical path of the mount point, as the kernel lists it. `None` if it does not exist.
fn canonical_point(point: &Path) -> anyhow::Result<Option<PathBuf>> {
    // Strip a trailing slash: resolving it would access the file system, which fails on a dead mount.
    let without_slash: PathBuf = point.components().collect();
    match without_slash.canonicalize() {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some).with_context(|| format!("look at {}", point.display())),
    }
}

/// Resolves and validates a new mount point. Unmounts a dead Cairn mount that still occupies it.
fn prepare_mount_point(point: &Path) -> anyhow::Result<PathBuf> {
    let point = canonical_point(point)?
        .with_context(|| format!("{} does not exist: create the directory first", point.display()))?;
    match std::fs::metadata(&point) {
        Ok(_) if mount::is_mounted(&point)? => bail!("{} is already mounted", point.display()),
        Ok(meta) if meta.is_dir() => Ok(point),
        Ok(_) => bail!("{} is not a directory", point.display()),
        // A dead FUSE mount returns ENOTCONN, or ECONNABORTED while its worker is still exiting.
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) => {
            if !mount::mounts()?.iter().any(|(mounted, _)| *mounted == point) {
                let point = point.display();
                bail!("{point} belongs to another mount, whose process has ended: unmount that first");
            }
            let status = Command::new("umount").arg("-l").arg(&point).status().context("run umount")?;
            ensure!(status.success(), "cannot unmount a dead mount at {} ({status})", point.display());
            Ok(point)
        }
        Err(e) => Err(e).with_context(|| format!("look at {}", point.display())),
    }
}

/// A warning if the mount point is not empty, since the mount hides its entries.
fn warning_of_hidden_entries(point: &Path) -> Option<String> {
    let entries = std::fs::read_dir(point).ok()?.flatten();
    let names: Vec<_> = entries.take(HIDDEN_ENTRIES_MAX + 1).map(|entry| entry.file_name()).collect();
    let first = names.iter().min()?;
    let shown = point.display();
    let what = match names.len() {
        1 => format!("{first:?}"),
        count if count > HIDDEN_ENTRIES_MAX => {
            format!("more than {HIDDEN_ENTRIES_MAX} entries, such as {first:?}")
        }
        count => format!("{count} entries, such as {first:?}"),
    };
    Some(format!("warning: {shown} contains {what}: hidden until the cluster is unmounted"))
}

/// Runs the same command in the background, and waits until the cluster is mounted.
fn detach(args: &Mount, point: &Path) -> anyhow::Result<()> {
    let (log, log_path) = match &args.log {
        Some(path) => (background::open_log(path)?, path.clone()),
        None => {
            let path = log_path(point, find_cluster::process_owner()?.uid);
            (background::new_log(&path)?, path)
        }
    };
    background::start(log, &log_path, MOUNT_TIMEOUT, || Ok(mount::is_mounted(point)?))?;
    let shown = point.display();
    let word = ops::shell::shell_quote(point);
    println!("mounted on {shown}; `umount {word}` unmounts it; errors are logged to {}", log_path.display());
    Ok(())
}

/// The default log path of a mount. Root logs to `/var/log`, which survives a reboot, unless the mount point
/// is itself temporary. Other logs go to the temporary directory.
fn log_path(point: &Path, user: u32) -> PathBuf {
    let temporary = std::env::temp_dir();
    let lasting = Path::new("/var/log");
    match user {
        0 if lasting.is_dir() && !point.starts_with(&temporary) => lasting.join(log_name(point)),
        0 => temporary.join(log_name(point)),
        // Include the uid, since users cannot replace each other's files in the temporary directory.
        user => temporary.join(log_name(point)).with_extension(format!("{user}.log")),
    }
}

/// The file name of a mount's log. Depends only on the mount point, so that logs do not accumulate.
fn log_name(point: &Path) -> String {
    // Escape `-`, so that `/a/b` and `/a-b` get different logs.
    let point = point.to_string_lossy().replace('%', "%25").replace('-', "%2D").replace('/', "-");
    let start = point.ceil_char_boundary(point.len().saturating_sub(LOG_NAME_BYTES_MAX));
    format!("cairn-mount{}.log", &point[start..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mount_point_has_a_log_of_its_own() {
        assert_eq!(log_name(Path::new("/mnt/a/b")), "cairn-mount-mnt-a-b.log");
        assert_ne!(log_name(Path::new("/mnt/a-b")), log_name(Path::new("/mnt/a/b")));
        assert_ne!(log_name(Path::new("/mnt/a%2Db")), log_name(Path::new("/mnt/a-b")));
    }

    #[test]
    fn the_log_of_one_user_is_not_in_the_way_of_another() {
        let temporary = std::env::temp_dir();
        let point = Path::new("/mnt/a");
        let paths = [0, 1000, 1001].map(|user| log_path(point, user));
        assert!(paths[0] != paths[1] && paths[1] != paths[2], "{paths:?}");
        assert!(!paths[0].starts_with(&temporary), "a restart of the machine would delete it");
        assert!(log_path(&temporary.join("a"), 0).starts_with(&temporary));
    }
}
