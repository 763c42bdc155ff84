//! The chunk store: log, extents, checksums and index of one data directory. It emits disk operations and
//! never performs one. It knows nothing of replication, and imports only `io`.

pub mod alloc;
mod answers;
mod block_counts;
pub mod checkpoint;
mod commit_delay;
pub mod crc;
mod disk_read;
pub mod format;
pub mod index;
pub mod log;
mod page_versions;
mod prefetch;
pub mod queue;
pub mod read;
pub mod recover;
pub(crate) mod reservation;
pub(crate) mod run_writer;
mod space;
pub mod state;

use crate::io::{ConnId, DiskDone, DiskKind, DiskOp, FileRef, Outbox, Token};
use alloc::{Alloc, Blocks};
use bytes::Bytes;
use commit_delay::CommitDelay;
use common::Mutant;
use common::limits::{
    BLOCK_BYTES, CHUNK_ANSWERS_MS, EXTENT_SEGMENT_BYTES, HORIZON_MS, LOG_SEGMENT_BYTES, LOG_SEGMENTS,
    RELEASE_MS, SCRUB_PERIOD_S,
};
use common::wire::chunk_chunk::{CopyId, LogPoint};
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::client_chunk::SegmentRange;
use common::{ChunkHandle, Code, Epoch, RequestId, Serial, Span, Time};
use crc::CrcTable;
use disk_read::DiskRead;
use format::{PAGE_PAIR_BYTES, Page, Record};
use index::{Extent, Location};
use log::Log;
use queue::{Class, DiskQueue};
use read::{Part, ReadJob, ReadResult, blocks_of, pages_of};
use reservation::GrowingChunks;
use state::ChunkState;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The next extent segment is allocated when less than half of a segment is free.
const PREALLOCATE_DIVISOR: u64 = 2;
/// After the file system has refused a new segment, try again this much later: other programs may have freed
/// space.
const ALLOCATE_RETRY: Span = Span::from_ms(5000);

/// A store whose disk seeks refuses reads beyond this number. It is high, since a client that all replicas
/// refuse turns to the masters.
const READS_MAX: usize = 4096;
/// Checkpoints go first when this many eighths of the log are in use. At four, writes are refused.
const URGENT_LOG_EIGHTHS: u64 = 3;

/// Bits of the counter in the ids of reads and requests. They last for four months at 100,000 per second. The
/// other 24 bits hold the incarnation, enough for 16 million starts.
const NONCE_COUNTER_BITS: u32 = 40;

/// Configuration of a store. The sizes are fixed when the directory is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreConfig {
    /// Low bits of the directory's uuid. Each log batch contains them, so that the log of another store is
    /// recognised.
    pub tag: u64,
    /// Whether an administrator has accepted that the store lacks writes. Recovery then also accepts older
    /// segments.
    pub accepts_loss: bool,
    /// Counts the starts of this store.
    pub incarnation: u64,
    pub log_segment_bytes: u64,
    /// Number of segments in the log's ring.
    pub log_segments: u64,
    pub extent_segment_bytes: u64,
    pub segments_max: u32,
    /// The scrub reads and verifies all data once in this many seconds.
    pub scrub_period_s: u64,
    /// Chunks that are older than this, in milliseconds, are created on this store only if the masters
    /// confirm them.
    pub tombstone_horizon_ms: u64,
    /// Empty extent segments give their space back to the file system when there has been more than enough
    /// free space for this long, in milliseconds.
    pub segment_release_ms: u64,
    /// The answers to a client are remembered for this long after its last write, in milliseconds.
    pub reply_cache_ms: u64,
}

impl Default for StoreConfig {
    fn default() -> Self {
        StoreConfig {
            tag: 0,
            accepts_loss: false,
            incarnation: 1,
            log_segment_bytes: LOG_SEGMENT_BYTES,
            log_segments: LOG_SEGMENTS,
            extent_segment_bytes: EXTENT_SEGMENT_BYTES,
            segments_max: u32::MAX,
            scrub_period_s: SCRUB_PERIOD_S,
            tombstone_horizon_ms: HORIZON_MS,
            segment_release_ms: RELEASE_MS,
            reply_cache_ms: CHUNK_ANSWERS_MS,
        }
    }
}

