//! What is in the trash, and its end.

use super::posix::{attr, link, mkdir, unlink};
use crate::driver::{Driver, Queries, code, create};
use common::wire::access::LIMITS_RULES;
use common::wire::client_master::{ExpectedKind, Mutation, Owner, SetTime};
use common::wire::delegation::{Change, ChangeKind, DelegationRequest, Place};
use common::wire::path::entry_path;
use common::{ClientId, Code, FileId};
use master_core::{Command, ExpiryCutoffs, RULES};

fn paths(d: &Driver) -> Vec<String> {
    let trash = d.state.list_trash((0, FileId(0)), 100).into_iter();
    trash.map(|entry| String::from_utf8(entry.path).unwrap()).collect()
}

fn undelete(d: &mut Driver, path: &str) -> Option<Code> {
    code(&d.mutate(Mutation::Undelete { path: path.into(), to: path.into() }))
}

/// A directory with a file that has two names in it, deleted like `rm -rf` on a mount: entry by entry, each
/// by the inode of its directory.
fn deleted_directory() -> Driver {
    let mut d = Driver::new();
    let dir = attr(&d.mutate(mkdir("/p"))).file;
    d.mutate(create("/p/a", false));
    d.mutate(link("/p/a", "/p/b"));
    for path in [entry_path(dir, b"a"), entry_path(dir, b"b"), entry_path(FileId::ROOT, b"p")] {
        d.mutate(Mutation::Unlink { path, recursive: false, only: ExpectedKind::Anything });
    }
    d
}

#[test]
fn each_name_of_a_deleted_file_is_found_by_its_old_path_and_restored() {
    for first in ["/p", "/p/a", "/p/b"] {
        let mut d = deleted_directory();
        assert_eq!(paths(&d), ["/p/a", "/p/b", "/p"]);
        d.state.check();
        d.reread();
        let others = ["/p/a", "/p/b"].into_iter().filter(|path| *path != first);
        for path in [first].into_iter().chain(others) {
            assert_eq!(undelete(&mut d, path), None, "{path} after {first}");
        }
        assert_eq!(d.state.lookup().stat(b"/p/a").unwrap(), d.state.lookup().stat(b"/p/b").unwrap());
        assert_eq!(d.state.lookup().stat(b"/p/a").unwrap().links, 2);
        d.state.check();
    }
}

/// Anybody can nest directories deeper than a path can be.
#[test]
#[ignore = "second tier: it takes long"]
fn a_deep_tree_that_was_deleted_from_below_can_be_listed_and_restored() {
    let mut d = Driver::new();
    let mut at = FileId::ROOT;
    let mut above = vec![];
    // Deeper than a path can be.
    for _ in 0..common::limits::PATH_BYTES_MAX * 3 / 4 {
        let path = entry_path(at, b"x");
        at = attr(&d.mutate(mkdir(str::from_utf8(&path).unwrap()))).file;
        above.push(path);
    }
    for path in above.into_iter().rev() {
        d.mutate(Mutation::Unlink { path, recursive: false, only: ExpectedKind::Anything });
    }
    assert_eq!(paths(&d).len(), 100);
    for path in ["/x", "/x/x", "/x/x/x"] {
        assert_eq!(undelete(&mut d, path), None, "{path}");
    }
}

