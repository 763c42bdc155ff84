//! Copies the last live replica of a chunk while the others do not answer. It has every acknowledged write,
//! but cannot tell which of its uncommitted records were acknowledged. So the joining replica gets these
//! records, too, like a secondary, and the takeover in the next epoch commits them.

use super::joining::PendingJoin;
use super::takeover::TakeoverPhase;
use crate::context::Context;
use crate::replica::{Chunk, Primary};
use common::limits::{APPLY_TIMEOUT_MS, CHUNK_WINDOW};
use common::{Serial, Span, Time};

/// Records that the joining replica has not confirmed are sent again after this time.
const RETRANSMIT_MS: u64 = 500;

impl Primary {
    /// Whether the chunk makes no progress because a replica does not answer: a takeover, a commit or a fork
    /// waits for it.
    pub fn is_stuck(&self, chunk: &Chunk, now: Time) -> bool {
        let is_late = |since: Time| now >= since + Span::from_ms(APPLY_TIMEOUT_MS);
        match &self.phase {
            TakeoverPhase::Serving => {
                let forks_since =
                    self.pauses.forking.as_ref().and_then(|forking| forking.awaiting_replicas_since());
                !chunk.state.tail.is_empty() && is_late(self.progress_at) || forks_since.is_some_and(is_late)
            }
            TakeoverPhase::Collecting { durable_here, .. } => *durable_here && is_late(self.progress_at),
            TakeoverPhase::Aligning { .. } => is_late(self.progress_at),
            // The records of this store change until the takeover has fetched all.
            TakeoverPhase::Fetching { .. } => false,
        }
    }
}

impl PendingJoin {
    /// Sends the joining replica the uncommitted records after the last one that it has.
    pub fn send_tail(&mut self, chunk: &Chunk, after: Serial, cx: &mut Context) {
        let is_under_way =
            |(upto, at): (Serial, Time)| after < upto && cx.now < at + Span::from_ms(RETRANSMIT_MS);
        if self.tail_sent.is_some_and(is_under_way) {
            return;
        }
        let upto = chunk.state.last_point().1.min(Serial(after.0 + CHUNK_WINDOW as u64));
        self.tail_sent = Some((upto, cx.now));
        for (msg, data) in chunk.state.apply_messages(after.next(), None).take(CHUNK_WINDOW) {
            cx.send_data(self.replica, msg, data);
        }
    }
}
