//! Directories that belong to a receiver: copies of mirrors, and those with a transfer or a rollback.

use crate::driver::{Driver, code, create};
use common::fence::WriterIds;
use common::wire::client_master::snapshots::*;
use common::wire::client_master::{ExpectedKind, MasterRequest, Mutation, Policy, Quota, WriteReport};
use common::wire::objects::{BucketRef, Condition, DeleteObjects, Deletion};
use common::{ClusterId, Code, FileId, RequestId};
use master_core::{Command, RULES, Reply};

fn id(d: &Driver, path: &str) -> FileId {
    d.state.lookup().stat(path.as_bytes()).unwrap().file
}

fn manage(path: &str, change: SnapshotChange) -> Mutation {
    Mutation::ManageSnapshots { path: path.into(), change: Box::new(change) }
}

fn mkdir(path: &str) -> Mutation {
    Mutation::Mkdir { path: path.into(), parents: true, mode: 0o755, owner: Default::default() }
}

fn remove(path: &str) -> Mutation {
    Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything }
}

fn by_receiver(d: &mut Driver, seq: u64, mutation: Mutation) -> Option<Code> {
    let request = RequestId { client: WriterIds::revocable(7).id(0), seq };
    let Reply::Client(reply) = d.apply(Command::Mutate { request, lowest: 1, mutation }) else { panic!() };
    code(&reply)
}

/// A cluster in which `/in` is being rolled back.
fn cluster(is_copy: bool) -> Driver {
    let mut d = Driver::new();
    d.servers(&["a", "b", "c"], |_| 0);
    d.mutate(create("/in/d/f", false));
    d.mutate(create("/out/f", true));
    let transfer = Some(UnfinishedTransfer {
        receiver: WriterIds::revocable(7).fence(),
        base: None,
        goal: None,
        position: StreamPosition::default(),
        is_disturbed: false,
    });
    let peer = SiteId { cluster: ClusterId(2), directory: FileId(2) };
    let copy = Mirror {
        role: MirrorRole::Copy,
        peer,
        peer_name: String::new(),
        period_ms: 0,
        latest: None,
        goal: None,
        since_ns: 0,
    };
    let state = MirrorState { version: 0, mirrors: Vec::from_iter(is_copy.then_some(copy)), transfer };
    assert_eq!(
        code(&d.mutate(manage("/in", SnapshotChange::Mirrors { state, adoption: None, event: None }))),
        None
    );
    d
}

fn is_disturbed(d: &Driver) -> bool {
    d.state
        .trees()
        .snapshots_of(None, ClusterId(1), id(d, "/in"), 0)
        .unwrap()
        .state
        .transfer
        .unwrap()
        .is_disturbed
}

#[test]
fn a_change_of_others_is_refused_in_a_copy_and_disturbs_any_other_transfer() {
    let file = id(&cluster(true), "/in/d/f");
    let rename = |from: &str, to: &str| Mutation::Rename { from: from.into(), to: to.into(), replace: true };
    let bucket = BucketRef { path: "/in".into(), s3_key: None };
    let deletions = vec![Deletion::Key { key: "d/f".into(), condition: Condition::default() }];
    let changes = [
        create("/in/new/f", false),
        mkdir("/in/new"),
        remove("/in/d"),
        rename("/in/d", "/out/d"),
        rename("/out/f", "/in/f"),
        Mutation::Exchange { a: "/out/f".into(), b: "/in/d/f".into() },
        Mutation::Link { from: "/in/d/f".into(), to: "/out/link".into() },
        Mutation::SetXattr { path: "/in".into(), name: "user.a".into(), value: Some(vec![]), there: None },
        Mutation::Extend { file, length: 9 },
        Mutation::Truncate { file, length: 0 },
        Mutation::Overwriting { file, mtime_ns: Some(1) },
        Mutation::DeleteObjects(DeleteObjects { bucket, deletions, trash: false }),
    ];
    for change in changes {
        let mut copy = cluster(true);
        assert_eq!(code(&copy.mutate(change.clone())), Some(Code::ReadOnly), "{change:?}");
        assert_eq!(by_receiver(&mut copy, 1, change.clone()), None, "{change:?}");
        let mut other = cluster(false);
        assert_eq!(code(&other.mutate(change.clone())), None, "{change:?}");
        assert!(!is_disturbed(&copy) && is_disturbed(&other), "{change:?}");
    }

    let mut copy = cluster(true);
    let snapshot = Mutation::Snapshot { path: "/in/d".into(), name: "s".into() };
    for allowed in
        [mkdir("/in/d"), remove("/out/f"), snapshot, rename("/in", "/moved"), rename("/moved", "/in")]
    {
        assert_eq!(code(&copy.mutate(allowed.clone())), None, "{allowed:?}");
    }
    assert!(!is_disturbed(&copy));
}

