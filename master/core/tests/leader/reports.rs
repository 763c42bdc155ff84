//! Reports about replicas: who is replaced, who is suspected, and for how long.

use crate::cluster::{Cluster, ms};
use common::wire::ChunkConfig;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{Mutation, Policy};
use common::{Code, StoreId};
use master_core::leader::{CorruptionReport, Judgement, ReplicaReport};
use master_core::legacy::repair_target_v13;
use master_core::{Command, Decision, FailureKind};
use std::collections::BTreeSet;

/// The primary of a chunk reports another replica of it.
fn report(
    cluster: &mut Cluster,
    at: u64,
    config: &ChunkConfig,
    suspect: StoreId,
    what: FailureKind,
) -> Judgement {
    let ChunkConfig { handle, epoch, primary: reporter, .. } = *config;
    let report = ReplicaReport { reporter, handle, epoch, suspects: vec![suspect], failure: what };
    cluster.leader.judge(ms(at), &cluster.state, &report)
}

fn removal(config: &ChunkConfig, store: StoreId) -> Decision {
    let ChunkConfig { handle, epoch, .. } = *config;
    Decision::Propose(Command::Reconfigure { handle, epoch, remove: vec![store], primary: None })
}

fn secondary(config: &ChunkConfig) -> StoreId {
    *config.members.iter().find(|member| **member != config.primary).unwrap()
}

/// A cluster with a chunk, and one of its secondaries.
fn with_chunk() -> (Cluster, ChunkConfig, StoreId) {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let member = secondary(&config);
    (cluster, config, member)
}

#[test]
fn a_store_is_not_replaced_in_the_grace_period_after_an_election() {
    let (mut cluster, config, member) = with_chunk();
    cluster.down(member);
    cluster.leader.enter_term(2, ms(10_000), 0);
    let early = report(&mut cluster, 13_000, &config, member, FailureKind::Silent);
    assert_eq!(early.decision.unwrap_err().code, Code::Busy);
    let late = report(&mut cluster, 13_001, &config, member, FailureKind::Silent);
    assert_eq!(late, Judgement { new_suspects: vec![], decision: Ok(removal(&config, member)) });
}

/// A busy store, or one that has to find the leader again, can miss several heartbeats.
#[test]
fn a_store_with_late_heartbeats_keeps_its_replica_but_a_dead_one_delays_writes_only_by_its_lease() {
    for is_new_leader in [false, true] {
        let (mut cluster, config, member) = with_chunk();
        cluster.heard(ms(5000), &[1, 2, 3]);
        if is_new_leader {
            cluster.leader.enter_term(2, ms(5000), 0);
        }
        for at in (5500..6500).step_by(100) {
            let judged = report(&mut cluster, at, &config, member, FailureKind::Silent);
            assert_eq!(judged.decision.unwrap_err().code, Code::Busy, "at {at} ms");
        }
        let judged = report(&mut cluster, 6500, &config, member, FailureKind::Silent);
        assert_eq!(judged, Judgement { new_suspects: vec![], decision: Ok(removal(&config, member)) });

        cluster.remove(&config, member);
        assert_eq!(cluster.leader.leases.removal_wait_ms(ms(6500), &cluster.state, config.handle), 600);
    }
}

#[test]
fn a_late_heartbeat_does_not_protect_a_slow_store() {
    let (mut cluster, config, member) = with_chunk();
    assert_eq!(report_slow(&mut cluster, &config, member, 500, false), []);
    let judged = report(&mut cluster, 1200, &config, member, FailureKind::Slow);
    assert_eq!(judged, Judgement { new_suspects: vec![member], decision: Ok(removal(&config, member)) });
}

#[test]
fn a_client_replaces_a_primary_only_if_the_masters_do_not_hear_from_it_either() {
    let (mut cluster, config, _) = with_chunk();
    cluster.heard(ms(5000), &[1, 2, 3]);
    let complaint = |cluster: &mut Cluster, at, epoch| {
        cluster.leader.on_silent_primary(ms(at), &cluster.state, config.handle, epoch).unwrap()
    };
    let unchanged = Decision::Answer(StoreReply::Config(config.clone()));
    assert_eq!(complaint(&mut cluster, 6499, config.epoch), unchanged);
    assert_eq!(complaint(&mut cluster, 6500, config.epoch), removal(&config, config.primary));
    assert_eq!(
        complaint(&mut cluster, 6500, config.epoch.next()),
        unchanged,
        "the client knows another epoch"
    );
    // After an election, a primary without a lease is about to register.
    cluster.down(config.primary);
    cluster.leader.enter_term(2, ms(10_000), 0);
    assert_eq!(complaint(&mut cluster, 13_000, config.epoch), unchanged);
    assert_eq!(complaint(&mut cluster, 13_001, config.epoch), removal(&config, config.primary));
}

