//! Self-fencing: a store whose disk stalls takes itself out of service. It refuses everything that waits for
//! it, so that its chunks continue on other stores. Disk operations in progress end when the disk works
//! again. The store's lease must end here first, and at the masters after that. In the other order, the store
//! could answer reads with old data while others write.

use crate::context::{Upstream, refused};
use crate::node::Node;
use common::wire::chunk_chunk::Peer;
use common::{Code, StoreId};
use std::collections::BTreeSet;

impl Node {
    pub(super) fn self_fence(&mut self) {
        self.is_self_fenced = true;
        self.cx.refuse_reads(Code::NotInSession);
        let unwritten = self.cx.staged.abort_unwritten();
        self.cx.break_chains(unwritten);
        let awaited = self.chunks.iter().filter(|chunk| chunk.has_waiters()).map(|chunk| chunk.handle());
        for handle in awaited.chain(self.cx.lists.busy.iter().copied()).collect::<BTreeSet<_>>() {
            self.with_replica(handle, |replica, cx| {
                let primary = replica.chunk.config().primary;
                if primary == cx.id {
                    // The writes stay in the list of uncommitted ones, so a retry is answered, here or by
                    // another primary.
                    replica.step_down(Code::NotInSession, cx);
                } else if !replica.chunk.is_placeholder() && !replica.chunk.state.removed {
                    replica.chunk.refuse_apply(primary, Code::DiskFailed, cx);
                }
                replica.chunk.refuse_waiting(refused(Code::NotInSession, handle), cx);
            });
        }
    }

    /// Refuses a message that would have to wait for the disk. Returns whether it did.
    pub(super) fn refuse_while_self_fenced(&mut self, from: StoreId, msg: &Peer) -> bool {
        match *msg {
            Peer::Forward { request, index, .. } => {
                self.cx.break_chains(vec![(request, index, Upstream::Store(from))])
            }
            Peer::Apply { handle, .. } | Peer::Adopt { handle, .. } => {
                self.refuse_apply(from, handle, Code::DiskFailed)
            }
            Peer::NewEpoch { ref config } => self.refuse_apply(from, config.handle, Code::DiskFailed),
            _ => return false,
        }
        true
    }
}
