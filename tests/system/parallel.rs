//! Work that is divided among threads, connections and chunks.

mod bench;
mod degraded;
mod lanes;
mod put;
mod s3;
mod stream;
mod watch;
