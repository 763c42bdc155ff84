//! What administrators set and learn about erasure coding.

use crate::ErasureCode;
use bincode::{Decode, Encode};

/// Whether the chunks of the files below a directory are coded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ErasurePolicy {
    /// They have replicas, and coded ones get replicas again.
    Off,
    /// They are coded when their file has not changed for some time.
    On {
        /// The code. Chunks that have another one keep it.
        code: ErasureCode,
        /// That time in milliseconds.
        after_ms: u64,
    },
}

/// The policy of a path, and the state of erasure coding in the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ErasureReport {
    /// The policy of the path, which it may inherit.
    pub policy: Option<ErasurePolicy>,
    /// How many servers more there are than its code needs. They take the strips of a server that is lost.
    pub spare_servers: u64,
    /// The number of directories with a policy.
    pub policies: u64,
    /// The coded chunks.
    pub coded: CodedTotals,
    /// The number of chunks whose strips or replicas are being built.
    pub jobs: u64,
    /// The chunks that are not stored as their policy says, by reason. `None` until the leading master has looked at all
    /// chunks.
    pub waiting: Option<Vec<WaitingChunks>>,
}

/// Sums over all coded chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CodedTotals {
    /// Their number.
    pub chunks: u64,
    /// Their lengths in bytes.
    pub bytes: u64,
    /// The bytes that their strips take.
    pub stored_bytes: u64,
    /// The bytes that their replicas would take.
    pub replicated_bytes: u64,
}

impl CodedTotals {
    /// The bytes that the strips take less than replicas.
    pub fn saved_bytes(&self) -> u64 {
        self.replicated_bytes.saturating_sub(self.stored_bytes)
    }
}

/// Chunks that wait for their conversion for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WaitingChunks {
    /// The reason, in words.
    pub why: String,
    /// Their number.
    pub chunks: u64,
    /// Their lengths in bytes.
    pub bytes: u64,
}
