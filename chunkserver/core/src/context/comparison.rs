//! Compares a replica with the others of its chunk before it answers its first read in a process.
//!
//! The disk may have been set back to an image that lacks only the last writes, of which the masters know nothing
//! (`position.rs`). But every acknowledged write is on all replicas. So a replica is complete if no other one has a later
//! record. If one has, that record may just be on its way here, and the primary's commit point decides.
//!
//! The comparison changes nothing on any disk. If no other replica answers, the store serves what it has, and goes on asking.

use crate::context::timers::Timer;
use crate::io::{Outbox, Output};
use crate::node::{ClientRequest, Node, handle_of, reply};
use common::limits::APPLY_TIMEOUT_MS;
use common::wire::chunk_chunk::{ASK_LAST_RECORD, LogPoint, Peer};
use common::wire::client_chunk::ClientChunkReply;
use common::{ChunkHandle, Code, Mutant, Refusal, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// The question is repeated this often, since connections to a store that has just started are still being made.
const ASK_AGAIN: Span = Span::from_ms(APPLY_TIMEOUT_MS / 5);

/// If no replica at all has answered, a store counts as silent for only this long. It may have been started since.
const SILENCE_KNOWN: Span = Span::from_ms(2 * APPLY_TIMEOUT_MS);

/// Whether a replica has all writes that were acknowledged before this process began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Completeness {
    /// It was not compared with another replica yet.
    Unchecked,
    /// Another replica has a later record, which may be committed.
    Doubtful,
    Complete,
    /// It lacks a committed record. It answers no read, and the masters replace it.
    Incomplete,
}

/// A question to the other replicas of a chunk.
#[derive(Clone, Debug)]
struct Question {
    nonce: u64,
    began: Time,
    awaited: Vec<StoreId>,
    has_answer: bool,
}

/// The comparisons that are in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct Comparisons {
    open: BTreeMap<ChunkHandle, Question>,
    /// Stores that have not answered their last question, and when that ended: they are down, or of an earlier build.
    /// They are still asked, but reads do not wait for them.
    silent: BTreeMap<StoreId, Time>,
}

impl Comparisons {
    /// Whether reads of this chunk wait for an answer. A store that was just started may have outdated addresses, so
    /// failed connections alone do not end the wait.
    fn awaits_answer(&self, handle: ChunkHandle, unreachable: &BTreeSet<StoreId>) -> bool {
        let Some(question) = self.open.get(&handle) else { return false };
        let is_away = |peer| match self.silent.get(peer) {
            Some(since) => question.has_answer || question.began < *since + SILENCE_KNOWN,
            None => question.has_answer && unreachable.contains(peer),
        };
        !question.awaited.iter().all(is_away)
    }
}

impl Node {
    /// Returns the request unless this replica is incomplete, or must be compared first.
    pub(crate) fn require_compared(&mut self, ask: ClientRequest, out: &mut Outbox) -> Option<ClientRequest> {
        let handle = handle_of(&ask.msg);
        let chunk = &self.chunks[&handle];
        let is_older = self.first_chunk.is_some_and(|first| handle < first) && !Mutant::ReadUncompared.on();
        match chunk.completeness {
            Completeness::Incomplete => {
                let why = format!("{handle} on {} lacks acknowledged writes, and is being replaced", self.id);
                reply(&ask, ClientChunkReply::Refused(Refusal::new(Code::Reconfiguring, why)), out);
                return None;
            }
            Completeness::Unchecked if is_older && !chunk.is_authoritative() => {}
            _ => return Some(ask),
        }
        let awaited: Vec<_> = chunk.config().members.iter().copied().filter(|m| *m != self.id).collect();
        if !awaited.is_empty() && !self.comparisons.open.contains_key(&handle) {
            let (nonce, began) = (self.store.next_nonce(), self.now);
            self.comparisons.open.insert(handle, Question { nonce, began, awaited, has_answer: false });
            self.ask_last_record(handle, out);
        }
        if !self.comparisons.awaits_answer(handle, &self.unreachable_peers) {
            return Some(ask);
        }
        self.park(handle, ask, out);
        None
    }

