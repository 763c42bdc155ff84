//! Reads the files of stores on the same host directly, without a copy through sockets
//! (`common::wire::local`).
//!
//! After the data was read, the client checks the validity table of the store: first its lease, then the
//! chunk's validity token. Then it checks that the store's process is alive, because the masters may replace
//! a dead store before its lease is over. So all of this was true when the client looked at the lease. The
//! client also verifies the checksums. If any check fails, it reads over the network instead.
//!
//! No read begins at a store whose disk has stalled, or whose lease is over.

pub(crate) mod disk;

use crate::chunk::segment_files::SegmentFiles;
use crate::support::boot_time::boot_time;
use common::checksum::first_mismatch;
use common::limits::{BLOCK_BYTES, LOCATED_BYTES_MAX};
use common::wire::client_chunk::SegmentRange;
use common::wire::local::{
    FileRequest, FileTicket, HEAD_BYTES, Head, SLOT_BYTES, slot_at, slot_of, socket_name,
};
use common::{ChunkHandle, ClusterId, SessionId, StoreId};
use disk::LocalDisk;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fs::File;
use std::io;
use std::io::{IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Maximum number of cached disk locations; the oldest is evicted first. Each takes at most 6 KiB.
const LOCATED_RANGES_MAX: usize = 4096;
/// Maximum size of `LocalStores::locate_states`, which is cleared on overflow.
const LOCATE_STATES_MAX: usize = 8192;
/// Pauses before another local connection attempt: to a store on another host, and after a disconnect.
const REMOTE_STORE_PAUSE: Duration = Duration::from_secs(5);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
/// How long a store counts as remote after its disk was found stalled. This bounds the share of reads that a disk
/// with frequent stalls carries out in vain.
const STALL_PAUSE: Duration = Duration::from_secs(1);
/// Bounds of the backoff after a store could not locate a range. Small writes stay in the store's log for a
/// long time, and data in the log cannot be located.
const LOCATE_BACKOFF_MIN: Duration = Duration::from_millis(20);
const LOCATE_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// A read of at least this many bytes requests its disk location from a local store at once. Smaller reads do
/// so only when the range is read a second time.
pub const LARGE_BYTES: usize = 64 * 1024;
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Number of lock stripes for `Locate` requests, and so roughly their maximum concurrency.
const LOCATE_LOCKS: usize = 64;

const BLOCK: u32 = BLOCK_BYTES as u32;

pub(crate) struct LocalStores {
    stores: Mutex<HashMap<StoreId, Locality>>,
    /// A disk outlasts the connections to its store, as the threads that hang at it do.
    disks: Mutex<HashMap<StoreId, Arc<LocalDisk>>>,
    located_ranges: RwLock<LocatedRanges>,
    locate_states: Mutex<HashMap<(ChunkHandle, u32), LocateState>>,
    locate_locks: [tokio::sync::Mutex<()>; LOCATE_LOCKS],
    bytes: AtomicU64,
}

impl Default for LocalStores {
    fn default() -> LocalStores {
        LocalStores {
            stores: Mutex::default(),
            disks: Mutex::default(),
            located_ranges: RwLock::default(),
            locate_states: Mutex::default(),
            locate_locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            bytes: AtomicU64::new(0),
        }
    }
}

enum Locality {
    /// The store is on another host, refuses direct reads, or its connection broke. No new attempt is made
    /// before this time.
    RemoteUntil(Instant),
    Local(Arc<LocalStore>),
}

pub(crate) struct LocalStore {
    pub id: StoreId,
    cluster: ClusterId,
    /// Authorises requests for file descriptors, in a cluster with certificates.
    ticket: Option<FileTicket>,
    disk: Arc<LocalDisk>,
    validity_table: File,
    /// The end of the lease when the validity table was last read, in nanoseconds of `boot_time`.
    known_lease_end: AtomicU64,
    /// A connection that carries no data. Its EOF shows that the store's process has ended.
    liveness_socket: UnixStream,
    segments: SegmentFiles,
    /// Further descriptors of segments, with `O_DIRECT`.
    unbuffered_segments: SegmentFiles,
    /// Dropping this sender ends the task that watches the store's process.
    _stop_watcher: oneshot::Sender<()>,
}

#[derive(Default)]
struct LocatedRanges {
    by_start: BTreeMap<(ChunkHandle, u32), Arc<LocatedRange>>,
    eviction_order: VecDeque<(ChunkHandle, u32)>,
}

/// The disk location of one byte.
struct SegmentPosition {
    segment: u32,
    offset: u64,
}

/// The disk location of a range of a chunk, valid while the store's validity table shows the same token.
pub(crate) struct LocatedRange {
    pub store: Arc<LocalStore>,
    pub handle: ChunkHandle,
    pub session: SessionId,
    pub validity_token: u64,
    pub from: u32,
    pub len: u32,
    pub segment_ranges: Vec<SegmentRange>,
}

enum LocateState {
    ReadOnce,
    /// The store could not locate the range. Holds the time of the next attempt, and the current backoff.
    BackingOff(Instant, Duration),
}

/// The result of a read directly from the disk of a store on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalRead {
    /// This many bytes were read.
    Read(usize),
    /// The read would block, because the data is not in the page cache or its file is not open.
    Waits,
    /// The data must be read over the network.
    Not,
}

