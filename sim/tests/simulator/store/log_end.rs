//! Tests what recovery drops at the end of the log. A dropped batch stays on disk, in the way of what the
//! next process writes. It must neither come back nor hide newer batches, also where a log segment ends.

use super::*;
use common::limits::BLOCK_BYTES;

/// Content of a write that fills more than one block of the log.
const LONG: usize = 50_000;

/// Applies writes of another primary until exactly this many bytes of the first log segment are left.
fn fill_segment(one: &mut One, left: u64) {
    let end = config(1).log_segment_bytes - left;
    for seed in 0.. {
        let used = one.node.stats().log_bytes;
        assert!(used <= end, "the log is at {used}, beyond {end}");
        if used == end {
            return;
        }
        one.apply(&bytes(seed, if end - used > 80_000 { 60_000 } else { 3_000 }));
    }
}

impl One {
    /// Another primary writes this data to a chunk. Power fails when so many sectors of the log batch are on
    /// disk.
    fn tear(mut self, data: &[u8], sectors: usize) -> One {
        self.stall = |file| matches!(file, FileRef::Log(_));
        self.apply(data);
        let op = self.stalled.pop_front().expect("the batch");
        let DiskKind::Write { offset, data, durable } = op.kind else { panic!("{op:?}") };
        let kind = DiskKind::Write { offset, data: data.slice(..sectors * 512), durable };
        self.disk.perform(DiskOp { kind, ..op });
        self.disk.lose_unflushed();
        self.applied = Serial(self.applied.0 - 1);
        self
    }

    /// Opens the store after a power failure.
    fn reopen(mut self, incarnation: u64) -> One {
        self.disk.lose_unflushed();
        let again = One::open(config(incarnation), self.disk);
        One { applied: self.applied, ..again.unwrap_or_else(|e| panic!("start {incarnation}: {e}")) }
    }

    /// The last durable write of another primary.
    fn durable(&self) -> Serial {
        self.node.chunk_view(ChunkHandle(9)).expect("it has writes").durable
    }
}

/// The next batch is too long for the rest of the segment, so the torn one before it stays on disk.
#[test]
fn a_torn_batch_does_not_hide_the_next_segment() {
    let mut one = fresh();
    fill_segment(&mut one, BLOCK_BYTES as u64);
    let mut again = one.tear(&bytes(99, 3000), 1).reopen(2);
    again.apply(&bytes(100, LONG));
    let acknowledged = again.durable();
    assert_eq!(acknowledged, again.applied);
    assert_eq!(again.reopen(3).durable(), acknowledged);
}

/// The first batch of a segment can be torn like any other.
#[test]
fn a_torn_batch_at_the_start_of_a_segment_is_the_end_of_the_log() {
    let mut one = fresh();
    fill_segment(&mut one, BLOCK_BYTES as u64);
    let acknowledged = one.durable();
    let mut again = one.tear(&bytes(99, LONG), 1).reopen(2);
    assert_eq!(again.durable(), acknowledged);
    // The next batch fits into the segment before, and is torn as well. The earlier one still follows it.
    again.apply(&bytes(100, 3000));
    let acknowledged = again.durable();
    assert_eq!(again.reopen(3).durable(), acknowledged);
}

/// Two starts in a row end with a torn batch: the first one in the next segment, the second one before it.
#[test]
fn torn_batches_of_two_starts_are_no_damage() {
    let mut one = fresh();
    fill_segment(&mut one, BLOCK_BYTES as u64);
    let acknowledged = one.durable();
    let again = one.tear(&bytes(99, LONG), 1).reopen(2);
    let last = again.tear(&bytes(100, 3000), 1).reopen(3);
    assert_eq!(last.durable(), acknowledged);
}

/// Another primary sends a large write to a chunk: first its data, then the record.
pub fn apply_large(one: &mut One, n: u64, data: &[u8]) {
    let handle = ChunkHandle(n);
    let epoch = Epoch::first(0);
    let other = StoreId(2);
    let request = RequestId { client: ClientId(1000 + n as u128), seq: 1 };
    let total = data.len() as u32;
    for (part, index) in data.chunks(PIECE_BYTES_MAX).zip(0..) {
        let msg = Peer::Forward { request, handle, index, total, chain: vec![], piece: Piece::of(part) };
        one.step(Input::Peer { from: other, snapshot: 0, msg, data: Bytes::copy_from_slice(part) });
        one.settle();
    }
    let serial = Serial(1);
    let origin = Origin { epoch, incarnation: 1 };
    let op = WriteOp { request, lowest: 1, offset: 0, len: total, serial, origin };
    let after = Origin::default();
    let committed = Serial(0);
    let create = Some(led_by_other(n));
    let msg = Peer::Apply { handle, epoch, after, op, inline: None, committed, create };
    one.step(Input::Peer { from: other, snapshot: 0, msg, data: Bytes::new() });
    one.settle();
}

/// The dropped batch is complete, but its data was lost. It ends where the next segment begins, and a batch
/// there seems to prove that it was durable. Another chunk has its blocks by then.
#[test]
fn a_dropped_batch_does_not_return_with_data_of_another_chunk() {
    let mut one = fresh();
    fill_segment(&mut one, BLOCK_BYTES as u64);
    let ours = bytes(500, 48 * BLOCK_BYTES);
    let theirs = bytes(502, 1 << 20);
    one.stall = |file| matches!(file, FileRef::Log(_));
    apply_large(&mut one, 8, &ours);
    let batch = one.stalled.pop_front().expect("the batch");
    one.disk.perform(batch);
    let file = FileRef::Extents(0);
    let mut blocks = (0..one.disk.len(file)).step_by(BLOCK_BYTES);
    let offset = blocks.find(|at| one.disk.read(file, *at, 4096)[..] == ours[..4096]).expect("the data");
    let kind = DiskKind::Write { offset, data: vec![0; ours.len()].into(), durable: true };
    one.disk.perform(DiskOp { token: 0, file, kind });

    let mut again = one.reopen(2);
    assert!(again.node.chunk_view(ChunkHandle(8)).is_none(), "the batch was dropped");
    again.apply(&bytes(501, LONG));
    // Another chunk gets the blocks. Then the primary repeats the write, which is acknowledged.
    apply_large(&mut again, 11, &theirs);
    apply_large(&mut again, 8, &ours);
    assert_eq!(again.node.chunk_view(ChunkHandle(8)).expect("it has a write").durable, Serial(1));

    let mut last = again.reopen(3);
    let handle = ChunkHandle(8);
    let epoch = Epoch::first(0);
    let msg = Peer::Commit { handle, epoch, committed: Serial(1), nonce: 0 };
    last.step(Input::Peer { from: StoreId(2), snapshot: 0, msg, data: Bytes::new() });
    let got = last.read_all(8);
    assert!(got.as_deref() != Ok(&theirs[..ours.len()]), "the chunk has the data of another one");
    assert!(got == Ok(ours));
}
