//! Compares a replica with the others of its chunk before it answers its first read in a process.
//!
//! The disk may have been set back to an image that lacks only the last writes, of which the masters know
//! nothing (`position.rs`). But every acknowledged write is on all replicas. So a replica is complete if no
//! other one has a later record. If one has, that record may just be on its way here, and the primary's
//! commit point decides.
//!
//! The comparison changes nothing on any disk. If no other replica answers, the store serves what it has, and
//! goes on asking.

use crate::context::{Context, Timer};
use common::limits::APPLY_TIMEOUT_MS;
use common::wire::chunk_chunk::{ASK_LAST_RECORD, Peer};
use common::{ChunkHandle, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Retry interval of the request for the last record. Connections to a store that has just started may not
/// exist yet.
const RETRY_INTERVAL: Span = Span::from_ms(APPLY_TIMEOUT_MS / 5);

/// How long reads skip waiting for a store that timed out, if no other replica has replied. The store may
/// have restarted since.
const SILENT_PEER_TTL: Span = Span::from_ms(2 * APPLY_TIMEOUT_MS);

/// Whether a replica has all writes that were acknowledged before this process began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Completeness {
    /// The replica was not compared with another replica yet.
    Unchecked,
    /// Another replica has a later record, which may be committed.
    PossiblyBehind,
    Complete,
    /// The replica lacks a committed record. It answers no read, and the masters replace it.
    Incomplete,
}

/// A pending request to the other replicas of a chunk for their last record.
#[derive(Clone, Debug)]
struct PendingComparison {
    nonce: u64,
    began: Time,
    awaited_stores: Vec<StoreId>,
    has_answer: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Comparisons {
    pending: BTreeMap<ChunkHandle, PendingComparison>,
    /// Stores whose last request timed out, and when: they are down, or run an older build. They still get
    /// requests, but reads do not wait for them.
    silent_since: BTreeMap<StoreId, Time>,
}

impl Comparisons {
    /// Whether reads of this chunk wait for an answer. A store that was just started may have outdated
    /// addresses, so failed connections alone do not end the wait.
    fn awaits_answer(&self, handle: ChunkHandle, unreachable: &BTreeSet<StoreId>) -> bool {
        let Some(comparison) = self.pending.get(&handle) else { return false };
        let is_away = |peer| match self.silent_since.get(peer) {
            Some(since) => comparison.has_answer || comparison.began < *since + SILENT_PEER_TTL,
            None => comparison.has_answer && unreachable.contains(peer),
        };
        !comparison.awaited_stores.iter().all(is_away)
    }
}

impl Context {
    /// Asks these replicas for their last record, unless that is in progress. Returns whether reads must wait
    /// for an answer.
    pub fn compare_replicas(&mut self, handle: ChunkHandle, awaited: Vec<StoreId>) -> bool {
        if !awaited.is_empty() && !self.comparisons.pending.contains_key(&handle) {
            let nonce = self.store.next_nonce();
            let began = self.now;
            self.comparisons.pending.insert(
                handle,
                PendingComparison { nonce, began, awaited_stores: awaited, has_answer: false },
            );
            self.request_last_record(handle);
        }
        self.comparisons.awaits_answer(handle, &self.peers.unreachable)
    }

    fn request_last_record(&mut self, handle: ChunkHandle) {
        let PendingComparison { nonce, awaited_stores: awaited, .. } =
            self.comparisons.pending[&handle].clone();
        for to in awaited {
            self.send(to, Peer::AskCommit { handle, epoch: ASK_LAST_RECORD, nonce });
        }
        self.timers.set(self.now + RETRY_INTERVAL, Timer::RetryComparison(handle));
    }

    /// Another replica has answered, and `is_ahead` if it has a later record than this store. Returns the
    /// result if that ends the comparison.
    pub fn on_last_record(
        &mut self,
        from: StoreId,
        handle: ChunkHandle,
        nonce: u64,
        is_ahead: bool,
    ) -> Option<Completeness> {
        self.comparisons.silent_since.remove(&from);
        let comparison = self.comparisons.pending.get_mut(&handle).filter(|q| q.nonce == nonce)?;
        comparison.awaited_stores.retain(|peer| *peer != from);
        comparison.has_answer = true;
        if !is_ahead && self.comparisons.awaits_answer(handle, &self.peers.unreachable) {
            return None;
        }
        self.comparisons.pending.remove(&handle);
        Some(if is_ahead { Completeness::PossiblyBehind } else { Completeness::Complete })
    }

    /// Retries the request, or ends the comparison without the missing replies and returns its result.
    pub fn on_comparison_timer(&mut self, handle: ChunkHandle) -> Option<Completeness> {
        let comparison = self.comparisons.pending.get(&handle)?;
        let is_over = self.now >= comparison.began + Span::from_ms(APPLY_TIMEOUT_MS);
        if is_over {
            self.comparisons
                .silent_since
                .extend(comparison.awaited_stores.iter().map(|peer| (*peer, self.now)));
        }
        let is_complete =
            comparison.has_answer && !self.comparisons.awaits_answer(handle, &self.peers.unreachable);
        if !is_complete && !is_over {
            self.request_last_record(handle);
            return None;
        }
        self.comparisons.pending.remove(&handle);
        Some(if is_complete { Completeness::Complete } else { Completeness::Unchecked })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_waits_again_for_replicas_that_were_down_a_while_ago() {
        let handle = ChunkHandle(1);
        let peers = [StoreId(2), StoreId(3)];
        let gave_up = Time(1);
        let waits = |began, has_answer| {
            let comparison =
                PendingComparison { nonce: 1, began, awaited_stores: peers.to_vec(), has_answer };
            let silent = peers.map(|peer| (peer, gave_up)).into();
            Comparisons { pending: [(handle, comparison)].into(), silent_since: silent }
                .awaits_answer(handle, &BTreeSet::new())
        };
        assert!(!waits(gave_up, false), "the only live replica serves reads");
        assert!(waits(gave_up + SILENT_PEER_TTL, false), "the others may have been started since");
        assert!(!waits(gave_up + SILENT_PEER_TTL, true), "one answer is enough");
    }
}