/// What a thread does about data that is not in memory, or whose file is not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uncached {
    /// Block on the disk and on the store's reply.
    Wait,
    /// Leave the read to another thread, because this thread has other requests to serve.
    Leave,
}

/// The way from a segment into memory.
#[derive(Clone, Copy)]
enum Access {
    /// Through the page cache.
    Buffered(Uncached),
    /// Past the page cache, where the buffer is aligned to blocks. This blocks.
    Unbuffered,
}

enum DirectReadError {
    /// The data is not in the page cache, or its file is not open.
    WouldBlock,
    /// The data does not match its checksums, or its file cannot be read.
    Unreadable,
}

/// Fills the whole buffer.
fn read_file(file: &File, out: &mut [u8], at: u64, uncached: Uncached) -> Result<(), DirectReadError> {
    match uncached {
        Uncached::Wait => file.read_exact_at(out, at).map_err(|_| DirectReadError::Unreadable),
        // A short read, or a read that would block, is left to a thread that may block.
        Uncached::Leave => {
            let len = out.len();
            match preadv2(file, &mut [IoSliceMut::new(out)], at, ReadWriteFlags::NOWAIT) {
                Ok(read) if read == len => Ok(()),
                _ => Err(DirectReadError::WouldBlock),
            }
        }
    }
}

/// Connects to the process that serves a store's files on this host.
fn connect(cluster: ClusterId, store: StoreId) -> io::Result<UnixStream> {
    UnixStream::connect_addr(&SocketAddr::from_abstract_name(socket_name(cluster, store))?)
}

