//! A store on a seeking disk with an empty page cache. The tests choose which operation ends next.

mod without_seeks;

use super::*;
use crate::store::alloc::Blocks;
use crate::store::crc::PageKey;
use crate::store::format::{PAGE_CRCS, Page, Record};
use crate::store::index::{Extent, Location};
use crate::store::read::Part;
use crate::store::tests::{settle, store};
use crate::store::{OnDurable, OnWritten, SpaceClass, Store, StoreEvent};
use bytes::Bytes;
use common::checksum::crc32c;
use common::limits::PIECE_BYTES_MAX;
use common::{ChunkHandle, RequestId, Serial, Span};

const BLOCK: u32 = BLOCK_BYTES as u32;
const PIECE: u32 = PIECE_BYTES_MAX as u32;

struct Rig {
    store: Store,
    now: Time,
    out: Outbox,
    at_disk: Vec<DiskOp>,
}

fn extent(at: Blocks) -> Extent {
    let location = Location::Disk { segment: at.segment, block: at.block };
    let len = at.count * BLOCK;
    Extent { offset: 0, len, run_offset: 0, run_len: len, location, last: Default::default() }
}

impl Rig {
    fn new() -> Rig {
        let mut store = store(1);
        settle(&mut store, Time(0), true);
        store.queue.assume(DiskProfile::Seeking);
        for number in 0..5 {
            let crcs = vec![crc32c(&[0; BLOCK_BYTES]); PAGE_CRCS];
            store.crcs.cache_page(PageKey { segment: 0, number }, Page { crcs, ..Page::empty(number) });
        }
        Rig { store, now: Time(0), out: vec![], at_disk: vec![] }
    }

    fn allocate(&mut self, bytes: u32) -> Blocks {
        self.store.allocate(bytes, SpaceClass::Normal).unwrap()
    }

    /// Reads a block that is next to no other.
    fn read(&mut self, class: Class) -> Blocks {
        let at = Blocks { count: 1, ..self.allocate(2 * BLOCK) };
        self.store.read(vec![Part::Extent(extent(at), None)], class, &mut self.out);
        at
    }

    fn write(&mut self) {
        let at = self.allocate(PIECE);
        let ticket = OnWritten::Staged(RequestId { client: ClientId(1), seq: 1 }, 0);
        self.store.write_piece(at, vec![0; PIECE_BYTES_MAX].into(), ticket, &mut self.out);
    }

    fn commit(&mut self) {
        self.store.record(&Record::Committed { handle: ChunkHandle(1), serial: Serial(1) }, OnDurable::None);
        self.end_step();
    }

    fn end_step(&mut self) {
        // The second pass starts the reads that have missed the cache in the first.
        for _ in 0..2 {
            self.store.start_due_ops(self.now, &mut self.out);
            for output in std::mem::take(&mut self.out) {
                let Output::Disk(op) = output else { panic!("{output:?}") };
                if let DiskKind::ReadCached { .. } = op.kind {
                    let miss = DiskDone { token: op.token, result: Ok(Bytes::new()) };
                    assert!(self.store.on_disk_done(self.now, miss, &mut self.out).is_empty());
                } else {
                    self.at_disk.push(op);
                }
            }
        }
    }

    /// Ends an operation at the disk after 5 ms.
    fn complete(&mut self, index: usize) -> Vec<StoreEvent> {
        self.now = self.now + Span::from_ms(5);
        self.store.queue.set_time(self.now);
        let op = self.at_disk.remove(index);
        let done = DiskDone { token: op.token, result: Ok(vec![0; bytes_of(&op) as usize].into()) };
        let events = self.store.on_disk_done(self.now, done, &mut self.out);
        self.end_step();
        events
    }

    fn is_writing_log(&self) -> bool {
        self.at_disk.iter().any(|op| matches!(op.file, FileRef::Log(_)))
    }

    fn with_reads(count: usize) -> Rig {
        let mut rig = Rig::new();
        for _ in 0..count {
            rig.read(Class::Read(1));
        }
        rig.end_step();
        rig
    }
}

