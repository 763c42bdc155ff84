//! Files that are open for reading and writing at any offset. Written data is buffered, and sent when there
//! is enough of it. `sync` waits until everything is durable, and returns the errors.

mod budget;
mod extent;
mod failures;
mod room;
mod send;
mod sync;
mod timer;
mod write;

use crate::chunk::direct_read::disk::LocalDisk;
use crate::chunk::direct_read::{LocalRead, Uncached};
use crate::file::appender::Appender;
use crate::file::known_mtime::KnownMtime;
use crate::layout::has_chunk_changed;
use crate::metadata::length_reports::{has_object_metadata, unix_nanos};
use crate::{CachedStat, Client, ExactStat, Result};
pub(crate) use budget::WriteMemoryBudget;
use bytes::{Bytes, BytesMut};
use client_core::{InFlightLimit, Layout};
use common::FileId;
use common::time::after_write;
use common::wire::client_master::ChunkInfo;
use common::wire::path::inode_path;
pub use failures::KnownErrors;
use failures::WriteErrors;
use futures::stream::FuturesUnordered;
use send::WriteOutcome;
use std::ops::{Deref, Range};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime};
pub(crate) use timer::FlushTimer;
use tokio::sync::{Mutex, Notify, oneshot};

/// A file that tasks share for buffered reads and writes at any offset; [`File`](crate::File) adds a
/// position. All users see each other's writes, which reach the servers within seconds, or on `sync`.
pub struct OpenFile(Arc<Shared>);

/// The state of an open file, shared between its user and the flush timer.
pub struct Shared {
    client: Client,
    file: FileId,
    was_written: AtomicBool,
    /// The number of live `PersistentWrites` guards.
    persist_guards: Arc<AtomicUsize>,
    /// Set when earlier writes must not be sent (again). Later writes get a new flag.
    cancel: std::sync::Mutex<Arc<AtomicBool>>,
    /// A callback that returns `true` while no other client can know the file.
    is_private: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    write_errors: WriteErrors,
    /// Notified when a write ends, for tasks that wait without holding the lock on `state`.
    write_ended: Arc<Notify>,
    state: Mutex<FileState>,
}

impl Deref for OpenFile {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

struct FileState {
    /// Changes whenever the attributes of the file may have changed.
    version: StateVersion,
    layout: Option<Arc<Layout>>,
    /// `layout` includes all changes that other clients made before this time.
    layout_as_of: Instant,
    /// The file's mtime and ctime at the masters, at or before `layout_as_of`. `None` if the times do not
    /// identify a version of the data.
    reported_times: Option<(i64, i64)>,
    /// Size at which the last chunk is full, in bytes.
    chunk_bytes: u64,
    /// Written data that has not been sent yet. `buffer_offset` is its position in the file.
    buffer: BytesMut,
    buffer_offset: u64,
    /// Set when the buffered data must not be sent.
    buffer_cancel: Arc<AtomicBool>,
    /// Writes in flight, and their ranges.
    in_flight: FuturesUnordered<oneshot::Receiver<WriteOutcome>>,
    in_flight_ranges: Vec<Range<u64>>,
    window: InFlightLimit,
    /// Time of the last write that was not reported to the masters yet.
    written_at: Option<SystemTime>,
    /// Whether the unreported write leaves the mtime unchanged: the mtime was set explicitly since, or the
    /// masters had just created or truncated the file.
    keeps_mtime: bool,
    known_mtime: KnownMtime,
    /// When the masters created or truncated the file, unless its time was set since.
    emptied_at: Option<Instant>,
    /// Whether the file had a content tag or object metadata at the last lookup, and is unwritten since.
    had_object_metadata: bool,
    /// Whether data was replaced. The length does not show that, so other clients depend on a report.
    has_overwrites: bool,
    /// When `sync` last found overwritten data.
    overwrites_synced: Option<Instant>,
    appender: Option<Appender>,
    /// When the timer will send what was written.
    flush_due: Option<timer::FlushKey>,
}

/// A guard that makes writes to a file retry until a store accepts or refuses them, however long that takes.
pub struct PersistentWrites(Arc<AtomicUsize>);

impl Drop for PersistentWrites {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Version of the client's state of an open file: the time of its last local change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateVersion(Option<Instant>);

/// Whether `OpenFile::try_gather` could buffer the data without waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gathered {
    /// The data was buffered.
    Taken,
    /// The data was buffered, and the buffer is now full: call `send_gathered`.
    Full,
    /// The data was not buffered: call `write`.
    Not,
}

/// What would be lost of an open file if its process ended now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unsaved {
    /// All writes are durable and reported.
    Nothing,
    /// The modification time of a write whose data is durable.
    Time,
    /// Written data, or an error that was not delivered yet.
    Data,
}