/// A ticket attached to a log record: the action to take once the record is durable.
#[derive(Clone, Debug, PartialEq)]
pub enum OnDurable {
    None,
    /// This write is durable on this replica.
    Write(ChunkHandle, LogPoint),
    /// This replica has recorded the chunk's configuration of this epoch.
    Config(ChunkHandle, Epoch),
    /// A takeover under this epoch has durably removed uncommitted records.
    TailTruncated(ChunkHandle, Epoch),
    /// The removal of a replica that the masters ordered is durable.
    Removal(ReplicaRemoval),
    /// A commit point is durable, so these blocks, which it replaced, can be freed.
    Free(Vec<Blocks>),
    /// A chunk was copied for a snapshot or clone, under this epoch of the original.
    Forked {
        of: ChunkHandle,
        epoch: Epoch,
        to: ChunkHandle,
    },
    /// The copy with this id and nonce is complete, and these blocks of the old copy can be freed.
    Installed(CopyId, u64, Vec<Blocks>),
    /// The strip or replica that the job of this epoch has built is complete, and these blocks of an earlier
    /// one can be freed.
    Built(ChunkHandle, Epoch, Vec<Blocks>),
}

/// Results that the store reports to the node.
#[derive(Debug)]
pub enum StoreEvent {
    /// A batch with writes is durable: how long its flush took, and whether extents were flushed with it.
    Flushed(Span, bool),
    Durable(OnDurable),
    /// A fragment of data is written. It becomes durable with the next flush.
    Written(OnWritten),
    Read(u64, ReadResult),
    /// A step of the checkpoint is complete.
    Checkpoint(CheckpointDone),
}

/// Which part of the free space a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceClass {
    /// New data, which can still be refused. It leaves the whole reserve free.
    Normal,
    /// The first write to a chunk may use half of the reserve. The writer may just have emptied the file, so
    /// a refusal would leave neither the old content nor the new. Half is enough, since the masters place no
    /// more chunks on a full store.
    FirstWrite,
    /// Data that a primary has already admitted, or that is only moved within the store, may use the whole
    /// reserve.
    Reserved,
}

/// A ticket attached to a write into extents, which routes its completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnWritten {
    /// A fragment that a client pushed; it is staged until its `Write` arrives.
    Staged(RequestId, u16),
    /// A fragment that a secondary fetched.
    Fetched(ChunkHandle, Serial, u16, Blocks),
    /// A fragment of a copy from another replica.
    Copied(CopyId, Blocks),
    /// Data that a checkpoint writes back from the log.
    WrittenBack(u64),
    /// Data that a checkpoint moves to other blocks.
    Moved,
    /// A fragment of a strip or replica that a job builds for this chunk.
    Built(ChunkHandle, Blocks),
}

/// A completed step of a checkpoint.
#[derive(Debug)]
pub enum CheckpointDone {
    /// A checksum page was read; `None` if it is damaged.
    PageRead(crc::PageKey, Option<Page>),
    Wrote,
    Synced,
}

#[derive(Clone, Debug)]
enum PendingOp {
    /// Part of making the current log batch durable: the write of the batch, or the flush of an extent
    /// segment that it refers to.
    Batch,
    Piece(OnWritten),
    Read(DiskRead, ReadPurpose),
    /// A part of the read job with this number.
    Prefetch(u64),
    Probe,
    Allocate,
    Release,
    CheckpointWrite,
    CheckpointSync,
}

impl PendingOp {
    /// The read job that alone needs this operation. Others can wait for a page or a prefetch.
    fn job(&self) -> Option<u64> {
        match self {
            PendingOp::Read(_, ReadPurpose::Data { job, .. }) => Some(*job),
            _ => None,
        }
    }
}

/// The purpose of a disk read.
#[derive(Clone, Debug)]
enum ReadPurpose {
    Data {
        job: u64,
        part: usize,
    },
    /// A checksum page, for the jobs that wait for it.
    Page(crc::PageKey),
    CheckpointPage(crc::PageKey),
    /// A checksum page that is in memory in this version, and would be missed only after a restart.
    CachedPage {
        job: u64,
        key: crc::PageKey,
        version: u64,
    },
}

/// Blocks without references that a read in progress may still touch.
#[derive(Clone, Debug)]
struct DeferredFree {
    blocks: Vec<Blocks>,
    /// Free the blocks when all reads with lower numbers are complete.
    reads_below: u64,
}

/// The reads that wait for each checksum page.
type PageWaiters = BTreeMap<crc::PageKey, Vec<u64>>;

