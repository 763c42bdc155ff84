//! Disks, sockets, buffers and descriptors, on io_uring or without it. Nothing here knows of chunks, and only
//! `config` is imported.

pub(crate) mod buffers;
pub(crate) mod descriptors;
pub(crate) mod dir_threads;
pub(crate) mod disk;
pub(crate) mod engine;
pub(crate) mod known_files;
pub(crate) mod lane;
mod open_files;
mod page_cache;
pub(crate) mod ring;
pub(crate) mod socket;
pub(crate) mod tls;
