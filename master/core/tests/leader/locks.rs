//! Locks: who comes first, who has to return a delegation, and when a silent client loses its delegations.

use crate::cluster::{Cluster, ms};
use common::fence::{EnforcedFences, WriterIds};
use common::wire::chunk_master::StoreHeartbeat;
use common::wire::client_master::{MasterReply, Mutation};
use common::{ClientId, FileId, LockRange, Lockable, StoreId};
use master_core::Command;
use master_core::leader::{EvictionStep, Heartbeat, LockQueues, RangeState, WantedRange};

const FILE: Lockable = Lockable { file: FileId::ROOT, flock: false };
const FIRST: ClientId = ClientId(11);
const SECOND: ClientId = ClientId(12);
const THIRD: ClientId = ClientId(13);

/// A cluster in which these clients may lock.
fn with_holders() -> Cluster {
    let mut cluster = Cluster::new(0);
    for holder in [FIRST, SECOND, THIRD] {
        let begun = cluster.mutate(Mutation::BeginLocks { holder, name: String::new() });
        assert_eq!(begun, MasterReply::Done);
    }
    cluster
}

fn whole(holder: ClientId) -> WantedRange {
    WantedRange { holder, range: LockRange::ALL, is_blocking: true }
}

#[test]
fn a_client_with_locks_may_be_silent_for_15_seconds() {
    let mut cluster = with_holders();
    cluster.leader.on_holder_contact(FIRST, ms(5000));
    cluster.leader.on_holder_contact(SECOND, ms(6000));
    cluster.leader.on_holder_contact(SECOND, ms(4000));
    let mut silent = |at| cluster.leader.silent_holders(ms(at), &cluster.state);
    assert_eq!(silent(15_000), []);
    assert_eq!(silent(15_001), [THIRD], "this leader has never heard of it");
    assert_eq!(silent(20_001), [FIRST, THIRD]);
    assert_eq!(silent(21_001), [FIRST, SECOND, THIRD]);
    assert!(!cluster.leader.on_holder_contact(FIRST, ms(21_002)), "its fence may be on the way");
    assert_eq!(cluster.leader.silent_holders(ms(21_003), &cluster.state), [FIRST, SECOND, THIRD]);
    // The next leader does not know who was heard of just before it began.
    cluster.leader.enter_term(2, ms(30_000), 0);
    assert!(cluster.leader.on_holder_contact(FIRST, ms(29_000)));
    assert_eq!(cluster.leader.silent_holders(ms(45_000), &cluster.state), []);
    assert_eq!(cluster.leader.silent_holders(ms(45_001), &cluster.state), [FIRST, SECOND, THIRD]);
}

#[test]
fn the_absence_of_the_leader_is_no_silence_of_its_clients() {
    let mut cluster = with_holders();
    cluster.leader.on_holder_contact(FIRST, ms(1000));
    for at in [1000, 121_000] {
        cluster.leader.excuse_own_absence(ms(at), &cluster.state);
    }
    let mut silent = |at| cluster.leader.silent_holders(ms(at), &cluster.state);
    assert_eq!(silent(133_000), []);
    assert_eq!(silent(133_001), [SECOND, THIRD]);
    assert_eq!(silent(134_001), [FIRST, SECOND, THIRD]);
}

#[test]
fn a_client_returns_a_file_that_it_has_got_without_need() {
    let mut cluster = with_holders();
    let mut queues = LockQueues::default();
    let range = LockRange { first: 0, last: 9, exclusive: true };
    // Nobody else has locked the file, so the client gets all of it.
    let claimed = cluster.mutate(Mutation::Claim { holder: FIRST, of: FILE, range, patient: true });
    assert!(matches!(claimed, MasterReply::Claimed { wide: true, .. }), "{claimed:?}");
    let wanted = WantedRange { range: LockRange { first: 50, last: 59, exclusive: true }, ..whole(SECOND) };
    assert_eq!(queues.check_range(ms(0), &cluster.state, FILE, &wanted), RangeState::Recalled(FIRST));
    assert_eq!(queues.recalls.take(SECOND), []);
    assert_eq!(queues.recalls.take(FIRST), [FILE]);
    assert_eq!(queues.recalls.take(FIRST), [], "it knows");
    // It returns what it does not use, and the rest stays locked.
    cluster.mutate(Mutation::Unclaim {
        holder: FIRST,
        of: FILE,
        keep: [range].into_iter().collect(),
        recalled: true,
    });
    assert_eq!(queues.check_range(ms(0), &cluster.state, FILE, &wanted), RangeState::Free);
    assert_eq!(queues.check_range(ms(0), &cluster.state, FILE, &whole(SECOND)), RangeState::Locked(range));
    assert_eq!(queues.recalls.take(FIRST), []);
}

