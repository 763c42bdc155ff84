//! What the deleted files and the extended attributes of a tenant cost.

use super::*;
use common::ClientId;
use common::wire::delegation::{Change, ChangeKind, DelegationRequest, Place};

type Deletion = fn(&mut Cluster);

/// Ways to take the name of `/q/d/f`.
const DELETIONS: [Deletion; 5] = [
    |c| c.delete("/q/d/f"),
    |c| c.delete("/q/d"),
    |c| {
        c.change(create("/q/new", false));
        c.change(rename("/q/new", "/q/d/f"));
    },
    |c| {
        c.change(Mutation::SetPolicy {
            path: "/q".into(),
            policy: Policy { trash: Some(false), ..Policy::default() },
        });
        c.delete("/q/d");
    },
    |c| {
        let holder = ClientId(9);
        let directory = c.d.state.lookup().stat(b"/q/d").unwrap().file;
        let unlink =
            Change { time_ns: 5, kind: ChangeKind::Unlink { place: Place { directory, name: "f".into() } } };
        for request in [
            DelegationRequest::Begin { holder, name: String::new() },
            DelegationRequest::DelegateUnderQuota { holder, directory },
            DelegationRequest::Batch { holder, number: 1, changes: vec![unlink] },
            DelegationRequest::End { holder },
        ] {
            c.change(Mutation::Delegation(request));
        }
    },
];

/// Large enough for write-behind.
const LIMIT: u64 = 300 * MIB;

#[test]
fn a_deleted_file_cannot_grow_beyond_its_quota() {
    for (n, delete) in DELETIONS.into_iter().enumerate() {
        for is_reported in [false, true] {
            let mut c = Cluster::new();
            c.limit("/q", None, Some(LIMIT));
            let file = c.write("/q/d/f", 0);
            delete(&mut c);
            if is_reported {
                c.report_open(file);
            }
            assert_eq!(c.grow(file, 2 * LIMIT), LIMIT, "deletion {n}, {is_reported}");
            c.d.state.check();
        }
    }
}

#[test]
fn a_deleted_file_counts_for_as_long_as_it_is_reported_open() {
    for (n, delete) in DELETIONS.into_iter().enumerate() {
        let mut c = Cluster::new();
        c.limit("/q", None, Some(LIMIT));
        let file = c.write("/q/d/f", 4 * MIB);
        delete(&mut c);
        assert_eq!(c.free("/q"), LIMIT, "saving by rename must fit; deletion {n}");
        for _ in 0..3 {
            c.report_open(file);
            c.wait(GRACE_MS - 2);
            assert_eq!(c.free("/q"), LIMIT - 4 * MIB, "deletion {n}");
        }
        assert_eq!(c.refusal(begin_put("/q/other", LIMIT - MIB)), OVER_QUOTA);
        c.wait(2);
        assert_eq!((c.free("/q"), c.attr(file).is_some()), (LIMIT, true), "deletion {n}");
    }
}

#[test]
fn an_open_file_counts_once_when_it_is_restored_or_its_tree_goes() {
    for path in ["/q/d/sub/f", "/q/d"] {
        let mut c = Cluster::new();
        c.limit("/q", None, Some(5 * MIB));
        let file = c.write("/q/d/sub/f", 4 * MIB);
        c.delete(path);
        c.report_open(file);
        c.change(undelete(path));
        assert_eq!(c.free("/q"), MIB);
        c.delete(path);
        c.change(Mutation::EmptyTrash { before_ns: u64::MAX });
        for _ in 0..3 {
            c.report_open(file);
            c.wait(GRACE_MS / 2);
            assert_eq!(c.accounts("/q"), Accounts { open_deleted: 4 * MIB, ..Accounts::default() });
        }
    }
}

