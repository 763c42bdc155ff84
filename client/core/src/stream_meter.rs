//! Measures how long a client's streams wait, so that the leader can tell an overload from good use.
//!
//! The time of a request does not show that: a stream works ahead, and so waits behind its own requests. But
//! the time from one answer to the next grows only with the number of streams that share a link or a disk,
//! whether their queue is in this client, in the network or in a store.

use common::wire::figures::clients::{IoCounts, STORE_WAITS_MAX, StoreWait, StreamWaits};
use common::{ChunkHandle, Span, StoreId, Time};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// A request that takes turns.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    pub chunk: ChunkHandle,
    pub store: StoreId,
    pub is_write: bool,
    pub bytes: u64,
    /// This part of a wait is the distance to the store.
    pub round_trip: Span,
}

/// A chunk with unfinished requests.
#[derive(Debug)]
struct Stream {
    requests: usize,
    waits_since: Time,
}

#[derive(Debug, Default)]
struct Sums {
    total_ms: u64,
    squares: u64,
    longest: Option<(u64, ChunkHandle)>,
    requests: u64,
    bytes: u64,
}

/// Each `on_begun` needs an `on_ended`.
#[derive(Debug, Default)]
pub struct StreamMeter {
    streams: BTreeMap<ChunkHandle, Stream>,
    /// By the store, and by `Transfer::is_write`.
    sums: BTreeMap<(StoreId, bool), Sums>,
    /// When the first request began, or the last report was taken.
    period_began: Option<Time>,
}

fn narrowed(number: u64) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}

impl StreamMeter {
    pub fn on_begun(&mut self, now: Time, transfer: &Transfer) {
        self.period_began.get_or_insert(now);
        self.streams.entry(transfer.chunk).or_insert(Stream { requests: 0, waits_since: now }).requests += 1;
    }

    /// Only answers count, since a silent store is a failure and no overload.
    pub fn on_ended(&mut self, now: Time, transfer: &Transfer, is_delivered: bool) {
        let Entry::Occupied(mut entry) = self.streams.entry(transfer.chunk) else { return };
        let stream = entry.get_mut();
        if is_delivered {
            let waited = now.since(std::mem::replace(&mut stream.waits_since, now) + transfer.round_trip);
            let ms = waited.0 / 1_000_000;
            let sums = self.sums.entry((transfer.store, transfer.is_write)).or_default();
            sums.total_ms += ms;
            sums.squares = sums.squares.saturating_add(ms.saturating_mul(ms));
            sums.longest = sums.longest.max(Some((ms, transfer.chunk)));
            sums.requests += 1;
            sums.bytes += transfer.bytes;
        }
        stream.requests -= 1;
        if stream.requests == 0 {
            entry.remove();
        }
    }

    /// The waits that have ended since the last call.
    pub fn take(&mut self, now: Time) -> StreamWaits {
        let began = self.period_began.replace(now).unwrap_or(now);
        let entry = |((store, is_write), sums): ((StoreId, bool), Sums)| {
            let counts =
                IoCounts { store_requests: sums.requests, read_bytes: sums.bytes, ..IoCounts::default() };
            StoreWait {
                store,
                written: sums.longest.filter(|_| is_write).map(|(_, chunk)| chunk),
                typical_ms: narrowed(sums.squares / sums.total_ms.max(1)),
                total_ms: narrowed(sums.total_ms),
                load_score: narrowed(counts.load_score()),
            }
        };
        let mut stores: Vec<StoreWait> = std::mem::take(&mut self.sums).into_iter().map(entry).collect();
        if stores.is_empty() {
            return StreamWaits::default();
        }
        common::cold::sort_by_key(&mut stores, |wait| Reverse(wait.total_ms));
        stores.truncate(STORE_WAITS_MAX);
        StreamWaits { period_ms: narrowed(now.since(began).ms_up()), stores }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    fn read(chunk: u64) -> Transfer {
        let chunk = ChunkHandle(chunk);
        Transfer { chunk, store: StoreId(1), is_write: false, bytes: 1 << 20, round_trip: Span(0) }
    }

    fn at(ms: u64) -> Time {
        Time(0) + Span::from_ms(ms)
    }

    /// Streams keep 32 requests in a queue that serves one in 100 ms. Returns their wait and their number.
    fn share_a_link(streams: u64) -> (u32, u32) {
        let mut meter = StreamMeter::default();
        let mut queue: VecDeque<Transfer> = (0..32).map(|n| read(n % streams)).collect();
        queue.iter().for_each(|transfer| meter.on_begun(at(0), transfer));
        for n in 1..=200 {
            meter.on_ended(at(n * 100), &queue[0], true);
            meter.on_begun(at(n * 100), &queue[0]);
            queue.rotate_left(1);
            if n == 100 {
                meter.take(at(10_000));
            }
        }
        let waits = meter.take(at(20_000));
        (waits.stores[0].typical_ms, waits.stores[0].total_ms / waits.period_ms)
    }

    #[test]
    fn a_stream_waits_for_other_streams_but_not_for_its_own_requests() {
        assert_eq!(share_a_link(1), (100, 1));
        assert_eq!(share_a_link(16), (1600, 16));
    }

    #[test]
    fn pauses_failures_and_distance_are_no_waits() {
        let mut meter = StreamMeter::default();
        meter.on_begun(at(0), &read(1));
        meter.on_ended(at(5000), &read(1), false);
        assert_eq!(meter.take(at(5000)), StreamWaits::default());

        let far = Transfer { is_write: true, round_trip: Span::from_ms(600), ..read(1) };
        meter.on_begun(at(9000), &far);
        meter.on_ended(at(9610), &far, true);
        let wait = meter.take(at(10_000)).stores[0];
        assert_eq!((wait.typical_ms, wait.written, wait.load_score), (10, Some(ChunkHandle(1)), 17));
        assert!(meter.streams.is_empty());
    }
}
