//! Tests reads that fail, once or for ever. They must cost no more than the blocks that cannot be read.

use super::*;
use chunkserver_core::io::DiskDone;
use common::limits::BLOCK_BYTES;

/// Content of the chunks below: as many blocks as the range that a checksum page covers.
const OLD: usize = 100 * BLOCK_BYTES;
/// Bytes of both copies of a checksum page.
const PAIR: u64 = 2 * BLOCK_BYTES as u64;

impl One {
    /// Carries out all disk operations, but the first reads of the first segment fail that overlap this
    /// range.
    fn settle_with_errors(&mut self, range: std::ops::Range<u64>, mut errors: usize) {
        while let Some(op) = self.asks.front() {
            let is_hit = match op.kind {
                DiskKind::Read { offset, len } => offset < range.end && range.start < offset + u64::from(len),
                _ => false,
            };
            if errors == 0 || !is_hit || op.file != FileRef::Extents(0) {
                self.disk_one();
                continue;
            }
            errors -= 1;
            let token = self.asks.pop_front().expect("just seen").token;
            self.step(Input::Disk(DiskDone { token, result: Err("input/output error".into()) }));
        }
        assert_eq!(errors, 0, "nothing was read there");
    }

    fn open_slow(incarnation: u64, disk: MemDisk) -> One {
        // The scrub would load the checksums.
        One::open(StoreConfig { scrub_period_s: 1 << 30, ..config(incarnation) }, disk).expect("it opens")
    }
}

/// A store with chunk 4 in the range of the second checksum page, after a restart, so that the page is not in
/// memory.
fn with_second_page(data: &[u8]) -> One {
    let mut one = One::open_slow(1, empty_disk(&config(1)));
    for n in 0..5 {
        one.write(1, Some(n << 20), &bytes(n, 1 << 20));
    }
    one.write(4, Some(0), data);
    // Each checkpoint writes one of the copies.
    for round in 0..6 {
        one.write(3, Some(0), &bytes(round, 70_000));
        one.checkpoint();
    }
    One::open_slow(2, one.disk)
}

/// A checkpoint adds checksums to a page that it must read first.
#[test]
fn a_checksum_page_that_cannot_be_read_once_costs_no_data() {
    let old = bytes(700, OLD);
    let new = bytes(701, OLD);
    let mut one = with_second_page(&old);
    one.write(5, Some(0), &new);
    one.step(Input::Checkpoint { defragments: false });
    one.settle_with_errors(PAIR..2 * PAIR, 1);
    let mut again = One::open_slow(3, one.disk.clone());
    for store in [&mut one, &mut again] {
        assert!(store.read_all(4) == Ok(old.clone()) && store.read_all(5) == Ok(new.clone()));
    }
}

/// Both copies of the page fail, but only for now. They are older than the new page, and must not count
/// later.
#[test]
fn an_old_checksum_page_does_not_return() {
    let new = bytes(701, OLD);
    let mut one = with_second_page(&bytes(700, OLD));
    one.write(5, Some(0), &new);
    one.step(Input::Checkpoint { defragments: false });
    one.settle_with_errors(PAIR..2 * PAIR, 3);
    assert_eq!(one.read_all(4), Err(Code::Corrupt), "its checksums are lost");
    let mut again = One::open_slow(3, one.disk.clone());
    for store in [&mut one, &mut again] {
        assert!(store.read_all(5) == Ok(new.clone()));
    }
}

/// One bad sector makes one copy of a page unreadable.
#[test]
fn one_readable_copy_of_a_checksum_page_is_enough() {
    let old = bytes(700, OLD);
    for copy in [0, 1] {
        let mut one = with_second_page(&old);
        one.disk.make_unreadable(FileRef::Extents(0), PAIR + copy * BLOCK_BYTES as u64);
        assert!(one.read_all(4) == Ok(old.clone()), "copy {copy}");
    }
}

