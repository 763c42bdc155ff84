//! The scrub reads and verifies all data of a store once in a period, a fragment at a time. The masters
//! replace a copy that does not match its checksums. After a restart of the chunkserver, it begins again.
//!
//! A corrupt copy must never become the start of a new one, not even if the masters remove it for another
//! reason, and after a restart. So the store keeps on disk which replicas are corrupt: as tombstones with the
//! epoch of the replica itself. Those of removed replicas are always higher.
//!
//! Other old copies are used without being verified before: a server that returns would need hours until its chunks have
//! all their replicas again. The scrub reads these chunks next.

use crate::chunks::Chunks;
use crate::context::timers::Timer;
use crate::io::{Outbox, Output, QueryKind};
use crate::node::Node;
use crate::replica::reads::ReadFor;
use crate::store::OnDurable;
use crate::store::format::Record;
use crate::store::read::parts_of;
use crate::store::state::ChunkState;
use common::limits::PIECE_BYTES_MAX;
use common::wire::chunk_chunk::Peer;
use common::wire::chunk_master::ReplicaRemoval;
use common::{ChunkHandle, Epoch, Mutant, Serial, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Shortest and longest pause between two reads, in milliseconds.
const PAUSE_MS: (u64, u64) = (2, 1000);
/// The same while there are chunks to read before others. So it reads at most 12.5 MiB per second, which is
/// less than copies may always use.
const PAUSE_URGENT_MS: u64 = 20;

/// A corrupt copy is reported to the masters this often, in milliseconds.
const ASK_AGAIN_MS: u64 = 500;

/// Progress of the scrub.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scrub {
    /// The next byte to read.
    at: (ChunkHandle, u32),
    /// Steps that the present pass has taken.
    steps: u64,
    /// Chunks to read before all others, and the next byte of each.
    urgent: BTreeMap<ChunkHandle, u32>,
    /// Replicas that an earlier process found corrupt. Perhaps only a read had failed, so they are reported
    /// only if this process finds the same.
    pub noted: BTreeSet<ChunkHandle>,
    reading: bool,
    /// Size of the read in progress.
    reading_bytes: u32,
    next: Time,
    /// How often all data has been read since the start.
    pub passes: u64,
    /// Bytes that were read since the start.
    pub bytes: u64,
}

impl Scrub {
    /// After the start of a store that has noted these replicas as corrupt.
    pub fn recovered(noted: BTreeSet<ChunkHandle>) -> Scrub {
        let urgent = noted.iter().map(|handle| (*handle, 0)).collect();
        Scrub { noted, urgent, ..Scrub::default() }
    }

    /// When the next read is due, unless one is in progress.
    pub fn due(&self) -> Option<Time> {
        (!self.reading).then_some(self.next)
    }

    /// Reads this chunk before others, since its data may be older than the last complete scrub.
    pub fn read_soon(&mut self, handle: ChunkHandle) {
        self.urgent.entry(handle).or_insert(0);
    }

    /// How much of the present pass is done, in thousandths, if a whole one takes this many steps. Chunks
    /// come and go meanwhile, so this is an estimate, and never says that all is done.
    fn per_mille(&self, steps: u64) -> u16 {
        (self.steps * 1000 / steps.max(1)).min(999) as u16
    }

    /// All chunks were read, and the next pass begins.
    fn end_pass(&mut self) {
        self.passes += 1;
        (self.at, self.steps) = Default::default();
    }

    /// The chunk was read up to this byte, or to its end.
    fn advance(&mut self, handle: ChunkHandle, upto: Option<u32>) {
        self.steps += u64::from(!self.urgent.contains_key(&handle));
        match (self.urgent.get_mut(&handle), upto) {
            (Some(at), Some(upto)) => *at = upto,
            (Some(_), None) => {
                self.urgent.remove(&handle);
                self.noted.remove(&handle);
            }
            (None, Some(upto)) => self.at = (handle, upto),
            (None, None) => self.at = (ChunkHandle(handle.0.saturating_add(1)), 0),
        }
    }
}

