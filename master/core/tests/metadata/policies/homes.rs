//! Files with names in directories of different policies.

use super::*;
use crate::driver::Queries;
use common::wire::client_master::MasterRequest;
use common::wire::delegation::{Change, ChangeKind, DelegationReply, DelegationRequest, Place};
use common::wire::erasure::ErasurePolicy;
use common::wire::objects::{BucketRef, Condition, PutObject, Source};
use common::wire::space::ColdPolicy;
use common::{ClientId, Feature};
use master_core::{RULES, erasure_report};

/// `/keep/a/f` has a second name in `/scratch`. Only `/keep` has policies for cold files.
fn linked(rules: u16) -> (Driver, ChunkHandle) {
    let mut d = world(rules);
    let policy = Some(ColdPolicy { label: "r".into(), unchanged_ms: 1 });
    done(&mut d, Mutation::SetColdPolicy { path: "/keep".into(), policy });
    done(&mut d, Mutation::SetErasure { path: "/keep".into(), policy: Some(ErasurePolicy::Off) });
    put(&mut d, "/keep/b/other");
    let handle = put(&mut d, "/keep/a/f");
    done(&mut d, link("/keep/a/f", "/scratch/link"));
    (d, handle)
}

/// Whether the file belongs to `/keep`. Its path, its policies and the totals must agree on that.
#[track_caller]
fn belongs_to_keep(d: &Driver, handle: ChunkHandle) -> bool {
    let state = d.reread();
    let path = || b"/scratch/link".to_vec();
    let Ok(MasterReply::Policy(policy)) = state.ask(MasterRequest::Policy { path: path() }) else { panic!() };
    let Ok(MasterReply::Tiers(tiers)) = state.ask(MasterRequest::Tiers { path: path() }) else { panic!() };
    let answers = [
        shown_path(d, handle).unwrap().starts_with("/keep"),
        policy.replication == Some(3),
        tiers.cold_policy.is_some(),
        erasure_report(state.contents(), &path()).unwrap().policy.is_some(),
        bytes(d, "/scratch") == 0,
    ];
    assert_eq!(answers, [answers[0]; 5]);
    answers[0]
}

#[test]
fn each_kind_of_rename_carries_the_home_along() {
    let moved = PutObject {
        bucket: BucketRef { path: "/keep".into(), s3_key: None },
        key: "c/f".into(),
        source: Source::Moved { from: "a/f".into() },
        condition: Condition::Absent,
        tag: None,
        attributes: vec![],
        trash: false,
    };
    for change in [
        rename("/keep/a/f", "/keep/a/g"),
        rename("/keep/a/f", "/keep/b/other"),
        Mutation::Replace { from: "/keep/a/f".into(), to: "/keep/b/other".into() },
        Mutation::Exchange { a: "/keep/a/f".into(), b: "/keep/b/other".into() },
        Mutation::Exchange { a: "/keep/b/other".into(), b: "/keep/a/f".into() },
        Mutation::PutObject(Box::new(moved)),
    ] {
        for (rules, stays) in [(RULES, true), (Feature::Homes.version() - 1, false)] {
            let (mut d, handle) = linked(rules);
            done(&mut d, change.clone());
            assert_eq!(belongs_to_keep(&d, handle), stays, "{change:?} in version {rules}");
        }
    }
}

#[test]
fn a_home_that_has_another_name_for_the_file_stays() {
    let (mut d, handle) = linked(RULES);
    done(&mut d, link("/keep/a/f", "/keep/a/g"));
    done(&mut d, rename("/keep/a/f", "/scratch/f"));
    assert!(belongs_to_keep(&d, handle));
}

#[test]
fn a_file_leaves_a_deleted_tree_and_returns_when_that_is_restored() {
    let (mut d, handle) = linked(RULES);
    done(&mut d, rename("/keep/a/f", "/keep/b/other"));
    done(&mut d, remove("/keep"));
    assert!(!belongs_to_keep(&d, handle));
    assert_eq!(d.state.trees().accounts(None, FileId(0), 1, 0).cluster.unwrap().files, FILE_BYTES);
    done(&mut d, undelete("/keep"));
    assert!(belongs_to_keep(&d, handle));
}

#[test]
fn a_lost_file_is_listed_by_its_live_name_in_each_version() {
    for rules in [RULES, Feature::Homes.version() - 1] {
        let mut d = world(rules);
        let handle = put(&mut d, "/scratch/f");
        done(&mut d, link("/scratch/f", "/keep/f"));
        done(&mut d, remove("/scratch"));
        let impact = master_core::leader::Outlook::of_leases(&d.state)
            .remaining_without(d.state.storage().chunk(handle).unwrap().primary)
            .unwrap();
        assert_eq!(impact.loss.items[0].path, Some("/keep/f".into()));
    }
}

#[test]
fn new_contents_get_the_replicas_of_their_path_and_a_linked_file_loses_none() {
    let mut d = world(RULES);
    put(&mut d, "/scratch/f");
    done(&mut d, link("/scratch/f", "/keep/f"));
    let replicas = |d: &mut Driver, path| {
        let handle = put(d, path);
        d.state.storage().config(handle).unwrap().members.len()
    };
    assert_eq!(["/scratch/f", "/keep/f", "/scratch/f"].map(|path| replicas(&mut d, path)), [1, 3, 3]);
    done(&mut d, remove("/keep/f"));
    assert_eq!(replicas(&mut d, "/scratch/f"), 1);
}

#[test]
fn a_put_through_a_scratch_link_gets_the_whole_policy_of_the_home() {
    let mut d = world(RULES);
    set_policy(&mut d, "/scratch", Policy { label: Some("r1".into()), ..replication(1) });
    put(&mut d, "/scratch/f");
    done(&mut d, rename("/scratch/f", "/keep/f"));
    done(&mut d, link("/keep/f", "/scratch/f"));
    let handle = put(&mut d, "/scratch/f");
    assert_eq!(d.state.storage().config(handle).unwrap().members.len(), 3);
}

#[test]
fn a_link_that_is_made_during_a_put_loses_no_replicas() {
    let mut d = world(RULES);
    put(&mut d, "/keep/f");
    let (handle, end) = begin_put(&mut d, "/scratch/f");
    done(&mut d, link("/keep/f", "/scratch/f"));
    done(&mut d, end);
    assert_eq!(wish(&d, handle), 3);
    d.reread();
}

#[test]
fn a_file_that_was_reserved_under_another_policy_gets_the_replicas_of_its_directory() {
    let mut d = world(RULES);
    let holder = ClientId(7);
    let like = id(&d, "/scratch");
    let directory = id(&d, "/keep");
    let mut send = |request| done(&mut d, Mutation::Delegation(request));
    send(DelegationRequest::Begin { holder, name: "mount".into() });
    send(DelegationRequest::Delegate { holder, directory });
    let reply = send(DelegationRequest::Reserve { holder, numbers: 0, files: 1, like, near: String::new() });
    let MasterReply::Delegation(DelegationReply::Reserved { files, .. }) = reply else { panic!() };
    let file = files[0].0;
    let place = Place { directory, name: "f".into() };
    let owner = Owner::default();
    let kind =
        ChangeKind::Name { file, place, length: 1, mode: 0, owner, atime_ns: 0, mtime_ns: 0, ctime_ns: 0 };
    send(DelegationRequest::Batch { holder, number: 1, changes: vec![Change { time_ns: 1, kind }] });
    assert_eq!(wish(&d, files[0].1.config.handle), 3);
}
