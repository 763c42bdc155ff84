//! What `send`, `receive` and a rollback report is what they have done.

use crate::listing::assert_equal;
use crate::streams::{assert_fails, list, receive, send, write, write_secretly};
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::{printed, refused, run};
use std::io::Read;
use std::process::Stdio;

const MIB: usize = 1 << 20;

#[test]
fn no_reader_of_a_snapshot_that_is_deleted_gets_later_data() {
    let c = TestCluster::smallest();
    // The sender reads less than this in advance.
    write(&c, "/a/f", seeded(MIB, 1).repeat(80));
    run(&c, "snapshot create /a 1");
    let reader = c.runtime.block_on(c.client.open(b"/a/.snapshot/1/f")).unwrap();
    let mut command = c.within(c.scratch(), &["send", "/a", "1"]);
    let mut sender = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stream = vec![0; MIB];
    sender.stdout.as_mut().unwrap().read_exact(&mut stream).unwrap();

    refused(&c, "snapshot delete /a 1", "held by send-");
    run(&c, "snapshot delete /a 1 --force");
    c.runtime.block_on(c.client.write_at(b"/a/f", 79 * MIB as u64, b"later")).unwrap();
    sender.stdout.take().unwrap().read_to_end(&mut stream).unwrap();
    let out = sender.wait_with_output().unwrap();
    assert!(!out.status.success() && printed(&out).contains("has been deleted"), "{}", printed(&out));
    assert_fails(receive(&c, "--check", &stream), "ends early");
    let read = c.runtime.block_on(reader.read_at(79 * MIB as u64, 5));
    assert!(read.as_ref().is_err_and(|error| error.to_string().contains("deleted")), "{read:?}");
}

#[test]
fn a_stream_that_was_received_before_restores_the_directory_or_fails() {
    let c = TestCluster::smallest();
    write(&c, "/a/d/f", "data");
    let stream = send(&c, "1", None);
    receive(&c, "/b", &stream).unwrap();
    let whole = list(&c, "/a");
    for dir in ["/a", "/b"] {
        run(&c, &format!("rm -r {dir}/d"));
        assert_fails(receive(&c, dir, &stream), "changes since its snapshot 1");
        assert!(
            receive(&c, &format!("{dir} --discard-changes"), &stream).unwrap().contains("snapshot diverged-")
        );
        assert_equal(&whole, &list(&c, dir), dir);
        assert_eq!(receive(&c, dir, &stream).unwrap(), "1: already received\n");
    }
    assert_eq!(run(&c, "mirror status").matches("/.snapshot/diverged-").count(), 2);
}

/// A file without a content tag gets its ETag from its version. An ETag that was the same at both sites could
/// only come from the length and the modification time, and would miss the write of this test.
#[test]
fn the_etag_of_a_plain_file_at_a_copy_changes_exactly_when_the_file_does() {
    let c = TestCluster::smallest();
    let bucket = c.client.bucket(b"/b");
    let info = |key: &str| c.runtime.block_on(bucket.stat(key.as_bytes())).unwrap().info;
    write(&c, "/a/kept", "data");
    write(&c, "/a/changed", "data");
    receive(&c, "/b", &send(&c, "1", None)).unwrap();
    let kept = info("kept");
    let before = info("changed");

    write_secretly(&c, "/a/changed");
    receive(&c, "/b", &send(&c, "2", Some("1"))).unwrap();
    let after = info("changed");
    assert_eq!((after.tag, after.mtime_ns, after.version.length), (None, before.mtime_ns, 4));
    assert_ne!(after.version, before.version);
    assert_eq!(info("kept"), kept);
}

#[test]
fn the_check_passes_the_chains_that_can_be_restored() {
    let c = TestCluster::smallest();
    let days = [
        ("monday", None),
        ("tuesday", Some("monday")),
        ("monday", Some("tuesday")),
        ("friday", Some("monday")),
    ];
    let streams = Vec::from_iter(days.into_iter().enumerate().map(|(number, (day, before))| {
        write(&c, &format!("/a/{number}"), day);
        if number == 2 {
            run(&c, "snapshot delete /a monday");
        }
        send(&c, day, before)
    }));
    for (number, order) in [&[0, 1, 2, 3][..], &[1, 0], &[0, 2], &[0, 3], &[0, 1, 0]].into_iter().enumerate()
    {
        let chain = Vec::from_iter(order.iter().flat_map(|index| streams[*index].clone()));
        for args in ["--check", &format!("/b{number}")] {
            let said = receive(&c, args, &chain);
            assert_eq!(said.is_ok(), number == 0, "{order:?}, {args}: {said:?}");
        }
    }
    assert_equal(&list(&c, "/a"), &list(&c, "/b0"), "after both weeks");
    assert_fails(receive(&c, "/b0", &streams[0]), "older than its snapshot friday");
    assert!(receive(&c, "--check", &streams[1]).unwrap().contains("also needs the snapshot monday"));
}

#[test]
fn a_rollback_checks_quotas_first_and_brings_back_the_settings_of_a_directory() {
    let c = TestCluster::smallest();
    run(&c, "mkdir -p /a/d");
    let policy = client::Policy { chunk_bytes: Some(MIB as u64), ..Default::default() };
    c.runtime.block_on(c.client.admin().set_policy(b"/a/d", policy)).unwrap();
    write(&c, "/a/d/f", seeded(3 * MIB + 5, 1));
    // This quota is exceeded, which must not stop the rollback.
    run(&c, "admin quota /a/d --bytes 2MiB");
    let whole = list(&c, "/a");
    let settings = run(&c, "admin policy /a/d");
    for line in ["snapshot create /a 1", "rm -r /a/d", "mkdir /a/new", "admin quota /a --bytes 1MiB"] {
        run(&c, line);
    }
    refused(&c, "snapshot rollback /a 1", "has changed nothing: the quota of /a is too small");
    assert_eq!([run(&c, "ls /a"), run(&c, "ls /a/.snapshot")], ["new/\n", "1/\n"]);

    run(&c, "admin quota /a --bytes 1GiB");
    assert!(
        printed(&c.cairn(&["snapshot", "rollback", "/a", "1"])).contains("recreated these directories: d;")
    );
    assert_equal(&whole, &list(&c, "/a"), "after the rollback");
    assert_eq!(run(&c, "admin policy /a/d"), settings);
    assert!(run(&c, "admin quota").contains("/a/d"));
}
