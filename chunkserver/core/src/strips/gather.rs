//! A *gather* fetches a range of one strip. It is read from the strip itself if that is possible, and
//! otherwise decoded from the same range of others. All data of coded chunks goes this way: to clients, into
//! new strips, and into new replicas.
//!
//! A store refuses a whole range if one of its blocks is damaged. If too few strips are left for that reason,
//! the request continues with the first half of its range, down to one block. So only a block that too many
//! strips lack is lost.

use super::codec::{self, Row};
use crate::chunks::Chunks;
use crate::context::{Context, ReadFor, Timer};
use crate::store::read::parts_of;
use crate::store::state::ChunkState;
use bytes::Bytes;
use common::limits::{BLOCK_BYTES, DISK_HUNG_MS};
use common::wire::Piece;
use common::wire::chunk_chunk::{LogPoint, Peer};
use common::wire::strips::{Label, StripMessage};
use common::{ChunkHandle, Code, Epoch, ErasureCode, Mutant, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A gather fails after this time without progress: data for it, or data that was ahead of its own.
const GATHER_TIMEOUT: Span = Span::from_ms(1500);
/// The timeout if the primary of a conversion is the only source. A retry would only lengthen its queue, in
/// which this store cannot see the answers to other stores.
const ONLY_SOURCE_TIMEOUT: Span = Span::from_ms(30_000);

/// Whole blocks of a strip.
#[derive(Clone, Copy, Debug)]
pub(super) struct StripRange {
    pub code: ErasureCode,
    pub strip: ChunkHandle,
    pub label: Epoch,
    pub offset: u32,
    pub len: u32,
}

/// Where the strips are.
#[derive(Clone, Debug)]
pub(super) enum Sources {
    /// On these stores. The positions in `suspected` are read only if the others do not suffice.
    Stores { stores: Vec<StoreId>, suspected: Vec<usize> },
    /// Only from the given store, which has or computes the strip. Nothing is decoded.
    OneStore(StoreId),
    /// The data strips are parts of the first `length` bytes of this store's replica. A write or truncation
    /// invalidates this source.
    OwnReplica { strip_bytes: u32, length: u32, last: LogPoint },
}

impl Sources {
    /// The replica from which this label was computed.
    pub fn own_replica(label: &Label) -> Sources {
        Sources::OwnReplica { strip_bytes: label.strip_bytes(), length: label.length, last: label.last }
    }
}

/// The consumer of a gather's result.
#[derive(Clone, Copy, Debug)]
pub(super) enum GatherFor {
    /// The read of a client with this number.
    Client(u64),
    /// The read of an audit with this number, which passes the page cache.
    Audit(u64),
    /// Another store, and the number of its request.
    Peer(StoreId, u64),
    /// A conversion that computes a label. Like a build, it matches the result by the gather's number.
    Label,
    Build,
}

impl GatherFor {
    /// How long to wait for a reply before hedging with reads of other strips, which costs several reads.
    /// If this store's disk seeks, those of the other strips probably do, too.
    fn hedge_delay(self, cx: &Context) -> Span {
        let delay = Span::from_ms(250);
        match self {
            GatherFor::Client(_) if !cx.store.queue.is_seeking() => Span::from_ms(20),
            GatherFor::Build => delay.max(cx.link_share.queue_time()),
            _ => delay,
        }
    }
}

/// The result of a completed gather.
#[derive(Clone, Debug)]
pub(super) struct Gathered {
    pub number: u64,
    /// The beginning of the requested range, or all of it.
    pub range: StripRange,
    pub purpose: GatherFor,
    /// Fails with `Corrupt` if damage has left too few strips, and otherwise with `Unavailable`.
    pub result: Result<RowParts, Code>,
    /// Whether the range is one block that nothing can bring back: too many strips are damaged there, or lost
    /// for good.
    pub is_lost: bool,
    /// The data that other stores have sent for it.
    pub received_bytes: u64,
}

/// The data of the requested strip, or of enough other strips to decode it.
#[derive(Clone, Debug, Default)]
pub(super) struct RowParts {
    pub row: Row,
    /// The checksums with which the wanted range was read.
    piece: Option<Piece>,
}

impl RowParts {
    /// The wanted range, with its checksums.
    pub fn into_range(mut self, range: StripRange) -> (Piece, Bytes) {
        let position = position_of(range.strip);
        match self.piece.take().zip(self.row.remove(&position)) {
            Some(read) => read,
            None => {
                let data = codec::part(range.code, &self.row, position);
                (Piece::of(&data), data)
            }
        }
    }
}

fn position_of(strip: ChunkHandle) -> usize {
    strip.position().expect("it is a strip")
}

#[derive(Clone, Debug)]
struct Gather {
    /// The number that `begin` returned. Each retry with a shorter range sends a new number, so that late
    /// replies are ignored.
    first_nonce: u64,
    range: StripRange,
    sources: Sources,
    purpose: GatherFor,
    /// The strip positions not requested yet, in order of preference.
    untried_strips: VecDeque<usize>,
    /// The strip positions with a request in flight, and the deadline for each reply.
    in_flight: BTreeMap<usize, Time>,
    parts: RowParts,
    damaged_strips: usize,
    received_bytes: u64,
    deadline: Time,
}

/// The last data that a store has sent for any gather.
#[derive(Clone, Copy, Debug)]
struct Delivery {
    number: u64,
    at: Time,
}

impl Gather {
    fn store_of(&self, position: usize, me: StoreId) -> StoreId {
        match &self.sources {
            Sources::Stores { stores, .. } => stores[position],
            Sources::OneStore(store) => *store,
            Sources::OwnReplica { .. } => me,
        }
    }

    fn is_complete(&self) -> bool {
        self.parts.piece.is_some() || self.parts.row.len() >= self.range.code.data()
    }

    /// Whether the answers that are expected in time will suffice.
    fn expects_enough(&self, now: Time) -> bool {
        let in_time =
            || self.in_flight.iter().filter(|(_, deadline)| now < **deadline).map(|(position, _)| *position);
        in_time().any(|position| position == position_of(self.range.strip))
            || self.parts.row.len() + in_time().count() >= self.range.code.data()
    }

    /// Extends the time while a local read waits for a busy disk. It would stay in the queue anyway, and a retry
    /// would wait behind it.
    fn extend_for_busy_disk(&mut self, cx: &Context) {
        let queue = &cx.store.queue;
        let is_hung = queue.stalled_since().is_some_and(|at| cx.now.since(at) > Span::from_ms(DISK_HUNG_MS));
        if cx.now < self.deadline || is_hung || cx.store.failure().is_some() {
            return;
        }
        let local: Vec<usize> =
            self.in_flight.keys().copied().filter(|at| self.store_of(*at, cx.id) == cx.id).collect();
        for position in local {
            self.deadline = cx.now + GATHER_TIMEOUT;
            self.in_flight.insert(position, self.deadline);
        }
    }

    /// Extends the times of the requests to stores that still answer gathers before this `number`.
    fn extend_for_busy_stores(
        &mut self,
        number: u64,
        deliveries: &BTreeMap<StoreId, Delivery>,
        cx: &Context,
    ) {
        let Sources::Stores { stores, .. } = &self.sources else { return };
        for (position, expected) in &mut self.in_flight {
            if let Some(ahead) = deliveries.get(&stores[*position]).filter(|last| last.number < number) {
                *expected = (ahead.at + self.purpose.hedge_delay(cx)).max(*expected);
                self.deadline = self.deadline.max(ahead.at + GATHER_TIMEOUT);
            }
        }
    }

    /// Whether a shorter range may avoid damaged blocks.
    fn may_be_halved(&self) -> bool {
        self.damaged_strips > 0
            && self.range.len > BLOCK_BYTES as u32
            && matches!(self.sources, Sources::Stores { .. })
    }

    /// See `Gathered::is_lost`.
    fn is_lost(&self, cx: &Context) -> bool {
        let Sources::Stores { stores, .. } = &self.sources else { return false };
        let lost = stores.iter().filter(|store| cx.peers.lost.contains(store)).count();
        self.range.len == BLOCK_BYTES as u32
            && self.damaged_strips > 0
            && self.damaged_strips + lost > self.range.code.parity()
    }

    /// Whether the strips that have not failed can still suffice.
    fn can_still_decode(&self) -> bool {
        let open = || self.in_flight.keys().chain(&self.untried_strips);
        open().any(|position| *position == position_of(self.range.strip))
            || self.parts.row.len() + open().count() >= self.range.code.data()
    }
}

/// The gathers of a store: in progress, and completed but not yet delivered.
#[derive(Clone, Debug, Default)]
pub(super) struct Gathers {
    pending: BTreeMap<u64, Gather>,
    ended: VecDeque<Gathered>,
    /// Stores that missed a deadline and have not replied since. Requests to them are hedged at once.
    silent_stores: BTreeSet<StoreId>,
    deliveries: BTreeMap<StoreId, Delivery>,
}

impl Gathers {
    /// Begins a request, and returns its number. `take_ended` returns the result.
    pub fn begin(
        &mut self,
        range: StripRange,
        sources: Sources,
        purpose: GatherFor,
        chunks: &Chunks,
        cx: &mut Context,
    ) -> u64 {
        self.begin_attempt(None, range, sources, purpose, chunks, cx)
    }

    /// Starts an attempt, and returns its number. For a retry, `first_number` is the number of the first
    /// attempt.
    fn begin_attempt(
        &mut self,
        first_number: Option<u64>,
        range: StripRange,
        sources: Sources,
        purpose: GatherFor,
        chunks: &Chunks,
        cx: &mut Context,
    ) -> u64 {
        let number = cx.store.next_nonce();
        let first_number = first_number.unwrap_or(number);
        let wanted = position_of(range.strip);
        let code = range.code;

        let untried = match &sources {
            Sources::Stores { stores, suspected } => {
                let mut all: Vec<usize> =
                    (0..code.strips()).filter(|at| !cx.peers.lost.contains(&stores[*at])).collect();
                // Data strips need less arithmetic than parity, and come first among equals.
                all.sort_by_key(|&at| {
                    let store = stores[at];
                    (suspected.contains(&at), at != wanted, self.is_silent(store, cx), store != cx.id)
                });
                all.into()
            }
            Sources::OwnReplica { .. } if wanted >= code.data() => (0..code.data()).collect(),
            Sources::OwnReplica { .. } | Sources::OneStore(_) => [wanted].into(),
        };

        let has_one_source = matches!((&sources, purpose), (Sources::OneStore(_), GatherFor::Build));
        let gather = Gather {
            first_nonce: first_number,
            range,
            sources,
            purpose,
            untried_strips: untried,
            in_flight: BTreeMap::new(),
            parts: RowParts::default(),
            damaged_strips: 0,
            received_bytes: 0,
            deadline: cx.now + if has_one_source { ONLY_SOURCE_TIMEOUT } else { GATHER_TIMEOUT },
        };

        self.pending.insert(number, gather);
        self.advance(number, chunks, cx);
        number
    }

    pub fn take_ended(&mut self) -> Option<Gathered> {
        self.ended.pop_front()
    }

    fn is_silent(&self, store: StoreId, cx: &Context) -> bool {
        self.silent_stores.contains(&store) || cx.peers.unreachable.contains(&store)
    }

    /// Requests as many more strips as are needed now, or completes the gather.
    fn advance(&mut self, number: u64, chunks: &Chunks, cx: &mut Context) {
        let Some(mut gather) = self.pending.remove(&number) else { return };
        gather.extend_for_busy_disk(cx);
        gather.extend_for_busy_stores(number, &self.deliveries, cx);

        while !gather.is_complete()
            && cx.now < gather.deadline
            && !gather.expects_enough(cx.now)
            && let Some(position) = gather.untried_strips.pop_front()
        {
            let store = gather.store_of(position, cx.id);
            let expected = match store == cx.id {
                true if !read_local(number, position, &gather, chunks, cx) => continue,
                // Do not hedge a local read: if this disk is slow, clients try another store.
                true => gather.deadline,
                false => {
                    let StripRange { strip, label, offset, len, .. } = gather.range;
                    let read = StripMessage::Read {
                        strip: strip.strip(position),
                        label,
                        nonce: number,
                        offset,
                        len,
                    };
                    cx.send(store, Peer::Strips(read));
                    if self.is_silent(store, cx) { cx.now } else { cx.now + gather.purpose.hedge_delay(cx) }
                }
            };
            gather.in_flight.insert(position, expected);
        }

        let is_complete = gather.is_complete();
        // Answers that are late are not waited for if a shorter range may do without them.
        let is_halved = !is_complete && gather.may_be_halved() && !gather.expects_enough(cx.now);
        if !is_complete && !is_halved && gather.can_still_decode() && cx.now < gather.deadline {
            let next = gather.in_flight.values().copied().filter(|at| *at > cx.now).min();
            cx.timers.set(next.unwrap_or(gather.deadline).min(gather.deadline), Timer::GatherTimeout(number));
            self.pending.insert(number, gather);
            return;
        }

        cx.timers.cancel(Timer::GatherTimeout(number));
        let is_lost = !is_complete && gather.is_lost(cx);
        let Gather {
            first_nonce: first_number,
            range,
            sources,
            purpose,
            parts,
            damaged_strips: damaged,
            received_bytes,
            ..
        } = gather;
        if is_halved {
            let range = StripRange { len: (range.len / 2).next_multiple_of(BLOCK_BYTES as u32), ..range };
            self.begin_attempt(Some(first_number), range, sources, purpose, chunks, cx);
            return;
        }

        let why = if damaged > 0 { Code::Corrupt } else { Code::Unavailable };
        let result = if is_complete { Ok(parts) } else { Err(why) };
        self.ended.push_back(Gathered {
            number: first_number,
            range,
            purpose,
            result,
            is_lost,
            received_bytes,
        });
    }

    /// An answer is late, or the time of the request is over.
    pub fn on_timer(&mut self, number: u64, chunks: &Chunks, cx: &mut Context) {
        if let Some(gather) = self.pending.get_mut(&number) {
            gather.extend_for_busy_stores(number, &self.deliveries, cx);
            let late = gather.in_flight.iter().filter(|(_, deadline)| **deadline <= cx.now);
            let late = late.map(|(position, _)| gather.store_of(*position, cx.id));
            self.silent_stores.extend(late.filter(|store| *store != cx.id));
        }
        self.advance(number, chunks, cx);
    }

    /// Handles a store's reply with the range of one strip.
    pub fn on_data(
        &mut self,
        from: StoreId,
        number: u64,
        position: usize,
        read: Result<(Piece, Bytes), Code>,
        chunks: &Chunks,
        cx: &mut Context,
    ) {
        self.silent_stores.remove(&from);
        if from != cx.id && read.is_ok() {
            self.deliveries.insert(from, Delivery { number, at: cx.now });
        }

        let is_awaited =
            |g: &&mut Gather| g.in_flight.contains_key(&position) && g.store_of(position, cx.id) == from;
        let Some(gather) = self.pending.get_mut(&number).filter(is_awaited) else { return };
        gather.in_flight.remove(&position);
        gather.damaged_strips += usize::from(matches!(read, Err(Code::Corrupt)));
        if let Some((piece, data)) = read.ok().filter(|(_, data)| data.len() == gather.range.len as usize) {
            if from != cx.id {
                gather.received_bytes += data.len() as u64;
                gather.deadline = gather.deadline.max(cx.now + GATHER_TIMEOUT);
            }
            gather.parts.row.insert(position, data);
            if position == position_of(gather.range.strip) {
                gather.parts.piece = Some(piece);
            }
        }
        self.advance(number, chunks, cx);
    }

    /// The connection to a store has broken, so its answers will not come.
    pub fn on_connection_lost(&mut self, store: StoreId, chunks: &Chunks, cx: &mut Context) {
        let mut lost = vec![];
        for (number, gather) in &self.pending {
            let of_store =
                gather.in_flight.keys().filter(|position| gather.store_of(**position, cx.id) == store);
            lost.extend(of_store.map(|position| (*number, *position)));
        }
        for (number, position) in lost {
            self.on_data(store, number, position, Err(Code::Unavailable), chunks, cx);
        }
    }
}

/// A strip on this store, if it has this label.
pub(super) fn local_strip(chunks: &Chunks, strip: ChunkHandle, label: Epoch) -> Option<&ChunkState> {
    let state = &*chunks.get(strip)?.state;
    (state.label.as_ref()?.epoch == label || Mutant::StripsMixed.on()).then_some(state)
}

/// Begins to read a range on this store. Returns false if it does not have it.
fn read_local(number: u64, position: usize, gather: &Gather, chunks: &Chunks, cx: &mut Context) -> bool {
    let StripRange { strip, label, offset, len, .. } = gather.range;
    let found = match gather.sources {
        Sources::OwnReplica { strip_bytes, length, last } => {
            let replica = chunks.get(strip.chunk()).filter(|replica| {
                (replica.epoch(), replica.state.last_committed) == (label, last)
                    && replica.state.stored_length() >= length
            });
            replica.map(|replica| (&*replica.state, position as u32 * strip_bytes + offset, length))
        }
        _ => {
            let strip = local_strip(chunks, strip.strip(position), label);
            strip.filter(|strip| offset + len <= strip.length).map(|strip| (strip, offset, strip.length))
        }
    };
    let Some((state, from, length)) = found else { return false };

    // Zeros follow the end of a replica.
    let end = (from + len).min(length);
    let extents = if from < end { state.extents.range(from, end) } else { vec![] };
    let reader =
        ReadFor::Gather { number, position, from_disk: matches!(gather.purpose, GatherFor::Audit(_)) };
    cx.read_ahead(state.config.handle, &state.extents, from..end, &reader);
    cx.read(state.config.handle, parts_of(extents, from, from + len), reader);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::tombstones::Tombstones;
    use crate::store::alloc::Alloc;
    use crate::store::crc::CrcTable;
    use crate::store::log::Log;
    use crate::store::{Store, StoreConfig};

    fn context() -> Context {
        let config = StoreConfig::default();
        let log = Log::new(config.log_segment_bytes, config.log_segments, 0, 1, 0, 0);
        let alloc = Alloc::new(config.extent_segment_bytes);
        Context::new(StoreId(9), Store::new(config, log, alloc, CrcTable::default()), Tombstones::default())
    }

    /// Begins 20 gathers of one strip, and answers these, one every 200 ms. Returns the numbers of requests
    /// that were sent, and of gathers that have failed.
    fn requests_and_failures(answered: std::ops::Range<usize>) -> (usize, usize) {
        let cx = &mut context();
        let chunks = Chunks::recovered(BTreeMap::new());
        let mut gathers = Gathers::default();
        let code: ErasureCode = "4+2".parse().unwrap();
        let range =
            StripRange { code, strip: ChunkHandle(1).strip(0), label: Epoch(1), offset: 0, len: 4096 };
        let sources = Sources::Stores { stores: (1..=6).map(StoreId).collect(), suspected: vec![] };
        let numbers = [(); 20].map(|()| gathers.begin(range, sources.clone(), GatherFor::Build, &chunks, cx));

        let data = Bytes::from(vec![0; 4096]);
        for number in &numbers[answered] {
            cx.now = cx.now + Span::from_ms(200);
            while let Some(Timer::GatherTimeout(late)) = cx.timers.pop_due(cx.now) {
                gathers.on_timer(late, &chunks, cx);
            }
            gathers.on_data(StoreId(1), *number, 0, Ok((Piece::of(&data), data.clone())), &chunks, cx);
        }
        (cx.out.len(), gathers.ended.iter().filter(|ended| ended.result.is_err()).count())
    }

    #[test]
    fn a_gather_waits_while_earlier_ones_are_answered_but_not_while_later_ones_are() {
        assert_eq!(requests_and_failures(0..20), (20, 0));
        assert_eq!(requests_and_failures(1..20), (25, 1));
    }
}