#[test]
fn a_copy_ignores_the_time_of_a_refused_write_and_notices_an_append() {
    let mut copy = cluster(true);
    assert_eq!(by_receiver(&mut copy, 1, create("/in/open", true)), None);
    let before = copy.state.lookup().stat(b"/in/open").unwrap();
    let report = |length: Option<u64>| {
        let open = before.open.zip(length);
        Mutation::ReportWrites {
            files: vec![WriteReport { file: before.file, open, mtime_ns: Some(i64::MAX / 2) }],
        }
    };
    copy.mutate(report(None));
    copy.mutate(report(Some(0)));
    assert_eq!(copy.state.lookup().stat(b"/in/open").unwrap(), before);
    assert!(!is_disturbed(&copy));

    copy.mutate(report(Some(1)));
    assert!(is_disturbed(&copy), "an append is not noticed");
}

#[test]
fn a_mirror_takes_no_snapshot_above_or_below_a_rollback() {
    let mut d = cluster(false);
    let take = |path: &str| {
        code(&d.mutate(Mutation::Snapshot { path: path.into(), name: "mirror-0000abcd-1".into() }))
    };
    let refused = Some(Code::ConditionFailed);
    assert_eq!(["/", "/in/d", "/out"].map(take), [refused, refused, None]);
}

#[test]
fn settings_are_passed_on_only_to_a_new_directory_below_that_of_the_snapshot() {
    let mut d = cluster(false);
    let policy = Policy { replication: Some(2), ..Policy::default() };
    d.mutate(Mutation::SetPolicy { path: "/in/d".into(), policy });
    d.mutate(Mutation::SetQuota { path: "/in/d".into(), quota: Quota { entries: Some(0), bytes: None } });
    d.mutate(mkdir("/in/old"));
    d.mutate(Mutation::Snapshot { path: "/in".into(), name: "s".into() });
    let from = id(&d, "/in/.snapshot/s/d");
    for change in [remove("/in/d"), mkdir("/in/d"), mkdir("/out/d")] {
        d.mutate(change);
    }
    let inherit = |path, is_filled| manage(path, SnapshotChange::Inherit { from, is_filled });
    assert_eq!(code(&d.mutate(inherit("/in/old", false))), Some(Code::NoRight));
    let steps = [
        (inherit("/in/old", false), Some(Code::NoRight)),
        (inherit("/out/d", true), Some(Code::NoRight)),
        (inherit("/in/d", false), None),
        (inherit("/in/d", false), Some(Code::NotEmpty)),
        (inherit("/in/d", true), None),
        (mkdir("/in/d/e"), Some(Code::QuotaExceeded)),
    ];
    for (seq, (step, expected)) in (1..).zip(steps) {
        assert_eq!(by_receiver(&mut d, seq, step), expected, "step {seq}");
    }
}

