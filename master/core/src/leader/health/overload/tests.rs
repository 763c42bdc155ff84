//! A cluster with three stores, whose clock advances by seconds.

use super::*;
use crate::{HealthCheck, LeaderView, Metadata};
use common::problem::ProblemCode;

const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

/// What a disk does in a second.
const IDLE: DiskTimes = DiskTimes { ops: 10, busy_us: 100_000, running_us: 100_000, queued_us: 0 };
const FULL: DiskTimes =
    DiskTimes { ops: 100, busy_us: 1_000_000, running_us: 2_000_000, queued_us: 20_000_000 };
const FAST: DiskTimes = DiskTimes { ops: 9000, busy_us: 1_000_000, running_us: 4_000_000, queued_us: 0 };
const QUEUED: DiskTimes = DiskTimes { queued_us: 80_000_000, ..FULL };

struct Rig {
    watch: OverloadWatch,
    now: Time,
    /// What the disks do in each second. Stores without an entry do not report it.
    disks: Vec<DiskTimes>,
    sums: [DiskTimes; 3],
}

impl Rig {
    /// The stores have reported twice.
    fn new(disks: &[DiskTimes]) -> Rig {
        let (watch, sums) = Default::default();
        let mut rig = Rig { watch, now: Time(0), disks: disks.to_vec(), sums };
        rig.run(10, &LoadSample::default());
        rig
    }

    /// Returns what is overloaded at the end.
    fn run(&mut self, seconds: u64, sample: &LoadSample) -> Vec<Resource> {
        for _ in 0..seconds {
            self.now = self.now + Span::from_ms(1000);
            for ((store, sum), more) in STORES.into_iter().zip(&mut self.sums).zip(&self.disks) {
                sum.ops += more.ops;
                sum.busy_us += more.busy_us;
                sum.running_us += more.running_us;
                sum.queued_us += more.queued_us;
                if self.now.0.is_multiple_of(Span::from_ms(5000).0) {
                    self.watch.on_disk_times(self.now, store, *sum);
                }
            }
            self.watch.on_sample(self.now, sample.clone(), &|_| STORES[..2].to_vec());
        }
        self.watch.overloads(self.now).iter().map(|overload| overload.resource).collect()
    }

    fn heaviest(&self) -> Vec<String> {
        let overload = self.watch.overloads(self.now).remove(0);
        overload.heaviest.iter().map(|(client, percent)| format!("{} {percent}", client.host)).collect()
    }
}

fn client(host: &str) -> Consumer {
    Consumer { who: None, host: host.into() }
}

fn at_leader(wait_ms: u64, used_ms: &[(&str, u64)]) -> LoadSample {
    let leader_use = used_ms.iter().map(|(host, ms)| (client(host), Span::from_ms(*ms))).collect();
    LoadSample { leader_wait: Span::from_ms(wait_ms), leader_use, reports: vec![] }
}

/// A client whose streams read from the first store.
fn reader(host: &str, streams: u32, typical_ms: u32, load_score: u32) -> ClientReport {
    let wait =
        StoreWait { store: STORES[0], written: None, typical_ms, total_ms: streams * 2000, load_score };
    let counts = IoCounts { store_requests: load_score.into(), ..IoCounts::default() };
    let waits = StreamWaits { period_ms: 2000, stores: vec![wait] };
    ClientReport { client: client(host), age: Span(0), counts, waits }
}

/// A client whose streams write to the first store, and from there to the second.
fn writer() -> ClientReport {
    let mut report = reader("a", 16, 900, 100);
    report.waits.stores[0].written = Some(ChunkHandle(1));
    report
}

fn of(reports: &[ClientReport]) -> LoadSample {
    LoadSample { reports: reports.to_vec(), ..LoadSample::default() }
}

#[test]
fn an_overload_begins_after_ten_seconds_of_long_waits_and_ends_soon_after_them() {
    let mut rig = Rig::new(&[]);
    assert_eq!(rig.run(60, &at_leader(499, &[])), []);
    assert_eq!(rig.run(10, &at_leader(500, &[])), []);
    assert_eq!(rig.run(1, &at_leader(500, &[])), [Resource::Leader]);
    assert_eq!(rig.run(60, &at_leader(250, &[])), [Resource::Leader]);
    assert_eq!(rig.run(2, &at_leader(249, &[])), [Resource::Leader]);
    assert_eq!(rig.run(1, &at_leader(249, &[])), []);
    assert_eq!(rig.watch.longest_wait("leader"), Span::from_ms(249));
}

#[test]
fn bursts_are_no_overload() {
    let mut rig = Rig::new(&[]);
    for _ in 0..10 {
        assert_eq!(rig.run(9, &at_leader(5000, &[])), []);
        assert_eq!(rig.run(3, &at_leader(400, &[])), []);
    }
}

