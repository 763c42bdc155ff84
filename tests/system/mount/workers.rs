//! What the tests of crashes and restarts share.

use crate::support::mounted_cluster::{MountedCluster, worker_of};
use crate::support::wait::until;
use ops::cluster::{child_of, signal};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;
use std::process::Child;
use std::thread::{Scope, ScopedJoinHandle};

/// A cluster with one master and one chunkserver.
pub fn small_cluster(args: &[&str]) -> MountedCluster {
    let m = MountedCluster::start(1, 1, args);
    let policy = client::Policy { replication: Some(1), ..Default::default() };
    m.runtime.block_on(m.client.admin().set_policy(b"/", policy)).unwrap();
    m
}

pub fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

pub fn is_eio<T>(outcome: io::Result<T>) -> bool {
    outcome.is_err_and(|error| error.raw_os_error() == Some(libc::EIO))
}

/// Restarts a mount without starting a program, which would close its copies of this one's files, and so save
/// them.
pub fn restart(point: &Path) -> io::Result<()> {
    mount::KeeperConnection::open(point)?.restart().map(drop)
}

/// Sends a signal to the worker of a mount, and returns when its keeper has started another one or has ended.
pub fn end_worker(keeper: &Child, how: rustix::process::Signal) {
    let worker = worker_of(keeper);
    rustix::process::kill_process(rustix::process::Pid::from_raw(worker as i32).unwrap(), how).unwrap();
    let children = format!("/proc/{0}/task/{0}/children", keeper.id());
    until("the keeper does not notice the end of its worker", || {
        let has_next =
            fs::read_to_string(&children).unwrap().split_whitespace().any(|pid| pid.parse() != Ok(worker));
        has_next || child_of(keeper.id()).is_none() && state(&format!("/proc/{}", keeper.id())) == Some('Z')
    });
}

pub fn crash(keeper: &Child) {
    end_worker(keeper, rustix::process::Signal::KILL);
}

/// The state of a process or thread, by its directory in `/proc`.
pub fn state(directory: &str) -> Option<char> {
    fs::read_to_string(format!("{directory}/stat")).ok()?.rsplit_once(") ")?.1.chars().next()
}

/// A server that does nothing until this is dropped.
pub struct Paused(u32);

impl Paused {
    pub fn new(pid: Option<u32>) -> Paused {
        let pid = pid.expect("it runs");
        signal(pid, "STOP").unwrap();
        until("it does not stop", || state(&format!("/proc/{pid}")) == Some('T'));
        Paused(pid)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        signal(self.0, "CONT").unwrap();
    }
}

/// Runs a call in a thread, and returns when that sleeps in a function of the kernel whose name begins like
/// this.
pub fn blocked_in<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    function: &str,
    call: impl FnOnce() -> T + Send + 'scope,
) -> ScopedJoinHandle<'scope, T> {
    let (tell, told) = std::sync::mpsc::channel();
    let thread = scope.spawn(move || {
        tell.send(fs::read_link("/proc/thread-self").unwrap()).unwrap();
        call()
    });
    let place = Path::new("/proc").join(told.recv().unwrap()).join("wchan");
    until("a call does not wait", || {
        fs::read_to_string(&place).expect("the call has returned").starts_with(function)
    });
    thread
}
