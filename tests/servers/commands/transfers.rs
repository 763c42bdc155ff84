//! Tests of what `put`, `get` and `cp` keep, skip and refuse, all with one small cluster.

use crate::support::files::scratch;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use crate::support::{cairn, without_waits};
use client::Client;
use common::Code;
use serde_json::Value;
use std::fs::{File, Permissions, read_to_string, set_permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

const MIB: u64 = 1 << 20;

#[test]
#[ignore = "second tier: it takes long"]
fn copies_leave_alone_what_they_do_not_have_to_change() {
    let c = TestCluster::smallest();
    let (_dir, dir) = scratch();
    new_contents_keep_mode_and_names(&c, &dir);
    unchanged_files_are_skipped(&c, &dir);
    holes_stay(&c, &dir);
    paths_mean_what_they_mean_to_cp(&c, &dir);
    directories_above_a_target_are_named(&c, &dir);
    data_of_running_clusters_is_left_out(&c);
    refusals_name_what_the_user_typed(&c, &dir);
    a_terminal_shows_the_end_of_a_long_trash(&c, &dir);
    lengths_are_known_soon(&c, &dir);
    grown_files_are_not_skipped(&c, &dir);
    what_fails_leaves_nothing(&c, &dir);
    a_program_needs_one_call_for_each_thing(&c);
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

fn new_contents_keep_mode_and_names(c: &TestCluster, dir: &Path) {
    let shown =
        |path: &str| -> Value { serde_json::from_slice(&c.done(dir, &["--json", "stat", path])).unwrap() };
    c.done(dir, &["put", "p", "/letter"]);
    c.done(dir, &["ln", "/letter", "/other"]);
    c.runtime.block_on(c.client.set_attr(b"/letter", Some(0o600), None)).unwrap();
    for (command, text) in [(["put", "q", "/letter"], "quick"), (["cp", "/copied", "/letter"], "precious")] {
        c.done(dir, &["put", "p", "/copied"]);
        c.done(dir, &command);
        assert_eq!(c.done(dir, &["cat", "/letter", "/other"]), text.repeat(2).as_bytes());
        assert_eq!((&shown("/letter")["mode"], &shown("/letter")["links"]), (&0o600.into(), &2.into()));
    }
    // An existing directory keeps its mode, and a new one gets that of the original.
    let home = dir.join("home");
    std::fs::create_dir_all(home.join("private")).unwrap();
    set_permissions(home.join("private"), Permissions::from_mode(0o711)).unwrap();
    set_permissions(&home, Permissions::from_mode(0o700)).unwrap();
    c.done(dir, &["mkdir", "/open"]);
    c.done(dir, &["put", "-r", "home/.", "/open"]);
    c.done(dir, &["cp", "-r", "/open", "/open2"]);
    for path in ["/open", "/open2"] {
        assert_eq!(shown(path)["mode"], 0o755, "{path}");
        assert_eq!(shown(&format!("{path}/private"))["mode"], 0o711, "{path}");
    }
    c.done(&home, &["get", "-r", "/open/.", "."]);
    assert_eq!(mode(&home), 0o700);
}

fn unchanged_files_are_skipped(c: &TestCluster, dir: &Path) {
    std::fs::create_dir(dir.join("photos")).unwrap();
    for name in ["a", "b"] {
        std::fs::write(dir.join("photos").join(name), name).unwrap();
    }
    std::os::unix::fs::symlink("a", dir.join("photos/link")).unwrap();
    let copied = |args: &[&str]| {
        let said: Value = serde_json::from_slice(&c.done(dir, &[&["--json"], args].concat())).unwrap();
        (said["files"].as_u64().unwrap(), said["skipped"].as_u64().unwrap())
    };
    let to_cluster = ["put", "-ru", "photos/.", "/photos"];
    let within = ["cp", "-ru", "/photos/.", "/photos2"];
    let back = ["get", "-ru", "/photos/.", "back"];
    for command in [&to_cluster, &within, &back] {
        assert_eq!(copied(command), (3, 0), "{command:?}");
        assert_eq!(copied(command), (0, 3), "{command:?}");
    }
    std::fs::write(dir.join("photos/b"), "new").unwrap();
    for command in [&to_cluster, &within, &back] {
        assert_eq!(copied(command), (1, 2), "{command:?}");
    }
    assert_eq!(read_to_string(dir.join("back/b")).unwrap(), "new");
    assert_eq!(copied(&["put", "-u", "photos/b", "/photos/b"]), (0, 1));
}

fn holes_stay(c: &TestCluster, dir: &Path) {
    let image = File::create(dir.join("image")).unwrap();
    image.set_len(100 * MIB).unwrap();
    for at in [0, 50 * MIB + 5] {
        image.write_all_at(b"data", at).unwrap();
    }
    c.done(dir, &["put", "image", "/image"]);
    let reader = c.runtime.block_on(c.client.open(b"/image")).unwrap();
    let data: u64 = reader.data_ranges().into_iter().map(|range| range.end - range.start).sum();
    assert!(reader.len() == 100 * MIB && data < MIB, "{data} bytes of data");
    c.done(dir, &["get", "/image", "image2"]);
    let copy = File::open(dir.join("image2")).unwrap();
    assert!(copy.metadata().unwrap().blocks() * 512 < MIB);
    assert!(std::fs::read(dir.join("image")).unwrap() == std::fs::read(dir.join("image2")).unwrap());
}

fn paths_mean_what_they_mean_to_cp(c: &TestCluster, dir: &Path) {
    c.done(dir, &["mkdir", "-p", "/disk/1"]);
    c.done(dir, &["ln", "-s", "disk/1", "/data"]);
    c.done(dir, &["mkdir", "/data/a"]);
    c.done(dir, &["mkdir", "-p", "/data/b/c", "/data"]);
    assert_eq!(c.done(dir, &["ls", "/disk/1"]), b"a/\nb/\n");
    c.done(dir, &["snapshot", "create", "/data", "now"]);
    c.done(dir, &["snapshot", "delete", "/data", "now"]);
    c.done(dir, &["admin", "quota", "/data", "--bytes", "1.5GiB"]);
}

/// A mistyped path is accepted, so the user is told.
fn directories_above_a_target_are_named(c: &TestCluster, dir: &Path) {
    let said = |args: &[&str]| {
        let out = c.within(dir, args).output().unwrap();
        assert!(out.status.success() && out.stdout.is_empty(), "{args:?}: {out:?}");
        without_waits(&out.stderr)
    };
    assert_eq!(said(&["put", "p", "/typo/new/p"]), "cairn: made the missing directories /typo, /typo/new\n");
    assert_eq!(said(&["put", "p", "/typo/new/p2"]), "");
    assert_eq!(said(&["put", "-r", "home", "/typo2/home"]), "cairn: made the missing directory /typo2\n");
    assert_eq!(said(&["cp", "-r", "/typo", "/typo3/a"]), "cairn: made the missing directory /typo3\n");
    assert_eq!(said(&["ln", "-s", "p", "/typo4/p"]), "cairn: made the missing directory /typo4\n");
    assert_eq!(
        said(&["get", "-r", "/typo", "typo/a/b"]),
        "cairn: made the missing directories typo, typo/a\n"
    );
}

fn data_of_running_clusters_is_left_out(c: &TestCluster) {
    let data = c.cluster.dir();
    let above = c.cluster.dir().parent().unwrap();
    std::fs::write(above.join("note"), "tea").unwrap();
    let out = c.within(above, &["put", "-r", ".", "/above"]).output().unwrap();
    let said = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success() && said.contains("c: left out, because"), "{said}");
    assert_eq!(c.done(above, &["ls", "/above"]), b"note\n");
    c.refused(data, &["put", "-r", ".", "/data"], ".: contains the data of a running cluster");
}

fn refusals_name_what_the_user_typed(c: &TestCluster, dir: &Path) {
    c.done(dir, &["snapshot", "create", "/typo", "now"]);
    for (args, why) in [
        (&["touch", "/no/f"][..], "/no/f: there is no directory /no; `cairn mkdir -p /no` makes it [20]"),
        (&["mkdir", "/no/d"], "/no/d: there is no directory /no;"),
        (&["cp", "/copied", "/no/f"], "/no/f: there is no directory /no;"),
        (&["mv", "/copied", "/no/f"], "/no/f: there is no directory /no;"),
        (&["ln", "/copied", "/no/f"], "/no/f: there is no directory /no;"),
        (&["append", "/no/f", "text"], "/no/f: there is no directory /no;"),
        (&["put", "p", "q", "/no"], "/no/: no such directory; `cairn mkdir -p /no` makes it"),
        (&["get", "/copied", "/letter", "no"], "no: no such directory"),
        (&["snapshot", "create", "/copied", "now"], "/copied: not a directory"),
        (&["snapshot", "create", "/typo", "now"], "/typo has a snapshot now already"),
        (&["snapshot", "create", "/typo", "a/b"], "a/b: a snapshot is named like a directory"),
        (&["snapshot", "delete", "/typo", "then"], "/typo has no snapshot then; `cairn snapshot list /typo`"),
        (
            &["admin", "explain", "ch_99999"],
            "ch_99999: the cluster has no such chunk; `cairn admin chunks FILE`",
        ),
        (&["admin", "locate", "/typo", "0"], "/typo: it is a directory"),
    ] {
        c.refused(dir, args, why);
    }
    c.done(dir, &["snapshot", "delete", "/typo", "now"]);
}

fn a_terminal_shows_the_end_of_a_long_trash(c: &TestCluster, dir: &Path) {
    if !require(&[Need::Program("script")]) {
        return;
    }
    let paths: Vec<String> = (0..21).map(|n| format!("/temporary{n}")).collect();
    for command in ["touch", "rm"] {
        c.done(dir, &[&[command], &paths.iter().map(String::as_str).collect::<Vec<_>>()[..]].concat());
    }
    let all = String::from_utf8(c.done(dir, &["undelete"])).unwrap().lines().count();
    let typed = format!("{} --cluster {} undelete", cairn().display(), c.cluster.dir().display());
    let out = std::process::Command::new("script").args(["-qec", &typed, "/dev/null"]).output().unwrap();
    let said = without_waits(&out.stdout);
    assert!(all > 20 && said.lines().count() == 21, "{all} entries: {said}");
    assert!(said.contains(&format!("\nand {} deleted before; ", all - 20)), "{said}");
}

fn lengths_are_known_soon(c: &TestCluster, dir: &Path) {
    // The program that appends does not close the file.
    let mut appender = c.runtime.block_on(c.client.appender(b"/log")).unwrap();
    c.runtime.block_on(appender.append(b"record")).unwrap();
    let listed = String::from_utf8(c.done(dir, &["ls", "-l", "/log"])).unwrap();
    assert!(listed.contains(" 6 "), "{listed}");
    c.runtime.block_on(c.client.create_with(b"/small", b"bytes")).unwrap();
    for (path, length) in [(&b"/log"[..], 6), (b"/small", 5)] {
        until("the masters do not learn the length", || {
            c.runtime.block_on(c.client.lookup(path)).unwrap().length == length
        });
    }
}

fn grown_files_are_not_skipped(c: &TestCluster, dir: &Path) {
    std::fs::create_dir(dir.join("grown")).unwrap();
    c.runtime.block_on(c.client.mkdir(b"/grown", false, 0o755)).unwrap();
    c.runtime.block_on(c.client.create_with(b"/grown/log", b"one,")).unwrap();
    let length = || c.runtime.block_on(c.client.lookup(b"/grown/log")).unwrap().length;
    until("the masters do not learn the length", || length() == 4);
    let copy = || {
        c.done(dir, &["cp", "-u", "/grown/log", "/grown2"]);
        c.done(dir, &["get", "-u", "/grown/log", "grown/log"]);
        [c.done(dir, &["cat", "/grown2"]), std::fs::read(dir.join("grown/log")).unwrap()]
    };
    assert_eq!(copy(), [b"one,", b"one,"]);
    // This client reports nothing to the masters, because its runtime stands still after the append.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (_silent, _appender) = runtime.block_on(async {
        let client = Client::open_cluster(c.cluster.dir()).await.unwrap();
        let mut appender = client.appender(b"/grown/log").await.unwrap();
        appender.append(b"two").await.unwrap();
        (client, appender)
    });
    assert_eq!(length(), 4);
    assert_eq!(copy(), [b"one,two", b"one,two"]);
}