#[test]
fn the_three_clients_that_have_lately_used_most_are_named() {
    let mut rig = Rig::new(&[]);
    rig.run(20, &at_leader(900, &[("gone", 1000)]));
    rig.run(60, &at_leader(900, &[("a", 50), ("b", 600), ("c", 100), ("d", 250)]));
    assert_eq!(rig.heaviest(), ["b 60", "d 25", "c 10"]);
}

#[test]
fn one_stream_or_short_waits_are_good_use_of_a_link_or_a_disk() {
    for disk in [IDLE, FULL] {
        let mut rig = Rig::new(&[disk; 3]);
        assert_eq!(rig.run(60, &of(&[reader("a", 3, 4000, 100)])), []);
        assert_eq!(rig.run(60, &of(&[reader("a", 200, 400, 100)])), []);
        assert_eq!(rig.run(60, &of(&[reader("a", 200, 400, 100), reader("far", 1, 4000, 1)])), []);
    }
}

#[test]
fn streams_that_wait_beside_a_disk_with_room_name_the_link_and_only_its_users() {
    for disk in [IDLE, FAST] {
        let mut rig = Rig::new(&[disk, FULL, FULL]);
        let load = of(&[reader("a", 2, 900, 10), reader("b", 2, 900, 30), reader("elsewhere", 9, 5, 999)]);
        assert_eq!(rig.run(11, &load), [Resource::Link]);
        assert_eq!(rig.heaviest(), ["b 75", "a 25"]);
    }
}

#[test]
fn writes_wait_for_the_full_disk_of_any_replica() {
    let overloads = |disks: &[DiskTimes]| Rig::new(disks).run(11, &of(&[writer()]));
    assert_eq!(overloads(&[IDLE, FULL, FULL]), [Resource::Disk(STORES[1])]);
    assert_eq!(overloads(&[IDLE; 3]), [Resource::Link]);
    assert_eq!(
        overloads(&[IDLE, IDLE, FULL]),
        [],
        "the third disk may hold up other chains of the first store"
    );
    assert_eq!(overloads(&[IDLE]), [], "the second store has an earlier build");
}

#[test]
fn a_long_queue_in_a_store_needs_no_waits_of_clients() {
    let mut rig = Rig::new(&[QUEUED, FULL, IDLE]);
    let earlier_build = ClientReport { waits: StreamWaits::default(), ..reader("old", 0, 0, 900) };
    let mut elsewhere = reader("elsewhere", 1, 5, 9999);
    elsewhere.waits.stores[0].store = STORES[2];
    let load = of(&[earlier_build, elsewhere, reader("new", 1, 5, 100)]);
    assert_eq!(rig.run(60, &load), [Resource::Disk(STORES[0])]);
    assert_eq!(rig.heaviest(), ["old 75", "new 25"]);

    // The disk hangs.
    rig.disks[0].ops = 0;
    assert_eq!(rig.run(8, &load), []);
}

#[test]
fn a_report_proves_nothing_after_its_time() {
    let mut rig = Rig::new(&[IDLE; 3]);
    let aged = |s: u64| of(&[ClientReport { age: Span::from_ms(s * 1000), ..writer() }]);
    rig.run(10, &aged(0));
    assert!((1..10).all(|s| rig.run(1, &aged(s)).is_empty()));

    assert_eq!(rig.run(11, &aged(0)), [Resource::Link]);
    assert_eq!((1..10).position(|s| rig.run(1, &aged(s)).is_empty()), Some(4));
}

#[test]
fn no_number_in_a_report_is_too_large() {
    let mut report = reader("a", 1, u32::MAX, u32::MAX);
    report.waits.period_ms = 0;
    report.waits.stores[0].total_ms = u32::MAX;
    report.counts.read_bytes = u64::MAX;
    report.counts.store_requests = u64::MAX;
    let mut rig = Rig::new(&[FULL]);
    rig.run(30, &of(&[report.clone(), report]));
    assert_eq!(rig.heaviest(), ["a 100"]);
}

#[test]
fn health_names_each_resource_with_its_clients_and_its_remedy() {
    let mut rig = Rig::new(&[FULL, FULL]);
    rig.run(11, &LoadSample { reports: vec![writer()], ..at_leader(1234, &[("b", 1)]) });
    let down_ms = [(STORES[1], 0)].into();
    let view = LeaderView { overloads: rig.watch.overloads(rig.now), down_ms, ..LeaderView::default() };
    let report = HealthCheck::new(&Metadata::new()).report(&view);
    let problem = report.problems.iter().find(|problem| problem.is(ProblemCode::Overloaded)).unwrap();
    let expected = [
        "the leader is overloaded, with waits of 1.2 s (used most by clients without a certificate at b with 100 %)",
        "the disk of s1 is overloaded, with waits of 0.9 s (used most by clients without a certificate at a with 100 %)",
    ];
    assert_eq!(problem.items, expected);
    assert!(
        ["processor time", "add disks", "client limit"].iter().all(|words| problem.remedy.contains(words))
    );
    assert!(!problem.names_no_files(), "visitors of the dashboard do not see clients");
}
