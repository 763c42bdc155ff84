//! Which old copies are deleted, and when.

use super::*;

/// Whether a store is told to delete a copy that it has made in this epoch.
fn deletes(d: &Driver, store: StoreId, made: Epoch) -> bool {
    d.state.storage().removals_for(store, 10).0.iter().any(|removal| removal.discard && removal.epoch > made)
}

/// A chunk that has lost its replica on the third store. The second one is its primary.
fn with_lost_replica() -> (Driver, ChunkHandle, Epoch) {
    let mut d = with_racks(&["a", "b", "c"], 3, "");
    let handle = add_chunk(&mut d);
    down(&mut d, StoreId(3));
    assert_eq!(follow_plan(&mut d, handle).0, [1, 2]);
    let epoch = lead(&mut d, handle, StoreId(2));
    (d, handle, epoch)
}

#[test]
fn a_move_frees_its_source_while_a_replica_is_lacking() {
    for is_within_server in [true, false] {
        let (mut d, handle, epoch) = with_lost_replica();
        if is_within_server {
            add_disk(&mut d, StoreId(1));
        } else {
            d.apply(Command::Register(register(3, "a", 0)));
        }
        d.apply(Command::Copy { handle, epoch, target: StoreId(4), replaces: Some(StoreId(1)) });
        assert!(!deletes(&d, StoreId(1), Epoch(0)));
        d.apply(join(&d, handle));
        assert!(deletes(&d, StoreId(1), epoch));
        assert_eq!(
            d.state.storage().removals().old_copies_of(handle),
            [StoreId(3)],
            "a repair can build on that one"
        );
    }
}

#[test]
fn a_copy_that_never_joined_is_deleted_however_its_attempt_has_ended() {
    for end in ["timeout", "move", "refusal", "policy"] {
        let mut d = with_racks(&["a", "b"], 2, "");
        let handle = add_chunk(&mut d);
        let epoch = lead(&mut d, handle, StoreId(2));
        let target = StoreId(3);
        d.apply(Command::Register(register(2, "c", CAPACITY / 2)));
        d.apply(Command::Copy { handle, epoch, target, replaces: Some(StoreId(1)) });
        let attempt = d.state.storage().repair(handle).unwrap().attempt;
        down(&mut d, target);
        d.apply(match end {
            "move" => Command::EndMove { handle },
            "refusal" => join(&d, handle),
            _ => Command::EndRepair { handle, attempt },
        });
        up(&mut d, target);
        if end == "policy" {
            adopt(&mut d, handle, 3);
            adopt(&mut d, handle, 2);
        }
        let (found, _) = Planner::new(&d.state, &d.store_view()).walk_chunks(ChunkHandle::HOLE, 10, 10);
        assert_eq!(found, [(Flaw::Leftover, handle)], "{end}");
        d.apply(d.planned(handle));
        assert!(deletes(&d, target, epoch), "{end}");
        assert_eq!(d.plan(handle), Plan::NoFlaw, "{end}");
    }
}

#[test]
fn an_old_copy_stays_while_too_few_replicas_are_live() {
    let (mut d, handle, _) = with_lost_replica();
    down(&mut d, StoreId(1));
    down(&mut d, StoreId(2));
    adopt(&mut d, handle, 2);
    for store in [2, 1].map(StoreId) {
        lead(&mut d, handle, StoreId(2));
        follow_plan(&mut d, handle);
        assert!(!deletes(&d, StoreId(3), Epoch(0)));
        up(&mut d, store);
    }
    follow_plan(&mut d, handle);
    assert!(deletes(&d, StoreId(3), Epoch(0)));
}

#[test]
fn copies_that_an_earlier_version_has_left_are_deleted_after_the_upgrade() {
    let mut d = Driver::at_rules(Feature::NeedlessCopies.version() - 1);
    d.servers(&["a", "b"], |_| CAPACITY / 2);
    let handle = add_chunk(&mut d);
    add_disk(&mut d, StoreId(1));
    assert_eq!(follow_plan(&mut d, handle).0, [2, 3]);
    assert_eq!(d.state.storage().removals().old_copies_of(handle), [StoreId(1)]);
    d.apply(Command::Rules { number: RULES });
    d.apply(d.planned(handle));
    assert!(deletes(&d, StoreId(1), Epoch(0)));
}
