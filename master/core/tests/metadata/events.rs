//! Events: which are kept, who sees them, and how problems become events.

use crate::access::limited::world;
use crate::driver::{Driver, code};
use common::problem::{ProblemCode, Subject};
use common::wire::client_master::{MasterRequest, Mutation, Quota};
use common::wire::figures::trends::{BusyClient, MinuteTrend};
use common::wire::figures::{MINUTES_PER_DAY, MinuteLoad};
use common::wire::health::Severity;
use common::wire::health::events::{EVENTS_MAX, EventKind, EventNote, EventQuery};
use common::{ClientId, Code, RequestId};
use master_core::events::{AuditedAction, EventViewer};
use master_core::findings::{Finding, Findings, Item};
use master_core::leader::ProblemWatch;
use master_core::{Command, HealthCheck, Metadata, NewEvent, Reply};

const WARNING: EventKind = EventKind::ProblemBegan(Severity::Warning);

fn record(d: &mut Driver, note: EventNote) {
    d.apply(Command::Event(Box::new(NewEvent { note, path: None, change: None })));
}

/// Carries out a change of `ann` as the leader would. Returns why it is refused.
fn change(d: &mut Driver, seq: u64, mutation: Mutation) -> Option<Code> {
    let request = RequestId { client: ClientId(9), seq };
    let lowest = seq;
    let deed =
        AuditedAction::of(&d.state, &MasterRequest::Mutate { request, lowest, mutation: mutation.clone() })
            .unwrap();
    let change = Some(Command::Mutate { request, lowest, mutation });
    let event = NewEvent { note: deed.done_note().with_actor("ann", "10.0.0.7"), path: deed.path(), change };
    let Reply::Client(reply) = d.apply(Command::Event(Box::new(event))) else { panic!() };
    code(&reply)
}

fn quota(path: &str) -> Mutation {
    Mutation::SetQuota { path: path.into(), quota: Quota { entries: Some(500), bytes: None } }
}

fn story(state: &Metadata, viewer: EventViewer) -> Vec<String> {
    let mut lines = vec![];
    let mut query = EventQuery::default();
    loop {
        let page = state.journal().events().page(viewer, query);
        lines.extend(page.events.iter().map(|event| event.note.to_string()));
        if !page.has_more {
            return lines;
        }
        query.after = page.next_after;
    }
}

#[test]
fn a_change_is_one_event_however_often_it_is_sent_and_a_refused_one_is_none() {
    let (mut d, _) = world();
    assert_eq!([1, 1].map(|seq| change(&mut d, seq, quota("/x"))), [None; 2]);
    assert_eq!(change(&mut d, 2, quota("/missing")), Some(Code::NotFound));
    assert_eq!(
        story(&d.reread(), EventViewer::Administrator),
        ["ann set the quota of /x to 500 entries (from 10.0.0.7)"]
    );
}

#[test]
fn a_limited_client_sees_only_the_changes_in_its_directory() {
    let (mut d, limits) = world();
    for (seq, path) in (1..).zip(["/out", "/x/d", "/", "/out/d"]) {
        assert_eq!(change(&mut d, seq, quota(path)), None);
    }
    record(&mut d, EventNote::new(WARNING, "ONE_REPLICA", "", "/out/a has one replica"));
    record(&mut d, EventNote::new(EventKind::Access, "MEMBER_ADDED", "bob", "added bob"));
    // What moves in later does not bring its past along.
    d.mutate(Mutation::Rename { from: "/out/d".into(), to: "/x/moved".into(), replace: false });
    let state = d.reread();
    assert_eq!(
        story(&state, EventViewer::Client(Some(limits))),
        ["ann set the quota of /x/d to 500 entries"]
    );
    assert_eq!(
        [EventViewer::Client(None), EventViewer::Administrator].map(|viewer| story(&state, viewer).len()),
        [5, 6]
    );
}

