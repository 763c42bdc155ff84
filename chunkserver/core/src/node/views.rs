//! Read-only views of a node between its steps: statistics, chunks, and a check of its invariants.

use crate::io::{LinkUse, ScrubCursor, Stage};
use crate::node::Node;
use crate::store::Store;
use crate::store::alloc::Blocks;
use crate::store::index::Extent;
use common::metrics::Histogram;
use common::wire::ChunkConfig;
use common::wire::chunk_master::ReportedChunk;
use common::wire::figures::DiskTimes;
use common::wire::strips::ReportedStrip;
use common::{ChunkHandle, Epoch, Serial, StoreId, Time};
use std::ops::Bound;

/// A chunk as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkView {
    pub config: ChunkConfig,
    /// Length of the committed data in bytes.
    pub length: u64,
    /// All writes up to this one are known to be committed.
    pub committed: Serial,
    /// All writes up to this one are durable on this store.
    pub durable: Serial,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of replicas and strips.
    pub chunks: u64,
    /// Bytes used by data in extents.
    pub used_bytes: u64,
    /// Free bytes in the existing segments for new writes of any length, including those that compaction is
    /// about to free.
    pub usable_bytes: u64,
    /// Free bytes in runs that are too short for large writes until compaction has merged them.
    pub stranded_bytes: u64,
    /// Number of segments that can still be allocated, if the disk has space for them.
    pub segments_left: u32,
    /// Bytes of the log since the last checkpoint.
    pub log_bytes: u64,
    /// Everything that the store has acknowledged is before this position of its log.
    pub log_position: u64,
    pub staged_bytes: u64,
    pub last_snapshot: u64,
    /// Number of chunks that are being copied to this store.
    pub incoming_copies: u64,
    /// Bytes copied to this store since its process started.
    pub copied_bytes: u64,
    /// Current limit for copies to and from this store, in bytes per second. It protects the latency of
    /// clients. 0 means no limit.
    pub copy_rate: u64,
    /// Bytes defragmented since the process started.
    pub defragmented_bytes: u64,
    /// Bytes that compaction has moved since the process started.
    pub compacted_bytes: u64,
    /// Number of complete scrubs since the process started.
    pub scrubs: u64,
    /// Bytes that the scrub has read since the process started.
    pub scrubbed_bytes: u64,
    /// How much of the scrub's present pass is done, in thousandths.
    pub scrub_per_mille: u16,
    pub scrub_cursor: ScrubCursor,
    pub corrupt_reads: u64,
    pub tombstones: u64,
    /// Writes committed as the primary since the process started.
    pub writes_as_primary: u64,
    /// Writes committed as a secondary since the process started.
    pub writes_as_secondary: u64,
    /// Bytes of the writes committed since the process started.
    pub written_bytes: u64,
    /// Numbers of records in the batches of the log.
    pub batch_sizes: Histogram,
    pub disk_times: DiskTimes,
}

impl Stats {
    /// The statistics that are known before the store has registered.
    pub fn of(store: &Store) -> Stats {
        Stats {
            used_bytes: store.used_bytes(),
            usable_bytes: store.usable_bytes(),
            stranded_bytes: store.stranded_bytes(),
            segments_left: store.segments_left(),
            log_bytes: store.log.used_bytes(),
            log_position: store.log.acked_position(),
            batch_sizes: store.log.batch_sizes,
            disk_times: store.queue.times(),
            ..Stats::default()
        }
    }
}

impl Node {
    /// A chunk as administrators see it. `None` if the store does not have it.
    pub fn chunk_view(&self, handle: ChunkHandle) -> Option<ChunkView> {
        let chunk = self.chunks.get(handle)?;
        Some(ChunkView {
            config: chunk.config().clone(),
            length: chunk.state.length as u64,
            committed: chunk.state.committed(),
            durable: chunk.durable,
        })
    }

    /// The blocks that contain the committed data of a chunk, for tests that damage it.
    pub fn blocks_of(&self, handle: ChunkHandle) -> Vec<Blocks> {
        let extents = self.chunks.get(handle).map(|chunk| &chunk.state.extents);
        extents.into_iter().flat_map(|extents| extents.iter()).filter_map(Extent::blocks).collect()
    }

    /// The copies on this store with a handle after `after`, in order. Masters need the list when they are
    /// recovered.
    pub fn chunks_after(&self, after: ChunkHandle) -> impl Iterator<Item = ReportedChunk> {
        let later = self.chunks.range((Bound::Excluded(after), Bound::Unbounded));
        let later = later.take_while(|chunk| !chunk.handle().is_strip());
        later.filter(|chunk| !chunk.is_placeholder()).map(|chunk| chunk.state.to_report())
    }

