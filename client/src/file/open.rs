//! Files that are open for reading and writing at any offset. Written data is collected, and sent when there
//! is enough of it. `sync` waits until everything is durable, and returns the errors.

mod emptied;
mod extent;
mod failures;
mod timer;

use crate::chunk::direct_read::{LocalRead, Uncached};
use crate::chunk::locks_are_lost;
use crate::file::{Appender, are_placed, read_here, read_spans};
use crate::metadata::length_reports::{is_described, nanos};
use crate::support::inline_start::begin;
use crate::{CachedStat, Changes, Client, Error, ExactStat, RETRY, Result};
use bytes::{Bytes, BytesMut};
use client_core::{InFlightLimit, Layout};
use common::limits::{INLINE_BYTES_MAX, WRITE_BYTES_MAX};
use common::time::after_write;
use common::wire::ChunkConfig;
use common::wire::client_master::{Attr, ChunkInfo, MasterReply, Mutation, WriteReport};
use common::wire::path::inode_path;
use common::{ChunkHandle, Code, FileId};
use emptied::{Emptied, nothing};
use failures::Failures;
pub use failures::KnownErrors;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::ops::{Deref, Range};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};
pub(crate) use timer::Timer;
use tokio::runtime::Handle;
use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{Mutex, Notify, Semaphore, oneshot};
use tokio::time::timeout;

/// Maximum size of collected data of all open files of a client, in bytes. Above it, data is sent as it
/// comes.
const GATHERED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum size of data in flight of all open files of a client, in bytes. Above it, writers wait.
const UNDER_WAY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The masters set a file's time when they create or truncate it. Writes within this time after that do not
/// change it. So the masters need no further report of the time for each small file.
const MOMENT: Duration = Duration::from_millis(20);
/// If `sync` tells the masters of overwritten data again within this time, it sends `Overwriting`.
const OFTEN: Duration = Duration::from_secs(1);
/// Unit in which data in flight is counted, in bytes.
const UNIT_BYTES: usize = 4096;

/// Limits for the memory of all open files of a client.
pub(crate) struct Budget {
    gathered: AtomicUsize,
    under_way: Arc<Semaphore>,
}

impl Default for Budget {
    fn default() -> Budget {
        let under_way = Arc::new(Semaphore::new(UNDER_WAY_BYTES_MAX / UNIT_BYTES));
        Budget { gathered: AtomicUsize::new(0), under_way }
    }
}

/// An open file. All users of the object see each other's writes. These are on the servers after a few seconds,
/// and after `sync`.
pub struct OpenFile(Arc<Shared>);

/// What the timer shares with the user of an open file.
pub struct Shared {
    client: Client,
    file: FileId,
    /// Whether data was written through this object.
    has_bytes: AtomicBool,
    /// How many `PersistentWrites` there are.
    persistent: Arc<AtomicUsize>,
    /// Set when earlier writes must not be sent (again). Later writes get a new flag.
    void: std::sync::Mutex<Arc<AtomicBool>>,
    failures: Failures,
    /// Wakes those who wait for a write in flight while others may use the file.
    write_ended: Arc<Notify>,
    state: Mutex<State>,
}

