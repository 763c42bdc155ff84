//! Helpers for the local machine: host name, addresses, files, buffers and socket options. This module
//! imports no other module of the crate, and does not use the network.

pub mod accept_failures;
pub mod address;
pub(crate) mod buffers;
pub mod config;
pub mod disk;
pub mod files;
pub mod paths;
pub(crate) mod private_file;
pub(crate) mod send_queue;
pub(crate) mod staged_file;
pub mod task;
pub(crate) mod tune;

/// The name of this machine; empty if the kernel does not show it.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().into()
}

/// The random number that the kernel has chosen for this boot; `None` without `/proc`.
pub fn boot_id() -> Option<u128> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    u128::from_str_radix(&text.trim().replace('-', ""), 16).ok()
}
