//! The Raft log. Its segments are filled with zeros once, and then overwritten and reused. One thread at a
//! time writes to them, one `O_DIRECT|O_DSYNC` write for each batch. Votes, entries, truncations, purges and
//! commit positions keep their order. Overwriting allocated space takes a third of the time of an `fdatasync`
//! of a growing file. At the start, an incomplete batch at the end of the log is removed, since nobody was
//! told that it was durable. One that was damaged later looks the same, and is removed, too. Damage that
//! valid batches follow is an error, and so is a log that ends earlier than it did (`log_end.rs`).
//!
//! The latest entries are in memory (`log_cache.rs`). Others are read from their segments.
//!
//! A follower has nothing else to do while it writes entries, and the leader waits for just that. So if
//! nothing is queued, the follower writes them on the thread that received them, which saves switching to the
//! writer's thread and back. A leader sends the entries to its followers meanwhile.

use super::direct::{AlignedBuffer, BLOCK};
use super::disk_space::DiskSpace;
use super::disk_watchdog::DiskWatchdog;
use super::log_cache::{Location, LogCache, SEGMENTS_IN_MEMORY, take_entries};
use super::log_end::{LogEnd, LogEndFile};
use super::segment::{
    HEADER_BYTES, MAGIC_V1, REPLACE_ADVICE, ReplayMode, SEGMENT_BYTES, TAG_COMMITTED, TAG_ENTRY, TAG_PURGE,
    TAG_TRUNCATE, TAG_VOTE, damage_message, open_segment, push_record, put_batch, replay,
};
use super::{LogId, RaftEntry, TypeConfig, Vote, segment, to_bytes};
use anyhow::Context;
use common::wire::chunk_master::LogEntry;
use master_core::disk_budget::LogUsage;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

/// A batch takes no further records when it has this many bytes.
const BATCH_BYTES: usize = 1024 * 1024;
/// Maximum bytes of entries that one read returns.
const READ_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Capacity of the writer thread's queue.
const QUEUE_CAPACITY: usize = 4096;
/// How often the end of the log is recorded within a segment.
const RECORD_END_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);

enum Completion {
    Flushed(IOFlushed<TypeConfig>),
    Channel(tokio::sync::oneshot::Sender<io::Result<()>>),
    /// No notification: a later request of the same call fails if this one does, and reports that.
    WithLaterRequest,
}

struct WriteRequest {
    /// Records, each with its tag and bytes.
    records: Vec<(u8, Vec<u8>)>,
    /// The indexes of the log entries in `records`.
    entries: Option<RangeInclusive<u64>>,
    truncate_from: Option<u64>,
    /// Entries up to this index are purged.
    purge_upto: u64,
    done: Completion,
}

#[derive(Clone)]
pub struct LogStore {
    master_id: u64,
    dir: PathBuf,
    /// The segment that was last read for old entries.
    loaded_segment: Option<LoadedSegment>,
    cache: Arc<Mutex<LogCache>>,
    queue: mpsc::SyncSender<WriteRequest>,
    /// Requests that are queued or being written.
    queued: Arc<AtomicUsize>,
    writer: Arc<Mutex<Writer>>,
    watchdog: Arc<DiskWatchdog>,
    end_file: Arc<LogEndFile>,
}

struct Segment {
    sequence: u64,
    file: File,
}

/// An old segment that was read from disk.
#[derive(Clone)]
struct LoadedSegment {
    sequence: u64,
    entries: Arc<BTreeMap<u64, (RaftEntry, usize)>>,
}

struct Writer {
    dir: PathBuf,
    cache: Arc<Mutex<LogCache>>,
    /// The last segment, to which batches are written.
    segment: Option<Segment>,
    offset: u64,
    next_batch: u64,
    purged: u64,
    last_index: u64,
    /// The commit position that the log contains.
    committed: Option<LogId>,
    end_file: Arc<LogEndFile>,
    failed: Option<String>,
    watchdog: Arc<DiskWatchdog>,
    disk_space: Arc<DiskSpace>,
    buffer: AlignedBuffer,
}