/// A mount that delays its changes sends many in one log entry.
#[test]
fn names_that_are_deleted_in_one_batch_are_all_kept() {
    let mut d = Driver::new();
    let directory = attr(&d.mutate(mkdir("/p"))).file;
    d.mutate(create("/p/a", false));
    for name in ["/p/b", "/p/c"] {
        d.mutate(link("/p/a", name));
    }
    let holder = ClientId(9);
    let unlink = |directory, name: &str| Change {
        time_ns: 5,
        kind: ChangeKind::Unlink { place: Place { directory, name: name.into() } },
    };
    let changes = ["a", "b", "c"].map(|name| unlink(directory, name)).into_iter();
    let changes = changes.chain([unlink(FileId::ROOT, "p")]).collect();
    for request in [
        DelegationRequest::Begin { holder, name: String::new() },
        DelegationRequest::Delegate { holder, directory: FileId::ROOT },
        DelegationRequest::Delegate { holder, directory },
        DelegationRequest::Batch { holder, number: 1, changes },
        DelegationRequest::End { holder },
    ] {
        assert_eq!(code(&d.mutate(Mutation::Delegation(request))), None);
    }
    let trash = d.state.list_trash((0, FileId(0)), 100);
    let last = trash.iter().map(|entry| entry.log_ns).max();
    assert_eq!(trash.iter().find(|entry| entry.path == b"/p").map(|entry| entry.log_ns), last);
    assert_eq!(["/p", "/p/a", "/p/b", "/p/c"].map(|path| undelete(&mut d, path)), [None; 4]);
    d.state.check();
}

#[test]
fn a_file_stays_until_its_last_name_leaves_the_trash() {
    let mut d = deleted_directory();
    let listed = d.state.list_trash((0, FileId(0)), 100);
    let file = listed[0].file;
    for (entry, is_there) in listed.iter().zip([true, false]) {
        let before = ExpiryCutoffs { trash_ns: entry.log_ns + 1, ..Default::default() };
        d.apply(Command::Expire { before, budget: 1 });
        d.state.check();
        assert_eq!(d.state.lookup().stat(&common::wire::path::inode_path(file)).is_ok(), is_there);
    }
    // A name that has expired does not matter to a file that has another one.
    d.mutate(create("/kept", false));
    d.mutate(link("/kept", "/gone"));
    d.mutate(unlink("/gone"));
    d.apply(Command::Expire {
        before: ExpiryCutoffs { trash_ns: u64::MAX, ..Default::default() },
        budget: 9,
    });
    assert_eq!((paths(&d).len(), d.state.lookup().stat(b"/kept").unwrap().links), (0, 1));
    d.state.check();
}

#[test]
fn a_file_that_a_symlink_replaces_goes_to_the_trash() {
    let mut d = Driver::at_rules(7);
    let replace = |d: &mut Driver| {
        d.mutate(create("/a", false));
        let path = "/a".into();
        let target = "x".into();
        let owner = Owner::default();
        d.mutate(Mutation::Symlink { path, target, parents: true, owner });
        d.mutate(unlink("/a"));
        paths(d)
    };
    assert_eq!(replace(&mut d), ["/a"], "log entries of earlier builds have their old effect");
    d.apply(Command::Rules { number: RULES });
    assert_eq!(replace(&mut d), ["/a"; 3]);
}

#[test]
fn the_change_time_of_a_file_never_goes_back_when_a_deleted_directory_with_another_name_of_it_expires() {
    let change_time = |rules: u16| {
        let mut d = Driver::at_rules(rules);
        d.mutate(create("/old/a", false));
        d.mutate(create("/kept/b", false));
        d.mutate(Mutation::Link { from: "/old/a".into(), to: "/kept/a".into() });
        let atime = SetTime::Keep;
        let mtime = SetTime::At(1);
        d.mutate(Mutation::SetAttr { path: "/old".into(), mode: None, atime, mtime, uid: None, gid: None });
        d.mutate(Mutation::Unlink { path: "/old".into(), recursive: true, only: ExpectedKind::Anything });
        assert_eq!(d.state.lookup().stat(b"/kept/a").unwrap().links, 2);
        let before = ExpiryCutoffs { trash_ns: u64::MAX, ..Default::default() };
        d.apply(Command::Expire { before, budget: 10 });
        let attr = d.state.lookup().stat(b"/kept/a").unwrap();
        assert_eq!(attr.links, 1);
        attr.ctime_ns
    };
    // All entries of the log have the time 5 here.
    assert_eq!(change_time(LIMITS_RULES), 5);
    assert_eq!(change_time(LIMITS_RULES - 1), 1, "log entries of earlier builds have their old effect");
}
