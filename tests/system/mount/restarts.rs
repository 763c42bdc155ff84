//! `cairn mount --restart`, and the locks that outlive a worker.

use super::workers::{Paused, blocked_in, crash, end_worker, is_eio, open, restart, small_cluster, state};
use crate::support::cairn;
use crate::support::mounted_cluster::{SecondMount, Source, is_mounted, worker_of};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use rustix::fs::{FlockOperation, fcntl_lock};
use std::fs::{self, Permissions, TryLockError};
use std::io::{Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::process::{Command, Stdio};

#[test]
fn programs_notice_no_restart() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    for (name, args) in
        [("plain", &[][..]), ("behind", &["--write-behind"]), ("strict", &["--strict", "--threads", "3"])]
    {
        let mount = m.again(name, args);
        let at = |path: &str| mount.point.join(name).join(path);
        fs::create_dir_all(at("many")).unwrap();
        // A mount keeps the names of a small directory, and only a position in a large one.
        let count = if name == "plain" { 1500 } else { 300 };
        (0..count).for_each(|n| fs::write(at(&format!("many/{n:0100}")), "").unwrap());
        let mut listing = fs::read_dir(at("many")).unwrap();
        let worker = worker_of(&mount.process);
        let mut file = open(&at("file"));
        let mut deleted = open(&at("deleted"));
        fs::remove_file(at("deleted")).unwrap();
        for round in 0..3 {
            listing
                .by_ref()
                .take(count * 32 / 100)
                .for_each(|entry| fs::remove_file(entry.unwrap().path()).unwrap());
            file.write_all(&[round; 10]).and_then(|()| deleted.write_all(&[round; 10])).unwrap();
            fs::write(at(&round.to_string()), [round]).unwrap();
            restart(&mount.point).unwrap();
        }
        assert_ne!(worker_of(&mount.process), worker);
        listing.for_each(|entry| fs::remove_file(entry.unwrap().path()).unwrap());
        fs::remove_dir(at("many")).expect("no name was skipped");
        let expected = [[0; 10], [1; 10], [2; 10]].concat();
        let mut found = vec![9; 30];
        file.sync_all().and_then(|()| deleted.read_exact_at(&mut found, 0)).unwrap();
        assert_eq!(
            (fs::read(m.at(name).join("file")).unwrap(), found),
            (expected.clone(), expected),
            "{name}"
        );
        (0..3).for_each(|round| assert_eq!(fs::read(m.at(name).join(round.to_string())).unwrap(), [round]));
    }
}

#[test]
fn a_program_that_renames_while_it_lists_meets_each_name_once() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    (0..400).for_each(|n| fs::write(m.at(&format!("{n:0100}")), "").unwrap());
    let mut met = 0;
    for entry in fs::read_dir(&m.point).unwrap().take(1000) {
        fs::rename(entry.unwrap().path(), m.at(&format!("z{met}"))).unwrap();
        met += 1;
        if met == 10 {
            restart(&m.point).unwrap();
        }
    }
    assert_eq!(met, 400);
}

#[test]
fn the_error_of_a_write_outlives_a_restart_and_is_returned_once() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    fs::create_dir(m.at("d")).unwrap();
    let mut quota = Command::new(cairn());
    quota.arg("--cluster").arg(m.cluster.dir()).args(["admin", "quota", "/d", "--bytes", "1MiB"]);
    assert!(quota.stdout(Stdio::null()).status().unwrap().success());
    let told = open(&m.at("d/f"));
    let untold = open(&m.at("d/f"));
    told.write_all_at(b"kept", 0).and_then(|()| told.sync_all()).unwrap();
    let is_refused =
        |synced: std::io::Result<()>| synced.is_err_and(|error| error.raw_os_error() == Some(libc::EDQUOT));
    told.write_all_at(b"beyond the quota", 200 << 20).unwrap();
    assert!(is_refused(told.sync_all()));
    (0..2).for_each(|_| restart(&m.point).unwrap());
    assert!(is_refused(untold.sync_all()));
    for file in [told, untold] {
        file.write_all_at(b"K", 0).and_then(|()| file.sync_all()).unwrap();
    }
}

