//! Tests the store on a disk that loses, tears and corrupts data: each case of the recovery table, and a
//! power failure at each flush.

use bytes::Bytes;
use chunkserver_core::Node;
use chunkserver_core::io::{DiskKind, DiskOp, FileRef, Input, MasterQuery, Output, QueryKind};
use chunkserver_core::renewal::HeartbeatAnswer;
use chunkserver_core::store::StoreConfig;
use chunkserver_core::store::recover::RecoverError;
use common::limits::{INLINE_BYTES_MAX, PIECE_BYTES_MAX};
use common::wire::chunk_chunk::{Origin, Peer, WriteOp};
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::strips::StripMessage;
use common::wire::{ChunkConfig, Piece};
use common::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sim::disk::MemDisk;
use sim::world::{empty_disk, open, small_store};
use std::collections::VecDeque;

/// A store whose chunks have one replica. The tests carry out its disk operations themselves.
struct One {
    node: Node,
    disk: MemDisk,
    now: Time,
    client: ClientId,
    seq: u64,
    /// The last write of another primary that was applied here.
    applied: Serial,
    asks: VecDeque<DiskOp>,
    /// Which files are stalled, and their waiting disk operations.
    stall: fn(FileRef) -> bool,
    stalled: VecDeque<DiskOp>,
    replies: Vec<(u64, ClientChunkReply, Vec<u8>)>,
    /// Chunks that the masters have deleted.
    deleted: Vec<u64>,
    /// The lengths to which the masters have truncated chunks.
    truncated: std::collections::BTreeMap<u64, u64>,
    /// Refusals of another primary's writes.
    refused: Vec<Code>,
    /// What the store has sent to others about strips.
    strip_messages: Vec<StripMessage>,
    /// Whether the invariants are checked after each step. That takes too long with thousands of chunks.
    checks: bool,
}

fn chunk(n: u64) -> ChunkConfig {
    let handle = ChunkHandle(n);
    let primary = StoreId(1);
    ChunkConfig { handle, epoch: Epoch::first(0), primary, members: vec![primary], sealed: None, wait_ms: 0 }
}

fn led_by_other(n: u64) -> ChunkConfig {
    let other = StoreId(2);
    ChunkConfig { primary: other, members: vec![StoreId(1), other], ..chunk(n) }
}

fn deletion(n: u64) -> ReplicaRemoval {
    ReplicaRemoval { handle: ChunkHandle(n), epoch: Epoch::DELETED, discard: true }
}

impl One {
    fn open(config: StoreConfig, mut disk: MemDisk) -> Result<One, RecoverError> {
        let client = ClientId(config.incarnation as u128 + 5);
        let node = Node::new(StoreId(1), open(config, &mut disk)?);
        let mut one = One {
            node,
            disk,
            client,
            now: Time(1),
            seq: 0,
            applied: Serial(0),
            asks: VecDeque::new(),
            stall: |_| false,
            stalled: VecDeque::new(),
            replies: vec![],
            deleted: vec![],
            truncated: Default::default(),
            refused: vec![],
            strip_messages: vec![],
            checks: true,
        };
        one.renew(0, vec![]);
        one.settle();
        Ok(one)
    }

    /// The masters renew the lease. The next chunk that they create has this number or a higher one.
    fn renew(&mut self, next: u64, removals: Vec<ReplicaRemoval>) {
        let next_chunk = ChunkHandle(next);
        let mut answer = HeartbeatAnswer::extending(SessionId(1), self.now, u64::MAX, next_chunk);
        answer.renewal.removals = removals;
        self.step(Input::HeartbeatAnswered(answer));
    }

    fn at_masters(&self, n: u64) -> ChunkConfig {
        ChunkConfig { sealed: self.truncated.get(&n).copied(), ..chunk(n) }
    }

    /// The masters report a truncation.
    fn truncate(&mut self, n: u64, length: usize) {
        self.truncated.insert(n, length as u64);
        let mut answer = HeartbeatAnswer::extending(SessionId(1), self.now, u64::MAX, ChunkHandle(0));
        answer.truncated = Some(vec![ChunkHandle(n)]);
        self.step(Input::HeartbeatAnswered(answer));
    }