#[derive(Clone, Debug)]
pub struct Store {
    config: StoreConfig,
    pub log: Log<OnDurable>,
    pub alloc: Alloc,
    pub crcs: CrcTable,
    pub(crate) queue: DiskQueue,
    growing: GrowingChunks,
    next_token: Token,
    ops: BTreeMap<Token, (FileRef, PendingOp)>,
    next_job: u64,
    reads: BTreeMap<u64, ReadJob>,
    page_waiters: PageWaiters,
    /// Pages that a checkpoint wrote while they were being read. They must be read again.
    stale_pages: BTreeSet<crc::PageKey>,
    deferred_frees: VecDeque<DeferredFree>,
    /// Extent segments with completed but unflushed writes, each with the lowest token that a flush must have
    /// to cover these writes.
    unflushed_segments: BTreeMap<u32, Token>,
    batch_ops_left: usize,
    commit_delay: CommitDelay,
    /// When the current log batch was submitted, if it contains writes, and whether it refers to extents.
    flush_start: Option<(Time, bool)>,
    /// An extent segment is being allocated or released.
    resizing: bool,
    /// Since when the store has had enough free space to release a segment.
    surplus_since: Option<Time>,
    /// When the file system last refused a new segment; `None` if there has been space since then.
    disk_full_at: Option<Time>,
    /// Number of further segments for which the file system had space when it was last asked.
    allocatable_segments: u32,
    failure: Option<String>,
}

impl Store {
    pub fn new(config: StoreConfig, log: Log<OnDurable>, alloc: Alloc, crcs: CrcTable) -> Store {
        let next_job = config.incarnation << NONCE_COUNTER_BITS;
        Store {
            config,
            log,
            alloc,
            crcs,
            queue: DiskQueue::default(),
            growing: GrowingChunks::default(),
            next_token: 1,
            ops: BTreeMap::new(),
            next_job,
            reads: BTreeMap::new(),
            page_waiters: BTreeMap::new(),
            stale_pages: BTreeSet::new(),
            deferred_frees: VecDeque::new(),
            unflushed_segments: BTreeMap::new(),
            batch_ops_left: 0,
            commit_delay: CommitDelay::default(),
            flush_start: None,
            resizing: false,
            surplus_since: None,
            disk_full_at: None,
            allocatable_segments: u32::MAX,
            failure: None,
        }
    }

    pub fn config(&self) -> &StoreConfig {
        &self.config
    }

    /// Why the store is out of service, if it is.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Marks the store as failed. Only the first reason is kept.
    pub fn fail(&mut self, why: String) {
        self.failure.get_or_insert(why);
    }

    /// Whether no further extent segment can be allocated.
    pub fn is_full(&self) -> bool {
        self.disk_full_at.is_some() || self.alloc.present_segments() >= self.config.segments_max
    }

    /// Appends a record to the log.
    pub fn record(&mut self, record: &Record, ticket: OnDurable) {
        self.log.push(record, ticket);
    }

    /// Queues a record for whose durability nobody waits; it is written with a later one. In a full store it
    /// is written at once, because writers may wait for the blocks that it frees.
    pub fn record_later(&mut self, record: &Record, ticket: OnDurable, now: Time) {
        if self.is_full() { self.log.push(record, ticket) } else { self.log.push_later(record, ticket, now) }
    }

    /// The chunks whose `Install` record waits for a batch. A checkpoint would lie before that record.
    pub(crate) fn pending_installs(&self) -> impl Iterator<Item = ChunkHandle> {
        self.log.queued_tickets().filter_map(|ticket| match ticket {
            OnDurable::Installed(CopyId { handle, .. }, ..) | OnDurable::Built(handle, ..) => Some(*handle),
            _ => None,
        })
    }

    /// Frees blocks as soon as no earlier read can touch them.
    pub fn free(&mut self, blocks: Vec<Blocks>) {
        if !blocks.is_empty() {
            self.deferred_frees.push_back(DeferredFree { blocks, reads_below: self.next_job });
        }
        self.free_deferred();
    }

    fn free_deferred(&mut self) {
        let is_queued =
            |job: u64| self.queue.waiting_tokens().any(|token| self.ops[&token].1.job() == Some(job));
        let is_forgotten = |job: u64| Mutant::FreeUnderQueuedRead.on() && is_queued(job);
        let oldest = self.reads.keys().copied().find(|job| !is_forgotten(*job)).unwrap_or(self.next_job);
        while self
            .deferred_frees
            .front()
            .is_some_and(|l| l.reads_below <= oldest || Mutant::FreeUnderRead.on())
        {
            for blocks in self.deferred_frees.pop_front().expect("there is a front").blocks {
                self.alloc.free(blocks);
            }
        }
    }

