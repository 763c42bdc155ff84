//! A worker, as its keeper sees it.

use super::environment::EnvChanges;
use crate::journal::WorkerIdentity;
use crate::kernel::procfs::{ProcessStat, field, has_state};
use crate::link::{self, Link, Message};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A killed worker that cannot finish exiting counts as exited once none of its threads has run for this
/// long.
const EXIT_STUCK_AFTER: Duration = Duration::from_millis(100);

pub struct WorkerExit {
    /// `None` if the worker is stuck: a thread waits for a page whose read only the next worker can answer.
    pub status: Option<ExitStatus>,
    /// The error that the worker reported, or else a description of its exit status.
    pub reason: String,
    /// Whether the worker reported an error before it began to serve.
    failed_before_serving: bool,
    has_handed_over: bool,
}

impl WorkerExit {
    /// Whether the worker has ended in order, with everything saved.
    pub fn is_planned(&self) -> bool {
        self.status.map_or(self.has_handed_over, |status| status.success())
    }

    pub fn failed_before_serving(&self) -> bool {
        self.failed_before_serving
    }

    /// Whether the worker has failed on its own, possibly because of a request. `SIGKILL` does not count.
    pub fn is_crash(&self) -> bool {
        let is_failure = |status: ExitStatus| !status.success() && status.signal() != Some(libc::SIGKILL);
        !self.failed_before_serving && self.status.is_some_and(is_failure)
    }
}

pub struct WorkerProcess {
    child: Child,
    link: Arc<Link>,
    /// The worker's directory in `/proc`, which may belong to another PID namespace.
    proc_dir: Option<String>,
    error: Option<String>,
    has_served: bool,
    /// Whether the worker has closed the link, and all its messages were received.
    is_link_closed: bool,
    /// Whether the worker was asked to hand the mount over, and has not refused.
    is_handing_over: bool,
    has_handed_over: bool,
    dead_since: Option<Instant>,
}

