//! Tests of copies by reference, through a mount and with `cairn cp`.

use crate::support::cairn;
use crate::support::files::{copy_range, random};
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::tools::stalls::repeat_after_stall;
use client::Changes;
use common::wire::client_master::Policy;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

const MIB: usize = 1 << 20;

/// A mounted cluster with small chunks.
fn start() -> MountedCluster {
    let m = MountedCluster::start(1, 3, &[]);
    let policy = Policy { chunk_bytes: Some(MIB as u64), ..Default::default() };
    m.runtime.block_on(m.client.admin().set_policy(b"/", policy)).unwrap();
    m
}

/// The number of chunks of a file, and whether the last one can still grow. A chunk with two references
/// cannot.
fn chunks(m: &MountedCluster, name: &str) -> (u64, bool) {
    let path = format!("/{name}");
    let attr = m.runtime.block_on(m.client.lookup(path.as_bytes())).unwrap();
    let layout = m.runtime.block_on(m.client.layout(attr.file)).unwrap();
    let grows = layout.chunks().last().is_some_and(|c| c.config.sealed.is_none());
    (layout.chunks().len() as u64, grows)
}

/// Checks that a copy has this many chunks, and shares the last one.
fn is_shared(m: &MountedCluster, name: &str, count: u64) -> Result<(), String> {
    let found = chunks(m, name);
    if found == (count, false) { Ok(()) } else { Err(format!("{name} shares no data: {found:?}")) }
}

fn copy_all(from: &Path, to: &Path) {
    let status = Command::new("cp").arg(from).arg(to).status().unwrap();
    assert!(status.success());
}

#[test]
fn copies_share_data_until_one_of_them_changes() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = start();
    let mut rng = StdRng::seed_from_u64(1);
    let bytes = random(3 * MIB + 400_000, &mut rng);
    // It stays open, since a new file is sealed soon after it is closed.
    let mut original = File::create(m.at("a")).unwrap();
    original.write_all(&bytes).and_then(|()| original.sync_all()).unwrap();
    // Copy the whole file, including the last chunk, which can still grow. Data of a late store is copied.
    repeat_after_stall(|_| {
        let mut from = File::open(m.at("a")).unwrap();
        let mut to = File::create(m.at("b")).unwrap();
        assert_eq!(copy_range(&mut from, 0, &mut to, 0, 100 * MIB), bytes.len() as u64);
        drop(to);
        is_shared(&m, "b", 4)
    });
    assert_eq!(chunks(&m, "a"), (4, true));
    drop(original);
    assert!(fs::read(m.at("b")).unwrap() == bytes);
    // A write to one file, or a truncation, does not change the other.
    let mut a = bytes.clone();
    let mut b = bytes.clone();
    for n in 0..40 {
        let (name, model) = if n % 2 == 0 { ("a", &mut a) } else { ("b", &mut b) };
        let offset = rng.random_range(0..model.len() - 9000);
        let len = rng.random_range(1..9000);
        let patch = random(len, &mut rng);
        model[offset..offset + patch.len()].copy_from_slice(&patch);
        let file = OpenOptions::new().write(true).open(m.at(name)).unwrap();
        file.write_all_at(&patch, offset as u64).unwrap();
    }
    let more = random(MIB, &mut rng);
    OpenOptions::new().append(true).open(m.at("b")).unwrap().write_all(&more).unwrap();
    b.extend(&more);
    OpenOptions::new().write(true).open(m.at("a")).unwrap().set_len(2_500_000).unwrap();
    a.truncate(2_500_000);
    let agree = |m: &MountedCluster, other: &str| {
        let other = m.again(other, &[]);
        for (name, model) in [("a", &a), ("b", &b)] {
            assert!(fs::read(m.at(name)).unwrap() == *model, "{name}");
            assert!(fs::read(other.point.join(name)).unwrap() == *model, "{name}, by another mount");
        }
    };
    agree(&m, "before");
    // The same after all chunkservers were killed.
    for name in m.cluster.names().unwrap().into_iter().filter(|name| name.starts_with("cs")) {
        m.cluster.kill(&name).unwrap();
        m.cluster.start(&name).unwrap();
    }
    m.runtime.block_on(m.cluster.wait_until_healthy()).unwrap();
    agree(&m, "after");
    // The copy stays when the original is deleted.
    fs::remove_file(m.at("a")).unwrap();
    m.runtime.block_on(m.client.empty_trash()).unwrap();
    assert!(fs::read(m.at("b")).unwrap() == b);
    m.end();
}

