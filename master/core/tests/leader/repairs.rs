//! Repairs: when they begin, how many at a time, and what they wait for.

use crate::cluster::{Cluster, ms};
use common::limits::{COPIES_TO_STORE_MAX, DEAD_MS, REPAIR_ATTEMPT_MS};
use common::wire::ChunkConfig;
use common::wire::client_master::{Mutation, Policy};
use common::{Span, StoreId};
use master_core::leader::{NextRepair, Repairs, ReplicaReport};
use master_core::{Command, FailureKind};

/// One round, at this time in milliseconds. The commands are written to the log, whose time is the same.
fn round(cluster: &mut Cluster, repairs: &mut Repairs, at: u64) -> Vec<Command> {
    repairs.begin_round(ms(at), Span::from_ms(at).0, &cluster.state);
    repairs.list(ms(at), &cluster.state);
    let mut written = repairs.end_late_attempts(ms(at), &cluster.state);
    for command in written.clone() {
        cluster.apply(command);
    }
    loop {
        match repairs.next(ms(at), &cluster.state, at) {
            NextRepair::RoundOver => return written,
            NextRepair::Skip => {}
            NextRepair::Propose(chunk, command) => {
                written.push(command.clone());
                let reply = cluster.apply(command);
                repairs.on_reply(ms(at), chunk, &reply);
            }
        }
    }
}

fn removal(config: &ChunkConfig, store: StoreId) -> Command {
    let ChunkConfig { handle, epoch, .. } = *config;
    Command::Reconfigure { handle, epoch, remove: vec![store], primary: None }
}

fn begin(config: &ChunkConfig) -> Command {
    let target = (1..).map(StoreId).find(|id| !config.members.contains(id)).unwrap();
    Command::Copy { handle: config.handle, epoch: config.epoch.next(), target, replaces: None }
}

/// The reason why the only chunk in need of repair waits.
fn why(cluster: &Cluster, repairs: &mut Repairs, at: u64) -> String {
    let (mut items, count) = repairs.list(ms(at), &cluster.state).unwrap();
    assert_eq!(count, 1);
    items.remove(0).item.why
}

#[test]
fn a_replica_is_replaced_when_its_store_has_been_down_for_20_seconds() {
    let mut cluster = Cluster::new(4);
    let mut repairs = Repairs::default();
    let config = cluster.chunk("/f");
    let gone = config.members[2];
    cluster.down(gone);
    assert_eq!(round(&mut cluster, &mut repairs, 10_000), []);
    assert_eq!(round(&mut cluster, &mut repairs, 10_000 + DEAD_MS), []);
    assert_eq!(round(&mut cluster, &mut repairs, 10_001 + DEAD_MS), [removal(&config, gone), begin(&config)]);
    assert_eq!(round(&mut cluster, &mut repairs, 11_500 + DEAD_MS), [], "the copy is being made");
}

#[test]
fn a_store_that_returns_in_time_keeps_its_replicas() {
    let mut cluster = Cluster::new(4);
    let mut repairs = Repairs::default();
    let gone = cluster.chunk("/f").members[2];
    cluster.down(gone);
    round(&mut cluster, &mut repairs, 0);
    // It registers when it has just counted as dead, before anything was decided about its chunk.
    repairs.begin_round(ms(DEAD_MS + 50), 0, &cluster.state);
    cluster.register(gone, 2);
    assert_eq!(repairs.next(ms(DEAD_MS + 60), &cluster.state, 1), NextRepair::Skip);
    // When it goes down again, its time begins anew.
    round(&mut cluster, &mut repairs, DEAD_MS + 100);
    cluster.down(gone);
    assert_eq!(round(&mut cluster, &mut repairs, DEAD_MS + 200), []);
    assert_eq!(round(&mut cluster, &mut repairs, 2 * DEAD_MS + 200), []);
    assert_eq!(round(&mut cluster, &mut repairs, 2 * DEAD_MS + 201).len(), 2);
}

#[test]
fn repairs_pause_while_a_server_is_in_maintenance() {
    let mut cluster = Cluster::new(4);
    let mut repairs = Repairs::default();
    let config = cluster.chunk("/f");
    let gone = config.members[2];
    let server = cluster.state.storage().store(gone).unwrap().server;
    cluster.mutate(Mutation::Maintain { server, ms: 60_000 });
    cluster.down(gone);
    assert_eq!(round(&mut cluster, &mut repairs, 0), []);
    assert_eq!(round(&mut cluster, &mut repairs, 59_000), []);
    assert_eq!(round(&mut cluster, &mut repairs, 61_000), [removal(&config, gone), begin(&config)]);
}

