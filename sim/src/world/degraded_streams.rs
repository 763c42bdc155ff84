//! Simulates streams that decode a chunk at the client, each without a random choice of stores. Many pause
//! until their chunk has other strips. Checks that a stream returns exactly the bytes that were coded in its
//! epoch (I12), and that these have all writes that were acknowledged before it began (P2).

use super::World;
use super::masters::Masters;
use super::parts::servers::{Servers, store_index};
use super::range_reads::RangeRead;
use bytes::Bytes;
use chunkserver_core::io::Input;
use client_core::degraded::{DecodingPlan, DegradedChunk, StripRequest};
use common::limits::BLOCK_BYTES;
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Epoch, StoreId, Time};
use rand::RngExt;
use std::collections::BTreeMap;

/// Probability that a stream begins in a step.
const BEGIN_CHANCE: f64 = 0.2;
/// Probability that a stream pauses after a step until its chunk has other strips.
const PAUSE_CHANCE: f64 = 0.15;
const STEP_REQUESTS_MAX: usize = 8;
/// Rows are short, so that the small chunks of the simulator have several.
const ROW_BYTES: u32 = 2 * BLOCK_BYTES as u32;

/// A coded chunk in one epoch.
#[derive(Clone)]
struct Coding {
    config: ChunkConfig,
    /// The data strips, as the disks had them.
    bytes: Bytes,
    /// How often the data strips have changed before. Many new epochs leave them as they are.
    changes: u32,
}

struct Stream {
    coding: Coding,
    begun_at: Time,
    chunk: DegradedChunk<Vec<u8>>,
    is_paused: bool,
}

enum Request {
    Stat { plan: Box<DecodingPlan>, coding: Coding, begun_at: Time },
    Strip { stream: u64, number: usize, store: StoreId },
}

#[derive(Default)]
pub(super) struct DegradedStreams {
    /// The latest coding of each chunk. Streams also begin with it when the chunk has replicas again.
    codings: BTreeMap<ChunkHandle, Coding>,
    /// The streams, by the connection of their `Stat`.
    streams: BTreeMap<u64, Stream>,
    /// The unanswered requests, by their connection.
    requests: BTreeMap<u64, Request>,
}

impl DegradedStreams {
    /// The present coding of a chunk, unless it is known already or a store of its data is down.
    fn new_coding(&self, masters: &Masters, servers: &Servers, handle: ChunkHandle) -> Option<Coding> {
        let config = masters.state.storage().config(handle).ok()?;
        let code = config.code()?;
        let known = self.codings.get(&handle);
        if known.is_some_and(|known| known.config.epoch == config.epoch) {
            return None;
        }
        let mut bytes: Vec<u8> = vec![];
        for (position, store) in config.members.iter().enumerate().take(code.data()) {
            bytes.extend(servers.strip_on(*store, handle.strip(position)).filter(|strip| !strip.is_empty())?);
        }
        let changes = known.map_or(0, |known| known.changes + u32::from(known.bytes != bytes));
        Some(Coding { config, bytes: bytes.into(), changes })
    }
}

impl World {
    pub(super) fn step_degraded_streams(&mut self) {
        for handle in self.handles.clone() {
            if let Some(coding) = self.degraded.new_coding(&self.masters, &self.servers, handle) {
                self.degraded.codings.insert(handle, coding);
            }
        }
        if self.elapsed_ms() < self.plan.options.span_ms && self.rng.random_bool(BEGIN_CHANCE) {
            self.begin_degraded_stream();
        }

        let mut streams = std::mem::take(&mut self.degraded.streams);
        for (id, stream) in &mut streams {
            let latest = &self.degraded.codings[&stream.coding.config.handle];
            if stream.is_paused && latest.changes == stream.coding.changes {
                continue;
            }
            for _ in 0..self.rng.random_range(1..=STEP_REQUESTS_MAX) {
                let Some(StripRequest { number, store, message }) = stream.chunk.next_request() else {
                    break;
                };
                let request = Request::Strip { stream: *id, number, store };
                self.send_for_stream(store, stream.chunk.config().epoch, message, request);
            }
            stream.is_paused = self.rng.random_bool(PAUSE_CHANCE);
        }
        self.degraded.streams = streams;
    }

    fn begin_degraded_stream(&mut self) {
        let handle = self.handles[self.rng.random_range(0..self.handles.len())];
        let Some(coding) = self.degraded.codings.get(&handle).cloned() else { return };
        let config = &coding.config;
        let code = config.code().expect("the chunk was coded");
        let mut missing = vec![config.members[self.rng.random_range(0..code.data())]];
        for _ in 0..self.rng.random_range(0..code.parity()) {
            missing.push(config.members[self.rng.random_range(0..code.strips())]);
        }

        let length = config
            .sealed
            .expect("a coded chunk is sealed")
            .min(self.truncations.length_in_file(handle, self.now));
        let Some(plan) = DecodingPlan::new(config, length, |store| missing.contains(&store)) else { return };
        let store = plan.store_for_stat();
        let epoch = config.epoch;
        let request = Request::Stat { plan: Box::new(plan), coding, begun_at: self.now };
        self.send_for_stream(store, epoch, ClientChunk::Stat { handle }, request);
    }

    fn send_for_stream(&mut self, store: StoreId, epoch: Epoch, msg: ClientChunk, request: Request) {
        let conn = self.reads.next_range_conn();
        self.degraded.requests.insert(conn, request);
        let input = Input::Client { conn, request: 0, epoch, snapshot: 0, msg, data: Bytes::new() };
        self.send_input(store_index(store), input);
    }

    /// A refusal ends a stream. What a client then reads from the stores is the subject of `range_reads`.
    pub(super) fn on_degraded_reply(&mut self, conn: u64, msg: ClientChunkReply, data: Vec<Bytes>) {
        match self.degraded.requests.remove(&conn) {
            Some(Request::Stat { plan, coding, begun_at }) => {
                let ClientChunkReply::Stat { epoch, length, .. } = msg else { return };
                let Some(chunk) = plan.begin(epoch, length, ROW_BYTES) else { return };
                self.degraded.streams.insert(conn, Stream { coding, begun_at, chunk, is_paused: false });
            }
            Some(Request::Strip { stream: id, number, store }) => {
                let Some(mut stream) = self.degraded.streams.remove(&id) else { return };
                let ClientChunkReply::Data { .. } = msg else { return };
                let added = stream.chunk.on_data(number, Bytes::from(data.concat()), |len| vec![0; len]);
                added.expect("a store answers with the whole range of its strip");
                self.check_decoded_data(&mut stream, store);
                if stream.chunk.is_complete() {
                    self.stats.degraded_streams += 1;
                } else {
                    self.degraded.streams.insert(id, stream);
                }
            }
            None => {}
        }
    }

    /// Checks the data that has become due with an answer of `store`.
    fn check_decoded_data(&mut self, stream: &mut Stream, store: StoreId) {
        let ChunkConfig { handle, epoch, .. } = stream.coding.config;
        while let Some(data) = stream.chunk.take_data() {
            let end = stream.chunk.delivered();
            let range = end - data.len() as u64..end;
            assert!(
                stream.coding.bytes.get(range.start as usize..end as usize) == Some(&data[..]),
                "a degraded stream of {handle} at {range:?} differs from the coded bytes of {epoch:?}"
            );
            self.check_range_read(RangeRead { handle, store, range, begun_at: stream.begun_at }, &[data]);
        }
    }
}