    fn step(&mut self, input: Input) {
        self.now = self.now + Span::from_ms(1);
        let mut out = vec![];
        self.node.step(self.now, input, &mut out);
        if self.checks {
            self.node.check();
        }
        for output in out {
            match output {
                Output::Disk(op) if (self.stall)(op.file) => self.stalled.push_back(op),
                Output::Disk(op) => self.asks.push_back(op),
                Output::Reply { request, msg, data, .. } => self.replies.push((request, msg, data.concat())),
                // The masters know each chunk as it was created. After a restart, they start a new epoch.
                Output::Master(ask) if self.deleted.contains(&ask.handle.0) => {
                    let answer = Err(Refusal::new(Code::NoSuchChunk, ask.handle));
                    self.step(Input::MasterAnswer { handle: ask.handle, number: ask.number, answer });
                }
                Output::Master(MasterQuery { handle, number, kind: QueryKind::Fork { epoch } }) => {
                    self.step(Input::ForkAnswer { handle, number, epoch, to: None, snapshot: 0 })
                }
                Output::Master(ask) => {
                    let now = self.node.chunk_view(ask.handle).map_or(chunk(ask.handle.0), |v| v.config);
                    let epoch = match ask.kind {
                        QueryKind::Takeover { epoch } => epoch.next(),
                        _ if now.epoch.number() == 0 => Epoch::first(0),
                        _ => now.epoch,
                    };
                    if let QueryKind::Corrupt { .. } = ask.kind {
                        // This is the only replica, so the masters keep it.
                        let answer = Err(Code::Frozen.into());
                        self.step(Input::MasterAnswer { handle: ask.handle, number: ask.number, answer });
                        continue;
                    }
                    let answer = Ok(ChunkConfig { epoch, ..self.at_masters(ask.handle.0) });
                    self.step(Input::MasterAnswer { handle: ask.handle, number: ask.number, answer });
                }
                Output::Peer { msg: Peer::ApplyRefused { code, .. }, .. } => self.refused.push(code),
                Output::Peer { msg: Peer::Strips(msg), .. } => self.strip_messages.push(msg),
                Output::Failed(why) => panic!("{why}"),
                _ => {}
            }
        }
    }

    /// Carries out one waiting disk operation.
    fn disk_one(&mut self) -> bool {
        let Some(op) = self.asks.pop_front() else {
            return false;
        };
        let done = self.disk.perform(op);
        self.step(Input::Disk(done));
        true
    }

    fn settle(&mut self) {
        while self.disk_one() {}
    }

    fn send_write(&mut self, n: u64, offset: Option<u64>, data: &[u8]) -> u64 {
        self.seq += 1;
        let request = RequestId { client: self.client, seq: self.seq };
        let epoch = self.node.chunk_view(ChunkHandle(n)).map_or(Epoch::first(0), |v| v.config.epoch);
        let small = data.len() <= INLINE_BYTES_MAX;
        if !small {
            for (index, part) in data.chunks(PIECE_BYTES_MAX).enumerate() {
                let msg = ClientChunk::Push {
                    request,
                    handle: ChunkHandle(n),
                    index: index as u16,
                    total: data.len() as u32,
                    chain: vec![],
                    piece: Piece::of(part),
                };
                self.step(Input::Client {
                    snapshot: 0,
                    conn: 1,
                    request: 0,
                    epoch,
                    msg,
                    data: Bytes::copy_from_slice(part),
                });
            }
        }
        let inline = small.then(|| Piece::of(data));
        let payload = if small { Bytes::copy_from_slice(data) } else { Bytes::new() };
        let msg = ClientChunk::Write {
            request,
            lowest: self.seq.saturating_sub(8).max(1),
            handle: ChunkHandle(n),
            offset,
            len: data.len() as u32,
            inline,
            create: Some(self.at_masters(n)),
        };
        let id = self.seq;
        self.step(Input::Client { conn: 1, request: id, epoch, snapshot: 0, msg, data: payload });
        id
    }

