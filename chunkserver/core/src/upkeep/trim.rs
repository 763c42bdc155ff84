//! Frees the blocks behind the end of a truncated chunk.
//!
//! The masters shorten a sealed chunk only when no snapshot needs the rest, and never lengthen it again, not
//! even in a recovery from a backup. So each replica can free the data beyond the length in its
//! configuration, without coordination. It keeps its own length and its records, so that takeovers, forks and
//! copies work between trimmed replicas and others. It refuses reads of the dropped part, which would
//! otherwise pass for a hole (`ChunkState::stored_length`).
//!
//! Like a move (`mover.rs`), this changes the index without a record in the log, and the blocks are free
//! after two checkpoints. After a crash in between, the chunk is trimmed again.

use crate::chunks::Chunks;
use crate::context::Context;
use crate::io::QueryKind;
use crate::store::alloc::Blocks;
use crate::store::state::ChunkState;
use common::wire::chunk_master::{CopyList, ListedCopy};
use common::{ChunkHandle, Mutant, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Truncated data stays for this long, so that reads which have begun before the truncation can end.
const TRIM_DELAY: Span = Span::from_ms(10_000);
/// Extra delay of the first round, to batch truncations that follow shortly.
const BATCH_DELAY: Span = Span::from_ms(5000);
/// Least time between two rounds. Each one costs two checkpoints of the whole index.
const ROUND_EVERY: Span = Span::from_ms(30_000);
/// A chunk is not trimmed for fewer bytes than this.
const TRIM_BYTES_MIN: u32 = 64 << 10;
const ROUND_CHUNKS_MAX: usize = 16_384;
/// The masters are asked for the lengths of at most this many chunks at a time, and this often.
const QUERIES_MAX: usize = 64;
const QUERY_INTERVAL: Span = Span::from_ms(100);

/// The chunks that may have data beyond their truncated length.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trims {
    /// Chunks for which the masters may have a shorter length than the local configuration.
    stale_lengths: BTreeSet<ChunkHandle>,
    next_query_at: Time,
    /// Chunks with data beyond their length, and the earliest time to trim each.
    due_at: BTreeMap<ChunkHandle, Time>,
    next_round_at: Time,
    /// The checkpoints that it takes until the blocks of the last round are free.
    checkpoints_left: u8,
}

/// Whether trimming the replica to the length `sealed` would free at least `TRIM_BYTES_MIN`.
fn is_worth_trimming(state: &ChunkState, sealed: Option<u64>) -> bool {
    let is_replica = !state.removed && !state.config.handle.is_strip();
    let end = sealed.and_then(|sealed| state.extents.end_after_trim(sealed as u32));
    is_replica && end.is_some_and(|end| state.extents.end() - end >= TRIM_BYTES_MIN)
}

/// Whether a write from before the truncation has yet to be committed.
fn has_write_behind_end(state: &ChunkState) -> bool {
    let end = state.config.sealed.unwrap_or(u64::MAX);
    state.tail.iter().any(|record| record.op.offset + u64::from(record.op.len) > end)
}

impl Trims {
    /// Finds the chunks to trim after recovery.
    pub fn recovered(chunks: &Chunks) -> Trims {
        let truncated = chunks.iter().filter(|chunk| is_worth_trimming(&chunk.state, chunk.config().sealed));
        Trims { due_at: truncated.map(|chunk| (chunk.handle(), Time(0))).collect(), ..Trims::default() }
    }

    /// The masters report that a file was truncated within this chunk.
    pub fn on_truncated(&mut self, handle: ChunkHandle, chunks: &Chunks) {
        if chunks.get(handle).is_some_and(|chunk| is_worth_trimming(&chunk.state, Some(1))) {
            self.stale_lengths.insert(handle);
        }
    }

    /// Checks a page of the inventory for truncations that this store has missed.
    pub fn on_list(&mut self, list: &CopyList, chunks: &Chunks, now: Time) {
        for copy in &list.copies {
            if let ListedCopy::Replica(config) = copy
                && chunks
                    .get(config.handle)
                    .is_some_and(|chunk| is_worth_trimming(&chunk.state, config.sealed))
            {
                self.stale_lengths.insert(config.handle);
                self.on_config(config.handle, chunks, now);
            }
        }
    }

