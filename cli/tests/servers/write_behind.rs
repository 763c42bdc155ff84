//! Mounts that send their changes later.

use crate::mounted_cluster::{MountedCluster, cairn, can_mount, is_mounted, until};
use ops::cluster::signal;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, fchown, symlink};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const WRITE_BEHIND: &[&str] = &["--write-behind"];

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn another_machine_finds_what_a_program_has_just_done() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(3, 3, WRITE_BEHIND);
    let other = mount.again("other", &[]);
    for n in 0..5 {
        // Each directory is delegated anew, and recalled by the first look of the other mount.
        let (here, there) = (mount.at(&format!("d{n}")), other.point.join(format!("d{n}")));
        fs::create_dir(&here).unwrap();
        fs::create_dir(here.join("below")).unwrap();
        for file in 0..20 {
            fs::write(here.join(format!("f{file}")), format!("{file}")).unwrap();
        }
        fs::rename(here.join("f0"), here.join("below/g")).unwrap();
        fs::remove_file(here.join("f1")).unwrap();
        fs::set_permissions(here.join("f2"), fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!(fs::read_to_string(there.join("f19")).unwrap(), "19");
        assert_eq!(fs::read_to_string(there.join("below/g")).unwrap(), "0");
        assert_eq!(names(&there).len(), 19, "{:?}", names(&there));
        assert_eq!(fs::metadata(there.join("f2")).unwrap().permissions().mode() & 0o777, 0o640);
        // And the other way round.
        fs::write(there.join("f3"), "changed elsewhere").unwrap();
        fs::remove_file(there.join("f4")).unwrap();
        assert_eq!(fs::read_to_string(here.join("f3")).unwrap(), "changed elsewhere");
        assert!(File::options().write(true).create_new(true).open(here.join("f4")).is_ok());
        assert!(File::options().write(true).create_new(true).open(there.join("f4")).is_err());
    }
}