/// Takes the notes of corrupt replicas out of the tombstones that a store has recovered.
pub(crate) fn take_corrupt(
    tombstones: &mut BTreeMap<ChunkHandle, Epoch>,
    chunks: &Chunks,
) -> BTreeSet<ChunkHandle> {
    let is_note = |handle: &ChunkHandle, epoch: &mut Epoch| {
        chunks.get(handle).is_some_and(|c| !c.state.removed && c.config().epoch == *epoch)
    };
    tombstones.extract_if(.., is_note).map(|(handle, _)| handle).collect()
}

impl Node {
    /// Reads the next fragment if it is due.
    pub(crate) fn scrub(&mut self, out: &mut Outbox) {
        if self.scrub.reading || self.now < self.scrub.next || self.store.failed().is_some() {
            return;
        }
        let next = self.next_to_scrub();
        let pause = self.store.config().scrub_period_s.saturating_mul(1000) / self.scrub_steps().max(1);
        let longest = if self.scrub.urgent.is_empty() { PAUSE_MS.1 } else { PAUSE_URGENT_MS };
        self.scrub.next = self.now + Span::from_ms(pause.clamp(PAUSE_MS.0, longest));
        let Some((handle, from)) = next else { return self.scrub.end_pass() };
        let chunk = &self.chunks[&handle];
        let state = chunk.state.clone();
        if from == 0 && chunk.primary_state.is_none() {
            self.settle_tail(handle, out);
        }
        let extents = &state.extents;
        let Some((at, end)) = extents.changed(from, Serial(0), PIECE_BYTES_MAX as u32) else {
            return self.scrub.advance(handle, None);
        };
        let parts = parts_of(extents.range(at, end), at, end);
        self.scrub.advance(handle, Some(end));
        self.scrub.reading = true;
        self.scrub.reading_bytes = end - at;
        let job = self.store.read(parts, out);
        self.reads.insert(job, ReadFor::Scrub { handle });
        if let Some(result) = self.store.finish_ready(job) {
            self.read_done(job, result, out);
        }
    }

    /// About how many steps a pass takes. Each chunk can take two more than it has whole fragments: its last
    /// fragment may be short, and another step finds its end.
    fn scrub_steps(&self) -> u64 {
        self.store.used_bytes() / PIECE_BYTES_MAX as u64 + 2 * self.chunks.len() as u64
    }

    /// How much of the present pass is done, in thousandths.
    pub(crate) fn scrub_per_mille(&self) -> u16 {
        self.scrub.per_mille(self.scrub_steps())
    }

    /// The chunk to read, and from which byte on. `None` if all were read.
    fn next_to_scrub(&mut self) -> Option<(ChunkHandle, u32)> {
        while let Some((handle, from)) = self.scrub.urgent.first_key_value() {
            if self.chunks.contains_key(handle) {
                return Some((*handle, *from));
            }
            self.scrub.urgent.pop_first();
        }
        let (at, from) = self.scrub.at;
        let (handle, _) = self.chunks.range(at..).next()?;
        Some((*handle, if *handle == at { from } else { 0 }))
    }

    /// Asks the primary which writes are committed. After a restart a store does not know that of its last
    /// writes, and the primary sends its commit point only after new ones.
    fn settle_tail(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let state = &self.chunks[&handle].state;
        let (epoch, primary) = (state.config.epoch, state.config.primary);
        if state.tail.is_empty() || state.removed || epoch.number() == 0 || self.in_session().is_none() {
            return;
        }
        if primary == self.id {
            return self.query_masters(handle, QueryKind::Takeover { epoch }, out);
        }
        let nonce = self.store.next_nonce();
        out.push(Output::Peer { to: primary, msg: Peer::AskCommit { handle, epoch, nonce }, data: vec![] });
    }

    /// The fragment has been read.
    pub(crate) fn scrubbed(&mut self) {
        self.scrub.reading = false;
        self.scrub.bytes += u64::from(self.scrub.reading_bytes);
    }

