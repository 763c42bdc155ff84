//! The planner's steps, and the entry that swaps one replica for another.

mod balance;
mod disks;
mod old_copies;
mod wishes;

use crate::driver::{CAPACITY, Driver, create, register};
use common::wire::ChunkConfig;
use common::wire::chunk_master::{Register, StoreReply};
use common::wire::client_master::{MasterReply, Mutation, Policy};
use common::*;
use master_core::planner::{BlockReason, Flaw, Plan, Planner, Step};
use master_core::{Command, HealthCheck, LeaderView, RULES, Reply};

fn with_racks(racks: &[&str], replication: u8, label: &str) -> Driver {
    let mut d = Driver::new();
    d.servers(racks, |_| CAPACITY / 2);
    let policy = Policy { replication: Some(replication), label: Some(label.into()), ..Policy::default() };
    d.mutate(Mutation::Mkdir { path: b"/d".into(), parents: false, mode: 0o755, owner: Default::default() });
    d.mutate(Mutation::SetPolicy { path: b"/d".into(), policy });
    d
}

fn add_chunk(d: &mut Driver) -> ChunkHandle {
    let path = format!("/d/{}", d.log.len());
    let MasterReply::AttrAndChunk { chunk: Some(chunk), .. } = d.mutate(create(&path, true)) else {
        panic!()
    };
    let ChunkConfig { handle, epoch, .. } = chunk.config;
    d.apply(Command::Seal { handle, epoch, length: 1 << 20 });
    handle
}

/// Adds an empty disk to the server of a store.
fn add_disk(d: &mut Driver, beside: StoreId) -> StoreId {
    let other = d.state.storage().store(beside).unwrap().register.clone();
    let disk = Register {
        server_uuid: other.server_uuid,
        ..register(d.state.storage().stores().len(), &other.rack, 0)
    };
    let Reply::Store(StoreReply::Registered { store, .. }) = d.apply(Command::Register(disk)) else {
        panic!()
    };
    store
}

/// Gives the file of a chunk this replication, as `cairn admin policy --existing` does.
fn adopt(d: &mut Driver, handle: ChunkHandle, replication: u8) {
    let policy = Policy { replication: Some(replication), ..Policy::default() };
    d.mutate(Mutation::SetPolicy { path: b"/d".into(), policy });
    let files = vec![d.state.storage().chunk(handle).unwrap().file];
    assert_eq!(d.mutate(Mutation::AdoptPolicy { files, first: 0 }), MasterReply::Unfinished(vec![]));
}

fn up(d: &mut Driver, store: StoreId) {
    d.apply(Command::Register(d.state.storage().store(store).unwrap().register.clone()));
}

fn down(d: &mut Driver, store: StoreId) {
    d.apply(Command::StoreDown { store, session: d.state.storage().stores().session_of(store).unwrap() });
}

/// Makes a store the primary, and returns the new epoch.
fn lead(d: &mut Driver, handle: ChunkHandle, store: StoreId) -> Epoch {
    let epoch = d.state.storage().config(handle).unwrap().epoch;
    d.apply(Command::Reconfigure { handle, epoch, remove: vec![], primary: Some(store) });
    epoch.next()
}

fn refusal(d: &mut Driver, command: Command) -> Option<Code> {
    match d.apply(command) {
        Reply::Store(StoreReply::Refused { refusal, .. }) => Some(refusal.code),
        _ => None,
    }
}

fn join(d: &Driver, handle: ChunkHandle) -> Command {
    let repair = d.state.storage().repair(handle).unwrap();
    Command::Join { handle, epoch: repair.epoch, replica: repair.target, attempt: repair.attempt }
}

/// Carries out the planner's steps until none is left. Returns the stores of the chunk, and the most that it
/// had.
fn follow_plan(d: &mut Driver, handle: ChunkHandle) -> (Vec<u32>, usize) {
    let mut most = 0;
    for _ in 0..20 {
        let mut stores: Vec<u32> =
            d.state.storage().config(handle).unwrap().members.iter().map(|id| id.0).collect();
        most = most.max(stores.len());
        let command = match d.plan(handle) {
            Plan::Step(..) => d.planned(handle),
            Plan::Blocked(_, BlockReason::InProgress) => join(d, handle),
            _ => {
                d.state.check();
                stores.sort_unstable();
                return (stores, most);
            }
        };
        assert_eq!(refusal(d, command), None);
        for store in d.state.storage().all_stores().map(|(id, _)| id).collect::<Vec<_>>() {
            if let Some(session) = d.state.storage().stores().session_of(store) {
                d.apply(Command::Confirmed {
                    store,
                    session,
                    removals: d.state.storage().removals_for(store, 10).0,
                });
            }
        }
    }
    panic!("{handle} does not come to rest");
}