impl OpenFile {
    /// Opens a file that was just looked up with [`Client::stat_with_layout`].
    pub fn new(client: &Client, seen: &ExactStat) -> OpenFile {
        OpenFile::from_stat(client, seen, None)
    }

    /// Opens a file that the masters have just created.
    #[doc(hidden)]
    pub fn made(client: &Client, seen: &ExactStat) -> OpenFile {
        OpenFile::from_stat(client, seen, Some(Instant::now()))
    }

    /// Opens a file that an earlier process had open, without a lookup. `may_be_described` tells whether the
    /// masters know `BeginWrite`.
    #[doc(hidden)]
    pub fn resumed(client: &Client, file: FileId, chunk_bytes: u64, may_be_described: bool) -> OpenFile {
        let state = FileState { had_object_metadata: may_be_described, ..FileState::new(chunk_bytes) };
        OpenFile::with_state(client, file, state)
    }

    fn from_stat(client: &Client, seen: &ExactStat, made: Option<Instant>) -> OpenFile {
        let state = FileState {
            layout: seen.layout.clone().map(Arc::new),
            reported_times: seen.version(),
            known_mtime: KnownMtime::of(seen),
            emptied_at: made,
            had_object_metadata: has_object_metadata(&seen.attr),
            ..FileState::new(seen.attr.chunk_bytes)
        };
        OpenFile::with_state(client, seen.attr.file, state)
    }

    fn with_state(client: &Client, file: FileId, state: FileState) -> OpenFile {
        OpenFile(Arc::new(Shared {
            client: client.clone(),
            file,
            was_written: AtomicBool::new(false),
            persist_guards: Arc::default(),
            cancel: Default::default(),
            is_private: OnceLock::new(),
            write_errors: WriteErrors::default(),
            write_ended: Arc::default(),
            state: Mutex::new(state),
        }))
    }

    /// Retries writes with an unknown outcome under new ids, while the returned guard lives. Use this only
    /// for a file that no other client knows: a retry could overwrite another client's data.
    #[doc(hidden)]
    pub fn persist(&self) -> PersistentWrites {
        self.persist_guards.fetch_add(1, Ordering::AcqRel);
        PersistentWrites(self.persist_guards.clone())
    }

    /// Whether the file's client is known to have a cap.
    #[doc(hidden)]
    pub fn is_capped(&self) -> bool {
        self.client.inner.io.caps().is_capped()
    }

    /// Registers a callback that tells whether no other client can know this new file yet. While that holds,
    /// overwrites need no announcement. Only the first call counts.
    #[doc(hidden)]
    pub fn keep_private_while(&self, is_private: impl Fn() -> bool + Send + Sync + 'static) {
        self.is_private.get_or_init(|| Box::new(is_private));
    }

    /// Whether data was written through this object.
    #[doc(hidden)]
    pub fn has_bytes(&self) -> bool {
        self.was_written.load(Ordering::Relaxed)
    }

    /// Whether all written data is certainly durable, and reported to the masters or queued for a report.
    pub fn is_clean(&self) -> bool {
        self.is_clean_for(self.write_errors.taken_cursor())
    }

    /// Like `is_clean`, for a handle that has already seen the errors up to `known`.
    #[doc(hidden)]
    pub fn is_clean_for(&self, known: KnownErrors) -> bool {
        let Ok(state) = self.state.try_lock() else { return false };
        state.is_flushed() && state.written_at.is_none() && !self.write_errors.has_new(known)
    }

    /// What a crash would lose now, for a handle that has seen the errors up to `known`. An undelivered error
    /// counts as data, and so does a file whose state is locked.
    #[doc(hidden)]
    pub fn unsaved(&self, known: KnownErrors) -> Unsaved {
        self.state.try_lock().map_or(Unsaved::Data, |state| self.unsaved_of(&state, known))
    }

