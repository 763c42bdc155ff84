//! Recognizes the servers that share a mount with other machines. An NFS server uses files without their
//! paths, and promises its clients more than a system call does. FUSE does not mark its requests, so the mount
//! goes by the name of the calling process. A program that takes such a name gains no rights by it.

use crate::kernel::CallingProcess;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// All threads are forgotten at this interval, since the kernel reuses their ids.
const FORGET_EVERY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerKind {
    /// Also each caller outside the mount's PID namespace, and the kernel when it writes back pages.
    Program,
    NfsServer,
    Samba,
}

impl CallerKind {
    fn of_process(name: &str) -> CallerKind {
        match name {
            // The kernel's server starts a "copy thread" for each large copy between files.
            "nfsd" | "copy thread" | "ganesha.nfsd" => CallerKind::NfsServer,
            // Later versions append the address of the client.
            _ if name.starts_with("smbd") => CallerKind::Samba,
            _ => CallerKind::Program,
        }
    }
}

/// The kinds of the threads that have called lately.
pub struct Callers {
    recent: Mutex<(Instant, HashMap<u32, CallerKind>)>,
    /// The kind of a thread whose name cannot be read, as when the mount has run out of descriptors.
    fallback: CallerKind,
}

impl Callers {
    /// A program that is taken for an NFS server is only slower, but the opposite mistake can lose writes.
    pub fn new(is_exported: bool) -> Callers {
        let fallback = if is_exported { CallerKind::NfsServer } else { CallerKind::Program };
        Callers { recent: Mutex::new((Instant::now(), HashMap::new())), fallback }
    }

    pub fn kind_of(&self, caller: CallingProcess) -> CallerKind {
        if caller.0 == 0 {
            return CallerKind::Program;
        }
        let (since, threads) = &mut *self.recent.lock();
        if since.elapsed() > FORGET_EVERY {
            *since = Instant::now();
            *threads = HashMap::new();
        }
        let find = || caller.process_name().map_or(self.fallback, |name| CallerKind::of_process(&name));
        *threads.entry(caller.0).or_insert_with(find)
    }
}
