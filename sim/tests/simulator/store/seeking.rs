//! Tests what a store does differently on a disk that seeks.

use super::*;
use chunkserver_core::io::{DiskProfile, ScrubCursor};
use common::wire::chunk_master::RepairInstruction;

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
fn a_store_that_leaves_refuses_the_reads_that_wait_for_its_disk() {
    let mut one = seeking();
    one.read(1, 0, 4096).unwrap();
    let msg = ClientChunk::Read {
        handle: ChunkHandle(1),
        offset: 8192,
        len: 4096,
        stale: false,
        from_disk: Default::default(),
    };
    one.step(Input::Client { conn: 1, request: 0, epoch: Epoch(0), snapshot: 0, msg, data: Bytes::new() });
    assert!(one.replies.is_empty());

    one.step(Input::EndSession);
    one.step(Input::SelfFenced);
    assert!(matches!(one.replies[..], [(_, ClientChunkReply::Refused(_), _)]));
    one.settle();
    assert_eq!(one.replies.len(), 1);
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
    one.step(Input::ResumeScrub(ScrubCursor { chunk: ChunkHandle(2), steps: 5, newest: None }));
    one.now = one.now + Span::from_ms(1000);
    one.step(Input::Wake);

    let offset = u64::from(one.node.blocks_of(ChunkHandle(2))[0].block) * 4096;
    assert!(one.asks.iter().any(|op| op.kind == DiskKind::ReadDirect { offset, len: MIB as u32 }));
    assert_eq!(
        one.node.stats().scrub_cursor,
        ScrubCursor { chunk: ChunkHandle(2), steps: 9, newest: Some(ChunkHandle(2)) }
    );
}

/// The answer of a primary with this data to a request of a copy.
fn answer_to_copy(request: &Peer, chunk: &Bytes) -> Option<Input> {
    let committed = (Origin { epoch: Epoch::first(0), incarnation: 1 }, Serial(1));
    let (msg, data) = match *request {
        Peer::Copy { copy, nonce, since, from, .. } => {
            let start = if since == Serial(0) { from as usize } else { chunk.len() };
            let data = chunk.slice(start..chunk.len().min(start + PIECE_BYTES_MAX));
            let piece = (!data.is_empty()).then(|| (from, Piece::of(&data)));
            (Peer::CopyData { copy, nonce, piece, committed, length: chunk.len() as u32 }, data)
        }
        Peer::CopyAnswers { copy, nonce, .. } => {
            (Peer::CopiedAnswers { copy, nonce, answers: vec![], more: false }, Bytes::new())
        }
        _ => return None,
    };
    Some(Input::Peer { from: StoreId(2), snapshot: 0, msg, data })
}

/// Copies chunk 9 to the store, until that reports the copy. The disk is slower than the network, and ends
/// its operations in any order. Returns the most that it had at once.
fn receive_copy(one: &mut One, chunk: &Bytes, rng: &mut StdRng) -> usize {
    let config = ChunkConfig { members: vec![StoreId(2)], ..led_by_other(9) };
    let mut answer = HeartbeatAnswer::extending(SessionId(1), one.now, u64::MAX, ChunkHandle(0));
    answer.renewal.repairs = vec![RepairInstruction { config, attempt: 1 }];
    let mut inputs = vec![Input::HeartbeatAnswered(answer)];
    let mut most = 0;
    for _ in 0..10_000 {
        let input = inputs.pop().unwrap_or_else(|| {
            let index = rng.random_range(0..one.asks.len().max(1));
            one.asks.remove(index).map_or(Input::Wake, |op| Input::Disk(one.disk.perform(op)))
        });
        let mut out = vec![];
        one.now = one.now + Span::from_ms(1);
        one.node.step(one.now, input, &mut out);

        for output in out {
            match output {
                Output::Disk(op) => one.asks.push_back(op),
                Output::Peer { msg: Peer::Copied { .. }, .. } => return most,
                Output::Peer { msg, .. } => inputs.extend(answer_to_copy(&msg, chunk)),
                _ => {}
            }
        }
        most = most.max(one.asks.len());
    }
    panic!("the copy does not end");
}

#[test]
fn a_copy_is_written_in_runs_and_is_durable_when_it_is_reported() {
    for seed in crate::seeds::seeds(20) {
        println!("SEED={seed}");
        let mut one = seeking();
        let chunk = Bytes::from(bytes(seed, 9 * MIB));
        assert!(receive_copy(&mut one, &chunk, &mut StdRng::seed_from_u64(seed)) >= 16);

        one.disk.lose_unflushed();
        let mut stored: Vec<u8> = vec![];
        for at in one.node.blocks_of(ChunkHandle(9)) {
            let file = FileRef::Extents(at.segment);
            stored.extend_from_slice(&one.disk.read(file, u64::from(at.block) * 4096, at.count * 4096));
        }
        assert!(chunk == stored);
    }
}
