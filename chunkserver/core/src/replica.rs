//! One replica of a chunk, as a state machine. `Chunk` is what every replica has, and `Primary` what only the
//! primary has in addition.
//!
//! A handler is a method of `ChunkMut` if it is the same in both roles or belongs to a secondary, of
//! `Primary` if it belongs to the primary, and of `ReplicaMut` if it chooses or changes the role. It gets its
//! own replica and the `Context`, and can reach no other chunk. This folder imports only `context` and what
//! lies below that.

mod activity;
mod changes;
mod chunk;
mod corruption;
mod direct_read;
mod fetch;
mod fork;
mod log;
mod masters;
pub(crate) mod primary;
mod reads;
pub(crate) mod secondary;

pub(crate) use changes::{ChangeTracker, Replicas};
pub(crate) use chunk::{Chunk, ChunkMut};
pub(crate) use fetch::FetchedFragment;
pub(crate) use fork::ForkTarget;
pub(crate) use primary::{Primary, cached_reply};

use crate::context::{ClientRequest, Context};
use crate::io::QueryKind;
use common::Code;
use std::ops::Deref;

/// A chunk on this store, and the store's role for it.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    chunk: Chunk,
    /// `None` on a secondary, and on a primary that needs a takeover first.
    primary: Option<Box<Primary>>,
}

impl Replica {
    pub fn new(chunk: Chunk) -> Box<Replica> {
        Box::new(Replica { chunk, primary: None })
    }

    pub fn primary(&self) -> Option<&Primary> {
        self.primary.as_deref()
    }

    /// Only `Chunks` can call this, since it alone has the replicas and their `ChangeTracker`.
    pub fn open<'a>(&'a mut self, changes: &'a mut ChangeTracker) -> ReplicaMut<'a> {
        ReplicaMut { chunk: ChunkMut::new(&mut self.chunk, changes), primary: &mut self.primary }
    }

    pub fn into_chunk(self) -> Chunk {
        self.chunk
    }
}

impl Deref for Replica {
    type Target = Chunk;

    fn deref(&self) -> &Chunk {
        &self.chunk
    }
}

/// A replica that is open for a handler.
pub(crate) struct ReplicaMut<'a> {
    pub chunk: ChunkMut<'a>,
    primary: &'a mut Option<Box<Primary>>,
}

impl<'a> ReplicaMut<'a> {
    /// Splits the replica into the primary's state and the chunk, if this store is the primary.
    pub fn into_primary(self) -> Option<(&'a mut Primary, ChunkMut<'a>)> {
        Some((self.primary.as_deref_mut()?, self.chunk))
    }

    /// Passes a request to `handler` if this store is the chunk's primary in the epoch that the request
    /// names, and no takeover is in progress. Otherwise refuses it, or parks it until that is the case.
    pub fn as_primary(
        &mut self,
        request: ClientRequest,
        cx: &mut Context,
        handler: impl FnOnce(&mut Primary, &mut ChunkMut, ClientRequest, &mut Context),
    ) {
        let epoch = self.chunk.epoch();
        let chunk = &mut self.chunk;
        match self.primary {
            _ if chunk.is_placeholder() => chunk.park(request, cx),
            _ if chunk.is_stale_epoch(request.epoch) => cx.refuse(&request, Code::StaleEpoch),
            _ if request.epoch > epoch => chunk.park_for(QueryKind::Confirm, request, cx),
            _ if chunk.config().primary != cx.id => cx.refuse(&request, Code::NotPrimary),
            _ if chunk.would_pass_parked_write(&request) => chunk.park(request, cx),
            Some(primary) if primary.is_serving() => handler(primary, chunk, request, cx),
            Some(_) => chunk.park(request, cx),
            // After a restart, for example, the primary does not know which writes the others have.
            None => chunk.park_for(QueryKind::Takeover { epoch }, request, cx),
        }
    }

    /// Whether this store is the primary and knows every acknowledged write.
    pub fn is_authoritative(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.is_authoritative(&self.chunk))
    }
}

#[cfg(test)]
mod tests {
    /// A store can have millions of replicas.
    #[test]
    fn a_replica_at_rest_is_small() {
        assert!(size_of::<super::Replica>() <= 72, "{} bytes", size_of::<super::Replica>());
    }
}