    /// Whether the log contains anything that the last checkpoint lacks.
    pub fn has_unsaved_log(&self) -> bool {
        self.log.used_bytes() > 0 || !self.log.is_idle()
    }

    /// A new number for a request or read. No two processes of this store use the same one, so a late answer
    /// to a request from before a restart matches nothing.
    pub fn next_nonce(&mut self) -> u64 {
        self.next_job += 1;
        self.next_job
    }

    /// Bytes used by data, including blocks that wait for reads before they are freed.
    pub fn used_bytes(&self) -> u64 {
        self.alloc.used_bytes()
    }

    /// Writes a fragment into newly allocated blocks.
    pub fn write_piece(&mut self, at: Blocks, data: Bytes, ticket: OnWritten, out: &mut Outbox) {
        if let OnWritten::Staged(..) = ticket {
            self.commit_delay.on_fragment_queued();
        }
        let class = match ticket {
            OnWritten::Staged(request, _) => Class::Write(request.client),
            OnWritten::Fetched(..) => Class::Replication,
            OnWritten::Copied(..) | OnWritten::Built(..) => Class::Copy,
            OnWritten::WrittenBack(_) | OnWritten::Moved => self.checkpoint_class(),
        };
        self.write_piece_as(class, at, data, ticket, out);
    }

    fn write_piece_as(&mut self, class: Class, at: Blocks, data: Bytes, ticket: OnWritten, out: &mut Outbox) {
        if Mutant::FlushOvertakesWrite.on() {
            self.unflushed_segments.insert(at.segment, self.next_token);
        }
        let offset = at.block as u64 * BLOCK_BYTES as u64;
        let kind = DiskKind::Write { offset, data, durable: false };
        self.submit(FileRef::Extents(at.segment), kind, PendingOp::Piece(ticket), class, out);
    }

    /// The class of a checkpoint's own operations.
    fn checkpoint_class(&self) -> Class {
        if self.log.used_bytes() > self.log.capacity() / 8 * URGENT_LOG_EIGHTHS {
            Class::Commit
        } else {
            Class::Upkeep
        }
    }

    pub(crate) fn has_too_many_reads(&self) -> bool {
        self.queue.is_seeking() && self.reads.len() >= READS_MAX
    }

    /// Drops the waiting reads of a connection. A job with another operation at the disk ends after that.
    pub(crate) fn cancel_reads(&mut self, conn: ConnId) -> Vec<StoreEvent> {
        let cancelled = self.queue.cancel(Class::Read(conn), |token| self.ops[&token].1.job().is_some());
        let mut events = vec![];
        for token in cancelled {
            let job =
                self.ops.remove(&token).and_then(|(_, op)| op.job()).expect("it was chosen for its job");
            if let Some(read) = self.reads.get_mut(&job) {
                read.error.get_or_insert(Code::Busy);
            }
            events.extend(self.on_read_op_done(job));
        }
        events
    }

    /// Starts to read these parts. `StoreEvent::Read` returns the result under the number of this job.
    pub fn read(&mut self, parts: Vec<Part>, class: Class, out: &mut Outbox) -> u64 {
        let job = self.next_job;
        self.next_job += 1;
        let mut pending = 0;
        let mut pages = vec![];
        for (part, at) in parts.iter().zip(0..) {
            let Part::Extent(extent, None) = part else {
                continue;
            };
            let Location::Disk { segment, block } = extent.location else {
                continue;
            };
            pending += 1;
            let offset = block as u64 * BLOCK_BYTES as u64;
            let read = DiskRead::new(offset, blocks_of(extent) * BLOCK_BYTES as u32, class);
            self.submit_read(segment, read, ReadPurpose::Data { job, part: at }, out);
            pages.extend(self.missing_pages(extent));
        }
        pages.sort_unstable();
        pages.dedup();
        for key in pages {
            pending += 1;
            self.load_page(key, job, class, out);
        }
        if class == Class::Scrub {
            pending += self.check_cached_pages(&parts, job, out);
        }

        // More reads can wait for a seeking disk than the cache has pages.
        let pinned_pages: Vec<_> =
            if self.queue.is_seeking() { parts.iter().flat_map(pages_of).collect() } else { vec![] };
        self.crcs.pin(&pinned_pages);
        self.reads.insert(job, ReadJob { parts, pending_ops: pending, pinned_pages, ..ReadJob::default() });
        job
    }

