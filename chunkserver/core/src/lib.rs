//! The logic of a chunkserver's store: replication of chunks, and their layout on disk.
//!
//! `Node::step` is the only way to change a node: it takes an event and the time, and returns actions. A
//! message that depends on a disk write is returned only after the write is durable. `deadline` says when the
//! next call is due.
//!
//! This crate does no I/O. It does not know tokio, io_uring, sockets or files.

mod answers;
mod checkpoint;
mod chunks;
mod comparison;
mod copy_receiver;
mod copy_sender;
mod copy_throttle;
mod defrag;
mod fork;
pub mod health;
pub mod io;
mod local;
pub mod master_state;
mod node;
pub mod position;
mod primary;
mod reads;
pub mod registration;
pub mod renewal;
mod scrub;
mod secondary;
mod self_fence;
pub mod server;
mod session;
#[cfg(test)]
mod session_test;
mod staging;
pub mod state;
pub mod store;
mod stragglers;
mod survivor;
mod takeover;
mod timers;
mod tombstones;
mod truncations;

pub use node::{ChunkView, Node, Stats};
