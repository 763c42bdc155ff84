//! The FUSE mount: translates requests of the Linux kernel into operations on the cluster. It does not know
//! the protocols of masters and chunkservers, which the client library speaks.
//!
//! The inode number of a file is its id: the same on all mounts, and never reused. Requests to the masters
//! contain paths that start at such an id (`common::wire::path`).
//!
//! By default (`CacheMode::CloseToOpen`), a program that opens a file sees everything written by programs
//! that had closed it before, on any machine. `fsync` returns when the data is durable on every replica.
//! `fsync` and `close` report errors of earlier writes.
//!
//! A mount has two processes. The *keeper* holds the connection to the kernel and a journal. The *worker*
//! answers the kernel, and continues from the journal where the last one has ended.

mod directories;
mod fuse;
mod handles;
mod journal;
mod keeper;
mod kernel;
mod link;
mod locks;
mod operations;
mod pending;
mod view;
mod worker;

use fuser::MountOption;
use std::io;
use std::sync::Arc;
use tokio::runtime::Runtime;

/// Limits the kernel's concurrent asynchronous requests, such as read-ahead.
const BACKGROUND_REQUESTS_MAX: u16 = 256;
/// Maximum of data in one read or write request of the kernel, in bytes.
const REQUEST_BYTES_MAX: u32 = 1024 * 1024;

/// Cores per thread that takes requests from the kernel, and the maximum number of these threads.
const CORES_PER_FUSE_THREAD: usize = 4;
const FUSE_THREADS_MAX: usize = 8;
/// Cores per thread that communicates with servers.
const CORES_PER_RUNTIME_THREAD: usize = 2;

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Default number of threads that take requests from the kernel. There are few, so that a thread that has
/// finished one request takes the next without sleeping, and the kernel need not wake another one. They never
/// wait for disks or servers.
pub fn default_fuse_threads() -> usize {
    (cores() / CORES_PER_FUSE_THREAD).clamp(1, FUSE_THREADS_MAX)
}

/// A runtime for a mount. It has fewer threads than the machine has cores, since each answer from a server
/// wakes one more thread that looks for work.
pub fn runtime() -> io::Result<Runtime> {
    let workers = (cores() / CORES_PER_RUNTIME_THREAD).max(1);
    tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build()
}

/// What the kernel may cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheMode {
    /// Names and attributes until another client changes them; data until a file is opened again and has
    /// changed.
    CloseToOpen,
    /// Names, and attributes other than lengths: every read returns the current state, whichever machine
    /// changed it.
    Strict,
}

pub use fuse::metrics::RequestMetrics;
pub use fuse::xattrs::SYNC_XATTR;
pub use keeper::alone::{MountHandle, keep_standalone};
pub use keeper::control::KeeperConnection;
pub use keeper::custody::{ExitReason, KeeperCommand, MountConnection, MountLock};
pub use keeper::{KeeperConfig, keep_with_lock};
pub use kernel::identity::MountIdentity;
pub use kernel::{MountEntry, fuse_mount_at, is_mounted, mounts, parse_mountinfo};
pub use link::{Link, Message};
pub use worker::Worker;

#[derive(Clone, Debug)]
pub struct Options {
    /// The directory of the cluster that is mounted.
    pub root: Vec<u8>,
    pub cache: CacheMode,
    /// Whether users other than the one who mounts have access.
    pub allow_other: bool,
    /// The source shown in lists of mounts.
    pub source: String,
    /// Whether locks hold only among programs of this machine. Then the kernel manages them without requests.
    pub local_locks: bool,
    /// Whether an NFS server exports the mount. Its file handles are then hard to guess, and invalid in other
    /// clusters.
    pub nfs: bool,
    /// Threads that take requests from the kernel.
    pub threads: usize,
    /// How much the kernel reads ahead in sequential reads, in KiB.
    pub read_ahead_kib: u32,
    /// Further options of mount(8).
    pub mount_options: Vec<MountOption>,
    /// If set, the kernel's requests are measured.
    pub metrics: Option<Arc<RequestMetrics>>,
    /// Whether changes of names, and the data of small new files, are sent in the background. A crash of this
    /// machine can lose the last second of changes.
    pub write_behind: bool,
}

/// Parses an option of mount(8); none if it is unknown.
pub fn mount_option(name: &str) -> Option<MountOption> {
    Some(match name {
        "ro" => MountOption::RO,
        "rw" => MountOption::RW,
        "suid" => MountOption::Suid,
        "nosuid" => MountOption::NoSuid,
        "dev" => MountOption::Dev,
        "nodev" => MountOption::NoDev,
        "exec" => MountOption::Exec,
        "noexec" => MountOption::NoExec,
        "atime" => MountOption::Atime,
        "noatime" => MountOption::NoAtime,
        "sync" => MountOption::Sync,
        "async" => MountOption::Async,
        "dirsync" => MountOption::DirSync,
        _ => return None,
    })
}

/// A mount option that is passed to the kernel verbatim.
pub fn kernel_option(word: &str) -> MountOption {
    MountOption::CUSTOM(word.into())
}
