//! A small cluster of `cairn up`: its health, its logs, and starts that cannot succeed.

use crate::support::local_cluster::{SMALL, ok, run};
use crate::support::permit::Permit;
use crate::support::wait::until;
use std::fs::{self, File};
use std::path::Path;
use tempfile::TempDir;

/// Stops the cluster, also if the test fails.
struct Stop<'a>(&'a Path);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        run(self.0, &["down", "--dir", "c"]);
    }
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_cluster_that_is_small_on_purpose_is_healthy_and_looked_after() {
    let _permit = Permit::take();
    let home = TempDir::new().unwrap();
    let dir = home.path();
    let _stop = Stop(dir);
    let cairn = |args: &[&str]| run(dir, &[&["--cluster", "c"], args].concat());
    ok(dir, &[&["--cluster", "c", "up", "--detach", "--chunkservers=2"], &SMALL[..]].concat());
    assert!(!dir.join("cairn-data").exists());
    let (is_up, said) = run(dir, &["--cluster", "127.0.0.1:1", "up", "--detach"]);
    assert!(!is_up && said.contains("--dir") && !dir.join("cairn-data").exists(), "{said}");

    until("the size is not accepted", || cairn(&["admin", "health"]).0);
    assert!(cairn(&["admin", "accept-size", "--undo"]).0);
    until("health does not warn", || {
        let (is_well, said) = cairn(&["admin", "health"]);
        !is_well && said.contains("warning MASTERS_FEW") && said.contains("warning REPLICAS_FEW")
    });
    assert!(cairn(&["admin", "accept-size"]).1.contains("MASTERS_FEW is no longer reported"));

    // As logrotate does it.
    let log = dir.join("c/m1/log.txt");
    fs::rename(&log, dir.join("rotated")).unwrap();
    let up = ops::cluster::running_pid(&dir.join("c")).unwrap().unwrap();
    let servers = fs::read_to_string(format!("/proc/{up}/task/{up}/children")).unwrap();
    let servers: Vec<u32> = servers.split_whitespace().map(|pid| pid.parse().unwrap()).collect();
    let workers = servers.iter().filter_map(|pid| ops::cluster::child_of(*pid));
    let all: Vec<u32> = workers.chain(servers.iter().copied()).chain([up]).collect();
    assert_eq!(all.len(), 6);
    all.iter().for_each(|pid| ops::cluster::signal(*pid, "HUP").unwrap());
    until("a server has ended", || cairn(&["append", "/f", "one"]).0);

    File::options().append(true).open(dir.join("c/cs1/log.txt")).unwrap().set_len(100 << 20).unwrap();
    until("the log has no bound", || dir.join("c/cs1/log.txt").metadata().unwrap().len() < 1 << 20);
    assert!(dir.join("c/cs1/log.txt.old").exists());

    assert!(cairn(&["admin", "certs", "revoke", "cs2"]).0);
    until("the master does not continue in a new log", || log.exists());
    until("health does not name the certificate", || {
        let said = cairn(&["admin", "health"]).1;
        said.contains("was revoked") && !said.to_lowercase().contains("start cs2")
    });
    assert!(ok(dir, &["down", "--dir", "c"]).starts_with("stopped after"));

    for (lost, about) in [("c/m1/data", "cannot start without m1"), ("c/m1", "no directory of a master")] {
        fs::remove_dir_all(dir.join(lost)).unwrap();
        let (is_up, said) = cairn(&["up", "--detach", "--bind", "127.0.0.2"]);
        assert!(!is_up && said.contains(about), "{said}");
        assert!(lost == "c/m1" || said.contains("name another directory with --dir"), "{said}");
    }
}
