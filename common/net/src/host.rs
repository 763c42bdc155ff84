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
