//! Simulates puts that fill several chunks at once, by the decisions of the real client. Their chunks are
//! declared before they are finished, and are repaired and moved meanwhile. A reader that finds such a file must
//! get the bytes of its source, which has no zeros, also from the strips that the file gets later.

use super::masters::Masters;
use super::parts::servers::store_index;
use super::{Event, REPLY_LOSS_CHANCE, World};
use bytes::Bytes;
use chunkserver_core::io::Input;
use client_core::parallel_put::{Block, ParallelPut, PutShape, config_after_refusal};
use client_core::push::{Fragment, Fragments};
use client_core::{RequestCounter, RetryAction, retry_action};
use common::limits::CHUNK_CLIENT_WINDOW;
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{MasterReply, Mutation, Owner};
use common::{ChunkHandle, ClientId, Code, FileId, RequestId, Span, StoreId, Time};
use rand::RngExt;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// The connections of puts and of their readers, by the number of the put.
pub(super) const PUT_CONNS: Range<u64> = (1 << 62)..(1 << 63);
/// The number of a read is this plus its position in the file. Writes have lower numbers.
const FIRST_READ_REQUEST: u64 = 1 << 32;
const FIRST_CLIENT_ID: u128 = 0x10_0000;
const BLOCK_BYTES: u64 = 12 * 1024;
const CHUNK_BLOCKS: u64 = 8;
const CHUNK_BYTES: u64 = CHUNK_BLOCKS * BLOCK_BYTES;
const WINDOW_BLOCKS: usize = 8;
const READ_AHEAD_BLOCKS: usize = 2;
const RETRY_TIMEOUT: Span = Span::from_ms(80);
/// Readers go on for this long after the last fault, during which conversions still begin.
const READ_PERIOD_MS: u64 = 1500;

struct Put {
    path: Vec<u8>,
    file: FileId,
    source: Bytes,
    order: ParallelPut,
    handles: Vec<ChunkHandle>,
    /// The acknowledged bytes of each chunk.
    written: BTreeMap<ChunkHandle, u64>,
    ahead: VecDeque<Block>,
    requests: RequestCounter,
    writes: BTreeMap<u64, Write>,
    is_adding: bool,
    is_named: bool,
}

#[derive(Clone)]
struct Write {
    request: RequestId,
    block: Block,
    config: ChunkConfig,
    is_pushed: bool,
    is_repeated: bool,
    sent_at: Time,
}

impl Put {
    /// Up to `length` bytes of the source.
    fn source_at(&self, position: u64, length: u64) -> Bytes {
        self.source.slice(position as usize..self.source.len().min((position + length) as usize))
    }

    /// Checks what a store has served. Clients fill a short answer with zeros.
    fn check_read(&self, position: u64, length: u64, mut got: Vec<u8>) {
        let expected = self.source_at(position, length);
        got.resize(expected.len(), 0);
        assert!(
            !got.contains(&0),
            "a reader of {} sees zeros of an unfinished put from {position} on",
            self.file
        );
        assert!(got[..] == expected[..], "{} differs from its source from {position} on", self.file);
    }

    /// Strips of an unfinished chunk would be shorter than its declared length.
    fn check_not_coded(&self, masters: &Masters) {
        for handle in &self.handles {
            let is_coded = masters.state.storage().jobs().contains_key(handle)
                || masters.config(*handle).code().is_some();
            assert!(!is_coded, "{handle} is coded before its put has ended");
        }
    }

    fn end_write(&mut self, seq: u64) -> Write {
        let write = self.writes.remove(&seq).expect("the write is in flight");
        self.requests.end(write.request);
        write
    }
}

/// All puts of a run, by their number.
#[derive(Default)]
pub(super) struct Puts {
    all: Vec<Put>,
}

impl Puts {
    pub fn chunks(&self) -> Vec<ChunkHandle> {
        self.all.iter().flat_map(|put| put.handles.iter().copied()).collect()
    }

    pub fn is_declared_but_unfinished(&self, masters: &Masters, handle: ChunkHandle) -> bool {
        let mut written = self.all.iter().filter_map(|put| put.written.get(&handle));
        written.any(|bytes| masters.config(handle).sealed.is_some_and(|declared| *bytes < declared))
    }
}

impl World {
    pub(super) fn schedule_puts(&mut self) {
        for _ in 0..self.plan.options.puts {
            let delay = Span::from_ms(self.rng.random_range(0..=self.plan.options.span_ms / 2));
            self.queue.schedule(self.now + delay, Event::BeginPut);
        }
    }

    /// Sends a change that needs a new chunk. Returns `None` if it must be repeated later.
    fn try_to_place(&mut self, mutation: Mutation) -> Option<MasterReply> {
        let reply = self.masters.has_leader(self.now).then(|| self.mutate(mutation));
        reply.filter(|reply| !matches!(reply, MasterReply::Refused { code: Code::NoServers, .. }))
    }