#[test]
fn a_replica_moves_to_a_new_disk_of_its_server_in_one_entry() {
    let mut d = with_racks(&["a", "b", "c"], 3, "");
    let handle = add_chunk(&mut d);
    assert_eq!(d.plan(handle), Plan::NoFlaw);
    let primary = d.state.storage().config(handle).unwrap().primary;
    let target = add_disk(&mut d, primary);
    // Only a primary that stays tells the new replica of its epoch. Otherwise a recovery and the scrub would
    // ignore that.
    let epoch = d.state.storage().config(handle).unwrap().epoch;
    let replaces = Some(primary);
    assert_eq!(refusal(&mut d, Command::Copy { handle, epoch, target, replaces }), Some(Code::RepairVoid));
    assert!(matches!(d.plan(handle), Plan::Step(Flaw::Unbalanced, Step::MakePrimary(_))));
    d.apply(d.planned(handle));
    assert_eq!(d.plan(handle), Plan::Step(Flaw::Unbalanced, Step::Copy { target, replaces }));
    d.apply(d.planned(handle));
    d.state = d.reread();
    d.apply(join(&d, handle));
    let config = d.state.storage().config(handle).unwrap();
    assert!(config.members.len() == 3 && config.members.contains(&target) && config.primary != primary);
    assert!(d.state.storage().removals_for(primary, 10).0.iter().any(|removal| removal.discard));
    assert_eq!(d.plan(handle), Plan::NoFlaw);
}

#[test]
fn no_entry_puts_two_replicas_on_one_server() {
    let mut d = with_racks(&["a", "b"], 3, "");
    let handle = add_chunk(&mut d);
    let epoch = lead(&mut d, handle, StoreId(2));
    let target = add_disk(&mut d, StoreId(1));
    let copy = |replaces| Command::Copy { handle, epoch, target, replaces };
    assert_eq!(refusal(&mut d, copy(None)), Some(Code::RepairVoid));
    assert_eq!(refusal(&mut d, copy(Some(StoreId(2)))), Some(Code::RepairVoid));
    assert_eq!(refusal(&mut d, copy(Some(StoreId(1)))), None);
    let late = join(&d, handle);
    d.apply(Command::EndMove { handle });
    assert_eq!(refusal(&mut d, late), Some(Code::RepairVoid), "nothing would leave for it");
}

#[test]
fn a_swap_that_would_leave_too_few_live_replicas_is_refused_for_good() {
    let mut d = with_racks(&["a", "b"], 2, "");
    let handle = add_chunk(&mut d);
    lead(&mut d, handle, StoreId(2));
    add_disk(&mut d, StoreId(1));
    d.apply(d.planned(handle));
    down(&mut d, StoreId(2));
    let before = d.state.storage().config(handle);
    let late = join(&d, handle);
    assert_eq!(refusal(&mut d, late), Some(Code::RepairVoid));
    assert_eq!((d.state.storage().config(handle), d.state.storage().moving_chunks().next()), (before, None));
}

#[test]
fn a_replaced_disk_of_one_of_two_servers_gets_the_replicas_of_the_dead_one() {
    let mut d = with_racks(&["a", "b"], 2, "");
    let handle = add_chunk(&mut d);
    let primary = d.state.storage().config(handle).unwrap().primary;
    down(&mut d, primary);
    add_disk(&mut d, primary);
    assert_eq!(follow_plan(&mut d, handle), (vec![3 - primary.0, 3], 2));
}

#[test]
fn a_chunk_with_five_replicas_keeps_five_during_a_drain() {
    let mut d = with_racks(&["r"; 5], 5, "");
    let handle = add_chunk(&mut d);
    d.apply(Command::Register(register(5, "r", CAPACITY / 2)));
    lead(&mut d, handle, StoreId(2));
    d.mutate(Mutation::Drain { server: ServerId(1), on: true });
    assert_eq!(
        d.plan(handle),
        Plan::Step(Flaw::Draining, Step::Copy { target: StoreId(6), replaces: Some(StoreId(1)) })
    );
    assert_eq!(follow_plan(&mut d, handle), (vec![2, 3, 4, 5, 6], 5));
}

#[test]
fn a_small_disk_gives_chunks_to_a_large_one_that_has_more_bytes() {
    let mut d = with_racks(&["r"], 1, "");
    let handle = add_chunk(&mut d);
    d.apply(Command::Register(Register { capacity: 10 * CAPACITY, ..register(1, "r", CAPACITY) }));
    assert_eq!(
        follow_plan(&mut d, handle),
        (vec![2], 2),
        "a single replica leaves after its successor has joined"
    );
}

#[test]
fn the_balance_keeps_replicas_in_different_racks() {
    let mut d = with_racks(&["a", "b", "c"], 3, "");
    let handle = add_chunk(&mut d);
    d.apply(Command::Usage { stores: vec![(StoreId(2), CAPACITY, CAPACITY / 10 * 7)] });
    d.apply(Command::Register(register(3, "a", 0)));
    assert_eq!(follow_plan(&mut d, handle).0, [2, 3, 4], "the fullest store is alone in its rack");
}

