//! Recognizes a server that forks its workers, such as PostgreSQL. A child that exits without closing a file
//! never sees its write error. The other processes would then read old data, and build on it.

use crate::kernel::CallingProcess;
use crate::kernel::procfs::{self, IS_FORKED, IS_KILLED, ProcessStat};
use std::time::Duration;

/// Timeout for reading `/proc`, which can itself block on this mount.
const PROC_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The parent process of a forking server, identified by its pid and start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForkingServer {
    pid: u32,
    start_ticks: u64,
}

/// The state of the process that closes a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosingProcess {
    /// The process is running, and receives the result of `close`.
    Running,
    /// The process has exited, and the kernel closes its files. Also used if the mount cannot see the
    /// process.
    Exited,
    /// The process has exited, and its parent, this server, takes the exit for a clean one.
    ExitedChildOf(ForkingServer),
}

fn stat_of(pid: u32) -> Option<ProcessStat> {
    ProcessStat::parse(&CallingProcess(pid).read_proc("stat")?)
}

async fn run_blocking<T: Send + 'static>(how: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::time::timeout(PROC_READ_TIMEOUT, client::task::spawn_blocking(how)).await.ok()?.ok()
}

impl ClosingProcess {
    /// Inspects the caller in `/proc`. Call this before replying, while the process still waits.
    pub async fn of(caller: CallingProcess) -> ClosingProcess {
        // Read `status` first: `stat` is not readable while `exec` closes files.
        let find = move || match caller.read_proc("status") {
            Some(status) if !procfs::is_exiting(&status) => ClosingProcess::Running,
            _ => ForkingServer::parent_of(caller.0)
                .map_or(ClosingProcess::Exited, ClosingProcess::ExitedChildOf),
        };
        run_blocking(find).await.unwrap_or(ClosingProcess::Exited)
    }
}

impl ForkingServer {
    /// The parent of a forked process that was not killed, if both run the same program.
    fn parent_of(pid: u32) -> Option<ForkingServer> {
        let is_forked =
            |stat: &ProcessStat| !stat.is_thread && stat.flags & (IS_FORKED | IS_KILLED) == IS_FORKED;
        let child = stat_of(pid).filter(is_forked)?;
        let parent = stat_of(child.parent_pid).filter(|parent| parent.name == child.name)?;
        Some(ForkingServer { pid: child.parent_pid, start_ticks: parent.start_ticks })
    }

    pub(super) fn from_words([pid, started]: [u64; 2]) -> Option<ForkingServer> {
        (pid != 0).then_some(ForkingServer { pid: pid as u32, start_ticks: started })
    }

    pub(super) fn to_words(self) -> [u64; 2] {
        [self.pid.into(), self.start_ticks]
    }

    pub(super) fn has_pid(self, pid: u32) -> bool {
        self.pid == pid
    }

    pub async fn is_running(self) -> bool {
        let runs = move || {
            stat_of(self.pid).is_some_and(|stat| stat.start_ticks == self.start_ticks && !stat.is_dead)
        };
        run_blocking(runs).await.unwrap_or(true)
    }
}
