//! This build opens the data of all released versions, and runs programs written for their client libraries.

use crate::support::cairn;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use std::path::{Path, PathBuf};
use std::process::Command;

const HERE: &str = env!("CARGO_MANIFEST_DIR");

/// An example program of this package or the library. `cargo test` has built it, unless only this test was requested.
fn example(name: &str) -> PathBuf {
    let built = cairn().with_file_name("examples").join(name);
    if !built.exists() {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.current_dir(HERE).args(["build", "--quiet", "-p", "cairn", "-p", "client", "--example", name]);
        let done = cargo.status().unwrap();
        assert!(done.success(), "{name} does not compile against this library");
    }
    built
}

/// The middle parts of those names in a directory that begin and end like this.
fn names(dir: &str, begin: &str, end: &str) -> Vec<String> {
    let names = std::fs::read_dir(Path::new(HERE).join(dir)).unwrap().map(|entry| entry.unwrap().file_name());
    let names = names.filter_map(|name| {
        let name = name.into_string().unwrap();
        name.strip_prefix(begin)?.strip_suffix(end).map(str::to_owned)
    });
    let names: Vec<String> = names.collect();
    assert!(!names.is_empty(), "{dir} has no {begin}*{end}");
    names
}

#[test]
fn the_data_of_released_versions_is_whole() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    for version in names("../tests/released", "", ".tar.gz") {
        let mut open = Command::new(Path::new(HERE).join("../tests/released/open.sh"));
        let out = open.arg(cairn()).arg(&version).output().unwrap();
        let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
        assert!(out.status.success(), "{version}: {said}");
    }
}

#[test]
fn programs_for_the_libraries_of_released_versions_work() {
    let c = TestCluster::start(1, 3);
    let masters = c.cluster.client_file().unwrap().masters.join(",");
    // The first program names the cluster by addresses alone. `cairn up` makes such a link.
    let config = c.cluster.dir().join("config");
    std::fs::create_dir_all(config.join("cairn")).unwrap();
    std::os::unix::fs::symlink("../../cluster.toml", config.join("cairn/own.toml")).unwrap();
    for version in names("../tests/released", "released-", ".rs") {
        let program = example(&format!("released-{version}"));
        let cluster = match &*version {
            "7d5ff7c" => masters.clone().into(),
            _ => c.cluster.dir().join("cluster.toml"),
        };
        let out = Command::new(program).arg(cluster).env("XDG_CONFIG_HOME", &config).output().unwrap();
        assert!(out.status.success(), "{version}: {}", String::from_utf8_lossy(&out.stderr));
    }
}

#[test]
fn the_examples_of_the_library_run() {
    let c = TestCluster::start(1, 3);
    let home = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(c.cluster.dir(), home.path().join("cairn-data")).unwrap();
    for name in ["notes", "tour"] {
        let out = Command::new(example(name)).arg("cairn-data").current_dir(&home).output().unwrap();
        assert!(out.status.success(), "{name}: {}", String::from_utf8_lossy(&out.stderr));
    }
    assert_eq!(c.runtime.block_on(c.client.read("/notes/today")).unwrap(), b"tea");
}
