//! Fetches an uncommitted record from another replica, one fragment of 256 KiB at a time. A secondary does so
//! if it lacks the data of a write, and a new primary if it lacks records of the list that it adopts.

use crate::context::{Context, ReadFor, piece_len};
use crate::replica::{Chunk, ChunkMut, ReplicaMut};
use crate::store::alloc::Blocks;
use crate::store::format::{Inline, RecordPlace, Run};
use crate::store::index::Extents;
use crate::store::read::parts_of;
use crate::store::state::blocks_of;
use crate::store::{OnWritten, SpaceClass};
use bytes::Bytes;
use common::limits::{BLOCK_BYTES, INLINE_BYTES_MAX, PIECE_BYTES_MAX};
use common::wire::Piece;
use common::wire::chunk_chunk::{Peer, WriteOp};
use common::{Code, Epoch, Serial, Span, StoreId, Time};

/// A fetch repeats its request if no data has come for this time, in milliseconds, since a message may be
/// lost. Each further attempt waits twice as long, because more requests would add to the load of a busy
/// link.
const FETCH_RETRY_MS: u64 = 500;
/// The retry interval is doubled at most this many times.
const BACKOFF_DOUBLINGS_MAX: u32 = 4;

/// A record whose data is being fetched.
#[derive(Clone, Debug)]
pub(super) struct RecordFetch {
    from: StoreId,
    serial: Serial,
    index: u16,
    op: Option<WriteOp>,
    blocks: Option<Blocks>,
    /// A fragment is being written into the blocks.
    writing: bool,
    crcs: Vec<u32>,
    /// When the current fragment was last requested, and how often without a response.
    sent_at: Time,
    retries: u32,
}

/// Another replica's reply to a fetch.
pub(crate) struct FetchedFragment {
    pub op: WriteOp,
    pub index: u16,
    /// The checksums of `data`. `None` if the other store could not read it.
    pub piece: Option<Piece>,
    pub data: Bytes,
}

impl Chunk {
    pub fn is_fetching(&self) -> bool {
        self.fetch.is_some()
    }

    /// The last durable record, if the next one waits for nothing but this store's disk.
    pub fn awaits_disk_after(&self) -> Option<Serial> {
        let is_flushing = self.durable < self.state.last_point().1;
        (is_flushing || self.fetch.as_ref().is_some_and(|fetch| fetch.writing)).then_some(self.durable)
    }
}

impl ChunkMut<'_> {
    /// Fetches a record from a store that has it among its uncommitted ones.
    pub(super) fn start_fetch(&mut self, from: StoreId, serial: Serial, cx: &mut Context) {
        self.end_fetch(cx);
        let op = None;
        let blocks = None;
        let crcs = vec![];
        let sent_at = cx.now;
        let fetch =
            RecordFetch { from, serial, index: 0, op, blocks, writing: false, crcs, sent_at, retries: 0 };
        self.fetch = Some(Box::new(fetch));
        cx.lists.fetching.insert(self.handle());
        self.request_fragment(cx);
    }

    /// Requests the current fragment, unless it is here and being written.
    fn request_fragment(&mut self, cx: &mut Context) {
        let handle = self.handle();
        let epoch = self.epoch();
        let Some(fetch) = self.fetch.as_mut().filter(|f| !f.writing) else { return };
        fetch.sent_at = cx.now;
        cx.send(fetch.from, Peer::Fetch { handle, epoch, serial: fetch.serial, index: fetch.index });
    }

    /// Repeats the request if nothing has come for too long.
    pub(super) fn retry_fetch_if_late(&mut self, cx: &mut Context) {
        let is_late =
            |f: &&mut Box<RecordFetch>| cx.now >= f.sent_at + Span::from_ms(FETCH_RETRY_MS << f.retries);
        if let Some(fetch) = self.fetch.as_mut().filter(is_late) {
            fetch.retries = (fetch.retries + 1).min(BACKOFF_DOUBLINGS_MAX);
            self.request_fragment(cx);
        }
    }

    /// The connection to a store broke and was made again. Repeats a request to it, since that or its
    /// response may be lost.
    pub fn retry_fetch_from(&mut self, from: StoreId, cx: &mut Context) {
        if self.fetch.as_ref().is_some_and(|fetch| fetch.from == from) {
            self.request_fragment(cx);
        }
    }

    /// Ends a fetch. If its blocks are being written, they become free when that is done.
    pub(super) fn end_fetch(&mut self, cx: &mut Context) {
        cx.lists.fetching.remove(&self.handle());
        if let Some(blocks) = self.fetch.take().filter(|f| !f.writing).and_then(|f| f.blocks) {
            cx.store.free(vec![blocks]);
        }
    }
}

