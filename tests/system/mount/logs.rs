//! The log of a mount in the background.

use crate::support::cairn;
use crate::support::mounted_cluster::{is_mounted, unmount};
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use std::fs::{self, File};
use std::process::Command;

#[test]
fn a_mount_limits_its_log_and_survives_its_rotation() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut c = TestCluster::smallest();
    c.ok(&["append", "/f", "data"]);
    let point = c.scratch().join("mnt");
    let log = c.scratch().join("log");
    fs::create_dir(&point).unwrap();
    let mut mount = Command::new(cairn());
    mount
        .arg("--cluster")
        .arg(c.cluster.dir())
        .args(["mount", "--detach", "--no-local-reads", "-o", "wait=1", "--log"])
        .args([&log, &point]);
    assert!(mount.status().unwrap().success());
    // Each read fails now, and the mount logs that.
    c.cluster.kill("cs1").unwrap();
    let length_after_a_read = || {
        fs::read(point.join("f")).unwrap_err();
        log.metadata().map(|log| log.len())
    };

    File::options().append(true).open(&log).unwrap().set_len(100 << 20).unwrap();
    until("the log has no bound", || length_after_a_read().unwrap() < 16 << 20);
    assert!(log.with_extension("old").exists());

    let mut processes = fs::read_dir("/proc").unwrap().flatten();
    let process = processes.find(|process| process.path().join("fd/2").read_link().is_ok_and(|to| to == log));
    let pid = process.unwrap().file_name().to_str().unwrap().parse().unwrap();
    fs::rename(&log, log.with_extension("1")).unwrap();
    ops::cluster::signal(pid, "HUP").unwrap();
    until("the mount does not continue in a new log", || length_after_a_read().is_ok_and(|bytes| bytes > 0));
    assert!(is_mounted(&point));
    unmount(&point);
}