#[test]
fn a_maintenance_does_not_hold_up_the_repair_for_which_a_writer_waits() {
    for is_primary_gone in [false, true] {
        let mut cluster = Cluster::new(3);
        let mut repairs = Repairs::default();
        let policy = Policy { replication: Some(2), ..Policy::default() };
        cluster.mutate(Mutation::SetPolicy { path: "/".into(), policy });
        let ChunkConfig { handle, epoch, primary, members, .. } = cluster.chunk("/f");
        let gone = *members.iter().find(|id| (**id == primary) == is_primary_gone).unwrap();
        let server = cluster.state.storage().store(gone).unwrap().server;
        cluster.mutate(Mutation::Maintain { server, ms: 600_000 });
        cluster.down(gone);
        round(&mut cluster, &mut repairs, 0);
        assert_eq!(round(&mut cluster, &mut repairs, 2 * DEAD_MS), [], "nobody writes");

        let now = ms(3 * DEAD_MS);
        if is_primary_gone {
            let decision = cluster.leader.on_silent_primary(now, &cluster.state, handle, epoch);
            assert_eq!(decision.unwrap_err().code, common::Code::Frozen, "it must not reach the log");
        } else {
            let suspects = vec![gone];
            let what = FailureKind::Silent;
            cluster.leader.judge(
                now,
                &cluster.state,
                &ReplicaReport { reporter: primary, handle, epoch, suspects, failure: what },
            );
        }
        repairs.on_store_observations(&cluster.leader.take_store_observations(now, &cluster.state));
        let written = round(&mut cluster, &mut repairs, 3 * DEAD_MS);
        assert!(
            matches!(written.last(), Some(Command::Copy { replaces, .. }) if *replaces == Some(gone)),
            "{written:?}"
        );
    }
}

#[test]
fn a_repair_pauses_while_too_few_replicas_are_live_in_version_2() {
    let mut cluster = Cluster::at_rules(2, 4);
    let mut repairs = Repairs::default();
    let config = cluster.chunk("/f");
    let first = config.members[1];
    let second = config.members[2];
    cluster.down(first);
    round(&mut cluster, &mut repairs, 0);
    cluster.down(second);
    assert_eq!(round(&mut cluster, &mut repairs, DEAD_MS + 1), []);
    assert_ne!(why(&cluster, &mut repairs, DEAD_MS + 1), "");
    // The other one returns. The chunk is considered again one second after the last attempt.
    cluster.register(second, 2);
    assert_eq!(round(&mut cluster, &mut repairs, DEAD_MS + 1000), []);
    let begin = Command::BeginRepair { handle: config.handle, epoch: config.epoch.next() };
    assert_eq!(round(&mut cluster, &mut repairs, DEAD_MS + 1201), [removal(&config, first), begin]);
    assert_eq!(why(&cluster, &mut repairs, DEAD_MS + 1201), "");
}

#[test]
fn one_store_makes_only_16_copies_at_a_time() {
    let mut cluster = Cluster::new(3);
    let mut repairs = Repairs::default();
    (0..24).for_each(|n| _ = cluster.chunk(&format!("/{n}")));
    let target = StoreId(4);
    cluster.register(target, 1);
    cluster.down(StoreId(3));
    round(&mut cluster, &mut repairs, 0);
    let begun = |commands: Vec<Command>| {
        commands.into_iter().filter(|command| matches!(command, Command::Copy { .. })).count()
    };
    assert_eq!(begun(round(&mut cluster, &mut repairs, DEAD_MS + 1)), COPIES_TO_STORE_MAX);
    assert_eq!(begun(round(&mut cluster, &mut repairs, DEAD_MS + 300)), 0);
    // Two copies are complete, and two others begin.
    for (handle, repair) in cluster.state.storage().repairs().take(2).collect::<Vec<_>>() {
        let epoch = repair.epoch;
        let attempt = repair.attempt;
        cluster.apply(Command::Join { handle, epoch, replica: target, attempt });
    }
    assert_eq!(begun(round(&mut cluster, &mut repairs, DEAD_MS + 600)), 2);
}

#[test]
fn an_attempt_ends_after_three_minutes_or_when_its_target_is_down() {
    let mut cluster = Cluster::new(4);
    let mut repairs = Repairs::default();
    let config = cluster.chunk("/f");
    cluster.down(config.members[2]);
    round(&mut cluster, &mut repairs, 0);
    round(&mut cluster, &mut repairs, 30_000);
    let attempt = |cluster: &Cluster| cluster.state.storage().repair(config.handle).unwrap();
    let end = |attempt| Command::EndRepair { handle: config.handle, attempt };
    // The leader sees the attempt for the first time in the next round.
    let first = attempt(&cluster);
    let seen = 30_050;
    assert_eq!(round(&mut cluster, &mut repairs, seen), []);
    assert_eq!(round(&mut cluster, &mut repairs, seen + REPAIR_ATTEMPT_MS), []);
    assert_eq!(round(&mut cluster, &mut repairs, seen + REPAIR_ATTEMPT_MS + 1), [end(first.attempt)]);
    // Another attempt begins with the next search.
    round(&mut cluster, &mut repairs, seen + REPAIR_ATTEMPT_MS + 300);
    let second = attempt(&cluster);
    assert_ne!(second.attempt, first.attempt);
    cluster.down(second.target);
    let ended = round(&mut cluster, &mut repairs, seen + REPAIR_ATTEMPT_MS + 350);
    assert_eq!(ended, [end(second.attempt)]);
}