    /// Reads the cached checksum pages of these parts from the disk. Returns their number.
    fn check_cached_pages(&mut self, parts: &[Part], job: u64, out: &mut Outbox) -> usize {
        let settled = |key| Some((key, self.crcs.settled_version(key)?));
        let pages: BTreeMap<_, _> = parts.iter().flat_map(pages_of).filter_map(settled).collect();
        for (&key, &version) in &pages {
            let purpose = ReadPurpose::CachedPage { job, key, version };
            self.submit_read(key.segment, page_read(key, Class::Scrub), purpose, out);
        }
        pages.len()
    }

    /// Takes the result of a read if none of its disk operations are pending. A read from memory needs none.
    pub fn take_finished_read(&mut self, job: u64) -> Option<ReadResult> {
        if self.reads.get(&job)?.pending_ops > 0 {
            return None;
        }
        let read = self.reads.remove(&job)?;
        self.crcs.unpin(&read.pinned_pages);
        let crcs = &mut self.crcs;
        let mut unknown = false;
        let result = read.finish(|segment, block| {
            crcs.get(segment, block).unwrap_or_else(|_| {
                unknown = true;
                0
            })
        });
        self.free_deferred();
        // A checksum page may have been evicted since it was loaded. `Busy` makes the caller retry the read.
        Some(if unknown { Err(Code::Busy) } else { result })
    }

    /// Starts to read checksum pages. The job ends with an empty result when they are in memory.
    pub fn load_pages(&mut self, mut pages: Vec<crc::PageKey>, out: &mut Outbox) -> u64 {
        let job = self.next_job;
        self.next_job += 1;
        pages.sort_unstable();
        pages.dedup();
        self.reads.insert(job, ReadJob { pending_ops: pages.len(), ..ReadJob::default() });
        for key in pages {
            self.load_page(key, job, Class::SharedRead, out);
        }
        job
    }

    /// Location and checksums of an extent, for direct reads by clients on this host. `None` if the data is
    /// not written back yet, or if a checksum is not in memory.
    pub fn place_of(&mut self, extent: &Extent) -> Option<SegmentRange> {
        let Location::Disk { segment, block } = extent.location else { return None };
        let blocks = block..block + blocks_of(extent);
        let crcs = blocks.map(|b| self.crcs.get(segment, b).ok()).collect::<Option<Vec<_>>>()?;
        let Extent { offset, len, run_offset: skip, run_len: run, .. } = *extent;
        Some(SegmentRange { offset, len, segment, block, skip, run, crcs })
    }

    /// The checksum pages that must be loaded before this extent can be read.
    pub fn missing_pages(&mut self, extent: &Extent) -> Vec<crc::PageKey> {
        let Location::Disk { segment, block } = extent.location else {
            return vec![];
        };
        let blocks = block..block + blocks_of(extent);
        let mut missing: Vec<_> = blocks.filter_map(|b| self.crcs.get(segment, b).err()).collect();
        missing.dedup();
        missing
    }

    fn load_page(&mut self, key: crc::PageKey, job: u64, reader: Class, out: &mut Outbox) {
        let class = reader.for_pages();
        let waiters = self.page_waiters.entry(key).or_default();
        waiters.push(job);
        if waiters.len() == 1 {
            let mut read = page_read(key, reader);
            read.class = class;
            self.submit_read(key.segment, read, ReadPurpose::Page(key), out);
        } else if self.queue.is_seeking() {
            for (token, (_, op)) in &self.ops {
                if let PendingOp::Read(read, ReadPurpose::Page(page)) = op
                    && *page == key
                {
                    self.queue.share(*token, read.class, class);
                }
            }
        }
    }

    /// For the checkpoint: reads a checksum page.
    pub fn checkpoint_read_page(&mut self, key: crc::PageKey, out: &mut Outbox) {
        self.submit_read(
            key.segment,
            page_read(key, self.checkpoint_class()),
            ReadPurpose::CheckpointPage(key),
            out,
        );
    }

    /// Called when a checkpoint is durable: the log before `position` can be reused.
    pub fn on_checkpoint_durable(&mut self, position: u64) {
        self.log.truncate(position);
        for key in self.crcs.thaw() {
            if self.page_waiters.contains_key(&key) {
                self.stale_pages.insert(key);
            }
        }
    }