impl ReplicaMut<'_> {
    /// A replica requests a fragment of an uncommitted record.
    pub fn on_fetch(&mut self, to: StoreId, epoch: Epoch, serial: Serial, index: u16, cx: &mut Context) {
        let chunk = &self.chunk;
        let is_joining = self.primary.as_ref().is_some_and(|primary| primary.is_joined_by(to));
        if chunk.epoch() != epoch || !(chunk.config().members.contains(&to) || is_joining) {
            return;
        }
        if let Some(primary) = self.primary {
            primary.on_fetch(to, serial, index, cx.now);
        }
        let Some(record) = chunk.state.tail_record(serial) else { return };
        let Some(len) = piece_len(record.op.len, index) else { return };
        if let Some(commit) = self.primary.as_ref().and_then(|primary| primary.writer_of(record.op.request)) {
            cx.admission.on_fetched_write(cx.now, commit, record.op.len.into());
        }

        let from = index as u32 * PIECE_BYTES_MAX as u32;
        let mut of_record = Extents::default();
        of_record.put(0, &record.place, (record.op.origin, serial));
        let parts = parts_of(of_record.range(from, from + len), from, from + len);
        cx.read(chunk.handle(), parts, ReadFor::Fetch { to, epoch, op: record.op.clone(), index });
    }

    /// Stores a fetched fragment, if it is the one that the fetch waits for.
    pub fn on_fetched(&mut self, from: StoreId, epoch: Epoch, fragment: FetchedFragment, cx: &mut Context) {
        let FetchedFragment { op, index, piece, data } = fragment;
        let chunk = &mut self.chunk;
        let handle = chunk.handle();
        let is_current = chunk.epoch() == epoch;
        let Some(fetch) = chunk.fetch.as_mut().filter(|fetch| is_current && !fetch.writing) else { return };
        let is_awaited = (fetch.from, fetch.serial, fetch.index) == (from, op.serial, index);
        if !is_awaited || fetch.op.as_ref().is_some_and(|first| *first != op) {
            return;
        }

        let expected = piece_len(op.len, index);
        let Some(piece) = piece.filter(|p| Some(p.len) == expected && p.len as usize == data.len()) else {
            // The other store cannot read the data now. End the fetch. `Gap` makes a primary send the write
            // again.
            chunk.end_fetch(cx);
            return chunk.refuse_apply(from, Code::Gap, cx);
        };
        if index == 0 && op.len as usize <= INLINE_BYTES_MAX {
            return self.complete_fetch(op, RecordPlace::Inline { data: Inline(data), crcs: piece.crcs }, cx);
        }

        let all = match fetch.blocks.map_or_else(|| cx.store.allocate(op.len, SpaceClass::Reserved), Ok) {
            Ok(blocks) => blocks,
            Err(code) => {
                chunk.end_fetch(cx);
                return chunk.refuse_apply(from, code, cx);
            }
        };

        let ticket = OnWritten::Fetched(handle, op.serial, index, all);
        fetch.crcs.extend(piece.crcs);
        fetch.op = Some(op);
        fetch.blocks = Some(all);
        fetch.writing = true;
        let first = index as u32 * (PIECE_BYTES_MAX / BLOCK_BYTES) as u32;
        let count = (data.len() as u32).div_ceil(BLOCK_BYTES as u32);
        let at = Blocks { segment: all.segment, block: all.block + first, count };
        cx.store.write_piece(at, data, ticket, &mut cx.out);
    }

    /// A fetched fragment is on disk. Requests the next one, or completes the record.
    pub fn on_fetched_written(&mut self, serial: Serial, index: u16, blocks: Blocks, cx: &mut Context) {
        let stands =
            |f: &&mut Box<RecordFetch>| (f.serial, f.index, f.blocks) == (serial, index, Some(blocks));
        let fetch = self.chunk.fetch.as_mut().filter(stands);
        let Some((fetch, op)) = fetch.and_then(|f| f.op.clone().map(|op| (f, op))) else {
            // The fetch has ended while the data was being written.
            return cx.store.free(vec![blocks]);
        };
        fetch.writing = false;
        if (index as u64 + 1) * (PIECE_BYTES_MAX as u64) < op.len as u64 {
            fetch.index += 1;
            fetch.retries = 0;
            return self.chunk.request_fragment(cx);
        }
        let crcs = std::mem::take(&mut fetch.crcs);
        let run = Run { segment: blocks.segment, block: blocks.block, len: op.len, crcs };
        self.complete_fetch(op, RecordPlace::Runs(vec![run]), cx);
    }

    /// All data of a fetched record is here. Adds the record to the log if it is still the next one.
    fn complete_fetch(&mut self, op: WriteOp, place: RecordPlace, cx: &mut Context) {
        let chunk = &mut self.chunk;
        chunk.fetch = None;
        cx.lists.fetching.remove(&chunk.handle());
        if op.serial != chunk.state.last_point().1.next() {
            return cx.store.free(blocks_of(&place));
        }
        chunk.activity.change(|queues| queues.applies.pop_front_if(|front| front.op.serial == op.serial));
        chunk.append(op, place, cx);
        chunk.append_queued(cx);
        if let Some(primary) = self.primary {
            primary.continue_fetching(chunk, cx);
        }
    }
}