/// Requests a file descriptor. The connection stays open. In a cluster with certificates, both sides show
/// their half of the ticket.
fn request_descriptor(
    cluster: ClusterId,
    store: StoreId,
    wanted: FileRequest,
    ticket: Option<FileTicket>,
) -> io::Result<(File, UnixStream)> {
    let mut stream = connect(cluster, store)?;
    // Any user can listen under an abstract name. Only a listener of root or of our own user is trusted.
    common_net::local_socket::check_user(&stream)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;

    let namespace = common_net::time_namespace();
    let (request, expected) = match ticket {
        None => (wanted.encode().to_vec(), wanted.answer(namespace).to_vec()),
        Some(ticket) => (ticket.request(wanted).to_vec(), ticket.answer(wanted, namespace).to_vec()),
    };
    stream.write_all(&request)?;

    let mut room = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut room);
    let mut answer = vec![0; expected.len()];
    let got = recvmsg(&stream, &mut [IoSliceMut::new(&mut answer)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    if got.bytes != expected.len() || answer != expected {
        return Err(io::Error::other("the answer does not fit"));
    }

    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let file = descriptor.map(File::from).ok_or_else(|| io::Error::other("no descriptor came"))?;
    Ok((file, stream))
}

impl LocalStore {
    /// Connects to a store. The receiver ends when the store is dropped.
    fn connect(
        cluster: ClusterId,
        id: StoreId,
        ticket: Option<FileTicket>,
        disk: Arc<LocalDisk>,
    ) -> io::Result<(LocalStore, oneshot::Receiver<()>)> {
        let (validity_table, liveness_socket) =
            request_descriptor(cluster, id, FileRequest::ValidityTable, ticket)?;
        liveness_socket.set_nonblocking(true)?;
        let (_stop_watcher, dropped) = oneshot::channel();
        let store = LocalStore {
            id,
            cluster,
            ticket,
            disk,
            validity_table,
            known_lease_end: AtomicU64::new(0),
            liveness_socket,
            segments: SegmentFiles::default(),
            unbuffered_segments: SegmentFiles::default(),
            _stop_watcher,
        };
        Ok((store, dropped))
    }

    fn is_alive(&self) -> bool {
        matches!((&self.liveness_socket).read(&mut [0]), Err(e) if e.kind() == io::ErrorKind::WouldBlock)
    }

    /// The file of a segment. The first call requests the descriptor from the store, which may block.
    fn segment(&self, number: u32, uncached: Uncached) -> Result<Arc<File>, DirectReadError> {
        if let Some(file) = self.segments.get(number) {
            return Ok(file);
        }
        if uncached == Uncached::Leave {
            return Err(DirectReadError::WouldBlock);
        }
        let file = self.request_segment(number)?;
        self.segments.insert(number, file.clone());
        Ok(file)
    }

    /// Like `segment`, but with `O_DIRECT` if the file system has it.
    fn unbuffered_segment(&self, number: u32) -> Result<Arc<File>, DirectReadError> {
        if let Some(file) = self.unbuffered_segments.get(number) {
            return Ok(file);
        }
        // Stores open the file anew for each request, so the flag affects no other descriptor.
        let file = self.request_segment(number)?;
        if let Err(error) = fcntl_getfl(&file).and_then(|flags| fcntl_setfl(&file, flags | OFlags::DIRECT)) {
            tracing::debug!(%error, store = %self.id, "cannot use O_DIRECT; reading through the page cache");
        }
        self.unbuffered_segments.insert(number, file.clone());
        Ok(file)
    }

    fn request_segment(&self, number: u32) -> Result<Arc<File>, DirectReadError> {
        let asked = request_descriptor(self.cluster, self.id, FileRequest::Segment(number), self.ticket);
        Ok(Arc::new(asked.map_err(|_| DirectReadError::Unreadable)?.0))
    }

    /// Fills the whole buffer. `at` is the beginning of a block.
    fn read_segment(
        &self,
        number: u32,
        out: &mut [u8],
        at: u64,
        access: Access,
    ) -> Result<(), DirectReadError> {
        let is_aligned = (out.as_ptr().addr() | out.len()).is_multiple_of(BLOCK_BYTES);
        let uncached = match access {
            Access::Buffered(uncached) => uncached,
            Access::Unbuffered if !is_aligned => Uncached::Wait,
            Access::Unbuffered => match self.unbuffered_segment(number)?.read_exact_at(out, at) {
                // The file system demands a coarser alignment.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => Uncached::Wait,
                read => return read.map_err(|_| DirectReadError::Unreadable),
            },
        };
        let file = self.segment(number, uncached)?;
        read_file(&file, out, at, uncached)
    }

    /// Whether a read is worth beginning. This needs a system call only once for each lease period, and so does not
    /// replace `is_valid`.
    fn seems_in_service(&self) -> bool {
        let now = boot_time();
        if now.0 < self.known_lease_end.load(Ordering::Relaxed) {
            return true;
        }
        let Some(head) = self.head() else { return false };
        self.known_lease_end.store(head.until.0, Ordering::Relaxed);
        now < head.until
    }

    fn head(&self) -> Option<Head> {
        let mut head = [0; HEAD_BYTES];
        self.validity_table.read_exact_at(&mut head, 0).ok()?;
        Head::decode(&head)
    }

    /// Whether the lease was valid just now, and the chunk's slot has shown the token since then.
    fn is_valid(&self, window: &LocatedRange) -> bool {
        let mut slot = [0; SLOT_BYTES];
        // The data, the lease and the slot must be read in this order. On aarch64, a system call does not
        // ensure that.
        std::sync::atomic::fence(Ordering::Acquire);
        let head = self.head();
        std::sync::atomic::fence(Ordering::Acquire);
        let holds = |head: Head| head.session == window.session && boot_time() < head.until;
        head.is_some_and(holds)
            && self.validity_table.read_exact_at(&mut slot, slot_at(slot_of(window.handle))).is_ok()
            && u64::from_le_bytes(slot) == window.validity_token
    }
}

impl LocatedRange {
    fn covers(&self, from: u32, len: usize) -> bool {
        from >= self.from && u64::from(from) + len as u64 <= u64::from(self.from) + u64::from(self.len)
    }

    /// Validates the offsets and lengths, which come from another process.
    pub fn is_well_formed(&self) -> bool {
        let end = self.segment_ranges.iter().try_fold(self.from, |at, place| {
            (place.is_sound() && place.offset >= at).then(|| place.offset + place.len)
        });
        end.is_some_and(|end| u64::from(end) <= u64::from(self.from) + u64::from(self.len))
    }

    /// The segment and the position in it of the first stored byte at or after `from`.
    fn position_of(&self, from: u32) -> Option<SegmentPosition> {
        let place = self.segment_ranges.iter().find(|place| from < place.offset + place.len)?;
        let within = place.skip + from.saturating_sub(place.offset);
        let offset = u64::from(place.block) * u64::from(BLOCK) + u64::from(within);
        Some(SegmentPosition { segment: place.segment, offset })
    }

    fn read(&self, from: u32, out: &mut [u8], access: Access) -> Result<(), DirectReadError> {
        let mut at = from;
        let end = from + out.len() as u32;
        let first = self.segment_ranges.partition_point(|p| p.offset + p.len <= from);
        for place in self.segment_ranges[first..].iter().take_while(|p| p.offset < end) {
            let start = place.offset.max(from);
            let stop = (place.offset + place.len).min(end);
            out[(at - from) as usize..(start - from) as usize].fill(0);
            let part = &mut out[(start - from) as usize..(stop - from) as usize];
            self.read_segment_range(place, start, part, access)?;
            at = stop;
        }
        out[(at - from) as usize..].fill(0);
        Ok(())
    }

    fn read_segment_range(
        &self,
        place: &SegmentRange,
        from: u32,
        out: &mut [u8],
        access: Access,
    ) -> Result<(), DirectReadError> {
        let within = place.skip + (from - place.offset);
        let end = within + out.len() as u32;
        // Only whole checksum blocks can be verified.
        let first = within / BLOCK;
        let last = end.div_ceil(BLOCK);
        let start = first * BLOCK;
        let stop = (last * BLOCK).min(place.run);
        let crcs = &place.crcs[first as usize..last as usize];
        let at = u64::from(place.block) * u64::from(BLOCK) + u64::from(start);

        let read = |out: &mut [u8]| {
            self.store.read_segment(place.segment, out, at, access)?;
            first_mismatch(out, crcs).map_or(Ok(()), |_| Err(DirectReadError::Unreadable))
        };
        if (start, stop) == (within, end) {
            return read(out);
        }

        let mut slices = vec![0; (stop - start) as usize];
        read(&mut slices)?;
        out.copy_from_slice(&slices[(within - start) as usize..(end - start) as usize]);
        Ok(())
    }
}

impl LocalStores {
    /// Reads a range of a chunk from a store's disk, if its location is known: all of it, or nothing.
    pub fn read(&self, handle: ChunkHandle, offset: u64, out: &mut [u8], uncached: Uncached) -> LocalRead {
        self.read_and_validate(handle, offset, out, Access::Buffered(uncached))
    }

    /// Like `read`, but bypasses the page cache. This blocks.
    pub fn read_unbuffered(&self, handle: ChunkHandle, offset: u64, out: &mut [u8]) -> LocalRead {
        self.read_and_validate(handle, offset, out, Access::Unbuffered)
    }

    /// Whether the page at a located offset is missing from the page cache. The kernel then loads that one page,
    /// so later callers in all processes get `false` until it is evicted. May block.
    pub fn mark_first_read(&self, handle: ChunkHandle, offset: u64) -> bool {
        let Ok(from) = u32::try_from(offset) else { return false };
        let Some(window) = self.usable_range(handle, from, 1) else { return false };
        let Some(SegmentPosition { segment, offset: at }) = window.position_of(from) else { return false };
        let Ok(file) = window.store.segment(segment, Uncached::Wait) else {
            // The read itself must not wait for this store a second time.
            self.evict_ranges(&window);
            self.back_off(handle, from);
            return false;
        };
        preadv2(&file, &mut [IoSliceMut::new(&mut [0])], at, ReadWriteFlags::NOWAIT) == Err(Errno::AGAIN)
    }

    fn read_and_validate(
        &self,
        handle: ChunkHandle,
        offset: u64,
        out: &mut [u8],
        access: Access,
    ) -> LocalRead {
        let mut at = offset;
        let mut rest = out;
        while !rest.is_empty() {
            let len =
                (u64::from(LOCATED_BYTES_MAX) - at % u64::from(LOCATED_BYTES_MAX)).min(rest.len() as u64);
            let (part, later) = rest.split_at_mut(len as usize);
            let Ok(from) = u32::try_from(at) else { return LocalRead::Not };
            let Some(window) = self.usable_range(handle, from, part.len()) else { return LocalRead::Not };

            let access =
                if window.store.disk.is_foreign() { Access::Buffered(Uncached::Leave) } else { access };
            let read = window.read(from, part, access);
            if matches!(read, Err(DirectReadError::WouldBlock)) {
                return LocalRead::Waits;
            }
            if !window.store.is_valid(&window) {
                self.evict_ranges(&window);
                return LocalRead::Not;
            }
            if !window.store.is_alive() {
                self.disconnect(&window.store, RECONNECT_PAUSE);
                return LocalRead::Not;
            }
            if read.is_err() {
                // The data is corrupt, or the segment cannot be opened. A read over the network lets the
                // store notice and repair it.
                self.evict_ranges(&window);
                self.back_off(handle, from);
                return LocalRead::Not;
            }

            at += len;
            rest = later;
        }

        self.bytes.fetch_add(at - offset, Ordering::Relaxed);
        LocalRead::Read((at - offset) as usize)
    }

    /// Number of bytes that were read directly.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether the disk location of a range is cached, possibly as several adjacent ranges.
    pub fn is_located(&self, handle: ChunkHandle, offset: u64, len: usize) -> bool {
        let Ok(from) = u32::try_from(offset) else { return false };
        let here = (LOCATED_BYTES_MAX - from % LOCATED_BYTES_MAX).min(len as u32) as usize;
        let later = len - here;
        self.located_range(handle, from, here).is_some()
            && (later == 0 || self.is_located(handle, offset + here as u64, later))
    }

    /// The lock under which one task requests the disk location of this range, while other tasks wait.
    pub fn locate_lock(&self, handle: ChunkHandle, from: u32) -> &tokio::sync::Mutex<()> {
        &self.locate_locks[(handle.0 as usize + (from / LOCATED_BYTES_MAX) as usize) % LOCATE_LOCKS]
    }

    fn located_range(&self, handle: ChunkHandle, from: u32, len: usize) -> Option<Arc<LocatedRange>> {
        let windows = self.located_ranges.read().expect("never poisoned");
        let (_, window) = windows.by_start.range((handle, 0)..=(handle, from)).next_back()?;
        window.covers(from, len).then(|| window.clone())
    }

    /// Like `located_range`, but forgets a range at which a read might hang.
    fn usable_range(&self, handle: ChunkHandle, from: u32, len: usize) -> Option<Arc<LocatedRange>> {
        let window = self.located_range(handle, from, len)?;
        if window.store.disk.is_stalled() {
            self.disconnect(&window.store, STALL_PAUSE);
            return None;
        }
        if !window.store.seems_in_service() {
            self.evict_ranges(&window);
            return None;
        }
        Some(window)
    }

    /// The disk whose threads read at a located offset.
    pub fn disk_at(&self, handle: ChunkHandle, offset: u64) -> Option<Arc<LocalDisk>> {
        Some(self.usable_range(handle, offset.try_into().ok()?, 1)?.store.disk.clone())
    }

    fn disk_of(&self, store: StoreId) -> Arc<LocalDisk> {
        self.disks
            .lock()
            .expect("never poisoned")
            .entry(store)
            .or_insert_with(|| LocalDisk::new(store))
            .clone()
    }

    /// The offset for a `Locate` request that covers this read, or `None` if none should be sent now.
    pub fn offset_to_locate(&self, handle: ChunkHandle, offset: u64, len: usize) -> Option<u32> {
        let from = u32::try_from(offset).ok()?;
        let begin = from - from % LOCATED_BYTES_MAX;
        let mut locate_states = self.locate_states.lock().expect("never poisoned");
        if locate_states.len() >= LOCATE_STATES_MAX {
            locate_states.clear();
        }
        match locate_states.get(&(handle, begin)) {
            Some(LocateState::BackingOff(time, _)) if Instant::now() < *time => return None,
            None if len < LARGE_BYTES => {
                locate_states.insert((handle, begin), LocateState::ReadOnce);
                return None;
            }
            _ => {}
        }
        drop(locate_states);
        // If a cached range begins at `begin`, that range ends too early, so start nearer to the read.
        let known =
            self.located_ranges.read().expect("never poisoned").by_start.contains_key(&(handle, begin));
        Some(if known { from - from % LARGE_BYTES as u32 } else { begin })
    }

    pub fn back_off(&self, handle: ChunkHandle, from: u32) {
        let range = (handle, from - from % LOCATED_BYTES_MAX);
        let mut locate_states = self.locate_states.lock().expect("never poisoned");
        let pause = match locate_states.get(&range) {
            Some(LocateState::BackingOff(_, pause)) => (*pause * 2).min(LOCATE_BACKOFF_MAX),
            _ => LOCATE_BACKOFF_MIN,
        };
        locate_states.insert(range, LocateState::BackingOff(Instant::now() + pause, pause));
    }

    pub fn add_range(&self, window: LocatedRange) {
        let key = (window.handle, window.from);
        let store = window.store.clone();
        let mut windows = self.located_ranges.write().expect("never poisoned");
        if windows.by_start.insert(key, Arc::new(window)).is_none() {
            windows.eviction_order.push_back(key);
        }
        // Some of the oldest ranges may already be forgotten.
        while windows.eviction_order.len() > LOCATED_RANGES_MAX {
            let oldest = windows.eviction_order.pop_front().expect("there are many");
            windows.by_start.remove(&oldest);
        }
        drop(windows);
        // The store may have died since it answered, and the task that watches it may have ended.
        if !store.is_alive() {
            self.disconnect(&store, RECONNECT_PAUSE);
        }
    }

    /// Evicts the cached disk locations of a chunk that has changed.
    fn evict_ranges(&self, window: &LocatedRange) {
        let mut windows = self.located_ranges.write().expect("never poisoned");
        let of_chunk = windows.by_start.range((window.handle, 0)..=(window.handle, u32::MAX));
        let stale =
            of_chunk.filter(|(_, known)| known.validity_token == window.validity_token).map(|(key, _)| *key);
        for key in stale.collect::<Vec<_>>() {
            windows.by_start.remove(&key);
        }
        drop(windows);
        let begin = window.from - window.from % LOCATED_BYTES_MAX;
        // The chunk may change all the time, so the next read goes over the network.
        self.locate_states.lock().expect("never poisoned").remove(&(window.handle, begin));
    }

    fn disconnect(&self, store: &Arc<LocalStore>, pause: Duration) {
        let mut stores = self.stores.lock().expect("never poisoned");
        if matches!(stores.get(&store.id), Some(Locality::Local(known)) if Arc::ptr_eq(known, store)) {
            stores.insert(store.id, Locality::RemoteUntil(Instant::now() + pause));
        }
        drop(stores);
        let mut windows = self.located_ranges.write().expect("never poisoned");
        windows.by_start.retain(|_, window| !Arc::ptr_eq(&window.store, store));
    }

    /// Whether none of these stores is on this host, as far as the client knows.
    pub fn are_all_remote(&self, order: &[StoreId]) -> bool {
        let stores = self.stores.lock().expect("never poisoned");
        let away = |store| matches!(stores.get(store), Some(Locality::RemoteUntil(until)) if Instant::now() < *until);
        order.iter().all(away)
    }

    /// The first of these stores that is on this host, if that is known without a new connection.
    pub fn first_if_connected(&self, order: &[StoreId]) -> Option<Arc<LocalStore>> {
        let first = order.iter().find(|store| !self.are_all_remote(&[**store]))?;
        match self.stores.lock().expect("never poisoned").get(first)? {
            Locality::Local(store) => Some(store.clone()),
            Locality::RemoteUntil(_) => None,
        }
    }

    /// The first of these stores that is on this host. May block, and needs a tokio runtime.
    pub fn first_local_store(
        self: &Arc<LocalStores>,
        cluster: ClusterId,
        order: &[StoreId],
    ) -> Option<Arc<LocalStore>> {
        order.iter().find_map(|store| self.store(cluster, *store, None))
    }

    /// The first of these stores that seems to be on this host. In a cluster with certificates, the client
    /// needs a ticket from that store before connecting.
    pub fn first_listening(&self, cluster: ClusterId, order: &[StoreId]) -> Option<StoreId> {
        let listens = |store: &&StoreId| {
            if self.are_all_remote(&[**store]) {
                return false;
            }
            let is_known =
                matches!(self.stores.lock().expect("never poisoned").get(*store), Some(Locality::Local(_)));
            let listens = is_known || connect(cluster, **store).is_ok();
            if !listens {
                self.mark_remote(**store);
            }
            listens
        };
        order.iter().find(listens).copied()
    }

    pub fn mark_remote(&self, store: StoreId) {
        let away = Locality::RemoteUntil(Instant::now() + REMOTE_STORE_PAUSE);
        self.stores.lock().expect("never poisoned").insert(store, away);
    }

    /// Treats a store that wants all reads in its own queue like one on another host.
    pub fn on_direct_reads_refused(&self, store: StoreId) {
        self.mark_remote(store);
        let mut windows = self.located_ranges.write().expect("never poisoned");
        windows.by_start.retain(|_, window| window.store.id != store);
    }

    /// The store, if it is on this host. May block, and needs a tokio runtime.
    pub fn store(
        self: &Arc<LocalStores>,
        cluster: ClusterId,
        id: StoreId,
        ticket: Option<FileTicket>,
    ) -> Option<Arc<LocalStore>> {
        let stores = || self.stores.lock().expect("never poisoned");
        {
            let mut stores = stores();
            match stores.get(&id) {
                Some(Locality::Local(store)) => return Some(store.clone()),
                Some(Locality::RemoteUntil(until)) if Instant::now() < *until => return None,
                // A store that hangs answers late. Meanwhile, other threads must not wait for it as well.
                _ => drop(stores.insert(id, Locality::RemoteUntil(Instant::now() + REMOTE_STORE_PAUSE))),
            }
        }

        match LocalStore::connect(cluster, id, ticket, self.disk_of(id)) {
            Ok((store, dropped)) => {
                let store = Arc::new(store);
                stores().insert(id, Locality::Local(store.clone()));
                self.watch_process(&store, dropped);
                Some(store)
            }
            Err(error) => {
                tracing::debug!(%error, store = %id, "cannot read this store directly; using the network");
                None
            }
        }
    }

    /// Closes a store's files when its process ends, even if they are idle, so its disk can be unmounted.
    fn watch_process(self: &Arc<LocalStores>, store: &Arc<LocalStore>, dropped: oneshot::Receiver<()>) {
        let liveness_socket = store.liveness_socket.try_clone().and_then(tokio::net::UnixStream::from_std);
        let local = Arc::downgrade(self);
        let store = Arc::downgrade(store);

        tokio::spawn(async move {
            let ends = async {
                // The socket is readable only at EOF. If it cannot be watched, the next read sees the exit.
                match liveness_socket {
                    Ok(liveness_socket) => drop(liveness_socket.readable().await),
                    Err(error) => {
                        tracing::warn!(%error, "files of a store on this machine may stay open when it ends");
                        std::future::pending().await
                    }
                }
            };

            tokio::select! {
                () = ends => {}
                _ = dropped => return,
            }
            if let (Some(local), Some(store)) = (local.upgrade(), store.upgrade()) {
                local.disconnect(&store, RECONNECT_PAUSE);
            }
        });
    }
}

#[cfg(test)]
mod tests;
