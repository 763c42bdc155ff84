//! Extent segments are allocated before writes must wait for them, and again when the file system has space.

use super::alloc::Alloc;
use super::*;
use crate::io::Output;
use common::limits::WRITE_BYTES_MAX;

pub(super) fn store(segments_max: u32) -> Store {
    let extent_segment_bytes = 16 << 20;
    let config = StoreConfig { extent_segment_bytes, segments_max, ..StoreConfig::default() };
    let log = Log::new(config.log_segment_bytes, config.log_segments, 0, 1, 0, 0);
    Store::new(config, log, Alloc::new(extent_segment_bytes), CrcTable::default())
}

/// Lets the file system allocate the requested segments, or refuse them.
pub(super) fn settle(store: &mut Store, now: Time, has_space: bool) {
    let mut out = vec![];
    store.start_due_ops(now, &mut out);
    for output in out {
        let Output::Disk(DiskOp { token, kind, .. }) = output else { panic!("{output:?}") };
        assert!(matches!(kind, DiskKind::Allocate { .. }), "{kind:?}");
        let result = if has_space { Ok(Bytes::new()) } else { Err("no room".into()) };
        store.on_disk_done(now, DiskDone { token, result }, &mut vec![]);
    }
}

/// Each segment ends with less space than a long write needs. In all, these rests could hold many such
/// writes.
#[test]
fn long_writes_can_use_all_segments() {
    let mut store = store(200);
    let refused = loop {
        settle(&mut store, Time(0), true);
        match store.allocate(WRITE_BYTES_MAX as u32, SpaceClass::Normal) {
            Ok(_) => {}
            Err(code) => break code,
        }
    };
    assert_eq!((refused, store.alloc.segments()), (Code::DiskFull, 200));
    assert!(store.allocate(BLOCK_BYTES as u32, SpaceClass::Normal).is_ok(), "a short one still fits");
}

#[test]
fn a_full_disk_is_tried_again_later() {
    let mut store = store(2);
    let take = |store: &mut Store| store.allocate(WRITE_BYTES_MAX as u32, SpaceClass::Normal);
    settle(&mut store, Time(0), false);
    assert_eq!(take(&mut store), Err(Code::DiskFull));
    settle(&mut store, Time(0) + ALLOCATE_RETRY, false);
    assert_eq!(take(&mut store), Err(Code::DiskFull));
    // The store does not ask again before `ALLOCATE_RETRY` has passed.
    settle(&mut store, Time(0) + ALLOCATE_RETRY, true);
    assert_eq!(take(&mut store), Err(Code::DiskFull));
    settle(&mut store, Time(0) + ALLOCATE_RETRY + ALLOCATE_RETRY, true);
    assert!(take(&mut store).is_ok());
}

/// Deleted data makes space without a new segment.
#[test]
fn deleted_data_makes_space_on_a_full_disk() {
    let mut store = store(3);
    settle(&mut store, Time(0), true);
    let mut held = vec![];
    loop {
        settle(&mut store, Time(0), false);
        match store.allocate(WRITE_BYTES_MAX as u32, SpaceClass::Normal) {
            Ok(blocks) => held.push(blocks),
            Err(code) => break assert_eq!(code, Code::DiskFull),
        }
    }
    assert!(store.is_full());
    held.into_iter().for_each(|blocks| store.alloc.free(blocks));
    settle(&mut store, Time(0), false);
    assert!(!store.is_full());
}

/// Each overwritten block leaves a free one. The store uses these again, so it hardly grows, and still has
/// space for long writes.
#[test]
fn short_writes_reuse_the_blocks_that_they_free() {
    let mut store = store(200);
    let take = |store: &mut Store, bytes: usize| {
        settle(store, Time(0), true);
        store.allocate(bytes as u32, SpaceClass::Normal).expect("the disk is not full")
    };
    // 128 MiB, of which a random block is overwritten each time.
    let mut held: Vec<Blocks> = (0..32_768).map(|_| take(&mut store, BLOCK_BYTES)).collect();
    let mut random = 1u64;
    for n in 0..1_000_000 {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let which = (random >> 33) as usize % held.len();
        let new = take(&mut store, BLOCK_BYTES);
        store.alloc.free(std::mem::replace(&mut held[which], new));
        if n % 1000 == 0 {
            let long = take(&mut store, WRITE_BYTES_MAX);
            store.alloc.free(long);
        }
    }
    let segments = store.alloc.segments();
    assert!(segments <= 12, "{segments} segments for what fills 9");
}

/// Two strips are built at the same time, and one of them is deleted.
#[test]
fn data_that_arrives_in_fragments_leaves_long_runs() {
    let mut store = store(1);
    let piece = common::limits::PIECE_BYTES_MAX as u32;
    settle(&mut store, Time(0), true);
    let mut strips = [(); 2].map(|()| reservation::Reservation::default());
    let mut deleted = vec![];
    for left in (2..=16).rev().map(|pieces| pieces * piece) {
        deleted.push(strips[0].take(piece, left, &mut store).expect("there is space"));
        strips[1].take(piece, left, &mut store).expect("there is space");
    }
    // The first one ends before its last fragment.
    strips[0].release(&mut store);
    store.free(deleted);
    assert_eq!((store.alloc.hole_bytes(), store.used_bytes()), (0, 16 * u64::from(piece)));
}