#[test]
fn commands_snapshots_and_removals_include_the_latest_changes() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(3, 3, WRITE_BEHIND);
    let run = |args: &[&str]| {
        let out =
            Command::new(cairn()).arg("--cluster").arg(mount.cluster.dir()).args(args).output().unwrap();
        assert!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
        String::from_utf8(out.stdout).unwrap()
    };
    fs::create_dir_all(mount.at("a/b/c")).unwrap();
    fs::write(mount.at("a/b/c/f"), "first").unwrap();
    run(&["snapshot", "create", "/a", "s"]);
    fs::write(mount.at("a/b/c/f"), "second").unwrap();
    fs::write(mount.at("a/b/c/g"), "new").unwrap();
    assert_eq!(run(&["cat", "/a/b/c/g"]), "new");
    assert_eq!(run(&["cat", "/a/b/c/f"]), "second");
    assert_eq!(run(&["cat", "/a/.snapshot/s/b/c/f"]), "first");
    assert_eq!(names(&mount.at("a/.snapshot/s/b/c")), ["f"]);

    // A program goes on creating directories while the tree is removed.
    fs::create_dir(mount.at("tree")).unwrap();
    let tree = mount.at("tree");
    let program = std::thread::spawn(move || {
        // `create_dir_all` would make the tree anew.
        let fails = |n: &i32| {
            let parent = tree.join(format!("{}", n % 7));
            let is_gone =
                fs::create_dir(&parent).is_err_and(|error| error.kind() != ErrorKind::AlreadyExists);
            is_gone || fs::create_dir(parent.join(n.to_string())).is_err()
        };
        (0..).find(fails).expect("it fails")
    });
    until("the program does not begin", || fs::exists(mount.at("tree/6/6")).unwrap());
    run(&["rm", "-r", "/tree"]);
    assert!(program.join().unwrap() > 6);
}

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
    if !can_mount() {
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
    if !can_mount() {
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
fn a_new_file_keeps_the_group_that_a_program_sets() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(1, 3, WRITE_BEHIND);
    let other = mount.again("other", &[]);
    fs::create_dir(mount.at("team")).unwrap();
    chown(mount.at("team"), None, Some(50)).unwrap();
    fs::set_permissions(mount.at("team"), fs::Permissions::from_mode(0o2775)).unwrap();
    let groups = [None, Some(60), Some(50)];
    for n in 0..12 {
        let mut file = File::create(mount.at(&format!("team/{n}"))).unwrap();
        file.write_all(b"text").unwrap();
        if let Some(group) = groups[n % 3] {
            fchown(&file, Some(7), Some(70)).unwrap();
            fchown(&file, None, Some(group)).unwrap();
        }
    }
    for n in 0..12 {
        let expected = groups[n % 3].map_or((0, 50), |group| (7, group));
        for point in [&mount.point, &other.point] {
            let seen = fs::metadata(point.join(format!("team/{n}"))).unwrap();
            assert_eq!((seen.uid(), seen.gid()), expected, "{n} in {}", point.display());
        }
    }
}

/// Programs lock, close and write new files before the masters know these files.
#[test]
fn new_files_can_be_locked_closed_twice_and_written_after_empty_ones() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(3, 3, WRITE_BEHIND);
    let other = mount.again("other", &[]);
    for n in 0..10 {
        File::create(mount.at(&format!("empty{n}"))).unwrap();
    }
    fs::write(mount.at("after"), "bytes").unwrap();
    assert_eq!(fs::read_to_string(mount.at("after")).unwrap(), "bytes");
    // Otherwise, `cp` looks for holes.
    assert!(fs::metadata(mount.at("after")).unwrap().blocks() > 0);
    // The mount still knows the contents, but others can change them.
    for n in 0..20 {
        let (here, there) = (mount.at(&format!("new{n}")), other.point.join(format!("new{n}")));
        fs::write(&here, "new").unwrap();
        File::options().append(true).open(&here).unwrap().write_all(b"er").unwrap();
        assert_eq!(fs::read_to_string(&here).unwrap(), "newer");
        fs::write(mount.at(&format!("b{n}")), "first").unwrap();
        if n % 2 == 0 {
            fs::write(&there, "their").unwrap();
            fs::write(other.point.join(format!("b{n}")), "third").unwrap();
            assert_eq!(fs::read_to_string(mount.at(&format!("b{n}"))).unwrap(), "third");
            assert_eq!(fs::read_to_string(&here).unwrap(), "their");
        } else {
            let file = File::options().write(true).open(&here).unwrap();
            file.write_all_at(b"N", 0).unwrap();
            assert_eq!(fs::read_to_string(&here).unwrap(), "Newer");
            file.set_len(1).unwrap();
            assert_eq!(fs::read_to_string(&here).unwrap(), "N");
        }
    }
    assert!(fs::create_dir(mount.at(".snapshot")).is_err());

    for n in 0..20 {
        let path = mount.at(&format!("locked{n}"));
        File::create_new(path).unwrap().try_lock().unwrap();
    }
    fs::create_dir(mount.at("d")).unwrap();
    for n in 0..10 {
        let file = File::create_new(mount.at(&format!("d/{n}"))).unwrap();
        let _also_open = file.try_clone().unwrap();
        (&file).write_all(&[7; 300_000]).unwrap();
        drop(file);
        assert_eq!(fs::read(other.point.join(format!("d/{n}"))).unwrap().len(), 300_000);
    }

    // Below a quota, nothing can be delayed.
    let run = |args: &[&str]| {
        Command::new(cairn()).arg("--cluster").arg(mount.cluster.dir()).args(args).output().unwrap()
    };
    fs::create_dir_all(mount.at("limited")).unwrap();
    fs::create_dir_all(mount.at("moved/sub")).unwrap();
    fs::write(mount.at("moved/sub/x"), "x").unwrap();
    assert!(run(&["admin", "quota", "/limited", "--entries", "6"]).status.success());
    fs::rename(mount.at("moved"), mount.at("limited/moved")).unwrap();
    let made =
        (0..10).take_while(|n| File::create(mount.at(&format!("limited/moved/sub/{n}"))).is_ok()).count();
    assert!(made < 5, "{made} files within the quota");
    fs::write(mount.at("still"), "works").unwrap();
}

#[test]
fn options_that_contradict_each_other_are_refused() {
    for options in [&["--strict"][..], &["-o", "sync"], &["-o", "rw,dirsync"]] {
        let mut command = Command::new(cairn());
        let out =
            command.args(["--cluster", "127.0.0.1:1", "mount", "--write-behind", "/"]).args(options).output();
        let said = String::from_utf8(out.unwrap().stderr).unwrap();
        assert!(said.contains("cannot be combined with"), "{said}");
    }
}

#[test]
fn a_new_directory_can_be_listed_and_removed_at_once() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(1, 3, WRITE_BEHIND);
    for n in 0..50 {
        let directory = mount.at(&format!("d{n}"));
        fs::create_dir(&directory).unwrap();
        assert_eq!(names(&directory), [""; 0]);
        fs::write(directory.join("file"), "x").unwrap();
        assert_eq!(names(&directory), ["file"]);
        fs::remove_dir_all(&directory).unwrap();
    }
}

