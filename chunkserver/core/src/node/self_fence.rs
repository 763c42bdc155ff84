//! Self-fencing: a store whose disk stalls takes itself out of service. It refuses everything that waits for
//! it, so that its chunks continue on other stores. Disk operations in progress end when the disk works
//! again. The store's lease must end here first, and at the masters after that. In the other order, the store
//! could answer reads with old data while others write.

use crate::io::{Outbox, Output};
use crate::node::{Node, Replica};
use common::wire::chunk_chunk::Peer;
use common::{ChunkHandle, Code, Refusal, StoreId};
use std::collections::BTreeSet;

impl Node {
    pub(crate) fn self_fence(&mut self, out: &mut Outbox) {
        self.is_self_fenced = true;
        for (request, index, upstream) in self.staged.turn_away() {
            self.notify_upstream(request, index, upstream, Some(Code::ChainBroken), out);
        }
        let is_awaited = |chunk: &Replica| {
            let is_behind = chunk.durable < chunk.state.last_point().1 || !chunk.incoming.queue.is_empty();
            is_behind || !chunk.waiting.is_empty()
        };
        let awaited = self.chunks.iter().filter(|(_, chunk)| is_awaited(chunk)).map(|(handle, _)| *handle);
        for handle in awaited.chain(self.busy.iter().copied()).collect::<BTreeSet<_>>() {
            let chunk = &self.chunks[&handle];
            let (primary, epoch) = (chunk.config().primary, chunk.config().epoch);
            if primary == self.id {
                // The writes stay in the list of uncommitted ones, so a retry is answered, here or by another
                // primary.
                self.step_down(handle, &Refusal::new(Code::NotInSession, handle), out);
            } else if epoch.number() > 0 && !chunk.state.removed {
                self.refuse_apply(primary, handle, Code::DiskFailed, out);
            }
            self.refuse_waiting(handle, &Refusal::new(Code::NotInSession, handle), out);
        }
    }

    /// Refuses a message that would have to wait for the disk. Returns whether it did.
    pub(crate) fn refuse_while_self_fenced(&mut self, from: StoreId, msg: &Peer, out: &mut Outbox) -> bool {
        let handle: ChunkHandle = match msg {
            Peer::Forward { request, index, .. } => {
                let refused = Some(Code::ChainBroken);
                let msg = Peer::PieceStaged { request: *request, index: *index, refused };
                out.push(Output::Peer { to: from, msg, data: vec![] });
                return true;
            }
            Peer::Apply { handle, .. } | Peer::Adopt { handle, .. } => *handle,
            Peer::NewEpoch { config } => config.handle,
            _ => return false,
        };
        self.refuse_apply(from, handle, Code::DiskFailed, out);
        true
    }
}
