//! The problems that are reported of a cluster, and the search for chunks to repair.

use crate::driver::{CAPACITY, Driver, create, register};
use common::wire::chunk_master::{Register, StoreDetails};
use common::wire::client_master::{Mutation, Policy, Quota, RepairItem};
use common::wire::health::{Problem, Severity};
use common::{ChunkHandle, ServerId, StoreId};
use master_core::planner::{
    BlockReason, Flaw, KnownStores, PendingRepair, Planner, RepairCursor, StoreView, Traffic,
};
use master_core::{Command, HealthCheck, LeaderView, MasterView};
use std::collections::BTreeSet;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const GIB: u64 = 1 << 30;

/// Three servers in three racks, and the file `/f`.
pub fn cluster() -> Driver {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(create("/f", true));
    d
}

/// A leader of an hour, to which these stores do not answer.
pub fn without(stores: &[(u32, u64)]) -> LeaderView {
    let down = stores.iter().map(|(id, ms)| (StoreId(*id), *ms)).collect();
    LeaderView { term_age_ms: HOUR, down_ms: down, ..LeaderView::default() }
}

pub fn codes(d: &Driver, view: &LeaderView) -> Vec<String> {
    HealthCheck::new(&d.state).report(view).problems.into_iter().map(|problem| problem.code).collect()
}

pub fn named(d: &Driver, view: &LeaderView, code: &str) -> Problem {
    let report = HealthCheck::new(&d.state).report(view);
    let found = report.problems.iter().find(|problem| problem.code == code);
    found.unwrap_or_else(|| panic!("no {code}: {report:?}")).clone()
}

fn down(d: &mut Driver, store: StoreId) {
    let session = d.state.storage().store(store).expect("it exists").session().expect("it is up");
    d.apply(Command::StoreDown { store, session });
}

#[test]
fn a_healthy_cluster_has_no_problems() {
    let d = cluster();
    let report = HealthCheck::new(&d.state).report(&without(&[]));
    assert_eq!((report.problems, report.chunks), (vec![], vec![(3, 3, 1)]));
    assert!(report.usable_free > 900 * GIB, "{}", report.usable_free);
}

#[test]
fn a_quota_that_is_nearly_used_up_is_reported() {
    let mut d = cluster();
    (0..9).for_each(|n| _ = d.mutate(create(&format!("/home/{n}"), false)));
    let mut codes_with = |entries| {
        d.mutate(Mutation::SetQuota {
            path: b"/home".into(),
            quota: Quota { entries: Some(entries), bytes: None },
        });
        codes(&d, &without(&[]))
    };
    assert_eq!([11, 0, 10].map(&mut codes_with), [vec![], vec![], vec!["QUOTA_LOW"]]);
    assert_eq!(
        named(&d, &without(&[]), "QUOTA_LOW").items,
        ["/home (f3): 90 % of the quota of 10 entries is used"]
    );
}

#[test]
fn chunks_at_risk_are_reported_with_their_files_and_servers() {
    let mut d = cluster();
    assert_eq!(codes(&d, &without(&[(1, 0)])), ["STORE_DOWN"]);
    assert_eq!(codes(&d, &without(&[(1, HOUR), (2, 0)])), ["ONE_REPLICA", "STORE_DOWN"], "at once");

    let two = without(&[(1, HOUR), (2, 2 * MINUTE)]);
    assert_eq!(codes(&d, &two), ["ONE_REPLICA", "STORE_DOWN"]);
    let single = named(&d, &two, "ONE_REPLICA");
    assert_eq!((single.severity, single.count, single.ms), (Severity::Critical, 1, 2 * MINUTE));
    assert_eq!(single.items, ["/f"]);
    assert!(single.remedy.contains("start cs1, cs2"), "{}", single.remedy);
    assert_eq!(HealthCheck::new(&d.state).report(&two).chunks, [(3, 1, 1)]);

    let all = |ms| without(&[(1, HOUR), (2, HOUR), (3, ms)]);
    assert_eq!(codes(&d, &all(0)), ["DATA_UNAVAILABLE", "STORE_DOWN"]);
    assert!(named(&d, &all(0), "DATA_UNAVAILABLE").remedy.starts_with("Start cs1, cs2, cs3."));

    for store in [1, 2, 3].map(StoreId) {
        down(&mut d, store);
        d.mutate(Mutation::DeclareLost { store });
    }
    let lost = named(&d, &all(0), "DATA_LOST");
    assert_eq!((lost.items, lost.count), (vec!["/f".into()], 1));
    assert!(lost.remedy.contains("cairn admin accept-loss s1"), "{}", lost.remedy);
    assert!(!codes(&d, &all(0)).contains(&"STORE_DOWN".into()), "an administrator knows of them");
}