    fn write(&mut self, n: u64, offset: Option<u64>, data: &[u8]) {
        loop {
            let id = self.send_write(n, offset, data);
            self.settle();
            let answer = self
                .replies
                .iter()
                .find(|r| r.0 == id)
                .unwrap_or_else(|| panic!("no answer to {id}: {:?}", self.replies));
            match &answer.1 {
                ClientChunkReply::Written { .. } => return,
                // The first write after a restart makes the primary take over its chunk in a new epoch.
                ClientChunkReply::Refused(r) if r.code == Code::StaleEpoch => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Applies a write of another primary to chunk 9, of which this store has a replica.
    fn apply(&mut self, data: &[u8]) {
        self.applied = self.applied.next();
        self.apply_to(9, data);
    }

    /// Applies the last write of another primary to any chunk.
    fn apply_to(&mut self, n: u64, data: &[u8]) {
        let handle = ChunkHandle(n);
        let epoch = Epoch::first(0);
        let other = StoreId(2);
        let origin = Origin { epoch, incarnation: 1 };
        let op = WriteOp {
            request: RequestId { client: ClientId(9), seq: self.applied.0 },
            lowest: self.applied.0,
            offset: 0,
            len: data.len() as u32,
            serial: self.applied,
            origin,
        };
        let config = led_by_other(n);
        let msg = Peer::Apply {
            handle,
            epoch,
            after: if self.applied == Serial(1) { Origin::default() } else { origin },
            op,
            inline: Some(Piece::of(data)),
            committed: Serial(self.applied.0 - 1),
            create: Some(config),
        };
        self.step(Input::Peer { from: other, snapshot: 0, msg, data: Bytes::copy_from_slice(data) });
        self.settle();
    }

    fn read(&mut self, n: u64, offset: u64, len: u32) -> Result<Vec<u8>, Code> {
        self.replies.clear();
        let msg = ClientChunk::Read {
            handle: ChunkHandle(n),
            offset,
            len,
            stale: false,
            from_disk: Default::default(),
        };
        self.step(Input::Client {
            conn: 1,
            request: 7_000_000,
            epoch: Epoch(0),
            snapshot: 0,
            msg,
            data: Bytes::new(),
        });
        self.settle();
        match self.replies.pop().expect("an answer") {
            (_, ClientChunkReply::Data { pieces }, bytes) => {
                let mut at = 0;
                for piece in pieces {
                    piece.verify(&bytes[at..at + piece.len as usize]).expect("what is served verifies");
                    at += piece.len as usize;
                }
                Ok(bytes)
            }
            (_, ClientChunkReply::Refused(r), _) => Err(r.code),
            other => panic!("{other:?}"),
        }
    }

    fn read_all(&mut self, n: u64) -> Result<Vec<u8>, Code> {
        let mut all = vec![];
        loop {
            let left = self.truncated.get(&n).map_or(u64::MAX, |length| length - all.len() as u64);
            let len = left.min(PIECE_BYTES_MAX as u64) as u32;
            let part = if len == 0 { vec![] } else { self.read(n, all.len() as u64, len)? };
            if part.is_empty() {
                return Ok(all);
            }
            all.extend(part);
        }
    }

    fn delete(&mut self, n: u64) {
        self.deleted.push(n);
        self.renew(0, vec![deletion(n)]);
        self.settle();
    }

    /// Ends the process or the power at a random moment, possibly during a checkpoint, and opens the store
    /// again.
    fn end(mut self, config: StoreConfig, rng: &mut StdRng) -> One {
        self.step(Input::Checkpoint { defragments: rng.random() });
        for _ in 0..rng.random_range(0..30) {
            self.disk_one();
            self.step(Input::Wake);
        }
        if rng.random() {
            self.disk.power_lost(rng);
        }
        let deleted = self.deleted;
        One { deleted, ..One::open(config, self.disk).expect("it opens") }
    }

    fn checkpoint(&mut self) {
        self.step(Input::Checkpoint { defragments: false });
        self.settle();
    }
}

fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    StdRng::seed_from_u64(seed).fill(&mut data[..]);
    data
}

fn config(incarnation: u64) -> StoreConfig {
    small_store(77, incarnation)
}

fn fresh() -> One {
    One::open(config(1), empty_disk(&config(1))).expect("an empty store opens")
}

fn model_put(model: &mut Vec<u8>, offset: usize, data: &[u8]) {
    if model.len() < offset + data.len() {
        model.resize(offset + data.len(), 0);
    }
    model[offset..offset + data.len()].copy_from_slice(data);
}

#[test]
fn every_size_and_offset_is_read_back_before_and_after_a_checkpoint_and_a_restart() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut one = fresh();
    let mut models = vec![vec![]; 4];
    for round in 0..60 {
        let n = rng.random_range(1..=3);
        let len = [1, 100, 4096, 5000, 65_536, 65_537, 300_000, 1_000_000][rng.random_range(0..8)];
        let offset = rng.random_range(0..200_000);
        let data = bytes(round, len);
        one.write(n, Some(offset), &data);
        model_put(&mut models[n as usize], offset as usize, &data);
        if round % 17 == 16 {
            one.checkpoint();
        }
        if round % 23 == 22 {
            one = One::open(config(round + 2), one.disk).expect("it opens");
        }
        for n in 1..=3u64 {
            let model = &models[n as usize];
            if model.is_empty() {
                continue;
            }
            let at = rng.random_range(0..model.len());
            let len = rng.random_range(1..=(model.len() - at).min(PIECE_BYTES_MAX));
            assert!(one.read(n, at as u64, len as u32).unwrap() == model[at..at + len], "round {round}");
        }
    }
    for n in 1..=3u64 {
        assert!(one.read_all(n).unwrap() == models[n as usize]);
    }
    // This covers cases A and B: good batches, then none.
}

/// One operation for each small write would delay clients.
#[test]
fn small_writes_of_several_chunks_are_written_back_side_by_side() {
    let mut one = fresh();
    let mut models = vec![vec![]; 4];
    let put = |one: &mut One, models: &mut Vec<Vec<u8>>, n: u64, at: u64, len: usize| {
        let data = bytes(at + n, len);
        one.write(n, Some(at), &data);
        model_put(&mut models[n as usize], at as usize, &data);
    };
    // Two in three writes are isolated. The others continue an earlier one in the middle of a block.
    for i in 0..40 {
        for n in 1..=3 {
            put(&mut one, &mut models, n, i * 12_288, 3000);
            if i % 3 == 0 {
                put(&mut one, &mut models, n, i * 12_288 + 3000, 3000);
            }
        }
    }
    one.stall = |file| matches!(file, FileRef::Extents(_));
    one.checkpoint();
    let lens = |ops: &VecDeque<DiskOp>| -> Vec<usize> {
        let written = |op: &DiskOp| match &op.kind {
            DiskKind::Write { data, .. } => data.len(),
            other => panic!("{other:?}"),
        };
        ops.iter().map(written).collect()
    };
    let runs = 3 * (40 + 14) * 4096;
    assert_eq!(lens(&one.stalled), [PIECE_BYTES_MAX, PIECE_BYTES_MAX, runs - 2 * PIECE_BYTES_MAX]);
    // Data that is overwritten during the write-back must keep its new content. Later writes wait for the
    // next write-back.
    put(&mut one, &mut models, 1, 0, 4096);
    put(&mut one, &mut models, 2, 12_288 + 1000, 100);
    one.stall = |_| false;
    one.asks.append(&mut one.stalled);
    one.settle();
    for n in 1..=3 {
        assert!(one.read_all(n).unwrap() == models[n as usize], "chunk {n}");
    }
    let in_memory = one.node.stats().log_bytes;
    assert!(in_memory < 100_000, "{in_memory} bytes would have to be replayed");
    let mut again = One::open(config(2), one.disk).expect("it opens");
    for n in 1..=3 {
        assert!(again.read_all(n).unwrap() == models[n as usize], "chunk {n} after a restart");
    }
}

/// Even if there is only space for single blocks, all writes must find some.
#[test]
fn small_writes_are_written_back_to_a_full_store_one_by_one() {
    let mut one = fresh();
    let mut models = vec![vec![]; 4];
    let is_full = |one: &mut One, n: u64, at: u64| {
        let id = one.send_write(n, Some(at), &bytes(at + n, PIECE_BYTES_MAX));
        one.settle();
        let answer = one.replies.iter().find(|r| r.0 == id).map(|r| &r.1);
        match answer.expect("an answer") {
            ClientChunkReply::Written { .. } => false,
            ClientChunkReply::Refused(r) if matches!(r.code, Code::DiskFull | Code::PieceMissing) => true,
            other => panic!("{other:?}"),
        }
    };
    'fill: for n in 1..=3 {
        for at in (0..64 << 20).step_by(PIECE_BYTES_MAX) {
            if is_full(&mut one, n, at) {
                break 'fill;
            }
            model_put(&mut models[n as usize], at as usize, &bytes(at + n, PIECE_BYTES_MAX));
        }
    }
    // Each write takes a block from the free runs that are reserved for the end, and leaves an isolated free
    // block behind.
    for i in 0..3000 {
        let data = bytes(i, 4096);
        one.write(1, Some(i * 12_288), &data);
        model_put(&mut models[1], i as usize * 12_288, &data);
        if i % 100 == 99 {
            one.checkpoint();
        }
    }
    one.replies.clear();
    let msg = ClientChunk::Locate { handle: ChunkHandle(1), offset: 2950 * 12_288, len: 1 << 19 };
    let conn = 1;
    let request = 7_000_000;
    let epoch = Epoch(0);
    let snapshot = 0;
    let data = Bytes::new();
    one.step(Input::Client { conn, request, epoch, snapshot, msg, data });
    one.settle();
    let answer = one.replies.pop().expect("an answer").1;
    assert!(matches!(answer, ClientChunkReply::Located { .. }), "not everything is written back: {answer:?}");
    let mut again = One::open(config(2), one.disk).expect("it opens");
    for n in 1..=3 {
        assert!(again.read_all(n).unwrap_or_default() == models[n as usize], "chunk {n} after a restart");
    }
}

