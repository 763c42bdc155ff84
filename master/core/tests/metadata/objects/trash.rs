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
    o.d.apply(Command::Expire { before: ExpiredBefore::default(), budget: 100 });
    o.other(Mutation::Undelete { path: "/b/x/k".into(), to: "/b/x/k".into() });
    o.expire();
    assert_eq!(o.stat("b/x/k").unwrap().info.version.length, 7);
}
