//! A local cluster in a directory with files of other programs, and one with parts in other places.

use crate::support::local_cluster::{ok, run, up};
use crate::support::permit::Permit;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

#[test]
fn a_start_changes_only_files_of_the_cluster() {
    let _permit = Permit::take();
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    let read = |path: &str| std::fs::read_to_string(dir.join(path)).unwrap();
    let others = [".cargo/config.toml", "app/config.toml"];
    for path in others {
        std::fs::create_dir(dir.join(path).parent().unwrap()).unwrap();
        std::fs::write(dir.join(path), "of another program").unwrap();
    }
    let cairn = |args: &[&str]| ok(dir, &[&["--cluster", "."], args].concat());
    up(dir, ".", &[]);
    assert!(others.iter().all(|path| read(path) == "of another program"));
    cairn(&["put", "app/config.toml", "/f"]);
    cairn(&["down"]);

    // If this file is missing, the cluster still exists.
    std::fs::remove_file(dir.join("cluster.toml")).unwrap();
    let servers = ["m1/config.toml", "cs1/config.toml"];
    let before = servers.map(read);
    let (done, said) = run(dir, &["up", "--detach", "--dir", ".", "--masters=1", "--chunkservers=2"]);
    assert!(!done && said.contains("m1/config.toml") && said.contains("--dir"), "{said}");
    assert_eq!(servers.map(read), before);
    assert!(!dir.join("cluster.toml").exists() && !dir.join("cs2").exists());
    assert!(said.contains("m1/data/credential.toml to that file"), "{said}");
    std::fs::copy(dir.join("m1/data/credential.toml"), dir.join("cluster.toml")).unwrap();

    // The user has moved a master's data to another disk. The old copy must not be used.
    let disk = TempDir::new().unwrap();
    let home = disk.path().join("m1");
    std::fs::create_dir(&home).unwrap();
    let copy =
        |from: &Path, to: &Path| Command::new("cp").arg("-a").args([from, to]).status().unwrap().success();
    assert!(copy(&dir.join("m1/data"), &home));
    let moved = read("m1/config.toml").replace("dir = \"data\"", &format!("dir = {:?}", home.join("data")));
    std::fs::write(dir.join("m1/config.toml"), &moved).unwrap();
    for path in ["/first", "/second"] {
        ok(dir, &["up", "--detach", "--dir", "."]);
        assert_eq!(read("m1/config.toml"), moved);
        cairn(&["cp", "/f", path]);
        assert_eq!(cairn(&["cat", "/f"]), "of another program");
        cairn(&["down"]);
    }
    assert!(home.join("data/LOCK").exists());
}
