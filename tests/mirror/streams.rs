//! `cairn send` and `cairn receive`: what a stream costs, and what a bad one can do.

use crate::changes::{change, put_object};
use crate::listing::{assert_equal, listing};
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use crate::{printed, refused, run};
use common::wire::client_master::differences::{Change, Step};
use common::wire::path::entry_path;
use futures::{StreamExt, TryStreamExt, stream};
use mirror::{Extent, FrameReader, FrameWriter, Record, Stream};
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Stdio};

const MIB: usize = 1 << 20;

/// Takes a snapshot of `/a`, and returns its stream.
pub fn send(c: &TestCluster, name: &str, from: Option<&str>) -> Vec<u8> {
    run(c, &format!("snapshot create /a {name}"));
    c.ok(&[vec!["send", "/a", name], from.map_or(vec![], |from| vec!["--from", from])].concat())
}

/// Starts a receiver, and gives it some input.
pub fn begin_receive(c: &TestCluster, args: &str, input: &[u8]) -> Child {
    let mut command = c.within(c.scratch(), &["receive"]);
    command.args(args.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // A receiver that refuses the stream does not read all of it.
    let _ = child.stdin.as_mut().unwrap().write_all(input);
    child
}

pub fn end_receive(mut child: Child, rest: &[u8]) -> Result<String, String> {
    let _ = child.stdin.take().unwrap().write_all(rest);
    let out = child.wait_with_output().unwrap();
    assert!(matches!(out.status.code(), Some(0 | 1)), "{}", printed(&out));
    if out.status.success() { Ok(printed(&out)) } else { Err(printed(&out)) }
}

pub fn receive(c: &TestCluster, args: &str, input: &[u8]) -> Result<String, String> {
    end_receive(begin_receive(c, args, input), &[])
}

#[track_caller]
pub fn assert_fails(result: Result<String, String>, why: &str) {
    assert!(result.as_ref().is_err_and(|said| said.contains(why)), "{result:?} lacks {why:?}");
}

pub fn write(c: &TestCluster, path: &str, data: impl AsRef<[u8]>) {
    c.runtime.block_on(c.client.write(path, data)).unwrap();
}

pub fn list(c: &TestCluster, path: &str) -> Vec<String> {
    c.runtime.block_on(listing(&c.client, path))
}

#[track_caller]
fn assert_received(c: &TestCluster, name: &str) {
    assert_equal(&list(c, &format!("/a/.snapshot/{name}")), &list(c, &format!("/b/.snapshot/{name}")), name);
}

/// Overwrites the first byte of a file, and puts its time back.
pub fn write_secretly(c: &TestCluster, path: &str) {
    c.runtime.block_on(async {
        let before = c.client.stat(path.as_bytes()).await.unwrap();
        c.client.write_at(path.as_bytes(), 0, b"#").await.unwrap();
        let atime = client::SetTime::At(before.atime_ns);
        let mtime = client::SetTime::At(before.mtime_ns);
        c.client.change(path.into(), client::Changes { atime, mtime, ..Default::default() }).await.unwrap();
    });
}

#[test]
fn a_stream_has_only_what_has_changed() {
    let c = TestCluster::smallest();
    write(&c, "/a/large", seeded(8 * MIB, 1));
    (0..200).for_each(|n| write(&c, &format!("/a/many/{n}"), seeded(100, n)));
    run(&c, "truncate /a/large 1TiB");
    let first = send(&c, "1", None);
    run(&c, "mv /a/many /a/moved");
    write_secretly(&c, "/a/large");
    let expected = "moved       /a/many -> /a/moved\nchanged     /a/large\nattributes  /a/\n";
    assert_eq!(run(&c, "snapshot diff /a 1"), expected);
    let second = send(&c, "2", Some("1"));
    assert_eq!(
        (run(&c, "snapshot diff /a 1 2"), run(&c, "snapshot diff /a 2")),
        (expected.into(), String::new())
    );
    assert!((65_536..67_000).contains(&second.len()), "{} bytes", second.len());
    receive(&c, "/b", &[&first[..], &second, &first, &second].concat()).unwrap();
    ["1", "2"].iter().for_each(|name| assert_received(&c, name));
}

#[test]
fn a_cut_stream_is_resumed_in_the_middle_of_a_file() {
    let c = TestCluster::smallest();
    ["/a/x/1", "/a/y/2"].iter().for_each(|path| write(&c, path, path));
    receive(&c, "/b", &send(&c, "1", None)).unwrap();
    // Exchanging them a second time would undo it.
    c.runtime.block_on(c.client.exchange(b"/a/x".into(), b"/a/y".into(), None)).unwrap();
    write(&c, "/a/z", seeded(8 * MIB, 1));
    let whole = send(&c, "2", Some("1"));
    assert_fails(receive(&c, "/b", &whole[..5 * MIB + 5000]), "the stream ends early");
    let rest = c.ok(&["send", "/a", "--resume", run(&c, "receive /b --position").trim()]);
    assert!((3 * MIB..3 * MIB + 5000).contains(&rest.len()), "{} bytes", rest.len());
    receive(&c, "/c", &c.ok(&["send", "/a", "1"])).unwrap();
    assert_fails(receive(&c, "/c", &rest), "without --resume");
    receive(&c, "/b", &rest).unwrap();
    assert_received(&c, "2");
    refused(&c, "receive /b --position", "no transfer");
}

#[test]
fn a_transfer_that_a_quota_stops_continues_when_there_is_room() {
    let c = TestCluster::smallest();
    (0..20).for_each(|n| write(&c, &format!("/a/{n}"), "x"));
    run(&c, "mkdir /b");
    let set = |entries| {
        c.runtime.block_on(c.client.admin().set_quota(b"/b", client::Quota { entries, bytes: None })).unwrap()
    };
    let stream = send(&c, "1", None);
    set(Some(10));
    assert_fails(receive(&c, "/b", &stream), "quota");
    set(None);
    receive(&c, "/b", &stream).unwrap();
    assert_eq!(run(&c, "--json undelete --list"), "", "a repeated file has gone into the trash");
    assert_received(&c, "1");
}

#[test]
fn paths_may_be_longer_than_a_request_and_attributes_too() {
    let c = TestCluster::smallest();
    run(&c, "mkdir /a");
    c.runtime.block_on(async {
        let mut at = c.client.lookup(b"/a").await.unwrap().file;
        for _ in 0..40 {
            at = c
                .client
                .make_directory(entry_path(at, &[0xff; 255]), 0o755, c.client.owner())
                .await
                .unwrap()
                .file;
        }
        let path = entry_path(at, b"new\nline");
        c.client.write(&path, "deep").await.unwrap();
        for name in [b"user.a", b"user.b"] {
            c.client.set_xattr(path.clone(), name, Some(&seeded(32_762, 1)), None).await.unwrap();
        }
    });
    receive(&c, "/b", &send(&c, "1", None)).unwrap();
    assert_received(&c, "1");
}

/// A stream with valid checksums, in which these records come before the last one.
fn forge(c: &TestCluster, stream: &[u8], added: Vec<Record>) -> Vec<u8> {
    rewrite(c, stream, |records| drop(records.splice(..records.len() - 1, added)))
}

pub fn rewrite(c: &TestCluster, stream: &[u8], change: impl FnOnce(&mut Vec<Record>)) -> Vec<u8> {
    let path = c.scratch().join("forged");
    c.runtime.block_on(async {
        let mut reader = FrameReader::new(std::io::Cursor::new(stream.to_vec()));
        let Stream { header, records } = Stream::read(&mut reader).await.unwrap();
        let mut records = records.try_collect().await.unwrap();
        change(&mut records);
        let records = stream::iter(records).map(Ok).boxed();
        let mut writer = FrameWriter::new(tokio::fs::File::create(&path).await.unwrap());
        Stream { header, records }.write(&mut writer).await.unwrap();
    });
    std::fs::read(path).unwrap()
}

#[test]
fn bad_streams_are_refused_and_reach_nothing_outside() {
    let c = TestCluster::smallest();
    ["/a/file", "/outside/file"].iter().for_each(|path| write(&c, path, path));
    run(&c, "ln -s /outside /a/link");
    receive(&c, "/b", &send(&c, "1", None)).unwrap();
    write(&c, "/a/new", seeded(2 * MIB, 1));
    let good = send(&c, "2", Some("1"));
    let outside = list(&c, "/outside");
    let flipped = |at: usize| [&good[..at], &[good[at] ^ 0x40], &good[at + 1..]].concat();
    let with = |path: &str, step| forge(&c, &good, vec![Record::Change(Change { path: path.into(), step })]);
    let remove = || Step::Remove { is_directory: false };
    let by_id = format!("@{}/file", c.runtime.block_on(c.client.lookup(b"/outside")).unwrap().file);
    let bad = [
        (vec![], "ends early"),
        (flipped(0), "not a stream"),
        (flipped(8), "format 65"),
        (flipped(15), "longer than 2 MiB"),
        (with("../outside/file", remove()), "not allowed"),
        (with("/outside/file", remove()), "not allowed"),
        (with(".snapshot/1/file", remove()), "not allowed"),
        (with("", Step::Remove { is_directory: true }), "not allowed"),
        (with("stolen", Step::Link { existing: "../outside/file".into() }), "not allowed"),
        (with(&"a/".repeat(40_000), Step::MakeDirectory), "longer than 64 KiB"),
        (
            forge(&c, &good, vec![Record::Extent(Extent::Zeros { offset: 0, length: u64::MAX })]),
            "belongs to no file",
        ),
        (
            rewrite(&c, &good, |all| all[1] = Record::Extent(Extent::Shared { offset: 0, length: 1 })),
            "outside the stream",
        ),
        (with("link/file", remove()), "does not fit"),
        (with(&by_id, remove()), "does not fit"),
        (with("stolen", Step::Link { existing: "link/file".into() }), "does not fit"),
        (flipped(3 * MIB / 2), "does not match its checksum"),
        (good[..good.len() - 1].to_vec(), "ends early"),
    ];
    for (stream, why) in bad {
        assert_fails(receive(&c, "/b --discard-changes", &stream), why);
        assert_eq!(receive(&c, "--check", &stream).is_ok(), why == "does not fit");
        assert_equal(&outside, &list(&c, "/outside"), why);
        assert_received(&c, "1");
        refused(&c, "ls /b/.snapshot/2", "no such");
    }
    receive(&c, "/b", &good).unwrap();
    assert_received(&c, "2");
}

#[test]
fn changes_of_others_are_noticed_before_and_during_a_transfer() {
    let c = TestCluster::smallest();
    write(&c, "/a/kept", "kept");
    receive(&c, "/b", &send(&c, "1", None)).unwrap();
    write(&c, "/a/new", seeded(2 * MIB, 1));
    let stream = send(&c, "2", Some("1"));
    write_secretly(&c, "/b/kept");
    assert_fails(receive(&c, "/b", &stream), "changes since its snapshot 1: kept;");
    let receiver = begin_receive(&c, "/b --discard-changes", &stream[..3 * MIB / 2]);
    until("the transfer does not begin", || c.cairn(&["stat", "/b/new"]).status.success());
    assert_eq!(run(&c, "cat /b/kept"), "kept");
    write_secretly(&c, "/b/kept");
    assert_fails(end_receive(receiver, &stream[3 * MIB / 2..]), "somebody else has changed it");
    assert_fails(receive(&c, "/b", &stream), "changes since its last transfer began");
    receive(&c, "/b --discard-changes", &stream).unwrap();
    assert_received(&c, "2");
    let all = run(&c, "ls /b/.snapshot");
    let diverged = all.lines().filter(|name| name.starts_with("diverged-"));
    assert_eq!(
        Vec::from_iter(diverged.map(|name| run(&c, &format!("cat /b/.snapshot/{name}/kept")))),
        ["#ept"; 2]
    );
}

#[test]
fn changes_of_others_are_noticed_and_kept_after_an_interruption() {
    let c = TestCluster::smallest();
    write(&c, "/a/z", "old");
    let first = send(&c, "1", None);
    write(&c, "/a/new", seeded(2 * MIB, 1));
    c.runtime.block_on(c.client.write_at(b"/a/z", 0, b"new")).unwrap();
    let second = send(&c, "2", Some("1"));
    for (dir, signal) in [("/b", None), ("/c", Some("TERM")), ("/d", Some("KILL"))] {
        let mut receiver = begin_receive(&c, dir, &[&first[..], &second[..3 * MIB / 2]].concat());
        until("the transfer does not begin", || c.cairn(&["stat", &format!("{dir}/new")]).status.success());
        let _open_input = signal.and_then(|signal| {
            ops::cluster::signal(receiver.id(), signal).unwrap();
            receiver.stdin.take()
        });
        receiver.wait().unwrap();
        write_secretly(&c, &format!("{dir}/z"));
        assert_fails(receive(&c, dir, &second), "changes since its last transfer began");
        receive(&c, &format!("{dir} --discard-changes"), &second).unwrap();
        let all = run(&c, &format!("ls {dir}/.snapshot"));
        let versions = all.lines().map(|name| run(&c, &format!("cat {dir}/.snapshot/{name}/z")));
        assert_eq!(Vec::from_iter(versions), ["old", "new", "#ld"], "{all}");
    }
}

#[test]
fn a_write_during_a_rollback_does_not_get_into_the_old_snapshot() {
    let c = TestCluster::smallest();
    write(&c, "/a/z", seeded(MIB, 1));
    (0..300).for_each(|n| write(&c, &format!("/a/many/{n}"), ""));
    receive(&c, "/b", &send(&c, "1", None)).unwrap();
    let stream = send(&c, "2", Some("1"));
    run(&c, "rm -r /b/many");
    write_secretly(&c, "/b/z");
    let receiver = begin_receive(&c, "/b --discard-changes", &stream);
    c.runtime.block_on(async {
        let restored = async { while c.client.lookup(b"/b/many").await.is_err() {} };
        tokio::time::timeout(crate::HANG, restored).await.expect("the rollback does not begin");
        c.client.write_at(b"/b/z", 500_000, b"foreign").await.unwrap();
    });
    // On a busy machine, the write can come after the transfer.
    if let Err(said) = end_receive(receiver, &[]) {
        assert!(said.contains("somebody else has changed it"), "{said}");
    }
    assert_received(&c, "1");
}

#[test]
fn a_receiver_that_was_replaced_changes_nothing() {
    let c = TestCluster::smallest();
    write(&c, "/a/f", seeded(3 * MIB, 1));
    run(&c, "mkdir /a/g");
    let stream = send(&c, "1", None);
    let stalled = begin_receive(&c, "/b", &stream[..3 * MIB / 2]);
    until("no data arrives", || c.runtime.block_on(c.client.stat(b"/b/f")).is_ok_and(|attr| attr.length > 0));
    receive(&c, "/b", &stream).unwrap();
    c.runtime.block_on(c.client.write_at(b"/b/f", 2 * MIB as u64, b"later")).unwrap();
    run(&c, "rm -r /b/g");
    let before = list(&c, "/b");
    assert_fails(end_receive(stalled, &stream[3 * MIB / 2..]), "taken over");
    assert_equal(&before, &list(&c, "/b"), "after the old receiver");
}

/// Streams on tape must stay readable, so the sample is never made again. `SAMPLE=NAME` adds another one.
#[test]
fn the_sample_of_format_1_is_received() {
    let c = TestCluster::smallest();
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../mirror/tests");
    let both = |top: &str| {
        ["1", "2"].map(|name| list(&c, &format!("{top}/.snapshot/{name}")).join("\n") + "\n").concat()
    };
    if let Ok(name) = std::env::var("SAMPLE") {
        std::fs::write(samples.join(format!("{name}.cairn")), make_sample(&c)).unwrap();
        std::fs::write(samples.join(format!("{name}.txt")), both("/a")).unwrap();
    }
    receive(&c, "/b", &std::fs::read(samples.join("format-1.cairn")).unwrap()).unwrap();
    assert_eq!(both("/b"), std::fs::read_to_string(samples.join("format-1.txt")).unwrap());
}

/// A full and an incremental stream, with all kinds of records.
fn make_sample(c: &TestCluster) -> Vec<u8> {
    run(c, "mkdir -p /a/random /a/gone");
    c.runtime.block_on(async {
        c.client.admin().wait_for_mirrors().await.unwrap();
        change(&c.client, &["/a/random"], 120, &mut StdRng::seed_from_u64(1)).await;
        c.client.mkdir(b"/a/random/bucket", false, 0o755).await.unwrap();
        put_object(&c.client, b"/a/random/bucket", &mut StdRng::seed_from_u64(1)).await.unwrap();
        for (path, attr) in crate::listing::walk(&c.client, "/a/random").await {
            let path = format!("/a/random{path}").into_bytes();
            if attr.length > 5000 {
                c.client.truncate(&path, 50).await.unwrap();
            }
        }
    });
    write(c, "/a/d/text", "text ".repeat(30_000));
    write(c, "/a/zeros", [0; 200_000]);
    run(c, "ln /a/d/text /a/link");
    run(c, "ln -s d/text /a/symlink");
    let first = send(c, "1", None);
    for line in [
        "mv /a/d /a/e",
        "rm -r /a/gone",
        "ln /a/link /a/other",
        "truncate /a/zeros 7",
        "truncate /a/zeros 90000",
    ] {
        run(c, line);
    }
    write_secretly(c, "/a/link");
    [first, send(c, "2", Some("1"))].concat()
}