#[test]
fn a_tree_of_another_machine_can_be_deleted() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(1, 3, WRITE_BEHIND);
    let other = mount.again("other", WRITE_BEHIND);
    // Deep and broad, so that directories are requested early in both directions.
    let top = mount.at("tree");
    for n in 0..60 {
        let path = top.join(format!("{}/{}/{n}", n % 3, n % 7));
        fs::create_dir_all(&path).unwrap();
        fs::write(path.join("file"), "x").unwrap();
        fs::write(path.parent().unwrap().join(format!("file{n}")), "x").unwrap();
    }
    fs::remove_dir_all(other.point.join("tree")).unwrap();
    assert_eq!(names(&mount.at("")), [""; 0]);
}

#[test]
fn the_first_look_at_a_file_shows_what_was_written_since_the_delegation() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(1, 3, WRITE_BEHIND);
    let other = mount.again("other", &[]);
    for n in 0..5 {
        let (here, there) = (mount.at(&format!("d{n}")), other.point.join(format!("d{n}")));
        fs::create_dir(&there).unwrap();
        let files = ["looked at", "read"].map(|name| File::create(there.join(name)).unwrap());
        let write = |offset| {
            for file in &files {
                file.write_all_at(b"x", offset).unwrap();
                file.sync_data().unwrap();
            }
        };
        write(0);
        // With the delegation, the mount gets the lengths that the masters know.
        fs::create_dir(here.join("below")).unwrap();
        write(1);
        assert_eq!(fs::metadata(here.join("looked at")).unwrap().len(), 2);
        assert_eq!(fs::read(here.join("read")).unwrap(), b"xx");
    }
}

#[test]
fn a_delegated_directory_loses_its_name_when_another_machine_renames_it() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(1, 3, WRITE_BEHIND);
    let other = mount.again("other", &[]);
    for n in 0..5 {
        let (old, new) = (format!("old{n}"), format!("new{n}"));
        // The directory above is not delegated, so its names are in the cache.
        fs::create_dir(other.point.join(&old)).unwrap();
        fs::create_dir(mount.at(&old).join("below")).unwrap();
        assert!(mount.at(&old).join("below").is_dir());
        fs::rename(other.point.join(&old), other.point.join(&new)).unwrap();
        assert_eq!(fs::metadata(mount.at(&old)).unwrap_err().kind(), ErrorKind::NotFound);
        assert!(mount.at(&new).join("below").is_dir());
    }
}

#[test]
fn a_file_that_is_replaced_all_the_time_can_be_opened() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(3, 3, WRITE_BEHIND);
    let (new, file) = (mount.at("new"), mount.at("f"));
    fs::write(&file, "0").unwrap();
    std::thread::scope(|threads| {
        let replaces = threads.spawn(|| {
            for n in 0..1500 {
                fs::write(&new, format!("{n}")).unwrap();
                fs::rename(&new, &file).unwrap();
            }
        });
        let mut rounds = 0;
        while !replaces.is_finished() {
            rounds += 1;
            fs::read(&file).unwrap_or_else(|e| panic!("open {rounds}: {e}"));
            // The kernel truncates the file in a request of its own.
            File::options()
                .write(true)
                .truncate(true)
                .open(&file)
                .unwrap_or_else(|e| panic!("truncate {rounds}: {e}"));
        }
        assert!(rounds > 0);
    });
    assert_eq!(names(&mount.at("")), ["f"]);
}

#[test]
fn programs_do_not_wait_for_changes_of_a_removed_client() {
    if !can_mount() {
        return;
    }
    let mount = MountedCluster::start(1, 3, &[]);
    let home = tempfile::tempdir().unwrap();
    let mut add = Command::new(cairn());
    add.current_dir(&home).arg("--cluster").arg(mount.cluster.dir());
    assert!(add.args(["admin", "client", "add", "build"]).stdout(Stdio::null()).status().unwrap().success());
    let removed = mount.again_as(&home.path().join("build.toml"), "removed", WRITE_BEHIND);
    let members = mount.runtime.block_on(mount.client.members()).unwrap();
    let who = members.iter().find(|member| member.name == "build").unwrap().who;
    fs::create_dir(removed.point.join("own")).unwrap();
    let directory = File::open(removed.point.join("own")).unwrap();
    let locked = File::create(removed.point.join("locked")).unwrap();
    locked.lock().unwrap();
    (0..300).for_each(|n| fs::write(removed.point.join(format!("own/{n}")), "text").unwrap());
    mount.runtime.block_on(mount.client.remove_member(who)).unwrap();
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