#[test]
fn a_disk_that_is_missing_is_named_instead_of_its_running_server() {
    let mut d = cluster();
    d.apply(Command::Register(Register { server_uuid: 1, ..register(8, "r1", 0) }));
    let all = without(&[(1, HOUR), (2, HOUR), (3, HOUR)]);
    let unavailable = named(&d, &all, "DATA_UNAVAILABLE").remedy;
    assert!(unavailable.starts_with("Start cs2, cs3, and return the disk of s1 on cs1. "), "{unavailable}");
    assert!(unavailable.contains("`cairn admin accept-loss STORE`"), "{unavailable}");
    let single = named(&d, &without(&[(1, HOUR), (2, HOUR)]), "ONE_REPLICA").remedy;
    assert!(single.contains("Stop no other server, and start cs2, and return the disk of s1"), "{single}");

    // The only replica is on a disk that its chunkserver took out of service.
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let policy = Policy { replication: Some(1), ..Policy::default() };
    d.mutate(Mutation::SetPolicy { path: b"/".into(), policy });
    d.mutate(create("/g", true));
    let store = d.state.storage().config(ChunkHandle(1)).expect("it exists").primary;
    let failed = LeaderView { out_of_service: [store].into(), ..without(&[(store.0, HOUR)]) };
    let remedy = named(&d, &failed, "DATA_UNAVAILABLE").remedy;
    let server = d.state.storage().store(store).expect("it exists").server;
    assert!(remedy.starts_with(&format!("Return the disk of {store} on {server}. ")), "{remedy}");
    assert!(remedy.contains(&format!("`cairn admin accept-loss {store}`")), "{remedy}");
}

/// The command in a remedy can be typed as it is, or names what is missing.
#[test]
fn commands_in_remedies_are_complete() {
    let d = cluster();
    let has = |view: &LeaderView, code: &str, command: &str| {
        let remedy = named(&d, view, code).remedy;
        assert!(remedy.contains(&format!("`cairn admin {command}`")), "{remedy}");
    };
    has(&without(&[(1, HOUR)]), "STORE_DOWN", "forget s1");
    assert!(
        named(&d, &without(&[(1, HOUR)]), "STORE_DOWN").remedy.contains("`cairn chunkserver --config FILE`")
    );
    has(&without(&[(1, HOUR), (2, HOUR)]), "STORE_DOWN", "forget STORE");
    let failed = |stores: &[(u32, u64)]| LeaderView {
        out_of_service: stores.iter().map(|(id, _)| StoreId(*id)).collect(),
        ..without(stores)
    };
    has(&failed(&[(2, HOUR)]), "DISK_FAILED", "forget s2");
    has(&failed(&[(1, HOUR), (2, HOUR)]), "DISK_FAILED", "forget STORE");
    let slow = |stores: &[u32]| LeaderView {
        suspected_ms: stores.iter().map(|id| (StoreId(*id), HOUR)).collect(),
        ..without(&[])
    };
    has(&slow(&[3]), "DISK_SLOW", "drain cs3");
    has(&slow(&[1, 3]), "DISK_SLOW", "drain SERVER");
    let corrupt = |copies| LeaderView {
        corrupt_counts: [(StoreId(1), (copies, HOUR)), (StoreId(2), (3, HOUR))].into(),
        ..without(&[])
    };
    has(&corrupt(1), "CORRUPTION", "drain s2");
    has(&corrupt(3), "CORRUPTION", "drain STORE");
    let masters = |silent: &[u64], different: &[u64]| {
        let of = |id: u64| MasterView {
            silent_ms: silent.contains(&id).then_some(HOUR),
            diverged_ms: different.contains(&id).then_some(HOUR),
            ..MasterView::default()
        };
        LeaderView { masters: (1..=5).map(|id| (id, of(id))).collect(), ..without(&[]) }
    };
    has(&masters(&[2], &[]), "MASTER_DOWN", "master remove 2");
    has(&masters(&[2, 3], &[]), "MASTER_DOWN", "master remove ID");
    has(&masters(&[], &[4]), "MASTERS_DIFFER", "backup FILE");
    has(&masters(&[], &[4]), "MASTERS_DIFFER", "master remove 4");
}

