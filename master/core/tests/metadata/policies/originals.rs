//! What is restored resembles its original, and so do the directories above it.

use super::*;
use crate::driver::Queries;
use common::Code;
use common::wire::client_master::snapshots::{OriginalName, SnapshotChange};
use common::wire::client_master::{ACL_XATTRS, MasterRequest, Quota, SetTime};
use common::wire::path::entry_path;
use master_core::RULES;

const LETTER: &str = "/keep/ann/mail/letter";
/// An access control list for the mode 750 that lets user 9 in, and keeps the group out.
const ACL: [u8; 44] = [
    2, 0, 0, 0, 1, 0, 7, 0, 0, 0, 0, 0, 2, 0, 5, 0, 9, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 16, 0, 5, 0, 0, 0, 0,
    0, 32, 0, 0, 0, 0, 0, 0, 0,
];

fn give(d: &mut Driver, path: &str, mode: u32, user: u32) {
    done(
        d,
        Mutation::SetAttr {
            path: path.into(),
            mode: Some(mode),
            uid: Some(user),
            gid: Some(user),
            atime: SetTime::Keep,
            mtime: SetTime::Keep,
        },
    );
}

fn rights(d: &Driver, path: &str) -> (u32, u32) {
    let attr = d.state.lookup().stat(path.as_bytes()).unwrap();
    (attr.mode, attr.uid)
}

/// The rights and the settings of the directories above `LETTER`.
fn directories(d: &Driver) -> [String; 2] {
    ["/keep/ann", "/keep/ann/mail"].map(|path| {
        let acls = d.state.ask(MasterRequest::Xattrs { path: path.into() });
        let policy = d.state.ask(MasterRequest::Policy { path: path.into() });
        let quota = d.state.trees().usage_of(path.as_bytes()).unwrap().quota;
        format!("{:?} {acls:?} {policy:?} {quota:?}", rights(d, path))
    })
}

fn private_home(rules: u16) -> Driver {
    let mut d = world(rules);
    set_policy(&mut d, "/keep/ann", replication(2));
    done(
        &mut d,
        Mutation::SetQuota { path: "/keep/ann".into(), quota: Quota { entries: Some(9), bytes: None } },
    );
    put(&mut d, LETTER);
    give(&mut d, LETTER, 0o644, 7);
    give(&mut d, "/keep/ann", 0o700, 7);
    give(&mut d, "/keep/ann/mail", 0o750, 8);
    let path = "/keep/ann/mail".into();
    done(
        &mut d,
        Mutation::SetXattr { path, name: ACL_XATTRS[0].into(), value: Some(ACL.into()), there: None },
    );
    d
}

/// Deletes a name as a mount does, by the inode of its directory.
fn remove_by_inode(d: &mut Driver, path: &str) {
    let (directory, name) = path.rsplit_once('/').unwrap();
    let path = entry_path(id(d, directory), name.as_bytes());
    done(d, remove(path));
}

#[test]
fn undelete_brings_back_the_emptied_directories_above_a_file() {
    for rules in [15, RULES] {
        let mut d = private_home(rules);
        let before = directories(&d);
        [LETTER, "/keep/ann/mail", "/keep/ann"].into_iter().for_each(|path| remove_by_inode(&mut d, path));
        done(&mut d, undelete(LETTER));
        if rules == RULES {
            assert_eq!(directories(&d), before);
            assert_eq!(
                d.state.list_trash((0, FileId(0)), 9).len(),
                2,
                "other entries may need the originals"
            );
        } else {
            assert_eq!(rights(&d, "/keep/ann"), (0o755, 0), "earlier versions keep their effect");
        }
        d.reread();
    }
}

#[test]
fn undelete_makes_directories_like_those_of_a_tree_that_stays_in_the_trash() {
    let mut d = private_home(RULES);
    put(&mut d, "/keep/ann/mail/other");
    let before = directories(&d);
    done(&mut d, remove(LETTER));
    done(&mut d, remove("/keep/ann"));
    // A later directory with the same path was never above the file.
    done(&mut d, mkdir("/keep/ann/mail"));
    done(&mut d, remove("/keep/ann/mail"));
    done(&mut d, remove("/keep/ann"));
    done(&mut d, undelete(LETTER));
    assert_eq!(directories(&d), before);
    assert_eq!(bytes(&d, "/keep/ann"), FILE_BYTES);
    d.reread();
}

#[test]
fn undelete_finds_an_original_below_a_directory_that_it_has_made_before() {
    let mut d = private_home(RULES);
    put(&mut d, "/keep/ann/note");
    let before = directories(&d);
    [LETTER, "/keep/ann/note", "/keep/ann"].into_iter().for_each(|path| drop(done(&mut d, remove(path))));
    done(&mut d, undelete("/keep/ann/note"));
    done(&mut d, undelete(LETTER));
    assert_eq!(directories(&d), before);
}