impl WorkerProcess {
    /// Starts a worker. `on_message` gets its process id with each message, and finally with `None`. The
    /// kernel kills the worker when the calling thread exits.
    pub fn start(
        binary: &Path,
        arguments: &[OsString],
        environment: &EnvChanges,
        on_message: impl Fn(u32, Option<Message>) + Send + 'static,
    ) -> io::Result<WorkerProcess> {
        let (link, input) = Link::pair()?;
        let mut command = Command::new(binary);
        for (name, value) in environment {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let child = command.arg0(&arguments[0]).args(&arguments[1..]).stdin(input).spawn()?;

        let link = Arc::new(link);
        let pid = child.id();
        let mut worker = WorkerProcess {
            proc_dir: directory_in_proc(&child),
            child,
            link: link.clone(),
            error: None,
            has_served: false,
            is_link_closed: false,
            is_handing_over: false,
            has_handed_over: false,
            dead_since: None,
        };

        let listen = move || {
            std::iter::from_fn(|| link.receive()).for_each(|message| on_message(pid, Some(message)));
            on_message(pid, None);
        };
        std::thread::Builder::new().name("worker".into()).spawn(listen).inspect_err(|_| worker.kill())?;
        Ok(worker)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a message. Errors are ignored, since `poll_exit` detects a dead worker.
    pub fn send(&self, code: u8, files: &[BorrowedFd]) {
        let _ = self.link.send(code, "", files);
    }

    pub fn kill(&mut self) {
        let _ = self.child.kill();
    }

    /// Kills the worker, and reaps it on another thread: it may be unable to exit until the next worker
    /// serves.
    pub fn kill_and_reap(mut self) {
        self.kill();
        let _ = std::thread::Builder::new().name("reaper".into()).spawn(move || self.child.wait());
    }

    pub fn request_hand_over(&mut self) {
        if !std::mem::replace(&mut self.is_handing_over, true) {
            self.send(link::HAND_OVER, &[]);
        }
    }

    pub fn on_handed_over(&mut self) {
        self.has_handed_over = true;
    }

    pub fn on_hand_over_refused(&mut self) {
        self.is_handing_over = false;
    }

    pub fn identity(&self) -> Option<WorkerIdentity> {
        let proc = self.proc_dir.as_ref()?;
        Some(WorkerIdentity {
            pid: proc.strip_prefix("/proc/")?.parse().ok()?,
            start_ticks: start_time(proc)?,
        })
    }

    /// Opens the worker's executable, which then stays usable when an upgrade replaces the file.
    pub fn binary(&self) -> Option<File> {
        File::open(format!("{}/exe", self.proc_dir.as_ref()?)).ok()
    }

    /// Whether a signal such as `SIGSTOP` has stopped the worker.
    pub fn is_stopped(&self) -> bool {
        let status =
            self.proc_dir.as_ref().and_then(|proc| fs::read_to_string(format!("{proc}/status")).ok());
        status.is_some_and(|status| has_state(&status, &['T']))
    }

    pub fn on_serving(&mut self) {
        self.has_served = true;
    }

    pub fn on_error(&mut self, error: String) {
        self.error = Some(error);
    }

    pub fn on_link_closed(&mut self) {
        self.is_link_closed = true;
    }

    /// Whether `poll_exit` will soon have a result.
    pub fn is_ending(&self) -> bool {
        self.is_link_closed || self.dead_since.is_some()
    }

    /// Returns how the worker has exited, once it can neither take a request nor change the journal.
    pub fn poll_exit(&mut self) -> Option<WorkerExit> {
        let status = self.child.try_wait().ok().flatten();
        let is_dead = status.is_some() || self.proc_dir.as_deref().is_some_and(is_stuck);
        self.dead_since = is_dead.then(|| self.dead_since.unwrap_or_else(Instant::now));
        let is_over =
            status.is_some() && self.is_link_closed || self.dead_since?.elapsed() >= EXIT_STUCK_AFTER;
        let how = || {
            status.map_or("the process was killed".into(), |status| {
                format!("the process has ended with {status}")
            })
        };
        let failed_before_serving = self.error.is_some() && !self.has_served;
        is_over.then(|| WorkerExit {
            status,
            reason: self.error.clone().unwrap_or_else(how),
            failed_before_serving,
            has_handed_over: self.has_handed_over,
        })
    }
}

/// The last worker of another keeper. Both keepers must see the same `/proc`.
pub struct ForeignWorker {
    identity: WorkerIdentity,
    stuck_since: Option<Instant>,
}

impl ForeignWorker {
    pub fn new(identity: WorkerIdentity) -> ForeignWorker {
        ForeignWorker { identity, stuck_since: None }
    }

    /// Whether the worker can neither take a request nor change the journal.
    pub fn has_ended(&mut self) -> bool {
        let proc = format!("/proc/{}", self.identity.pid);
        self.stuck_since = is_stuck(&proc).then(|| self.stuck_since.unwrap_or_else(Instant::now));
        start_time(&proc) != Some(self.identity.start_ticks)
            || self.stuck_since.is_some_and(|since| since.elapsed() >= EXIT_STUCK_AFTER)
    }
}

fn start_time(proc: &str) -> Option<u64> {
    let stat = fs::read(format!("{proc}/stat")).ok()?;
    Some(ProcessStat::parse(&String::from_utf8_lossy(&stat))?.start_ticks)
}

fn directory_in_proc(child: &Child) -> Option<String> {
    use rustix::process::{Pid, PidfdFlags, pidfd_open};
    use std::os::fd::AsRawFd;
    let handle = pidfd_open(Pid::from_child(child), PidfdFlags::empty()).ok()?;
    let facts = fs::read_to_string(format!("/proc/self/fdinfo/{}", handle.as_raw_fd())).ok()?;
    Some(format!("/proc/{}", field(&facts, "Pid")?))
}

/// Whether a process has died, and its remaining threads all wait within the kernel. They never run the
/// program again.
fn is_stuck(proc: &str) -> bool {
    let status = |directory: &Path| fs::read_to_string(directory.join("status")).unwrap_or_default();
    let main = status(proc.as_ref());
    // After a panic, the threads wait for each other before any of them ends.
    if !has_state(&main, &['Z']) && field(&main, "CoreDumping") != Some("1") {
        return false;
    }
    let mut threads = fs::read_dir(format!("{proc}/task")).into_iter().flatten().flatten();
    !threads.any(|thread| has_state(&status(&thread.path()), &['R', 'S', 'T', 't']))
}