#[test]
fn a_repair_that_waits_for_something_is_stalled_after_a_while() {
    let d = cluster();
    // All reasons get the same words, since those must not matter.
    let item = |live, ms, blocked_by| {
        let why = "no space; do this".into();
        PendingRepair {
            item: RepairItem { handle: ChunkHandle(1), live, want: 3, target: None, ms, why },
            blocked_by,
        }
    };
    let view = |item| LeaderView { repairs: vec![item], ..without(&[]) };
    let stalled = view(item(2, 15 * MINUTE, Some(BlockReason::NoSpace)));
    assert_eq!(codes(&d, &stalled), ["REPAIR_STALLED"]);
    let problem = named(&d, &stalled, "REPAIR_STALLED");
    assert!(problem.remedy.contains("waits: no space.") && problem.items == ["ch_00001"], "{problem:?}");
    let mut copied = item(2, HOUR, Some(BlockReason::NoSpace));
    copied.item.target = Some(StoreId(1));
    let others = [
        item(2, 14 * MINUTE, Some(BlockReason::NoSpace)),
        item(2, HOUR, None),
        item(2, HOUR, Some(BlockReason::Busy)),
        item(2, HOUR, Some(BlockReason::ReplicaDown)),
        item(2, HOUR, Some(BlockReason::OldCopyDown)),
        item(0, HOUR, Some(BlockReason::NoReplica)),
        copied,
    ];
    for item in others {
        assert_eq!(codes(&d, &view(item.clone())), [""; 0], "{item:?}");
    }
}

#[test]
fn a_disk_with_many_corrupt_copies_has_to_be_replaced() {
    let d = cluster();
    let view = |copies| LeaderView { corrupt_counts: [(StoreId(2), (copies, HOUR))].into(), ..without(&[]) };
    let few = named(&d, &view(2), "CORRUPTION");
    assert_eq!((few.severity, few.ms, &few.items[..]), (Severity::Warning, HOUR, &["s2 of cs2".into()][..]));
    let many = named(&d, &view(3), "CORRUPTION");
    assert!(many.severity == Severity::Critical && many.remedy.contains("Replace the disk"));
}

#[test]
fn corrupt_copies_that_are_not_replaced_are_critical() {
    let d = cluster();
    let view = |copy, ms| LeaderView { still_corrupt: [(copy, ms)].into(), ..without(&[]) };
    let copy = (StoreId(2), ChunkHandle(1));
    assert_eq!(codes(&d, &view(copy, MINUTE - 1)), [""; 0]);
    let problem = named(&d, &view(copy, MINUTE), "CORRUPTION_STAYS");
    assert_eq!((problem.severity, problem.count, problem.ms), (Severity::Critical, 1, MINUTE));
    assert_eq!(problem.items, ["/f on s2 of cs2"]);
    assert_eq!(codes(&d, &view((StoreId(4), ChunkHandle(1)), HOUR)), [""; 0], "it has left the chunk");
    assert_eq!(codes(&d, &view((StoreId(2), ChunkHandle(9)), HOUR)), [""; 0], "the file was deleted");
}

