//! Work that is divided among threads, connections and chunks.

mod degraded;
mod lanes;
mod put;
mod stream;