/// Whether clients on the same host can read the chunk's first bytes from disk. They cannot while these are
/// only in the log.
fn is_located(one: &mut One) -> bool {
    one.replies.clear();
    let msg = ClientChunk::Locate { handle: ChunkHandle(1), offset: 0, len: 1 << 20 };
    let conn = 1;
    let request = 7_000_000;
    let epoch = Epoch(0);
    let snapshot = 0;
    let data = Bytes::new();
    one.step(Input::Client { conn, request, epoch, snapshot, msg, data });
    one.settle();
    match one.replies.pop().expect("an answer").1 {
        ClientChunkReply::Located { .. } => true,
        ClientChunkReply::Refused(r) if r.code == Code::Busy => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_quiet_log_is_written_back_by_itself() {
    let config = StoreConfig { log_segments: 8, ..config(1) };
    let mut one = One::open(config.clone(), empty_disk(&config)).expect("an empty store opens");
    // Less than a checkpoint would write back at once.
    for n in 0..24 {
        one.write(1, Some(n * 60_000), &bytes(n, 60_000));
    }
    let later = |one: &mut One, ms| {
        one.now = one.now + Span::from_ms(ms);
        one.step(Input::Wake);
        one.settle();
    };
    // The commit point of the last write reaches the log after two short delays.
    later(&mut one, 50);
    later(&mut one, 50);
    later(&mut one, 4900);
    assert!(!is_located(&mut one), "more writes may follow");
    later(&mut one, 200);
    assert!(is_located(&mut one));
    assert!(one.node.stats().log_bytes < 100_000, "it need not be replayed");
}

/// The store keeps logged data in memory. So it is written back before a checkpoint is due, and after a crash
/// it is still in the log.
#[test]
fn a_long_log_is_written_back_before_a_checkpoint() {
    let mut one = fresh();
    let ring = config(1).log_segment_bytes * config(1).log_segments;
    let data = bytes(1, 60_000);
    one.write(1, Some(0), &data);
    while one.node.stats().log_bytes < ring * 3 / 16 {
        one.write(2, Some(0), &data);
    }
    assert!(is_located(&mut one), "it is in memory");
    assert!(one.node.stats().log_bytes > ring / 8, "a checkpoint was written");
    let mut again = One::open(config(2), one.disk).expect("it opens");
    assert!(again.read_all(1).expect("it is there") == data);
}

/// Data is written back in small parts, because clients wait for the same disk.
#[test]
fn data_is_written_back_in_small_parts() {
    let mut one = fresh();
    let ring = config(1).log_segment_bytes * config(1).log_segments;
    one.stall = |file| matches!(file, FileRef::Extents(_));
    let mut all = 0;
    let mut most = 0;
    for at in (0..).step_by(60_000) {
        one.write(1, Some(at), &bytes(at, 60_000));
        let gone = one.stalled.iter().map(|op| match &op.kind {
            DiskKind::Write { data, .. } => data.len(),
            _ => 0,
        });
        let gone = gone.sum::<usize>();
        (all, most) = (all + gone, most.max(gone));
        one.asks.append(&mut one.stalled);
        if one.node.stats().log_bytes > ring / 4 {
            break;
        }
    }
    assert!(all as u64 > ring / 8, "{all} bytes were written back");
    assert!(most <= 3 * PIECE_BYTES_MAX, "{most} bytes at a time");
}

/// Write-back must also finish soon if few new writes come.
#[test]
fn writing_back_ends_soon_though_little_is_written() {
    let mut one = fresh();
    let ring = config(1).log_segment_bytes * config(1).log_segments;
    for at in (0..).step_by(60_000).take_while(|at| *at <= ring / 8) {
        one.write(1, Some(at), &bytes(at, 60_000));
    }
    assert!(!is_located(&mut one), "the write-back waits for more data");
    for n in 0..7 {
        one.now = one.now + Span::from_ms(1000);
        one.write(2, Some(n), b"x");
    }
    assert!(is_located(&mut one));
}

#[test]
fn at_every_flush_a_power_failure_loses_nothing_that_was_acknowledged() {
    // The first run counts the flushes. Then there is one run for each: power fails right before the next
    // flush, and again between two random operations.
    let run = |stop_after: Option<u64>, seed: u64| -> (u64, bool) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut one = fresh();
        let mut model: Vec<u8> = vec![];
        let mut acked = 0;
        let mut script = vec![];
        for i in 0..24u64 {
            let len = [500, 4096, 70_000, 300_000][rng.random_range(0..4)];
            script.push((rng.random_range(0..300_000u64), bytes(seed * 100 + i, len)));
        }
        let mut stopped = false;
        'run: for (i, (offset, data)) in script.iter().enumerate() {
            let id = one.send_write(1, Some(*offset), data);
            if i == 12 {
                one.step(Input::Checkpoint { defragments: false });
            }
            loop {
                let due = stop_after.is_some_and(|n| one.disk.flushes >= n);
                if due && (one.disk.flushes > stop_after.unwrap() || rng.random_bool(0.3)) {
                    stopped = true;
                    break 'run;
                }
                if !one.disk_one() {
                    break;
                }
                if one.replies.iter().any(|r| r.0 == id) && acked == i {
                    acked = i + 1;
                }
            }
            if one.replies.iter().any(|r| r.0 == id) {
                acked = i + 1;
            }
        }
        for (offset, data) in &script[..acked] {
            model_put(&mut model, *offset as usize, data);
        }
        let flushes = one.disk.flushes;
        let mut disk = one.disk;
        disk.power_lost(&mut rng);
        let mut again =
            One::open(config(2), disk).unwrap_or_else(|e| panic!("seed {seed}, flush {stop_after:?}: {e}"));
        if acked > 0 {
            let all = again.read_all(1).unwrap_or_else(|e| panic!("seed {seed}, flush {stop_after:?}: {e}"));
            // The write in progress may be there as well, but only completely.
            let mut with_next = model.clone();
            if let Some((offset, data)) = script.get(acked) {
                model_put(&mut with_next, *offset as usize, data);
            }
            assert!(
                all == model || all == with_next,
                "seed {seed}, flush {stop_after:?}, {acked} acknowledged"
            );
        }
        again.write(1, Some(0), b"it goes on");
        (flushes, stopped)
    };
    let (flushes, _) = run(None, 1);
    println!("{flushes} flushes");
    for n in 0..flushes {
        for seed in 1..6 {
            run(Some(n), seed);
        }
    }
}