/// A disk can have thousands of them, and two chunks are moved at a time.
#[test]
fn corrupt_copies_that_wait_for_others_are_no_problem() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let policy = Policy { replication: Some(2), ..Policy::default() };
    d.mutate(Mutation::SetPolicy { path: b"/".into(), policy });
    for path in ["/a", "/b"] {
        d.mutate(create(path, true));
    }
    let [first, second] = [1, 2].map(|n| d.state.storage().config(ChunkHandle(n)).expect("it exists"));
    let copies = [(first.members[1], first.handle), (second.members[1], second.handle)];
    let view = |copies: &[_]| LeaderView {
        still_corrupt: copies.iter().map(|copy| (*copy, HOUR)).collect(),
        ..without(&[])
    };
    assert_eq!(named(&d, &view(&copies), "CORRUPTION_STAYS").count, 2);
    d.apply(Command::Move { handle: first.handle, epoch: first.epoch, from: copies[0].0 });
    assert_eq!(codes(&d, &view(&copies)), [""; 0]);
    let both = [copies[0], copies[1], (second.members[0], second.handle)];
    assert_eq!(named(&d, &view(&both), "CORRUPTION_STAYS").count, 2, "no copy of the second chunk is sound");
}

#[test]
fn a_silent_master_is_critical_if_no_other_may_end() {
    let d = cluster();
    let view = |masters: u64, silent_ms: Option<u64>, differs_ms: Option<u64>| {
        let of = |id| MasterView { addr: format!("h{id}:7000"), ..MasterView::default() };
        let mut masters: std::collections::BTreeMap<u64, MasterView> =
            (1..=masters).map(|id| (id, of(id))).collect();
        masters.insert(2, MasterView { silent_ms, diverged_ms: differs_ms, ..of(2) });
        LeaderView { masters, ..without(&[]) }
    };
    assert_eq!(codes(&d, &view(3, None, None)), [""; 0]);
    assert_eq!(codes(&d, &view(3, Some(0), None)), ["MASTER_DOWN"]);
    let of_three = named(&d, &view(3, Some(MINUTE), None), "MASTER_DOWN");
    assert_eq!((of_three.severity, &of_three.items[..]), (Severity::Critical, &["m2 at h2:7000".into()][..]));
    assert!(of_three.remedy.contains("If one more ends"));
    assert_eq!(named(&d, &view(5, Some(MINUTE), None), "MASTER_DOWN").severity, Severity::Warning);
    let mut stuck = view(5, Some(MINUTE), None);
    stuck.masters.get_mut(&3).unwrap().behind_ms = Some(MINUTE);
    let behind = named(&d, &stuck, "MASTER_BEHIND");
    assert!(behind.severity == Severity::Critical && !behind.remedy.contains("Start"), "{behind:?}");
    let different = named(&d, &view(3, None, Some(0)), "MASTERS_DIFFER");
    assert_eq!((different.severity, different.count), (Severity::Critical, 1));
    assert!(different.remedy.contains("Then remove this master"), "{}", different.remedy);
    // Master 1 leads, and all others agree.
    let mut damaged_leader = view(3, None, Some(0));
    damaged_leader.masters.get_mut(&3).unwrap().diverged_ms = Some(0);
    let different = named(&d, &damaged_leader, "MASTERS_DIFFER");
    assert!(different.remedy.contains("`cairn admin master transfer 2`"), "{}", different.remedy);
    damaged_leader.masters.get_mut(&2).unwrap().silent_ms = Some(0);
    let different = named(&d, &damaged_leader, "MASTERS_DIFFER");
    assert!(different.remedy.contains("`cairn admin master transfer 3`"), "{}", different.remedy);
    let mut wrong = view(3, None, None);
    wrong.masters.get_mut(&3).unwrap().clock_skew = Some((-7, HOUR));
    let clocks = named(&d, &wrong, "CLOCKS_DIFFER");
    assert_eq!(clocks.items, ["m3 at h3:7000: 7 s behind the leader"]);
    assert_eq!((clocks.severity, clocks.ms), (Severity::Warning, HOUR));
    wrong.masters.get_mut(&2).unwrap().clock_skew = Some((-8, HOUR));
    assert_eq!(named(&d, &wrong, "CLOCKS_DIFFER").items, ["m1 at h1:7000: 8 s ahead of most masters"]);
    let jumped =
        LeaderView { clock_doubt: Some((master_core::leader::ClockDoubt::Jumped, 0)), ..without(&[]) };
    assert!(named(&d, &jumped, "CLOCKS_DIFFER").items[0].ends_with("schedules pause for an hour"));
}