#[test]
fn a_later_worker_needs_no_credential_file() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    fs::write(m.at("f"), "data").unwrap();
    for (name, place) in [("deleted", "mnt.file"), ("hidden", "mnt.hidden/file")] {
        let point = m.point.with_extension(name);
        let file = m.point.with_file_name(place);
        fs::create_dir(&point).and_then(|()| fs::copy(m.cluster.dir().join("cluster.toml"), &file)).unwrap();
        let mut command = Command::new(cairn());
        let process = command
            .arg("--cluster")
            .arg(&file)
            .arg("mount")
            .arg(&point)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let mount = SecondMount { point, process };
        until("the cluster is not mounted", || mount.point.join("f").exists());
        assert_eq!(fs::remove_file(&file).is_ok(), name == "deleted");
        crash(&mount.process);
        assert_eq!(fs::read(mount.point.join("f")).unwrap(), b"data");
    }
}

#[test]
fn a_later_worker_looks_for_no_file_in_its_own_mount() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let point = m.point.with_extension("own");
    let link = m.point.with_extension("link");
    fs::create_dir(&point).and_then(|()| std::os::unix::fs::symlink(point.join("lib"), &link)).unwrap();
    let mut command = Command::new(cairn());
    command.env("LD_LIBRARY_PATH", format!("/usr/local/lib:{}", link.display()));
    command.env("HOME", point.join("home")).env_remove("XDG_CONFIG_HOME");
    command.args(m.cluster.mount_args()).args(["--wait", "1"]).arg(&point);
    let mount = SecondMount { process: command.stdout(Stdio::null()).spawn().unwrap(), point };
    until("the cluster is not mounted", || is_mounted(&mount.point));
    fs::create_dir(mount.point.join("lib")).unwrap();
    crash(&mount.process);
    assert_eq!(fs::read_dir(&mount.point).unwrap().count(), 1);
    let environment = fs::read(format!("/proc/{}/environ", worker_of(&mount.process))).unwrap();
    assert!(environment.split(|byte| *byte == 0).any(|line| line == b"LD_LIBRARY_PATH=/usr/local/lib"));
}

#[test]
fn deleted_pipes_and_directories_keep_their_attributes() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let mut policy = Command::new(cairn());
    policy.arg("--cluster").arg(m.cluster.dir()).args(["admin", "policy", "/", "--trash", "off"]);
    assert!(policy.stdout(Stdio::null()).status().unwrap().success());
    rustix::fs::mkfifoat(rustix::fs::CWD, m.at("pipe"), 0o640.into()).unwrap();
    fs::create_dir(m.at("directory")).unwrap();
    let files = [open(&m.at("pipe")), fs::File::open(m.at("directory")).unwrap()];
    fs::remove_file(m.at("pipe")).and_then(|()| fs::remove_dir(m.at("directory"))).unwrap();
    let look = || {
        let found = files.each_ref().map(|file| file.metadata().unwrap());
        found.map(|found| (found.ino(), found.mode(), found.uid(), found.nlink(), found.modified().unwrap()))
    };
    let before = look();
    restart(&m.point).unwrap();
    assert_eq!(look(), before);
    crash(&m.process);
    assert_eq!(look(), before);
}

#[test]
fn a_mount_outlives_masters_that_fall_silent_during_its_restart() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&["--wait", "1"]);
    fs::write(m.at("f"), "data").unwrap();
    let old = worker_of(&m.process);
    let keeper = m.process.id();
    let children = || fs::read_to_string(format!("/proc/{keeper}/task/{keeper}/children")).unwrap();
    // A worker is ready when it has three descriptors of the connection. It tells its keeper before it sleeps again.
    let is_ready = |pid: &u32| {
        let links = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        links.filter(|link| link.path().read_link().is_ok_and(|to| to.ends_with("fuse"))).count() >= 3
    };
    std::thread::scope(|scope| {
        // The old worker needs the store in order to hand over, so it cannot be too fast.
        let file = open(&m.at("f"));
        let mut new = None;
        let store = Paused::new(m.cluster.worker_pid("cs1"));
        file.write_all_at(b"D", 0).unwrap();
        let command = scope.spawn(|| restart(&m.point));
        until("no worker gets ready", || {
            new = children().split_whitespace().flat_map(str::parse).filter(|pid| *pid != old).find(is_ready);
            new.is_some()
        });
        until("the new worker does not wait", || {
            let mut threads = fs::read_dir(format!("/proc/{}/task", new.unwrap())).unwrap().flatten();
            threads.all(|thread| state(thread.path().to_str().unwrap()) == Some('S'))
        });
        let new = Paused::new(new);
        drop(store);
        until("the old worker stays", || !children().split_whitespace().any(|pid| pid.parse() == Ok(old)));
        let master = Paused::new(m.cluster.pid("m1"));
        drop(new);
        assert!(command.join().unwrap().is_err());
        assert!(is_eio(fs::create_dir(m.at("d"))), "a call does not wait for ever");
        drop(master);
        until("no worker serves", || fs::read_dir(&m.point).is_ok());
    });
    assert_eq!(fs::read(m.at("f")).unwrap().len(), 4);
}

