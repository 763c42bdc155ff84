//! The logic of a chunkserver's store: replication of chunks, and their layout on disk.
//!
//! `Node::step` is the only way to change a node: it takes an event and the time, and returns actions. A
//! message that depends on a disk write is returned only after the write is durable. `deadline` says when the
//! next call is due.
//!
//! This crate does no I/O. It does not know tokio, io_uring, sockets or files.

mod chunks;
mod context;
mod copy;
pub mod io;
mod node;
mod replica;
pub mod server;
pub mod store;
mod strips;
mod upkeep;

pub use node::{ChunkView, Node, Stats};
pub use server::{health, master_state, position, registration, renewal};
pub use store::state;
pub use strips::codec::{strips_of, wrong_strips};