#[test]
fn a_report_of_an_earlier_epoch_is_answered_with_the_present_one() {
    let (mut cluster, before, member) = with_chunk();
    let now = cluster.remove(&before, member);
    let judged = report(&mut cluster, 5000, &before, member, FailureKind::Silent);
    let answer = Decision::Answer(StoreReply::Config(now));
    assert_eq!(judged, Judgement { new_suspects: vec![], decision: Ok(answer) });
}

/// The primary reports a slow replica every 100 ms, from 0 to `until_ms`, while the masters hear from all
/// stores. Returns when the replica had to be marked as suspected, and writes that to the log if
/// `is_written`.
fn report_slow(
    cluster: &mut Cluster,
    config: &ChunkConfig,
    member: StoreId,
    until_ms: u64,
    is_written: bool,
) -> Vec<u64> {
    let mut marked = vec![];
    for at in (0..=until_ms).step_by(100) {
        cluster.heard(ms(at), &[1, 2, 3]);
        let Judgement { new_suspects: suspect, .. } = report(cluster, at, config, member, FailureKind::Slow);
        for store in suspect {
            assert_eq!(store, member);
            marked.push(at);
            if is_written {
                cluster.apply(Command::Suspect { store, suspected: true });
            }
        }
    }
    marked
}

#[test]
fn a_suspected_store_is_unmarked_only_after_ten_seconds_without_reports() {
    let (mut cluster, config, member) = with_chunk();
    // It is marked once, although it remains faulty for another while.
    assert_eq!(report_slow(&mut cluster, &config, member, 2000, true), [1100]);
    assert_eq!(cluster.leader.suspicions.stores_to_clear(ms(12_000), &cluster.state), []);
    assert_eq!(cluster.leader.suspicions.stores_to_clear(ms(12_001), &cluster.state), [member]);
}

#[test]
fn a_mark_that_no_majority_has_accepted_is_proposed_again_after_three_seconds() {
    let (mut cluster, config, member) = with_chunk();
    assert_eq!(report_slow(&mut cluster, &config, member, 8000, false), [1100, 4200, 7300]);
    cluster.apply(Command::Suspect { store: member, suspected: true });
    // The same is true for its removal, which is considered every 500 ms.
    let ended = |at: &u64| !cluster.leader.suspicions.stores_to_clear(ms(*at), &cluster.state).is_empty();
    let unmarked: Vec<u64> = (18_000..=25_500).step_by(500).filter(ended).collect();
    assert_eq!(unmarked, [18_500, 22_000, 25_500]);
}

#[test]
fn a_store_that_registers_while_it_is_suspected_is_marked_again() {
    let (mut cluster, config, member) = with_chunk();
    report_slow(&mut cluster, &config, member, 1100, true);
    cluster.register(member, 2);
    assert!(!cluster.state.storage().store(member).unwrap().suspected);
    assert!(cluster.leader.suspicions.on_registered(ms(1200), &cluster.state, member));
    assert!(!cluster.leader.suspicions.on_registered(ms(11_100), &cluster.state, member), "it is over");
}

#[test]
fn a_corrupt_replica_is_replaced_only_while_two_others_are_live() {
    let (mut cluster, config, member) = with_chunk();
    let others: Vec<u32> = config.members.iter().filter(|m| **m != member).map(|m| m.0).collect();
    let handle = config.handle;
    let epoch = config.epoch;
    let found = |cluster: &mut Cluster, at, by_itself| {
        let report = CorruptionReport { store: member, handle, epoch, is_self_reported: by_itself };
        let found = cluster.leader.on_corruption(ms(at), &cluster.state, report, &BTreeSet::new());
        found.map_err(|refusal| refusal.code)
    };
    let replaced = Ok(Decision::Propose(Command::Condemn { handle, epoch, store: member }));
    cluster.heard(ms(5000), &others);
    assert_eq!(found(&mut cluster, 5599, false), replaced);
    assert_eq!(found(&mut cluster, 5600, false), Err(Code::Frozen));
    // Its own store has to report it for two seconds: it may be dead for the others, and not know it.
    for at in (6000..8000).step_by(500) {
        cluster.heard(ms(at), &others);
        assert_eq!(found(&mut cluster, at, true), Err(Code::Busy));
    }
    cluster.heard(ms(8000), &others);
    assert_eq!(found(&mut cluster, 8000, true), replaced);
}

