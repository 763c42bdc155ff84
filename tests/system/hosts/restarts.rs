//! `cairn up` with a cluster that was moved or copied, whose first start was interrupted, or that lacks a
//! server.

use crate::support::cairn;
use crate::support::local_cluster::{SMALL, ok, run, up};
use crate::support::wait::until;
use std::io::Read;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

#[test]
fn a_cluster_that_was_moved_or_copied_serves_its_own_data() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    std::fs::write(dir.join("p"), "of the copy").unwrap();
    up(dir, "t", &[]);
    ok(dir, &["down", "--dir", "t"]);
    // Write absolute paths, as earlier builds did.
    for (server, key, relative, absolute) in
        [("m1", "dir", "\"data\"", "\"@/m1/data\""), ("cs1", "data", "[\"data\"]", "[\"@/cs1/data\"]")]
    {
        let config = dir.join("t").join(server).join("config.toml");
        let text = std::fs::read_to_string(&config).unwrap();
        let absolute = absolute.replace('@', dir.join("t").canonicalize().unwrap().to_str().unwrap());
        let new = text.replace(&format!("{key} = {relative}"), &format!("{key} = {absolute}"));
        assert_ne!(new, text);
        std::fs::write(config, new).unwrap();
    }
    assert!(Command::new("cp").args(["-a", "t", "copy"]).current_dir(dir).status().unwrap().success());
    let said = ok(dir, &["up", "--detach", "--dir", "copy"]);
    assert!(said.contains("m1 uses") && said.contains("cs1 uses"), "{said}");
    ok(dir, &["--cluster", "copy", "put", "p", "/p"]);
    let began = Instant::now();
    let (done, said) = run(dir, &["up", "--detach", "--dir", "t"]);
    assert!(!done && said.contains("is a copy"), "both have the same addresses: {said}");
    assert!(began.elapsed() < Duration::from_secs(25), "{:?}", began.elapsed());
    ok(dir, &["down", "--dir", "copy"]);

    std::fs::rename(dir.join("t"), dir.join("moved")).unwrap();
    ok(dir, &["up", "--detach", "--dir", "moved"]);
    assert_eq!(ok(dir, &["--cluster", "moved", "ls", "/"]), "", "the copy's file is in the original");
    ok(dir, &["down", "--dir", "moved"]);
    ok(dir, &["up", "--detach", "--dir", "copy"]);
    assert_eq!(ok(dir, &["--cluster", "copy", "cat", "/p"]), "of the copy");
    ok(dir, &["down", "--dir", "copy"]);
}

#[test]
fn a_first_start_that_was_interrupted_is_completed_by_the_next() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    std::fs::write(dir.join("p"), "stored").unwrap();
    let mut first = Command::new(cairn())
        .env("XDG_CONFIG_HOME", dir.join("config"))
        .current_dir(dir)
        .args([&["up", "--dir", "t", "--chunkservers=1"], &SMALL[..]].concat())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // If the start is interrupted between here and its end, the cluster lacks its first settings.
    until("the master does not start", || dir.join("t/m1/log.txt").exists());
    ops::cluster::signal(first.id(), "INT").unwrap();
    let status = first.wait().unwrap();
    let mut said = String::new();
    first.stderr.take().unwrap().read_to_string(&mut said).unwrap();
    assert!(!status.success() && said.contains("the same command completes it"), "{status}: {said}");
    assert!(up(dir, "t", &[]).contains("1 of 3 replicas"));
    ok(dir, &["--cluster", "t", "put", "p", "/p"]);

    let (done, said) = run(dir, &["up", "--dir", "t"]);
    assert!(!done && said.contains("running"), "{said}");
    ok(dir, &["down", "--dir", "t"]);
    // Nothing else would start the cluster, so no command waits for it.
    let began = Instant::now();
    for cluster in ["t", "t/cluster.toml"] {
        let (done, said) = run(dir, &["--cluster", cluster, "ls", "/"]);
        assert!(
            !done && said.contains("is not running") && said.contains("cairn up --detach --dir t"),
            "{said}"
        );
    }
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());

    let (done, said) = run(dir, &["up", "--detach", "--dir", "t", "--masters", "3"]);
    assert!(!done && said.contains("cairn admin master add"), "{said}");
    let addr = client::read_client_file(&dir.join("t/cluster.toml")).unwrap().masters.remove(0);
    let other = std::net::TcpListener::bind(&addr).unwrap();
    let (done, said) = run(dir, &["up", "--detach", "--dir", "t"]);
    assert!(!done && said.contains(&addr) && said.contains("in use"), "{said}");
    drop(other);
    assert!(up(dir, "t", &["--racks=1"]).contains("cluster is up"));
    ok(dir, &["down", "--dir", "t"]);
}

/// The master of this host may be one that the cluster needs.
#[test]
fn the_other_servers_start_if_one_was_removed() {
    let dir = TempDir::new().unwrap();
    let cairn = |args: &[&str]| {
        let mut cairn = Command::new(cairn());
        cairn.env_remove("CAIRN_CLUSTER").env("XDG_CONFIG_HOME", dir.path().join("config"));
        let out = cairn.current_dir(dir.path()).args(args).output().unwrap();
        let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
        assert!(out.status.success(), "{args:?}: {said}");
        said
    };
    let small = ["--masters", "1", "--chunkservers", "2", "--racks", "1", "--log-segment-bytes", "8388608"];
    cairn(&[&["up", "--detach"][..], &small].concat());
    cairn(&["down"]);
    let data = dir.path().join("cairn-data/cs2/data");
    let lost = dir.path().join("lost");
    std::fs::rename(&data, &lost).unwrap();
    let said = cairn(&["up", "--detach"]);
    assert!(
        said.contains("cs2 ended at once") && said.contains("the other servers of this host go on"),
        "{said}"
    );
    cairn(&["down"]);
    std::fs::rename(&lost, &data).unwrap();
    cairn(&["up", "--detach"]);
    cairn(&["admin", "certs", "revoke", "cs2"]);
    cairn(&["down"]);
    let said = cairn(&["up", "--detach"]);
    assert!(said.contains("cs2 ended at once") && said.contains("removed from the cluster"), "{said}");
    cairn(&["mkdir", "/works"]);
    cairn(&["down"]);
}