impl Deref for OpenFile {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

struct State {
    /// Changes whenever the attributes of the file may have changed.
    moment: StateVersion,
    /// The chunks, if they are known.
    layout: Option<Arc<Layout>>,
    /// `layout` contains all that others had changed by this time.
    as_of: Instant,
    /// Modification and change time that the file had at the masters by then, or before. `None` if they told nothing of
    /// its data.
    times: Option<(i64, i64)>,
    /// Size at which the last chunk is full, in bytes.
    chunk_bytes: u64,
    /// Collected data that is not being sent yet, and its offset.
    gathered: BytesMut,
    at: u64,
    /// Set when that data must not be sent.
    gathered_void: Arc<AtomicBool>,
    /// Writes in flight, and their ranges.
    under_way: FuturesUnordered<oneshot::Receiver<Done>>,
    ranges: Vec<Range<u64>>,
    window: InFlightLimit,
    /// Time of the last write that was not reported to the masters yet.
    written: Option<SystemTime>,
    /// Whether the file keeps its time despite that write: the time was set since, or the masters had just
    /// created or truncated the file.
    keeps_time: bool,
    /// When the masters created or truncated the file, unless its time was set since.
    made: Option<Instant>,
    /// Whether the file had a content tag or the metadata of an object when it was last looked up, and was not
    /// written to since.
    was_described: bool,
    /// Whether sealed chunks were written to, or data was replaced after the file's time was set. Other clients
    /// learn of that only from the report to the masters.
    overwrote: bool,
    /// When `sync` last told the masters of such writes.
    overwrites_told: Option<Instant>,
    appender: Option<Appender>,
    emptied: Option<Emptied>,
    /// When the timer will send what was written.
    due: Option<timer::Due>,
}

/// While this exists, writes to a file are sent until a store takes or refuses them, however long that takes.
pub struct PersistentWrites(Arc<AtomicUsize>);

impl Drop for PersistentWrites {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Version of what is known of an open file: the time of the last change here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateVersion(Option<Instant>);

/// Whether written data could be collected at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gathered {
    /// It was collected.
    Taken,
    /// It was collected, and there is no space for more: call `send_gathered`.
    Full,
    /// It was not collected: call `write`.
    Not,
}

struct Done {
    took: Duration,
    void: Arc<AtomicBool>,
    range: Range<u64>,
    data: Bytes,
    outcome: Result<ChunkConfig>,
}

/// Whether the chunk has changed since the write was planned, because another client has sealed, truncated or
/// deleted it.
pub(crate) fn has_chunk_changed(error: &Error) -> bool {
    let moved = [Code::Sealed, Code::ChunkFull, Code::BeyondEnd, Code::NoSuchChunk, Code::WrongChunkIndex];
    matches!(error, Error::Refused(r) if moved.contains(&r.code))
}

impl OpenFile {
    /// Opens a file that was just looked up.
    pub fn new(client: &Client, seen: &ExactStat) -> OpenFile {
        OpenFile::opened(client, seen, None)
    }

    /// Opens a file that the masters have just created.
    pub fn made(client: &Client, seen: &ExactStat) -> OpenFile {
        OpenFile::opened(client, seen, Some(Instant::now()))
    }

    fn opened(client: &Client, seen: &ExactStat, made: Option<Instant>) -> OpenFile {
        let layout = seen.layout.clone().map(Arc::new);
        let was_described = is_described(&seen.attr);
        let state =
            State { made, was_described, ..State::new(layout, seen.attr.chunk_bytes, seen.version()) };
        OpenFile(Arc::new(Shared {
            client: client.clone(),
            file: seen.attr.file,
            has_bytes: AtomicBool::new(false),
            persistent: Arc::default(),
            void: Default::default(),
            failures: Failures::default(),
            write_ended: Arc::default(),
            state: Mutex::new(state),
        }))
    }

    /// Sends writes again as new ones if their outcome is unknown. Only for a file that no other client
    /// knows: otherwise they could replace what others have written since.
    pub fn persist(&self) -> PersistentWrites {
        self.persistent.fetch_add(1, Ordering::AcqRel);
        PersistentWrites(self.persistent.clone())
    }

    /// Whether data was written through this object.
    pub fn has_bytes(&self) -> bool {
        self.has_bytes.load(Ordering::Relaxed)
    }

    /// Whether all written data is durable, and the masters know of it or soon will. If that is uncertain,
    /// the result is `false`.
    pub fn is_clean(&self) -> bool {
        self.is_clean_for(self.failures.taken())
    }

    /// The same for a user who knows these errors.
    pub fn is_clean_for(&self, known: KnownErrors) -> bool {
        let Ok(state) = self.state.try_lock() else { return false };
        let at_rest = state.gathered.is_empty() && state.ranges.is_empty();
        at_rest && state.written.is_none() && state.emptied.is_none() && !self.failures.has_new(known)
    }

    /// The file's id.
    pub fn file(&self) -> FileId {
        self.file
    }

    /// The length, if it is known better here than at the masters, and the time of the last write, unless the
    /// file's time was set since.
    pub async fn known(&self) -> Result<Option<(u64, Option<SystemTime>)>> {
        let mut state = self.state.lock().await;
        if state.emptied.is_some() {
            return Ok(Some((0, None)));
        }
        if state.written.is_none() {
            return Ok(None);
        }
        let length = self.layout(&mut state).await?.len();
        Ok(Some((length.max(state.gathered_to()), state.time_written())))
    }

    /// The length, as far as it is known here.
    pub async fn length(&self) -> Result<u64> {
        let mut state = self.state.lock().await;
        let length = self.layout(&mut state).await?.len();
        Ok(length.max(state.gathered_to()))
    }

    /// The current version. If it is unchanged after a lookup, the lookup is newer than what is known here.
    pub async fn moment(&self) -> StateVersion {
        self.state.lock().await.moment
    }

