//! Three hosts with a master and two disks each: what their failures are called, and what they would cost.

use super::next_failure::voters;
use super::problems::without;
use crate::driver::{Driver, create, register};
use common::wire::chunk_master::{Register, StoreDetails, StoreReply};
use common::wire::health::outlook::{PartKind, RepairOutlook};
use common::wire::health::{IncidentReport, Severity};
use common::{Code, StoreId};
use master_core::leader::{Outlook, ProblemWatch};
use master_core::{Command, HealthCheck, Installation, LeaderView, Reply};

const TIB: u64 = 1 << 40;

/// The disks 0 and 1 are in node1, and so on. Their stores count from 1.
fn disk(n: u32) -> Register {
    let host = n / 2;
    let addr = ([10, 0, 0, host as u8 + 1], 7100 + n as u16 % 2).into();
    Register {
        addr,
        server_uuid: 77 + u128::from(host),
        capacity: TIB,
        ..register(n as _, &format!("r{host}"), 0)
    }
}

fn three_hosts() -> Driver {
    let mut d = Driver::new();
    for n in 0..6 {
        d.apply(Command::Register(disk(n)));
        let host = format!("node{}", n / 2 + 1);
        let dir = format!("/srv/disk{}", n % 2 + 1);
        let details = StoreDetails { host, dir, disk: String::new(), version: String::new() };
        d.apply(Command::StoreDetails { store: StoreId(n + 1), details });
    }
    (0..60).for_each(|n| _ = d.mutate(create(&format!("/{n}"), true)));
    d
}

fn view(down: &[(u32, u64)], silent: &[u64]) -> LeaderView {
    let mut view = voters(&["10.0.0.1", "node2.example", "10.0.0.3"]);
    silent.iter().for_each(|id| view.masters.get_mut(id).unwrap().silent_ms = Some(0));
    LeaderView { down_ms: without(down).down_ms, installation: Installation::Systemd, ..view }
}

fn report(d: &Driver, view: &LeaderView) -> IncidentReport {
    HealthCheck::new(&d.state).findings(view).into_incident_report()
}

fn summary(report: &IncidentReport) -> Vec<String> {
    let of_incidents = report.incidents.iter().map(|incident| {
        let codes = Vec::from_iter(report.effects_of(incident).map(|problem| problem.code.as_str()));
        format!("{}: {}", incident.title, codes.join(" "))
    });
    of_incidents.chain(report.other_problems(Severity::Warning).map(|problem| problem.code.clone())).collect()
}

#[test]
fn a_dead_host_is_one_incident_and_a_dead_disk_another() {
    let d = three_hosts();
    let host = report(&d, &view(&[(3, 0), (4, 0)], &[2]));
    assert_eq!(summary(&host), ["node2 is down: MASTER_DOWN STORE_DOWN"]);
    for command in ["`systemctl restart cairn-master cairn-chunkserver`", "master remove 2`", "forget cs2`"] {
        assert!(host.incidents[0].remedy.contains(command), "{}", host.incidents[0].remedy);
    }

    let damaged = LeaderView { corrupt_counts: [(StoreId(3), (1, 0))].into(), ..view(&[(3, 0)], &[]) };
    let disk = report(&d, &damaged);
    assert_eq!(summary(&disk), ["A disk of node2 has failed: CORRUPTION DISK_FAILED"]);
    assert!(disk.incidents[0].remedy.contains("-m 700 /srv/disk1`"), "{}", disk.incidents[0].remedy);

    assert_eq!(summary(&report(&d, &view(&[(3, 0), (4, 0)], &[]))), ["STORE_DOWN"], "its master answers");
    let elsewhere = LeaderView { corrupt_counts: [(StoreId(1), (1, 0))].into(), ..damaged };
    assert_eq!(summary(&report(&d, &elsewhere)), ["A disk of node2 has failed: DISK_FAILED", "CORRUPTION"]);
}

#[test]
fn a_dead_host_is_an_event_and_an_installation_is_none() {
    let events = |d: &Driver, view: &LeaderView| {
        let findings = HealthCheck::new(&d.state).findings(view);
        let mut watch = ProblemWatch::default();
        watch.on_report(&findings, &d.state);
        (
            findings.problems.len(),
            Vec::from_iter(watch.on_report(&findings, &d.state).into_iter().map(|note| note.text)),
        )
    };
    assert!(events(&three_hosts(), &view(&[(1, 0), (2, 0)], &[1])).1.contains(&"node1 is down".into()));
    assert_eq!(events(&Driver::new(), &voters(&["10.0.0.1"])), (2, vec![]));
}

#[test]
fn the_loss_of_a_disk_can_be_repaired_until_the_disks_are_45_percent_full() {
    let mut d = three_hosts();
    let mut worst = |percent: u64| {
        d.apply(Command::Usage { stores: (1..=6).map(|n| (StoreId(n), TIB, TIB / 100 * percent)).collect() });
        let view = view(&[], &[]);
        let all = Outlook::new(&d.state, &view).without_each_part(&view);
        assert!(all.len() == 12 && all.iter().all(|impact| impact.is_harmless()), "{all:?}");
        let others = all.iter().filter(|impact| impact.kind != PartKind::Disk);
        assert!(others.clone().all(|impact| impact.repair == RepairOutlook::NoServer), "{others:?}");
        all[0].repair
    };
    let percent_of_disk = |bytes: u64| (bytes as f64 * 100.0 / TIB as f64).round();
    let RepairOutlook::Possible { headroom_bytes } = worst(20) else { panic!() };
    assert_eq!(percent_of_disk(headroom_bytes), 50.0, "each of a host's disks gets half of that");
    let RepairOutlook::NoSpace { missing_bytes } = worst(60) else { panic!() };
    assert_eq!(percent_of_disk(missing_bytes), 30.0);
}

#[test]
fn a_server_is_in_service_on_one_host_at_a_time() {
    let mut d = three_hosts();
    let stop = |d: &mut Driver, store| {
        let session = d.state.storage().stores().session_of(store).unwrap();
        d.apply(Command::StoreDown { store, session });
    };
    let moved = Command::Register(Register { addr: disk(2).addr, ..disk(1) });
    stop(&mut d, StoreId(2));
    let Reply::Store(StoreReply::Refused { refusal, .. }) = d.apply(moved.clone()) else { panic!() };
    assert!(
        refusal.code == Code::StoreInUse && refusal.about.contains("cs1 is in service at 10.0.0.1"),
        "{refusal}"
    );
    stop(&mut d, StoreId(1));
    for register in [moved, Command::Register(disk(0))] {
        assert!(matches!(d.apply(register), Reply::Store(StoreReply::Registered { .. })));
    }
    assert_eq!(summary(&report(&d, &view(&[], &[]))), ["SERVERS_MERGED"], "the real host has started second");
}