#[test]
fn undelete_makes_a_directory_private_if_its_original_is_unknown() {
    let mut d = private_home(RULES);
    done(&mut d, remove(LETTER));
    done(&mut d, rename("/keep/ann", "/keep/former"));
    done(&mut d, undelete(LETTER));
    assert_eq!(
        rights(&d, "/keep/ann"),
        (0o700, 0),
        "the owner of a file may not have owned what was above it"
    );

    give(&mut d, "/keep/ann", 0o755, 7);
    done(&mut d, remove(LETTER));
    done(&mut d, rename("/keep/ann/mail", "/keep/ann/former"));
    done(&mut d, undelete(LETTER));
    assert_eq!(rights(&d, "/keep/ann/mail"), (0o700, 7));
    d.reread();
}

#[test]
fn undelete_makes_usual_directories_for_a_new_place_and_for_a_key() {
    let mut d = private_home(RULES);
    done(&mut d, remove(LETTER));
    done(&mut d, mkdir("/keep/new"));
    give(&mut d, "/keep/new", 0o777, 9);
    done(&mut d, remove("/keep/new"));
    done(&mut d, Mutation::Undelete { path: LETTER.into(), to: "/keep/new/letter".into() });
    assert_eq!(rights(&d, "/keep/new"), (0o755, 0));

    let key = entry_path(id(&d, "/keep"), b"new/letter");
    done(&mut d, remove(key));
    done(&mut d, rename("/keep/new", "/keep/former"));
    done(&mut d, undelete("/keep/new/letter"));
    assert_eq!(rights(&d, "/keep/new"), (0o755, 0));
    d.reread();
}

#[test]
fn a_refused_undelete_leaves_the_directories_in_the_trash() {
    let mut d = private_home(RULES);
    [LETTER, "/keep/ann/mail", "/keep/ann"].into_iter().for_each(|path| remove_by_inode(&mut d, path));
    done(&mut d, Mutation::SetQuota { path: "/keep".into(), quota: Quota { entries: Some(2), bytes: None } });
    assert_eq!(code(&d.mutate(undelete(LETTER))), Some(Code::QuotaExceeded));
    assert_eq!(d.state.list_trash((0, FileId(0)), 9).len(), 3);
    d.reread();
}

fn manage(path: &str, change: SnapshotChange) -> Mutation {
    Mutation::ManageSnapshots { path: path.into(), change: Box::new(change) }
}

#[test]
fn a_file_gets_the_stamp_and_the_home_of_its_original_whichever_name_comes_first() {
    let mut d = world(RULES);
    put(&mut d, "/keep/f");
    done(&mut d, link("/keep/f", "/scratch/f"));
    done(&mut d, Mutation::Snapshot { path: "/".into(), name: "s".into() });
    done(&mut d, remove("/keep/f"));
    done(&mut d, remove("/scratch/f"));

    let from = id(&d, "/.snapshot/s/keep/f");
    let begin =
        Mutation::BeginPut { path: "/scratch/f".into(), length: 0, chunk: false, near: String::new() };
    let MasterReply::AttrAndChunk { attr, .. } = done(&mut d, begin) else { panic!() };
    let file = attr.file;
    done(&mut d, manage("/", SnapshotChange::InheritStamp { file, from }));
    let add = Mutation::AddChunk { file, index: 0, declare: Default::default(), near: String::new() };
    let MasterReply::Chunk(chunk) = done(&mut d, add) else { panic!() };
    assert_eq!(wish(&d, chunk.config.handle), 3);
    let late = d.mutate(manage("/", SnapshotChange::InheritStamp { file, from }));
    assert_eq!(code(&late), Some(Code::BadArgument));

    let path = "/scratch/f".into();
    let owner = Owner::default();
    done(
        &mut d,
        Mutation::Publish { file, path, length: 5, mode: 0o600, owner, mtime_ns: 1, parents: false },
    );
    done(&mut d, link("/scratch/f", "/keep/f"));
    for (path, in_keep) in [("/scratch", 0), ("/keep", 5), ("/scratch", 5)] {
        let from = Some(OriginalName { file: from, directory: id(&d, &format!("/.snapshot/s{path}")) });
        done(&mut d, manage(path, SnapshotChange::InheritHome { file, from }));
        assert_eq!(bytes(&d, "/keep"), in_keep, "after {path}");
    }
    d.reread();
}

#[test]
fn a_received_file_gets_the_replicas_that_each_of_its_names_asks_for() {
    let mut d = world(RULES);
    let handle = put(&mut d, "/scratch/f");
    let change = SnapshotChange::InheritHome { file: id(&d, "/scratch/f"), from: None };
    assert_eq!(code(&d.mutate(manage("/keep", change.clone()))), Some(Code::NotFound));
    done(&mut d, link("/scratch/f", "/keep/f"));
    done(&mut d, manage("/keep", change.clone()));
    done(&mut d, manage("/scratch", change));
    assert_eq!(wish(&d, handle), 3);
    d.reread();
}