impl LogStore {
    /// Opens the log of a master in a directory, or creates it.
    pub fn open(dir: &Path, id: u64, disk_space: Arc<DiskSpace>) -> anyhow::Result<LogStore> {
        std::fs::create_dir_all(dir)?;
        if let Err(error) = common_net::disk::overwrite_in_place(dir) {
            tracing::warn!(%error, path = %dir.display(), "metadata changes will be slow");
        }

        let (found, others) = segments_in(dir)?;
        let ReplayedLog { cache, next_batch, offset } = match replay_all(&found, KeepInMemory::LastSegments)?
        {
            few if few.cache.has_uncommitted_tail() => few,
            // Entries before the last segments are not committed yet, so they have to be in memory as well.
            _ => replay_all(&found, KeepInMemory::AlsoUncommitted)?,
        };

        let open = |(sequence, path): &(u64, PathBuf)| {
            open_segment(path).map(|file| Segment { sequence: *sequence, file })
        };
        let segment = found.last().map(open).transpose()?;
        let newest = segment.as_ref().map_or(0, |segment| segment.sequence);
        let end_file = Arc::new(LogEndFile::open(dir, LogEnd { segment: newest, next_batch })?);

        // The end is recorded only when it is durable, and a master that was killed may not have flushed it.
        segment.iter().try_for_each(|segment| segment.file.sync_all())?;
        [dir, &dir.with_file_name(".")].iter().try_for_each(|dir| File::open(dir)?.sync_all())?;
        disk_space.adopt_spares(dir, others, found.first().map_or(0, |(sequence, _)| *sequence))?;

        let purged = cache.purged.map_or(0, |id| id.index);
        let committed = cache.committed;
        let end = cache.state().last_log_id.map_or(0, |id| id.index);
        let cache = Arc::new(Mutex::new(cache));
        let (queue, requests) = mpsc::sync_channel(QUEUE_CAPACITY);
        let watchdog = DiskWatchdog::watch(dir)?;

        let writer = Writer {
            dir: dir.into(),
            cache: cache.clone(),
            segment,
            offset,
            next_batch,
            purged,
            last_index: end,
            committed,
            end_file: end_file.clone(),
            failed: None,
            watchdog: watchdog.clone(),
            disk_space,
            buffer: AlignedBuffer::default(),
        };
        writer.report_usage(0);
        end_file.record(writer.end());

        let writer = Arc::new(Mutex::new(writer));
        let queued = Arc::new(AtomicUsize::new(0));
        let log = LogStore {
            master_id: id,
            dir: dir.into(),
            loaded_segment: None,
            cache,
            queue,
            queued: queued.clone(),
            writer: writer.clone(),
            watchdog,
            end_file,
        };

        std::thread::Builder::new()
            .name("raft-log".into())
            .spawn(move || write_queued(requests, &queued, &writer))?;
        Ok(log)
    }

    fn send(&self, request: WriteRequest) -> io::Result<()> {
        self.queued.fetch_add(1, Ordering::AcqRel);
        self.queue.send(request).map_err(|_| io::Error::other("the log's writer has ended"))
    }

    /// Writes entries on this thread if this master is a follower and nothing is queued before them.
    fn send_entries(&self, request: WriteRequest) -> io::Result<()> {
        let vote = self.cache.lock().vote;
        let follows = vote.is_some_and(|vote| *vote.leader_id.node_id() != self.master_id);
        if !follows || self.queued.load(Ordering::Acquire) > 0 {
            return self.send(request);
        }
        let mut writer = self.writer.lock();
        let batch = vec![request];
        let result = writer.persist(&batch);
        drop(writer);
        notify_waiters(batch, &result);
        Ok(())
    }