    /// For the checkpoint: writes a block of a file.
    pub fn checkpoint_write(&mut self, file: FileRef, offset: u64, data: Bytes, out: &mut Outbox) {
        let kind = DiskKind::Write { offset, data, durable: false };
        self.submit(file, kind, PendingOp::CheckpointWrite, self.checkpoint_class(), out);
    }

    /// For the checkpoint: flushes a file.
    pub fn checkpoint_sync(&mut self, file: FileRef, out: &mut Outbox) {
        self.submit(file, DiskKind::Sync, PendingOp::CheckpointSync, self.checkpoint_class(), out);
    }

    /// For the checkpoint: flushes the extent segments that need it. Returns the number of flushes.
    pub fn checkpoint_sync_extents(&mut self, out: &mut Outbox) -> usize {
        self.sync_extents(PendingOp::CheckpointSync, self.checkpoint_class(), out)
    }

    /// Flushes each extent segment with writes that may not be durable. Returns the number of flushes.
    fn sync_extents(&mut self, op: PendingOp, class: Class, out: &mut Outbox) -> usize {
        let segments: Vec<u32> = self.unflushed_segments.keys().copied().collect();
        let skipped = (Mutant::OneSegmentSynced.on() && segments.len() > 1) as usize;
        for segment in &segments[skipped..] {
            self.submit(FileRef::Extents(*segment), DiskKind::Sync, op.clone(), class, out);
        }
        segments.len() - skipped
    }

    fn submit_read(&mut self, segment: u32, read: DiskRead, of: ReadPurpose, out: &mut Outbox) {
        let (offset, len) = read.next_range();
        let class = read.class;
        let kind = if read.is_direct {
            DiskKind::ReadDirect { offset, len }
        } else {
            DiskKind::Read { offset, len }
        };
        self.submit(FileRef::Extents(segment), kind, PendingOp::Read(read, of), class, out);
    }

    /// Probes a place in the log, all of whose blocks are written even in an empty store.
    fn submit_probe(&mut self, out: &mut Outbox) {
        // Multiples of the golden ratio lie far from each other.
        let fraction = self.next_token.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let position = ((u128::from(fraction) * u128::from(self.log.capacity())) >> 64) as u64;
        let (file, offset) = log::locate(position, self.config.log_segment_bytes, self.config.log_segments);
        let offset = (offset / BLOCK_BYTES as u64).saturating_sub(1) * BLOCK_BYTES as u64;
        self.submit(file, DiskKind::Probe { offset }, PendingOp::Probe, Class::Upkeep, out);
    }

    fn submit(&mut self, file: FileRef, kind: DiskKind, op: PendingOp, class: Class, out: &mut Outbox) {
        let token = self.next_token;
        self.next_token += 1;
        self.ops.insert(token, (file, op));
        self.queue.push(DiskOp { token, file, kind }, class, out);
    }

    /// Starts what is due: the next log batch, the allocation or release of an extent segment, a probe, and
    /// operations that have waited.
    pub fn start_due_ops(&mut self, now: Time, out: &mut Outbox) {
        if self.failure.is_some() {
            return;
        }
        let is_delayed = self.queue.is_seeking()
            && self.batch_ops_left == 0
            && self.log.has_only_bulk(|ticket| matches!(ticket, OnDurable::Write(..)))
            && self.commit_delay.holds(now);
        if !is_delayed && let Some(batch) = self.log.next_batch(now) {
            self.commit_delay.on_batch();
            let durable = !Mutant::AckBeforeFlush.on();
            let kind = DiskKind::Write { offset: batch.offset, data: batch.data, durable };
            let writes = self.log.in_flight_tickets().iter().any(|t| matches!(t, OnDurable::Write(..)));
            self.flush_start = writes.then_some((now, batch.has_extents));
            self.submit(batch.file, kind, PendingOp::Batch, Class::Commit, out);
            self.batch_ops_left = 1;
            if batch.has_extents && !Mutant::NoFlushOfExtents.on() {
                self.batch_ops_left += self.sync_extents(PendingOp::Batch, Class::Commit, out);
            }
        }

        self.end_reservations(now);
        let len = self.config.extent_segment_bytes;
        let is_due = self.disk_full_at.is_none_or(|since| now >= since + ALLOCATE_RETRY);
        let may_grow = is_due && self.alloc.present_segments() < self.config.segments_max;
        // Free runs that are too short for a large write do not count, however many there are.
        let is_short = self.alloc.long_run_bytes() < self.reserve_bytes() + len / PREALLOCATE_DIVISOR;
        if !is_short {
            // Enough space became free in the existing segments.
            self.disk_full_at = None;
        }
        if !self.resizing && may_grow && is_short {
            self.resizing = true;
            let segment = FileRef::Extents(self.alloc.next_segment());
            self.submit(segment, DiskKind::Allocate { len }, PendingOp::Allocate, Class::Upkeep, out);
        }
        self.release_segment(now, out);

        if self.queue.wants_probe(self.ops.is_empty()) {
            self.submit_probe(out);
        }
        self.queue.dispatch(out);
    }

