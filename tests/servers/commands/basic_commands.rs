//! The commands that people type every day: trees, quotas, names.

use crate::support::files::{seeded, tree};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

#[test]
fn trees_of_strange_names_come_back_as_they_went() {
    let c = TestCluster::start(3, 4);
    let from = c.scratch().join("from");
    std::fs::create_dir(&from).unwrap();
    let name = |bytes: &[u8]| from.join(std::ffi::OsStr::from_bytes(bytes));
    std::fs::write(name(b"empty"), b"").unwrap();
    std::fs::write(name(b"one"), b"1").unwrap();
    std::fs::write(name(b"with space"), seeded(70_000, 1)).unwrap();
    std::fs::write(name(b"line\nbreak"), seeded(4096, 2)).unwrap();
    std::fs::write(name("größe-☃".as_bytes()), seeded(1_048_577, 3)).unwrap();
    std::fs::write(name(b"no-utf8-\xff\xfe"), seeded(100, 4)).unwrap();
    std::fs::write(name(&[b'x'; 255]), seeded(300_000, 5)).unwrap();
    std::os::unix::fs::symlink("one", name(b"link")).unwrap();
    let deep = (0..40).fold(from.clone(), |p, i| p.join(format!("d{i}")));
    std::fs::create_dir_all(&deep).unwrap();
    std::fs::write(deep.join("bottom"), b"deep").unwrap();
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(name(b"one"), std::fs::Permissions::from_mode(0o640)).unwrap();
    let time = std::time::UNIX_EPOCH + Duration::new(1_000_000_000, 123_456_789);
    std::fs::File::open(name(b"one")).unwrap().set_modified(time).unwrap();
    c.ok(&["put".as_ref(), "-r".as_ref(), from.as_os_str(), "/t".as_ref()]);
    let to = c.scratch().join("to");
    c.ok(&["get".as_ref(), "-r".as_ref(), "/t".as_ref(), to.as_os_str()]);
    assert_eq!(tree(&from), tree(&to));
    // All chunks have three replicas on three racks.
    until("replicas are missing, or share a rack", || {
        let health = c.runtime.block_on(c.client.admin().health()).unwrap();
        health.lacking() + health.crowded == 0
    });
    let shown = c.ok(&["--json", "admin", "chunks", "/t/größe-☃"]);
    for line in String::from_utf8(shown).unwrap().lines() {
        let chunk: serde_json::Value = serde_json::from_str(line).unwrap();
        let mut racks: Vec<String> =
            chunk["replicas"].as_array().unwrap().iter().map(|r| r["rack"].to_string()).collect();
        racks.sort();
        racks.dedup();
        assert_eq!(racks.len(), 3, "{line}");
    }
}

#[test]
fn a_quota_holds_for_all_that_is_below_and_du_is_counted_as_it_changes() {
    let c = TestCluster::start(1, 3);
    let from = c.scratch().join("from");
    std::fs::write(&from, seeded(3 << 20, 1)).unwrap();
    c.ok(&["mkdir", "-p", "/q/sub"]);
    assert_eq!(c.ok(&["admin", "quota"]), b"no directory has a quota\n");
    assert_eq!(c.cairn(&["admin", "quota", "--remove"]).status.code(), Some(2), "that needs a directory");
    c.ok(&["admin", "quota", "/q", "--bytes", "8MiB"]);
    c.ok(&["admin", "quota", "/q", "--entries", "4"]);
    let put = |to: &str| c.cairn(&["put".as_ref(), from.as_os_str(), to.as_ref()]);
    assert!(put("/q/1").status.success() && put("/q/sub/2").status.success());
    let du =
        |path: &str| -> serde_json::Value { serde_json::from_slice(&c.ok(&["--json", "du", path])).unwrap() };
    assert_eq!((&du("/q")["bytes"], &du("/q")["entries"]), (&(6 << 20).into(), &3.into()));
    assert_eq!(du("/q/sub")["quota"]["bytes"], serde_json::Value::Null);
    c.ok(&["admin", "quota", "/q/sub", "--entries", "9"]);
    let table = "     bytes      limit     entries      limit  directory
   6.0 MiB    8.0 MiB           3          4  /q
   3.0 MiB       none           1          9  /q/sub
";
    assert_eq!(String::from_utf8(c.ok(&["admin", "quota"])).unwrap(), table);
    let each = ["/q", "/q/sub"].map(|path| c.ok(&["--json", "admin", "quota", path]));
    assert_eq!(c.ok(&["--json", "admin", "quota"]), each.concat());
    let refused = put("/q/sub/3");
    let said = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && said.contains("/q has room for 2.0 MiB"), "{said}");
    assert_eq!(du("/q")["entries"], 3, "a refused file leaves nothing");
    assert!(put("/q/sub/2").status.success(), "it replaces a file of the same size");
    c.ok(&["touch", "/q/empty"]);
    assert!(!c.cairn(&["mkdir", "/q/more"]).status.success(), "the quota allows four entries");
    assert!(put("/3").status.success());
    assert!(!c.cairn(&["mv", "/3", "/q/3"]).status.success());
    c.ok(&["rm", "-r", "/q/sub"]);
    assert_eq!((&du("/q")["bytes"], &du("/q")["entries"]), (&(3 << 20).into(), &2.into()));
    c.ok(&["mv", "/3", "/q/3"]);
    assert!(!c.cairn(&["undelete", "/q/sub"]).status.success());
    c.ok(&["admin", "quota", "/q", "--remove"]);
    c.ok(&["undelete", "/q/sub"]);
    assert_eq!(du("/q")["bytes"], 9 << 20);
}

#[test]
fn commands_do_what_their_help_says() {
    let c = TestCluster::start(1, 3);
    c.ok(&["mkdir", "-p", "/a/b"]);
    assert!(!c.cairn(&["mkdir", "/a"]).status.success());
    c.ok(&["append", "/a/log", "one\n"]);
    c.ok(&["append", "/a/log", "two\n"]);
    assert_eq!(c.ok(&["cat", "/a/log"]), b"one\ntwo\n");
    c.ok(&["truncate", "/a/log", "6"]);
    c.ok(&["append", "/a/log", "!\n"]);
    assert_eq!(c.ok(&["cat", "/a/log"]), b"one\ntw!\n");
    c.ok(&["truncate", "/a/log", "10"]);
    assert_eq!(c.ok(&["cat", "/a/log"]), b"one\ntw!\n\0\0");
    c.ok(&["mv", "/a/log", "/a/b"]);
    assert_eq!(c.ok(&["ls", "/a/b"]), b"log\n");
    let refused = c.cairn(&["rm", "/a"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("-r"));
    c.ok(&["rm", "-r", "/a"]);
    assert_eq!(c.cairn(&["stat", "/a"]).status.code(), Some(1));
    c.ok(&["undelete", "/a", "/back"]);
    assert_eq!(c.ok(&["cat", "/back/b/log"]).len(), 10);
    c.ok(&["touch", "/new"]);
    let stat: serde_json::Value = serde_json::from_slice(&c.ok(&["--json", "stat", "/new"])).unwrap();
    assert_eq!((&stat["kind"], &stat["length"]), (&"file".into(), &0.into()));
    assert!(String::from_utf8(c.ok(&["tree", "/"])).unwrap().contains("log"));
    assert_eq!(c.cairn(&["no-such-command"]).status.code(), Some(2));
}