    async fn write_record(
        &self,
        tag: u8,
        bytes: Vec<u8>,
        truncated: Option<u64>,
        purge: u64,
    ) -> io::Result<()> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let records = vec![(tag, bytes)];
        let done = Completion::Channel(sender);
        self.send(WriteRequest {
            records,
            entries: None,
            truncate_from: truncated,
            purge_upto: purge,
            done,
        })?;
        receiver.await.map_err(io::Error::other)?
    }

    /// Some of the entries in `[start, end)`, from the first existing one on, up to `bytes_max`.
    async fn read_entries(&mut self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        loop {
            let (sequence, start, until) = {
                let cache = self.cache.lock();
                let start = start.max(cache.purged.map_or(0, |id| id.index + 1));
                match cache.locate(start) {
                    Location::Memory => {
                        self.loaded_segment = None;
                        return Ok(cache.in_memory(start, end, bytes_max));
                    }
                    Location::Segment { sequence, until } => (sequence, start, until),
                }
            };

            let entries = match &self.loaded_segment {
                Some(loaded) if loaded.sequence == sequence => loaded.entries.clone(),
                _ => {
                    let dir = self.dir.clone();
                    let read =
                        common_net::task::spawn_blocking(move || segment::entries(&dir, sequence)).await;
                    let entries = match read.map_err(io::Error::other)? {
                        Ok(entries) => Arc::new(entries),
                        // The entry was purged meanwhile, and its segment reused.
                        Err(_) if !self.is_retained(start) => continue,
                        Err(error) => return Err(error),
                    };
                    self.loaded_segment = Some(LoadedSegment { sequence, entries: entries.clone() });
                    entries
                }
            };

            let taken = take_entries(&entries, start, end.min(until), bytes_max);
            if !taken.is_empty() || start >= end {
                return Ok(taken);
            }
            self.loaded_segment = None;
            if self.is_retained(start) {
                return Err(io::Error::other(format!(
                    "entry {start} is not in segment {sequence} of the Raft log"
                )));
            }
        }
    }

    /// Whether this log lacks `entry`, or has a different one at its index. `false` for a purged index, where
    /// that is unknown.
    pub async fn lacks(&self, entry: LogEntry) -> io::Result<bool> {
        let found = self.clone().read_entries(entry.index, entry.index + 1, usize::MAX).await?;
        Ok(match found.first().map(|found| &found.payload) {
            Some(EntryPayload::Normal(found)) => found.0.salt != entry.salt,
            Some(_) => true,
            None => self.is_retained(entry.index),
        })
    }

    pub fn cached_entries(&self) -> usize {
        self.cache.lock().count()
    }

    /// Whether an entry is not purged.
    fn is_retained(&self, index: u64) -> bool {
        self.cache.lock().purged.is_none_or(|id| id.index < index)
    }

    /// The bytes of all segments with entries after this index.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.cache.lock().bytes_after(index)
    }

    /// The last entry that is followed by at least this many bytes of the log, counted in whole segments.
    pub fn purge_point(&self, bytes: u64) -> Option<u64> {
        self.cache.lock().purge_point(bytes)
    }

    /// Records how far the log reaches, so that a start notices if it is shorter. Waits for the disk.
    pub fn record_end(&self) {
        let end = self.writer.lock().end();
        self.end_file.record(end);
    }

    /// Calls `record_end` regularly, until the master ends.
    pub(crate) async fn keep_end_recorded(self) {
        loop {
            tokio::time::sleep(RECORD_END_INTERVAL).await;
            let log = self.clone();
            if common_net::task::spawn_blocking(move || log.record_end()).await.is_err() {
                return;
            }
        }
    }

    /// Tells the owner of the disk's space how much the log had at the start behind the entry `image`.
    pub fn report_entries_after(&self, image: Option<LogId>) {
        let bytes = self.bytes_after(image.map_or(0, |id| id.index));
        self.writer.lock().report_usage(bytes);
    }

    /// The watchdog that times this log's disk operations.
    pub fn disk_watchdog(&self) -> Arc<DiskWatchdog> {
        self.watchdog.clone()
    }

    /// Checks that no file is missing between the log and the Raft snapshot, which ends at the entry `image`.
    ///
    /// # Errors
    /// Something is missing that this master has confirmed to others.
    pub fn ensure_continues(&self, image: Option<LogId>) -> anyhow::Result<()> {
        let cache = self.cache.lock();
        let after = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        let dir = self.dir.display();
        if image.is_some() && cache.vote.is_none() && cache.state().last_log_id.is_none() {
            anyhow::bail!("{dir}: the Raft log is missing, but there is a Raft snapshot; {REPLACE_ADVICE}");
        }
        if after(cache.purged) > after(image) {
            let begin = after(cache.purged);
            let end = after(image);
            anyhow::bail!(
                "{dir}: the Raft log begins with entry {begin}, and the Raft snapshot ends before entry {end}; {REPLACE_ADVICE}"
            );
        }
        match cache.first_index().filter(|first| *first > after(cache.purged.max(image))) {
            Some(first) => {
                anyhow::bail!("{dir}: the Raft log lacks the segment before entry {first}; {REPLACE_ADVICE}")
            }
            None => Ok(()),
        }
    }

    /// Whether the master has never voted nor received anything. One that was killed while it founded a
    /// cluster is not new: it has the first entry, but no vote yet.
    pub fn is_new(&self) -> bool {
        let cache = self.cache.lock();
        cache.vote.is_none() && cache.state().last_log_id.is_none()
    }
}

