//! What a store reports about itself: why it is out of service, and which faults it has had lately.

use crate::{ChunkHandle, SessionId};
use bincode::{Decode, Encode};

/// Why a store is out of service, according to its chunkserver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum OutageCause {
    /// An operation of the disk does not end.
    DiskStalled,
    /// A write or a flush has failed, or a file of the store is lost.
    DiskFailed,
    /// The process cannot open files or accept connections.
    NoDescriptors,
    /// The thread of the store does not answer.
    ThreadStuck,
    /// The chunkserver was told to stop.
    Stopped,
}

/// A fault of a store's disk. Equal values are the same fault, so repeated reports count once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Fault {
    /// This replica or strip was in use, and was missing, unreadable or corrupt.
    Damage(ChunkHandle),
    /// An error of the disk has ended this lease.
    DiskError(SessionId),
}

/// A fault that a leader has counted. The times are those of the masters, in seconds since 1970, so the clock
/// of the store does not matter. Stores also keep these records in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FaultRecord {
    pub fault: Fault,
    /// When the fault was first reported.
    pub first_s: u64,
    /// When the fault was last reported, to within some minutes.
    pub last_s: u64,
}

/// A store's report about itself.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoreCondition {
    /// The last lease of the store, which may have ended.
    pub session: SessionId,
    /// `None` if nothing on the chunkserver keeps the store from serving.
    pub outage: Option<OutageCause>,
    /// The last `StoreReply::Faults`, which may come from an earlier leader.
    pub faults: Vec<FaultRecord>,
}
