//! How many files this process may have open, and how many of them may be connections.

use rustix::process::{Resource, getrlimit};

/// At most one in this many file descriptors is a connection, and at a master as many wait for their handshake. A
/// log fails if it cannot open its next file.
const FILES_PER_CONN: u64 = 4;

/// How many files this process may have open.
pub fn open_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The connection limit of each of `ports` ports: `wanted`, unless the limit of `files` descriptors requires
/// less.
pub fn conns_max(wanted: usize, files: u64, ports: u64) -> usize {
    wanted.min((files / FILES_PER_CONN / ports).max(1) as usize)
}
