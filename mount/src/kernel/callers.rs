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
    /// Also each caller outside the mount's PID namespace.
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
pub struct Callers(Mutex<(Instant, HashMap<u32, CallerKind>)>);

impl Callers {
    pub fn new() -> Callers {
        Callers(Mutex::new((Instant::now(), HashMap::new())))
    }

    pub fn kind_of(&self, caller: CallingProcess) -> CallerKind {
        let (since, threads) = &mut *self.0.lock();
        if since.elapsed() > FORGET_EVERY {
            (*since, *threads) = (Instant::now(), HashMap::new());
        }
        let find = || caller.process_name().map_or(CallerKind::Program, |name| CallerKind::of_process(&name));
        *threads.entry(caller.0).or_insert_with(find)
    }
}
