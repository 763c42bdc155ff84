//! Tests of locks between machines, with two mounts of one cluster.

use crate::rounds;
use crate::support::mounted_cluster::{MountedCluster, MountedDirectory, end_mapping};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use ops::cluster::signal;
use rustix::fs::{FlockOperation, fcntl_lock};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Everything that must happen happens within this time.
const LIMIT: Duration = Duration::from_secs(60);

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn is_locked(outcome: Result<(), TryLockError>) -> bool {
    match outcome {
        Ok(()) => false,
        Err(TryLockError::WouldBlock) => true,
        Err(TryLockError::Error(e)) => panic!("cannot tell: {e}"),
    }
}

/// Whether another process holds a conflicting `fcntl` lock.
fn is_range_locked(file: &File, how: FlockOperation) -> bool {
    match fcntl_lock(file, how) {
        Ok(()) => false,
        Err(rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS) => true,
        Err(e) => panic!("cannot tell: {e}"),
    }
}

#[test]
fn locks_of_one_machine_exclude_those_of_another() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    let here = m.at("f");
    let there = other.point.join("f");
    let a = open(&here);
    let b = open(&there);

    // flock.
    a.lock().unwrap();
    assert!(is_locked(b.try_lock()) && is_locked(b.try_lock_shared()));
    assert!(is_locked(open(&here).try_lock()), "another open of the file on the same machine conflicts, too");
    a.unlock().unwrap();
    assert!(!is_locked(b.try_lock()));
    assert!(is_locked(a.try_lock()));
    b.lock_shared().unwrap();
    assert!(!is_locked(a.try_lock_shared()), "both can hold a shared lock");
    assert!(is_locked(a.try_lock()), "neither can get an exclusive lock then");
    // The failed attempt has released the lock that was held before, as on every file system of Linux.
    assert!(!is_locked(b.try_lock()));
    b.unlock().unwrap();

    // `fcntl` locks belong to processes, and are independent of `flock`.
    use FlockOperation::{LockExclusive, NonBlockingLockExclusive, NonBlockingLockShared, Unlock};
    a.lock().unwrap();
    assert!(!is_range_locked(&b, NonBlockingLockExclusive), "flock and fcntl are independent");
    assert!(is_range_locked(&a, NonBlockingLockShared));
    fcntl_lock(&b, Unlock).unwrap();
    a.unlock().unwrap();
    fcntl_lock(&a, LockExclusive).unwrap();
    assert!(is_range_locked(&b, NonBlockingLockExclusive));
    drop(File::open(&here).unwrap());
    assert!(!is_range_locked(&b, NonBlockingLockExclusive), "a close releases all locks of the process");
    drop(b);
    assert!(!is_range_locked(&a, NonBlockingLockExclusive));
    fcntl_lock(&a, Unlock).unwrap();

    // A waiting program gets the lock when it is released.
    a.lock().unwrap();
    let (tell, told) = mpsc::channel();
    let waits = std::thread::spawn(move || {
        let b = open(&there);
        tell.send(()).unwrap();
        b.lock().unwrap();
        tell.send(()).unwrap();
        b
    });
    told.recv().unwrap();
    assert!(told.recv_timeout(Duration::from_millis(300)).is_err(), "the file is still locked");
    let began = Instant::now();
    // The lock is released by the close.
    drop(a);
    told.recv_timeout(LIMIT).expect("the lock is free");
    println!("handed over within {} ms", began.elapsed().as_millis());
    drop(waits.join().unwrap());
}

#[test]
fn data_written_under_a_lock_is_seen_under_the_next() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let times = rounds(150) as u64;
    let m = MountedCluster::start(3, 3, &[]);
    let other = m.again("other", &[]);
    let flock = |file: &File, lock: bool| if lock { file.lock() } else { file.unlock() };
    let range = |file: &File, lock: bool| {
        fcntl_lock(file, if lock { FlockOperation::LockExclusive } else { FlockOperation::Unlock })
            .map_err(Into::into)
    };
    type Lock = fn(&File, bool) -> std::io::Result<()>;
    for (name, lock) in [("flock", flock as Lock), ("fcntl", range as Lock)] {
        let count = |path: std::path::PathBuf| {
            std::thread::spawn(move || {
                let file = open(&path);
                let mut seen = vec![];
                for _ in 0..times {
                    lock(&file, true).unwrap();
                    let mut number = [0; 8];
                    let n = file.read_at(&mut number, 0).unwrap();
                    assert!(n == 0 || n == 8);
                    seen.push(u64::from_le_bytes(number));
                    let next = u64::from_le_bytes(number) + 1;
                    file.write_all_at(&next.to_le_bytes(), 0).unwrap();
                    lock(&file, false).unwrap();
                }
                seen
            })
        };
        let began = Instant::now();
        let both = [count(m.at(name)), count(other.point.join(name))];
        let seen = both.map(|one| one.join().unwrap());
        let number = fs::read(m.at(name)).unwrap();
        assert_eq!(number, (2 * times).to_le_bytes(), "{name}: a number was lost: {seen:?}");
        println!("{name}: {} locks in turn in {} ms", 2 * times, began.elapsed().as_millis());
    }
}

#[test]
fn a_program_that_waits_for_a_lock_can_be_interrupted() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    let a = open(&m.at("f"));
    a.lock().unwrap();
    // First on the machine that holds the lock, then on another one.
    for path in [m.at("f"), other.point.join("f")] {
        let mut waits =
            Command::new("flock").arg(&path).args(["echo", "locked"]).stdout(Stdio::piped()).spawn().unwrap();
        let call = format!("/proc/{}/syscall", waits.id());
        let flock = libc::SYS_flock.to_string();
        until("flock does not wait", || {
            fs::read_to_string(&call).is_ok_and(|line| line.split(' ').next() == Some(&flock))
        });
        signal(waits.id(), "TERM").unwrap();
        until("flock waits after a signal", || waits.try_wait().unwrap().is_some());
        let output = waits.wait_with_output().unwrap();
        assert!(!output.status.success() && output.stdout.is_empty(), "the program got the lock");
    }
    a.unlock().unwrap();
    let b = open(&other.point.join("f"));
    until("the lock is not released", || !is_locked(b.try_lock()));
}

#[test]
fn a_lock_passes_on_with_the_changes_of_a_mapping() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    let path = m.at("f");
    fs::write(&path, "initial").unwrap();
    let here = open(&path);
    let there = open(&other.point.join("f"));

    here.lock().unwrap();
    let mapping = m.map_file(&[path.as_os_str(), "0".as_ref()]);
    here.unlock().unwrap();
    there.lock().unwrap();
    let mut seen = [0; 7];
    there.read_exact_at(&mut seen, 0).unwrap();
    end_mapping(mapping);
    assert_eq!(&seen, b"changed");
}