    /// The copy of a chunk does not match its checksums. A replica is reported until the masters have removed
    /// it, which they do if enough others are left. Repair then creates a new one.
    pub(crate) fn found_corrupt(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get(&handle).filter(|c| c.config().epoch.number() > 0) else { return };
        let tombstone = self.tombstones.of(handle);
        if chunk.state.removed && chunk.config().epoch < tombstone && !Mutant::CorruptBase.on() {
            // An old copy is only of use as the start of a new one.
            let removal = ReplicaRemoval { handle, epoch: tombstone, discard: true };
            return self.remove(removal, OnDurable::None, out);
        }
        // A copy that builds on this one begins anew.
        if self.incoming_copies.get(&handle).is_some_and(|copy| !copy.installed) {
            self.end_copy(handle);
        }
        self.must_be_replaced(handle);
        self.report_corrupt(handle, out);
    }

    /// This replica must be replaced. It is reported until the masters have removed it.
    pub(crate) fn must_be_replaced(&mut self, handle: ChunkHandle) {
        if self.corrupt_chunks.insert(handle) {
            self.scrub.noted.remove(&handle);
            self.note_corrupt(handle);
            self.timer(self.now + Span::from_ms(ASK_AGAIN_MS), Timer::Corrupt(handle));
        }
    }

    /// Whether the copy of a chunk was found corrupt, by this process or an earlier one.
    pub(crate) fn is_corrupt(&self, handle: ChunkHandle) -> bool {
        self.corrupt_chunks.contains(&handle) || self.scrub.noted.contains(&handle)
    }

    /// Notes on disk that a replica is corrupt. The note holds for one epoch.
    pub(crate) fn note_corrupt(&mut self, handle: ChunkHandle) {
        let ChunkState { config, removed, .. } = &*self.chunks[&handle].state;
        if !removed {
            self.store.record(&Record::Removed { handle, epoch: config.epoch }, OnDurable::None);
        }
    }

    /// The notes of all corrupt replicas, for the checkpoint.
    pub(crate) fn corruption_notes(&self) -> impl Iterator<Item = (ChunkHandle, Epoch)> {
        let handles = self.corrupt_chunks.iter().chain(&self.scrub.noted);
        let chunks = handles.filter_map(|handle| self.chunks.get(handle)).filter(|c| !c.state.removed);
        chunks.map(|c| (c.config().handle, c.config().epoch))
    }

    fn report_corrupt(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get(&handle) else { return };
        let epoch = chunk.config().epoch;
        let is_unsettled =
            (self.busy.contains(&handle) || !chunk.waiting.is_empty()) && !self.is_stuck(handle);
        if !chunk.state.removed && !is_unsettled && self.in_session().is_some() {
            self.query_masters(handle, QueryKind::Corrupt { epoch }, out);
        }
    }

    /// Reports a corrupt copy again, unless it was removed.
    pub(crate) fn report_corrupt_again(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        if self.corrupt_chunks.contains(&handle) {
            self.timer(self.now + Span::from_ms(ASK_AGAIN_MS), Timer::Corrupt(handle));
            self.report_corrupt(handle, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_counts_the_steps_of_the_present_pass() {
        let mut scrub = Scrub::default();
        assert_eq!(scrub.per_mille(0), 0, "the store is empty");
        scrub.advance(ChunkHandle(1), Some(100));
        scrub.advance(ChunkHandle(1), None);
        assert_eq!(scrub.per_mille(8), 250);
        scrub.read_soon(ChunkHandle(9));
        scrub.advance(ChunkHandle(9), Some(100));
        scrub.advance(ChunkHandle(9), None);
        assert_eq!(scrub.per_mille(8), 250, "the pass reads that chunk again");
        assert_eq!(scrub.per_mille(1), 999, "chunks were deleted");
        scrub.end_pass();
        assert_eq!(scrub.per_mille(8), 0);
    }
}