    /// Updates the file, because another client may have changed it. `seen` is a lookup and the version from
    /// before it. If something was done here since then, the client asks again at the next access.
    pub async fn revalidate(&self, seen: Option<(StateVersion, ExactStat)>) {
        let mut state = self.state.lock().await;
        // If the file was emptied only here, the masters still return its old data.
        if state.emptied.is_none() {
            let is_at_rest = state.gathered.is_empty() && state.ranges.is_empty();
            let seen = seen.filter(|(since, _)| is_at_rest && *since == state.moment);
            state.layout = seen.and_then(|(_, seen)| seen.layout).map(Arc::new);
            state.moves_on();
        }
    }

    /// Completes a lookup, for which the masters were asked at this time, with what only this client knows.
    /// From then on, reads and writes here take into account what others had changed by that time.
    pub async fn exact_stat(&self, mut known: CachedStat, mut asked: Instant) -> Result<ExactStat> {
        let mut state = self.state.lock().await;
        if state.emptied.is_some() {
            return Ok(Attr { length: 0, ..known.attr }.into());
        }
        if state.moment.0 >= Some(asked) || self.client.reported_since(self.file, asked) {
            // The answer may lack what was done here since then.
            asked = Instant::now();
            known = self.client.lookup_with_length(&inode_path(self.file), self.file).await?;
        }
        let written = state.time_written().map(nanos);
        let written = written.or_else(|| self.client.unconfirmed_mtime(self.file, asked));
        let mut seen = self.client.exact_stat(known).await?;
        if asked >= state.as_of {
            state.take_over(&seen);
            if is_described(&seen.attr) && state.written.is_none() {
                (state.was_described, state.made) = (true, None);
            }
            (state.as_of, state.times) = (asked, seen.version());
        }
        seen.attr.length = seen.attr.length.max(state.written_to());
        if let Some(at_ns) = written {
            let (mtime_ns, ctime_ns) = seen.reported_times;
            (seen.attr.mtime_ns, seen.attr.ctime_ns) = after_write(mtime_ns, ctime_ns, at_ns);
        }
        Ok(seen)
    }

    /// Reads a range in parts, or less at the end of the file.
    pub async fn read(&self, offset: u64, len: u64) -> Result<Vec<Bytes>> {
        let layout = {
            let mut state = self.state.lock().await;
            let wanted = offset..offset.saturating_add(len);
            let layout = self.layout(&mut state).await?;
            if state.overlaps(&wanted) || wanted.end > layout.len() && state.gathered_to() > layout.len() {
                self.drain(&mut state).await?;
            } else if offset >= layout.len() {
                // Another client may have extended the file.
                state.layout = None;
            }
            self.layout(&mut state).await?
        };
        match read_spans(&self.client, &layout, offset, len).await {
            Err(e) if has_chunk_changed(&e) => {
                let mut state = self.state.lock().await;
                state.layout = None;
                let layout = self.layout(&mut state).await?;
                drop(state);
                read_spans(&self.client, &layout, offset, len).await
            }
            read => read,
        }
    }

    /// Reads a range from the disk of a store on this host, on the calling thread, if that has to wait for
    /// nothing but the disk. Returns less than requested only at the end of the file.
    pub fn try_read(&self, offset: u64, out: &mut [u8], uncached: Uncached) -> LocalRead {
        let layout = || {
            let state = self.state.try_lock().ok()?;
            let layout = state.layout.clone()?;
            let wanted = offset..offset.saturating_add(out.len() as u64);
            let grows = wanted.end > layout.len() && state.gathered_to() > layout.len();
            (!grows && offset < layout.len() && !state.overlaps(&wanted)).then_some(layout)
        };
        let Some(layout) = layout() else { return LocalRead::Not };
        let len = (layout.len() - offset).min(out.len() as u64) as usize;
        read_here(&self.client, &layout, offset, &mut out[..len], uncached)
    }

    /// Whether the client knows where a range is on disks of this host, so that it can read it directly. If
    /// not, it asks the stores.
    pub async fn is_placed(&self, offset: u64, len: u64) -> bool {
        let layout = self.layout(&mut *self.state.lock().await).await;
        match layout {
            Ok(layout) if offset < layout.len() => {
                let len = len.min(layout.len() - offset);
                are_placed(&self.client, &layout, offset, len).await
            }
            _ => false,
        }
    }

