//! What a chunkserver may ask for its stores.

use crate::{Answer, Metadata, require};
use common::wire::chunk_master::StoreRequest;
use common::{ChunkHandle, Code, Epoch, ServerId, StoreId};

impl Metadata {
    /// Whether a chunkserver may send this request: only for its own stores.
    ///
    /// Whether the store is a replica of the chunk is not asked here. A store that is none any more learns
    /// that from the answer, which is the chunk's configuration.
    ///
    /// # Errors
    /// `NotInSession`: the store is not its own. `NotPrimary`: only the chunk's primary may ask this.
    pub fn may_store(&self, server: ServerId, request: &StoreRequest) -> Answer<()> {
        match request {
            // The log entry checks whose store it is.
            StoreRequest::Register(_) => Ok(()),
            // The store may be new, or its disk may come from another chunkserver.
            StoreRequest::AskPosition { .. } => Ok(()),
            StoreRequest::Exited { uuid, .. }
            | StoreRequest::ExitedFrom { uuid, .. }
            | StoreRequest::Details { uuid, .. }
            | StoreRequest::ReportChunks { uuid, .. }
            | StoreRequest::ReportStrips { uuid, .. }
            | StoreRequest::ReportAccess { uuid, .. } => match self.stores.by_uuid(*uuid) {
                Some((id, _)) => self.stores.require_own(server, id),
                None => Err(Code::NoSuchStore.into()),
            },
            StoreRequest::Heartbeat(beat)
            | StoreRequest::HeartbeatSince { beat, heard: _, late: _ }
            | StoreRequest::HeartbeatAccess { beat, heard: _, access: _, knows: _, late: _ } => {
                self.stores.require_own(server, beat.store)
            }
            StoreRequest::OutOfService { store, .. }
            | StoreRequest::Confirm { store, .. }
            | StoreRequest::Takeover { store, .. }
            | StoreRequest::Silent { store, .. }
            | StoreRequest::Seal { store, .. }
            | StoreRequest::Corrupt { store, .. }
            | StoreRequest::Fork { store, .. }
            | StoreRequest::Slow { store, .. }
            | StoreRequest::Late { store, .. }
            | StoreRequest::Job { store, .. }
            | StoreRequest::Uncode { store, .. }
            | StoreRequest::Overwritten { store, .. }
            | StoreRequest::ListCopies { store, .. }
            | StoreRequest::Label { store, .. }
            | StoreRequest::Figures { store, .. }
            | StoreRequest::SlowRequests { store, .. }
            | StoreRequest::RecordPosition { store, .. }
            | StoreRequest::CheckLog { store, .. } => self.stores.require_own(server, *store),
            StoreRequest::Join { store, handle, epoch, .. }
            | StoreRequest::Forked { store, handle, epoch, .. } => {
                self.stores.require_own(server, *store)?;
                self.is_its_primary(*store, *handle, *epoch)
            }
        }
    }

    /// In another epoch the log entry refuses: only its refusal is final (`decisions.rs`).
    fn is_its_primary(&self, store: StoreId, handle: ChunkHandle, epoch: Epoch) -> Answer<()> {
        let chunk = self.chunk(handle).filter(|chunk| chunk.epoch == epoch);
        require(chunk.is_none_or(|chunk| chunk.primary == store), Code::NotPrimary, handle)
    }
}
