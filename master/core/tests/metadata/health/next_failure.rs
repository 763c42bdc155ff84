//! Health warns of what the next failure would cost, and its advice does no harm.

use super::problems::{cluster, codes, named, without};
use crate::driver::{Driver, create, register};
use common::problem::ProblemCode;
use common::wire::chunk_master::Register;
use common::wire::client_master::{Mutation, Policy, RepairItem};
use common::wire::health::Severity;
use common::{ChunkHandle, Code, ServerId, StoreId};
use master_core::planner::{BlockReason, PendingRepair};
use master_core::{Command, HealthCheck, Installation, LeaderView, MasterView, Need, describe_mutation};

const GIB: u64 = 1 << 30;
const NONE: [&str; 0] = [];

/// A leader whose voters are on these hosts.
pub(super) fn voters(hosts: &[&str]) -> LeaderView {
    let master = |(id, host)| (id, MasterView { addr: format!("{host}:700{id}"), ..MasterView::default() });
    LeaderView { masters: (1..).zip(hosts).map(master).collect(), ..without(&[]) }
}

fn set_replicas(d: &mut Driver, replicas: u8) {
    let policy = Policy { replication: Some(replicas), ..Policy::default() };
    d.mutate(Mutation::SetPolicy { path: b"/".into(), policy });
}

/// Three chunkservers, on the hosts 10.0.0.1 to 10.0.0.3.
fn on_three_hosts() -> Driver {
    let mut d = Driver::new();
    for n in 0..3 {
        let addr = ([10, 0, 0, n as u8 + 1], 7100).into();
        d.apply(Command::Register(Register { addr, ..register(n, &format!("r{n}"), 0) }));
    }
    d
}

#[test]
fn masters_are_too_few_if_one_failure_leaves_no_majority() {
    let d = cluster();
    for hosts in [&["a", "b", "c"][..], &["a", "a", "a"], &["a", "a", "b", "b", "c"]] {
        assert_eq!(codes(&d, &voters(hosts)), NONE, "{hosts:?}");
    }
    for (hosts, cost) in [
        (&["a"][..], "Only this master votes"),
        (&["a", "b"], "stops if either fails"),
        (&["a", "b", "b"], "stops if host b fails"),
    ] {
        assert!(named(&d, &voters(hosts), "MASTERS_FEW").remedy.contains(cost), "{hosts:?}");
    }
    let aged = LeaderView { next_failure_ms: [(ProblemCode::MastersFew, 7)].into(), ..voters(&["a"]) };
    assert_eq!(named(&d, &aged, "MASTERS_FEW").ms, 7);
}

#[test]
fn servers_are_too_few_if_replicas_lack_or_one_failure_stops_writes() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2"], |_| 0);
    let remedy = |d: &Driver| named(d, &without(&[]), "REPLICAS_FEW").remedy;
    assert!(remedy(&d).starts_with("Files want 3 replicas"), "{}", remedy(&d));
    set_replicas(&mut d, 2);
    assert!(remedy(&d).starts_with("If one of these servers fails, writes wait"), "{}", remedy(&d));
    set_replicas(&mut d, 1);
    assert_eq!(codes(&d, &without(&[])), NONE);

    let mut d = cluster();
    set_replicas(&mut d, 4);
    d.mutate(create("/four", true));
    set_replicas(&mut d, 3);
    assert_eq!(named(&d, &without(&[]), "REPLICAS_FEW").items, ["3 of 4 servers"]);
}

