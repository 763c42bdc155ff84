//! The balance while the stores' reports lag behind its moves.

use super::{add_chunk, add_disk, join, lead, refusal, with_racks};
use crate::driver::Driver;
use common::{ChunkHandle, StoreId, Time};
use master_core::Command;
use master_core::planner::{KnownStores, Plan, Planner, StoreView, Traffic};

/// The length of each chunk.
const MIB: u64 = 1 << 20;
const SOURCE: StoreId = StoreId(1);
/// The use of the old stores. After 14 moves, the source is less than 100 MiB ahead of the new one.
const USED_MIB: u64 = 127;

fn report(d: &mut Driver, store: StoreId, used_mib: u64) {
    d.apply(Command::Usage { stores: vec![(store, 1000 * MIB, used_mib * MIB)] });
}

/// Counts the moves to a new disk while no time passes. Source and target report at every n-th move.
fn moves_without_a_pause(source_every: u64, target_every: u64) -> u64 {
    let mut d = with_racks(&["a", "b", "c"], 3, "");
    let handles: Vec<ChunkHandle> = (0..20).map(|_| add_chunk(&mut d)).collect();
    let target = add_disk(&mut d, SOURCE);
    (1..=3).for_each(|id| report(&mut d, StoreId(id), USED_MIB));
    report(&mut d, target, 0);

    let mut traffic = Traffic::default();
    let mut moves = 0_u64;
    for handle in handles {
        lead(&mut d, handle, StoreId(2));
        traffic.observe(Time(0), &d.state);
        let stores = StoreView::new(&d.state, &KnownStores::default(), &traffic);
        let Plan::Step(flaw, step) = Planner::new(&d.state, &stores).plan(handle, 0) else { break };
        let copy = step.command(&d.state, handle, flaw).unwrap();
        assert_eq!(refusal(&mut d, copy), None);
        traffic.observe(Time(0), &d.state);
        moves += 1;

        // The target has the data before it joins, and the source deletes it afterwards.
        if moves.is_multiple_of(target_every) {
            report(&mut d, target, moves);
            traffic.observe(Time(0), &d.state);
        }
        d.apply(join(&d, handle));
        if moves.is_multiple_of(source_every) {
            report(&mut d, SOURCE, USED_MIB - moves);
        }
    }
    moves
}

#[test]
fn the_balance_neither_pauses_nor_overshoots_whenever_the_stores_report() {
    for source_every in [1, 3, 100] {
        for target_every in [1, 4, 100] {
            let moves = moves_without_a_pause(source_every, target_every);
            assert_eq!(moves, 14, "with reports every {source_every} and {target_every} moves");
        }
    }
}