/// Segments by sequence number.
type SegmentPaths = Vec<(u64, PathBuf)>;

/// The segments in a directory, and all other files.
fn segments_in(dir: &Path) -> io::Result<(SegmentPaths, Vec<PathBuf>)> {
    let mut found = vec![];
    let mut others = vec![];
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
        match name.strip_suffix(".log").and_then(|n| n.parse::<u64>().ok()) {
            Some(sequence) => found.push((sequence, path)),
            None => others.push(path),
        }
    }
    common::cold::sort(&mut found);
    Ok((found, others))
}

/// The last vote and all entries in the log of a master that is not running.
pub fn read(dir: &Path) -> anyhow::Result<(Option<Vote>, Vec<RaftEntry>)> {
    let ReplayedLog { cache, .. } = replay_all(&segments_in(dir)?.0, KeepInMemory::All)?;
    Ok((cache.vote, cache.into_entries().into_values().map(|(entry, _)| entry).collect()))
}

/// The contents of all segments, the number of the next batch, and its offset.
struct ReplayedLog {
    cache: LogCache,
    next_batch: u64,
    offset: u64,
}

/// Which entries are in memory after all segments were read. Of the others, only the segment is known.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeepInMemory {
    /// The entries in the last segments. Older ones are not even decoded.
    LastSegments,
    /// The entries in the last segments, and all uncommitted entries.
    AlsoUncommitted,
    All,
}

fn replay_all(found: &SegmentPaths, keep: KeepInMemory) -> anyhow::Result<ReplayedLog> {
    let mut all = ReplayedLog { cache: LogCache::default(), next_batch: 0, offset: SEGMENT_BYTES };
    for (i, (sequence, path)) in found.iter().enumerate() {
        let follow = found.len() - 1 - i;
        // A read error may be transient, so the message does not advise replacing the master.
        let bytes = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
        if bytes.starts_with(&MAGIC_V1.to_le_bytes()) {
            anyhow::bail!(
                "segment {} of the Raft log is of an earlier version; make the cluster anew with this build",
                path.display()
            );
        }

        all.cache.begin_segment(*sequence);
        let is_last = follow < SEGMENTS_IN_MEMORY;
        let what = if is_last || keep != KeepInMemory::LastSegments {
            ReplayMode::Entries
        } else {
            ReplayMode::Indexes
        };

        if bytes.len() as u64 != SEGMENT_BYTES {
            anyhow::bail!(damage_message(path, &format!("it has {} of {SEGMENT_BYTES} bytes", bytes.len())));
        }
        let replayed = replay(&bytes, *sequence, all.next_batch, what, &mut all.cache);
        (all.next_batch, all.offset) = replayed.map_err(|why| anyhow::anyhow!(damage_message(path, &why)))?;
        all.cache.set_written_bytes(all.offset);

        if keep != KeepInMemory::All {
            all.cache.evict(usize::MAX);
        }
        if all.offset == 0 && follow > 0 {
            anyhow::bail!(damage_message(path, "it has no groups, and later segments follow"));
        }
    }
    Ok(all)
}

/// The writer's thread: writes what is queued, in batches.
fn write_queued(requests: mpsc::Receiver<WriteRequest>, queued: &AtomicUsize, writer: &Mutex<Writer>) {
    while let Ok(first) = requests.recv() {
        let mut batch = vec![first];
        let mut bytes = request_bytes(&batch[0]);
        while bytes < BATCH_BYTES {
            let Ok(more) = requests.try_recv() else { break };
            bytes += request_bytes(&more);
            batch.push(more);
        }
        let done = batch.len();
        let mut writer = writer.lock();
        let result = writer.persist(&batch);
        notify_waiters(batch, &result);
        drop(writer);
        // From here on, other threads may write entries.
        queued.fetch_sub(done, Ordering::AcqRel);
    }
}

