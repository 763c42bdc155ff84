//! Authorizes the requests that a chunkserver sends for its stores.

use super::Storage;
use crate::{Answer, require};
use common::wire::chunk_master::StoreRequest;
use common::{ChunkHandle, Code, Epoch, ServerId, StoreId};

impl Storage {
    /// Checks that a chunkserver sends a request only for its own stores.
    ///
    /// The store need not be a replica of the chunk: a former replica learns of its removal from the
    /// configuration in the reply.
    ///
    /// # Errors
    /// `NotInSession`: the store belongs to another chunkserver. `NotPrimary`: only the chunk's primary may
    /// send this request.
    pub fn authorize_store_request(&self, server: ServerId, request: &StoreRequest) -> Answer<()> {
        match request {
            // Ownership of the store is checked when the log entry is applied.
            StoreRequest::Register(_) => Ok(()),
            // The store may be new, or its disk may come from another chunkserver.
            StoreRequest::AskPosition { .. } => Ok(()),
            StoreRequest::Exited { uuid, .. }
            | StoreRequest::ExitedFrom { uuid, .. }
            | StoreRequest::FindStore { uuid }
            | StoreRequest::Details { uuid, .. }
            | StoreRequest::ReportChunks { uuid, .. }
            | StoreRequest::ReportStrips { uuid, .. }
            | StoreRequest::ReportAccess { uuid, .. } => match self.stores.by_uuid(*uuid) {
                Some((id, _)) => self.stores.require_owner(server, id),
                None => Err(Code::NoSuchStore.into()),
            },
            StoreRequest::Heartbeat(beat)
            | StoreRequest::HeartbeatSince { beat, heard: _, late: _ }
            | StoreRequest::HeartbeatAccess { beat, heard: _, access: _, knows: _, late: _ } => {
                self.stores.require_owner(server, beat.store)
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
            | StoreRequest::Condition { store, .. }
            | StoreRequest::Figures { store, .. }
            | StoreRequest::SlowRequests { store, .. }
            | StoreRequest::RecordPosition { store, .. }
            | StoreRequest::CheckLog { store, .. } => self.stores.require_owner(server, *store),
            StoreRequest::Join { store, handle, epoch, .. }
            | StoreRequest::Forked { store, handle, epoch, .. } => {
                self.stores.require_owner(server, *store)?;
                self.require_primary(*store, *handle, *epoch)
            }
        }
    }

    /// Checks that the store is the chunk's primary. A request with another epoch passes, so that the log
    /// entry refuses it: only such a refusal is final (`decisions.rs`).
    fn require_primary(&self, store: StoreId, handle: ChunkHandle, epoch: Epoch) -> Answer<()> {
        let chunk = self.chunk(handle).filter(|chunk| chunk.epoch == epoch);
        require(chunk.is_none_or(|chunk| chunk.primary == store), Code::NotPrimary, handle)
    }
}
