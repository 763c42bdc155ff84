//! Work that a chunk's handler defers to the node, because it reaches beyond that chunk or would enter the
//! handler again.
//!
//! The node carries out tasks in the order of the requests, after the handler has returned and before the
//! next event, timer or completed disk operation. So only the rest of the handler and earlier tasks come
//! between a request and its execution, and no task is left when a step ends.

use crate::context::ClientRequest;
use crate::store::read::ReadResult;
use crate::store::state::ChunkState;
use common::wire::chunk_master::ReplicaRemoval;
use common::{ChunkHandle, Epoch};

/// Work that the node does within the same step.
#[derive(Clone, Debug)]
pub(crate) enum Task {
    /// Handle the waiting requests of this chunk again, as if they had just arrived. A handler must not
    /// refuse them after it has asked for this.
    ResumeRequests(ChunkHandle),
    /// Add a fork to the chunks. The log has its record already, and its blocks are counted.
    AddFork {
        state: Box<ChunkState>,
        has_unsaved_checksums: bool,
    },
    RemoveReplica(ReplicaRemoval),
    /// The chunk has a new configuration in this epoch. Abort any incoming copy for an older epoch, and check
    /// whether the chunk was truncated.
    ConfigChanged(ChunkHandle, Epoch),
    /// A read has found that the data of this chunk does not match its checksums.
    ReportCorrupt(ChunkHandle),
    ScrubRead(ReadResult),
    /// The read of the data with this index in the mover's batch is complete.
    MoveRead(usize, ReadResult),
    /// The checksums for this `Locate` are in memory.
    PagesLoaded(Box<ClientRequest>),
    /// A local read for a gather is complete (`strips/gather.rs`).
    RangeRead {
        number: u64,
        position: usize,
        result: ReadResult,
    },
    /// A fragment of a new strip or replica has been read back for verification.
    ReadBack {
        handle: ChunkHandle,
        number: u64,
        result: ReadResult,
    },
}
