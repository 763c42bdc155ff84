//! Holds, schedules and rollbacks; the status of a mirror, its verification and its end.

use crate::listing::assert_equal;
use crate::streams::{
    assert_fails, begin_receive, end_receive, list, receive, rewrite, send, write, write_secretly,
};
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use crate::{printed, refused, run};
use mirror::{Extent, Record};
use ops::cluster::KilledOnDrop;
use serde_json::Value;
use std::process::Stdio;

fn field(c: &TestCluster, line: &str, name: &str) -> String {
    let value: Value = serde_json::from_str(&run(c, &format!("--json {line}"))).unwrap();
    value[name].as_str().unwrap_or_else(|| panic!("{value}")).into()
}

#[test]
fn a_rollback_to_a_scheduled_snapshot_keeps_what_it_undoes() {
    let c = TestCluster::smallest();
    ["/a/changed", "/a/d/removed"].iter().for_each(|path| write(&c, path, path));
    assert_eq!(run(&c, "snapshot schedule /a --weekly 2"), "/a: 2 weekly\n");
    assert_eq!(run(&c, "snapshot schedule"), "/a: 2 weekly\n");
    until("no snapshot is taken", || run(&c, "snapshot list /a").contains("weekly-"));
    run(&c, "snapshot schedule /a --weekly 0");
    let name = field(&c, "snapshot list /a", "name");
    let before = list(&c, "/a");
    // This also waits until the store knows of the snapshot.
    assert_eq!(run(&c, &format!("snapshot diff /a {name}")), "");
    write_secretly(&c, "/a/changed");
    run(&c, "rm -r /a/d");
    write(&c, "/a/bucket/.cairn-uploads/part", "new");
    let after = list(&c, "/a");
    let diverged = field(&c, &format!("snapshot rollback /a {name}"), "diverged");
    assert_equal(&before, &list(&c, "/a"), "after the rollback");
    assert_equal(&after, &list(&c, &format!("/a/.snapshot/{diverged}")), "what was undone");

    refused(&c, &format!("snapshot delete /a {diverged}"), "held by diverged; --force");
    run(&c, &format!("snapshot delete /a {diverged} --force"));
    run(&c, &format!("snapshot hold /a {name}"));
    refused(&c, &format!("snapshot delete /a {name}"), "held by keep");
    run(&c, "snapshot create /a spare");
    refused(&c, &format!("snapshot delete /a spare {name}"), "held by keep");
    refused(&c, "snapshot delete /a spare typo", "has no snapshot typo");
    run(&c, "snapshot delete /a spare spare");
    refused(&c, &format!("snapshot release /a {name} other"), "has no hold other");
    run(&c, &format!("snapshot release /a {name}"));
    run(&c, &format!("snapshot delete /a {name}"));
    assert_eq!(run(&c, "--json snapshot list"), "");
}

#[test]
fn both_sides_warn_of_a_mirror_that_has_stopped() {
    let c = TestCluster::smallest();
    let copy = TestCluster::smallest();
    write(&c, "/a/f", "data");
    let to = format!("{}:/b", copy.cluster.dir().display());
    let mirror = c.within(c.scratch(), &["mirror", "/a", &to, "--every", "1s"]).stdout(Stdio::null()).spawn();
    let mirror = KilledOnDrop(mirror.unwrap());
    until("no copy arrives", || printed(&c.cairn(&["mirror", "status"])).contains("/a/.snapshot/mirror-"));
    drop(mirror);
    for (side, dir) in [(&c, "/a"), (&copy, "/b")] {
        until("there is no event", || run(side, "admin events").contains("behind"));
        until("health does not warn", || printed(&side.cairn(&["admin", "health"])).contains("MIRROR_LATE"));
        refused(side, "mirror status", "");
        let events = run(side, "admin events");
        assert!(
            events.contains(&format!("began a mirror of {dir}")) && !events.contains("deleted"),
            "{events}"
        );
        run(side, &format!("mirror end {dir}"));
        assert_eq!(run(side, "mirror status"), "no mirrors\n");
        assert!(!run(side, "snapshot list").contains("held"));
    }
}