    pub(super) fn begin_put(&mut self) {
        let number = self.puts.all.len();
        let path = format!("/put{number}").into_bytes();
        let begin = Mutation::BeginPut { path: path.clone(), length: 0, chunk: true, near: String::new() };
        let (attr, chunk) = match self.try_to_place(begin) {
            Some(MasterReply::AttrAndChunk { attr, chunk: Some(chunk) }) => (attr, chunk),
            Some(other) => panic!("a put cannot begin: {other:?}"),
            None => return self.queue.schedule(self.now + RETRY_TIMEOUT, Event::BeginPut),
        };

        let blocks: u64 = self.rng.random_range(4 * CHUNK_BLOCKS..=6 * CHUNK_BLOCKS);
        let length = blocks * BLOCK_BYTES;
        let mut source = vec![0u8; length as usize];
        self.rng.fill(&mut source[..]);
        source.iter_mut().for_each(|byte| *byte |= 1);
        let shape = PutShape { block_bytes: BLOCK_BYTES, chunk_bytes: CHUNK_BYTES, start: 0, length };
        self.puts.all.push(Put {
            path,
            file: attr.file,
            source: source.into(),
            handles: vec![chunk.config.handle],
            order: ParallelPut::new(shape, chunk.config, self.now),
            written: BTreeMap::new(),
            ahead: VecDeque::new(),
            requests: RequestCounter::new(ClientId(FIRST_CLIENT_ID + number as u128)),
            writes: BTreeMap::new(),
            is_adding: false,
            is_named: false,
        });
        self.step_put(number);
    }

    pub(super) fn step_put(&mut self, number: usize) {
        if !self.puts.all[number].is_named {
            self.puts.all[number].check_not_coded(&self.masters);
            self.repeat_put_writes(number);
            self.send_put_blocks(number);
            self.add_put_chunk(number);
            self.publish_put(number);
        }
        self.read_put(number);

        if !self.puts.all[number].is_named || self.elapsed_ms() < self.plan.options.span_ms + READ_PERIOD_MS {
            let pause = Span::from_ms(self.rng.random_range(1..60));
            self.queue.schedule(self.now + pause, Event::PutStep { number });
        }
    }

    fn send_put_blocks(&mut self, number: usize) {
        let now = self.now;
        let burst: u32 = self.rng.random_range(1..=2);
        for _ in 0..burst {
            let put = &mut self.puts.all[number];
            while put.ahead.len() < READ_AHEAD_BLOCKS
                && let Some(block) = put.order.next_block(now)
            {
                put.ahead.push_back(block);
            }
            let Some(&block) = put.ahead.front() else { return };
            let is_full = put.writes.len() >= WINDOW_BLOCKS || put.requests.is_full(CHUNK_CLIENT_WINDOW);
            if is_full || !put.order.can_send(block) {
                return;
            }
            put.ahead.pop_front();
            let config = put.order.on_sent(block, Span(0));
            self.begin_put_write(number, block, config);
        }
    }

    fn add_put_chunk(&mut self, number: usize) {
        let put = &mut self.puts.all[number];
        put.is_adding |= put.order.begin_adding(self.now);
        if !put.is_adding {
            return;
        }

        let index = put.handles.len() as u32;
        let add =
            Mutation::AddChunk { file: put.file, index, declare: Some(CHUNK_BYTES), near: String::new() };
        let chunk = match self.try_to_place(add) {
            Some(MasterReply::Chunk(chunk)) => chunk,
            Some(other) => panic!("a put gets no chunk: {other:?}"),
            None => return,
        };
        self.trace.push(format!("{} put {number} adds {}", self.now.0, chunk.config.handle));

        // The request is repeated if its answer is lost.
        if !self.rng.random_bool(REPLY_LOSS_CHANCE) {
            let put = &mut self.puts.all[number];
            put.is_adding = false;
            put.handles.push(chunk.config.handle);
            put.order.on_added(chunk.config);
        }
    }

    fn publish_put(&mut self, number: usize) {
        let put = &self.puts.all[number];
        if !put.order.is_sent() || !put.writes.is_empty() || !self.masters.has_leader(self.now) {
            return;
        }
        let publish = Mutation::Publish {
            file: put.file,
            path: put.path.clone(),
            length: put.source.len() as u64,
            mode: 0o644,
            owner: Owner::default(),
            mtime_ns: 0,
            parents: false,
        };
        let reply = self.mutate(publish);
        assert!(matches!(reply, MasterReply::Attr(_)), "a put gets no name: {reply:?}");
        self.trace.push(format!("{} put {number} is named", self.now.0));
        self.puts.all[number].is_named = true;
    }

    fn begin_put_write(&mut self, number: usize, block: Block, config: ChunkConfig) {
        let put = &mut self.puts.all[number];
        let request = put.requests.begin();
        let write = Write { request, block, config, is_pushed: false, is_repeated: false, sent_at: self.now };
        self.send_put_write(number, write);
    }

    fn repeat_put_writes(&mut self, number: usize) {
        let writes = self.puts.all[number].writes.values();
        let late: Vec<Write> =
            writes.filter(|write| self.now.since(write.sent_at) >= RETRY_TIMEOUT).cloned().collect();
        for mut write in late {
            if self.masters.has_leader(self.now) {
                let current = self.report_silent_primary(write.config.handle);
                write.config = ChunkConfig { sealed: write.config.sealed.or(current.sealed), ..current };
            }
            self.send_put_write(number, Write { is_repeated: true, ..write });
        }
    }

