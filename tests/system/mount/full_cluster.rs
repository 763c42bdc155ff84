//! Programs that empty files on a mount while the cluster is full. No later refusal takes a truncation back.

use crate::support::mounted_cluster::{MountedCluster, Two};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use common::limits::{CHUNK_BYTES_MAX, has_space};
use ops::cluster::{Cluster, Spec};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::process::Command;

/// Two mounts of a small cluster with these files, which contain "old\n" in a sealed chunk.
fn cluster_with(names: &[&str]) -> Two<Cluster> {
    let mut spec = Spec::small(1, 1);
    spec.chunkserver_extra += "capacity_bytes = 300000000\n";
    let a = MountedCluster::of(&spec, &[]);
    let policy = client::Policy { replication: Some(1), ..Default::default() };
    a.runtime.block_on(a.client.admin().set_policy(b"/", policy)).unwrap();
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

/// Fills two chunks. The store has eight segments of 32 MiB, so less than its reserve of two chunks is left.
/// A writer that goes on until it is refused would use a part of that, too, since the masters learn of the
/// use only with the next heartbeat.
fn fill(two: &Two<Cluster>) {
    let mut file = File::create(two.a("fill")).unwrap();
    file.write_all(&vec![7; 2 * CHUNK_BYTES_MAX as usize - (1 << 20)])
        .and_then(|()| file.sync_all())
        .unwrap();
    until("the masters do not learn that the store is full", || {
        let stores = two.a.runtime.block_on(two.a.client.admin().stores()).unwrap();
        stores.iter().all(|store| !has_space(store.capacity, store.used, CHUNK_BYTES_MAX))
    });
}

/// Shells ignore errors of `close`.
#[test]
fn a_full_cluster_takes_new_contents_of_small_files_and_refuses_other_writes_at_once() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = cluster_with(&["state", "log", "appended", "shortened", "sparse", "kept", "d/in_snapshot"]);
    ["appended", "shortened", "d/in_snapshot"].iter().for_each(|name| append(&two, name));
    let open = |path| File::options().read(true).write(true).open(path).unwrap();
    open(two.a("sparse")).set_len(100).unwrap();
    two.a.runtime.block_on(two.a.client.admin().take_snapshot(b"/d", b"s")).unwrap();
    File::create(two.a("empty")).unwrap();
    two.a.runtime.block_on(two.a.client.truncate(b"/empty", 0)).unwrap();
    fill(&two);
    let shell = |script: &str| {
        Command::new("sh").args(["-c", script]).current_dir(&two.a.point).status().unwrap().success()
    };
    let has = |name: &str, data: &str| {
        assert_eq!(
            [two.a(name), two.b(name)].map(|path| fs::read_to_string(path).unwrap()),
            [data; 2],
            "{name}"
        );
    };
    for name in ["state", "appended", "d/in_snapshot"] {
        assert!(shell(&format!("echo new > {name}")), "{name}");
        has(name, "new\n");
    }
    // The reserve is only for a file that gives up a chunk in the same step. One that ends with a hole takes
    // two.
    for name in ["made", "empty", "sparse"] {
        assert!(!shell(&format!("echo new > {name}")), "{name}");
        has(name, "");
    }

    // The mount knows two chunks of this file, but it has lost the second one.
    let outdated = open(two.a("shortened"));
    outdated.read_exact_at(&mut [0; 9], 0).unwrap();
    open(two.b("shortened")).set_len(2).unwrap();
    outdated.set_len(0).unwrap();
    outdated.write_all_at(b"new", 0).and_then(|()| outdated.sync_all()).unwrap();
    has("shortened", "new");

    // Others see a truncation while the file is still open.
    let _emptied = File::create(two.a("log")).unwrap();
    has("log", "");

    let durable = File::options().write(true).custom_flags(libc::O_SYNC).open(two.a("kept")).unwrap();
    for offset in [1, 4, 1 << 20] {
        assert_eq!(durable.write_at(b"longer", offset).unwrap_err().raw_os_error(), Some(libc::ENOSPC));
        has("kept", "old\n");
    }
}

/// Programs commit by a truncation, or erase a secret before they let others read the file.
#[test]
fn a_file_stays_empty_if_not_even_the_reserve_has_a_chunk_for_it() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = cluster_with(&["journal"]);
    let mut growing = File::create(two.a("growing")).unwrap();
    growing.write_all(b"x").and_then(|()| growing.sync_all()).unwrap();
    fill(&two);
    growing.write_all(&vec![7; CHUNK_BYTES_MAX as usize - 1]).and_then(|()| growing.sync_all()).unwrap();
    until("the masters do not learn that the reserve is used", || {
        let stores = two.a.runtime.block_on(two.a.client.admin().stores()).unwrap();
        stores.iter().all(|store| store.capacity - store.used < CHUNK_BYTES_MAX)
    });
    let mut emptied = File::create(two.a("journal")).unwrap();
    assert_eq!(fs::read(two.b("journal")).unwrap(), b"");
    assert_eq!(emptied.write(b"new").unwrap_err().raw_os_error(), Some(libc::ENOSPC));
    drop(emptied);
    assert_eq!([two.a("journal"), two.b("journal")].map(|path| fs::read(path).unwrap().len()), [0, 0]);
}
