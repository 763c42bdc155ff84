//! Only a replica that was lost may make a store nearly full, and not one that a chunk has never had.

use super::*;

fn fill(d: &mut Driver, percent: u64) {
    let stores =
        d.state.storage().all_stores().map(|(id, _)| (id, CAPACITY, CAPACITY / 100 * percent)).collect();
    d.apply(Command::Usage { stores });
}

fn lose_one(d: &mut Driver, handle: ChunkHandle) {
    let primary = d.state.storage().config(handle).unwrap().primary;
    down(d, primary);
}

#[test]
fn a_higher_replication_waits_for_space_and_a_lost_replica_does_not() {
    let mut d = with_racks(&["r"; 6], 2, "");
    let handle = add_chunk(&mut d);
    adopt(&mut d, handle, 3);
    adopt(&mut d, handle, 4);
    fill(&mut d, 92);
    d.state = d.reread();
    assert_eq!(d.plan(handle), Plan::Blocked(Flaw::Missing { live: 2 }, BlockReason::NoSpaceForWish));
    // A replica that was made counts from then on.
    for replicas in [3, 4] {
        fill(&mut d, 80);
        d.apply(d.planned(handle));
        d.apply(join(&d, handle));
        fill(&mut d, 92);
        lose_one(&mut d, handle);
        assert_eq!(follow_plan(&mut d, handle).0.len(), replicas);
    }
}

#[test]
fn a_new_chunk_has_lost_a_replica_only_if_a_server_for_it_exists() {
    let mut d = with_racks(&["a", "b"], 3, "");
    let of_small_cluster = add_chunk(&mut d);
    d.apply(Command::Register(register(2, "c", 0)));
    down(&mut d, StoreId(3));
    let of_outage = add_chunk(&mut d);
    up(&mut d, StoreId(3));
    fill(&mut d, 92);
    assert_eq!(follow_plan(&mut d, of_small_cluster).0, [1, 2]);
    assert_eq!(follow_plan(&mut d, of_outage).0, [1, 2, 3]);
}

#[test]
fn a_corrupt_replica_is_replaced_while_a_wish_waits() {
    let mut d = with_racks(&["a", "b"], 3, "");
    let handle = add_chunk(&mut d);
    d.apply(Command::Register(register(2, "c", 0)));
    fill(&mut d, 92);
    let epoch = lead(&mut d, handle, StoreId(2));
    assert_eq!(refusal(&mut d, Command::Move { handle, epoch, from: StoreId(1) }), None);
    assert_eq!(follow_plan(&mut d, handle).0, [2, 3]);
}
