//! A client that was added with `--keep-history`: its commands and its mount.

use crate::support::cairn;
use crate::support::local_cluster::{ok, run};
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::connect;
use client::Config;
use std::fs;
use std::io::ErrorKind;
use std::process::Command;

#[test]
fn a_client_that_keeps_history_works_and_destroys_neither_snapshots_nor_trash() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let home = tempfile::tempdir().unwrap();
    let args = |file, typed: &'static str| {
        ["--cluster", file].into_iter().chain(typed.split(' ')).collect::<Vec<_>>()
    };
    let admin = |typed| ok(home.path(), &args(m.cluster.dir().to_str().unwrap(), typed));
    let done = |file, typed| ok(home.path(), &args(file, typed));
    let refused = |typed, why: &str| {
        let (is_done, said) = run(home.path(), &args("laptop.toml", typed));
        assert!(!is_done && said.contains(why), "{typed}: {said}");
    };
    for path in ["data/saved", "data/edited", "scratch/temporary"] {
        fs::create_dir_all(m.at(path).parent().unwrap()).unwrap();
        fs::write(m.at(path), path).unwrap();
    }
    admin("admin policy /scratch --trash off");
    admin("snapshot create /data monday");
    admin("admin client add ordinary");
    admin("admin client add laptop --keep-history");
    admin("admin client add build --keep-history --path /data");
    let list = admin("admin client list");
    let keeps = |name: &str| list.lines().find(|line| line.contains(name)).unwrap().contains("keeps history");
    assert!(keeps("laptop") && keeps("build") && !keeps("ordinary"), "{list}");
    assert_eq!(admin("--json admin client list").matches("\"keep_history\":true").count(), 2);
    let mut both = Command::new(cairn());
    both.args(["admin", "client", "add", "both", "--keep-history", "--admin"]);
    assert_eq!(both.output().unwrap().status.code(), Some(2));

    let mut send = Command::new(cairn());
    send.current_dir(home.path()).args(args("build.toml", "send /data monday"));
    assert!(send.output().unwrap().status.success());
    let (is_done, said) = run(home.path(), &args("build.toml", "receive /data/received"));
    assert!(!is_done && said.contains("cannot receive snapshots"), "{said}");

    // It works like other clients, also where they would share data between files.
    let mount = m.again_as(&home.path().join("laptop.toml"), "laptop", &[]);
    let at = |path: &str| mount.point.join(path);
    fs::write(at("data/edited"), "overwritten").unwrap();
    fs::write(at("data/new"), "new").unwrap();
    fs::rename(at("data/new"), at("data/saved")).unwrap();
    fs::remove_file(at("scratch/temporary")).unwrap();
    let moved = fs::rename(at("data/saved"), at("scratch/saved"));
    assert_eq!(moved.unwrap_err().kind(), ErrorKind::PermissionDenied);
    drop(mount);
    done("laptop.toml", "cp /data/edited /copy");
    assert_eq!(done("laptop.toml", "cat /copy"), "overwritten");

    let is_limited = || {
        refused("snapshot delete /data monday", "cannot delete snapshots");
        refused("admin empty-trash", "cannot empty the trash");
        refused("admin policy /data --trash off", "is no administrator");
        refused("admin client add other", "is no administrator");
        refused("mv /data/edited /scratch/edited", "whose trash is off");
        refused("mv /data /other", "a directory that has snapshots");
        refused("rm -r /data", "snapshot");
    };
    is_limited();
    let before = fs::read_to_string(home.path().join("laptop.toml")).unwrap();
    admin("admin certs rotate");
    let path = home.path().join("laptop.toml");
    let config = Config::of_file(&client::read_client_file(&path).unwrap()).unwrap();
    let laptop = m.runtime.block_on(connect(Config { credential_file: Some(path), ..config }));
    m.runtime.block_on(laptop.admin().renew_now()).unwrap();
    assert_ne!(fs::read_to_string(home.path().join("laptop.toml")).unwrap(), before);
    is_limited();

    done("laptop.toml", "undelete /data/saved /data/restored");
    done("laptop.toml", "undelete /scratch/temporary /data/temporary");
    for (path, text) in [
        ("restored", "data/saved"),
        ("temporary", "scratch/temporary"),
        (".snapshot/monday/edited", "data/edited"),
    ] {
        let said = ok(home.path(), &["--cluster", "laptop.toml", "cat", &format!("/data/{path}")]);
        assert!(said.ends_with(text), "{path}: {said}");
    }
    let events = admin("admin events");
    assert!(!events.contains("build was refused"), "its `send` has asked for a hold: {events}");
    done("ordinary.toml", "snapshot delete /data monday");
    done("ordinary.toml", "admin empty-trash");
}