/// A store with a few writes in its log and no checkpoint of them.
fn with_log() -> One {
    let mut one = fresh();
    for i in 0..6 {
        one.write(1, Some(i * 1000), &bytes(i, 1000));
    }
    one
}

#[test]
fn case_c_a_torn_last_batch_was_never_acknowledged() {
    let mut one = with_log();
    let before = one.read_all(1).unwrap();
    let head = one.node.stats().log_bytes;
    one.send_write(1, Some(6000), &bytes(9, 3000));
    while one.disk_one() {}
    // The last batch is damaged and nothing follows it, so it counts as torn.
    one.disk.flip_bit(FileRef::Log(0), head + 70, 3);
    let mut again = One::open(config(2), one.disk).expect("a torn tail is no damage");
    assert!(again.read_all(1).unwrap() == before);
}

#[test]
fn case_d_corruption_before_the_last_batch_is_refused() {
    let one = with_log();
    for byte in [20, 70, 4096 + 100] {
        let mut disk = one.disk.clone();
        disk.flip_bit(FileRef::Log(0), byte, 1);
        let Err(error) = One::open(config(2), disk) else { panic!("corruption at {byte} was not found") };
        assert!(matches!(error, RecoverError::LogCorrupt { case: 'D', .. }), "{error}");
    }
}

