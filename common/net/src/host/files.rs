//! How many files this process may have open, and how many of them may be connections.

use rustix::process::{Resource, getrlimit};

/// Connections may use the limit on open files divided by this. The rest is reserved, because a log that
/// cannot open its next file fails.
const FILES_PER_CONN: u64 = 4;

/// How many files this process may have open.
pub fn open_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The number of connections that a port may accept, if `wanted` are desired, `files` may be open, and there
/// are `ports` ports.
pub fn conns_max(wanted: usize, files: u64, ports: u64) -> usize {
    wanted.min((files / FILES_PER_CONN / ports).max(1) as usize)
}