    /// Collects data that follows the last write, if this is possible at once.
    pub fn try_gather(&self, offset: u64, data: &[u8]) -> Gathered {
        let Ok(mut state) = self.state.try_lock() else { return Gathered::Not };
        if state.lacks_room() || state.is_described() {
            return Gathered::Not;
        }
        if state.gathered.is_empty() {
            (state.at, state.gathered_void) = (offset, self.void());
        }
        let (at, len) = (state.at, state.gathered.len());
        let room = (WRITE_BYTES_MAX as u64 - at % WRITE_BYTES_MAX as u64) as usize - len;
        let all = &self.client.inner.budget.gathered;
        let full = all.load(Ordering::Relaxed) + data.len() > GATHERED_BYTES_MAX;
        let follows = offset == at + len as u64 && !state.gathered_void.load(Ordering::Acquire);
        if full || data.len() > room || !follows || !self.start_timer(&mut state) {
            return Gathered::Not;
        }
        self.is_written(&mut state);
        if len == 0 {
            state.gathered.reserve(data.len().clamp(64 * 1024, WRITE_BYTES_MAX));
        }
        state.gathered.extend_from_slice(data);
        all.fetch_add(data.len(), Ordering::Relaxed);
        if data.len() == room { Gathered::Full } else { Gathered::Taken }
    }

    /// Sends the collected data. It returns when the limits for data in flight allow it to be sent. `sync`
    /// returns its errors, too.
    pub async fn send_gathered(&self) -> Result<()> {
        let mut state = self.state.lock().await;
        self.send(&mut state).await
    }

    /// Writes at an offset. It returns when the data was taken, not when it is durable.
    pub async fn write(&self, offset: u64, mut data: &[u8]) -> Result<()> {
        let mut state = self.state.lock().await;
        if data.is_empty() && state.is_described() {
            return Ok(());
        }
        // A write that finds no space must leave the description of the data.
        if (state.lacks_room() || state.is_described()) && !data.is_empty() {
            self.make_room(&mut state, offset).await?;
        }
        self.begin_write(&mut state).await?;
        self.is_written(&mut state);
        let mut at = offset;
        while !data.is_empty() {
            let follows = at == state.at + state.gathered.len() as u64;
            if !state.gathered.is_empty() && (!follows || state.gathered_void.load(Ordering::Acquire)) {
                self.send(&mut state).await?;
            }
            if state.gathered.is_empty() {
                (state.at, state.gathered_void) = (at, self.void());
                state.gathered.reserve(data.len().clamp(64 * 1024, WRITE_BYTES_MAX));
            }
            // Writes end at multiples of their maximum size, as those of a stream do. So each lies in one
            // chunk.
            let room =
                (WRITE_BYTES_MAX as u64 - state.at % WRITE_BYTES_MAX as u64) as usize - state.gathered.len();
            let (now, later) = data.split_at(data.len().min(room));
            state.gathered.extend_from_slice(now);
            let gathered = &self.client.inner.budget.gathered;
            let all = gathered.fetch_add(now.len(), Ordering::Relaxed) + now.len();
            (data, at) = (later, at + now.len() as u64);
            if now.len() == room || all > GATHERED_BYTES_MAX {
                self.send(&mut state).await?;
            }
        }
        Ok(())
    }

    /// Writes at an offset. All replicas have the data when this returns. Others can use the file meanwhile.
    pub async fn write_through(&self, offset: u64, data: &[u8]) -> Result<()> {
        let known = self.known_errors();
        self.write(offset, data).await?;
        self.send_gathered().await?;
        let range = offset..offset + data.len() as u64;
        loop {
            let mut ended = pin!(self.write_ended.notified());
            ended.as_mut().enable();
            {
                let mut state = self.state.lock().await;
                self.take_note(&mut state).await;
                if !state.ranges.iter().any(|sent| overlap(sent, &range)) {
                    return self.failures.since(known);
                }
            }
            ended.await;
        }
    }

    /// Appends a record at the current end of the file. It is durable when this returns. Returns its offset.
    pub async fn append(&self, record: &[u8]) -> Result<u64> {
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        if state.emptied.is_some() {
            self.make_room(&mut state, 0).await?;
        } else if state.is_described() {
            let end = self.layout(&mut state).await?.len();
            self.make_room(&mut state, end).await?;
        }
        self.begin_write(&mut state).await?;
        self.is_written(&mut state);
        let deadline = self.client.deadline();
        let (appender, offset) = loop {
            state.layout = None;
            let mut appender = match state.appender.take() {
                Some(appender) => appender,
                None => {
                    let last = self.layout(&mut state).await?.chunks().last().cloned();
                    Appender::at_end(self.client.clone(), self.file, last, state.chunk_bytes)
                }
            };
            appender.void = self.void();
            match appender.append(record).await {
                // Another client has truncated the file.
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {}
                done => break (appender, done?),
            }
        };
        state.appender = Some(appender);
        state.layout = None;
        state.moves_on();
        Ok(offset)
    }

