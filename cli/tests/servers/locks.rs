//! Tests of locks between machines, with two mounts of one cluster. They need root and `/dev/fuse`; without
//! these, they say so and pass.

use crate::disturbances::has_run_in_own_process;
use crate::masters::leader_of;
use crate::mounted_cluster::{MountedCluster, can_mount, until};
use ops::cluster::signal;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Pid, Signal, kill_process};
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
    if !can_mount() {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let other = m.again("other", &[]);
    let (here, there) = (m.at("f"), other.point.join("f"));
    let (a, b) = (open(&here), open(&there));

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
    if !can_mount() {
        return;
    }
    const TIMES: u64 = 150;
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
                for _ in 0..TIMES {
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
        assert_eq!(number, (2 * TIMES).to_le_bytes(), "{name}: a number was lost: {seen:?}");
        println!("{name}: {} locks in turn in {} ms", 2 * TIMES, began.elapsed().as_millis());
    }
}

#[test]
fn a_program_that_waits_for_a_lock_can_be_interrupted() {
    if !can_mount() {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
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

/// A stopped process. It continues when this is dropped, also after a failed assertion: closing a file on a stopped mount
/// waits for ever.
struct Stopped(Pid);

impl Stopped {
    fn new(process: Pid) -> Stopped {
        kill_process(process, Signal::STOP).unwrap();
        Stopped(process)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

#[test]
fn locks_outlive_a_leader_and_end_with_their_machine() {
    if !can_mount() || has_run_in_own_process() {
        return;
    }
    let mut m = MountedCluster::start(3, 3, &[]);
    let (mut dies, sleeps) = (m.again("dies", &[]), m.again("sleeps", &[]));
    let open_both = |dir: &Path| (open(&dir.join("d")), open(&dir.join("s")));
    let (d, _) = open_both(&dies.point);
    let (_, s) = open_both(&sleeps.point);
    let (here_d, here_s) = open_both(&m.point);
    d.lock().unwrap();
    s.lock().unwrap();
    assert!(is_locked(here_d.try_lock()) && is_locked(here_s.try_lock()));

    let leader = leader_of(&m.runtime, &m.client);
    m.cluster.kill(&format!("m{leader}")).unwrap();
    assert!(is_locked(here_d.try_lock()) && is_locked(here_s.try_lock()), "the next leader knows the locks");
    s.write_all_at(b"mine", 0).unwrap();
    s.sync_all().unwrap();
    assert_eq!(fs::read(m.at("s")).unwrap(), b"mine");
    // The mount accepts this data, but does not send it yet. From here on, the test must not start a child
    // process: that would close its copies of our files first, which sends the data, and waits for a mount
    // that is stopped.
    s.write_all_at(b"older", 0).unwrap();

    // One mount is killed, one is stopped for a while. Their locks are released when their lease has ended.
    let began = Instant::now();
    dies.process.kill().unwrap();
    dies.process.wait().unwrap();
    let stopped = Stopped::new(Pid::from_child(&sleeps.process));
    assert!(is_locked(here_d.try_lock()) && is_locked(here_s.try_lock()), "the masters do not know yet");
    here_d.lock().unwrap();
    here_s.lock().unwrap();
    let after = began.elapsed();
    println!("free after {} ms", after.as_millis());
    let lease = Duration::from_millis(common::limits::LOCK_LEASE_MS);
    // The lease begins when the masters last heard from the mount, which may be some time before its end.
    assert!(lease / 2 < after && after < LIMIT, "{after:?}");
    // After a stall, the mount may have sent the data by itself before it was stopped.
    let found = fs::read(m.at("s")).unwrap();
    assert!([&b"mine"[..], b"older"].contains(&&found[..]), "{found:?}");
    here_s.write_all_at(b"newer", 0).unwrap();
    here_s.sync_all().unwrap();

    // The mount that returns has lost its lock, and its program gets an error. After the program has opened
    // the file again, it can lock it again.
    drop(stopped);
    let failed = |e: std::io::Result<()>| e.unwrap_err().raw_os_error() == Some(libc::EIO);
    assert!(failed(s.write_all_at(b"late", 0)), "the lock was lost under which this is written");
    assert!(failed(s.lock()) && failed(s.sync_all()));
    drop(s);
    assert_eq!(
        fs::read(sleeps.point.join("s")).unwrap(),
        b"newer",
        "data written under the lost lock has arrived late"
    );
    let again = open(&sleeps.point.join("s"));
    assert!(is_locked(again.try_lock()));
    here_s.unlock().unwrap();
    assert!(!is_locked(again.try_lock()));
}
