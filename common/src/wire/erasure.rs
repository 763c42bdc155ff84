//! Erasure coding policies and status reports, for administrators.

use crate::ErasureCode;
use bincode::{Decode, Encode};

/// Whether the chunks of the files below a directory are coded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ErasurePolicy {
    /// Chunks are replicated, and coded chunks are converted back to replicas.
    Off,
    /// Chunks are coded once their file has been unchanged for `after_ms`.
    On {
        /// Chunks that already have a different code are not recoded.
        code: ErasureCode,
        /// How long a file must be unchanged, in milliseconds.
        after_ms: u64,
    },
}

/// The policy of a path, and the state of erasure coding in the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ErasureReport {
    /// The policy of the path, which it may inherit.
    pub policy: Option<ErasurePolicy>,
    /// Number of servers beyond those that the policy's code needs. Strips of a lost server are rebuilt on
    /// them.
    pub spare_servers: u64,
    /// The number of directories with a policy.
    pub policies: u64,
    /// The coded chunks.
    pub coded: CodedTotals,
    /// The number of chunks whose strips or replicas are being built.
    pub jobs: u64,
    /// The chunks that are not stored as their policy says, by reason. `None` until the leading master has
    /// looked at all chunks.
    pub waiting: Option<Vec<WaitingChunks>>,
}

/// Sums over all coded chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CodedTotals {
    /// The number of chunks.
    pub chunks: u64,
    /// Total length of the chunks' data.
    pub bytes: u64,
    /// Disk space of all strips, including parity.
    pub stored_bytes: u64,
    /// Disk space that the chunks would take if they were replicated.
    pub replicated_bytes: u64,
}

impl CodedTotals {
    /// Disk space saved compared with replication.
    pub fn saved_bytes(&self) -> u64 {
        self.replicated_bytes.saturating_sub(self.stored_bytes)
    }
}

/// Chunks that wait for their conversion for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WaitingChunks {
    /// The reason, in words.
    pub why: String,
    /// The number of chunks.
    pub chunks: u64,
    /// Total length of the chunks' data.
    pub bytes: u64,
}