#[test]
fn data_that_cannot_be_read_once_is_not_corrupt() {
    let old = bytes(700, OLD);
    let mut one = with_second_page(&old);
    let msg = ClientChunk::Read {
        handle: ChunkHandle(4),
        offset: 0,
        len: OLD as u32 / 2,
        stale: false,
        from_disk: Default::default(),
    };
    one.replies.clear();
    one.step(Input::Client { conn: 1, request: 1, epoch: Epoch(0), snapshot: 0, msg, data: Bytes::new() });
    one.settle_with_errors(2 * PAIR..u64::MAX, 1);
    assert!(one.replies.pop().expect("an answer").2 == old[..OLD / 2]);
}

/// If the store continued from the older checkpoint, blocks that only the latest one refers to would get
/// other data. They would be shown as that of the first chunk when the latest one can be read again.
#[test]
fn a_store_waits_until_its_checkpoints_can_be_read() {
    let mut one = with_log();
    let all = one.read_all(1).unwrap();
    one.checkpoint();
    let readable = one.disk.clone();
    for slot in 0..2 {
        one.disk = readable.clone();
        one.disk.make_unreadable(FileRef::Checkpoint(slot), 40);
        assert!(matches!(One::open(config(2), one.disk.clone()), Err(RecoverError::Read { .. })));
    }
    let mut again = One::open(config(2), readable).expect("it opens");
    assert!(again.read_all(1).unwrap() == all);
}

/// The last batch of the log may have been acknowledged. If its data cannot be read, the replica is corrupt,
/// but must not forget the write.
#[test]
fn unreadable_data_of_the_last_batch_is_not_a_torn_write() {
    let mut one = fresh();
    one.stall = |file| matches!(file, FileRef::Log(_));
    let data = bytes(3, 48 * BLOCK_BYTES);
    super::log_end::apply_large(&mut one, 8, &data);
    one.disk.perform(one.stalled.pop_front().expect("the batch"));
    let file = FileRef::Extents(0);
    let mut blocks = (0..one.disk.len(file)).step_by(BLOCK_BYTES);
    let at = blocks.find(|at| one.disk.read(file, *at, 4096)[..] == data[..4096]).expect("the data");
    one.disk.make_unreadable(file, at + 5 * BLOCK_BYTES as u64);
    let again = One::open(config(2), one.disk).expect("it opens");
    assert_eq!(again.node.chunk_view(ChunkHandle(8)).expect("it is known").durable, Serial(1));
}

/// A chunk has one query at a time, so a read that needs the masters can meet the report of its corruption.
#[test]
fn a_read_does_not_get_the_refusal_of_a_report_of_corruption() {
    let old = bytes(700, OLD);
    let mut one = with_second_page(&old);
    let handle = ChunkHandle(4);
    let read = |request, epoch| {
        let msg =
            ClientChunk::Read { handle, offset: 0, len: 1, stale: false, from_disk: Default::default() };
        Input::Client { conn: 1, request, epoch, snapshot: 0, msg, data: Bytes::new() }
    };
    one.write(5, Some(0), &old);
    one.step(Input::Checkpoint { defragments: false });
    one.settle_with_errors(PAIR..2 * PAIR, 3);
    assert_eq!(one.read_all(4), Err(Code::Corrupt));

    // The masters have not answered the next report when a client arrives that knows a later epoch.
    let mut out = vec![];
    one.now = one.now + Span::from_ms(1000);
    one.node.step(one.now, Input::Wake, &mut out);
    let report = out.into_iter().find_map(|output| match output {
        Output::Master(query @ MasterQuery { kind: QueryKind::Corrupt { .. }, .. }) => Some(query),
        _ => None,
    });
    let number = report.expect("the report is repeated").number;
    let later = one.node.chunk_view(handle).expect("it is there").config.epoch.next();
    one.replies.clear();
    one.step(read(1, later));
    assert_eq!(one.replies, []);
    one.step(Input::MasterAnswer { handle, number, answer: Err(Code::Frozen.into()) });

    one.step(read(2, later));
    let [(1, beside_report, _), (2, alone, _)] = &one.replies[..] else { panic!("{:?}", one.replies) };
    assert_eq!(beside_report, alone);
}