#[test]
fn the_trash_of_a_quota_keeps_as_much_again_and_that_of_others_stays() {
    let mut c = Cluster::new();
    // The tenants lie below a common quota, which the deleted files of one of them exceed.
    c.limit("/t", None, Some(30 * MIB));
    c.limit("/t/a", None, Some(10 * MIB));
    c.limit("/t/b", None, Some(10 * MIB));
    let others = ["/free", "/t/f", "/t/b/f"].map(String::from);
    for path in others.iter().cloned().chain((0..10).map(|n| format!("/t/a/{n}"))) {
        c.write(&path, 4 * MIB);
        c.delete(&path);
    }
    c.wait(GRACE_MS - 2);
    assert_eq!(c.trash().len(), 13, "programs may have them open");
    c.wait(2);
    assert_eq!(c.trash(), [&others[..], &["/t/a/8".into(), "/t/a/9".into()]].concat());
    assert_eq!((c.accounts("/t/a").trash, c.accounts("/t").trash), (8 * MIB, 16 * MIB));
    c.limit("/t", None, Some(1));
    c.wait(1);
    assert_eq!(c.trash().len(), 5, "each tenant has its own limit");
    c.limit("/t/a", None, Some(1));
    c.wait(1);
    assert_eq!(c.trash()[3..], ["/t/a/9"], "the newest entry keeps its time");
}

#[test]
fn the_trash_of_a_quota_has_at_most_as_many_entries_as_it_allows() {
    let mut c = Cluster::new();
    c.limit("/q", Some(3), None);
    c.change(create("/q/f", false));
    for n in 0..5 {
        c.change(Mutation::Link { from: "/q/f".into(), to: format!("/q/link{n}").into() });
        c.delete(&format!("/q/link{n}"));
    }
    c.wait(GRACE_MS);
    assert_eq!(c.trash(), ["/q/link2", "/q/link3", "/q/link4"]);
    for tree in ["/q/a", "/q/b"] {
        c.change(create(&format!("{tree}/f"), false));
        c.delete(tree);
    }
    c.wait(GRACE_MS);
    assert_eq!((c.trash(), c.d.state.lookup().stat(b"/q/f").unwrap().links), (vec!["/q/b".to_owned()], 1));
}

#[test]
fn extended_attributes_count_wherever_their_files_go() {
    let mut c = Cluster::new();
    c.limit("/q", None, Some(50_000));
    for path in ["/q/a", "/q/b", "/d/c"] {
        c.change(create(path, false));
    }
    c.change(set_xattr("/q/a", "user.x", Some(30_000)));
    c.change(set_xattr("/d/c", "user.x", Some(30_000)));
    assert_eq!(c.free("/q"), 20_000);
    let link = Mutation::Link { from: "/d/c".into(), to: "/q/c".into() };
    for change in [set_xattr("/q/b", "user.x", Some(30_000)), rename("/d", "/q/d"), link] {
        assert_eq!(c.refusal(change), OVER_QUOTA);
    }
    c.change(set_xattr("/q/a", "user.x", Some(20_000)));
    c.change(rename("/d", "/q/d"));
    assert_eq!(c.free("/q"), 0);
    c.change(set_xattr("/q/d/c", "user.x", None));
    c.wait(1);
    assert_eq!(c.free("/q"), 30_000);
}

#[test]
fn deleted_files_cannot_fill_the_memory_of_the_masters_with_attributes() {
    let mut c = Cluster::new();
    c.limit("/q", Some(10), Some(100_000));
    let is_stored = |c: &mut Cluster| {
        c.change(create("/q/f", false));
        let refusal = c.refusal(set_xattr("/q/f", "user.x", Some(30_000)));
        c.delete("/q/f");
        refusal.is_none()
    };
    assert_eq!((0..9).filter(|_| is_stored(&mut c)).count(), 4);
    c.wait(GRACE_MS);
    assert!(is_stored(&mut c));
}

#[test]
fn an_upgrade_counts_old_attributes_and_deletes_nothing() {
    let mut c = Cluster::at_rules(Feature::Ledger.version() - 1);
    c.limit("/q", Some(2), Some(1000));
    for n in 0..5 {
        c.write(&format!("/q/{n}"), 900);
        c.delete(&format!("/q/{n}"));
    }
    c.change(create("/q/f", false));
    c.change(set_xattr("/q/f", "user.x", Some(2000)));
    assert_eq!((c.free("/q"), c.refusal(begin_put("/q/g", 0))), (1000, Some(Code::UnknownVersion)));
    c.d.apply(Command::Rules { number: RULES });
    c.wait(GRACE_MS);
    assert_eq!((c.free("/q"), c.trash().len()), (0, 5));
    assert_eq!(c.accounts(""), Accounts { files: 2000, trash: 4500, ..Accounts::default() });
}
