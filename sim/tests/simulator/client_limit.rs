//! Tests a chunk with more clients than it can remember.

use chunkserver_core::Node;
use chunkserver_core::io::{Input, Output};
use chunkserver_core::renewal::HeartbeatAnswer;
use chunkserver_core::store::StoreConfig;
use common::limits::{CHUNK_ANSWERS_KEPT, CHUNK_CLIENTS_MAX};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::{ChunkConfig, Piece};
use common::*;
use sim::disk::MemDisk;
use sim::world::{empty_disk, open, small_store};

const CHUNK: ChunkHandle = ChunkHandle(1);
/// The last client that the chunk accepts while it cannot forget any.
const LAST: u128 = CHUNK_ANSWERS_KEPT as u128;

struct One {
    config: StoreConfig,
    disk: MemDisk,
    node: Node,
    now: Time,
    epoch: Epoch,
}

impl One {
    fn open(incarnation: u64, mut disk: MemDisk, now: Time) -> One {
        let config = StoreConfig { incarnation, ..small_store(77, 1) };
        let node = Node::new(StoreId(1), open(config.clone(), &mut disk).expect("it opens"));
        let mut one = One { config, disk, node, now, epoch: Epoch::first(0) };
        let next_chunk = if incarnation == 1 { ChunkHandle(0) } else { ChunkHandle(2) };
        let lease = HeartbeatAnswer::extending(SessionId(incarnation), now, u64::MAX, next_chunk);
        one.step(Input::HeartbeatAnswered(lease));
        one
    }

    fn chunk(&self) -> ChunkConfig {
        let primary = StoreId(1);
        let members = vec![StoreId(1)];
        ChunkConfig { handle: CHUNK, epoch: self.epoch, primary, members, sealed: None, wait_ms: 0 }
    }

    /// Handles an input and everything that follows from it. Returns the answer to the client, if there is
    /// one.
    fn step(&mut self, input: Input) -> Option<ClientChunkReply> {
        let mut inputs = vec![input];
        let mut answer = None;
        while let Some(input) = inputs.pop() {
            self.now = self.now + Span(1000);
            let mut out = vec![];
            self.node.step(self.now, input, &mut out);
            for output in out {
                match output {
                    Output::Disk(op) => inputs.insert(0, Input::Disk(self.disk.perform(op))),
                    Output::Reply { msg, .. } => answer = Some(msg),
                    Output::Master(ask) => {
                        // After a restart, the primary takes the chunk over in a new epoch.
                        self.epoch = self.epoch.next();
                        let answer = Ok(self.chunk());
                        inputs.insert(
                            0,
                            Input::MasterAnswer { handle: ask.handle, number: ask.number, answer },
                        );
                    }
                    _ => {}
                }
            }
        }
        answer
    }

    /// Sequence number of the write, or the refusal.
    fn write(&mut self, client: u128, seq: u64, offset: Option<u64>) -> Result<u64, Code> {
        let data = vec![7; 10];
        let request = RequestId { client: ClientId(client), seq };
        let inline = Some(Piece::of(&data));
        let create = Some(self.chunk());
        let msg = ClientChunk::Write { request, lowest: seq, handle: CHUNK, offset, len: 10, inline, create };
        let epoch = self.epoch;
        let data = data.into();
        match self.step(Input::Client { conn: 1, request: 1, epoch, snapshot: 0, msg, data }) {
            Some(ClientChunkReply::Written { serial, .. }) => Ok(serial.0),
            Some(ClientChunkReply::Refused(refusal)) => Err(refusal.code),
            other => panic!("client {client} is answered {other:?}"),
        }
    }

    fn time_passes(&mut self, ms: u64) {
        let end = self.now + Span::from_ms(ms);
        while let Some(due) = self.node.deadline().filter(|due| *due < end) {
            self.now = self.now.max(due);
            self.step(Input::Wake);
        }
        self.now = end;
        self.step(Input::Wake);
    }
}

#[test]
fn a_full_chunk_remembers_its_clients_and_admits_no_others() {
    let config = small_store(77, 1);
    let begin = Time(Span::from_ms(1_000_000).0);
    let mut one = One::open(1, empty_disk(&config), begin);
    for client in 1..=LAST {
        assert_eq!(one.write(client, 1, None), Ok(client as u64));
        if client % 500 == 0 {
            one.step(Input::Checkpoint { defragments: false });
        }
    }
    assert_eq!(one.write(1, 1, None), Ok(1), "the first client repeats its request");
    // Refused before it is carried out: an append goes to the next chunk, and a write at an offset waits.
    assert_eq!(one.write(LAST + 1, 1, None), Err(Code::ChunkFull));
    assert_eq!(one.write(LAST + 1, 1, Some(0)), Err(Code::Busy));
    assert_eq!(
        one.write(2, 2, None),
        Ok(LAST as u64 + 1),
        "the new answer replaces the client's previous one"
    );

    // After a restart, the store does not know how long clients have been idle.
    let ms = one.config.reply_cache_ms;
    let now = one.now + Span::from_ms(one.config.reply_cache_ms);
    let mut one = One::open(2, one.disk, now);
    one.time_passes(ms / 2);
    assert_eq!(one.write(3, 1, None), Ok(3), "a client repeats its request after the restart");
    assert_eq!(one.write(LAST + 1, 1, None), Err(Code::ChunkFull));
    one.time_passes(ms);
    let next = LAST as u64 + 2;
    assert_eq!(one.write(LAST + 1, 1, None), Ok(next), "idle clients are forgotten in time");
    // The clients that wrote last are not forgotten.
    let of_last = LAST + 2 - CHUNK_CLIENTS_MAX as u128 + 2;
    assert_eq!(one.write(of_last, 1, None), Ok(of_last as u64));
    assert_eq!(one.write(2, 2, None), Ok(LAST as u64 + 1));
}

#[test]
fn a_full_chunk_takes_writes_again_as_soon_as_it_may_forget_clients() {
    let mut one = One::open(1, empty_disk(&small_store(77, 1)), Time(Span::from_ms(1_000_000).0));
    let ms = one.config.reply_cache_ms;
    let first = 100;
    for client in 1..=LAST {
        if client == first + 1 {
            one.time_passes(ms / 2);
        }
        assert_eq!(one.write(client, 1, Some(0)), Ok(client as u64));
        if client % 500 == 0 {
            one.step(Input::Checkpoint { defragments: false });
        }
    }
    assert_eq!(one.write(LAST + 1, 1, Some(0)), Err(Code::Busy));
    one.time_passes(ms * 2 / 5);
    assert_eq!(one.write(LAST + 1, 1, Some(0)), Err(Code::Busy));
    assert_eq!(one.write(1, 1, Some(0)), Ok(1));
    one.time_passes(ms / 5);
    for client in LAST + 1..=LAST + first {
        assert_eq!(one.write(client, 1, Some(0)), Ok(client as u64), "the first ones are forgotten");
    }
    assert_eq!(one.write(first + 1, 1, Some(0)), Ok(first as u64 + 1), "the next ones are not");
    assert_eq!(one.write(0, 1, Some(0)), Err(Code::Busy));
    one.time_passes(ms / 2);
    for client in LAST + first + 1..=LAST + 2 * first {
        assert_eq!(one.write(client, 1, Some(0)), Ok(client as u64), "now they are forgotten, too");
    }
}
