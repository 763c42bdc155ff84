//! The parent process of a chunkserver. It starts the worker, waits for its end, and proves to the masters
//! that it is dead, so that nobody has to wait until the leases of its stores end. A refused connection would
//! not prove that: a firewall can refuse connections, too.

use crate::config::Config;
use crate::control::{self, master_state_file::MasterAddrs};
use crate::directory::{credential, read_meta, try_lock};
use crate::io::disk::path_of;
use chunkserver_core::io::FileRef;
use common::limits::SESSION_MS;
use common::wire::chunk_master::StoreRequest;
use common::{ClusterId, Code};
use common_net::Unanswered;
use rustix::process::{PidfdFlags, Signal};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Limits the free memory that the worker's allocator keeps. By default, glibc keeps twice the size of the
/// largest block that was ever freed, here 32 MiB, and requests more memory a page at a time.
const MALLOC_ENV: [(&str, &str); 3] = [
    ("MALLOC_MMAP_THRESHOLD_", "1048576"),
    ("MALLOC_TRIM_THRESHOLD_", "8388608"),
    ("MALLOC_TOP_PAD_", "1048576"),
];
/// Time limit for the reports. After this time the leases have ended by themselves.
const REPORT_TIMEOUT: Duration = Duration::from_millis(2 * SESSION_MS);

/// Makes the kernel end this process when its parent ends. The worker must call this first.
pub fn die_with_parent(parent: u32) {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).expect("every Linux can do this");
    // The parent may have died before the call.
    if std::os::unix::process::parent_id() != parent {
        std::process::exit(1);
    }
}

/// Lets a broken pipe end this process quietly, as it does with other command-line programs.
pub fn end_on_broken_pipe() {
    #[expect(unsafe_code, reason = "there is no safe way to restore the default action")]
    // SAFETY: SIG_DFL is a valid disposition for SIGPIPE, and no handler of ours is replaced.
    unsafe {
        libc::signal(libc::SIGPIPE, libc::SIG_DFL);
    }
}

/// Makes this process, and the programs that it starts, ignore SIGHUP.
pub fn ignore_hangups() {
    #[expect(unsafe_code, reason = "there is no safe way to ignore a signal")]
    // SAFETY: SIG_IGN is a valid disposition for SIGHUP, and runs no code of ours.
    unsafe {
        libc::signal(libc::SIGHUP, libc::SIG_IGN);
    }
}

/// Sends the standard error of this process to a file.
pub fn set_standard_error(file: &std::fs::File) -> io::Result<()> {
    #[expect(unsafe_code, reason = "standard error has no owner in this process")]
    // SAFETY: `file` is open, and the call replaces standard error in one step, so its number is never free.
    let done = unsafe { libc::dup2(file.as_raw_fd(), libc::STDERR_FILENO) };
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Sets close-on-exec on inherited descriptors, such as a script's lock, so that child programs do not
/// inherit them.
pub fn set_cloexec_on_all() -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let number = entry?.file_name().to_str().and_then(|name| name.parse().ok());
        if let Some(number) = number.filter(|number| *number > libc::STDERR_FILENO) {
            #[expect(unsafe_code, reason = "files that were inherited have no owner in this process")]
            // SAFETY: this sets a flag of a descriptor, and touches no memory. If nothing is open there, it
            // fails.
            unsafe {
                libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC);
            }
        }
    }
    Ok(())
}

/// Runs `worker` and reports its end. Must be called on the main thread, since the kernel ends the worker
/// together with the thread that started it.
pub fn run(config: &Config, mut worker: Command) -> anyhow::Result<ExitStatus> {
    for (name, bytes) in MALLOC_ENV.into_iter().filter(|(name, _)| std::env::var_os(name).is_none()) {
        worker.env(name, bytes);
    }
    let mut child = worker.spawn()?;
    let handle = pidfd_of(&child)?;
    // Forwards signals to the worker, which then stops in an orderly way.
    std::thread::Builder::new().name("signals".into()).spawn(move || forward_signals(&handle))?;
    let status = child.wait()?;
    report_exit(config)?;
    Ok(status)
}

/// A pidfd for a child that has not been reaped yet. It never refers to another process, even if the pid is
/// reused.
fn pidfd_of(child: &Child) -> io::Result<OwnedFd> {
    let pid = rustix::process::Pid::from_child(child);
    Ok(rustix::process::pidfd_open(pid, PidfdFlags::empty())?)
}