#[test]
fn a_busy_disk_gets_few_reads_and_the_log_at_once_and_never_stalls() {
    let mut rig = Rig::with_reads(128);
    assert_eq!(rig.at_disk.len(), SEEKING_TURNS_MAX);
    rig.commit();
    assert!(rig.is_writing_log());
    for _ in 0..129 {
        assert_eq!(rig.store.queue.stalled_since(), Some(rig.now));
        rig.complete(rig.at_disk.len() - 1);
    }
    assert_eq!(rig.store.queue.stalled_since(), None);
}

#[test]
fn the_time_in_the_queue_counts_only_for_the_operations_of_clients() {
    for (class, queued_us) in [(Class::Read(1), 5000 + 10_000), (Class::Copy, 0)] {
        let mut rig = Rig::new();
        let before = rig.store.queue.times().ops;
        (0..SEEKING_TURNS_MAX + 2).for_each(|_| _ = rig.read(class));
        rig.end_step();
        while !rig.at_disk.is_empty() {
            rig.complete(0);
        }
        rig.store.queue.set_time(rig.now + Span::from_ms(1000));
        let times = rig.store.queue.times();
        assert_eq!((times.ops - before, times.busy_us, times.queued_us), (10, 50_000, queued_us));
    }
}

#[test]
fn one_operation_that_hangs_soon_stops_all_progress() {
    let mut rig = Rig::with_reads(128);
    while rig.at_disk.len() > 1 {
        rig.complete(1);
    }
    rig.commit();
    assert!(!rig.is_writing_log());
    assert!(rig.store.queue.stalled_since().unwrap() < Time(0) + Span::from_ms(100));
}

#[test]
fn a_disk_that_turns_out_fast_gets_all_that_waits() {
    let mut rig = Rig::with_reads(128);
    rig.store.queue.assume(DiskProfile::Fast);
    rig.complete(1);
    assert_eq!((rig.at_disk.len(), rig.store.queue.stalled_since()), (127, Some(Time(0))));
}

#[test]
fn no_class_waits_behind_all_reads_of_a_connection() {
    for class in [Class::Read(2), Class::Replication, Class::Copy] {
        let mut rig = Rig::with_reads(128);
        let offset = u64::from(rig.read(class).block * BLOCK);
        rig.end_step();
        rig.complete(0);
        rig.complete(0);
        assert!(rig.at_disk.iter().any(|op| op.kind == DiskKind::Read { offset, len: BLOCK }), "{class:?}");
    }
}

#[test]
fn adjacent_writes_leave_together_up_to_two_runs() {
    let mut rig = Rig::new();
    (0..40).for_each(|_| rig.write());
    rig.end_step();
    assert_eq!(rig.at_disk.iter().map(bytes_of).sum::<u64>(), 2 * RUN_BYTES);
}

#[test]
fn a_closed_connection_loses_only_its_waiting_reads() {
    let mut rig = Rig::with_reads(20);
    rig.read(Class::Read(2));
    rig.end_step();
    assert_eq!(rig.store.cancel_reads(1).len(), 20 - SEEKING_TURNS_MAX);
    for _ in 0..=SEEKING_TURNS_MAX {
        assert!(matches!(rig.complete(0)[..], [StoreEvent::Read(_, Ok(_))]));
    }
    assert!(rig.store.reads.is_empty() && rig.store.ops.is_empty());
}

#[test]
fn a_waiting_read_keeps_its_checksums() {
    let mut rig = Rig::with_reads(1);
    for segment in 1..2000 {
        rig.store.crcs.cache_page(PageKey { segment, number: 0 }, Page::empty(0));
    }
    assert!(matches!(rig.complete(0)[..], [StoreEvent::Read(_, Ok(_))]));
}

