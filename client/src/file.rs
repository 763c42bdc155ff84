//! The ways to read and write files: as a stream, by records, at any offset, and as a whole. This folder owns
//! their buffers, the timer that flushes them, `OrphanHolds`, and failed uploads. It may import `metadata`
//! and all below it.

pub(crate) mod abandoned;
pub(crate) mod appender;
pub(crate) mod holds;
pub(crate) mod in_place;
mod known_mtime;
pub(crate) mod open;
pub(crate) mod reader;
pub(crate) mod restorer;
pub(crate) mod settled;
pub(crate) mod tokio_file;
pub(crate) mod whole_files;
pub(crate) mod writer;
