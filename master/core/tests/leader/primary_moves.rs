//! Reports of clients that cannot reach a live primary.

use crate::cluster::{Cluster, ms};
use common::wire::ChunkConfig;
use common::{ChunkHandle, Code, StoreId};
use master_core::leader::{PrimaryFailure, PrimaryReport, ReplicaReport, Reporter};
use master_core::{Command, Decision, FailureKind, HealthCheck, LeaderView};

const SILENT: PrimaryFailure = PrimaryFailure::Silent { may_write: true };

/// Sends a report while all stores are live, and returns the primary afterwards.
fn report(
    cluster: &mut Cluster,
    at: u64,
    host: &str,
    handle: ChunkHandle,
    failure: PrimaryFailure,
) -> Result<StoreId, Code> {
    cluster.heard(ms(at), &[1, 2, 3]);
    let before = cluster.state.storage().config(handle).unwrap();
    let reporter = Reporter { principal: None, host: host.into() };
    let report = PrimaryReport { reporter, handle, epoch: before.epoch, failure };
    let decision = cluster.leader.on_primary_report(ms(at), &cluster.state, &report);
    if let Decision::Propose(command) = decision.map_err(|refusal| refusal.code)? {
        cluster.apply(command);
    }
    let after = cluster.state.storage().config(handle).unwrap();
    assert_eq!(after.members.len(), before.members.len());
    Ok(after.primary)
}

fn wish(to: StoreId) -> PrimaryFailure {
    PrimaryFailure::Unreachable { to, may_write: true }
}

/// The replicas of a chunk, with the primary first.
fn replicas(config: &ChunkConfig) -> [StoreId; 3] {
    let mut members = config.members.clone();
    members.sort_by_key(|member| *member != config.primary);
    members.try_into().unwrap()
}

#[test]
fn the_role_returns_to_a_store_only_after_ten_minutes() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let [a, b, c] = replicas(&config);
    let mut ask = |at, to| report(&mut cluster, at, "h", config.handle, wish(to));
    assert_eq!(ask(0, b), Ok(b));
    assert_eq!(ask(1, a), Err(Code::Frozen));
    assert_eq!(ask(2, c), Ok(c));
    assert_eq!(ask(599_999, a), Err(Code::Frozen));
    assert_eq!(ask(600_000, a), Ok(a));
}

#[test]
fn a_move_needs_a_writer_a_healthy_secondary_and_a_spare_replica() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let [a, b, c] = replicas(&config);
    cluster.apply(Command::Suspect { store: c, suspected: true });
    for (failure, code) in [
        (PrimaryFailure::Unreachable { to: b, may_write: false }, Code::NoRight),
        (wish(a), Code::BadArgument),
        (wish(StoreId(9)), Code::BadArgument),
        (wish(c), Code::Frozen),
    ] {
        assert_eq!(report(&mut cluster, 0, "h", config.handle, failure), Err(code));
    }
    cluster.remove(&config, c);
    assert_eq!(report(&mut cluster, 0, "h", config.handle, wish(b)), Err(Code::Frozen));
}

#[test]
fn a_primary_whose_heartbeat_is_late_is_not_moved_but_removed_if_it_stays_silent() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let ChunkConfig { handle, epoch, .. } = config;
    let [a, b, c] = replicas(&config);
    cluster.heard(ms(5000), &[a.0]);
    let reporter = Reporter { principal: None, host: "h".into() };
    let report = PrimaryReport { reporter, handle, epoch, failure: wish(b) };
    let mut ask = |at| {
        cluster.heard(ms(at), &[b.0, c.0]);
        cluster.leader.on_primary_report(ms(at), &cluster.state, &report).map_err(|refusal| refusal.code)
    };
    assert_eq!(ask(6499), Err(Code::Busy));
    let removal = Command::Reconfigure { handle, epoch, remove: vec![a], primary: None };
    assert_eq!(ask(6500), Ok(Decision::Propose(removal)));
    assert!(cluster.leader.unreachable_stores(ms(6500)).is_empty());
}

#[test]
fn a_client_of_an_earlier_build_moves_only_a_suspected_primary() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let [a, b, _] = replicas(&config);
    assert_eq!(report(&mut cluster, 0, "h", config.handle, SILENT), Ok(a));
    cluster.apply(Command::Suspect { store: a, suspected: true });
    for at in [0, 60_000, 64_999] {
        assert_eq!(report(&mut cluster, at, "h", config.handle, SILENT), Ok(a));
    }
    assert_eq!(report(&mut cluster, 65_000, "h", config.handle, SILENT), Ok(b));
    assert!(cluster.leader.unreachable_stores(ms(65_000)).is_empty());
}

