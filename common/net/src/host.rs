//! What servers and clients need of their own machine: its name, addresses, files, buffers and options of
//! sockets. This folder imports no other, and talks to no other machine.

pub mod address;
pub(crate) mod buffers;
pub mod config;
pub mod disk;
pub mod files;
pub mod paths;
pub(crate) mod private_file;
pub(crate) mod tune;

/// The name of this machine; empty if the kernel does not show it.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().into()
}