/// For how many minutes an attempt lasts, if its target receives this many MiB in each of the first ten.
fn minutes_of_attempt(mib: u64) -> Option<u64> {
    let mut cluster = Cluster::new(4);
    let mut repairs = Repairs::default();
    let config = cluster.chunk("/f");
    cluster.down(config.members[2]);
    round(&mut cluster, &mut repairs, 0);
    round(&mut cluster, &mut repairs, 30_000);
    let target = cluster.state.storage().repair(config.handle).unwrap().target;
    (0..20).find(|minute: &u64| {
        let now = ms(30_050 + minute * 60_001);
        cluster.leader.on_copied_bytes(target, (5000 + mib * minute.min(&10)) << 20);
        repairs.on_store_observations(&cluster.leader.take_store_observations(now, &cluster.state));
        !repairs.end_late_attempts(now, &cluster.state).is_empty()
    })
}

#[test]
fn an_attempt_lasts_while_its_target_receives_data_unless_it_is_passed_over() {
    assert_eq!([0, 1, 1000].map(minutes_of_attempt), [Some(3), Some(13), Some(5)]);
}

/// No other repair of a chunk begins during an attempt, and with one live replica its writes wait for that.
#[test]
fn an_attempt_ends_when_the_primary_from_which_it_copies_is_down() {
    let mut cluster = Cluster::new(4);
    let mut repairs = Repairs::default();
    let config = cluster.chunk("/f");
    cluster.down(*config.members.iter().find(|member| **member != config.primary).unwrap());
    round(&mut cluster, &mut repairs, 0);
    round(&mut cluster, &mut repairs, 30_000);
    let attempt = cluster.state.storage().repair(config.handle).unwrap().attempt;
    cluster.down(config.primary);
    assert_eq!(
        round(&mut cluster, &mut repairs, 30_050),
        [Command::EndRepair { handle: config.handle, attempt }]
    );
    round(&mut cluster, &mut repairs, 30_051 + DEAD_MS);
    round(&mut cluster, &mut repairs, 30_400 + DEAD_MS);
    assert!(cluster.state.storage().repair(config.handle).is_some(), "the last live replica is copied");
}

#[test]
fn the_copies_of_one_round_count_in_a_large_cluster() {
    let mut cluster = Cluster::new(3);
    let mut repairs = Repairs::default();
    (0..60).for_each(|n| _ = cluster.chunk(&format!("/{n}")));
    (4..=100).for_each(|n| _ = cluster.register(StoreId(n), 1));
    cluster.down(StoreId(3));
    for at in [10_000, 10_001 + DEAD_MS, 10_051 + DEAD_MS] {
        round(&mut cluster, &mut repairs, at);
    }
    let mut sources = [0; 3];
    let mut targets = std::collections::BTreeSet::new();
    for (handle, repair) in cluster.state.storage().repairs() {
        sources[cluster.state.storage().chunk(handle).unwrap().primary.0 as usize] += 1;
        targets.insert(repair.target);
    }
    assert_eq!(sources[1..], [common::limits::COPIES_FROM_STORE_MAX; 2]);
    assert!(targets.len() >= 10, "the copies go to {targets:?}");
}

#[test]
fn a_drain_moves_no_last_replica_to_a_server_whose_stop_was_promised() {
    let mut cluster = Cluster::new(2);
    let mut repairs = Repairs::default();
    let policy = Policy { replication: Some(1), ..Policy::default() };
    cluster.mutate(Mutation::SetPolicy { path: "/".into(), policy });
    let own = cluster.chunk("/f").primary;
    let server = common::ServerId(3 - own.0);
    cluster.mutate(Mutation::Maintain { server, ms: 60_000 });
    cluster.mutate(Mutation::DrainStore { store: own, on: true });
    assert_eq!(round(&mut cluster, &mut repairs, 0), []);
    assert!(why(&cluster, &mut repairs, 0).contains("in maintenance"));
    cluster.mutate(Mutation::Maintain { server, ms: 0 });
    assert!(matches!(round(&mut cluster, &mut repairs, 2000)[..], [Command::Copy { .. }]));
}