    /// Waits until everything that was written is durable, and other clients do not take older data for the
    /// current one.
    ///
    /// # Errors
    /// The first error of a write since the last call. It is returned once.
    pub async fn sync(&self) -> Result<()> {
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        self.report_overwrites(&mut state).await;
        self.failures.take()
    }

    /// The same for one of several users, who knows these errors.
    ///
    /// # Errors
    /// The last error of a write, whoever else was told of it.
    pub async fn sync_for(&self, known: KnownErrors) -> Result<()> {
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        self.report_overwrites(&mut state).await;
        self.failures.since(known)
    }

    /// The last error of a write that a user does not know, as far as writes have ended.
    pub(crate) fn errors_since(&self, known: KnownErrors) -> Result<()> {
        self.failures.since(known)
    }

    /// The errors that a user knows who was just told of one, or who has just opened the file.
    pub fn known_errors(&self) -> KnownErrors {
        self.failures.told()
    }

    /// The same for a file with `PersistentWrites`. `false` if the stores have not taken everything within
    /// the time limit of a request: then the writes go on.
    pub async fn sync_persistently(&self, known: KnownErrors) -> Result<bool> {
        let mut state = self.state.lock().await;
        match self.drain(&mut state).await {
            Ok(()) => self.failures.since(known).map(|()| true),
            Err(_) => Ok(false),
        }
    }

    /// Tells the masters of writes that other clients notice only by the file's time. An error is remembered.
    async fn report_overwrites(&self, state: &mut State) {
        if !state.overwrote || self.client.is_overwriting(self.file) {
            return;
        }
        // For the second time in a short while: there may be many more.
        if state.overwrites_told.replace(Instant::now()).is_some_and(|told| told.elapsed() < OFTEN) {
            match self.client.begin_overwriting(self.file, state.time_written().map(nanos)).await {
                Ok(()) => return,
                // Not all masters know the request yet.
                Err(Error::Refused(_)) => state.overwrites_told = None,
                Err(error) => return self.failures.add(error),
            }
        }
        if let Err(error) = self.report_writes(state).await {
            self.failures.add(error);
        }
    }

    /// Has the masters drop what describes the old data, if anything does.
    async fn begin_write(&self, state: &mut State) -> Result<()> {
        if state.is_described() {
            Box::pin(self.client.begin_write(self.file)).await?;
        }
        state.was_described = false;
        Ok(())
    }

    fn is_written(&self, state: &mut State) {
        state.moves_on();
        state.written = Some(SystemTime::now());
        state.keeps_time = state.made.is_some_and(|made| made.elapsed() < MOMENT);
        self.has_bytes.store(true, Ordering::Relaxed);
        self.start_timer(state);
    }

    /// Records the failure of something that was reported as done. `sync` returns the error.
    pub async fn fails(&self, error: Error) {
        self.failures.add(error);
    }

    /// Discards writes after the loss of the lock under which they were made: collected data is not sent, and
    /// data in flight is not sent again. If there is any, `sync` returns an error.
    pub fn abandon(&self) {
        std::mem::take(&mut *self.void.lock().expect("never poisoned")).store(true, Ordering::Release);
    }

    fn void(&self) -> Arc<AtomicBool> {
        self.void.lock().expect("never poisoned").clone()
    }

    /// Prepares for a change of the file's time: earlier writes must not change it afterwards.
    pub async fn forget_time(&self) {
        {
            let mut state = self.state.lock().await;
            state.was_described = state.is_described();
            (state.keeps_time, state.made) = (true, None);
            state.emptied.iter_mut().for_each(|emptied| emptied.mtime_ns = None);
        }
        self.client.forget_mtime(self.file).await;
    }

    /// Reports writes to the masters. They know the modification time when this returns, so that it is the
    /// same for all clients from then on. The length follows a little later, since clients that open the file
    /// get it from the primary of the last chunk.
    pub async fn report(&self) -> Result<()> {
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        self.report_writes(&mut state).await
    }