#[test]
fn a_promotion_undoes_an_unfinished_transfer_and_stops_its_receiver() {
    let c = TestCluster::smallest();
    write(&c, "/a/old", "old");
    refused(&c, "mirror /a /a", "within the other");
    refused(&c, "mirror /a other.toml:b", "CLUSTER:/DIR");
    let latest = field(&c, "mirror /a /b", "snapshot");
    let before = list(&c, "/a");
    refused(&c, "mirror /b /a --discard-changes", "cairn mirror promote");
    refused(&c, "mirror promote /a", "not the copy");
    run(&c, "mv /a/old /a/z");
    write(&c, "/a/new", seeded(3 << 20, 1));
    let stream = send(&c, "next", Some(&latest));
    let receiver = begin_receive(&c, "/b", &stream[..2 << 20]);
    until("the transfer does not begin", || c.cairn(&["stat", "/b/new"]).status.success());
    assert_eq!(field(&c, "mirror promote /b", "snapshot"), latest);
    assert_fails(end_receive(receiver, &stream[2 << 20..]), "promoted");
    assert_equal(&before, &list(&c, "/b"), "after the promotion");
    refused(&c, "mirror /a /b --discard-changes", "was promoted");
    assert_fails(receive(&c, "/b --discard-changes", &stream), "was promoted");
}

#[test]
fn a_refused_mirror_leaves_nothing_and_one_of_several_is_ended_by_name() {
    let c = TestCluster::smallest();
    ["/a/f", "/full/f"].iter().for_each(|path| write(&c, path, path));
    refused(&c, "mirror /a /a/b", "within the other");
    refused(&c, "mirror /a /full", "not empty");
    let left = ["ls /a", "mirror status", "--json snapshot list"].map(|line| run(&c, line));
    assert_eq!(left, ["f\n", "no mirrors\n", ""]);
    run(&c, "mirror /a /b");
    refused(&c, "mirror /b /new", "the copy of a mirror");
    refused(&c, "stat /new", "no such file");
    run(&c, "mirror /a /c");
    refused(&c, "mirror end /a", "several mirrors");
    run(&c, &format!("mirror end {}:/a --peer /b", c.cluster.dir().display()));
    assert_eq!(field(&c, "mirror status /a", "peer_name"), "/c");
}

#[test]
fn a_mirror_continues_when_the_source_lacks_the_latest_snapshot_of_the_copy() {
    let c = TestCluster::smallest();
    write(&c, "/a/f", "1");
    let first = field(&c, "mirror /a /b", "snapshot");
    write(&c, "/a/f", "2");
    receive(&c, "/b", &send(&c, "overlapped", Some(&first))).unwrap();
    run(&c, "snapshot delete /a overlapped");
    write(&c, "/a/f", "3");
    run(&c, "mirror /a /b");
    assert_equal(&list(&c, "/a"), &list(&c, "/b"), "after the round");
}

/// The first half of a full stream, which empties a directory, and then leaves its transfer unfinished.
fn half_a_stream(c: &TestCluster) -> Vec<u8> {
    write(c, "/other/z/f", seeded(3 << 20, 1));
    run(c, "snapshot create /other full");
    c.ok(&["send", "/other", "full"])[..2 << 20].to_vec()
}

#[test]
fn a_rollback_that_has_stopped_is_not_mirrored() {
    let c = TestCluster::smallest();
    write(&c, "/a/f", "data");
    for line in [
        "mirror /a /b",
        "mirror promote /b",
        "snapshot create /b old",
        "mkdir /b/z",
        "snapshot create /b/z s",
    ] {
        run(&c, line);
    }
    let before = list(&c, "/b");
    let half = half_a_stream(&c);
    refused(&c, "snapshot rollback /b old", "has snapshots");
    assert_fails(receive(&c, "/b --discard-changes", &half), "has snapshots");
    assert_equal(&before, &list(&c, "/b"), "after the refusals");

    run(&c, "snapshot delete /b/z s");
    assert_fails(receive(&c, "/b --discard-changes", &half), "ends early");
    refused(&c, "mirror /b /a", "has not ended");
    refused(&c, "mirror /b/z /c", "a rollback of /b has not ended");
    until("health does not warn", || printed(&c.cairn(&["admin", "health"])).contains("TRANSFER_STOPPED"));
    refused(&c, "mirror promote /b", "has not ended");
    for line in ["snapshot create /b now", "snapshot rollback /b now", "mirror /b /a", "stat /a/z"] {
        run(&c, line);
    }
}