    /// Like `chunks_after`, for strips, whose handles follow those of all chunks.
    pub fn strips_after(&self, after: ChunkHandle) -> impl Iterator<Item = ReportedStrip> {
        let later =
            self.chunks.range((Bound::Excluded(after.max(ChunkHandle::HOLE.strip(0))), Bound::Unbounded));
        later.filter_map(|chunk| chunk.state.to_strip_report())
    }

    /// The lowest epoch in which the store accepts this replica or strip.
    pub fn tombstone(&self, copy: ChunkHandle) -> Epoch {
        self.cx.tombstones.min_epoch(copy)
    }

    /// Number of the latest snapshot that the store knows of. Each message to another store carries it.
    pub fn snapshot(&self) -> u64 {
        self.cx.last_snapshot
    }

    /// The last replica that alone delayed the chunk's writes, and since when. `None` if this store is not
    /// the chunk's primary, or there was no such replica.
    pub fn last_straggler(&self, handle: ChunkHandle) -> Option<(StoreId, Time)> {
        self.chunks.get(handle)?.primary()?.last_straggler()
    }

    /// The stages that the last step has reached, in order. There are none before `Input::RecordStages`.
    pub fn stages(&self) -> &[Stage] {
        self.cx.stages.as_deref().unwrap_or_default()
    }

    /// How the store uses its server's link. The bytes are those since the node was made.
    pub fn link_use(&self) -> LinkUse {
        self.cx.link_share.link_use()
    }

    pub fn stats(&self) -> Stats {
        let cx = &self.cx;
        let scrub = &self.upkeep.scrub;
        // Count the space that compaction is about to free as free, or the store would look fuller to the
        // masters while it compacts.
        let store = Stats::of(&cx.store);
        let freeing = self.upkeep.mover.compaction.freeing_bytes();

        Stats {
            used_bytes: store.used_bytes.saturating_sub(freeing),
            usable_bytes: store.usable_bytes + freeing,
            chunks: self.chunks.len() as u64,
            staged_bytes: cx.staged.bytes() as u64,
            last_snapshot: cx.last_snapshot,
            incoming_copies: (self.incoming.count() + self.strips.builds()) as u64,
            copied_bytes: cx.counters.copied_bytes,
            copy_rate: cx.copy_throttle.rate().unwrap_or(0),
            defragmented_bytes: cx.counters.defragmented_bytes,
            compacted_bytes: cx.counters.compacted_bytes,
            scrubs: scrub.passes,
            scrub_cursor: scrub.cursor(),
            scrubbed_bytes: scrub.scrubbed_bytes,
            scrub_per_mille: scrub.progress(&self.chunks, cx),
            corrupt_reads: cx.counters.corrupt_reads,
            tombstones: cx.tombstones.all().len() as u64,
            writes_as_primary: cx.counters.writes_as_primary,
            writes_as_secondary: cx.counters.writes_as_secondary,
            written_bytes: cx.counters.written_bytes,
            ..store
        }
    }

    /// Since when the disk owes a result. Time in the store's own queue does not count.
    pub fn disk_stalled_since(&self) -> Option<Time> {
        self.cx.store.queue.stalled_since()
    }

    /// Whether the store takes its disk for one that seeks.
    pub fn is_disk_seeking(&self) -> bool {
        self.cx.store.queue.is_seeking()
    }

    /// Whether the disk has failed. The store does not use it any more.
    pub fn has_failed(&self) -> bool {
        self.cx.store.failure().is_some()
    }

    /// Whether neither the log nor a checkpoint is being written.
    pub fn is_idle(&self) -> bool {
        self.cx.store.log.is_idle() && self.upkeep.checkpoint.is_idle()
    }

    pub fn is_compacting(&self) -> bool {
        self.upkeep.mover.compaction.is_running()
    }

    /// Panics if an invariant does not hold.
    pub fn check(&self) {
        let cx = &self.cx;
        let lists = &self.cx.lists;
        self.chunks.check();
        assert!(cx.tasks.is_empty(), "a task has outlived its step");
        for chunk in self.chunks.iter() {
            let handle = chunk.handle();
            let state = &chunk.state;
            assert!(state.committed() <= chunk.durable, "{handle}: a committed record is not durable");
            assert!(chunk.durable <= state.last_point().1, "{handle}: more records are durable than exist");
            assert_eq!(
                chunk.is_fetching(),
                lists.fetching.contains(&handle),
                "{handle}: wrong entry in `fetching`"
            );
            match chunk.primary() {
                Some(_) => assert_eq!(state.config.primary, cx.id, "{handle}: not the primary"),
                None => assert!(!lists.busy.contains(&handle), "{handle}: only a primary can be busy"),
            }
        }
    }
}
