//! Mounts that send their changes later.

use crate::rounds;
use crate::support::cairn;
use crate::support::files::names;
use crate::support::mounted_cluster::{MountedCluster, MountedDirectory};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::process::Command;

const WRITE_BEHIND: &[&str] = &["--write-behind"];

#[test]
fn another_machine_finds_what_a_program_has_just_done() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mount = MountedCluster::start(3, 3, WRITE_BEHIND);
    let other = mount.again("other", &[]);
    for n in 0..5 {
        // Each directory is delegated anew, and recalled by the first look of the other mount.
        let here = mount.at(&format!("d{n}"));
        let there = other.point.join(format!("d{n}"));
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
fn calls_on_a_new_file_have_the_results_of_a_local_disk_before_the_masters_know_it() {
    use rustix::fs::{FallocateFlags, FlockOperation, SeekFrom, fallocate, flock, seek};
    if !require(&[Need::Fuse]) {
        return;
    }
    let calls: [fn(&File) -> std::io::Result<u64>; 8] = [
        |file| Ok(seek(file, SeekFrom::Data(0))?),
        |file| Ok(seek(file, SeekFrom::Hole(0))?),
        |file| Ok(seek(file, SeekFrom::End(0))?),
        |file| Ok(file.read_at(&mut [0; 9], 0)? as u64),
        |file| Ok(file.write_at(b"more", 2)? as u64),
        |file| file.sync_all().map(|()| 0),
        |file| Ok(flock(file, FlockOperation::LockShared).map(|()| 0)?),
        |file| Ok(fallocate(file, FallocateFlags::empty(), 0, 9).map(|()| 0)?),
    ];
    let mount = MountedCluster::start(1, 3, WRITE_BEHIND);
    let local = tempfile::tempdir().unwrap();
    fs::create_dir(mount.at("d")).unwrap();
    // After some files have stayed empty, the mount makes the next ones without a chunk.
    for (data, writes) in [("", false), ("", true), ("data", false), ("data", true)] {
        for (number, call) in calls.iter().cycle().enumerate().take(2 * calls.len()) {
            let name = format!("{data}-{writes}-{number}");
            let [found, expected] = [mount.at("d").join(&name), local.path().join(&name)].map(|path| {
                fs::write(&path, data).unwrap();
                call(&File::options().read(true).write(writes).open(path).unwrap())
                    .map_err(|e| e.raw_os_error())
            });
            assert_eq!(found, expected, "{name}");
        }
    }
}

#[test]
fn commands_snapshots_and_removals_include_the_latest_changes() {
    if !require(&[Need::Fuse]) {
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

/// Programs lock, close and write new files before the masters know these files.
#[test]
#[ignore = "second tier: it takes long"]
fn new_files_can_be_locked_closed_twice_and_written_after_empty_ones() {
    if !require(&[Need::Fuse]) {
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
        let here = mount.at(&format!("new{n}"));
        let there = other.point.join(format!("new{n}"));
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
    if !require(&[Need::Fuse]) {
        return;
    }
    let mount = MountedDirectory::new(WRITE_BEHIND);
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
    if !require(&[Need::Fuse]) {
        return;
    }
    let mount = MountedDirectory::new(WRITE_BEHIND);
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
    if !require(&[Need::Fuse]) {
        return;
    }
    let mount = MountedDirectory::new(WRITE_BEHIND);
    let other = mount.again("other", &[]);
    for n in 0..5 {
        let here = mount.at(&format!("d{n}"));
        let there = other.point.join(format!("d{n}"));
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
    if !require(&[Need::Fuse]) {
        return;
    }
    let mount = MountedDirectory::new(WRITE_BEHIND);
    let other = mount.again("other", &[]);
    for n in 0..5 {
        let old = format!("old{n}");
        let new = format!("new{n}");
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
    if !require(&[Need::Fuse]) {
        return;
    }
    let mount = MountedCluster::start(3, 3, WRITE_BEHIND);
    let new = mount.at("new");
    let file = mount.at("f");
    fs::write(&file, "0").unwrap();
    std::thread::scope(|threads| {
        let replaces = threads.spawn(|| {
            for n in 0..rounds(1500) {
                fs::write(&new, format!("{n}")).unwrap();
                fs::rename(&new, &file).unwrap();
            }
        });
        let mut opens = 0;
        while !replaces.is_finished() {
            opens += 1;
            fs::read(&file).unwrap_or_else(|e| panic!("open {opens}: {e}"));
            // The kernel truncates the file in a request of its own.
            File::options()
                .write(true)
                .truncate(true)
                .open(&file)
                .unwrap_or_else(|e| panic!("truncate {opens}: {e}"));
        }
        assert!(opens > 0);
    });
    assert_eq!(names(&mount.at("")), ["f"]);
}

/// The kernel marks a name as deleted when it is told to drop it, and unmounts what is mounted there.
#[test]
fn open_directories_keep_their_names_when_a_delegation_begins_or_ends() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&["--write-behind"]);
    let other = m.again("other", &[]);
    let name_of = |open: &fs::File| {
        fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(open))).unwrap()
    };
    for (n, (works, disturbs)) in [(&other.point, &m.point), (&m.point, &other.point)].into_iter().enumerate()
    {
        let src = works.join(format!("project{n}/src"));
        fs::create_dir_all(&src).unwrap();
        let open = fs::File::open(&src).unwrap();
        fs::write(disturbs.join(format!("project{n}/notes")), "").unwrap();
        assert_eq!(name_of(&open), src);
    }
}

/// With `O_APPEND`, the kernel passes a read at the end of the file on to the mount.
#[test]
fn a_new_file_can_be_read_before_the_masters_know_it() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mount = MountedDirectory::new(WRITE_BEHIND);
    fs::create_dir(mount.at("d")).unwrap();
    for n in 0..50 {
        let file = File::options().read(true).append(true).create_new(true).open(mount.at(&format!("d/{n}")));
        assert_eq!(file.unwrap().read_at(&mut [0; 9], 0).unwrap(), 0);
    }
}
