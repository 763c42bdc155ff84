//! Transfers that meet a full disk, a device or a dead store.

use crate::support::cairn;
use crate::support::files::scratch;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use client::{Client, Config};
use common::Code;
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// A file with several names is overwritten in place.
#[test]
fn a_full_disk_keeps_the_old_contents() {
    if !require(&[Need::Root]) {
        return;
    }
    let c = TestCluster::smallest();
    let (_dir, dir) = scratch();
    c.runtime.block_on(c.client.write("/big", vec![1; 5 * MIB as usize])).unwrap();
    std::fs::create_dir(dir.join("full")).unwrap();
    let script = "mount -t tmpfs -o size=8m tmpfs full && cd full && head -c 2M /dev/zero >old && ln old other && \
        ! \"$@\" get /big old && cmp -n 2M old /dev/zero && [ \"$(ls -A)\" = \"$(printf 'old\nother')\" ]";
    let mut typed = std::process::Command::new("unshare");
    typed.args(["--mount", "sh", "-c", script, "sh"]).current_dir(dir);
    let out = typed.arg(cairn()).arg("--cluster").arg(c.cluster.dir()).output().unwrap();
    let said = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success() && said.contains("No space left"), "{said}");
}

#[test]
fn a_small_file_is_whole_or_missing() {
    let mut c = TestCluster::smallest();
    let file = client::read_client_file(&c.cluster.dir().join("cluster.toml")).unwrap();
    let config = Config { deadline: Duration::from_secs(1), ..Config::of_file(&file).unwrap() };
    let hasty = c.runtime.block_on(Client::connect(config)).unwrap();
    c.cluster.kill("cs1").unwrap();
    // If others have moved a file meanwhile, and put another one there, they may have written to both.
    let moved = async {
        while c.client.rename(b"/used", b"/moved", false).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        c.client.create(b"/used", true).await.unwrap();
    };
    // At the same time, since no file is created any more when the lease of the store has ended.
    let all = async {
        tokio::join!(hasty.create_with(b"/part", b"bytes"), hasty.create_with(b"/used", b"bytes"), moved)
    };
    let (part, used, ()) =
        c.runtime.block_on(async { tokio::time::timeout(Duration::from_secs(30), all).await }).unwrap();
    assert!(part.is_err() && used.is_err());
    let there = c.runtime.block_on(c.client.lookup(b"/part")).unwrap_err();
    assert_eq!(there.code(), Some(Code::NotFound));
    assert_eq!(c.runtime.block_on(c.client.lookup(b"/moved")).unwrap().count, 1, "it has its chunk");
    c.runtime.block_on(c.client.lookup(b"/used")).unwrap();
}

/// One of the devices accepts everything, and the other one is always full.
#[test]
fn get_writes_into_devices_and_does_not_replace_them() {
    if !require(&[Need::Root]) {
        return;
    }
    let c = TestCluster::smallest();
    let (_dir, dir) = scratch();
    c.done(&dir, &["put", "p", "/f"]);
    for (name, minor) in [("null", "3"), ("full", "7")] {
        let made = std::process::Command::new("mknod").arg(dir.join(name)).args(["c", "1", minor]).status();
        assert!(made.unwrap().success());
    }
    c.done(&dir, &["get", "/f", "null"]);
    c.refused(&dir, &["get", "/f", "full"], "fetch /f to full: No space left on device");
    for name in ["null", "full"] {
        assert!(dir.join(name).symlink_metadata().unwrap().file_type().is_char_device());
    }
}