#[test]
fn mounts_of_limited_clients_are_restarted_too() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    fs::create_dir(m.at("d")).and_then(|()| fs::write(m.at("d/f"), "data")).unwrap();
    for (name, rights) in
        [("reader", &["--read-only"][..]), ("tenant", &[]), ("careful", &["--keep-history"])]
    {
        let mut add = Command::new(cairn());
        add.arg("--cluster")
            .arg(m.cluster.dir())
            .args(["admin", "client", "add", name, "--path", "/d"])
            .args(rights);
        assert!(add.current_dir(m.point.parent().unwrap()).stdout(Stdio::null()).status().unwrap().success());
        let mount = m.again_as(&m.point.with_file_name(format!("{name}.toml")), name, &[]);
        let file = fs::File::open(mount.point.join("f")).unwrap();
        file.lock_shared().unwrap();
        restart(&mount.point).unwrap();
        crash(&mount.process);
        assert_eq!(file.read_at(&mut [0; 9], 0).unwrap(), 4, "{name}");
        assert!(matches!(open(&m.at("d/f")).try_lock(), Err(TryLockError::WouldBlock)), "{name}");
    }
}

#[test]
fn a_lock_excludes_throughout_and_its_waiters_get_it_afterwards() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let other = m.again("other", &[]);
    // After these, only a further crash makes the keeper suspect the waiting requests.
    for _ in 0..2 {
        until("no worker serves", || fs::read_dir(&m.point).is_ok());
        end_worker(&m.process, rustix::process::Signal::USR1);
    }
    until("no worker serves", || fs::read_dir(&m.point).is_ok());
    let held = open(&m.at("f"));
    let here = open(&m.at("f"));
    let there = open(&other.point.join("f"));
    let ranges = open(&m.at("ranges"));
    let unused = open(&m.at("unused"));
    held.lock().unwrap();
    fcntl_lock(&ranges, FlockOperation::LockExclusive).unwrap();
    // The mount keeps its claim.
    unused.lock().and_then(|()| unused.unlock()).unwrap();
    std::thread::scope(|scope| {
        let waiters = [&here, &there].map(|file| {
            blocked_in(scope, "request_wait_answer", move || file.lock().and_then(|()| file.unlock()))
        });
        for round in 0..4 {
            if round % 2 == 0 {
                restart(&m.point).unwrap()
            } else {
                crash(&m.process)
            }
            for point in [&other.point, &m.point] {
                assert!(matches!(open(&point.join("f")).try_lock(), Err(TryLockError::WouldBlock)));
            }
            let refused =
                fcntl_lock(open(&other.point.join("ranges")), FlockOperation::NonBlockingLockShared);
            assert_eq!(refused, Err(rustix::io::Errno::AGAIN));
            assert!(waiters.iter().all(|waiter| !waiter.is_finished()));
        }
        open(&other.point.join("unused")).lock().unwrap();
        held.write_all_at(b"still mine", 0).and_then(|()| held.unlock()).unwrap();
        waiters.into_iter().for_each(|waiter| waiter.join().unwrap().unwrap());
    });
    drop(ranges);
    fcntl_lock(open(&other.point.join("ranges")), FlockOperation::LockExclusive).unwrap();
}

