//! Servers that are sick, not dead: the causes of outages, faults that outlast a leader, and flapping.

use super::problems::{cluster, codes, named, without};
use crate::driver::Driver;
use common::wire::chunk_master::condition::{FaultRecord, OutageCause, StoreCondition};
use common::wire::client_master::Mutation;
use common::wire::health::Severity;
use common::wire::health::events::{EventKind, EventNote};
use common::{ChunkHandle, SessionId, StoreId};
use master_core::{Command, HealthCheck, LeaderView, MasterView, NewEvent, StoreConditions};

const SECOND_NS: i64 = 1_000_000_000;
const DAY_S: i64 = 24 * 3600;
const STORE: StoreId = StoreId(1);
const WARNING: EventKind = EventKind::ProblemBegan(Severity::Warning);
const CRITICAL: EventKind = EventKind::ProblemBegan(Severity::Critical);

fn at(s: i64) -> LeaderView {
    LeaderView { wall_ns: s * SECOND_NS, now_ns: (s * SECOND_NS) as u64, ..without(&[]) }
}

fn out_of_service(cause: OutageCause) -> StoreCondition {
    StoreCondition { session: SessionId(1), outage: Some(cause), faults: vec![] }
}

/// Reports the faults that a store has kept, and returns those that it keeps from now on.
fn exchange(leader: &mut StoreConditions, faults: &[FaultRecord], s: i64) -> Vec<FaultRecord> {
    let condition = StoreCondition { session: SessionId(1), outage: None, faults: faults.to_vec() };
    leader.on_report(STORE, &condition, 0, s * SECOND_NS)
}

fn record(d: &mut Driver, s: i64, note: EventNote) {
    d.wall_ns = s * SECOND_NS;
    d.apply(Command::Event(Box::new(NewEvent { note, path: None, change: None })));
}

/// Records an outage of 8 s, as this leader would.
fn outage(d: &mut Driver, leader: &StoreConditions, s: i64, objects: &[&str]) {
    for (kind, s) in [(WARNING, s), (EventKind::ProblemEnded, s + 8)] {
        for object in objects {
            let code = if object.starts_with('m') { "MASTER_DOWN" } else { "STORE_DOWN" };
            let mut note = EventNote::new(kind, code, object, "");
            leader.mark_if_planned(&mut note, &d.state, 0);
            record(d, s, note);
        }
    }
}

fn flaps(d: &Driver, s: i64) -> bool {
    let master = MasterView { addr: "h2:7000".into(), ..MasterView::default() };
    codes(d, &LeaderView { masters: [(2, master)].into(), ..at(s) })
        .iter()
        .any(|code| code == "SERVERS_FLAPPING")
}

#[test]
fn nobody_is_told_to_start_a_chunkserver_that_runs() {
    let d = cluster();
    let causes = [
        (OutageCause::DiskStalled, "DISK_FAILED", "the disk hangs"),
        (OutageCause::NoDescriptors, "STORE_NO_DESCRIPTORS", "LimitNOFILE"),
        (OutageCause::ThreadStuck, "STORE_DOWN", "the thread"),
    ];
    for (cause, code, advice) in causes {
        let mut leader = StoreConditions::default();
        for store in [1, 2] {
            leader.on_report(StoreId(store), &out_of_service(cause), 0, 0);
        }
        let down_ms = without(&[(1, 9), (2, 9)]).down_ms;
        let view = |s| leader.complete(LeaderView { down_ms: down_ms.clone(), ..at(s) }, &d.state);
        assert_eq!(codes(&d, &view(1)), ["ONE_REPLICA", code]);
        assert!(named(&d, &view(1), code).remedy.contains(advice));
        for problem in HealthCheck::new(&d.state).report(&view(1)).problems {
            assert!(!problem.remedy.to_lowercase().contains("start"), "{problem:?}");
        }
        assert!(named(&d, &view(6), "STORE_DOWN").remedy.starts_with("Start"), "the reports have ended");
    }
}