#[test]
fn masters_with_full_disks_are_named() {
    let d = cluster();
    let view = |full: &[u64]| {
        let of = |id: u64| MasterView {
            addr: format!("h{id}:7000"),
            disk_full_ms: full.contains(&id).then_some(0),
            ..MasterView::default()
        };
        LeaderView { masters: (1..=3).map(|id| (id, of(id))).collect(), ..without(&[]) }
    };
    let one = named(&d, &view(&[2]), "MASTER_FULL");
    assert_eq!((one.severity, &one.items[..]), (Severity::Warning, &["m2 at h2:7000".into()][..]));
    assert_eq!(named(&d, &view(&[1, 2]), "MASTER_FULL").severity, Severity::Critical);
}

#[test]
fn stores_are_reported_by_what_is_wrong_with_them() {
    let mut d = cluster();
    let failed = LeaderView { out_of_service: [StoreId(1)].into(), ..without(&[(1, MINUTE)]) };
    assert_eq!(codes(&d, &failed), ["DISK_FAILED"]);
    let suspected = |ms| LeaderView { suspected_ms: [(StoreId(1), ms)].into(), ..without(&[]) };
    assert_eq!(codes(&d, &suspected(59_999)), [""; 0]);
    assert_eq!(codes(&d, &suspected(MINUTE)), ["DISK_SLOW"]);

    d.mutate(Mutation::Maintain { server: ServerId(1), ms: 1000 });
    assert_eq!(codes(&d, &without(&[(1, HOUR)])), [""; 0], "it is in maintenance");
    let after = LeaderView { now_ns: d.state.clock_ns() + 2_000_000_000, ..without(&[(1, HOUR)]) };
    assert_eq!(codes(&d, &after), ["STORE_DOWN"]);

    d.apply(Command::Register(Register { server_uuid: 1, ..register(8, "r1", 0) }));
    let after = |stores| LeaderView { down_ms: without(stores).down_ms, ..after.clone() };
    assert_eq!(codes(&d, &after(&[(1, MINUTE)])), ["DISK_FAILED"], "its server serves another disk");
    assert_eq!(codes(&d, &after(&[(1, MINUTE), (4, MINUTE)])), ["STORE_DOWN"]);
}

#[test]
fn space_is_low_before_writes_are_refused() {
    let mut d = cluster();
    let mut with = |used: [u64; 3]| {
        let stores = (1..=3).map(StoreId).zip(used).map(|(id, used)| (id, 100 * GIB, used * GIB));
        d.apply(Command::Usage { stores: stores.collect() });
        assert_eq!(HealthCheck::new(&d.state).is_space_low(), !codes(&d, &without(&[])).is_empty());
        codes(&d, &without(&[]))
    };
    assert_eq!(with([80, 80, 80]), [""; 0]);
    assert_eq!(with([82, 10, 10]), ["SPACE_LOW"], "the third replica has no space elsewhere");
    assert_eq!(with([96, 10, 10]), ["SPACE_LOW"], "two replicas can still be placed");
    assert_eq!(with([96, 96, 10]), ["SPACE_FULL"]);

    // New chunks are not placed on drained servers, however much space these have.
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3", "r1", "r2", "r3"], |n| if n < 3 { CAPACITY } else { 0 });
    assert_eq!(codes(&d, &without(&[])), [""; 0]);
    for server in [4, 5, 6].map(ServerId) {
        d.mutate(Mutation::Drain { server, on: true });
    }
    assert_eq!(codes(&d, &without(&[])), ["SPACE_FULL"]);
    assert_eq!(d.state.contents().space_at(b"/").expect("it exists").free, 0);

    let mut d = cluster();
    d.mutate(Mutation::Drain { server: ServerId(1), on: true });
    assert!(
        d.state.contents().space_at(b"/").expect("it exists").free > 900 * GIB,
        "new chunks have two replicas"
    );
}