    /// Like `unsaved`, but waits for the file's lock, and calls `tell` with the result while holding it.
    #[doc(hidden)]
    pub async fn tell_unsaved(&self, known: KnownErrors, tell: impl FnOnce(Unsaved)) {
        tell(self.unsaved_of(&*self.state.lock().await, known));
    }

    fn unsaved_of(&self, state: &FileState, known: KnownErrors) -> Unsaved {
        match state.time_written() {
            _ if !state.is_flushed() || self.write_errors.has_new(known) => Unsaved::Data,
            Some(_) => Unsaved::Time,
            // Other clients keep stale data until the overwrite is reported, without a new mtime.
            None if state.has_overwrites => Unsaved::Data,
            None => Unsaved::Nothing,
        }
    }

    /// The file's id.
    pub fn file(&self) -> FileId {
        self.file
    }

    /// If there are unreported writes: the file's length, and the time of the last write unless the mtime was
    /// set since.
    #[doc(hidden)]
    pub async fn known(&self) -> Result<Option<(u64, Option<SystemTime>)>> {
        let mut state = self.state.lock().await;
        if state.written_at.is_none() {
            return Ok(None);
        }
        let length = self.layout(&mut state).await?.len();
        Ok(Some((length.max(state.buffer_end()), state.time_written())))
    }

    /// The length, as far as it is known here.
    pub async fn length(&self) -> Result<u64> {
        let mut state = self.state.lock().await;
        let length = self.layout(&mut state).await?.len();
        Ok(length.max(state.buffer_end()))
    }

    /// The current version. If it is unchanged after a lookup, the lookup is newer than what is known here.
    #[doc(hidden)]
    pub async fn moment(&self) -> StateVersion {
        self.state.lock().await.version
    }

    /// Discards the cached layout, because another client may have changed the file. `seen` is the result of
    /// `moment` and a lookup made after it. The lookup's layout is adopted unless the file has changed
    /// locally since; otherwise the next access fetches the layout.
    #[doc(hidden)]
    pub async fn revalidate(&self, seen: Option<(StateVersion, ExactStat)>) {
        let mut state = self.state.lock().await;
        let seen = seen.filter(|(since, _)| state.is_flushed() && *since == state.version);
        state.layout = seen.and_then(|(_, seen)| seen.layout).map(Arc::new);
        state.appender = None;
        state.bump_version();
    }

    /// Like `OpenLengths::add_recent_length`, with what was written here since.
    #[doc(hidden)]
    pub async fn add_recent_length(&self, known: &mut CachedStat) {
        let state = self.state.lock().await;
        let own = state.layout.as_ref().and_then(|layout| layout.chunks().last());
        if let Some(own) = own.filter(|own| Some(own.config.handle) == known.attr.open) {
            self.client.open_lengths().add_recent_length(known);
            known.reported_length.iter_mut().for_each(|recent| recent.length = recent.length.max(own.length));
        }
    }

    /// Merges this client's unreported writes into a lookup that was sent at `asked`. Later reads and writes
    /// see all changes that other clients made before that time.
    #[doc(hidden)]
    pub async fn exact_stat(&self, mut known: CachedStat, mut asked: Instant) -> Result<ExactStat> {
        let mut state = self.state.lock().await;
        if state.version.0 >= Some(asked) || self.client.write_reports().reported_since(self.file, asked) {
            // The reply may lack local changes made since the request, so repeat the lookup.
            asked = Instant::now();
            known = self.client.open_lengths().lookup_with_length(&inode_path(self.file), self.file).await?;
        }

        let written = state.time_written().map(unix_nanos);
        let written = written.or_else(|| self.client.write_reports().unconfirmed_mtime(self.file, asked));
        let mut seen = self.client.exact_stat(known).await?;
        if asked >= state.layout_as_of {
            state.adopt_layout(&seen);
            if has_object_metadata(&seen.attr) && state.written_at.is_none() {
                state.had_object_metadata = true;
                state.emptied_at = None;
            }
            state.layout_as_of = asked;
            state.reported_times = seen.version();
        }

        seen.attr.length = seen.attr.length.max(state.uncommitted_end());
        if let Some(at_ns) = written {
            let (mtime_ns, ctime_ns) = seen.reported_times;
            (seen.attr.mtime_ns, seen.attr.ctime_ns) = after_write(mtime_ns, ctime_ns, at_ns);
        }
        state.known_mtime = KnownMtime::of(&seen);
        Ok(seen)
    }