#[test]
fn a_store_brings_its_faults_to_each_leader_for_a_day() {
    let d = cluster();
    let mut first = StoreConditions::default();
    for n in [1, 2, 2] {
        first.on_damage(STORE, ChunkHandle(n), 0);
        let failed = StoreCondition { session: SessionId(n), ..out_of_service(OutageCause::DiskFailed) };
        first.on_report(STORE, &failed, 0, 0);
    }
    assert_eq!(codes(&d, &first.complete(at(1), &d.state)), ["CORRUPTION"]);
    let kept = exchange(&mut first, &[], 1);

    let mut second = StoreConditions::default();
    second.on_damage(STORE, ChunkHandle(3), 60 * SECOND_NS);
    let failed = StoreCondition { session: SessionId(3), ..out_of_service(OutageCause::DiskFailed) };
    second.on_report(STORE, &failed, 0, 60 * SECOND_NS);
    let kept = exchange(&mut second, &kept, 60);
    let view = second.complete(at(60), &d.state);
    assert_eq!(codes(&d, &view), ["CORRUPTION", "DISK_ERRORS"]);
    assert_eq!(view.corrupt_counts[&STORE], (3, 60_000));

    assert!(exchange(&mut second, &kept, DAY_S + 60).is_empty());
    assert!(codes(&d, &second.complete(at(DAY_S + 60), &d.state)).is_empty());
}

#[test]
fn a_flood_of_damage_rarely_changes_the_list_that_a_store_saves() {
    let mut leader = StoreConditions::default();
    let mut flood = |s: i64| {
        (1..200).for_each(|n| leader.on_damage(STORE, ChunkHandle(n), s * SECOND_NS));
        exchange(&mut leader, &[], s)
    };
    let first = flood(0);
    assert_eq!(first.len(), 32);
    assert_eq!(flood(599), first);
    assert!(flood(600).iter().all(|record| record.first_s == 0 && record.last_s == 600));
}

#[test]
fn a_new_leader_upholds_a_warning_of_damage_for_a_store_that_has_not_reported() {
    let mut d = cluster();
    record(&mut d, 0, EventNote::new(CRITICAL, "CORRUPTION", "s1", ""));
    let view = |s| StoreConditions::default().complete(at(s), &d.state);
    assert_eq!(named(&d, &view(60), "CORRUPTION").severity, Severity::Critical);
    assert!(codes(&d, &view(DAY_S + 60)).is_empty());
}

#[test]
fn a_server_flaps_from_its_third_outage_and_its_disk_is_not_blamed() {
    let mut d = cluster();
    for s in [100, 120, 140] {
        assert!(!flaps(&d, s));
        outage(&mut d, &StoreConditions::default(), s, &["s1"]);
    }
    let view = LeaderView { suspected_ms: [(STORE, 100_000)].into(), ..at(200) };
    assert_eq!(codes(&d, &view), ["SERVERS_FLAPPING"]);
    let problem = named(&d, &view, "SERVERS_FLAPPING");
    assert!(problem.ms == 60_000 && problem.items[0].starts_with("cs1 at "), "{problem:?}");
    assert!(flaps(&d, 140 + 1799) && !flaps(&d, 140 + 1800));

    record(&mut d, 200, EventNote::new(EventKind::Change, "MAINTENANCE", "cs1", ""));
    assert!(!flaps(&d, 201));
}

#[test]
fn planned_outages_and_those_of_the_whole_cluster_are_no_flapping() {
    let is_flapping = |objects: &[&str], before: fn(&mut Driver, &mut StoreConditions, i64)| {
        let mut d = cluster();
        let mut leader = StoreConditions::default();
        for s in [100, 120, 140] {
            before(&mut d, &mut leader, s - 2);
            outage(&mut d, &leader, s, objects);
        }
        flaps(&d, 150)
    };
    assert!(is_flapping(&["s1"], |_, _, _| {}) && is_flapping(&["m2"], |_, _, _| {}));
    assert!(!is_flapping(&["s1", "s2", "s3"], |_, _, _| {}));
    assert!(!is_flapping(&["s1"], |_, leader, _| {
        leader.on_report(STORE, &out_of_service(OutageCause::Stopped), 0, 0);
    }));
    assert!(!is_flapping(&["m2"], |d, _, _| {
        d.mutate(Mutation::MaintainMaster { id: 2, ms: 60_000 });
    }));
    assert!(!is_flapping(&["s1", "m2"], |d, _, s| {
        record(d, s, EventNote::new(EventKind::Cluster, "LEADER", "m1", ""));
    }));
}