#[test]
fn case_e_a_last_batch_whose_data_is_missing_is_dropped() {
    let mut one = fresh();
    one.write(1, Some(0), b"first");
    let data = bytes(3, 200_000);
    one.write(1, Some(10), &data);
    // Simulates that the log reached the disk, but the data's blocks did not.
    let found = (0..one.disk.len(FileRef::Extents(0)))
        .step_by(4096)
        .find(|at| one.disk.read(FileRef::Extents(0), *at, 4096)[..100] == data[..100]);
    one.disk.flip_bit(FileRef::Extents(0), found.expect("the data is in the segment") + 5, 0);
    // The commit point may be logged after the batch. The store drops only a batch that nothing follows.
    let mut again = match One::open(config(2), one.disk) {
        Ok(one) => one,
        Err(e) => panic!("{e}"),
    };
    let all = again.read_all(1);
    assert!(all == Ok(b"first".to_vec()) || all == Err(Code::Corrupt), "{all:?}");
}

#[test]
fn case_e_data_that_the_last_batch_frees_is_not_checked() {
    let log_stalls = |file| matches!(file, FileRef::Log(_));
    let mut one = fresh();
    one.write(1, Some(0), &bytes(1, 100_000));
    // A write and the instruction to delete the chunks are in the same batch, the last one, because the log
    // is busy until both are there.
    one.stall = log_stalls;
    one.send_write(2, Some(0), b"keeps the log busy");
    one.send_write(1, Some(0), &bytes(2, 200_000));
    one.settle();
    one.renew(0, vec![deletion(1), deletion(2)]);
    one.stall = |_| false;
    one.asks.append(&mut one.stalled);
    one.settle();
    // The process is killed. The next write uses the space of the deleted data, and never gets a record.
    let mut again = One::open(config(2), one.disk).expect("it opens");
    again.stall = log_stalls;
    again.send_write(3, Some(0), &bytes(3, 1_000_000));
    again.settle();
    let mut last = One::open(config(3), again.disk).expect("it opens");
    assert_eq!(last.read(1, 0, 10), Err(Code::NoSuchChunk), "it was confirmed that the chunk is gone");
}

#[test]
fn writes_of_a_killed_process_are_durable_after_recovery() {
    let mut one = fresh();
    let data = bytes(1, 200_000);
    // The batch was written, but not flushed.
    one.send_write(1, Some(0), &data);
    while one.asks.front().is_some_and(|op| !matches!(op.kind, DiskKind::Sync)) {
        one.disk_one();
    }
    let mut again = One::open(config(2), one.disk).expect("it opens");
    assert!(again.read_all(1).unwrap() == data, "it is found, and served");
    again.disk.power_lost(&mut StdRng::seed_from_u64(1));
    let mut last = One::open(config(3), again.disk).expect("it opens");
    assert!(last.read_all(1).unwrap() == data, "data that was served is lost");
}

#[test]
fn cases_g_and_h_checkpoints() {
    let mut one = with_log();
    let all = one.read_all(1).unwrap();
    one.checkpoint();
    let newest = FileRef::Checkpoint(0);
    let older = FileRef::Checkpoint(1);
    // Case H: the newest checkpoint is corrupt, the other one is good, and the log still reaches back to it.
    let mut disk = one.disk.clone();
    disk.flip_bit(newest, 40, 2);
    let mut again = One::open(config(2), disk.clone()).expect("case H");
    assert!(again.read_all(1).unwrap() == all);
    // Case G: both are corrupt.
    disk.flip_bit(older, 40, 2);
    assert!(matches!(One::open(config(2), disk), Err(RecoverError::NoCheckpoint)));
}

#[test]
fn case_f_a_log_that_was_recycled_past_the_checkpoint_is_refused() {
    let ring = config(1).log_segment_bytes * config(1).log_segments;
    // The batches have other sizes than before. So the old position in the log contains the head of a batch,
    // or its middle.
    for (step, len) in [60_000, 4_000, 21_000, 43_000].into_iter().enumerate() {
        let mut one = fresh();
        let fill = |one: &mut One, upto: u64| {
            for i in 0.. {
                if one.node.stats().log_bytes >= upto {
                    break;
                }
                // Writes of its own chunks fill at most half of the ring, and those of other primaries all of
                // it.
                if upto <= ring / 2 {
                    one.write(i % 3 + 1, Some(0), &bytes(i, len))
                } else {
                    one.apply(&bytes(i, len))
                }
            }
        };
        fill(&mut one, ring / 16);
        one.checkpoint();
        // The next checkpoint is slow, so it lies more than a segment later in the log.
        one.stall = |file| matches!(file, FileRef::Checkpoint(_));
        fill(&mut one, ring * 5 / 16);
        one.stall = |_| false;
        one.asks.append(&mut one.stalled);
        one.settle();
        // The checkpoint after it never reaches the disk. The log continues beyond the start of the older
        // checkpoint, nearly up to that of the newer one.
        one.stall = |file| matches!(file, FileRef::Checkpoint(_));
        fill(&mut one, ring * (14 + step as u64 % 2) / 16);
        let refused = [0, 1].map(|slot| {
            let mut disk = one.disk.clone();
            disk.flip_bit(FileRef::Checkpoint(slot), 40, 2);
            One::open(config(2), disk).err()
        });
        // The store opens with the newer checkpoint. The older one is not usable any more.
        match refused {
            [None, Some(RecoverError::LogCorrupt { case: 'F', .. })]
            | [Some(RecoverError::LogCorrupt { case: 'F', .. }), None] => {}
            other => panic!("batches of {len}: {other:?}"),
        }
    }
}