#[test]
fn a_corrupt_replica_that_must_not_leave_is_replaced_by_a_copy_of_another_one() {
    let mut cluster = Cluster::new(3);
    let policy = Policy { replication: Some(2), ..Policy::default() };
    cluster.mutate(Mutation::SetPolicy { path: b"/".into(), policy });
    let before = cluster.chunk("/f");
    let corrupt = before.primary;
    let other = secondary(&before);
    let handle = before.handle;
    // Its store reports it until the answer is not that it has to wait.
    let found = |cluster: &mut Cluster, began: u64, others: &[StoreId]| {
        let mut answers = (0..6).map(|n| {
            let at = ms(began + 500 * n);
            cluster.heard(at, &[1, 2, 3]);
            let epoch = cluster.state.storage().config(handle).unwrap().epoch;
            let corrupt_ones = others.iter().copied().chain([corrupt]).collect();
            let report = CorruptionReport { store: corrupt, handle, epoch, is_self_reported: true };
            let found = cluster.leader.on_corruption(at, &cluster.state, report, &corrupt_ones);
            found.map_err(|refusal| refusal.code)
        });
        answers.find(|answer| *answer != Err(Code::Busy)).unwrap()
    };
    assert_eq!(found(&mut cluster, 5000, &[other]), Err(Code::Frozen), "the other one is corrupt, too");

    // The new replica will be a copy of the primary.
    let epoch = before.epoch;
    let lead = Command::Reconfigure { handle, epoch, remove: vec![], primary: Some(other) };
    assert_eq!(found(&mut cluster, 10_000, &[]), Ok(Decision::Propose(lead.clone())));
    cluster.apply(lead);
    let epoch = cluster.state.storage().config(handle).unwrap().epoch;
    let move_away = Command::Move { handle, epoch, from: corrupt };
    assert_eq!(found(&mut cluster, 15_000, &[]), Ok(Decision::Propose(move_away.clone())));
    assert_eq!(found(&mut cluster, 20_000, &[other]), Err(Code::Frozen), "the primary is corrupt, too");
    cluster.apply(move_away);
    assert_eq!(found(&mut cluster, 25_000, &[]), Err(Code::Frozen), "it is being moved");

    // Now a new replica replaces the corrupt one.
    let joined = repair_target_v13(cluster.state.contents(), handle, epoch, 1).unwrap();
    assert!(!before.members.contains(&joined));
    cluster.apply(Command::Copy { handle, epoch, target: joined, replaces: Some(corrupt) });
    let attempt = cluster.state.storage().repair(handle).unwrap().attempt;
    cluster.apply(Command::Join { handle, epoch, replica: joined, attempt });
    assert_eq!(cluster.state.storage().config(handle).unwrap().members, [other, joined]);
}

#[test]
fn a_corrupt_replica_stays_without_another_server() {
    let mut cluster = Cluster::new(2);
    let before = cluster.chunk("/f");
    let handle = before.handle;
    let epoch = before.epoch;
    let corrupt = secondary(&before);
    let answers = (0..10).map(|n| {
        let at = ms(5000 + 500 * n);
        cluster.heard(at, &[1, 2]);
        let report = CorruptionReport { store: corrupt, handle, epoch, is_self_reported: true };
        cluster.leader.on_corruption(at, &cluster.state, report, &BTreeSet::new())
    });
    assert_eq!(answers.last().unwrap().unwrap_err().code, Code::Frozen);
}

#[test]
fn a_corrupt_replica_stays_while_all_others_are_corrupt_too() {
    let mut cluster = Cluster::new(3);
    let before = cluster.chunk("/f");
    let handle = before.handle;
    let epoch = before.epoch;
    let corrupt = secondary(&before);
    let mut found = |began: u64, others: BTreeSet<StoreId>| {
        let answers = (0..6).map(|n| {
            let at = ms(began + 500 * n);
            cluster.heard(at, &[1, 2, 3]);
            let report = CorruptionReport { store: corrupt, handle, epoch, is_self_reported: true };
            cluster.leader.on_corruption(at, &cluster.state, report, &others)
        });
        answers.last().unwrap().map_err(|refusal| refusal.code)
    };
    assert_eq!(found(5000, before.members.iter().copied().collect()), Err(Code::Frozen));
    assert_eq!(
        found(10_000, [corrupt, before.primary].into()),
        Ok(Decision::Propose(Command::Condemn { handle, epoch, store: corrupt }))
    );
}
