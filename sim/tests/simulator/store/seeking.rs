//! Tests what a store does differently on a disk that seeks.

use super::*;
use chunkserver_core::io::{DiskProfile, ScrubCursor};

const MIB: usize = 1 << 20;

/// A store whose first chunk has one MiB. Its scrub takes a step each second.
fn seeking() -> One {
    let config = StoreConfig { scrub_period_s: 1_000_000, extent_segment_bytes: 64 << 20, ..config(1) };
    let mut one = One::open(config.clone(), empty_disk(&config)).expect("an empty store opens");
    one.step(Input::AssumeDisk(DiskProfile::Seeking));
    one.write(1, None, &bytes(1, MIB));
    one
}

#[test]
fn large_writes_that_have_arrived_share_a_commit() {
    let mut one = seeking();
    one.checkpoint();
    for _ in 0..4 {
        one.send_write(1, None, &bytes(1, MIB));
    }
    let mut flushes = 0;
    while let Some(op) = one.asks.front() {
        flushes += usize::from(op.kind == DiskKind::Sync);
        one.disk_one();
    }
    assert_eq!(flushes, 1);
    assert!(one.read_all(1) == Ok(bytes(1, MIB).repeat(5)));
}

#[test]
fn local_clients_are_sent_to_the_queue() {
    let mut one = seeking();
    let msg = ClientChunk::Locate { handle: ChunkHandle(1), offset: 0, len: 4096 };
    one.step(Input::Client { conn: 1, request: 0, epoch: Epoch(0), snapshot: 0, msg, data: Bytes::new() });
    let (_, reply, _) = one.replies.pop().expect("an answer");
    assert!(matches!(reply, ClientChunkReply::Refused(refusal) if refusal.code == Code::Unexpected));
}

#[test]
fn the_scrub_resumes_at_its_cursor_and_reads_runs_past_the_cache() {
    let mut one = seeking();
    one.write(2, None, &bytes(2, MIB));
    one.step(Input::ResumeScrub(ScrubCursor { chunk: ChunkHandle(2), steps: 5 }));
    one.now = one.now + Span::from_ms(1000);
    one.step(Input::Wake);

    let offset = u64::from(one.node.blocks_of(ChunkHandle(2))[0].block) * 4096;
    assert!(one.asks.iter().any(|op| op.kind == DiskKind::ReadDirect { offset, len: MIB as u32 }));
    assert_eq!(one.node.stats().scrub_cursor, ScrubCursor { chunk: ChunkHandle(2), steps: 9 });
}
