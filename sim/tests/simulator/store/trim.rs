//! Tests that a store frees what a truncation has removed, and never returns zeros for it.

use super::compaction::{calm, empty};
use super::*;
use common::wire::chunk_master::{CopyList, ListedCopy};

const MIB: usize = 1 << 20;
/// Trimmed blocks are free within this many seconds.
const FREE_WITHIN: u64 = 20;

/// A store with one chunk of 4 MiB.
fn with_chunk() -> (One, Vec<u8>) {
    let mut one = empty(calm(1));
    let data = bytes(1, 4 * MIB);
    data.chunks(MIB).for_each(|part| one.write(1, None, part));
    (one, data)
}

/// Heartbeats wake a store up.
fn pass(one: &mut One, seconds: u64) {
    for _ in 0..seconds {
        one.idle(1);
    }
}

#[test]
fn removed_data_stays_for_reads_in_progress_and_is_refused_afterwards() {
    let (mut one, data) = with_chunk();
    one.truncate(1, 5000);
    pass(&mut one, 9);
    assert_eq!(one.read(1, 4000, 9000), Ok(data[4000..13_000].to_vec()));
    pass(&mut one, FREE_WITHIN - 9);
    assert_eq!(one.node.stats().used_bytes, 8192);
    let truncated = one.truncated.clone();
    let again = One { truncated, ..One::open(calm(2), one.disk.clone()).expect("it opens") };
    for mut one in [one, again] {
        assert_eq!(one.read_all(1), Ok(data[..5000].to_vec()));
        assert_eq!(one.read(1, 4000, 1001), Err(Code::BeyondEnd));
        assert_eq!(one.read(1, MIB as u64, 1), Err(Code::BeyondEnd));
    }
}

#[test]
fn a_hole_at_the_new_end_still_reads_as_zeros() {
    let mut one = empty(calm(1));
    one.write(1, Some(0), b"head");
    one.write(1, Some(3 * MIB as u64), &bytes(1, MIB));
    one.truncate(1, MIB);
    pass(&mut one, FREE_WITHIN);
    assert_eq!(one.node.stats().used_bytes, 8192);
    assert_eq!(one.read_all(1), Ok([&b"head"[..], &vec![0; MIB - 4]].concat()));
}

#[test]
fn a_restart_does_not_forget_a_truncation() {
    let (mut one, _) = with_chunk();
    one.truncate(1, 5000);
    pass(&mut one, 1);
    let mut one = One::open(calm(2), one.disk).expect("it opens");
    pass(&mut one, FREE_WITHIN);
    assert_eq!(one.node.stats().used_bytes, 8192);
}

#[test]
fn the_inventory_finds_a_truncation_of_which_the_store_has_not_heard() {
    let (mut one, _) = with_chunk();
    one.truncated.insert(1, 5000);
    pass(&mut one, FREE_WITHIN);
    assert_eq!(one.node.stats().used_bytes, 4 * MIB as u64);
    let list = CopyList { copies: vec![ListedCopy::Replica(one.at_masters(1))], next: None };
    one.step(Input::CopiesListed { after: ChunkHandle::HOLE, list: Ok(list) });
    pass(&mut one, FREE_WITHIN);
    assert_eq!(one.node.stats().used_bytes, 8192);
}
