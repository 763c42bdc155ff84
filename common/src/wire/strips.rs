//! Messages of masters and stores about coded chunks. A *job* changes how a chunk is stored: from replicas to
//! strips, from one store of a strip to another, or back to replicas. It begins in a new epoch, which
//! identifies it.

use super::chunk_chunk::LogPoint;
use super::chunk_master::ReplicaRemoval;
use super::{ChunkConfig, Piece};
use crate::erasure::STRIPS_MAX;
use crate::limits::{BLOCK_BYTES, CHUNK_BYTES_MAX, PIECE_BYTES_MAX};
use crate::{ChunkHandle, Code, Epoch, ErasureCode, Serial, StoreId};
use bincode::{Decode, Encode};

/// Immutable metadata that all strips of one conversion share. It is stored with each strip.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Label {
    pub code: ErasureCode,
    /// Length of the chunk when it was coded, in bytes.
    pub length: u32,
    /// The epoch of the conversion, which identifies the label in messages.
    pub epoch: Epoch,
    /// The chunk's last record.
    pub last: LogPoint,
    /// A CRC-64 of each strip.
    pub crcs: Vec<u64>,
}

impl Label {
    /// The length of each strip in bytes.
    pub fn strip_bytes(&self) -> u32 {
        self.code.strip_bytes(self.length)
    }

    fn is_sound(&self) -> bool {
        is_valid_length(self.length)
            && self.crcs.len() == self.code.strips()
            && (Serial(1)..=Serial::MAX).contains(&self.last.1)
    }
}

fn is_valid_length(length: u32) -> bool {
    (1..=CHUNK_BYTES_MAX).contains(&length.into())
}

/// The configuration of a coded chunk. Stores never get it as a `ChunkConfig`: they would create empty
/// replicas.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CodedConfig {
    pub handle: ChunkHandle,
    pub epoch: Epoch,
    /// The store that handles all requests other than reads.
    pub primary: StoreId,
    /// The store of each strip.
    pub stores: Vec<StoreId>,
    pub code: ErasureCode,
    /// The epoch of the conversion to strips, which identifies their `Label`.
    pub label: Epoch,
    /// Length of the chunk when it was coded, in bytes.
    pub coded_length: u32,
    /// The sealed length in bytes, which truncations reduce.
    pub length: u64,
}

impl CodedConfig {
    /// Whether the numbers are consistent.
    pub fn is_sound(&self) -> bool {
        self.stores.len() == self.code.strips()
            && is_valid_length(self.coded_length)
            && !self.handle.is_strip()
    }

    /// The configuration as clients get it. They treat the stores like replicas.
    pub fn for_clients(self) -> ChunkConfig {
        let CodedConfig { handle, epoch, primary, stores: members, code, length, .. } = self;
        ChunkConfig { handle, epoch, primary, members, sealed: Some(length), wait_ms: code.number().into() }
    }
}

/// A store's task in an erasure coding job. The masters resend it with each lease renewal until it is done or
/// the job ends.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JobPart {
    pub handle: ChunkHandle,
    /// The chunk's current epoch, which identifies the job.
    pub epoch: Epoch,
    pub role: JobRole,
}

/// What a store does in a job.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum JobRole {
    /// The primary computes the strips for their stores, and then asks the masters to switch the chunk to
    /// strips.
    Convert {
        code: ErasureCode,
        /// The secondary that must compute the same label.
        witness: StoreId,
        /// Whether all strips are on the disks of their stores.
        are_built: bool,
    },
    /// A secondary computes the label from its own replica.
    Witness { code: ErasureCode },
    /// The store builds a strip or a replica.
    Build {
        /// The position of the strip; `None` for a replica.
        position: Option<u8>,
        /// The stores that the chunk will have after the job.
        stores: Vec<StoreId>,
        source: BuildSource,
        /// Whether a writer waits, so that the copy rate does not apply.
        is_urgent: bool,
    },
    /// The primary of new replicas takes over, so that the strips can be deleted.
    TakeOver,
}

/// Where the data for a new strip or replica comes from.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum BuildSource {
    /// This primary computes the data from its replica.
    Primary(StoreId),
    /// The data is decoded from the chunk's current strips.
    Strips(CodedConfig),
}