    /// Sends the data of a write, or after that the request to commit it.
    fn send_put_write(&mut self, number: usize, write: Write) {
        let put = &mut self.puts.all[number];
        put.writes.insert(write.request.seq, Write { sent_at: self.now, ..write.clone() });

        let Write { request, block, config, is_pushed, is_repeated, .. } = write;
        let ChunkConfig { handle, epoch, primary, .. } = config;
        let len = BLOCK_BYTES as u32;
        let (store, msg, data) = if is_pushed {
            let lowest = put.requests.ticket(request).lowest_unanswered;
            let offset = Some(block.offset);
            let msg = ClientChunk::Write {
                request,
                lowest,
                handle,
                offset,
                len,
                inline: None,
                create: Some(config),
            };
            (primary, msg, Bytes::new())
        } else {
            let chain: Vec<StoreId> = if is_repeated { vec![primary] } else { config.members };
            let data = put.source_at(block.position, BLOCK_BYTES);
            let Fragment { message, payload } =
                Fragments::new(request, handle, &chain, &data).next().expect("a block is one fragment");
            (chain[0], message, payload)
        };

        let conn = PUT_CONNS.start + number as u64;
        let input = Input::Client { conn, request: request.seq, epoch, snapshot: 0, msg, data };
        self.send_input(store_index(store), input);
    }

    /// Reads a random block from a random store, if the file can be found by its name.
    fn read_put(&mut self, number: usize) {
        let Ok(attr) = self.masters.state.lookup().stat(&self.puts.all[number].path) else { return };
        assert_eq!(attr.length, self.puts.all[number].source.len() as u64, "the length of {}", attr.file);

        let block: u64 = self.rng.random_range(0..attr.length / BLOCK_BYTES);
        let position = block * BLOCK_BYTES;
        let handle = self.puts.all[number].handles[(position / CHUNK_BYTES) as usize];
        let config = self.masters.config(handle);
        let store = config.members[self.rng.random_range(0..config.members.len())];

        let input = Input::Client {
            conn: PUT_CONNS.start + number as u64,
            request: FIRST_READ_REQUEST + position,
            epoch: config.epoch,
            snapshot: 0,
            msg: ClientChunk::Read {
                handle,
                offset: position % CHUNK_BYTES,
                len: BLOCK_BYTES as u32,
                stale: false,
                from_disk: Default::default(),
            },
            data: Bytes::new(),
        };
        self.send_input(store_index(store), input);
    }

    pub(super) fn on_put_reply(&mut self, conn: u64, request: u64, msg: ClientChunkReply, data: Vec<Bytes>) {
        let number = (conn - PUT_CONNS.start) as usize;
        let put = &mut self.puts.all[number];
        if let ClientChunkReply::Data { .. } = msg {
            self.stats.reads += 1;
            return put.check_read(request - FIRST_READ_REQUEST, BLOCK_BYTES, data.concat());
        }

        let Some(write) = put.writes.get_mut(&request) else { return };
        match msg {
            ClientChunkReply::Staged if !write.is_pushed => {
                let pushed = Write { is_pushed: true, ..write.clone() };
                self.send_put_write(number, pushed);
            }
            ClientChunkReply::Written { .. } if !self.rng.random_bool(REPLY_LOSS_CHANCE) => {
                let config = put.end_write(request).config;
                put.order.on_written(&config);
                *put.written.entry(config.handle).or_default() += BLOCK_BYTES;
            }
            ClientChunkReply::Refused(refusal) => {
                self.trace.push(format!("{} put {number} refused {refusal}", self.now.0));
                assert_ne!(refusal.code, Code::BeyondEnd, "a chunk is shorter than its put has declared");
                write.is_pushed &= retry_action(refusal.code) != RetryAction::PushAgain;
                if let Some(config) = config_after_refusal(&write.config, refusal.code, CHUNK_BYTES) {
                    let block = put.end_write(request).block;
                    self.begin_put_write(number, block, config);
                }
            }
            _ => {}
        }
    }

    /// Whether all puts have their names, and their chunks all replicas or strips.
    pub(super) fn puts_are_over(&self) -> bool {
        self.puts.all.iter().filter(|put| put.is_named).count() == self.plan.options.puts as usize
            && self.puts.chunks().into_iter().all(|handle| self.is_fully_replicated(handle))
    }

    /// Compares all replicas and strips of all puts with their sources.
    pub(super) fn check_puts(&mut self) {
        for number in 0..self.puts.all.len() {
            for (index, handle) in self.puts.all[number].handles.clone().into_iter().enumerate() {
                let got = self.read_replicas(handle, CHUNK_BYTES);
                self.puts.all[number].check_read(index as u64 * CHUNK_BYTES, CHUNK_BYTES, got);
            }
        }
        let coded = self
            .puts
            .chunks()
            .into_iter()
            .filter(|handle| self.masters.config(*handle).code().is_some())
            .count();
        self.stats.coded_put_chunks = coded as u64;
    }
}
