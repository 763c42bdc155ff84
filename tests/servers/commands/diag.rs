//! The archive for people who look for a problem contains no secrets and no names.

use crate::support::test_cluster::TestCluster;
use std::process::Command;

const NAME: &str = "merger-with-acme";

/// All files of an archive, one after another.
fn contents(file: &std::path::Path) -> String {
    let out = Command::new("tar").arg("-xzOf").arg(file).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8_lossy(&out.stdout).into_owned()
}

#[test]
fn an_archive_contains_no_secret_and_names_only_on_request() {
    let c = TestCluster::start(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    let path = format!("/{NAME}");
    c.ok(&["append", &path, "one"]);
    // Logs contain whatever servers write to them. These lines stand for the worst case.
    let file = c.cluster.client_file().unwrap();
    let key = file.key.unwrap();
    let home = c.cluster.dir().join("m1");
    let log = home.join("log.txt");
    let before = std::fs::read_to_string(&log).unwrap_or_default();
    std::fs::write(&log, format!("{before}WARN stat {path}: no such file\nWARN key={key}\nlast line\n"))
        .unwrap();

    let dir = tempfile::tempdir().unwrap();
    let without = dir.path().join("without.tar.gz");
    let with = dir.path().join("with.tar.gz");
    c.ok(&["admin", "diag", without.to_str().unwrap()]);
    let text = contents(&without);
    for expected in ["\"healthy\":", "master started", "WARN stat (removed)", "last line", "segment_bytes"] {
        assert!(text.contains(expected), "{expected} is missing");
    }
    assert!(!text.contains(NAME), "a name");
    assert!(!text.contains(&key), "a key");

    c.ok(&["admin", "diag", "--names", with.to_str().unwrap()]);
    let text = contents(&with);
    assert!(text.contains(NAME) && !text.contains(&key));
    let again = c.cairn(&["admin", "diag", with.to_str().unwrap()]);
    assert!(!again.status.success() && String::from_utf8_lossy(&again.stderr).contains("exists"));
}