#[test]
fn too_few_servers_for_new_chunks_are_reported() {
    let mut d = cluster();
    let few = |ms| LeaderView { low_space_ms: Some(ms), ..without(&[]) };
    d.mutate(Mutation::Drain { server: ServerId(3), on: true });
    assert!(
        !HealthCheck::new(&d.state).is_space_low()
            && !codes(&d, &few(MINUTE)).contains(&"SERVERS_FEW".into())
    );
    down(&mut d, StoreId(2));
    assert!(HealthCheck::new(&d.state).is_space_low());
    assert_eq!(named(&d, &without(&[]), "SERVERS_FEW").ms, 0, "at once");
    let problem = named(&d, &few(MINUTE), "SERVERS_FEW");
    assert_eq!(
        (problem.severity, problem.ms, &problem.items[..]),
        (Severity::Critical, MINUTE, &["1 of 2 servers".into()][..])
    );
    assert!(problem.remedy.ends_with("Start or add servers."), "{}", problem.remedy);

    // The last rack with this label has got another name.
    let mut d = cluster();
    let policy = Policy { label: Some("r3".into()), replication: Some(1), ..Policy::default() };
    d.mutate(Mutation::SetPolicy { path: b"/".into(), policy });
    assert_eq!(codes(&d, &few(MINUTE)), [""; 0]);
    d.apply(Command::Register(Register { incarnation: 2, ..register(2, "r4", 0) }));
    assert!(HealthCheck::new(&d.state).is_space_low());
    let problem = named(&d, &few(MINUTE), "SERVERS_FEW");
    assert_eq!(problem.items, ["0 of 1 server within the label r3"]);
    assert!(problem.remedy.ends_with("with `cairn admin policy / --label PREFIX`."), "{}", problem.remedy);
}

#[test]
fn stores_that_refuse_outdated_masters_are_not_blamed() {
    let mut d = cluster();
    (1..=3).for_each(|store| down(&mut d, StoreId(store)));
    let mut view = without(&[(1, 5), (2, 5), (3, 5)]);
    view.refusing_ms = view.down_ms.clone();
    assert_eq!(codes(&d, &view), ["MASTERS_OUTDATED", "DATA_UNAVAILABLE"]);
    assert!(!named(&d, &view, "DATA_UNAVAILABLE").remedy.contains("accept-loss"));
    view.refusing_ms.remove(&StoreId(3));
    assert_eq!(named(&d, &view, "STORE_DOWN").items, ["s3 of cs3"]);
}

#[test]
fn late_scrubs_mixed_versions_and_few_racks_are_reported() {
    let mut d = cluster();
    let day = 24 * HOUR;
    let scrub = |ms, period| LeaderView { scrubs: [(StoreId(1), (ms, period))].into(), ..without(&[]) };
    assert_eq!(codes(&d, &scrub(21 * day - 1, 14 * day)), [""; 0]);
    assert_eq!(codes(&d, &scrub(21 * day, 14 * day)), ["SCRUB_LATE"]);
    assert_eq!(codes(&d, &scrub(7 * day - 1, 0)), [""; 0], "it never pauses");
    assert_eq!(codes(&d, &scrub(7 * day, 0)), ["SCRUB_LATE"]);
    assert_eq!(codes(&d, &scrub(21 * day, u64::MAX)), [""; 0]);

    for (store, version) in [(1, "0.2.0"), (2, "0.1.0"), (3, "0.2.0")] {
        let host = "h".into();
        let dir = "/d".into();
        let disk = String::new();
        let details = StoreDetails { host, dir, disk, version: version.into() };
        d.apply(Command::StoreDetails { store: StoreId(store), details });
    }
    let second_down = |ms| [(StoreId(2), ms)].into();
    assert!(HealthCheck::new(&d.state).has_mixed_versions(&second_down(MINUTE - 1)), "it may only restart");
    assert!(!HealthCheck::new(&d.state).has_mixed_versions(&second_down(MINUTE)));
    let mixed = |ms| LeaderView { mixed_versions_ms: Some(ms), ..without(&[]) };
    assert_eq!(codes(&d, &mixed(day - 1)), [""; 0]);
    let problem = named(&d, &mixed(day), "VERSIONS_MIXED");
    assert_eq!(problem.items, ["s2 of cs2 (h:/d): 0.1.0"]);
    assert!(problem.remedy.contains("version 0.2.0"));

    let mut d = Driver::new();
    d.servers(&["r1", "r1", "r1"], |_| 0);
    assert_eq!(codes(&d, &without(&[])), [""; 0], "a cluster may have one rack");
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r2", "r3"], |_| 0);
    assert_eq!(codes(&d, &without(&[])), [""; 0]);
    d.mutate(Mutation::Drain { server: ServerId(4), on: true });
    assert!(HealthCheck::new(&d.state).has_few_racks());
    let few = named(&d, &LeaderView { few_racks_ms: Some(7), ..without(&[]) }, "RACKS_FEW");
    assert_eq!(few.ms, 7, "not since the master leads");
    assert_eq!((few.severity, few.items, few.count), (Severity::Warning, vec!["r1".into(), "r2".into()], 2));
}

