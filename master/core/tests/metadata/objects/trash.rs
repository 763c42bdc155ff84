//! Objects in the trash.

use super::*;

#[test]
fn objects_of_a_deleted_bucket_are_restored_by_their_paths() {
    let mut o = Objects::new();
    o.trash = true;
    o.put("x/k", 7).unwrap();
    assert_eq!(o.delete("x/k"), None);
    o.bucket.path = "/".into();
    assert_eq!(o.delete_one(Deletion::EmptyDirectory("b".into())), None);
    o.d.apply(Command::Expire { before: ExpiryCutoffs::default(), budget: 100 });
    o.other(Mutation::Undelete { path: "/b/x/k".into(), to: "/b/x/k".into() });
    o.expire();
    assert_eq!(o.stat("b/x/k").unwrap().info.version.length, 7);
}

#[test]
fn a_limited_client_restores_an_object_whose_bucket_is_above_its_directory() {
    let mut o = Objects::new();
    o.trash = true;
    o.mkdir("/b/team");
    o.use_client("/b/team");
    let limited = o.by.take();
    for key in ["team/x/k", "team2/k"] {
        o.put(key, 7).unwrap();
        assert_eq!(o.delete(key), None);
    }
    o.by = limited;
    let listed = o.d.state.answer(o.by.as_ref(), MasterRequest::Trash { after: (0, FileId(0)), limit: 9 });
    let Ok(MasterReply::Trash(entries)) = listed else { panic!("{listed:?}") };
    assert_eq!(Vec::from_iter(entries.iter().map(|entry| &entry.path[..])), [b"/b/team/x/k"]);
    let undelete = |path: &str| Mutation::Undelete { path: path.into(), to: "/b/team/back".into() };
    assert!(o.change(undelete("/b/team2/k")).is_err());
    o.change(undelete("/b/team/x/k")).unwrap();
    assert_eq!(o.stat("team/back").unwrap().info.version.length, 7);
}