fn forward_signals(worker: &OwnedFd) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let Ok(runtime) = runtime else { return };
    runtime.block_on(async {
        use tokio::signal::unix::{SignalKind, signal};
        let (Ok(mut term), Ok(mut int)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
        else {
            return;
        };
        loop {
            tokio::select! {
                _ = term.recv() => {}
                _ = int.recv() => {}
            }
            // The worker may have ended.
            let _ = rustix::process::pidfd_send_signal(worker, Signal::TERM);
        }
    });
}

/// Reports to the masters that the last process on each directory is dead. This is certain once its locks are
/// free. The directories are checked in parallel, since one may be on a disk that hangs.
pub fn report_exit(config: &Config) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut reports = JoinSet::new();
        for dir in &config.data {
            reports.spawn(report(config.masters.clone(), dir.clone()));
        }
        // After this time, the leases that were not reported have ended.
        let all = async { while reports.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(REPORT_TIMEOUT, all).await;
    });
    runtime.shutdown_background();
    Ok(())
}

async fn report(configured: Vec<String>, dir: PathBuf) -> anyhow::Result<()> {
    let began = Instant::now();
    let dead = move || {
        let meta = read_meta(&dir)?;
        anyhow::ensure!(meta.store != 0 && wait_for_lock(&dir), "there is nothing to report");
        // All configured masters may have been replaced.
        let masters = BTreeSet::from_iter([MasterAddrs::saved(&dir, &configured), configured].concat());
        anyhow::Ok((meta, std::fs::metadata(&dir)?, credential::read(&dir)?, Vec::from_iter(masters)))
    };
    let (meta, stat, copy, masters) = common_net::task::spawn_blocking(dead).await??;
    let cluster = ClusterId(u64::from_str_radix(&meta.cluster, 16).unwrap_or(0));
    let masters = credential::masters(cluster, copy.map(|copy| copy.latest.credential).into(), masters);
    let uuid = u128::from_str_radix(&meta.uuid, 16)?;
    let incarnation = meta.incarnation;
    let boot_id = control::boot_id();
    let dev_ino = (stat.dev(), stat.ino());
    let ask = async |request| {
        control::ask(&masters, &request, REPORT_TIMEOUT.saturating_sub(began.elapsed())).await
    };
    match ask(StoreRequest::ExitedFrom { uuid, incarnation, boot_id, dev_ino }).await {
        // Fall back to the request that masters of earlier builds know.
        Err(Unanswered::Refused(refusal)) if refusal.code == Code::BadBody => {
            ask(StoreRequest::Exited { uuid, incarnation }).await?
        }
        answer => answer?,
    };
    Ok(())
}

/// Waits for the locks of a dead process, which are free once its last write has ended.
fn wait_for_lock(dir: &Path) -> bool {
    let Ok(log) = std::fs::File::open(path_of(dir, FileRef::Log(0))) else { return false };
    let began = Instant::now();
    while began.elapsed() < REPORT_TIMEOUT {
        if try_lock(&log) {
            return true;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;

    #[tokio::test]
    async fn an_exit_is_reported_to_masters_that_are_not_in_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let master = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let saved = format!("session = 1\nnext_chunk = 1\nmasters = ['{}']", master.local_addr().unwrap());
        let meta = "format = 2\ncluster = '1'\nuuid = '1'\nstore = 1\nincarnation = 1\n\
                    segment_bytes = 1\nlog_segment_bytes = 1";
        let log = path_of(dir.path(), FileRef::Log(0));
        std::fs::create_dir_all(log.parent().unwrap()).unwrap();
        std::fs::write(log, "").unwrap();
        std::fs::write(dir.path().join("meta.toml"), meta).unwrap();
        std::fs::write(dir.path().join("masters.toml"), saved).unwrap();
        tokio::select! {
            biased;
            connected = master.accept() => drop(connected.unwrap()),
            ended = report(vec![], dir.path().into()) => panic!("the master was not called: {ended:?}"),
        }
    }

    #[test]
    fn inherited_files_are_not_passed_on() {
        use rustix::io::{FdFlags, fcntl_getfd, fcntl_setfd};
        let lock = tempfile::tempfile().unwrap();
        fcntl_setfd(&lock, FdFlags::empty()).unwrap();
        set_cloexec_on_all().unwrap();
        assert_eq!(fcntl_getfd(&lock).unwrap(), FdFlags::CLOEXEC);
    }

    #[test]
    fn a_signal_reaches_only_the_worker_even_after_its_end() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let handle = pidfd_of(&child).unwrap();
        rustix::process::pidfd_send_signal(&handle, Signal::TERM).unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGTERM));
        // From now on, another process may get this pid.
        let again = rustix::process::pidfd_send_signal(&handle, Signal::TERM);
        assert_eq!(again, Err(rustix::io::Errno::SRCH));
    }
}
