//! Copies the last live replica of a chunk while the others do not answer. It has every acknowledged write,
//! but cannot tell which of its uncommitted records were acknowledged. So the joining replica gets these
//! records, too, like a secondary, and the takeover in the next epoch commits them.

use crate::io::{Outbox, Output};
use crate::node::Node;
use crate::replica::primary::takeover::TakeoverPhase;
use common::limits::{APPLY_TIMEOUT_MS, CHUNK_WINDOW};
use common::wire::chunk_chunk::LogPoint;
use common::{ChunkHandle, Serial, Span, StoreId, Time};

/// Records that the joining replica has not confirmed are sent again after this time.
const SEND_AGAIN_MS: u64 = 500;

impl Node {
    /// Whether a chunk of which this store is the primary makes no progress because a replica does not
    /// answer: a takeover, a commit or a fork waits for it.
    pub(crate) fn is_stuck(&self, handle: ChunkHandle) -> bool {
        let chunk = &self.chunks[&handle];
        let Some(primary) = &chunk.primary_state else { return false };
        let is_late = |since: Time| self.now >= since + Span::from_ms(APPLY_TIMEOUT_MS);
        match &primary.phase {
            TakeoverPhase::Serving => {
                let forks_since = primary.forking.as_ref().and_then(|forking| forking.made_since());
                !chunk.state.tail.is_empty() && is_late(primary.progress) || forks_since.is_some_and(is_late)
            }
            TakeoverPhase::Collecting { durable_here, .. } => *durable_here && is_late(primary.progress),
            TakeoverPhase::Aligning { .. } => is_late(primary.progress),
            // The records of this store change until the takeover has fetched all.
            TakeoverPhase::Fetching { .. } => false,
        }
    }

    /// Sends the joining replica the uncommitted records after the last one that it has.
    pub(crate) fn send_tail(
        &mut self,
        replica: StoreId,
        handle: ChunkHandle,
        after: LogPoint,
        out: &mut Outbox,
    ) {
        let now = self.now;
        let Some(chunk) = self.chunks.get_mut(&handle) else { return };
        let Some(joining) = chunk.primary_state.as_mut().and_then(|primary| primary.joining.as_mut()) else {
            return;
        };
        let is_under_way =
            |(upto, at): (Serial, Time)| after.1 < upto && now < at + Span::from_ms(SEND_AGAIN_MS);
        if joining.tail_sent.is_some_and(is_under_way) {
            return;
        }
        let upto = chunk.state.last_point().1.min(Serial(after.1.0 + CHUNK_WINDOW as u64));
        joining.tail_sent = Some((upto, now));
        for (msg, data) in chunk.state.applies(after.1.next(), None).take(CHUNK_WINDOW) {
            out.push(Output::Peer { to: replica, msg, data });
        }
    }
}