#[test]
fn a_tree_is_copied_within_the_cluster() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = start();
    let mut rng = StdRng::seed_from_u64(2);
    fs::create_dir_all(m.at("tree/sub/empty")).unwrap();
    let large = random(2 * MIB + 300_000, &mut rng);
    fs::write(m.at("tree/large"), &large).unwrap();
    fs::write(m.at("tree/sub/small"), b"small").unwrap();
    std::os::unix::fs::symlink("../large", m.at("tree/sub/link")).unwrap();
    let sparse = File::create(m.at("tree/sparse")).unwrap();
    sparse.write_all_at(b"end", 5_000_000).unwrap();
    drop(sparse);
    let run = |args: &[&str]| {
        let out = Command::new(cairn()).arg("--cluster").arg(m.cluster.dir()).args(args).output().unwrap();
        let text = String::from_utf8_lossy(if out.status.success() { &out.stdout } else { &out.stderr });
        (out.status.success(), text.into_owned())
    };
    // If a store is late, its data is copied.
    repeat_after_stall(|_| {
        let (done, said) = run(&["cp", "-r", "--json", "/tree", "/copy"]);
        assert!(done, "{said}");
        let said: Value = serde_json::from_str(&said).unwrap();
        assert_eq!(
            (said["files"].as_u64(), said["bytes"].as_u64()),
            (Some(4), Some(5_000_008 + large.len() as u64))
        );
        // The whole large file, and the holes of the sparse one.
        if said["by_reference"].as_u64() >= Some(large.len() as u64 + 4_000_000) {
            return Ok(());
        }
        assert!(run(&["rm", "-r", "/copy"]).0);
        Err(said.to_string())
    });
    assert!(fs::read(m.at("copy/large")).unwrap() == large);
    assert_eq!(fs::read(m.at("copy/sub/small")).unwrap(), b"small");
    assert_eq!(fs::read_link(m.at("copy/sub/link")).unwrap(), Path::new("../large"));
    assert!(fs::read(m.at("copy/sparse")).unwrap() == fs::read(m.at("tree/sparse")).unwrap());
    assert!(m.at("copy/sub/empty").is_dir());
    // A user's program does not run with the rights of the one who copies it.
    let program = Changes { mode: Some(0o6755), uid: Some(1234), ..Changes::default() };
    m.runtime.block_on(m.client.change(b"/tree/sub/small".into(), program)).unwrap();
    assert!(run(&["cp", "/tree/sub/small", "/program"]).0);
    assert_eq!(m.runtime.block_on(m.client.lookup(b"/program")).unwrap().mode, 0o755);
    // Through a mount, a directory cannot be copied into itself either.
    let tree = m.at("tree").to_str().unwrap().to_owned();
    for args in [["put", "-r", &tree, "/tree/sub/in"], ["get", "-r", "/tree", &tree]] {
        let (done, said) = run(&args);
        assert!(!done && said.contains("is inside"), "{args:?}: {said}");
    }
    // A file can be restored from a snapshot by reference.
    assert!(run(&["snapshot", "create", "/tree", "s"]).0);
    let file = OpenOptions::new().write(true).open(m.at("tree/large")).unwrap();
    file.write_all_at(&[7; 100_000], 1_000_000).unwrap();
    drop(file);
    repeat_after_stall(|attempt| {
        let back = format!("back{attempt}");
        copy_all(&m.at("tree/.snapshot/s/large"), &m.at(&back));
        assert!(fs::read(m.at(&back)).unwrap() == large);
        is_shared(&m, &back, 3)
    });
    for (args, why) in [
        (vec!["cp", "/tree", "/other"], "-r copies directories"),
        (vec!["cp", "/nothing", "/other"], "no such file"),
        (vec!["cp", "-r", "/tree", "/tree/sub/tree"], "is inside"),
        (vec!["cp", "/tree/large", "/tree/large"], "same file"),
        (vec!["cp", "/tree/large", "/copy/large", "/other"], "no such directory"),
    ] {
        let (done, said) = run(&args);
        assert!(!done && said.contains(why), "{args:?}: {said}");
    }
    m.end();
}
