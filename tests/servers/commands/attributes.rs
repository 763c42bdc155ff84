//! Copies and restores that keep attributes, and commands that show owners and space.

use crate::support::cairn;
use crate::support::shared_cluster::SharedClient;
use client::{Attr, Changes, FileKind, Owner, SetTime};
use serde_json::Value;
use std::process::{Command, Output};

/// All names of the tree that `make_tree` makes.
const NAMES: [&str; 7] = ["", "/file", "/sub", "/sub/twin", "/sub/program", "/link", "/pipe"];

/// Runs a command, in which `~` stands for the test's directory.
fn run(c: &SharedClient, line: &str) -> Output {
    let line = line.replace('~', &c.cluster.path(""));
    Command::new(cairn()).arg("--cluster").arg(c.cluster.dir()).args(line.split(' ')).output().unwrap()
}

#[track_caller]
fn ok(c: &SharedClient, line: &str) -> String {
    let out = run(c, line);
    assert!(out.status.success(), "{line}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

fn attr(c: &SharedClient, name: &str) -> Attr {
    c.runtime.block_on(c.client.stat(&c.path(name))).unwrap()
}

/// Makes the directory `tree`, with files of all kinds that belong to another user.
fn make_tree(c: &SharedClient) {
    c.runtime.block_on(async {
        let client = &c.client;
        let at = |name: &str| c.path(&format!("tree{name}"));
        client.write(at("/file"), "text").await.unwrap();
        client.write(at("/sub/program"), "code").await.unwrap();
        client.link(at("/file"), at("/sub/twin")).await.unwrap();
        client.symlink(&at("/link"), b"file").await.unwrap();
        client.make_special(at("/pipe"), FileKind::Fifo, 0, 0o640, Owner::default()).await.unwrap();
        for (name, mode) in NAMES.into_iter().zip([0o2750, 0o600, 0o700, 0o600, 0o4755, 0o777, 0o640]) {
            let atime = SetTime::At(1_000_001);
            let mtime = SetTime::At(2_000_002);
            let changes = Changes { mode: Some(mode), uid: Some(54321), gid: Some(54322), atime, mtime };
            client.set_xattr(at(name), b"trusted.of", Some(name.as_bytes()), None).await.unwrap();
            client.change(at(name), changes).await.unwrap();
        }
    });
}

/// All that a copy of that tree must keep.
fn state(c: &SharedClient, top: &str) -> Vec<String> {
    assert_eq!(attr(c, &format!("{top}/file")).file, attr(c, &format!("{top}/sub/twin")).file);
    let of = |name| {
        let name = format!("{top}{name}");
        let Attr { kind, mode, uid, gid, atime_ns, mtime_ns, links, target, .. } = attr(c, &name);
        let xattrs = c.runtime.block_on(c.client.xattrs(c.path(&name))).unwrap();
        let data =
            (kind == FileKind::File).then(|| c.runtime.block_on(c.client.read(c.path(&name))).unwrap());
        format!("{kind:?} {mode:o} {uid}:{gid} {atime_ns} {mtime_ns} {links} {target:?} {xattrs:?} {data:?}")
    };
    NAMES.map(of).into()
}

#[test]
fn cp_keeps_all_attributes_on_request() {
    let c = SharedClient::new();
    make_tree(&c);
    ok(&c, "cp -r ~/tree ~/plain");
    let pipe = attr(&c, "plain/pipe");
    let program = attr(&c, "plain/sub/program");
    assert_eq!((pipe.kind, pipe.mode), (FileKind::Fifo, 0o640));
    assert_eq!((program.uid, program.mode, attr(&c, "plain/file").links), (c.client.owner().uid, 0o755, 1));
    ok(&c, "cp -a ~/tree ~/copy");
    assert_eq!(state(&c, "copy"), state(&c, "tree"));
    c.runtime.block_on(c.client.set_xattr(c.path("plain/file"), b"user.old", Some(b""), None)).unwrap();
    ok(&c, "cp -rp ~/tree/. ~/plain");
    assert_eq!(state(&c, "plain"), state(&c, "tree"));
}

#[test]
fn a_restore_brings_back_what_the_snapshot_has() {
    let c = SharedClient::new();
    make_tree(&c);
    let before = state(&c, "tree");
    ok(&c, "snapshot create ~ monday");
    let done: Value = serde_json::from_str(&ok(&c, "--json snapshot restore ~ monday")).unwrap();
    assert_eq!((&done["files"], &done["skipped"]), (&0.into(), &5.into()), "nothing has changed");

    // This write leaves the length as it is.
    c.runtime.block_on(c.client.write_at(&c.path("tree/file"), 0, b"next")).unwrap();
    for line in ["rm ~/tree/sub/program ~/tree/link", "append ~/later new", "ln ~/later ~/tree/sub/program"] {
        ok(&c, line);
    }
    ok(&c, "snapshot restore ~ monday");
    assert_eq!(state(&c, "tree"), before);
    assert_eq!(ok(&c, "cat ~/later"), "new");

    ok(&c, "rm -r ~/tree");
    for (line, why) in [
        ("snapshot restore ~ sunday", "has no snapshot sunday"),
        ("snapshot restore ~ monday ~/tree tree", "/tree is not in"),
        ("snapshot restore ~ monday ~/tree ~/later", "no such file"),
    ] {
        let said = String::from_utf8(run(&c, line).stderr).unwrap();
        assert!(said.contains(why), "{line}: {said}");
    }
    assert_eq!(ok(&c, "ls ~"), "later\n");
    ok(&c, "snapshot restore ~ monday ~/tree/sub/program");
    assert_eq!(ok(&c, "ls ~/tree/sub"), "program\n");
    let sub = attr(&c, "tree/sub");
    assert_eq!((sub.uid, sub.mode, sub.mtime_ns), (54321, 0o700, 2_000_002));
    ok(&c, "snapshot restore ~ monday ~/tree");
    assert_eq!(state(&c, "tree"), before);
}

#[test]
fn ls_shows_owners_and_df_shows_space() {
    let c = SharedClient::new();
    make_tree(&c);
    let rest = "           4 1970-01-01 00:00:00 file\n";
    assert_eq!(ok(&c, "ls -l ~/tree/file"), format!("-rw------- {rest}"));
    assert_eq!(ok(&c, "ls -lo ~/tree/file"), format!("-rw------- 54321    54322    {rest}"));
    let to_root = Changes { uid: Some(0), ..Changes::default() };
    c.runtime.block_on(c.client.change(c.path("tree/file"), to_root)).unwrap();
    assert!(ok(&c, "ls -o ~/tree/file").starts_with("-rw------- root "));
    assert!(ok(&c, "ls -n ~/tree/file").starts_with("-rw------- 0 "));

    // The quota counts 8 bytes of data, and 95 of extended attributes.
    ok(&c, "admin quota ~ --bytes 1000");
    let space: Value = serde_json::from_str(&ok(&c, "--json df -h ~/tree")).unwrap();
    let path = c.cluster.path("tree");
    assert_eq!(space, serde_json::json!({"path": path, "total": 1000, "used": 103, "free": 897}));
}