/// Reports the result of a batch to all that wait for it.
fn notify_waiters(batch: Vec<WriteRequest>, result: &Result<(), String>) {
    for request in batch {
        let result = result.clone().map_err(io::Error::other);
        match request.done {
            Completion::Flushed(callback) => callback.io_completed(result),
            // The task that waited may have ended.
            Completion::Channel(sender) => drop(sender.send(result)),
            Completion::WithLaterRequest => {}
        }
    }
}

impl Writer {
    /// Makes requests durable in their order, as one batch.
    fn persist(&mut self, batch: &[WriteRequest]) -> Result<(), String> {
        if let Some(why) = &self.failed {
            return Err(why.clone());
        }
        let watchdog = self.watchdog.clone();
        let result = watchdog.measure(|| self.write(batch)).map_err(|e| format!("write the Raft log: {e}"));
        let entries: usize = batch.iter().filter(|r| r.entries.is_some()).map(|r| r.records.len()).sum();
        if entries > 0 {
            watchdog.entries_per_write.add_size(entries as u64);
        }
        if let Err(why) = &result {
            // A failed write is never repeated, because it is unknown what is durable.
            tracing::error!(%why, "the Raft log has failed; see dmesg. If the disk is broken, replace this master (docs/replace.md). If too many files are open, raise LimitNOFILE instead");
            self.failed = Some(why.clone());
        }
        result
    }

    fn write(&mut self, batch: &[WriteRequest]) -> io::Result<()> {
        let mut body = vec![];
        for request in batch {
            self.purged = request.purge_upto.max(self.purged);
            let truncated = request.truncate_from.map(|first| first.saturating_sub(1));
            let end = request.entries.as_ref().map(|entries| *entries.end()).or(truncated);
            self.last_index = end.unwrap_or(self.last_index).max(self.purged);
            for (tag, record) in &request.records {
                push_record(&mut body, *tag, record);
            }
        }

        // The committed entry may still be in the queue. Then its position is written with a later batch.
        let committed = self.cache.lock().committed;
        if self.committed != committed && committed.is_some_and(|id| id.index <= self.last_index) {
            self.committed = committed;
            push_record(&mut body, TAG_COMMITTED, &to_bytes(&committed));
        }

        if self.segment.is_some() && self.offset == 0 {
            // The master was killed right after it had begun this segment.
            self.write_state()?;
        }
        self.write_batch(&body)?;

        {
            let mut cache = self.cache.lock();
            for request in batch {
                request.truncate_from.into_iter().for_each(|first| cache.record_truncation(first));
                request.entries.iter().for_each(|entries| cache.record_durable(entries.clone()));
            }
            cache.set_written_bytes(self.offset);
            cache.evict(batch.iter().map(|request| request.records.len()).sum());
        }

        self.recycle();
        self.report_usage(body.len() as u64);
        Ok(())
    }

    fn report_usage(&self, added_bytes: u64) {
        let segments = self.cache.lock().segment_count();
        self.disk_space
            .on_log_write(added_bytes, LogUsage { segments, left_bytes: SEGMENT_BYTES - self.offset });
    }

    fn end(&self) -> LogEnd {
        LogEnd {
            segment: self.segment.as_ref().map_or(0, |segment| segment.sequence),
            next_batch: self.next_batch,
        }
    }

    fn write_batch(&mut self, body: &[u8]) -> io::Result<()> {
        let len = (HEADER_BYTES + body.len()).next_multiple_of(BLOCK);
        if len as u64 > SEGMENT_BYTES - BLOCK as u64 {
            return Err(io::Error::other("a group is longer than a segment"));
        }
        if self.offset + len as u64 > SEGMENT_BYTES {
            self.roll_segment()?;
        }
        let out = self.buffer.prefix_mut(len);
        let segment = self.segment.as_ref().expect("a segment was begun");
        put_batch(out, segment.sequence, self.next_batch, body);
        segment.file.write_all_at(out, self.offset)?;
        self.offset += len as u64;
        self.next_batch += 1;
        Ok(())
    }

