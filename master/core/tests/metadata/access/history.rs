//! Clients that cannot destroy history.

use crate::access::{admit, admitted, closed, closed_at, member, tell};
use crate::driver::{Driver, code, create};
use common::wire::access::{HISTORY_RULES, Role, StoreRight};
use common::wire::client_master::{ExpectedKind, Mutation, NameChange, Policy};
use common::wire::objects::{BucketRef, Condition, DeleteObjects, Deletion, PutObject, Source, UPLOADS};
use common::*;
use master_core::{AccessCommand, Command, ExpiryCutoffs, Need};

const KEY: u8 = 40;

fn keeper_of(root: FileId) -> Role {
    Role::HistoryKeeper { root, ms: None }
}

/// A cluster with a client that keeps history. The trash is off in `/scratch`, and on again in
/// `/scratch/kept`.
fn world() -> (Driver, ClientNumber) {
    let mut d = closed();
    tell(&mut d, AccessCommand::AddSecret { secret: Secret(vec![7; 32]) });
    let part = format!("/data/{UPLOADS}/u/part");
    for path in ["/data/a", "/data/b", "/data/dir/c", "/scratch/d", "/scratch/kept/e", &part] {
        assert_eq!(code(&d.mutate(create(path, false))), None);
    }
    for (path, trash) in [("/scratch", false), ("/scratch/kept", true)] {
        let policy = Policy { trash: Some(trash), ..Policy::default() };
        assert_eq!(code(&d.mutate(Mutation::SetPolicy { path: path.into(), policy })), None);
    }
    let Principal::Client(client) = admitted(&tell(&mut d, admit(KEY, keeper_of(FileId::ROOT), None))) else {
        panic!("it is no client")
    };
    (d, client)
}

fn rename(from: &str, to: &str) -> Mutation {
    Mutation::Rename { from: from.into(), to: to.into(), replace: true }
}

fn unlink(path: &str) -> Mutation {
    Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything }
}

fn bucket(path: &str) -> BucketRef {
    BucketRef { path: path.into(), s3_key: None }
}

fn put(key: &str, source: Source) -> Mutation {
    let attributes = vec![];
    let condition = Condition::Any;
    let bucket = bucket("/");
    let key = key.into();
    Mutation::PutObject(Box::new(PutObject {
        bucket,
        key,
        source,
        attributes,
        tag: None,
        condition,
        trash: false,
    }))
}

fn delete(deletion: Deletion) -> Mutation {
    Mutation::DeleteObjects(DeleteObjects {
        bucket: bucket("/data"),
        deletions: vec![deletion],
        trash: false,
    })
}

#[test]
fn whatever_it_deletes_or_replaces_can_be_restored() {
    let by_user = NameChange::Rename { from: "/data/b".into(), to: "/data/a".into(), replace: true };
    let upload = format!("/data/{UPLOADS}/u");
    for (change, path) in [
        (rename("/data/b", "/data/a"), "/data/a"),
        (Mutation::ByUser { user: 0, change: by_user }, "/data/a"),
        (unlink("/scratch/d"), "/scratch/d"),
        (put("data/a", Source::Empty), "/data/a"),
        (delete(Deletion::Key { key: "a".into(), condition: Condition::Any }), "/data/a"),
        (delete(Deletion::Upload("u".into())), &upload),
    ] {
        for is_keeper in [true, false] {
            let (mut d, client) = world();
            let before = d.state.lookup().stat(path.as_bytes()).unwrap().file;
            // An earlier change of the client has no effect on those of others.
            assert_eq!(code(&d.mutate_for(client, create("/new", false))), None);
            let done =
                if is_keeper { d.mutate_for(client, change.clone()) } else { d.mutate(change.clone()) };
            assert_eq!(code(&done), None, "{change:?}");
            d.apply(Command::Expire {
                before: ExpiryCutoffs { orphans_ns: u64::MAX, ..Default::default() },
                budget: 100,
            });
            d.state.check();
            let restore = Mutation::Undelete { path: path.into(), to: "/restored".into() };
            let refusal = code(&d.mutate_for(client, restore));
            assert_eq!(refusal, (!is_keeper).then_some(Code::NotInTrash), "{change:?}");
            assert_eq!(
                d.state.lookup().stat(b"/restored").ok().map(|attr| attr.file),
                is_keeper.then_some(before)
            );
        }
    }
}

