//! Reads and writes files: as a stream, at an offset, and by appending records.

pub(crate) mod abandoned;
pub(crate) mod appender;
pub(crate) mod in_place;
pub(crate) mod open;
pub(crate) mod reader;
pub(crate) mod tokio_file;
pub(crate) mod whole_files;
pub(crate) mod writer;