fn what_fails_leaves_nothing(c: &TestCluster, dir: &Path) {
    c.done(dir, &["mkdir", "/q"]);
    c.done(dir, &["admin", "quota", "/q", "--bytes", "2MiB"]);
    let big = File::create(dir.join("big")).unwrap();
    big.write_all_at(&vec![1; 5 * MIB as usize], 0).unwrap();
    let why = "/q has room for 2.0 MiB, and big needs 5.0 MiB";
    c.refused(dir, &["put", "big", "/q/"], why);
    c.done(dir, &["put", "big", "/big"]);
    c.refused(dir, &["cp", "/big", "/q/"], "/q has room for 2.0 MiB, and /big needs 5.0 MiB");

    // A program that does not ask before.
    let chunks = || c.runtime.block_on(c.client.admin().status()).unwrap().chunks;
    let before = chunks();
    let refused = c.runtime.block_on(async {
        let mut file = c.client.put(b"/q/big");
        file.write(&vec![1; 5 * MIB as usize]).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap_err()
    });
    assert_eq!(refused.code(), Some(Code::QuotaExceeded));
    until("the data of a refused file stays", || chunks() == before);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/dropped");
        file.write(&vec![1; 5 * MIB as usize]).await.unwrap();
    });
    until("the data of a dropped file stays", || chunks() == before);

    let large = vec![0; 64 * MIB as usize + 1];
    let refused = c.runtime.block_on(c.client.create_with(b"/large", &large)).unwrap_err();
    assert_eq!(refused.code(), Some(Code::BadArgument));
    c.refused(dir, &["stat", "/large"], "/large");

    // A file that is written while it is read.
    let log = dir.join("log");
    std::fs::write(&log, "line\n").unwrap();
    let stop = std::sync::atomic::AtomicBool::new(false);
    let grows = std::sync::atomic::Ordering::Relaxed;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let file = File::options().append(true).open(&log).unwrap();
            while !stop.load(grows) {
                std::io::Write::write_all(&mut &file, b"line\n").unwrap();
                std::thread::sleep(Duration::from_micros(50));
            }
        });
        // On a busy machine, a whole command can pass between two lines.
        let mut puts = (0..100).map(|_| c.within(dir, &["put", "log", "/grows"]).output().unwrap());
        let out = puts.find(|out| !out.status.success());
        stop.store(true, grows);
        let out = out.expect("the change is not noticed");
        let said = String::from_utf8_lossy(&out.stderr).into_owned();
        assert!(out.status.code() == Some(1) && said.contains("log: changed while it was read"), "{said}");
    });
}

fn a_program_needs_one_call_for_each_thing(c: &TestCluster) {
    c.runtime.block_on(async {
        let client = Client::open_cluster(c.cluster.dir()).await.unwrap();
        client.write("/notes/today", "tea").await.unwrap();
        assert_eq!(client.read("/notes/today").await.unwrap(), b"tea");
        let missing = client.read("/notes/yesterday").await.unwrap_err();
        assert_eq!(missing.code(), Some(client::Code::NotFound));
    });
}