    /// Releases an empty segment to the file system once the store has had surplus space for
    /// `segment_release_ms`.
    fn release_segment(&mut self, now: Time, out: &mut Outbox) {
        // At least one segment's worth of space stays free. A new segment is allocated only below half of
        // that, so the store does not allocate and release in turn.
        let len = self.config.extent_segment_bytes;
        let since = (self.alloc.long_run_bytes() >= self.reserve_bytes() + 2 * len)
            .then(|| self.surplus_since.unwrap_or(now));
        self.surplus_since = since;
        let is_due =
            since.is_some_and(|since| now.since(since) >= Span::from_ms(self.config.segment_release_ms));
        let is_used = |segment: &u32| self.resizing || self.crcs.is_writing(*segment);
        if let Some(segment) = self.alloc.last_empty_segment().filter(|segment| is_due && !is_used(segment)) {
            self.alloc.mark_released(segment);
            // Discard the segment's dirty checksums: writing their pages would need new space, and a full
            // disk has none.
            self.crcs.forget_segment(segment);
            self.resizing = true;
            self.submit(FileRef::Extents(segment), DiskKind::Release, PendingOp::Release, Class::Upkeep, out);
        }
    }

    /// Takes the result of a disk operation, and returns the events for the node.
    pub fn on_disk_done(&mut self, now: Time, done: DiskDone, out: &mut Outbox) -> Vec<StoreEvent> {
        if !self.queue.on_done(&done, out) {
            return vec![];
        }

        let (file, op) = self.ops.remove(&done.token).expect("an operation is done once");
        if let PendingOp::Allocate | PendingOp::Release = op {
            self.resizing = false;
            match (op, file, done.result) {
                (PendingOp::Allocate, FileRef::Extents(segment), Ok(_)) => {
                    self.alloc.add_segment(segment);
                    self.disk_full_at = None;
                }
                // A full file system is not a failure of the store.
                (PendingOp::Allocate, ..) => self.disk_full_at = Some(now),
                // The result of a release does not matter, since the segment is allocated again before it is
                // used.
                _ => {}
            }
            return vec![];
        }

        let op = match (op, file) {
            (PendingOp::Read(read, of), FileRef::Extents(segment)) => {
                return self.on_read(segment, read, of, done.result, out);
            }
            // If a prefetch fails, the reads find out why.
            (PendingOp::Prefetch(job), _) => return self.on_read_op_done(job),
            (PendingOp::Probe, _) => return vec![],
            (op, _) => op,
        };

        if let Err(why) = done.result {
            // Never repeat a failed write or flush, because it is unknown what is durable.
            self.fail(why);
        }
        if self.failure.is_some() {
            return vec![];
        }

        match (file, &op) {
            (_, PendingOp::Piece(_)) if Mutant::FlushOvertakesWrite.on() => {}
            (FileRef::Extents(segment), PendingOp::Piece(_) | PendingOp::CheckpointWrite) => {
                self.unflushed_segments.insert(segment, self.next_token);
            }
            // The flush was submitted after the last write to the segment had completed, so it covers all of
            // them.
            (FileRef::Extents(segment), PendingOp::Batch | PendingOp::CheckpointSync)
                if self.unflushed_segments.get(&segment).is_some_and(|last| *last <= done.token) =>
            {
                self.unflushed_segments.remove(&segment);
            }
            _ => {}
        }

        match op {
            PendingOp::Batch => {
                self.batch_ops_left -= 1;
                if self.batch_ops_left > 0 {
                    return vec![];
                }
                let flushed =
                    self.flush_start.take().map(|(at, bulk)| StoreEvent::Flushed(now.since(at), bulk));
                flushed
                    .into_iter()
                    .chain(self.log.on_batch_durable().into_iter().map(StoreEvent::Durable))
                    .collect()
            }
            PendingOp::Piece(ticket) => {
                if let OnWritten::Staged(..) = ticket {
                    self.commit_delay.on_fragment_written();
                }
                vec![StoreEvent::Written(ticket)]
            }
            PendingOp::CheckpointWrite => vec![StoreEvent::Checkpoint(CheckpointDone::Wrote)],
            PendingOp::CheckpointSync => vec![StoreEvent::Checkpoint(CheckpointDone::Synced)],
            PendingOp::Read(..)
            | PendingOp::Prefetch(_)
            | PendingOp::Probe
            | PendingOp::Allocate
            | PendingOp::Release => {
                unreachable!("handled above")
            }
        }
    }

