//! The problems and events of quotas.

use crate::driver::{Driver, code, create};
use common::Code;
use common::problem::ProblemCode;
use common::wire::client_master::{ExpectedKind, MasterRequest, Mutation, Quota};
use common::wire::health::PROBLEM_ITEMS_MAX;
use common::wire::health::events::EventNote;
use master_core::events::AuditedAction;
use master_core::leader::ProblemWatch;
use master_core::{Command, HealthCheck, LeaderView, NewEvent, QuotaUse};

fn limit(path: &[u8], entries: u64) -> Mutation {
    Mutation::SetQuota { path: path.into(), quota: Quota { entries: Some(entries), bytes: None } }
}

/// Makes a directory with one file and a quota.
fn tenant(d: &mut Driver, path: &str, entries: u64) {
    assert_eq!(code(&d.mutate(create(&format!("{path}/file"), false))), None);
    assert_eq!(code(&d.mutate(limit(path.as_bytes(), entries))), None);
}

/// Records the events about full quotas that a new leader finds after this many seconds.
fn events_of_new_leader(d: &mut Driver, after_s: u64) -> Vec<EventNote> {
    let view = LeaderView { now_ns: d.state.clock_ns() + after_s * 1_000_000_000, ..LeaderView::default() };
    let report = HealthCheck::new(&d.state).findings(&view);
    let mut watch = ProblemWatch::default();
    watch.set_open_problems(d.state.journal().events().open_problems());
    assert!(watch.on_report(&report, &d.state).is_empty());

    let mut notes = watch.on_report(&report, &d.state);
    notes.retain(|note| note.problem_code() == Some(ProblemCode::QuotaFull));
    for note in &notes {
        d.apply(Command::Event(Box::new(NewEvent { note: note.clone(), path: None, change: None })));
    }
    notes
}

fn only_text(notes: Vec<EventNote>) -> String {
    assert_eq!(notes.len(), 1, "{notes:?}");
    notes[0].text.clone()
}

#[test]
fn one_refusal_is_an_event_of_the_quota_that_refused() {
    let mut d = Driver::new();
    tenant(&mut d, "/outer/inner", 100);
    tenant(&mut d, "/outer", 5);
    assert!(events_of_new_leader(&mut d, 0).is_empty());

    assert_eq!(code(&d.mutate(create("/outer/inner/a/b/c", false))), Some(Code::QuotaExceeded));
    assert_eq!(Vec::from_iter(QuotaUse::of_all(&d.state, 0).iter().map(|quota| quota.refusals)), [1, 0]);
    let began = only_text(events_of_new_leader(&mut d, 10));
    assert!(began.starts_with("/outer (f") && began.contains("refused writes, and 60 %"), "{began}");
    let ended = only_text(events_of_new_leader(&mut d, 20));
    assert!(ended.starts_with("health no longer reports QUOTA_FULL for /outer (f"), "{ended}");
}

#[test]
fn odd_names_are_escaped_also_at_the_end_of_a_deleted_directory() {
    let names: [(&[u8], &str); 2] =
        [(b"/bad\xff", r"/bad\xff"), ("/a\u{202e}b".as_bytes(), r"/a\xe2\x80\xaeb")];
    for (path, shown) in names {
        let mut d = Driver::new();
        tenant(&mut d, "/t", 1);
        d.mutate(Mutation::Rename { from: "/t".into(), to: path.into(), replace: false });
        let began = only_text(events_of_new_leader(&mut d, 0));
        assert!(began.starts_with(shown) && began.ends_with("is used up"), "{began}");

        let delete = Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything };
        assert_eq!(code(&d.mutate(delete)), None);
        let ended = only_text(events_of_new_leader(&mut d, 0));
        assert_eq!(ended, format!("health no longer reports QUOTA_FULL, which began with: {began}"));
    }
}

#[test]
fn quotas_that_a_report_leaves_out_have_events_with_one_actor() {
    let mut d = Driver::new();
    (0..30).for_each(|n| tenant(&mut d, &format!("/{n}"), 1));
    let report = HealthCheck::new(&d.state).report(&LeaderView::default());
    for code in [ProblemCode::QuotaFull, ProblemCode::QuotaLow] {
        let problem = report.problems.iter().find(|problem| problem.is(code)).unwrap();
        assert_eq!((problem.count, problem.items.len()), (30, PROBLEM_ITEMS_MAX));
    }
    let notes = events_of_new_leader(&mut d, 0);
    assert_eq!(notes.iter().filter(|note| note.actor == "masters").count(), 30);
}

#[test]
fn a_change_by_the_id_of_a_directory_names_its_path() {
    let mut d = Driver::new();
    tenant(&mut d, "/t", 5);
    let id = QuotaUse::of_all(&d.state, 0)[0].directory;
    let mutation = limit(format!("@{id}").as_bytes(), 7);
    let request = MasterRequest::Mutate { request: Default::default(), lowest: 1, mutation };
    let note = AuditedAction::of(&d.state, &request).unwrap().done_note();
    assert_eq!([note.object, note.text], ["/t", "set the quota of /t to 7 entries"]);
}