    /// Reads a range in parts, or less at the end of the file.
    pub async fn read(&self, offset: u64, len: u64) -> Result<Vec<Bytes>> {
        let layout = {
            let mut state = self.state.lock().await;
            let wanted = offset..offset.saturating_add(len);
            let layout = self.layout(&mut state).await?;
            if state.overlaps(&wanted) || wanted.end > layout.len() && state.buffer_end() > layout.len() {
                self.drain(&mut state).await?;
            } else if offset >= layout.len() {
                // Another client may have extended the file.
                state.layout = None;
            }
            self.layout(&mut state).await?
        };

        match self.client.inner.io.read_spans(&layout, offset, len).await {
            Err(e) if has_chunk_changed(&e) => {
                let mut state = self.state.lock().await;
                state.layout = None;
                let layout = self.layout(&mut state).await?;
                drop(state);
                self.client.inner.io.read_spans(&layout, offset, len).await
            }
            read => read,
        }
    }

    /// Reads a range from the disk of a store on this host, on the calling thread, if that has to wait for
    /// nothing but the disk. Returns less than requested only at the end of the file.
    #[doc(hidden)]
    pub fn try_read(&self, offset: u64, out: &mut [u8], uncached: Uncached) -> LocalRead {
        let layout = || {
            let state = self.state.try_lock().ok()?;
            let layout = state.layout.clone()?;
            let wanted = offset..offset.saturating_add(out.len() as u64);
            let grows = wanted.end > layout.len() && state.buffer_end() > layout.len();
            (!grows && offset < layout.len() && !state.overlaps(&wanted)).then_some(layout)
        };
        let Some(layout) = layout() else { return LocalRead::Not };
        let len = (layout.len() - offset).min(out.len() as u64) as usize;
        self.client.inner.io.read_spans_directly(&layout, offset, &mut out[..len], uncached)
    }

    /// The disk on whose threads `try_read` may wait for a range.
    #[doc(hidden)]
    pub fn local_disk(&self, offset: u64, len: u64) -> Option<Arc<LocalDisk>> {
        let layout = self.state.try_lock().ok()?.layout.clone()?;
        self.client.inner.io.local_disk(&layout, offset, len.min(layout.len().checked_sub(offset)?))
    }

    /// Whether a range can be read directly from local disks. Requests any missing disk locations.
    #[doc(hidden)]
    pub async fn is_placed(&self, offset: u64, len: u64) -> bool {
        let layout = self.layout(&mut *self.state.lock().await).await;
        match layout {
            Ok(layout) if offset < layout.len() => {
                let len = len.min(layout.len() - offset);
                self.client.inner.io.locate_file_range(&layout, offset, len).await
            }
            _ => false,
        }
    }

    async fn layout(&self, state: &mut FileState) -> Result<Arc<Layout>> {
        if let Some(layout) = &state.layout {
            return Ok(layout.clone());
        }
        state.layout_as_of = Instant::now();
        let layout = Arc::new(state.with_in_flight(self.client.layout(self.file).await?));
        state.layout = Some(layout.clone());
        Ok(layout)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        self.client.inner.write_budget.buffered_bytes.fetch_sub(state.buffer.len(), Ordering::Relaxed);
        if let Some(due) = state.flush_due {
            self.client.inner.flush_timer.remove(due);
        }
    }
}

impl FileState {
    fn new(chunk_bytes: u64) -> FileState {
        FileState {
            version: StateVersion::default(),
            layout: None,
            layout_as_of: Instant::now(),
            reported_times: None,
            chunk_bytes,
            buffer: BytesMut::new(),
            buffer_offset: 0,
            buffer_cancel: Arc::default(),
            in_flight: FuturesUnordered::new(),
            in_flight_ranges: vec![],
            window: InFlightLimit::of_writes(),
            written_at: None,
            keeps_mtime: false,
            known_mtime: KnownMtime::default(),
            emptied_at: None,
            had_object_metadata: false,
            has_overwrites: false,
            overwrites_synced: None,
            appender: None,
            flush_due: None,
        }
    }

