//! Sends blocking notifications from threads that do not keep the connection alive.
//!
//! A notification can wait uninterruptibly for a page or directory lock, whose holder waits for a reply from
//! this mount. A killed process keeps its descriptors until its last thread exits, so without a keeper both
//! would wait for ever. Therefore each notifier thread has a private descriptor table with only a clone of
//! the connection. The original descriptor closes when the other threads exit, and the kernel then fails the
//! requests that were read from it.

use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::mpsc::{Sender, channel};

/// `FUSE_DEV_IOC_CLONE`
const CLONE_IOCTL: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(229, 0);
const IDLE_THREADS_MAX: usize = 8;

type Job = Box<dyn FnOnce() + Send>;

pub struct NotifierPool {
    /// The descriptor to which the session's notifier writes.
    session_fd: RawFd,
    /// `None` if this process may not open the device.
    device_clone: Option<File>,
    idle_threads: Mutex<Vec<Sender<Job>>>,
}

impl NotifierPool {
    pub fn new(session: BorrowedFd) -> NotifierPool {
        let session_fd = session.as_raw_fd();
        let clone = clone_device(session_fd).inspect_err(|error| {
            tracing::warn!(%error, "cannot clone /dev/fuse, so programs may hang until `umount -f` if this mount is killed");
        });
        NotifierPool { session_fd, device_clone: clone.ok(), idle_threads: Mutex::default() }
    }

    /// Runs `notify` on an isolated thread, and waits. `notify` may use only the session's descriptor.
    pub fn run(&self, notify: impl Fn() -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let idle = self.idle_threads.lock().pop();
        let Some(thread) = idle.or_else(|| self.start_thread()) else { return notify() };
        let (sender, receiver) = channel();
        // Send `notify` back to the caller: it may own descriptors that the isolated thread cannot close.
        let job = move || drop(sender.send((notify(), notify)));
        thread.send(Box::new(job)).expect("a thread runs as long as it has a sender");
        let (outcome, _notify) = receiver.recv().map_err(io::Error::other)?;
        let mut idle = self.idle_threads.lock();
        if idle.len() < IDLE_THREADS_MAX {
            idle.push(thread);
        }
        outcome
    }

    /// Starts an isolated thread. On `None`, the caller sends the notification itself.
    fn start_thread(&self) -> Option<Sender<Job>> {
        let clone = self.device_clone.as_ref()?.as_raw_fd();
        let session_fd = self.session_fd;
        let (sender, jobs) = channel::<Job>();
        let serve = move || {
            if let Err(error) = isolate_fd_table(clone, session_fd) {
                tracing::debug!(%error, "a thread has descriptors of its own only since Linux 5.9");
            }
            jobs.into_iter().for_each(|job| job());
        };
        let started = std::thread::Builder::new().name("notifier".into()).spawn(serve);
        started
            .inspect_err(|error| tracing::debug!(%error, "cannot start a thread for notifications"))
            .ok()?;
        Some(sender)
    }
}

fn clone_device(connection: RawFd) -> io::Result<File> {
    let clone = File::options().read(true).write(true).open("/dev/fuse")?;
    let mut session_fd = connection as u32;
    #[expect(unsafe_code, reason = "fuser does not offer its clones")]
    // SAFETY: the kernel reads one `u32` at the address, which lives during the call.
    let done = unsafe { libc::ioctl(clone.as_raw_fd(), CLONE_IOCTL as _, &raw mut session_fd) };
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok(clone) }
}

/// Gives this thread a private descriptor table with only standard error, and `clone` as `session_fd`.
#[expect(unsafe_code, reason = "the standard library knows only one table of descriptors")]
fn isolate_fd_table(clone: RawFd, session_fd: RawFd) -> io::Result<()> {
    let check = |done: i64| if done < 0 { Err(io::Error::last_os_error()) } else { Ok(()) };
    // SAFETY: `CLOSE_RANGE_UNSHARE` copies the table first, so no other thread loses a descriptor. This
    // thread owns no descriptors, and its jobs use only `session_fd`.
    let close = |first: RawFd, last: RawFd| unsafe {
        libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE)
    };
    check(close(0, 1))?;
    // SAFETY: the table is private by now, and `session_fd` goes on leading to the same connection.
    check(unsafe { libc::dup3(clone, session_fd, libc::O_CLOEXEC) }.into())?;
    // The link to the keeper and the journal were opened earlier, so the first range is not empty.
    check(close(3, session_fd - 1)).and(check(close(session_fd + 1, RawFd::MAX)))
}
