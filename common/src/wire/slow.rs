//! The servers' records of slow requests.

use crate::{ChunkHandle, FileId, RequestId, StoreId};
use bincode::{Decode, Encode};

/// A server remembers requests that take longer than this, in milliseconds.
pub const SLOW_MS: u64 = 100;
/// Number of its own slow requests that a master keeps; the oldest is evicted first.
pub const SLOW_KEPT: usize = 256;
/// Number of slow requests reported by stores that a master keeps, over all stores.
pub const SLOW_REPORTED_KEPT: usize = 4096;

/// A request that took long. It contains no names of files.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SlowRequest {
    /// The store that served the request; `None` if the replying master served it.
    pub store: Option<StoreId>,
    /// The kind of request. It is text, so that a client can show kinds that only later builds know.
    pub kind: String,
    /// The id of a mutating request, which is the same at all servers that took part.
    pub request: Option<RequestId>,
    /// The file that the request refers to, if it still exists.
    pub file: Option<FileId>,
    /// The chunk that the request refers to, if any.
    pub chunk: Option<ChunkHandle>,
    /// How long ago the request was answered, in milliseconds.
    pub ago_ms: u64,
    /// The steps in their order: what was done, and how long after the receipt of the request, in
    /// microseconds. The last one is the answer.
    pub steps: Vec<(String, u64)>,
}

/// Maximum length of a text in a `SlowRequest` in bytes, and maximum number of its steps.
const TEXT_BYTES: usize = 64;
const STEPS_MAX: usize = 16;

impl SlowRequest {
    /// Whether this record exceeds the size that masters accept. They keep thousands of records.
    pub fn is_too_long(&self) -> bool {
        let steps = self.steps.iter().map(|(step, _)| step);
        self.steps.len() > STEPS_MAX || steps.chain([&self.kind]).any(|text| text.len() > TEXT_BYTES)
    }
}