/// What a store reports of its part in a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum JobReport {
    /// The store's strip or replica is durable, and matches the label.
    Built,
    /// The primary has paused writes, the label names the chunk's last record, and the chunk can switch to
    /// strips. After any refusal but `RepairVoid`, the switch may still be committed.
    Switch {
        /// The length in the label, in bytes.
        length: u32,
    },
    /// All new replicas have recorded their epoch.
    TakenOver,
    /// The job cannot succeed.
    GaveUp(JobFailure),
}

/// Why a job has ended without success.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum JobFailure {
    /// The chunk was written to during the job, or so recently that its reply cache is too large.
    Written,
    /// The strips would take more space than the replicas free: the chunk is sparse, or shares blocks with
    /// forks.
    NoSaving,
    /// Two replicas have the same last record, but different data.
    ReplicasDiffer,
    /// The data does not match its label.
    BadData,
    /// A store has lost its lease, or the job has taken too long.
    Late,
    /// A block is damaged in too many of the strips that can be reached.
    Damaged,
    /// The store's disk is full.
    NoSpace,
}

/// Messages between stores about strips. Only stores that the masters have named for a coded chunk get them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StripMessage {
    /// Requests whole blocks of a strip: from its store, or during a conversion from the primary.
    Read {
        strip: ChunkHandle,
        /// The epoch of the conversion to strips, which identifies their `Label`.
        label: Epoch,
        /// Matches the reply to its request.
        nonce: u64,
        /// First byte in the strip.
        offset: u32,
        /// Bytes; at most `PIECE_BYTES_MAX`.
        len: u32,
    },
    /// Answer to `Read`, with all requested bytes as the payload.
    Data {
        /// Matches the reply to its request.
        nonce: u64,
        /// The position of the strip.
        position: u8,
        /// Checksums of the payload, or why there is none.
        piece: Result<Piece, Code>,
    },
    /// Requests a label. A store that does not have it, or not yet, gives no answer.
    AskLabel {
        handle: ChunkHandle,
        /// The epoch of the conversion to strips, which identifies their `Label`.
        label: Epoch,
    },
    /// Answer to `AskLabel`. The payload contains the chunk's cached replies, encoded as a list of `Answers`.
    Label {
        handle: ChunkHandle,
        label: Label,
        /// Checksums of the payload.
        answers: Piece,
    },
}

impl StripMessage {
    /// Length and checksums of the payload, if there is one.
    pub fn piece(&self) -> Option<&Piece> {
        match self {
            StripMessage::Data { piece, .. } => piece.as_ref().ok(),
            StripMessage::Label { answers, .. } => Some(answers),
            StripMessage::Read { .. } | StripMessage::AskLabel { .. } => None,
        }
    }

    /// Whether the numbers are consistent.
    pub fn is_sound(&self) -> bool {
        match self {
            StripMessage::Read { strip, offset, len, .. } => {
                strip.position().is_some_and(|position| position < STRIPS_MAX)
                    && (1..=PIECE_BYTES_MAX as u32).contains(len)
                    && u64::from(*offset) < CHUNK_BYTES_MAX
                    && (offset | len).is_multiple_of(BLOCK_BYTES as u32)
            }
            StripMessage::Label { label, .. } => label.is_sound(),
            StripMessage::Data { .. } | StripMessage::AskLabel { .. } => true,
        }
    }
}

/// Cluster state that a store with strips reports to masters that are being recovered. For replicas, the
/// chunk configurations carry this information.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RememberedCluster {
    /// The generation of the masters that gave the store its last lease.
    pub generation: u16,
    /// The stores that had not been declared lost at the time of the last lease.
    pub stores: Vec<StoreId>,
}

/// A strip on a store, as it is reported to masters that are being recovered.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReportedStrip {
    pub strip: ChunkHandle,
    /// The epoch of the job that built the strip.
    pub built: Epoch,
    pub code: ErasureCode,
    /// The epoch of the conversion to strips, which identifies their `Label`.
    pub label: Epoch,
    /// Length of the chunk when it was coded, in bytes.
    pub length: u32,
}

impl ReportedStrip {
    /// Whether the numbers are consistent.
    pub fn is_sound(&self) -> bool {
        self.strip.position().is_some_and(|position| position < self.code.strips())
            && is_valid_length(self.length)
    }

    /// The strip's removal from its chunk, if the store's tombstone is newer than the strip.
    pub fn removal(&self, tombstone: Epoch) -> Option<ReplicaRemoval> {
        (self.built < tombstone).then_some(ReplicaRemoval {
            handle: self.strip,
            epoch: tombstone,
            discard: false,
        })
    }
}