    fn ask_last_record(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Question { nonce, ref awaited, .. } = self.comparisons.open[&handle];
        for &to in awaited {
            let msg = Peer::AskCommit { handle, epoch: ASK_LAST_RECORD, nonce };
            out.push(Output::Peer { to, msg, data: vec![] });
        }
        self.timer(self.now + ASK_AGAIN, Timer::Compare(handle));
    }

    /// Another replica asks for the last record on this store.
    pub(crate) fn tell_last_record(&self, to: StoreId, handle: ChunkHandle, nonce: u64, out: &mut Outbox) {
        let last = self.chunks.get(&handle).map(|chunk| chunk.state.last_point());
        out.push(Output::Peer { to, msg: Peer::LastRecord { handle, nonce, last }, data: vec![] });
    }

    /// Another replica has answered.
    pub(crate) fn on_last_record(
        &mut self,
        from: StoreId,
        (handle, nonce): (ChunkHandle, u64),
        last: Option<LogPoint>,
    ) {
        self.comparisons.silent.remove(&from);
        let Some(question) = self.comparisons.open.get_mut(&handle).filter(|q| q.nonce == nonce) else {
            return;
        };
        question.awaited.retain(|peer| *peer != from);
        question.has_answer = true;
        if last > self.chunks.get(&handle).map(|chunk| chunk.state.last_point()) {
            self.end_comparison(handle, Completeness::Doubtful);
        } else if !self.comparisons.awaits_answer(handle, &self.unreachable_peers) {
            self.end_comparison(handle, Completeness::Complete);
        }
    }

    /// Repeats a question, or ends it without the missing answers.
    pub(crate) fn on_comparison_timer(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Some(question) = self.comparisons.open.get(&handle) else { return };
        let is_over = self.now >= question.began + Span::from_ms(APPLY_TIMEOUT_MS);
        if is_over {
            self.comparisons.silent.extend(question.awaited.iter().map(|peer| (*peer, self.now)));
        }
        if question.has_answer && !self.comparisons.awaits_answer(handle, &self.unreachable_peers) {
            self.end_comparison(handle, Completeness::Complete);
        } else if is_over {
            self.end_comparison(handle, Completeness::Unchecked);
        } else {
            self.ask_last_record(handle, out);
        }
    }

    fn end_comparison(&mut self, handle: ChunkHandle, result: Completeness) {
        self.comparisons.open.remove(&handle);
        if let Some(chunk) =
            self.chunks.get_mut(&handle).filter(|c| c.completeness == Completeness::Unchecked)
        {
            chunk.completeness = result;
            self.chunks.touch(handle);
        }
        self.resume(handle);
    }

    /// Another replica has committed a record that this one lacks, although a commit needs all of them.
    pub(crate) fn found_incomplete(&mut self, handle: ChunkHandle) {
        self.chunks.get_mut(&handle).expect("the caller found the chunk").completeness =
            Completeness::Incomplete;
        self.chunks.touch(handle);
        self.must_be_replaced(handle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_waits_again_for_replicas_that_were_down_a_while_ago() {
        let (handle, peers, gave_up) = (ChunkHandle(1), [StoreId(2), StoreId(3)], Time(1));
        let waits = |began, has_answer| {
            let question = Question { nonce: 1, began, awaited: peers.to_vec(), has_answer };
            let silent = peers.map(|peer| (peer, gave_up)).into();
            Comparisons { open: [(handle, question)].into(), silent }.awaits_answer(handle, &BTreeSet::new())
        };
        assert!(!waits(gave_up, false), "the only live replica serves reads");
        assert!(waits(gave_up + SILENCE_KNOWN, false), "the others may have been started since");
        assert!(!waits(gave_up + SILENCE_KNOWN, true), "one answer is enough");
    }
}