    /// Takes the checksums of the blocks that a read is about to return.
    pub fn on_crcs_computed(&mut self, token: Token, crcs: Vec<u32>) {
        if let Some((_, PendingOp::Read(_, ReadPurpose::Data { job, part }))) = self.ops.get(&token)
            && let Some(read) = self.reads.get_mut(job)
        {
            read.computed_crcs.push((*part, crcs));
        }
    }

    /// Takes the result of a read, or repeats it.
    fn on_read(
        &mut self,
        segment: u32,
        mut read: DiskRead,
        of: ReadPurpose,
        result: Result<Bytes, String>,
        out: &mut Outbox,
    ) -> Vec<StoreEvent> {
        if self.failure.is_some() {
            return vec![];
        }
        let Some(data) = read.on_result(result) else {
            self.submit_read(segment, read, of, out);
            return vec![];
        };

        match of {
            ReadPurpose::Data { job, part } => {
                if let Some(Part::Extent(_, slot)) =
                    self.reads.get_mut(&job).map(|read| &mut read.parts[part])
                {
                    *slot = Some(data);
                }
                self.on_read_op_done(job)
            }
            ReadPurpose::Page(key) if self.stale_pages.remove(&key) => {
                self.submit_read(key.segment, page_read(key, read.class), ReadPurpose::Page(key), out);
                vec![]
            }
            ReadPurpose::Page(key) => {
                let page = Page::decode_pair(&data, key.number);
                let waiters = self.page_waiters.remove(&key).unwrap_or_default();
                let good = page.is_some();
                if let Some(page) = page {
                    self.crcs.cache_page(key, page);
                }

                let mut events = vec![];
                for job in waiters {
                    if let Some(read) = self.reads.get_mut(&job).filter(|_| !good) {
                        read.error = Some(Code::Corrupt);
                    }
                    events.extend(self.on_read_op_done(job));
                }
                events
            }
            ReadPurpose::CachedPage { job, key, version } => {
                let is_damaged =
                    Page::decode_pair(&data, key.number).is_none_or(|page| page.version < version);
                if let Some(read) = self.reads.get_mut(&job).filter(|_| is_damaged) {
                    read.error = Some(Code::Corrupt);
                }
                self.on_read_op_done(job)
            }
            ReadPurpose::CheckpointPage(key) => {
                let page = Page::decode_pair(&data, key.number);
                vec![StoreEvent::Checkpoint(CheckpointDone::PageRead(key, page))]
            }
        }
    }

    fn on_read_op_done(&mut self, job: u64) -> Vec<StoreEvent> {
        if let Some(read) = self.reads.get_mut(&job) {
            read.pending_ops -= 1;
        }
        self.take_finished_read(job).map(|result| StoreEvent::Read(job, result)).into_iter().collect()
    }
}

/// A checksum page and its twin lie together at the head of their segment.
fn page_read(key: crc::PageKey, class: Class) -> DiskRead {
    DiskRead::new(key.number as u64 * PAGE_PAIR_BYTES, PAGE_PAIR_BYTES as u32, class)
}

pub struct Recovered {
    pub store: Store,
    pub chunks: BTreeMap<ChunkHandle, Arc<ChunkState>>,
    /// Tombstones: the lowest epoch in which this store accepts a chunk again.
    pub tombstones: BTreeMap<ChunkHandle, Epoch>,
    /// The tombstone horizon: below this handle, tombstones of absent chunks may have been dropped.
    pub horizon: ChunkHandle,
    /// Sequence number of the checkpoint that was used.
    pub checkpoint_sequence: u64,
    /// Allocated blocks to which only the older checkpoint refers. They are kept until the next checkpoint is
    /// written, since recovery may need the older one until then.
    pub pinned_blocks: Vec<Blocks>,
    pub replayed_records: u64,
}

#[cfg(test)]
mod tests;