    /// Schedules a trim if the replica's new configuration has shortened it.
    pub fn on_config(&mut self, handle: ChunkHandle, chunks: &Chunks, now: Time) {
        if chunks.get(handle).is_some_and(|chunk| is_worth_trimming(&chunk.state, chunk.config().sealed)) {
            if self.due_at.is_empty() {
                // Delay the round, to batch the truncations of the next few seconds.
                self.next_round_at = self.next_round_at.max(now + TRIM_DELAY + BATCH_DELAY);
            }
            self.due_at.entry(handle).or_insert(now + TRIM_DELAY);
        }
    }

    /// Makes all scheduled trims due at once.
    pub fn force(&mut self) {
        self.due_at.values_mut().for_each(|due| *due = Time(0));
        self.next_round_at = Time(0);
    }

    /// Asks the masters for the next outdated configurations. If a response is lost, the next inventory finds
    /// the truncation.
    pub fn ask_masters(&mut self, chunks: &mut Chunks, cx: &mut Context) {
        if self.stale_lengths.is_empty() || cx.now < self.next_query_at || cx.current_lease().is_none() {
            return;
        }
        self.next_query_at = cx.now + QUERY_INTERVAL;
        // The answer to an open query may be older than the truncation.
        let is_free = |handle: &ChunkHandle| chunks.get(*handle).is_none_or(|chunk| !chunk.has_open_query());
        for handle in self.stale_lengths.extract_if(.., is_free).take(QUERIES_MAX).collect::<Vec<_>>() {
            if let Some(mut replica) = chunks.open(handle).filter(|replica| !replica.chunk.state.removed) {
                replica.chunk.query_masters(QueryKind::Confirm, cx);
            }
        }
    }

    /// Trims the chunks that are due, if it is time for a round, and returns the blocks that they have given
    /// up. No checkpoint may be in progress.
    pub(super) fn run_round(&mut self, chunks: &mut Chunks, cx: &Context) -> Vec<Blocks> {
        if self.due_at.is_empty() || cx.now < self.next_round_at || self.checkpoints_left > 0 {
            return vec![];
        }
        self.next_round_at = cx.now + ROUND_EVERY;

        // Skip chunks with a queued `Install` record: it lists all their extents, so a replay would restore
        // the trimmed blocks.
        let installing: BTreeSet<_> = cx.store.pending_installs().collect();
        let is_due = |handle: &ChunkHandle, due: &mut Time| {
            let may_grow = chunks.get(*handle).is_some_and(|chunk| has_write_behind_end(&chunk.state));
            *due <= cx.now && !installing.contains(handle) && !may_grow
        };

        let mut blocks = vec![];
        for (handle, _) in self.due_at.extract_if(.., is_due).take(ROUND_CHUNKS_MAX).collect::<Vec<_>>() {
            let Some(mut chunk) = chunks.open(handle).map(|replica| replica.chunk) else { continue };
            let sealed =
                chunk.config().sealed.filter(|sealed| is_worth_trimming(&chunk.state, Some(*sealed)));
            if let Some(sealed) = sealed {
                let length = if Mutant::TrimmedTooFar.on() { sealed.div_ceil(2) } else { sealed };
                blocks.extend(chunk.state_mut().extents.trim(length as u32));
            }
        }

        self.checkpoints_left = if blocks.is_empty() { 0 } else { 2 };
        blocks
    }

    /// Whether blocks wait for a checkpoint.
    pub(super) fn needs_checkpoint(&self) -> bool {
        self.checkpoints_left > 0
    }

    /// A checkpoint is durable. Returns whether that frees the blocks of a round.
    pub(super) fn on_checkpoint_durable(&mut self) -> bool {
        let frees = self.checkpoints_left == 1;
        self.checkpoints_left = self.checkpoints_left.saturating_sub(1);
        frees
    }
}