#[test]
fn a_copy_whose_rollbacks_fail_takes_few_snapshots_and_can_be_promoted() {
    let c = TestCluster::smallest();
    write(&c, "/a/z/f", "data");
    let latest = field(&c, "mirror /a /b", "snapshot");
    let before = list(&c, "/a");
    for line in [&format!("snapshot delete /a {latest} --force"), "snapshot create /b/z s"] {
        run(&c, line);
    }
    refused(&c, "mirror /a /b", "may be newer than the source");
    refused(&c, "mirror /a /b --discard-changes", "has snapshots");
    assert!(!run(&c, "snapshot list /b").contains("diverged"));

    run(&c, "snapshot delete /b/z s");
    assert_fails(receive(&c, "/b --discard-changes", &half_a_stream(&c)), "ends early");
    for number in 1..16 {
        run(&c, &format!("snapshot create /b diverged-{number}"));
    }
    refused(&c, "mirror /a /b --discard-changes", "has 16 snapshots");
    assert_eq!(field(&c, "mirror promote /b", "snapshot"), latest);
    assert_equal(&before, &list(&c, "/b"), "after the promotion");
}

#[test]
fn a_copy_is_read_only_and_keeps_nothing_of_a_transfer_that_is_skipped() {
    let c = TestCluster::smallest();
    write(&c, "/a/f", "old");
    let latest = field(&c, "mirror /a /b", "snapshot");
    write(&c, "/a/large", seeded(3 << 20, 1));
    assert_fails(receive(&c, "/b", &send(&c, "next", Some(&latest))[..2 << 20]), "ends early");
    for line in
        ["rm /b/f", "mkdir /b/d", "mv /b/f /f", "cp /a/f /b/g", "mirror /a /b/inner", "truncate /b/f 1"]
    {
        refused(&c, line, "cairn mirror promote");
    }
    let written = c.runtime.block_on(c.client.write_at(b"/b/f", 0, b"new"));
    assert_eq!(written.unwrap_err().code(), Some(client::Code::ReadOnly));
    refused(&c, "mirror end /b", "may be missing or incomplete");

    for line in ["snapshot delete /a next", "rm /a/large"] {
        run(&c, line);
    }
    let latest = field(&c, "mirror /a /b", "snapshot");
    assert_equal(&list(&c, "/a"), &list(&c, "/b"), "after the round");
    assert_eq!(run(&c, "ls /b/.snapshot"), format!("{latest}/\n"));
    for line in ["mirror promote /b", "mkdir /b/d"] {
        run(&c, line);
    }
    assert!(run(&c, "mirror promote /b").contains("has changed"));
    run(&c, "stat /b/d");
}

#[test]
fn health_warns_of_a_mirror_that_has_never_worked() {
    let c = TestCluster::smallest();
    write(&c, "/a/f", "data");
    for [from, to, dir] in [["ssh://far/a", "/b", "/b"], ["/a", "ssh://far/b", "/a"]] {
        let mut command = c.within(c.scratch(), &["mirror", "--ssh=false", from, to, "--every=1s"]);
        let _mirror = KilledOnDrop(command.stderr(Stdio::null()).spawn().unwrap());
        until("health does not warn", || {
            printed(&c.cairn(&["admin", "health"])).contains(&format!("{dir} ("))
        });
    }
    run(&c, "mirror /a /b");
    assert_eq!(printed(&c.cairn(&["mirror", "status", "/b"])).matches("role").count(), 1);
    c.refused(
        c.scratch(),
        &["mirror", "--ssh=sh -c 'echo Welcome; cat' -", "ssh://far/a", "/b"],
        "login shell",
    );
}

#[test]
fn verify_finds_other_data() {
    let c = TestCluster::smallest();
    write(&c, "/a/f", "data");
    let other = Record::Extent(Extent::Data { offset: 0, bytes: "date".into() });
    receive(&c, "/b", &rewrite(&c, &send(&c, "1", None), |records| records[1] = other)).unwrap();
    let out = c.refused(c.scratch(), &["mirror", "verify", "/a", "/b"], "the copy differs");
    assert_eq!(String::from_utf8_lossy(&out.stdout), "f: other data\n1: 2 names compared, 1 different\n");
    for line in ["cp -a /a/f /a/g", "mv /a/g /a/f", "mirror /a /b", "mirror verify /a /b"] {
        run(&c, line);
    }
}
