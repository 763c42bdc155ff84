//! Programs that empty files on a mount while the cluster is full. The mount then defers the truncation.

use crate::support::mounted_cluster::{MountedCluster, Two};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use common::limits::{CHUNK_BYTES_MAX, has_space};
use ops::cluster::{Cluster, Spec};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::SystemTime;

/// Two mounts of a small cluster with these files, which contain "old\n" in a sealed chunk.
fn cluster_with(names: &[&str]) -> Two<Cluster> {
    let mut spec = Spec::small(1, 1);
    spec.chunkserver_extra += "capacity_bytes = 300000000\n";
    let a = MountedCluster::of(&spec, &[]);
    let policy = client::Policy { replication: Some(1), ..Default::default() };
    a.runtime.block_on(a.client.set_policy(b"/", policy)).unwrap();
    let two = Two::of(a, &[]);
    fs::create_dir(two.a("d")).unwrap();
    for name in names {
        fs::write(two.a(name), "old\n").unwrap();
        let stored = || two.a.runtime.block_on(two.a.client.lookup(format!("/{name}").as_bytes())).unwrap();
        until("the file is not sealed", || stored().open.is_none());
    }
    two
}

fn append(two: &Two<Cluster>, name: &str) {
    File::options().append(true).open(two.a(name)).unwrap().write_all(b"more\n").unwrap();
}

fn fill(two: &Two<Cluster>) {
    let add = |n: u32| {
        let mut file = File::create(two.a(&format!("fill{n}")))?;
        file.write_all(&vec![7; 16 << 20])?;
        file.sync_all()
    };
    assert!((0..30).any(|n| add(n).is_err()), "the cluster is never full");
}

fn wait_for_masters(two: &Two<Cluster>) {
    until("the masters do not learn that the store is full", || {
        let stores = two.a.runtime.block_on(two.a.client.stores()).unwrap();
        stores.iter().all(|s| !has_space(s.capacity, s.used, CHUNK_BYTES_MAX))
    });
}

/// Shells ignore errors of `close`.
#[test]
fn a_write_to_a_full_cluster_fails_and_keeps_the_old_data() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = cluster_with(&["state", "log", "appended", "shortened", "sparse", "d/in_snapshot"]);
    ["appended", "shortened", "d/in_snapshot"].iter().for_each(|name| append(&two, name));
    File::options().write(true).open(two.a("sparse")).unwrap().set_len(100).unwrap();
    two.a.runtime.block_on(two.a.client.take_snapshot(b"/d", b"s")).unwrap();
    fill(&two);
    let shell = |script: &str| {
        Command::new("sh").args(["-c", script]).current_dir(&two.a.point).status().unwrap().success()
    };
    // The store is full. Until the masters know that, a few bytes may still be accepted.
    let kept = if shell("echo new > state") { "new\n" } else { "old\n" };
    let has = |name: &str, data: &str| {
        // The kernel releases a file only after `close` has returned.
        until("the mount still shows the file as empty", || fs::read_to_string(two.a(name)).unwrap() == data);
        assert_eq!(fs::read_to_string(two.b(name)).unwrap(), data, "{name}");
    };
    has("state", kept);
    wait_for_masters(&two);
    for name in ["state", "made", "appended", "sparse", "d/in_snapshot"] {
        assert!(!shell(&format!("echo newer > {name}")), "{name}");
    }
    has("state", kept);
    has("appended", "old\nmore\n");
    has("d/in_snapshot", "old\nmore\n");

    // The mount knows two chunks of this file, but it has lost the second one.
    let outdated = File::options().read(true).write(true).open(two.a("shortened")).unwrap();
    outdated.read_exact_at(&mut [0; 9], 0).unwrap();
    File::options().write(true).open(two.b("shortened")).unwrap().set_len(2).unwrap();
    outdated.set_len(0).unwrap();
    assert!(outdated.write_at(b"new", 0).is_err());
    drop(outdated);
    has("shortened", "ol");

    // To empty a file needs no space.
    for name in ["log", "appended"] {
        assert!(shell(&format!(": > {name}")));
        let lengths = || [two.a(name), two.b(name)].map(|path| fs::read(path).unwrap().len());
        until("the file is not emptied", || lengths() == [0, 0]);
    }
}

#[test]
fn a_truncation_that_waits_for_space_undoes_nothing_that_another_machine_does_after_it() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = cluster_with(&["shortened", "overwritten", "touched", "locked"]);
    fill(&two);
    wait_for_masters(&two);
    let other = |name: &str| File::options().write(true).open(two.b(name)).unwrap();
    let stored =
        |name: &str| two.a.runtime.block_on(two.a.client.read(format!("/{name}").as_bytes())).unwrap();

    let emptied = File::create(two.a("shortened")).unwrap();
    other("shortened").set_len(2).unwrap();
    assert!(emptied.sync_all().is_err(), "the truncation was given up without an error");
    assert_eq!(stored("shortened"), b"ol");

    // From the second time on, synced overwrites leave the file's time as it is.
    let writer = other("overwritten");
    let overwrite = |byte: &[u8]| writer.write_all_at(byte, 0).and_then(|()| writer.sync_all()).unwrap();
    overwrite(b"1");
    overwrite(b"2");
    let emptied = File::create(two.a("overwritten")).unwrap();
    overwrite(b"3");
    assert!(emptied.sync_all().is_err(), "the truncation was given up without an error");
    assert_eq!(stored("overwritten"), b"3ld\n");

    // After these calls, it does not wait any more.
    let emptied = File::create(two.a("touched")).unwrap();
    emptied.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    assert_eq!(stored("touched"), b"");
    let (first, second) = (File::options().write(true).open(two.a("locked")).unwrap(), other("locked"));
    first.lock().unwrap();
    first.set_len(0).unwrap();
    first.unlock().unwrap();
    second.lock().unwrap();
    assert_eq!(stored("locked"), b"");
}
