//! What is left when a mount with `--write-behind` is killed, or its client is removed.

use crate::support::cairn;
use crate::support::files::names;
use crate::support::mounted_cluster::{MountedCluster, is_mounted};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use ops::cluster::signal;
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const WRITE_BEHIND: &[&str] = &["--write-behind"];

fn kill_and_mount_again(mount: &mut MountedCluster) {
    mount.process.kill().unwrap();
    mount.process.wait().unwrap();
    assert!(
        Command::new("umount").arg("-l").arg(&mount.point).stderr(Stdio::null()).status().unwrap().success()
    );
    until("the dead mount stays", || !is_mounted(&mount.point));
    mount.process = mount.mount_at(&mount.point, WRITE_BEHIND);
    until("the cluster is not mounted again", || is_mounted(&mount.point));
}

#[test]
fn a_mount_that_is_killed_loses_only_the_last_changes() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut mount = MountedCluster::start(3, 3, WRITE_BEHIND);
    fs::create_dir(mount.at("d")).unwrap();
    const SYNCED: usize = 150;
    let content = |n: usize| format!("{n}").repeat(n);
    for n in 0..300 {
        let path = mount.at(&format!("d/{n:03}"));
        fs::write(&path, content(n)).unwrap();
        if n == SYNCED {
            File::open(&path).unwrap().sync_all().unwrap();
        }
    }
    // The name of a large file is there when it is closed.
    fs::write(mount.at("large"), vec![3; 3_000_000]).unwrap();
    kill_and_mount_again(&mut mount);
    assert_eq!(fs::metadata(mount.at("large")).unwrap().len(), 3_000_000);
    let left = names(&mount.at("d"));
    assert!(left.len() > SYNCED, "a change from before the `fsync` is lost: {} are left", left.len());
    for (n, name) in left.iter().enumerate() {
        assert_eq!(*name, format!("{n:03}"), "an earlier change is lost");
        assert_eq!(fs::read_to_string(mount.at(&format!("d/{name}"))).unwrap(), content(n));
    }
}

/// Deletions in a directory of another mount with the sticky bit are not delayed.
#[test]
fn a_change_that_is_not_delayed_follows_all_earlier_ones() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut mount = MountedCluster::start(3, 3, WRITE_BEHIND);
    let other = mount.again("other", &[]);
    fs::create_dir(other.point.join("queue")).unwrap();
    fs::set_permissions(other.point.join("queue"), fs::Permissions::from_mode(0o1777)).unwrap();
    symlink("task", other.point.join("queue/job")).unwrap();
    fs::create_dir(mount.at("results")).unwrap();
    fs::write(mount.at("results/first"), "done").unwrap();

    // The name of the next result waits until the chunkservers have its data.
    let workers = ["cs1", "cs2", "cs3"].map(|name| mount.cluster.worker_pid(name).unwrap());
    workers.iter().for_each(|worker| signal(*worker, "STOP").unwrap());
    fs::write(mount.at("results/last"), "done").unwrap();
    let mut deletion = Command::new("rm").arg(mount.at("queue/job")).stderr(Stdio::null()).spawn().unwrap();
    // If it does not wait for the result, it takes a few milliseconds.
    let end = Instant::now() + Duration::from_secs(1);
    while deletion.try_wait().unwrap().is_none() && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(5));
    }
    kill_and_mount_again(&mut mount);
    workers.iter().for_each(|worker| signal(*worker, "CONT").unwrap());
    deletion.wait().unwrap();
    let has_result = mount.at("results/last").exists();
    assert!(has_result || mount.at("queue/job").is_symlink(), "the job is deleted, and its result is lost");
}

#[test]
fn programs_do_not_wait_for_changes_of_a_removed_client() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mount = MountedCluster::start(1, 3, &[]);
    let home = tempfile::tempdir().unwrap();
    let mut add = Command::new(cairn());
    add.current_dir(&home).arg("--cluster").arg(mount.cluster.dir());
    assert!(add.args(["admin", "client", "add", "build"]).stdout(Stdio::null()).status().unwrap().success());
    let removed = mount.again_as(&home.path().join("build.toml"), "removed", WRITE_BEHIND);
    let members = mount.runtime.block_on(mount.client.admin().members()).unwrap();
    let who = members.iter().find(|member| member.name == "build").unwrap().who;
    fs::create_dir(removed.point.join("own")).unwrap();
    let directory = File::open(removed.point.join("own")).unwrap();
    let locked = File::create(removed.point.join("locked")).unwrap();
    locked.lock().unwrap();
    (0..300).for_each(|n| fs::write(removed.point.join(format!("own/{n}")), "text").unwrap());
    mount.runtime.block_on(mount.client.admin().remove_member(who)).unwrap();
    let began = Instant::now();
    // On a slow machine, the masters may have all changes before they remove the client.
    let is_synced = directory.sync_all().is_ok();
    assert!(!is_synced || names(&mount.at("own")).len() == 300, "`fsync` succeeds, but changes are lost");
    // By default, programs wait for servers for ten minutes.
    assert!(began.elapsed() < Duration::from_secs(120));
    // The mount has asked again for its lock, with pauses.
    let log = || fs::read_to_string(removed.point.with_extension("log")).unwrap();
    let refusals = || log().matches("locks cannot be renewed").count();
    until("the lock is still renewed", || refusals() > 0);
    assert!(refusals() < 100, "{} refusals", refusals());
}
