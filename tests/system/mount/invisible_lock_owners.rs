//! Tests of locks if a mount cannot see a program in `/proc`: the program is in another PID namespace, or
//! belongs to another user while the mount has no right to trace it.

use crate::support::mounted_cluster::{MountedCluster, unmount};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use rustix::fs::{FlockOperation, fcntl_lock};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

/// Whether a `flock -n` that runs as user "nobody" cannot lock a file.
fn is_locked(path: &Path) -> bool {
    let mut command = Command::new("setpriv");
    command
        .args(["--reuid=65534", "--regid=65534", "--clear-groups", "flock", "-n", "-x"])
        .arg(path)
        .arg("true");
    let status = command.status().unwrap();
    assert!(matches!(status.code(), Some(0 | 1)), "{status}");
    !status.success()
}

/// Increments a number in a file, under a lock each time.
fn count(path: &Path, times: u64, lock: impl Fn(&File, bool)) {
    let file = open(path);
    for _ in 0..times {
        lock(&file, true);
        let mut number = [0; 8];
        let _ = file.read_at(&mut number, 0).unwrap();
        file.write_all_at(&(u64::from_le_bytes(number) + 1).to_le_bytes(), 0).unwrap();
        lock(&file, false);
    }
}

#[test]
fn locks_hold_between_programs_that_a_mount_cannot_see() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 2, &["--allow-other"]);
    let elsewhere =
        m.again_by(&["unshare", "--pid", "--fork", "--kill-child"], "elsewhere", &["--allow-other"]);
    let blind = m.again_by(&["setpriv", "--bounding-set=-sys_ptrace"], "blind", &["--allow-other"]);
    let points = [&m.point, &elsewhere.point, &blind.point];
    fs::write(m.at("f"), "").unwrap();
    fs::set_permissions(m.at("f"), fs::Permissions::from_mode(0o666)).unwrap();

    for holder in points {
        let held = open(&holder.join("f"));
        held.lock().unwrap();
        for other in points {
            assert!(is_locked(&other.join("f")), "{} and {}", holder.display(), other.display());
        }
        held.unlock().unwrap();
        for other in points {
            until("the file stays locked", || !is_locked(&other.join("f")));
        }
    }

    // The two kinds of lock do not conflict.
    let by_fcntl = open(&elsewhere.point.join("f"));
    fcntl_lock(&by_fcntl, FlockOperation::NonBlockingLockExclusive).unwrap();
    for other in points {
        // The kernel does not wait until the lock of a program that has ended is released.
        until("the two kinds conflict", || !is_locked(&other.join("f")));
    }
    drop(by_fcntl);

    // A signal ends a wait. `flock` sends itself one when its time is over.
    let held = open(&m.at("f"));
    held.lock().unwrap();
    let mut waits =
        Command::new("flock").args(["-w", "0.2"]).arg(elsewhere.point.join("f")).arg("true").spawn().unwrap();
    until("a signal does not end the wait for a lock", || waits.try_wait().unwrap().is_some());
    assert_eq!(waits.wait().unwrap().code(), Some(1));
    drop(held);

    // Waiting programs get the lock, and never two at a time.
    const TIMES: u64 = 60;
    let flock = |file: &File, lock: bool| if lock { file.lock().unwrap() } else { file.unlock().unwrap() };
    let fcntl = |file: &File, lock: bool| {
        fcntl_lock(file, if lock { FlockOperation::LockExclusive } else { FlockOperation::Unlock }).unwrap();
    };
    type Lock = fn(&File, bool);
    for (name, lock) in [("flock", flock as Lock), ("fcntl", fcntl)] {
        fs::write(m.at(name), "").unwrap();
        std::thread::scope(|scope| {
            for point in points {
                scope.spawn(move || count(&point.join(name), TIMES, lock));
            }
        });
        assert_eq!(fs::read(m.at(name)).unwrap(), (3 * TIMES).to_le_bytes(), "{name}: a number was lost");
    }
    for point in [&elsewhere.point, &blind.point] {
        unmount(point);
    }
}