#[test]
fn replicas_in_the_same_rack_are_counted_and_spread_again() {
    for rules in [Feature::Planner.version() - 1, RULES] {
        let mut d = Driver::at_rules(rules);
        d.servers(&["r1", "r2", "r1"], |_| 0);
        let handle = add_chunk(&mut d);
        let crowded = |d: &Driver| Planner::new(&d.state, &d.store_view()).crowded_chunks();
        assert_eq!((crowded(&d), d.plan(handle)), (0, Plan::NoFlaw), "there is no other rack");
        d.apply(Command::Register(register(3, "r4", 0)));
        assert_eq!(crowded(&d), 1);
        let (stores, _) = follow_plan(&mut d, handle);
        assert!((stores == [1, 2, 4] || stores == [2, 3, 4]) && crowded(&d) == 0, "{stores:?}");
    }
}

#[test]
fn a_replica_that_had_to_leave_its_label_returns() {
    let mut d = with_racks(&["ssd-1", "ssd-2", "hdd-1"], 2, "ssd");
    let handle = add_chunk(&mut d);
    d.mutate(Mutation::Drain { server: ServerId(1), on: true });
    assert_eq!(follow_plan(&mut d, handle).0, [2, 3]);
    assert_eq!(d.plan(handle), Plan::Blocked(Flaw::WrongLabel, BlockReason::NoSpaceInLabel));
    d.mutate(Mutation::Drain { server: ServerId(1), on: false });
    assert_eq!(follow_plan(&mut d, handle).0, [1, 2]);
}

#[test]
fn a_drain_waits_if_the_chunk_would_no_longer_survive_the_loss_of_a_rack() {
    let mut d = with_racks(&["a", "b"], 2, "");
    let handle = add_chunk(&mut d);
    d.apply(Command::Register(register(2, "a", 0)));
    d.apply(Command::Register(register(3, "b", CAPACITY)));
    d.mutate(Mutation::Drain { server: ServerId(2), on: true });
    assert_eq!(follow_plan(&mut d, handle).0, [2, 3], "the balance goes on meanwhile");
    assert_eq!(d.plan(handle), Plan::Blocked(Flaw::Draining, BlockReason::NoRack));
}

#[test]
fn a_drained_server_gets_the_replicas_that_no_other_can_take_until_it_is_empty() {
    let mut d = with_racks(&["a", "b", "c"], 3, "");
    add_chunk(&mut d);
    d.apply(Command::Register(register(3, "d", 0)));
    for server in [3, 4] {
        d.mutate(Mutation::Drain { server: ServerId(server), on: true });
    }
    let handle = add_chunk(&mut d);
    assert_eq!(follow_plan(&mut d, handle).0, [1, 2, 3]);
}

#[test]
fn health_names_a_label_whose_stores_are_full() {
    let mut d = with_racks(&["ssd", "ssd", "hdd", "hdd", "hdd"], 2, "ssd");
    let full = |d: &Driver| {
        let problems = HealthCheck::new(&d.state).report(&LeaderView::default()).problems;
        problems.into_iter().find(|problem| problem.code == "SPACE_FULL").map(|problem| problem.items)
    };
    assert_eq!(full(&d), None);
    d.apply(Command::Usage { stores: vec![(StoreId(1), CAPACITY, CAPACITY)] });
    assert!(full(&d).unwrap()[0].starts_with("label ssd: 0 of "));
}

#[test]
fn a_surplus_replica_leaves_the_server_in_maintenance() {
    for promised in 1..=3 {
        let mut d = with_racks(&["a", "b", "c"], 3, "");
        let handle = add_chunk(&mut d);
        let server = d.state.storage().store(StoreId(promised)).unwrap().server;
        d.mutate(Mutation::Maintain { server, ms: 600_000 });
        adopt(&mut d, handle, 2);
        assert_eq!(follow_plan(&mut d, handle).0, Vec::from_iter((1..=3).filter(|id| *id != promised)));
    }
}

#[test]
fn a_surplus_replica_stays_in_a_crowded_rack_if_promised_stops_need_it() {
    let mut d = with_racks(&["a", "a", "b", "c"], 4, "");
    let handle = add_chunk(&mut d);
    for promised in [3, 4].map(StoreId) {
        let server = d.state.storage().store(promised).unwrap().server;
        d.mutate(Mutation::Maintain { server, ms: 600_000 });
    }
    adopt(&mut d, handle, 3);
    let (stores, _) = follow_plan(&mut d, handle);
    assert_eq!((stores.len(), &stores[..2]), (3, &[1, 2][..]));
}

#[test]
fn a_surplus_replica_stays_on_a_drained_server_if_promised_stops_need_it() {
    let mut d = with_racks(&["a", "b", "c", "d"], 4, "");
    let handle = add_chunk(&mut d);
    for promised in [3, 4].map(StoreId) {
        let server = d.state.storage().store(promised).unwrap().server;
        d.mutate(Mutation::Maintain { server, ms: 600_000 });
    }
    adopt(&mut d, handle, 3);
    d.mutate(Mutation::Drain { server: ServerId(1), on: true });
    let (stores, _) = follow_plan(&mut d, handle);
    assert_eq!((stores.len(), &stores[..2]), (3, &[1, 2][..]));
}