#[test]
fn only_a_writer_removes_a_primary_that_stores_have_lately_found_slow() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let ChunkConfig { handle, epoch, primary, .. } = config;
    let slow = ReplicaReport {
        reporter: primary,
        handle,
        epoch,
        suspects: vec![primary],
        failure: FailureKind::Slow,
    };
    for at in [0, 1100] {
        cluster.heard(ms(at), &[1, 2, 3]);
        assert_eq!(cluster.leader.judge(ms(at), &cluster.state, &slow).decision.is_ok(), at > 0);
    }

    let removal =
        Decision::Propose(Command::Reconfigure { handle, epoch, remove: vec![primary], primary: None });
    for (at, may_write, is_removed) in [(2000, false, false), (2000, true, true), (11_100, true, false)] {
        cluster.heard(ms(at), &[1, 2, 3]);
        let reporter = Reporter { principal: None, host: "h".into() };
        let report = PrimaryReport { reporter, handle, epoch, failure: PrimaryFailure::Silent { may_write } };
        let decision = cluster.leader.on_primary_report(ms(at), &cluster.state, &report).unwrap();
        assert_eq!(decision == removal, is_removed, "at {at} ms");
    }
}

#[test]
fn a_silent_replica_is_removed_at_once_only_if_both_stores_and_clients_have_missed_it() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let handle = config.handle;
    let [a, b, c] = replicas(&config);
    assert_eq!(report(&mut cluster, 0, "h", handle, wish(b)), Ok(b));

    let epoch = cluster.state.storage().config(handle).unwrap().epoch;
    let cases = [
        (0, a, false, false),
        (2000, a, true, true),
        (4000, c, true, false),
        // The primary misses both secondaries.
        (4100, a, true, false),
        (6000, a, true, true),
        // The client's report is too old.
        (60_000, a, true, false),
    ];
    for (at, store, suspected, is_removed) in cases {
        cluster.heard(ms(at), &[1, 2, 3]);
        cluster.apply(Command::Suspect { store, suspected });
        let silent =
            ReplicaReport { reporter: b, handle, epoch, suspects: vec![store], failure: FailureKind::Silent };
        assert_eq!(cluster.leader.judge(ms(at), &cluster.state, &silent).decision.is_ok(), is_removed);
    }
}

#[test]
fn a_client_that_may_only_read_hastens_no_removal() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let ChunkConfig { handle, epoch, .. } = config;
    let [a, b, _] = replicas(&config);
    let failure = PrimaryFailure::Unreachable { to: b, may_write: false };
    assert_eq!(report(&mut cluster, 0, "h", handle, failure), Err(Code::NoRight));

    cluster.apply(Command::Reconfigure { handle, epoch, remove: vec![], primary: Some(b) });
    cluster.apply(Command::Suspect { store: a, suspected: true });
    let epoch = epoch.next();
    let failure = FailureKind::Silent;
    let silent = ReplicaReport { reporter: b, handle, epoch, suspects: vec![a], failure };
    assert!(cluster.leader.judge(ms(0), &cluster.state, &silent).decision.is_err());
}

#[test]
fn each_client_gets_fifty_moves_in_a_second() {
    let mut cluster = Cluster::new(3);
    let mut ask = |n: u32, at: u64, host: &str| {
        let config = cluster.chunk(&format!("/f{n}"));
        report(&mut cluster, at, host, config.handle, wish(replicas(&config)[1])).err()
    };
    (0..50).for_each(|n| assert_eq!(ask(n, 0, "eager"), None));
    assert_eq!(ask(50, 999, "eager"), Some(Code::Busy));
    assert_eq!(ask(51, 999, "other"), None);
    assert_eq!(ask(52, 1000, "eager"), None);
}

#[test]
fn health_names_the_store_and_three_clients_for_ten_minutes() {
    let mut cluster = Cluster::new(3);
    let config = cluster.chunk("/f");
    let [a, b, c] = replicas(&config);
    cluster.remove(&config, c);
    for host in ["h1", "h2", "h3", "h4", "h4"] {
        report(&mut cluster, 0, host, config.handle, wish(b)).unwrap_err();
    }
    let problem = |at| {
        let view = LeaderView {
            unreachable_stores: cluster.leader.unreachable_stores(ms(at)),
            ..LeaderView::default()
        };
        HealthCheck::new(&cluster.state)
            .report(&view)
            .problems
            .into_iter()
            .find(|p| p.code == "STORE_UNREACHABLE")
    };
    let item = problem(599_999).unwrap().items.concat();
    assert!(item.starts_with(&format!("{a} of cs")), "{item}");
    assert!(item.ends_with("from h4, h3, h2 (refused moves of a primary: 5)"), "{item}");
    assert!(problem(600_000).is_none());
}
