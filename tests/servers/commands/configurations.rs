//! Configurations and directories that servers refuse.

use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use ops::cluster::{Cluster, Spec};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

#[test]
#[ignore = "second tier: it takes long"]
fn bad_configurations_and_directories_are_refused_with_a_sentence() {
    let dir = TempDir::new().unwrap();
    let run = |verb: &str, text: &str| {
        let path = dir.path().join("config.toml");
        std::fs::write(&path, text).unwrap();
        let out = Command::new(cairn()).arg(verb).arg("--config").arg(&path).output().unwrap();
        assert_eq!(out.status.code(), Some(1), "{text}");
        String::from_utf8(out.stderr).unwrap()
    };
    let data = dir.path().join("data");
    let chunkserver = |data: &Path, more: &str| {
        format!(
            "masters = [\"127.0.0.1:1\"]\ndata = [{data:?}]\nrack = \"r\"\nlog_segment_bytes = 8388608\n{more}"
        )
    };
    assert!(run("chunkserver", "masters = [").contains("line 1"));
    assert!(run("chunkserver", &chunkserver(&data, "colour = 1")).contains("colour"));
    assert!(run("chunkserver", &chunkserver(&data, "segment_bytes = 5")).contains("segment_bytes"));
    assert!(run("master", "id = 0\ncluster = \"x\"\nlisten = \"a\"\ndir = \"d\"").contains("id"));
    assert!(run("chunkserver", &chunkserver(&data, "")).contains("does not exist"));
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("holiday.jpg"), b"x").unwrap();
    assert!(run("chunkserver", &chunkserver(&data, "")).contains("not empty"));
    let used = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let free = dir.path().join("free");
    std::fs::create_dir(&free).unwrap();
    let port = format!("port = {}", used.local_addr().unwrap().port());
    assert!(run("chunkserver", &chunkserver(&free, &port)).contains("in use"));
    // An address for documentation, which no host has.
    let said = run("chunkserver", &chunkserver(&free, "bind = \"192.0.2.1\""));
    assert!(said.contains("this host does not have that address"), "{said}");
    let master = format!(
        "id = 1\ncluster = \"00000000000000aa\"\nlisten = \"{}\"\ndir = {:?}",
        used.local_addr().unwrap(),
        dir.path().join("m")
    );
    assert!(run("master", &master).contains("holds no master"));
    ops::cluster::init_master(&cairn(), dir.path()).unwrap();
    assert!(run("master", &master).contains("in use"));
    // The address that others are told must lead to this machine.
    assert!(run("master", &master.replace("127.0.0.1", "0.0.0.0")).contains("reach this machine"));
    let elsewhere = chunkserver(&data, "").replace("127.0.0.1", "10.0.0.1");
    assert!(run("chunkserver", &elsewhere).contains("reach this machine"));
}

#[test]
#[ignore = "second tier: it takes long"]
fn two_servers_cannot_share_a_directory() {
    let c = TestCluster::start(1, 3);
    let out = Command::new(cairn())
        .arg("chunkserver")
        .arg("--config")
        .arg(c.cluster.config_path("cs1"))
        .output()
        .unwrap();
    assert_eq!(out.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&out.stderr).contains("another process serves it"),
        "{}",
        String::from_utf8_lossy(&out.stderr)
    );
    let out = Command::new(cairn())
        .arg("master")
        .arg("--config")
        .arg(c.cluster.config_path("m1"))
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&out.stderr).contains("another master serves"));
    let second = Cluster::open(c.cluster.dir(), &Spec::small(1, 3), &cairn()).err().unwrap();
    assert!(second.to_string().contains("running"));
}
