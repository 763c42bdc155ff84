//! The directories above a file: those through which a file handle reaches it, and those that give it policies.

use crate::driver::{Driver, code, create};
use common::wire::client_master::{ExpectedKind, MasterReply, MasterRequest, Mutation, Policy};
use common::wire::erasure::ErasurePolicy;
use common::{Code, FileId};
use master_core::{RULES, erasure_report};

fn change(d: &mut Driver, mutation: Mutation) {
    assert_eq!(code(&d.mutate(mutation)), None);
}

fn link(from: &str, to: &str) -> Mutation {
    Mutation::Link { from: from.into(), to: to.into() }
}

fn remove(path: &str) -> Mutation {
    Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything }
}

#[test]
fn exactly_the_inodes_with_a_path_from_the_root_have_a_parent() {
    let mut d = Driver::new();
    for path in ["/in/d/f", "/in/deleted", "/in/tree/f", "/out/f", "/out/linked"] {
        change(&mut d, create(path, false));
    }
    let snapshot = |path: &str| Mutation::Snapshot { path: path.into(), name: "s".into() };
    for mutation in [
        link("/out/linked", "/in/g"),
        snapshot("/"),
        snapshot("/in/d"),
        remove("/in/deleted"),
        remove("/in/tree"),
    ] {
        change(&mut d, mutation);
    }
    let id = |path: &str| d.state.lookup().stat(path.as_bytes()).unwrap().file;
    let paths = [
        "/in/d",
        "/in/d/f",
        "/in/g",
        "/in/.snapshot",
        "/in/d/.snapshot",
        "/in/d/.snapshot/s",
        "/in/d/.snapshot/s/f",
    ];
    for snapshot in [0, 1, 2, 3, FileId::SNAPSHOT_MAX] {
        for file in (0..20).map(|number| FileId(number).in_snapshot(snapshot)) {
            let path = paths.iter().find(|path| id(path) == file);
            let expected = path.map(|path| MasterReply::Parent(id(path.rsplit_once('/').unwrap().0)));
            let answer = d.state.answer(None, MasterRequest::Parent { root: id("/in"), file });
            assert_eq!(answer.map_err(|why| why.code), expected.ok_or(Code::NoSuchFileId), "{file}");
        }
    }
}

#[test]
fn a_hard_link_keeps_its_policies_when_its_first_directory_is_deleted() {
    for (rules, replication) in [(13, 3), (14, 4), (RULES, 4)] {
        let mut d = Driver::at_rules(rules);
        let policy = Policy { replication: Some(4), ..Policy::default() };
        for mutation in [
            create("/p/d/f", false),
            Mutation::SetPolicy { path: "/p".into(), policy },
            Mutation::SetErasure { path: "/p".into(), policy: Some(ErasurePolicy::Off) },
            link("/p/d/f", "/p/g"),
            remove("/p/d"),
        ] {
            change(&mut d, mutation);
        }
        let answer = d.state.answer(None, MasterRequest::Policy { path: "/p/g".into() });
        let Ok(MasterReply::Policy(policy)) = answer else { panic!("{answer:?}") };
        assert_eq!(policy.replication, Some(4));
        assert!(erasure_report(d.state.contents(), b"/p/g").unwrap().policy.is_some());
        // Only what a log entry does depends on the version.
        d.servers(&["r"; 4], |_| 0);
        let put = Mutation::CreateUnnamed { like: "/p/g".into(), chunk: true, near: String::new() };
        let MasterReply::AttrAndChunk { chunk: Some(chunk), .. } = d.mutate(put) else { panic!() };
        assert_eq!(chunk.config.members.len(), replication);
    }
}