#[test]
fn it_can_neither_destroy_history_nor_have_others_do_so() {
    let (mut d, client) = world();
    let path = b"/data/dir".to_vec();
    let name = b"s".to_vec();
    assert_eq!(code(&d.mutate(Mutation::Snapshot { path: path.clone(), name: name.clone() })), None);
    assert_eq!(code(&d.mutate(unlink("/data/b"))), None);
    let inode = |path: &str| d.state.lookup().stat(path.as_bytes()).unwrap().file;
    let file = inode("/data/a");
    let upload = inode(&format!("/data/{UPLOADS}/u"));
    for change in [
        Mutation::DeleteSnapshot { path: path.clone(), name },
        Mutation::Snapshot { path: path.clone(), name: b"t".to_vec() },
        Mutation::EmptyTrash { before_ns: u64::MAX },
        Mutation::SetPolicy { path, policy: Policy { trash: Some(false), ..Policy::default() } },
        rename("/data/a", "/scratch/a"),
        rename("/data/a", "/scratch/kept/a"),
        rename("/data/dir", "/data/other"),
        rename("/data", "/other"),
        rename("/data", "/scratch/data"),
        rename("/data/a", &format!("@{upload}/a")),
        rename("/scratch/kept", &format!("/scratch/{UPLOADS}")),
        Mutation::Replace { from: "/data/a".into(), to: "/scratch/d".into() },
        Mutation::Link { from: format!("@{file}").into(), to: "/scratch/a".into() },
        Mutation::Exchange { a: "/scratch/d".into(), b: "/data/a".into() },
        Mutation::Undelete { path: "/data/b".into(), to: "/scratch/new/b".into() },
        put("scratch/new/a", Source::Moved { from: "data/a".into() }),
    ] {
        assert_eq!(code(&d.mutate_for(client, change.clone())), Some(Code::NoRight), "{change:?}");
    }
    assert_eq!(code(&d.mutate_for(client, unlink("/data"))), Some(Code::HasSnapshots));
    for change in
        [rename("/scratch/d", "/scratch/f"), rename("/scratch/f", "/data/f"), rename("/data/a", "/a")]
    {
        assert_eq!(code(&d.mutate_for(client, change.clone())), None, "{change:?}");
    }
    let caller = member(Principal::Client(client), KEY);
    assert!(
        d.state.access().authorize(&caller, Need::ChangeMembers, 0).is_err(),
        "it adds no clients or S3 keys"
    );
}

#[test]
fn it_stays_limited_until_it_is_removed() {
    let (mut d, client) = world();
    let who = Principal::Client(client);
    for state in [d.reread(), d.state.clone().without_secrets()] {
        assert_eq!(state.access().limits_of(&member(who, KEY)).map(|by| by.root), Some(FileId::ROOT));
        assert!(state.access().list_for_stores().clients.contains(&(client, StoreRight::Capability)));
        assert!(state.access().needs_secret(u64::MAX));
    }
    tell(&mut d, AccessCommand::Remove { who });
    assert_eq!(d.state.access().history_keepers().count(), 0);
}

#[test]
fn it_is_not_added_while_a_master_could_take_it_for_another_client() {
    let mut d = closed_at(HISTORY_RULES - 1);
    tell(&mut d, AccessCommand::AddSecret { secret: Secret(vec![7; 32]) });
    assert_eq!(code(&tell(&mut d, admit(KEY, keeper_of(FileId::ROOT), None))), Some(Code::UnknownVersion));
}
