//! `cairn drill watch` through a mount, in several shifts.

use crate::support::cairn;
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use ops::cluster::{KilledOnDrop, signal};
use serde_json::Value;
use std::fs::{self, File};
use std::process::Command;

#[test]
fn a_long_watch_deletes_what_it_has_verified_and_warns_of_a_server_that_stays_away() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut mounted = MountedCluster::start(1, 3, &[]);
    let out = tempfile::tempdir().unwrap();
    let create = |name| File::create(out.path().join(name)).unwrap();
    let read = |name| fs::read_to_string(out.path().join(name)).unwrap_or_default();
    let mut command = Command::new(cairn());
    command.arg("--cluster").arg(mounted.cluster.dir()).current_dir(out.path());
    command.args("--json drill watch --seconds 864000 --verify-every 2 --report report --mount".split(' '));
    command.arg(&mounted.point).stdout(create("result")).stderr(create("lines"));
    let mut watch = KilledOnDrop(command.spawn().unwrap());

    until("no second shift ends", || read("lines").contains("load-1 is verified and deleted"));
    assert!(read("report").contains("Unfinished"), "{}", read("report"));
    let home = fs::read_dir(&mounted.point).unwrap().next().unwrap().unwrap().path();
    assert!(!home.join("load").exists() && !home.join("load-1").exists());

    mounted.cluster.kill("cs3").unwrap();
    until("the server is not missed", || read("lines").contains("(STORE_DOWN)"));
    signal(watch.0.id(), "TERM").unwrap();
    assert!(watch.0.wait().unwrap().success(), "{}", read("lines"));

    let result: Value = serde_json::from_str(&read("result")).unwrap();
    assert_eq!(result["verdict"], "passed with warnings", "{result}");
    assert!(result["reason"].as_str().unwrap().contains("has not recovered: STORE_DOWN"), "{result}");
    assert!(!result["health_before"].to_string().contains("STORE_DOWN"), "{result}");
    assert!(result["counts"]["blocks from the mount verified"].as_u64() > Some(0), "{result}");
    assert!(read("report").contains("Health after") && !home.exists());
}
