//! Tests of restoring files that a command has replaced.

use crate::support::test_cluster::TestCluster;
use std::os::unix::fs::PermissionsExt;

#[test]
#[ignore = "second tier: it takes long"]
fn a_replaced_file_can_be_restored_under_another_name() {
    let c = TestCluster::start(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    let local = c.cluster.dir().join("local");
    let put = |text: &str, path: &str| {
        std::fs::write(&local, text).unwrap();
        c.ok(&["put", local.to_str().unwrap(), path]);
    };
    put("first", "/a");
    put("second", "/a");
    put("third", "/b");
    c.ok(&["mv", "/b", "/a"]);
    assert_eq!(c.ok(&["cat", "/a"]), b"third");

    let refused = String::from_utf8(c.cairn(&["undelete", "/a"]).stderr).unwrap();
    assert!(refused.contains("already exists") && refused.contains("cairn undelete /a OTHER"), "{refused}");
    c.ok(&["undelete", "/a", "/second"]);
    c.ok(&["undelete", "/a", "/first"]);
    assert_eq!(c.ok(&["cat", "/first", "/second", "/a"]), b"firstsecondthird");

    // Replaced files are not restored with their directory, and are not reported as missing.
    c.ok(&["mkdir", "/d"]);
    put("old", "/d/f");
    put("new", "/d/f");
    c.ok(&["rm", "-r", "/d"]);
    c.ok(&["undelete", "/d"]);
    assert_eq!(c.ok(&["cat", "/d/f"]), b"new");
}

/// Like `rm -r` on a mount: entry by entry, each by the inode of its directory.
fn delete(c: &TestCluster, paths: &[&str]) {
    for path in paths {
        let (directory, name) = path.rsplit_once('/').unwrap();
        let directory = if directory.is_empty() { "/" } else { directory };
        let directory = c.runtime.block_on(c.client.lookup(directory.as_bytes())).unwrap().file;
        let path = common::wire::path::entry_path(directory, name.as_bytes());
        c.runtime.block_on(c.client.unlink(&path, false)).unwrap();
    }
}

#[test]
#[ignore = "second tier: it takes long"]
fn everything_that_stood_at_a_path_comes_back() {
    let c = TestCluster::start(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    let log = std::fs::metadata(c.cluster.dir().join("m1/log.txt")).unwrap();
    assert_eq!(log.permissions().mode() & 0o777, 0o600, "the log contains names of files");

    // All names of a file.
    c.ok(&["mkdir", "-p", "/p/sub"]);
    c.ok(&["append", "/p/a", "x"]);
    c.ok(&["ln", "/p/a", "/p/sub/b"]);
    delete(&c, &["/p/a", "/p/sub/b", "/p/sub", "/p"]);
    let trash = String::from_utf8(c.ok(&["undelete"])).unwrap();
    assert!(trash.contains("  /p/sub/b\n"), "{trash}");
    c.ok(&["undelete", "/p"]);
    assert_eq!(c.ok(&["cat", "/p/a", "/p/sub/b"]), b"xx");

    // A file that a symbolic link has replaced.
    c.ok(&["append", "/f", "y"]);
    c.ok(&["ln", "-sf", "/p/a", "/f"]);
    c.ok(&["undelete", "/f", "/old"]);
    assert_eq!(c.ok(&["cat", "/f", "/old"]), b"xy");

    // The contents of a directory with snapshots, which stays.
    c.ok(&["mkdir", "-p", "/w/sub"]);
    c.ok(&["append", "/w/sub/a", "z"]);
    c.ok(&["snapshot", "create", "/w", "s"]);
    delete(&c, &["/w/sub/a", "/w/sub"]);
    let said = String::from_utf8(c.ok(&["undelete", "/w"])).unwrap();
    assert_eq!(said, "restored 2 entries that were deleted in /w\n");
    assert_eq!(c.ok(&["cat", "/w/sub/a"]), b"z");
    let refused = String::from_utf8(c.cairn(&["undelete", "/w"]).stderr).unwrap();
    assert!(refused.contains("nothing in the trash matches"), "{refused}");
}