#[test]
fn half_of_the_log_is_reserved_for_writes_of_other_primaries() {
    let ring = config(1).log_segment_bytes * config(1).log_segments;
    let mut one = fresh();
    one.stall = |file| matches!(file, FileRef::Checkpoint(_));
    let refused = (0..).find(|n| {
        let id = one.send_write(1, Some(0), &bytes(*n, 40_000));
        one.settle();
        let answer = one.replies.iter().find(|r| r.0 == id);
        matches!(&answer.expect("an answer").1, ClientChunkReply::Refused(r) if r.code == Code::Busy)
    });
    let used = one.node.stats().log_bytes;
    println!("write {refused:?} is refused with {used} of {ring} bytes used");
    assert!((ring / 2..ring / 2 + 100_000).contains(&used), "{used} of {ring}");
    while one.node.stats().log_bytes < ring * 3 / 4 {
        let before = one.node.stats().log_bytes;
        one.apply(&bytes(1, 40_000));
        assert!(
            one.node.stats().log_bytes > before,
            "writes that other primaries have admitted are accepted"
        );
    }
    one.stall = |_| false;
    one.asks.append(&mut one.stalled);
    one.settle();
    one.write(1, Some(0), &bytes(1, 40_000));
}

#[test]
fn a_flipped_bit_in_data_or_checksum_table_is_never_served() {
    let mut one = fresh();
    let data = bytes(1, 500_000);
    one.write(1, Some(0), &data);
    one.checkpoint();
    // After a restart, the checksums are only on disk.
    let disk = One::open(config(2), one.disk).map(|o| o.disk).unwrap_or_else(|e| panic!("{e}"));
    let mut rng = StdRng::seed_from_u64(4);
    let len = disk.len(FileRef::Extents(0)).min(8 * 1024 * 1024);
    let mut found = 0;
    let mut harmless = 0;
    for _ in 0..300 {
        let mut rotten = disk.clone();
        rotten.flip_bit(FileRef::Extents(0), rng.random_range(0..len), rng.random_range(0..8));
        let mut again = One::open(config(3), rotten).expect("the log is good");
        match again.read_all(1) {
            Ok(all) => {
                assert!(all == data, "wrong bytes were served");
                harmless += 1;
            }
            Err(code) => {
                assert_eq!(code, Code::Corrupt);
                found += 1;
            }
        }
    }
    println!("{found} flips found, {harmless} hit nothing in use");
    assert!(found > 10);
}

/// A client may have emptied the file just before the masters learned that the disk is full.
#[test]
fn the_first_bytes_of_a_chunk_find_space_on_a_disk_that_has_just_filled_up() {
    let mut one = fresh();
    one.disk.segments_max = Some(1);
    let mut write = |n: u64, at: u64, len: usize| {
        let id = one.send_write(n, Some(at), &bytes(n, len));
        one.settle();
        let answer = one.replies.iter().find(|r| r.0 == id).map(|r| r.1.clone());
        matches!(answer, Some(ClientChunkReply::Written { .. }))
    };
    let full = (1..100).find(|n| !write(*n, 0, 1_000_000)).expect("a full disk takes no more");
    // Then fill the last blocks.
    let full = (full + 1..full + 100)
        .find(|n| !write(*n, 0, INLINE_BYTES_MAX + 1))
        .expect("it does not take smaller writes either");
    assert!(!write(1, 1_000_000, INLINE_BYTES_MAX), "existing chunks cannot grow");
    assert!((1..=3).all(|n| write(full + n, 0, INLINE_BYTES_MAX)));
    one.checkpoint();
    assert!((1..=3).all(|n| one.read_all(full + n).unwrap() == bytes(full + n, INLINE_BYTES_MAX)));
}

#[test]
fn a_full_disk_refuses_and_keeps_what_it_has() {
    let mut one = fresh();
    one.disk.segments_max = Some(1);
    let mut n = 0u64;
    let refused = loop {
        n += 1;
        let id = one.send_write(n, Some(0), &bytes(n, 1_000_000));
        one.settle();
        let answers: Vec<_> = one.replies.iter().filter(|r| r.0 == id).map(|r| r.1.clone()).collect();
        match answers.first() {
            Some(ClientChunkReply::Written { .. }) => {}
            other => break format!("{other:?} {:?}", one.replies.last()),
        }
        assert!(n < 100, "the disk must become full");
    };
    println!("after {n} MB: {refused}");
    let used = one.node.stats().used_bytes;
    let segment = config(1).extent_segment_bytes;
    assert!(used <= segment - segment / 4, "{used} bytes: no space is left for admitted writes");
    for k in 1..n {
        assert!(one.read_all(k).unwrap() == bytes(k, 1_000_000), "chunk {k}");
    }
    let mut again = One::open(config(2), one.disk).expect("a full store opens");
    assert!(again.read_all(1).unwrap() == bytes(1, 1_000_000));
}