#[test]
fn a_flapping_disk_and_a_hostile_client_do_not_push_the_others_out() {
    let mut d = Driver::new();
    let rare = |n| {
        EventNote::new(EventKind::Change, "QUOTA_SET", "", "set a quota").with_actor(&format!("user{n}"), "")
    };
    (0..3000).for_each(|n| record(&mut d, rare(n)));
    for n in 0..EVENTS_MAX {
        record(
            &mut d,
            EventNote::new([WARNING, EventKind::ProblemEnded][n % 2], "STORE_DOWN", "s3", "flaps"),
        );
        record(
            &mut d,
            EventNote::new(EventKind::Change, "SNAPSHOT_DELETED", &format!("/{n}"), "deleted")
                .with_actor("eve", ""),
        );
    }
    for n in 0..EVENTS_MAX {
        record(
            &mut d,
            EventNote::new(
                [WARNING, EventKind::ProblemEnded][n % 2],
                "QUOTA_LOW",
                &format!("f{}", n / 2),
                "fills",
            ),
        );
    }
    record(&mut d, rare(3000));
    let story = story(&d.reread(), EventViewer::Administrator);
    assert_eq!(story.len(), EVENTS_MAX);
    assert_eq!(story.iter().filter(|line| line.starts_with("user")).count(), 3001);
    let last = d
        .state
        .journal()
        .events()
        .page(EventViewer::Administrator, EventQuery { newest_max: Some(2), ..EventQuery::default() });
    assert_eq!(Vec::from_iter(last.events.iter().map(|event| &*event.note.actor)), ["", "user3000"]);
}

#[test]
fn a_problem_begins_and_ends_once_also_across_leaders() {
    let down = |items: &[&str]| {
        let code = ProblemCode::StoreDown;
        let items =
            Vec::from_iter(items.iter().map(|s| Item { subject: Subject::parse(s), text: s.to_string() }));
        let remedy = String::new();
        let problem =
            Finding { code, severity: Severity::Warning, count: items.len() as u64, items, ms: 0, remedy };
        Findings { problems: vec![problem], ..Findings::default() }
    };
    let mut d = Driver::new();
    let terms: [&[&[&str]]; 2] =
        [&[&["s1"], &[], &["s2"], &["s2"], &[], &["s2"]], &[&["s2"], &["s2"], &[], &[], &[]]];
    for reports in terms {
        let mut watch = ProblemWatch::default();
        for items in reports {
            watch.set_open_problems(d.reread().journal().events().open_problems());
            for note in watch.on_report(&down(items), &d.state) {
                // A leader that gets no answer proposes it again.
                [note.clone(), note].into_iter().for_each(|note| record(&mut d, note));
            }
        }
    }
    assert_eq!(
        story(&d.state, EventViewer::Administrator),
        ["s2 is down (STORE_DOWN)", "health no longer reports STORE_DOWN, which began with: s2 is down"]
    );
}

#[test]
fn a_full_quota_is_one_problem_under_any_name() {
    let mut d = Driver::new();
    d.mutate(crate::driver::create("/0/file", false));
    d.mutate(Mutation::SetQuota { path: b"/0".into(), quota: Quota { entries: Some(1), bytes: None } });
    let mut watch = ProblemWatch::default();
    let mut notes = vec![];
    for n in 0..5 {
        let report = HealthCheck::new(&d.state).findings(&Default::default());
        notes.extend(
            [(); 2]
                .iter()
                .flat_map(|()| watch.on_report(&report, &d.state))
                .filter(|note| note.code == "QUOTA_LOW"),
        );
        let [from, to] = [n, n + 1]
            .map(|n| format!("/{}", if n == 0 { "0".into() } else { format!("(f9{n}): ") }).into_bytes());
        assert_eq!(code(&d.mutate(Mutation::Rename { from, to, replace: false })), None);
    }
    assert_eq!(notes.len(), 1, "{notes:?}");
}

#[test]
fn space_and_clients_of_a_day_outlive_a_restart() {
    let mut d = Driver::new();
    let clients = vec![BusyClient { name: "batch7".into(), ..BusyClient::default() }];
    let trend = MinuteTrend { used_bytes: 7, clients, ..MinuteTrend::default() };
    for minute in [0, 700, i64::from(MINUTES_PER_DAY)] {
        d.wall_ns = minute * 60_000_000_000;
        d.apply(Command::Trend(trend.clone()));
    }
    assert_eq!(d.reread().journal().trends().day_before(d.wall_ns), [(740, trend.clone()), (0, trend)]);
    assert!(!d.state.journal().trends().has_minute(0), "a minute is dropped after a day");
}

#[test]
fn the_load_of_a_day_is_kept() {
    let mut d = Driver::new();
    for minute in [0, 1, 700, i64::from(MINUTES_PER_DAY)] {
        d.wall_ns = minute * 60_000_000_000;
        d.apply(Command::Load(MinuteLoad { reads: minute as u64, ..MinuteLoad::default() }));
    }
    let day = d.reread().journal().load_history().day_before(d.wall_ns);
    assert_eq!(
        Vec::from_iter(day.iter().map(|(age, load)| (*age, load.reads))),
        [(1439, 1), (740, 700), (0, 1440)]
    );
}