#[test]
fn a_read_waits_for_its_prefetch_and_both_keep_their_blocks() {
    let mut rig = Rig::new();
    let first = rig.allocate(PIECE);
    let second = rig.allocate(PIECE);
    rig.store.prefetch(&[extent(second), extent(first)], Class::Read(1), &mut rig.out).unwrap();
    rig.store.free(vec![second]);
    assert!(!rig.store.alloc.allocate_at(second));

    rig.store.read(vec![Part::Extent(extent(first), None)], Class::Read(1), &mut rig.out);
    rig.end_step();
    assert_eq!(rig.at_disk.iter().map(bytes_of).collect::<Vec<_>>(), [2 * u64::from(PIECE)]);
    rig.complete(0);
    assert!(matches!(rig.complete(0)[..], [StoreEvent::Read(_, Ok(_))]));
    assert!(rig.store.alloc.allocate_at(second));
}

#[test]
fn a_busy_disk_that_is_taken_for_fast_does_not_stall() {
    let mut rig = Rig::new();
    rig.store.queue.assume(DiskProfile::Fast);
    rig.store.queue.begin_probes();
    for _ in 0..128 {
        rig.read(Class::Read(1));
    }
    rig.end_step();
    for _ in 0..127 {
        rig.complete(0);
        let stalled = rig.now.since(rig.store.queue.stalled_since().unwrap());
        assert!(stalled < Span::from_ms(common::limits::SELF_FENCE_MS));
    }
}

/// Whether a read for replication ends within 40 operations.
fn is_read_soon(mut rig: Rig, at: Blocks) -> bool {
    rig.end_step();
    let job = rig.store.read(vec![Part::Extent(extent(at), None)], Class::Replication, &mut rig.out);
    rig.end_step();
    (0..40)
        .flat_map(|_| rig.complete(0))
        .any(|event| matches!(event, StoreEvent::Read(ended, _) if ended == job))
}

#[test]
fn no_class_waits_behind_a_connection_for_its_prefetch() {
    let mut rig = Rig::with_reads(128);
    let at = rig.allocate(PIECE);
    rig.store.prefetch(&[extent(at)], Class::Read(1), &mut rig.out).unwrap();
    assert!(is_read_soon(rig, at));
}

#[test]
fn no_class_waits_behind_a_connection_for_its_checksums() {
    let mut rig = Rig::with_reads(128);
    let at = Blocks { segment: 1, block: 100, count: 1 };
    rig.store.read(vec![Part::Extent(extent(at), None)], Class::Read(1), &mut rig.out);
    assert!(is_read_soon(rig, at));
}

#[test]
fn a_read_that_hangs_in_the_page_cache_stalls_the_disk() {
    let mut rig = Rig::new();
    rig.read(Class::Read(1));
    rig.store.queue.set_time(Time(0) + Span::from_ms(5000));
    assert_eq!(rig.store.queue.stalled_since(), Some(Time(0)));
}

#[cfg(debug_assertions)]
mod mutants {
    use super::*;
    use common::Mutant;
    use common::mutant::switch;

    /// Checks a rule on a disk that is busy with writes, and that the mutant breaks it.
    fn check(mutant: Mutant, holds: fn(Rig) -> bool) {
        for fault in [Some(mutant), None] {
            switch::set(fault);
            let mut rig = Rig::new();
            (0..40).for_each(|_| rig.write());
            rig.end_step();
            assert_eq!(holds(rig), fault.is_none(), "{fault:?}");
        }
    }

    #[test]
    fn a_waiting_read_keeps_its_blocks() {
        check(Mutant::FreeUnderQueuedRead, |mut rig| {
            let at = rig.read(Class::Read(1));
            rig.end_step();
            rig.store.free(vec![at]);
            !rig.store.alloc.allocate_at(at)
        });
    }

    #[test]
    fn writes_that_a_flush_has_overtaken_need_another() {
        check(Mutant::FlushOvertakesWrite, |mut rig| {
            rig.complete(0);
            rig.store.sync_extents(crate::store::PendingOp::CheckpointSync, Class::Commit, &mut rig.out);
            rig.end_step();
            assert_eq!(rig.at_disk.last().unwrap().kind, DiskKind::Sync);
            while !rig.at_disk.is_empty() {
                rig.complete(rig.at_disk.len() - 1);
            }
            rig.store.checkpoint_sync_extents(&mut rig.out) == 1
        });
    }
}
