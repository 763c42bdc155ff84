//! Drains of single stores.

use super::{add_chunk, add_disk, down, join, lead, refusal, with_racks};
use crate::driver::{CAPACITY, Driver, code};
use common::wire::client_master::{MasterReply, Mutation};
use common::{ChunkHandle, Code, ServerId, StoreId};
use master_core::Command;
use master_core::planner::{BlockReason, Flaw, Plan};

fn drain(d: &mut Driver, store: StoreId, on: bool) {
    assert_eq!(d.mutate(Mutation::DrainStore { store, on }), MasterReply::Done);
}

fn members(d: &Driver, handle: ChunkHandle) -> Vec<StoreId> {
    d.state.storage().config(handle).unwrap().members.to_vec()
}

fn chunks_left(d: &Driver) -> Vec<u64> {
    master_core::leader::Outlook::of_leases(&d.state).store_drains().iter().map(|item| item.chunks).collect()
}

#[test]
fn a_disk_drains_into_another_of_its_server_and_no_replica_is_ever_missing() {
    for replicas in 1..=3 {
        let mut d = with_racks(&["a", "b", "c"][..usize::from(replicas)], replicas, "");
        let handle = add_chunk(&mut d);
        let old = d.state.storage().config(handle).unwrap().primary;
        drain(&mut d, old, true);
        assert_eq!(d.plan(handle), Plan::Blocked(Flaw::Draining, BlockReason::NoSpace));

        // The new disk is as full as the others, so that the balance moves nothing.
        let new = add_disk(&mut d, old);
        d.apply(Command::Usage { stores: vec![(new, CAPACITY, CAPACITY / 2)] });
        d.state = d.reread();
        for _ in 0..10 {
            let command = match d.plan(handle) {
                Plan::Step(..) => d.planned(handle),
                Plan::Blocked(_, BlockReason::InProgress) => join(&d, handle),
                _ => break,
            };
            assert_eq!(refusal(&mut d, command), None);
            assert!(members(&d, handle).len() >= usize::from(replicas));
        }
        let later = add_chunk(&mut d);
        assert!(members(&d, handle).contains(&new) && members(&d, later).contains(&new));
        assert_eq!(chunks_left(&d), [0]);

        down(&mut d, old);
        assert_eq!(d.mutate(Mutation::Forget { store: old }), MasterReply::Done);
        assert!(chunks_left(&d).is_empty());
    }
}

#[test]
fn a_drained_disk_gets_the_replicas_that_no_other_can_take_until_it_is_empty() {
    let mut d = with_racks(&["a", "b", "c"], 3, "");
    add_chunk(&mut d);
    let empty = add_disk(&mut d, StoreId(1));
    drain(&mut d, StoreId(1), true);
    drain(&mut d, empty, true);
    add_chunk(&mut d);
    assert_eq!(chunks_left(&d), [2, 0]);
}

#[test]
fn a_disk_is_not_empty_while_a_copy_to_it_is_under_way() {
    let mut d = with_racks(&["a", "b", "c"], 3, "");
    let handle = add_chunk(&mut d);
    lead(&mut d, handle, StoreId(2));
    let target = add_disk(&mut d, StoreId(1));
    d.apply(d.planned(handle));
    drain(&mut d, target, true);
    assert_eq!(chunks_left(&d), [1]);
}

#[test]
fn the_drain_of_a_disk_outlasts_that_of_its_server() {
    let mut d = with_racks(&["a"], 1, "");
    drain(&mut d, StoreId(1), true);
    for on in [true, false] {
        d.mutate(Mutation::Drain { server: ServerId(1), on });
    }
    assert!(d.state.storage().stores().is_drained(StoreId(1)));
    drain(&mut d, StoreId(1), false);
    assert!(!d.state.storage().stores().is_drained(StoreId(1)));

    let unknown = Mutation::DrainStore { store: StoreId(9), on: true };
    assert_eq!(code(&d.mutate(unknown)), Some(Code::NoSuchStore));
}