#[test]
fn clients_get_a_lock_in_the_order_of_their_requests() {
    let cluster = with_holders();
    let mut queues = LockQueues::default();
    let look = |queues: &mut LockQueues, at, holder| {
        queues.check_range(ms(at), &cluster.state, FILE, &whole(holder))
    };
    queues.on_requested(ms(0), FILE, whole(FIRST));
    queues.on_requested(ms(10), FILE, whole(SECOND));
    assert_eq!(look(&mut queues, 10, SECOND), RangeState::Queued);
    assert_eq!(look(&mut queues, 10, FIRST), RangeState::Free);
    // The first one gets its answer, keeps its place for 300 ms, and does not come back.
    queues.on_answered(ms(100), FILE, whole(FIRST));
    assert_eq!(look(&mut queues, 399, SECOND), RangeState::Queued);
    assert_eq!(look(&mut queues, 400, SECOND), RangeState::Free);
    // A client that does not wait neither queues nor makes others queue.
    let hasty = WantedRange { is_blocking: false, ..whole(THIRD) };
    assert_eq!(queues.check_range(ms(100), &cluster.state, FILE, &hasty), RangeState::Free);
}

#[test]
fn locks_pass_on_when_the_stores_enforce_the_fence_and_have_committed_writes_to_the_locked_file() {
    let mut cluster = Cluster::new(3);
    let ids = WriterIds::first(1);
    let holder = ids.holder();
    let locked = cluster.chunk("/locked").handle;
    let other = cluster.chunk("/other").handle;
    let of = Lockable { file: cluster.state.storage().chunk(locked).unwrap().file, flock: true };
    cluster.mutate(Mutation::BeginLocks { holder, name: String::new() });
    cluster.mutate(Mutation::Claim { holder, of, range: LockRange::ALL, patient: true });
    let step = |cluster: &mut Cluster| cluster.leader.holders_to_evict(ms(15_001), &cluster.state)[0].1;
    assert_eq!(step(&mut cluster), EvictionStep::Fence);
    cluster.apply(Command::Fence { holder });

    // The first store is of an earlier build, and the second one is down.
    cluster.renew(ms(15_001), StoreId(1), cluster.session(StoreId(1)), 0).unwrap();
    cluster.down(StoreId(2));
    assert_eq!(step(&mut cluster), EvictionStep::Wait);
    let store = StoreId(3);
    let session = cluster.session(StoreId(3));
    for (number, chunk, expected) in
        [(0, other, EvictionStep::Wait), (1, locked, EvictionStep::Wait), (1, other, EvictionStep::Release)]
    {
        let beat =
            StoreHeartbeat { store, session, capacity: 1, used: 0, confirmed: vec![], table: 0, snapshot: 0 };
        let fences =
            Some(EnforcedFences { last_number: number, uncommitted_writes: vec![(ids.id(0), chunk)] });
        let heartbeat = Heartbeat {
            beat,
            truncation_cursor: Default::default(),
            access: None,
            supports_strips: true,
            fences,
            table: None,
        };
        let renewed = cluster.leader.renew_lease(&cluster.state, ms(15_001), &heartbeat).unwrap();
        assert_eq!(renewed.fences.len() as u64, 1 - number);
        assert_eq!(step(&mut cluster), expected);
    }
}

#[test]
fn a_repeated_claim_does_not_queue_behind_a_client_that_waits_for_it() {
    let mut cluster = with_holders();
    let mut queues = LockQueues::default();
    cluster.mutate(Mutation::Claim { holder: FIRST, of: FILE, range: LockRange::ALL, patient: true });
    queues.on_requested(ms(0), FILE, whole(SECOND));
    assert_eq!(queues.check_range(ms(0), &cluster.state, FILE, &whole(FIRST)), RangeState::Free);
}