#[test]
fn chunks_to_repair_are_found_by_their_stores_and_the_most_urgent_come_first() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3", "r1", "r2", "r3"], |_| 0);
    for n in 0..60 {
        d.mutate(create(&format!("/{n}"), true));
    }
    let handles = || (1..=60).map(ChunkHandle);
    let replicas = |d: &Driver, handle, of: &[u32]| {
        let members = d.state.storage().config(handle).expect("it exists").members;
        members.iter().filter(|m| of.contains(&m.0)).count()
    };
    let on_first: BTreeSet<ChunkHandle> = d.state.storage().chunks_on(StoreId(1)).collect();
    assert_eq!(on_first, handles().filter(|h| replicas(&d, *h, &[1]) > 0).collect::<BTreeSet<_>>());
    assert!(!on_first.is_empty() && on_first.len() < 60);

    let find = |d: &Driver, dead: &[u32]| {
        let mut state = d.state.clone();
        let known =
            KnownStores { dead: dead.iter().copied().map(StoreId).collect(), ..KnownStores::default() };
        for store in known.dead.iter().copied() {
            let command = Command::StoreDown {
                store,
                session: state.storage().stores().session_of(store).expect("it is up"),
            };
            state.apply(&master_core::LogCommand { log_time_ns: 0, wall_ns: 0, salt: 0, command });
        }
        let stores = StoreView::new(&state, &known, &Traffic::default());
        let mut all = vec![];
        let mut from = Some(RepairCursor::default());
        while let Some(cursor) = from {
            let (found, next) = Planner::new(&state, &stores).find_urgent_flaws(cursor, 7);
            assert!(found.len() <= 7);
            all.extend(found);
            from = next;
        }
        all
    };
    assert!(find(&d, &[]).is_empty());
    for dead in [&[1][..], &[1, 2], &[1, 2, 3]] {
        let found = find(&d, dead);
        assert!(found.is_sorted_by_key(|(turn, _)| *turn), "{found:?}");
        let expected: BTreeSet<ChunkHandle> = handles().filter(|h| replicas(&d, *h, dead) > 0).collect();
        assert_eq!(found.len(), expected.len(), "each is found once");
        assert_eq!(found.iter().map(|(_, handle)| *handle).collect::<BTreeSet<_>>(), expected);
        for (turn, handle) in found {
            let live = 3 - replicas(&d, handle, dead);
            assert_eq!(
                turn,
                if live == 0 { Flaw::Unreadable } else { Flaw::Missing { live: live as u8 } },
                "{handle}"
            );
        }
    }
    d.mutate(Mutation::Drain { server: ServerId(1), on: true });
    assert_eq!(find(&d, &[]).into_iter().map(|(_, handle)| handle).collect::<BTreeSet<_>>(), on_first);
}