    /// Begins a new segment. `log-end` names it after its name is durable, and before it has entries.
    fn roll_segment(&mut self) -> io::Result<()> {
        let sequence = self.segment.as_ref().map_or(1, |s| s.sequence + 1);
        let path = segment::path(&self.dir, sequence);
        std::fs::rename(self.disk_space.take_segment()?, &path)?;
        File::open(&self.dir)?.sync_all()?;
        self.segment = Some(Segment { sequence, file: open_segment(&path)? });
        self.offset = 0;
        self.cache.lock().begin_segment(sequence);
        self.end_file.record(self.end());
        self.write_state()
    }

    /// Writes the state at the beginning of a segment, so that older segments can be reused.
    fn write_state(&mut self) -> io::Result<()> {
        let mut body = vec![];
        {
            let cache = self.cache.lock();
            if let Some(purged) = &cache.purged {
                push_record(&mut body, TAG_PURGE, &to_bytes(purged));
            }
            if let Some(vote) = &cache.vote {
                push_record(&mut body, TAG_VOTE, &to_bytes(vote));
            }
            push_record(&mut body, TAG_COMMITTED, &to_bytes(&self.committed));
        }
        self.write_batch(&body)
    }

    fn recycle(&mut self) {
        loop {
            let purged = self.cache.lock().pop_purged_segment(self.purged);
            let Some(sequence) = purged else { return };
            let path = segment::path(&self.dir, sequence);
            if let Err(error) = self.disk_space.recycle_segment(&path) {
                // This costs only space, and only until the next start.
                tracing::warn!(%error, path = %path.display(), "cannot recycle a log segment");
            }
        }
    }
}

fn request_bytes(request: &WriteRequest) -> usize {
    request.records.iter().map(|(_, r)| r.len() + 5).sum()
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<RaftEntry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let mut from = match range.start_bound() {
            Bound::Included(first) => *first,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };

        let mut all = vec![];
        while from < to {
            let mut some = self.read_entries(from, to, usize::MAX).await?;
            if !self.is_retained(from) {
                // The entries before this one were purged meanwhile. A log has no gaps.
                all.clear();
            }
            let Some(last) = some.last() else { break };
            from = last.log_id.index + 1;
            all.append(&mut some);
        }
        Ok(all)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.cache.lock().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, io::Error> {
        let mut entries = self.read_entries(start, end, READ_BYTES_MAX).await?;
        // A follower must not get entries after a gap. If there are none, openraft asks again, and then sends
        // a snapshot.
        if entries.first().is_some_and(|first| first.log_id.index != start) {
            entries.clear();
        }
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        Ok(self.cache.lock().state())
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.cache.lock().vote = Some(*vote);
        self.write_record(TAG_VOTE, to_bytes(vote), None, 0).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // This is only a hint, which need not be durable. So it is written with the next batch.
        self.cache.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.cache.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // One call can have more entries than fit into a batch, or even into a segment.
        let mut full = vec![];
        let mut records = vec![];
        let mut bytes = 0;
        let mut range: Option<RangeInclusive<u64>> = None;

        {
            let mut cache = self.cache.lock();
            for entry in entries {
                if bytes >= BATCH_BYTES {
                    full.push((std::mem::take(&mut records), range.take()));
                    bytes = 0;
                }
                let record = to_bytes(&entry);
                let index = entry.log_id.index;
                range = Some(*range.as_ref().map_or(&index, |range| range.start())..=index);
                cache.insert(entry, record.len());
                bytes += record.len();
                records.push((TAG_ENTRY, record));
            }
        }

        for (records, entries) in full {
            let done = Completion::WithLaterRequest;
            self.send_entries(WriteRequest { records, entries, truncate_from: None, purge_upto: 0, done })?;
        }
        let done = Completion::Flushed(callback);
        self.send_entries(WriteRequest { records, entries: range, truncate_from: None, purge_upto: 0, done })
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let first = last.map_or(0, |id| id.index + 1);
        self.cache.lock().truncate(first);
        self.write_record(TAG_TRUNCATE, to_bytes(&first), Some(first), 0).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.cache.lock().purge(upto);
        self.write_record(TAG_PURGE, to_bytes(&upto), None, upto.index).await
    }
}