#[test]
fn a_size_that_is_accepted_is_healthy_until_it_gets_worse() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    set_replicas(&mut d, 4);
    d.mutate(create("/f", true));
    let why = "too few chunkservers".into();
    let item = RepairItem { handle: ChunkHandle(1), live: 3, want: 4, target: None, ms: u64::MAX, why };
    let waiting = PendingRepair { item, blocked_by: Some(BlockReason::Refused(Code::NoServers)) };
    let two = LeaderView { repairs: vec![waiting], ..voters(&["a", "b"]) };
    assert_eq!(codes(&d, &two), ["MASTERS_FEW", "REPLICAS_FEW"]);
    let accept = Mutation::AcceptSize { voters: Some(2) };
    assert_eq!(describe_mutation(&accept).needed_right, Need::Admin);
    d.mutate(accept.clone());
    d.state = d.reread();
    assert_eq!(codes(&d, &two), NONE);
    assert_eq!(codes(&d, &voters(&["a"])), ["MASTERS_FEW"]);
    set_replicas(&mut d, 5);
    assert_eq!(codes(&d, &two), ["REPLICAS_FEW"]);
    set_replicas(&mut d, 4);
    d.mutate(Mutation::Drain { server: ServerId(3), on: true });
    assert_eq!(codes(&d, &two), ["RACKS_FEW", "REPLICAS_FEW"]);
    d.mutate(accept);
    assert_eq!(codes(&d, &two), NONE);
    d.mutate(Mutation::AcceptSize { voters: None });
    assert_eq!(codes(&d, &two), ["RACKS_FEW", "MASTERS_FEW", "REPLICAS_FEW"]);
}

#[test]
fn a_full_rack_leaves_the_space_of_the_others_and_stores_without_any_are_full() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3", "r1", "r2"], |_| 0);
    let mut with = |capacity: u64, third_used: u64| {
        let stores = (1..=5).map(|id| (StoreId(id), capacity, if id == 3 { third_used } else { 0 }));
        d.apply(Command::Usage { stores: stores.collect() });
        HealthCheck::new(&d.state).report(&without(&[]))
    };
    assert_eq!(with(100 * GIB, 50 * GIB).problems, []);
    let report = with(100 * GIB, 95 * GIB);
    assert_eq!(report.usable_free, 4 * 95 * GIB / 3);
    let [full] = &report.problems[..] else { panic!("{report:?}") };
    assert_eq!((full.code.as_str(), &full.items[..]), ("RACK_FULL", &["r3".to_owned()][..]));
    let report = with(100 << 20, 0);
    let [full] = &report.problems[..] else { panic!("{report:?}") };
    assert_eq!((full.code.as_str(), full.severity), ("SPACE_FULL", Severity::Critical));
}

#[test]
fn loopback_addresses_are_reported_if_other_machines_are_meant() {
    let here = voters(&["127.0.0.1"; 3]);
    let hosts = voters(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
    assert_eq!(codes(&cluster(), &here), NONE);
    assert_eq!(codes(&on_three_hosts(), &hosts), NONE);
    assert_eq!(named(&cluster(), &hosts, "ADDRESS_LOCAL").items[0], "cs1 at 127.0.0.1:1000");
    assert_eq!(named(&on_three_hosts(), &here, "ADDRESS_LOCAL").items[0], "m1 at 127.0.0.1:7001");
    // The masters have names, and a chunkserver is on another machine.
    let mut d = cluster();
    d.apply(Command::Register(Register { boot_id: 2, ..register(3, "r1", 0) }));
    assert_eq!(named(&d, &voters(&["a", "b", "c"]), "ADDRESS_LOCAL").severity, Severity::Critical);
}

#[test]
fn advice_names_the_host_and_says_first_if_it_stops_the_cluster() {
    let d = on_three_hosts();
    let mut view =
        LeaderView { down_ms: without(&[(2, 0)]).down_ms, ..voters(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]) };
    let start = "Start the chunkserver on host 10.0.0.2.";
    let remedy = |view: &LeaderView, code| named(&d, view, code).remedy;
    view.installation = Installation::Systemd;
    assert!(
        remedy(&view, "STORE_DOWN")
            .starts_with(&format!("{start} Type `systemctl restart cairn-chunkserver`"))
    );
    view.installation = Installation::Up;
    assert!(remedy(&view, "STORE_DOWN").starts_with(&format!("{start} Type `cairn down`")));
    view.masters.get_mut(&3).unwrap().silent_ms = Some(0);
    assert!(remedy(&view, "STORE_DOWN").starts_with(&format!("{start} This stops the whole cluster")));
    let of_master = remedy(&view, "MASTER_DOWN");
    assert!(of_master.contains("on host 10.0.0.3") && !of_master.contains("stops the whole"), "{of_master}");
}