    /// Whether the masters still have a content tag or object metadata. A truncation clears both.
    fn has_object_metadata(&self) -> bool {
        self.had_object_metadata && self.emptied_at.is_none()
    }

    fn is_flushed(&self) -> bool {
        self.buffer.is_empty() && self.in_flight_ranges.is_empty()
    }

    fn bump_version(&mut self) {
        self.version.0 = Some(Instant::now());
    }

    /// Adopts the layout of a newer lookup, unless the cached layout is certainly current. If the lookup has
    /// no layout, the next access fetches it.
    fn adopt_layout(&mut self, seen: &ExactStat) {
        let attr = &seen.attr;
        // Stop appending to a chunk that the masters sealed when they named the file: its primary does not
        // know of that seal, and would accept records beyond it.
        self.appender.take_if(|appender| appender.last_chunk() != attr.open);
        // Other clients may have written to the open last chunk. If it is longer now, the known end must
        // move: a write there replaces their data, and needs an announcement.
        let is_unchanged = self.reported_times.is_some() && self.reported_times == seen.version()
            || attr.count == 1 && attr.open.is_some();
        let has_same = |layout: &Arc<Layout>| {
            let open = layout.chunks().last().filter(|c| c.config.sealed.is_none());
            layout.chunks().len() as u64 == attr.count
                && open.map(|c| c.config.handle) == attr.open
                && layout.len() >= attr.length
        };
        if !is_unchanged || !self.layout.as_ref().is_some_and(has_same) {
            self.layout = seen.layout.clone().map(|layout| Arc::new(self.with_in_flight(layout)));
        }
    }

    /// Appends a chunk or hole from the masters' reply to the cached layout. Discards the layout if the part
    /// does not follow its end.
    fn push_chunk(&mut self, part: ChunkInfo) {
        let end = |layout: &Layout| (layout.chunks().len() as u32, layout.len());
        self.layout = self.layout.take().filter(|layout| end(layout) == (part.index, part.start));
        if let Some(layout) = &mut self.layout {
            Arc::make_mut(layout).push(part);
        }
    }

    /// Adds writes in flight to a layout: they are part of the file, although they are not committed yet.
    fn with_in_flight(&self, mut layout: Layout) -> Layout {
        let end = self.in_flight_end();
        // After a truncation by another client, the last chunk is sealed, and refuses writes past its end.
        let open = layout.chunks().last().filter(|c| c.config.sealed.is_none() && end > layout.len());
        if let Some((start, length)) = open.map(|c| (c.start, c.length)) {
            layout.set_last_length((end - start).min(self.chunk_bytes).max(length));
        }
        layout
    }

    /// Time of the last write, if it is the file's modification time.
    fn time_written(&self) -> Option<SystemTime> {
        self.written_at.filter(|_| !self.keeps_mtime)
    }

    /// The end offset of the buffered data; 0 if there is none.
    fn buffer_end(&self) -> u64 {
        if self.buffer.is_empty() { 0 } else { self.buffer_offset + self.buffer.len() as u64 }
    }

    /// Whether data for this range can be sent only after other writes.
    fn must_wait(&self, range: &Range<u64>) -> bool {
        !range.is_empty()
            && (self.window.is_full() || self.in_flight_ranges.iter().any(|r| overlap(r, range)))
    }

    /// End of the writes in flight; 0 if there are none.
    fn in_flight_end(&self) -> u64 {
        self.in_flight_ranges.iter().map(|r| r.end).max().unwrap_or(0)
    }

    /// End of everything that is not committed yet; 0 if there is nothing.
    fn uncommitted_end(&self) -> u64 {
        self.in_flight_end().max(self.buffer_end())
    }

    fn overlaps(&self, range: &Range<u64>) -> bool {
        let buffer = self.buffer_offset..self.buffer_offset + self.buffer.len() as u64;
        overlap(&buffer, range) || self.in_flight_ranges.iter().any(|r| overlap(r, range))
    }
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start.max(b.start) < a.end.min(b.end)
}

#[cfg(test)]
mod tests;
