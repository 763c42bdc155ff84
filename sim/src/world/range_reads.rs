//! Simulates readers of ranges that can span several strips, often with stale chunk configurations. Checks
//! guarantee P2: a reply is complete, and has all writes acknowledged before the read began.

use super::parts::servers::store_index;
use super::{CONFIG_REFRESH_CHANCE, Event, World};
use bytes::Bytes;
use chunkserver_core::io::Input;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Span, StoreId, Time};
use rand::RngExt;
use std::ops::Range;

const READ_EVERY: Span = Span::from_ms(12);
const LENGTH_MAX: u64 = 12_000;
/// A read begins in one of this many latest acknowledged writes of its chunk.
const RECENT_WRITES: usize = 6;

pub(super) struct RangeRead {
    pub handle: ChunkHandle,
    pub store: StoreId,
    pub range: Range<u64>,
    pub begun_at: Time,
}

impl World {
    pub(super) fn begin_range_read(&mut self) {
        self.queue.schedule(self.now + READ_EVERY, Event::RangeRead);
        if self.plan.options.degraded_streams {
            self.step_degraded_streams();
        }

        let n = self.rng.random_range(0..self.handles.len());
        let handle = self.handles[n];
        let recent: Vec<_> = self
            .oracle
            .acked()
            .iter()
            .rev()
            .filter(|acked| acked.handle == handle)
            .take(RECENT_WRITES)
            .collect();
        if recent.is_empty() {
            return;
        }

        let acked = recent[self.rng.random_range(0..recent.len())];
        let offset = self.rng.random_range(acked.offset..acked.end());
        let range = offset..offset + self.rng.random_range(1..=LENGTH_MAX);

        if self.rng.random_bool(3.0 * CONFIG_REFRESH_CHANCE) && !self.masters.is_deleted(handle) {
            self.cached_configs[n] = self.masters.config(handle);
        }
        let config = &self.cached_configs[n];
        let store = config.members[self.rng.random_range(0..config.members.len())];
        let epoch = config.epoch;

        let msg = ClientChunk::Read {
            handle,
            offset,
            len: (range.end - offset) as u32,
            stale: false,
            from_disk: Default::default(),
        };
        let conn = self.reads.begin_range_read(RangeRead { handle, store, range, begun_at: self.now });
        self.send_input(
            store_index(store),
            Input::Client { conn, request: 0, epoch, snapshot: 0, msg, data: Bytes::new() },
        );
    }

    pub(super) fn on_range_read(&mut self, conn: u64, msg: ClientChunkReply, data: Vec<Bytes>) {
        let Some(read) = self.reads.end_range_read(conn) else {
            return self.on_degraded_reply(conn, msg, data);
        };
        if matches!(msg, ClientChunkReply::Data { .. }) {
            self.check_range_read(read, &data);
        }
    }

    pub(super) fn check_range_read(&mut self, read: RangeRead, data: &[Bytes]) {
        let RangeRead { handle, store, range, begun_at } = read;
        let range =
            range.start..range.end.min(self.truncations.length_in_file(handle, self.now)).max(range.start);
        let within = |at: u64| (at.clamp(range.start, range.end) - range.start) as usize;
        let (before, since): (Vec<_>, Vec<_>) =
            self.oracle.acked_in(handle).into_iter().partition(|acked| acked.acked_at < begun_at);
        let length = before.iter().map(|acked| within(acked.end())).max().unwrap_or(0);

        let mut expected = vec![0; length];
        let mut got = data.concat();
        assert!(
            got.len() >= length,
            "a read of {handle} at {range:?} from {store} has only {} bytes",
            got.len()
        );
        got.truncate(length);

        for acked in &before {
            let part = within(acked.offset)..within(acked.end());
            if !part.is_empty() {
                let from = (range.start + part.start as u64 - acked.offset) as usize;
                expected[part.clone()].copy_from_slice(&acked.data[from..from + part.len()]);
            }
        }

        // Skip ranges that later or unanswered writes may have changed. An unanswered append can lie between
        // acknowledged ones.
        let writers = self.writers.iter().filter(|writer| writer.config.handle == handle);
        let under_way =
            writers.filter_map(|writer| Some(self.oracle.range_of(handle, writer.pending.as_ref()?)));
        let later = since.iter().map(|acked| acked.offset as usize..acked.end() as usize);
        for open in under_way.chain(later).chain(self.uncertain_ranges(handle)) {
            let part = within(open.start as u64).min(length)..within(open.end as u64).min(length);
            got[part.clone()].copy_from_slice(&expected[part]);
        }

        assert!(
            got == expected,
            "a read of {handle} at {range:?} from {store} is from before an acknowledgement"
        );
        self.stats.reads += 1;
    }
}
