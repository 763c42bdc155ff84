//! What happens to a file when another one takes its name.

use crate::driver::{Driver, Queries, code, create};
use common::wire::client_master::{KEEP_ATTRIBUTES, MasterReply, Mutation, Owner, Policy, SetTime};
use common::{Code, FileId};
use master_core::{Command, RULES};

/// Stores an empty file, as `cairn put` does.
fn put(d: &mut Driver, path: &str) -> Option<Code> {
    put_with(d, path, 0o644 | KEEP_ATTRIBUTES, Owner::default())
}

fn put_with(d: &mut Driver, path: &str, mode: u32, owner: Owner) -> Option<Code> {
    let new = d.mutate(Mutation::CreateUnnamed { like: b"/".into(), chunk: false, near: String::new() });
    let MasterReply::AttrAndChunk { attr, .. } = new else { panic!("{new:?}") };
    let file = attr.file;
    let path = path.into();
    let length = 0;
    let mtime_ns = 1;
    let parents = false;
    code(&d.mutate(Mutation::Publish { file, path, length, mode, owner, mtime_ns, parents }))
}

fn trash(d: &Driver) -> Vec<Vec<u8>> {
    d.state.list_trash((0, FileId(0)), 100).into_iter().map(|entry| entry.path).collect()
}

#[test]
fn files_replaced_by_a_command_go_to_the_trash_and_those_replaced_by_a_program_do_not() {
    let mut d = Driver::at_rules(2);
    d.servers(&["r1", "r2", "r3"], |_| 0);
    assert_eq!([put(&mut d, "/put"), put(&mut d, "/put")], [None; 2]);
    assert!(trash(&d).is_empty(), "earlier versions do not use the trash here");
    d.apply(Command::Rules { number: RULES });

    assert_eq!(put(&mut d, "/put"), None);
    assert_eq!(trash(&d), [b"/put"]);
    for path in ["/a", "/b", "/moved", "/saved"] {
        d.mutate(create(path, false));
    }
    let moved = Mutation::Replace { from: b"/a".into(), to: b"/moved".into() };
    assert_eq!(code(&d.mutate(moved)), None);
    let saved = Mutation::Rename { from: b"/b".into(), to: b"/saved".into(), replace: true };
    assert_eq!(code(&d.mutate(saved)), None);
    assert_eq!(trash(&d), [&b"/put"[..], b"/moved"]);

    let back = Mutation::Undelete { path: b"/put".into(), to: b"/old".into() };
    assert_eq!(code(&d.mutate(back)), None);
    let policy = Policy { trash: Some(false), ..Policy::default() };
    d.mutate(Mutation::SetPolicy { path: b"/".into(), policy });
    assert_eq!(put(&mut d, "/put"), None);
    assert_eq!(trash(&d), [b"/moved"]);
    d.state.check();
    d.reread();
}

#[test]
fn new_contents_leave_owner_mode_attributes_and_other_names_as_they_are() {
    let mut d = Driver::new();
    for dir in ["/d", "/e"] {
        let path = dir.into();
        d.mutate(Mutation::Mkdir { path, parents: false, mode: 0o755, owner: Owner::default() });
    }
    d.mutate(create("/d/a", false));
    for name in ["/d/b", "/e/c"] {
        assert_eq!(code(&d.mutate(Mutation::Link { from: b"/d/a".into(), to: name.into() })), None);
    }
    let mode = Some(0o4640);
    let uid = Some(7);
    let gid = Some(8);
    let keep = SetTime::Keep;
    d.mutate(Mutation::SetAttr { path: b"/d/a".into(), mode, atime: keep, mtime: keep, uid, gid });
    let path = b"/d/a".to_vec();
    let name = b"user.x".to_vec();
    let value = Some(b"1".to_vec());
    d.mutate(Mutation::SetXattr { path, name, value, there: None });
    let before = d.state.lookup().stat(b"/d/a").unwrap();

    assert_eq!(put(&mut d, "/e/c"), None);
    let now = ["/d/a", "/d/b", "/e/c"].map(|path| d.state.lookup().stat(path.as_bytes()).unwrap());
    assert!(now[0].file != before.file && now.iter().all(|attr| attr.file == now[0].file));
    assert_eq!((now[0].mode, now[0].uid, now[0].gid, now[0].links), (0o4640, 7, 8, 3));
    assert_eq!(d.state.trees().xattrs(b"/d/a").unwrap(), [(b"user.x".to_vec(), b"1".to_vec())]);
    assert_eq!(trash(&d), [b"/e/c"], "the old contents can be restored");
    d.state.check();

    // Only root may write a program that runs with the rights of another user.
    let other = Owner { uid: 9, gid: 9 };
    assert_eq!(put_with(&mut d, "/d/a", 0o6777 | KEEP_ATTRIBUTES, other), None);
    let now = d.state.lookup().stat(b"/d/a").unwrap();
    assert_eq!((now.mode, now.uid), (0o640, 7));

    // Programs of earlier builds want the mode that they send, and only for this name.
    assert_eq!(put_with(&mut d, "/d/a", 0o600, other), None);
    let secret = d.state.lookup().stat(b"/d/a").unwrap();
    assert_eq!((secret.mode, secret.uid, secret.links), (0o600, 9, 1));
    assert_eq!(d.state.lookup().stat(b"/d/b").unwrap().file, now.file);
    d.state.check();
    d.reread();
}
