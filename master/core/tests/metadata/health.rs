//! Counts of live replicas, and spreading replicas over racks.

mod backups;
mod incidents;
mod next_failure;
mod problems;
mod quotas;
mod racks;
mod sick_servers;

use crate::driver::{Driver, create};
use common::StoreId;
use common::wire::client_master::{Mutation, Policy, Quota, ReplicaCount};
use master_core::{Command, HealthCheck, Metadata};

fn down(d: &mut Driver, id: StoreId) {
    let session = d.state.storage().store(id).unwrap().session().unwrap();
    d.apply(Command::StoreDown { store: id, session });
}

/// (live, want, chunks), the fewest live replicas first.
fn counts(state: &Metadata) -> Vec<(u8, u8, u64)> {
    let is_up = |id| state.storage().store(id).is_some_and(|s| s.session().is_some());
    let counts = state.storage().replica_counts(is_up).into_iter();
    counts.map(|ReplicaCount { live, want, chunks }| (live, want, chunks)).collect()
}

#[test]
fn chunks_are_counted_by_their_live_replicas_at_once() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    for n in 0..20 {
        d.mutate(create(&format!("/three/{n}"), true));
    }
    let one = Policy { replication: Some(1), ..Policy::default() };
    d.mutate(Mutation::Mkdir { path: b"/one".into(), parents: true, mode: 0o755, owner: Default::default() });
    d.mutate(Mutation::SetPolicy { path: b"/one".into(), policy: one });
    d.mutate(create("/one/a", true));
    assert_eq!(counts(&d.state), [(1, 1, 1), (3, 3, 20)]);
    assert_eq!(d.state.inode_and_chunk_counts().2, 0);
    let config = d.state.storage().config(common::ChunkHandle::new(0, 21)).unwrap();
    let others: Vec<StoreId> = (1..=3).map(StoreId).filter(|id| *id != config.primary).collect();
    down(&mut d, others[0]);
    assert_eq!(counts(&d.state), [(1, 1, 1), (2, 3, 20)]);
    down(&mut d, others[1]);
    assert_eq!(counts(&d.state), [(1, 1, 1), (1, 3, 20)]);
    down(&mut d, config.primary);
    assert_eq!(counts(&d.state), [(0, 1, 1), (0, 3, 20)]);
    assert_eq!((d.state.inode_and_chunk_counts().2, HealthCheck::new(&d.state).lost_chunks()), (21, 0));
    // Derived values are the same after decoding.
    assert_eq!(counts(&d.reread()), counts(&d.state));
    d.mutate(Mutation::DeclareLost { store: config.primary });
    assert_eq!(HealthCheck::new(&d.state).lost_chunks(), 1);
    d.mutate(Mutation::Unlink {
        path: b"/three".into(),
        recursive: true,
        only: common::wire::client_master::ExpectedKind::Anything,
    });
    d.state.check();
}

#[test]
fn the_maintenance_of_a_master_ends_by_itself() {
    let mut d = Driver::new();
    let announced = |d: &Driver, later_ns| {
        d.state.storage().stores().maintained_masters(d.state.clock_ns() + later_ns).count()
    };
    d.mutate(Mutation::MaintainMaster { id: 2, ms: 1000 });
    d.mutate(Mutation::MaintainMaster { id: 3, ms: 60_000 });
    d.mutate(Mutation::MaintainMaster { id: 4, ms: u64::MAX });
    assert_eq!([0, 2_000_000_000].map(|later_ns| announced(&d, later_ns)), [2, 1]);
    d.mutate(Mutation::MaintainMaster { id: 3, ms: 0 });
    assert_eq!(announced(&d, 2_000_000_000), 0);
}

#[test]
fn only_live_stores_remain_when_one_is_declared_lost() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(create("/f", true));
    let without = |d: &Driver| {
        let remaining =
            master_core::leader::Outlook::of_leases(&d.state).remaining_without(StoreId(2)).unwrap();
        (remaining.loss.single, remaining.unreadable, remaining.loss.lost, remaining.down)
    };
    assert_eq!(without(&d), (0, 0, 0, vec![]));
    down(&mut d, StoreId(1));
    assert_eq!(without(&d), (1, 0, 0, vec![StoreId(1)]));
    down(&mut d, StoreId(3));
    assert_eq!(without(&d), (0, 1, 0, vec![StoreId(1), StoreId(3)]));
    d.mutate(Mutation::DeclareLost { store: StoreId(1) });
    d.mutate(Mutation::DeclareLost { store: StoreId(3) });
    assert_eq!(without(&d), (0, 0, 1, vec![]));
}

#[test]
fn the_fullest_racks_and_the_quota_limit_the_free_space() {
    const GIB: u64 = 1 << 30;
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let usage = |used: [u64; 3]| {
        let stores = (1..=3).zip(used).map(|(id, used)| (StoreId(id), 100 * GIB, used)).collect();
        Command::Usage { stores }
    };
    d.apply(usage([0, 0, 0]));
    let space = d.state.contents().space_at(b"/").unwrap();
    assert_eq!((space.total, space.free), (95 * GIB, 95 * GIB));
    // Two racks have much space, but there is none for a third replica.
    d.apply(usage([95 * GIB, 0, 10 * GIB]));
    assert_eq!(d.state.contents().space_at(b"/").unwrap().free, 85 * GIB);
    assert_eq!(HealthCheck::new(&d.state).report(&Default::default()).usable_free, 0);
    d.apply(usage([0, 0, 0]));
    d.mutate(Mutation::Mkdir { path: b"/q".into(), parents: true, mode: 0o755, owner: Default::default() });
    d.mutate(Mutation::SetQuota { path: b"/q".into(), quota: Quota { entries: None, bytes: Some(5 * GIB) } });
    let space = d.state.contents().space_at(b"/q").unwrap();
    assert_eq!((space.total, space.free), (5 * GIB, 5 * GIB));
}