    async fn report_writes(&self, state: &mut State) -> Result<()> {
        if state.written.is_none() {
            return Ok(());
        }
        // The state stays locked, so that no other caller finds the file clean, or its time unknown, before
        // this is true.
        let mtime_ns = self.queue_report(state).await?;
        let (written, overwrote) = (state.written.take(), std::mem::take(&mut state.overwrote));
        let reported = match (overwrote, mtime_ns) {
            (true, Some(_)) => self.client.send_reports().await,
            // Other clients learn only from the change time that their cached data is out of date.
            (true, None) => self.client.change(inode_path(self.file), Changes::default()).await.map(drop),
            (false, Some(_)) => {
                // The data is durable, so a writer does not wait for masters that cannot be reached.
                self.client.send_reports_with_patience().await;
                Ok(())
            }
            (false, None) => Ok(()),
        };
        if overwrote && reported.is_err() {
            // Others may still use older data, so the next `fsync` reports this again.
            (state.written, state.overwrote) = (written, true);
        }
        reported
    }

    /// Queues a report of what was written. Returns the new modification time, unless the file keeps its time.
    async fn queue_report(&self, state: &mut State) -> Result<Option<i64>> {
        let layout = self.layout(state).await?;
        let open = layout.chunks().last().filter(|c| c.config.sealed.is_none());
        let open = open.map(|chunk| (chunk.config.handle, chunk.length));
        let mtime_ns = state.time_written().map(nanos);
        self.client.report_later(WriteReport { file: self.file, open, mtime_ns }).await;
        Ok(mtime_ns)
    }

    async fn layout(&self, state: &mut State) -> Result<Arc<Layout>> {
        if state.emptied.is_some() {
            return Ok(Arc::new(nothing()));
        }
        if let Some(layout) = &state.layout {
            return Ok(layout.clone());
        }
        state.as_of = Instant::now();
        let layout = Arc::new(state.with_writes(self.client.layout(self.file).await?));
        state.layout = Some(layout.clone());
        Ok(layout)
    }

    /// Waits for all writes in flight. Their first error is remembered.
    ///
    /// # Errors
    /// Some are still in flight after the time limit of a request.
    async fn drain(&self, state: &mut State) -> Result<()> {
        // Collected data stays so until it can be sent.
        while state.must_wait(&(state.at..state.gathered_to())) {
            self.one_done_in_time(state).await?;
        }
        // `send` remembers its error.
        let _ = self.send(state).await;
        while !state.ranges.is_empty() {
            self.one_done_in_time(state).await?;
        }
        Ok(())
    }

    /// Sends the collected data. An error is also remembered, since the data may come from earlier calls.
    async fn send(&self, state: &mut State) -> Result<()> {
        let data = state.gathered.split().freeze();
        self.client.inner.budget.gathered.fetch_sub(data.len(), Ordering::Relaxed);
        let (at, void) = (state.at, state.gathered_void.clone());
        let sent = self.send_bytes(state, at, data, void).await;
        if let Err(e) = &sent {
            self.failures.add(e.clone());
        }
        sent
    }

    /// Sends each part of the data to its chunk, unless `void` is set. Missing chunks are added.
    async fn send_bytes(
        &self,
        state: &mut State,
        mut at: u64,
        mut data: Bytes,
        void: Arc<AtomicBool>,
    ) -> Result<()> {
        let deadline = self.client.deadline();
        while !data.is_empty() {
            if void.load(Ordering::Acquire) {
                return Err(locks_are_lost().into());
            }
            // Wait before looking for the place, since other writes can change it.
            let most = at..at + data.len().min(WRITE_BYTES_MAX) as u64;
            while state.must_wait(&most) {
                self.one_done(state).await;
            }
            let place = match self.place(state, at).await {
                // Another client has truncated the file or written to it: look at it again.
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {
                    state.layout = None;
                    tokio::time::sleep(RETRY.0).await;
                    None
                }
                place => place?,
            };
            let Some((config, within, room)) = place else { continue };
            let part = data.split_to(data.len().min(room as usize).min(WRITE_BYTES_MAX));
            let range = at..at + part.len() as u64;
            at = range.end;
            if let Some(layout) = state.layout.as_mut().filter(|layout| layout.len() < range.end) {
                let layout = Arc::make_mut(layout);
                let start = layout.chunks().last().expect("it has a chunk to write to").start;
                layout.set_last_length(range.end - start);
            }
            let units = part.len().div_ceil(UNIT_BYTES) as u32;
            let room = self.client.inner.budget.under_way.clone().acquire_many_owned(units).await;
            let room = room.expect("it is never closed");
            state.ranges.push(range.clone());
            let (client, mut config, void) = (self.client.clone(), config, void.clone());
            let (persistent, ended) = (self.persistent.clone(), self.write_ended.clone());
            let (tell, done) = oneshot::channel();
            state.under_way.push(done);
            let is_small = part.len() <= INLINE_BYTES_MAX;
            let write = async move {
                let began = Instant::now();
                let mut written = client.write_unless(&void, &mut config, Some(within), part.clone()).await;
                while matches!(written, Err(Error::Unknown { .. })) && persistent.load(Ordering::Acquire) > 0
                {
                    written = client.write_anew(&void, &mut config, within, part.clone()).await;
                }
                let took = began.elapsed();
                drop(room);
                // The data is needed again only if the write failed.
                let data = if written.is_ok() { Bytes::new() } else { part };
                // If the file was closed without a `sync`, nobody waits for the result.
                let _ = tell.send(Done { took, void, range, data, outcome: written.map(|_| config) });
                ended.notify_waiters();
            };
            // Sending a large write takes time, so another thread does it.
            let runtime = Handle::current();
            if is_small { begin(&runtime, write) } else { drop(runtime.spawn(write)) }
        }
        Ok(())
    }

