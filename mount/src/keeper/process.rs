//! A worker, as its keeper sees it.

use crate::link::{Link, Message};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A worker that has died but not ended counts as ended when none of its threads has run for this long.
const STUCK_AFTER: Duration = Duration::from_millis(100);

/// How a worker has ended.
pub struct End {
    /// `None` if it is stuck: a thread waits for a page whose read only the next worker can answer.
    pub status: Option<ExitStatus>,
    /// What it has said, or else how it has ended.
    pub why: String,
}

impl End {
    /// Whether the worker itself is to blame. A request may have caused that.
    pub fn is_crash(&self) -> bool {
        self.status.is_some_and(|status| !status.success() && status.signal() != Some(libc::SIGKILL))
    }
}

pub struct WorkerProcess {
    child: Child,
    link: Arc<Link>,
    /// Its directory in `/proc`, which may belong to another PID namespace.
    proc: Option<String>,
    error: Option<String>,
    /// Whether all of its messages have come.
    is_silent: bool,
    /// Since when it is known to be dead.
    dead_since: Option<Instant>,
}

impl WorkerProcess {
    /// Starts a worker. `heard` gets its process id and each of its messages, and then `None`. The kernel ends the worker
    /// together with the calling thread.
    pub fn start(
        binary: &Path,
        arguments: &[OsString],
        heard: impl Fn(u32, Option<Message>) + Send + 'static,
    ) -> io::Result<WorkerProcess> {
        let (link, input) = Link::pair()?;
        let child = Command::new(binary).arg0(&arguments[0]).args(&arguments[1..]).stdin(input).spawn()?;
        let (link, pid) = (Arc::new(link), child.id());
        let mut worker = WorkerProcess {
            proc: directory_in_proc(&child),
            child,
            link: link.clone(),
            error: None,
            is_silent: false,
            dead_since: None,
        };
        let listen = move || {
            std::iter::from_fn(|| link.receive()).for_each(|message| heard(pid, Some(message)));
            heard(pid, None);
        };
        std::thread::Builder::new().name("worker".into()).spawn(listen).inspect_err(|_| worker.kill())?;
        Ok(worker)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a message. If the worker has ended, `end` tells.
    pub fn tell(&self, code: u8, files: &[BorrowedFd]) {
        let _ = self.link.send(code, "", files);
    }

    pub fn kill(&mut self) {
        let _ = self.child.kill();
    }

    /// Its program, which stays usable when an upgrade replaces the file.
    pub fn binary(&self) -> Option<File> {
        File::open(format!("{}/exe", self.proc.as_ref()?)).ok()
    }

    pub fn on_error(&mut self, error: String) {
        self.error = Some(error);
    }

    pub fn on_silence(&mut self) {
        self.is_silent = true;
    }

    /// Whether `end` will soon have a result.
    pub fn is_ending(&self) -> bool {
        self.is_silent || self.dead_since.is_some()
    }

    /// How it has ended, once it can neither take a request nor change the journal.
    pub fn end(&mut self) -> Option<End> {
        let status = self.child.try_wait().ok().flatten();
        let is_dead = status.is_some() || self.proc.as_deref().is_some_and(is_stuck);
        self.dead_since = is_dead.then(|| self.dead_since.unwrap_or_else(Instant::now));
        let is_over = status.is_some() && self.is_silent || self.dead_since?.elapsed() >= STUCK_AFTER;
        let how = || {
            status.map_or("the process was killed".into(), |status| {
                format!("the process has ended with {status}")
            })
        };
        is_over.then(|| End { status, why: self.error.clone().unwrap_or_else(how) })
    }
}

fn directory_in_proc(child: &Child) -> Option<String> {
    use rustix::process::{Pid, PidfdFlags, pidfd_open};
    use std::os::fd::AsRawFd;
    let handle = pidfd_open(Pid::from_child(child), PidfdFlags::empty()).ok()?;
    let facts = fs::read_to_string(format!("/proc/self/fdinfo/{}", handle.as_raw_fd())).ok()?;
    Some(format!("/proc/{}", field(&facts, "Pid:")?))
}

fn field<'a>(facts: &'a str, name: &str) -> Option<&'a str> {
    facts.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Whether a process has died, and its remaining threads all wait within the kernel. They never run the program again.
fn is_stuck(proc: &str) -> bool {
    let status = |directory: &Path| fs::read_to_string(directory.join("status")).unwrap_or_default();
    let is_in = |status: &str, states: &[char]| {
        field(status, "State:").is_some_and(|state| state.starts_with(states))
    };
    let main = status(proc.as_ref());
    // After a panic, the threads wait for each other before any of them ends.
    if !is_in(&main, &['Z']) && field(&main, "CoreDumping:") != Some("1") {
        return false;
    }
    let mut threads = fs::read_dir(format!("{proc}/task")).into_iter().flatten().flatten();
    !threads.any(|thread| is_in(&status(&thread.path()), &['R', 'S', 'T', 't']))
}