#[test]
fn a_mount_goes_on_if_its_restart_fails() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let dir = tempfile::tempdir().unwrap();
    let installed = dir.path().join("cairn");
    let point = m.point.with_extension("installed");
    let install = |program: &[u8]| {
        let new = installed.with_extension("new");
        fs::write(&new, program)
            .and_then(|()| fs::set_permissions(&new, Permissions::from_mode(0o755)))
            .unwrap();
        fs::rename(new, &installed).unwrap();
    };
    let binary = fs::read(cairn()).unwrap();
    install(&binary);
    fs::create_dir(&point).unwrap();
    let process = Command::new(&installed)
        .args(m.cluster.mount_args())
        .arg(&point)
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mount = SecondMount { point, process };
    until("the cluster is not mounted", || is_mounted(&mount.point));
    let mut file = open(&mount.point.join("f"));
    let worker = worker_of(&mount.process);
    let mut fails = |with: &str| {
        file.write_all(b"x").unwrap();
        let error = restart(&mount.point).unwrap_err().to_string();
        assert!(error.contains(with) && worker_of(&mount.process) == worker, "{error}");
    };
    install(b"#!/bin/sh\nexit 3\n");
    fails("exit status: 3");
    fs::remove_file(&installed).unwrap();
    fails("cannot run");
    install(&binary);
    let master = Paused::new(m.cluster.pid("m1"));
    fails("has not reached the masters");
    drop(master);
    let stopped = Paused::new(Some(worker));
    let error = restart(&mount.point).unwrap_err().to_string();
    drop(stopped);
    assert!(error.contains(&format!("kill -CONT {worker}")), "{error}");
    file.sync_all().unwrap();

    // After a crash, the program that has served goes on.
    install(b"broken");
    crash(&mount.process);
    file.write_all(b"y").and_then(|()| file.sync_all()).unwrap();
    assert_eq!(fs::read(m.at("f")).unwrap(), b"xxxy");
    install(&binary);
    restart(&mount.point).unwrap();
    let program = fs::metadata(format!("/proc/{}/exe", worker_of(&mount.process))).unwrap();
    assert_eq!(program.ino(), fs::metadata(&installed).unwrap().ino());
}

#[test]
fn the_command_changes_no_option() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&["--wait", "30", "-o", "noexec"]);
    fs::write(m.at("f"), "").unwrap();
    let run = |args: &[&str], point: &std::path::Path| {
        let out = Command::new(cairn()).arg("mount").args(args).arg(point).output().unwrap();
        (out.status.success(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
    };
    assert_eq!(
        run(&["--restart"], &m.point),
        (true, format!("restarted the mount on {} with {}\n", m.point.display(), cairn().display()))
    );
    assert_eq!(run(&["-o", "remount,rw,nosuid,noexec,wait=30,_netdev"], &m.point), (true, String::new()));
    for (args, point, reason) in [
        (&["-o", "remount,ro,noexec,wait=30"][..], &*m.point, "to change options (ro)"),
        (&["--restart", "--strict"], &m.point, "(strict)"),
        (&["--restart", "--wait", "600"], &m.point, "(wait)"),
        (&["--restart", "-o", "exec,wait=30"], &m.point, "(noexec)"),
        (&["--restart", "-o", "root=/elsewhere"], &m.point, "(root)"),
        (&["--restart"], m.point.parent().unwrap(), "no cluster is mounted there"),
    ] {
        let (is_done, said) = run(args, point);
        assert!(!is_done && said.contains(reason), "{args:?}: {said}");
    }
}

#[test]
fn a_keeper_serves_no_other_user() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let m = small_cluster(&["--allow-other"]);
    let device = fs::metadata(&m.point).unwrap().dev();
    let worker = worker_of(&m.process);
    let prefix = format!("@cairn-mount/{}:{}/", rustix::fs::major(device), rustix::fs::minor(device));
    let sockets = fs::read_to_string("/proc/net/unix").unwrap();
    let name = sockets.split_whitespace().find(|word| word.starts_with(&prefix)).unwrap()[1..].to_owned();
    let asks = move || {
        let nobody = rustix::process::Uid::from_raw(65534);
        rustix::thread::set_thread_res_uid(nobody, nobody, nobody).unwrap();
        let mut stream = UnixStream::connect_addr(&SocketAddr::from_abstract_name(name).unwrap()).unwrap();
        let mut answer = vec![];
        // The keeper may have closed the connection by now.
        let _ = stream.write_all(b"R").and_then(|()| stream.read_to_end(&mut answer));
        answer
    };
    assert_eq!((std::thread::spawn(asks).join().unwrap(), worker_of(&m.process)), (vec![], worker));
}