    /// The chunk for the data at an offset, the offset in this chunk, and the space there. `None` if the file
    /// had to be changed first. Refused if the file has changed unexpectedly.
    async fn place(&self, state: &mut State, at: u64) -> Result<Option<(ChunkConfig, u64, u64)>> {
        let layout = self.layout(state).await?;
        let near = || self.client.inner.config.rack.clone();
        let last = layout.chunks().last();
        let open = last.filter(|c| c.config.sealed.is_none() && at >= c.start);
        if let Some(chunk) = open.filter(|c| at - c.start < state.chunk_bytes) {
            // The report will have no time, so the new data would keep the version of the old.
            state.overwrote |= at < layout.len() && state.keeps_time;
            let within = at - chunk.start;
            return Ok(Some((chunk.config.clone(), within, state.chunk_bytes - within)));
        }
        if at < layout.len() {
            state.overwrote = true;
            let index = layout.chunks().partition_point(|c| c.start + c.length <= at);
            let chunk = &layout.chunks()[index];
            let within = at - chunk.start;
            if chunk.config.handle != ChunkHandle::HOLE {
                return Ok(Some((chunk.config.clone(), within, chunk.length - within)));
            }
            let fill = Mutation::FillHole { file: self.file, offset: at, near: near() };
            self.client.make_chunk(fill, true).await?;
        } else if let Some(chunk) = open {
            while !state.ranges.is_empty() {
                self.one_done(state).await;
            }
            self.client.seal(chunk.config.handle).await?;
        } else {
            let (file, index) = (self.file, layout.chunks().len() as u32);
            let part = if at > layout.len() {
                self.client.extend(file, &layout, at).await?
            } else {
                let add = Mutation::AddChunk { file, index, declare: None, near: near() };
                let MasterReply::Chunk(chunk) = self.client.make_chunk(add, true).await? else {
                    return Err(Error::unexpected("add a chunk"));
                };
                state.chunk_bytes = self.client.chunk_bytes(file, index, state.chunk_bytes).await;
                chunk
            };
            state.add_part(part);
            return Ok(None);
        }
        state.layout = None;
        Ok(None)
    }

    /// Waits for one write, but no longer than for a request.
    async fn one_done_in_time(&self, state: &mut State) -> Result<()> {
        let limit = self.client.time_limit();
        match timeout(limit, state.under_way.next()).await {
            Ok(done) => self.on_done(state, done).await,
            Err(_) => {
                let (action, ms) = (format!("write to {}", self.file), limit.as_millis() as u64);
                return Err(Error::Unknown { action, ms, last: "no store has taken the data".into() });
            }
        }
        Ok(())
    }

    /// Waits for one write.
    async fn one_done(&self, state: &mut State) {
        let done = state.under_way.next().await;
        self.on_done(state, done).await;
    }

