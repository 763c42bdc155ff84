//! Counts by ranges, and the allocator's references, agree with a map that has an entry for each block.

use super::BlockCounts;
use crate::store::alloc::{Alloc, Blocks};
use proptest::collection::vec;
use proptest::strategy::Strategy;
use std::collections::BTreeMap;

/// The count of each block for which it is not 0.
type Model = BTreeMap<(u32, u32), u32>;

/// The blocks of each segment that the tests use. They lie behind the checksum pages.
const AREAS: [Blocks; 2] =
    [Blocks { segment: 0, block: 8, count: 48 }, Blocks { segment: 1, block: 8, count: 48 }];

fn any_run() -> impl Strategy<Value = Blocks> {
    (0u32..2, 8u32..40, 1u32..16).prop_map(|(segment, block, count)| Blocks { segment, block, count })
}

fn keys(at: Blocks) -> impl Iterator<Item = (u32, u32)> {
    (at.block..at.end()).map(move |block| (at.segment, block))
}

fn model_of(runs: &[Blocks]) -> Model {
    let mut model = Model::new();
    for key in runs.iter().copied().flat_map(keys) {
        *model.entry(key).or_insert(0) += 1;
    }
    model
}

fn expand(runs: impl Iterator<Item = (Blocks, u32)>) -> Model {
    runs.flat_map(|(run, count)| keys(run).map(move |key| (key, count))).collect()
}

fn empty_alloc() -> Alloc {
    let mut alloc = Alloc::new(4 << 20);
    alloc.add_segment(0);
    alloc.add_segment(1);
    alloc
}

/// Checks that just the blocks of these extents are in use, with one reference for each extent.
fn check_references(alloc: &Alloc, extents: &[Blocks]) {
    let model = model_of(extents);
    for (segment, block) in AREAS.into_iter().flat_map(keys) {
        let expected = model.get(&(segment, block)).copied();
        let is_free = alloc.free_within(Blocks { segment, block, count: 1 }).next().is_some();
        assert_eq!(is_free, expected.is_none(), "{segment}:{block}");
        assert_eq!(alloc.references(segment, block), expected.unwrap_or(1), "{segment}:{block}");
    }
    for extent in extents {
        let unshared = keys(*extent).filter(|key| model[key] == 1).count();
        assert_eq!(alloc.unshared_blocks(*extent) as usize, unshared);
    }
}

proptest::proptest! {
    #[test]
    fn ranges_count_like_single_blocks(changes in vec((any_run(), 0u32..7), 1..60)) {
        let mut counts = BlockCounts::default();
        let mut model = Model::new();
        for (at, choice) in changes {
            if choice < 3 {
                counts.add(at, choice);
                keys(at).for_each(|key| *model.entry(key).or_insert(0) += choice);
            } else {
                let uncounted = counts.decrement(at).into_iter().flat_map(keys);
                assert!(uncounted.eq(keys(at).filter(|key| !model.contains_key(key))));
                keys(at).for_each(|key| *model.entry(key).or_insert(1) -= 1);
            }
            model.retain(|_, count| *count > 0);

            let count_of = |key: (u32, u32)| model.get(&key).copied().unwrap_or(0);
            let within: Model = keys(at).map(|key| (key, count_of(key))).collect();
            assert_eq!(expand(counts.parts(at)), within);
            assert_eq!(expand(counts.runs()), model);

            let all = AREAS.into_iter().flat_map(keys);
            let steps = all.filter(|key| count_of(*key) != count_of((key.0, key.1 - 1)));
            assert_eq!(counts.steps.len(), steps.count(), "equal neighbours are joined");
        }
    }

    #[test]
    fn a_block_is_in_use_while_an_extent_refers_to_it(
        changes in vec((any_run(), 0u32..5, 0usize..100), 1..60)
    ) {
        let mut alloc = empty_alloc();
        let mut extents: Vec<Blocks> = Vec::new();
        for (at, choice, which) in changes {
            match (choice, which.checked_rem(extents.len())) {
                (0, Some(which)) => alloc.free(extents.swap_remove(which)),
                (1, Some(which)) => {
                    let forked = extents[which];
                    alloc.add_reference(forked);
                    extents.push(forked);
                }
                (2, Some(which)) => {
                    // A copy keeps a part of an old extent, and refers to one of its blocks twice.
                    let held = extents.split_off(which);
                    let kept = Blocks { count: at.count.min(held[0].count), ..held[0] };
                    let wanted = [kept, Blocks { count: 1, ..kept }];
                    let used = alloc.used_bytes();
                    let surplus = alloc.exchange_references(held, wanted.to_vec());
                    assert_eq!(alloc.used_bytes(), used, "nothing is free before the change is durable");
                    surplus.into_iter().for_each(|run| alloc.free(run));
                    extents.extend(wanted);
                }
                _ => {
                    alloc.allocate_or_share(at);
                    extents.push(at);
                }
            }
            check_references(&alloc, &extents);
        }
    }
}

#[test]
fn moved_blocks_keep_their_references() {
    let mut alloc = empty_alloc();
    let old = [(10, 8), (12, 4), (13, 1)].map(|(block, count)| Blocks { segment: 0, block, count });
    let new = old.map(|run| Blocks { segment: 1, block: run.block + 20, ..run });
    old.into_iter().for_each(|run| alloc.allocate_or_share(run));

    assert!(alloc.allocate_at(new[0]));
    alloc.copy_references(old[0], new[0]);
    old.into_iter().for_each(|run| alloc.free(run));
    check_references(&alloc, &new);
}

#[test]
fn the_adjacent_extents_of_a_clone_take_two_entries() {
    let extents = (0..8).map(|index| Blocks { segment: 3, block: index * 2048, count: 2048 });
    let counts: BlockCounts = extents.collect();
    assert_eq!(counts.steps.len(), 2);
}