#[test]
fn a_checksum_page_that_a_checkpoint_writes_while_it_is_read_is_read_again() {
    // The last of the first five million bytes have their checksums in the second page, which the scrub does
    // not read early.
    let mut one = fresh();
    for n in 0..5 {
        one.write(1, Some(n * 1_000_000), &bytes(n, 1_000_000));
    }
    one.checkpoint();
    let slow_scrub = StoreConfig { scrub_period_s: 1_000_000, ..config(2) };
    let mut one = One::open(slow_scrub, one.disk).expect("it opens");
    // The disk has read the page, but the store has not seen the result yet.
    let msg = ClientChunk::Read {
        handle: ChunkHandle(1),
        offset: 4_900_000,
        len: 10,
        stale: false,
        from_disk: Default::default(),
    };
    one.step(Input::Client { conn: 1, request: 1, epoch: Epoch(0), snapshot: 0, msg, data: Bytes::new() });
    let read: Vec<_> = one.asks.drain(..).map(|op| one.disk.perform(op)).collect();
    assert!(read.len() > 1, "the data and its checksum page");
    one.write(1, Some(5_000_000), &bytes(5, 100_000));
    one.checkpoint();
    for done in read {
        one.step(Input::Disk(done));
    }
    one.settle();
    assert!(one.read(1, 5_000_000, 100_000).unwrap() == bytes(5, 100_000));
}

#[test]
fn garbage_is_freed() {
    let mut one = fresh();
    let used = |one: &One| one.node.stats().used_bytes;
    for i in 0..50 {
        one.write(1, Some(0), &bytes(i, 1_000_000));
    }
    one.write(1, Some(5), b"x");
    one.checkpoint();
    assert!(used(&one) <= 2 * 1_048_576, "{} bytes in use for one megabyte", used(&one));
    one.delete(1);
    assert_eq!(used(&one), 0);
    assert_eq!(one.read(1, 0, 10), Err(Code::NoSuchChunk));
    // This must last: a client with the old configuration cannot create the chunk again.
    let id = one.send_write(1, Some(0), b"zombie");
    one.settle();
    assert!(one.replies.iter().any(|r| r.0 == id && matches!(r.1, ClientChunkReply::Refused(_))));
    let mut again = One::open(config(2), one.disk).unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(again.read(1, 0, 10), Err(Code::NoSuchChunk));
}

/// Makes chunks below `next` old: the masters report this handle several times, with enough time between, and
/// checkpoints follow.
fn grow_old(one: &mut One, next: u64) {
    let age = Span::from_ms(config(1).tombstone_horizon_ms);
    for _ in 0..3 {
        one.renew(next, vec![]);
        one.now = one.now + age;
        one.write(50, Some(0), b"something for the log");
        one.checkpoint();
    }
}

/// Tombstones of chunks that were deleted long ago are forgotten. Afterwards, only the masters can have such
/// a chunk created.
#[test]
fn tombstones_are_forgotten_and_no_deleted_chunk_returns() {
    let mut one = fresh();
    one.write(1, Some(0), b"one");
    one.apply(b"nine");
    one.deleted = vec![1, 9];
    one.renew(0, vec![deletion(1), deletion(9), deletion(10)]);
    one.settle();
    assert_eq!(one.node.stats().tombstones, 3);
    grow_old(&mut one, 10);
    assert_eq!(one.node.stats().tombstones, 1, "messages about recent chunks can still arrive");
    for restart in [false, true] {
        if restart {
            let deleted = std::mem::take(&mut one.deleted);
            one = One::open(config(2), one.disk).unwrap_or_else(|e| panic!("{e}"));
            (one.deleted, one.applied) = (deleted, Serial(1));
        }
        let id = one.send_write(1, Some(0), b"zombie");
        one.settle();
        let refused = |r: &(u64, ClientChunkReply, Vec<u8>)| match &r.1 {
            ClientChunkReply::Refused(why) => r.0 == id && why.code == Code::NoSuchChunk,
            _ => false,
        };
        assert!(one.replies.iter().any(refused), "{:?}", one.replies);
        one.refused.clear();
        one.apply_to(9, b"nine");
        assert_eq!(one.refused, [Code::Busy]);
        let config = ChunkConfig { epoch: Epoch::first(0).next(), ..led_by_other(9) };
        one.step(Input::Peer {
            from: StoreId(2),
            snapshot: 0,
            msg: Peer::NewEpoch { config },
            data: Bytes::new(),
        });
        one.settle();
        one.apply_to(10, b"ten");
        assert_eq!(one.refused, [Code::Busy, Code::StaleEpoch], "chunk 10 still has its tombstone");
        let there = |n| one.node.chunk_view(ChunkHandle(n)).is_some();
        assert!(!there(1) && !there(9) && !there(10), "after a restart: {restart}");
    }
    // A chunk that is old, but not deleted, is created after the masters have confirmed it.
    one.refused.clear();
    one.apply_to(3, b"three");
    assert_eq!(one.refused, [Code::Busy]);
    assert!(one.node.chunk_view(ChunkHandle(3)).is_some());
}

mod changes;
mod compaction;
mod gather;
mod log_end;
mod read_errors;
mod room;
mod scrub;
mod seeking;
mod trim;