    /// A write has ended. If its chunk was gone, the data is sent to the chunk that is there now.
    async fn on_done(&self, state: &mut State, done: Option<std::result::Result<Done, RecvError>>) {
        let done = done.expect("each range has a write in flight");
        let Done { took, void, range, data, outcome } =
            done.expect("a write that has begun tells how it ended");
        let known = state.ranges.iter().position(|r| *r == range);
        state.ranges.swap_remove(known.expect("it was under way"));
        state.window.done(took.as_millis() as u64);
        state.moves_on();
        match outcome {
            Ok(config) => {
                // If the chunk is gone, another client has truncated the file. Then the layout may have counted
                // this write as a part of the chunk that is there now.
                if !state.layout.as_mut().is_none_or(|layout| Arc::make_mut(layout).set_config(config)) {
                    state.layout = None;
                }
            }
            Err(e) if has_chunk_changed(&e) => {
                state.layout = None;
                if let Err(e) = Box::pin(self.send_bytes(state, range.start, data, void)).await {
                    self.failures.add(e);
                }
            }
            Err(e) => {
                // The file may be shorter than its layout says.
                state.layout = None;
                self.failures.add(e);
            }
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        self.client.inner.budget.gathered.fetch_sub(state.gathered.len(), Ordering::Relaxed);
        if let Some(due) = state.due {
            self.client.inner.timer.remove(due);
        }
    }
}

impl State {
    fn new(layout: Option<Arc<Layout>>, chunk_bytes: u64, times: Option<(i64, i64)>) -> State {
        State {
            moment: StateVersion::default(),
            layout,
            as_of: Instant::now(),
            times,
            chunk_bytes,
            gathered: BytesMut::new(),
            at: 0,
            gathered_void: Arc::default(),
            under_way: FuturesUnordered::new(),
            ranges: vec![],
            window: InFlightLimit::of_writes(),
            written: None,
            keeps_time: false,
            made: None,
            was_described: false,
            overwrote: false,
            overwrites_told: None,
            appender: None,
            emptied: None,
            due: None,
        }
    }

    /// Whether the masters still have a description of the old data. A truncation drops it, too.
    fn is_described(&self) -> bool {
        self.was_described && self.made.is_none()
    }

    fn moves_on(&mut self) {
        self.moment.0 = Some(Instant::now());
    }

    /// Replaces the chunks by those of a newer answer, unless nobody can have changed them. If the answer
    /// does not contain them, the client asks for them at the next access.
    fn take_over(&mut self, seen: &ExactStat) {
        let attr = &seen.attr;
        // Others can have written to the open last chunk. If it is longer now, reads behind the known end ask
        // again.
        let is_unchanged =
            self.times.is_some() && self.times == seen.version() || attr.count == 1 && attr.open.is_some();
        let has_same = |layout: &Arc<Layout>| {
            let open = layout.chunks().last().filter(|c| c.config.sealed.is_none());
            layout.chunks().len() as u64 == attr.count && open.map(|c| c.config.handle) == attr.open
        };
        if !is_unchanged || !self.layout.as_ref().is_some_and(has_same) {
            self.layout = seen.layout.clone().map(|layout| Arc::new(self.with_writes(layout)));
        }
    }

    /// The masters have added a chunk or hole to the file, or have named the one that another client has
    /// added.
    fn add_part(&mut self, part: ChunkInfo) {
        let end = |layout: &Layout| (layout.chunks().len() as u32, layout.len());
        self.layout = self.layout.take().filter(|layout| end(layout) == (part.index, part.start));
        if let Some(layout) = &mut self.layout {
            Arc::make_mut(layout).push(part);
        }
    }

    /// Adds writes in flight to a layout: they are part of the file, although they are not committed yet.
    fn with_writes(&self, mut layout: Layout) -> Layout {
        let end = self.sent_to();
        // If another client has truncated the file, the last chunk is sealed, and writes beyond its end are
        // refused.
        let open = layout.chunks().last().filter(|c| c.config.sealed.is_none() && end > layout.len());
        if let Some((start, length)) = open.map(|c| (c.start, c.length)) {
            layout.set_last_length((end - start).min(self.chunk_bytes).max(length));
        }
        layout
    }

    /// Time of the last write, if it is the file's modification time.
    fn time_written(&self) -> Option<SystemTime> {
        self.written.filter(|_| !self.keeps_time)
    }

    /// End of the collected data; 0 if there is none.
    fn gathered_to(&self) -> u64 {
        if self.gathered.is_empty() { 0 } else { self.at + self.gathered.len() as u64 }
    }

    /// Whether data for this range can be sent only after other writes.
    fn must_wait(&self, range: &Range<u64>) -> bool {
        !range.is_empty()
            && (self.window.is_full(self.ranges.len()) || self.ranges.iter().any(|r| overlap(r, range)))
    }

    /// End of the writes in flight; 0 if there are none.
    fn sent_to(&self) -> u64 {
        self.ranges.iter().map(|r| r.end).max().unwrap_or(0)
    }

    /// End of everything that is not committed yet; 0 if there is nothing.
    fn written_to(&self) -> u64 {
        self.sent_to().max(self.gathered_to())
    }

    fn overlaps(&self, range: &Range<u64>) -> bool {
        let gathered = self.at..self.at + self.gathered.len() as u64;
        overlap(&gathered, range) || self.ranges.iter().any(|r| overlap(r, range))
    }
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start.max(b.start) < a.end.min(b.end)
}

#[cfg(test)]
mod tests;