#[test]
fn no_quota_refuses_a_rollback_that_has_begun_but_it_refuses_a_stream_and_all_others() {
    let full = Some(Code::QuotaExceeded);
    let undone = Some(UnfinishedTransfer::UNDONE_GOAL);
    for (rules, goal, expected) in
        [(RULES, None, None), (RULES, undone, None), (RULES, Some(SnapshotId(9)), full), (15, None, full)]
    {
        let mut d = Driver::at_rules(rules);
        d.mutate(create("/in/f", false));
        d.mutate(Mutation::Snapshot { path: "/in".into(), name: "s".into() });
        let snapshot = d.state.history().last_snapshot();
        d.mutate(remove("/in/f"));
        d.mutate(Mutation::SetQuota { path: "/in".into(), quota: Quota { entries: Some(0), bytes: None } });
        let check = |d: &Driver, snapshot| {
            let request = MasterRequest::RoomToRollBack { snapshot, copied_bytes: 0 };
            d.state.answer(None, request).err().map(|refusal| refusal.code)
        };
        assert_eq!(check(&d, snapshot), full);
        let later = ["large", "diverged-1"].map(|name| {
            d.mutate(Mutation::SetQuota { path: "/in".into(), quota: Quota::default() });
            d.mutate(create("/in/g", false));
            d.mutate(Mutation::Snapshot { path: "/in".into(), name: name.into() });
            d.mutate(remove("/in/g"));
            d.state.history().last_snapshot()
        });
        d.mutate(Mutation::SetQuota { path: "/in".into(), quota: Quota { entries: Some(0), bytes: None } });

        let transfer = Some(UnfinishedTransfer {
            receiver: WriterIds::revocable(7).fence(),
            base: Some(snapshot),
            goal,
            position: StreamPosition::default(),
            is_disturbed: false,
        });
        let state = MirrorState { version: 0, mirrors: vec![], transfer };
        let begin = manage("/in", SnapshotChange::Mirrors { state, adoption: None, event: None });
        assert_eq!(code(&d.mutate(begin)), None);
        assert_eq!(check(&d, snapshot), expected, "a second attempt in version {rules}, {goal:?}");
        assert_eq!(later.map(|other| check(&d, other)), [full, expected], "only the way back is open, too");
        assert_eq!(by_receiver(&mut d, 1, create("/in/f", false)), expected, "version {rules}, {goal:?}");
        assert_eq!(code(&d.mutate(create("/in/other", false))), full);
    }
}

#[test]
fn a_full_master_allows_only_the_changes_that_end_a_role_or_a_schedule() {
    let grows = |change| master_core::describe_mutation(&manage("/in", change)).grows_state;
    let mirrors = |event| SnapshotChange::Mirrors { state: MirrorState::default(), adoption: None, event };
    let events = [Some(MirrorEvent::Promoted), Some(MirrorEvent::Ended), Some(MirrorEvent::Began), None];
    assert_eq!(events.map(mirrors).map(grows), [false, false, true, true]);
    assert_eq!([[0, 0, 0], [0, 1, 0]].map(Schedule).map(SnapshotChange::Schedule).map(grows), [false, true]);
}

#[test]
fn the_chunks_of_a_deleted_snapshot_are_neither_named_nor_cloned() {
    let mut d = cluster(false);
    let handle = d.state.lookup().stat(b"/out/f").unwrap().open.unwrap();
    d.mutate(Mutation::Snapshot { path: "/out".into(), name: "s".into() });
    let snapshot = d.state.history().last_snapshot();
    assert!(d.state.answer(None, MasterRequest::Config { handle, snapshot }).is_ok());
    d.mutate(Mutation::DeleteSnapshot { path: "/out".into(), name: "s".into() });
    assert!(d.state.answer(None, MasterRequest::Config { handle, snapshot }).is_err());
    let clone = Mutation::BeginClone { of: handle, snapshot, file: id(&d, "/in/d/f"), at: 0 };
    assert_eq!(code(&d.mutate(clone)), Some(Code::NoSuchChunk));
}
