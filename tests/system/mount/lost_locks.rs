//! Locks whose masters or mounts fail.

use super::workers::{Paused, blocked_in, is_eio, restart, small_cluster};
use crate::faults::masters::leader_of;
use crate::support::local_cluster::run;
use crate::support::mounted_cluster::{MountedCluster, end_mapping, worker_of};
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use client::{Client, LockTicket, OpenFile, with_ticket};
use common::{ClientId, Code, LockRange};
use futures::poll;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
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

/// A stopped process. It continues when this is dropped, also after a failed assertion: closing a file on a
/// stopped mount waits for ever.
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
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(3, 3, &[]);
    let mut dies = m.again("dies", &[]);
    let sleeps = m.again("sleeps", &[]);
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
    // A worker that notices the end of its keeper before it is killed itself would return its locks.
    kill_process(Pid::from_raw(worker_of(&dies.process) as i32).unwrap(), Signal::STOP).unwrap();
    dies.process.kill().unwrap();
    dies.process.wait().unwrap();
    let stopped = Stopped::new(Pid::from_raw(worker_of(&sleeps.process) as i32).unwrap());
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

/// Locks a file from a new session, and with `is_service` also from a new control group.
fn lock_from_new_session(file: &File, is_service: bool) {
    const IN_NEW_CGROUP: &str = r#"
        own=$(findmnt -fnt cgroup2 -o TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)
        group=$(mktemp -d "$own/cairn-test-XXXXXXXX") || exit
        trap 'rmdir "$group"' EXIT
        sh -c 'echo 0 > "$0/cgroup.procs" && exec flock 0' "$group"
    "#;
    let mut command = Command::new("setsid");
    command.args(["--wait", "sh", "-c", if is_service { IN_NEW_CGROUP } else { "flock 0" }]);
    assert!(command.stdin(file.try_clone().unwrap()).status().unwrap().success());
}

#[test]
fn a_silent_mount_gets_back_the_locks_and_writes_that_nobody_has_taken() {
    if !require(&[Need::Fuse, Need::Root]) {
        return;
    }
    let m = small_cluster(&[]);
    let sleeps = m.again("sleeps", &[]);
    let evicted = m.again("evicted", &[]);
    ["kept", "taken", "tested", "evicted", "journal", "daemon"]
        .iter()
        .for_each(|name| fs::write(m.at(name), "old").unwrap());
    let files = [
        (&sleeps, "kept"),
        (&sleeps, "taken"),
        (&sleeps, "tested"),
        (&evicted, "evicted"),
        (&sleeps, "daemon"),
    ];
    let files = files.map(|(mount, name)| open(&mount.point.join(name)));
    // A service that loses a lock loses all its others, also those of its daemons.
    lock_from_new_session(&files[0], true);
    lock_from_new_session(&files[2], true);
    lock_from_new_session(&files[4], false);
    files[1].lock().and_then(|()| files[3].lock()).unwrap();
    let rival = open(&m.at("taken"));
    let locks = m.runtime.block_on(m.client.admin().locks()).unwrap();
    let claim_of = |path: &[u8]| locks.iter().find(|item| item.path.as_deref() == Some(path)).unwrap();
    // From here on, a child process would send this data, and wait for a stopped mount.
    files.iter().for_each(|file| file.write_all_at(b"new", 0).unwrap());

    std::thread::scope(|scope| {
        let stopped = [&sleeps, &evicted].map(|mount| Paused::new(Some(worker_of(&mount.process))));
        let waiting = blocked_in(scope, "request_wait", || files[0].write_all_at(b"er", 3));
        rival.lock().unwrap();
        rival.write_all_at(b"own", 0).and_then(|()| rival.sync_all()).and_then(|()| rival.unlock()).unwrap();
        let lapsed = || m.runtime.block_on(m.client.admin().lapsed_locks()).unwrap();
        until("the claims do not lapse", || lapsed().len() == 4);
        m.runtime.block_on(async {
            m.client.admin().evict(claim_of(b"/evicted").holder).await.unwrap();
            let tester = m.client.lock_claims().begin_locks("tester".into()).await.unwrap();
            let conflict =
                m.client.lock_claims().lock_conflict(tester, claim_of(b"/tested").of, LockRange::ALL, false);
            assert_eq!(conflict.await.unwrap(), None);
        });
        drop(stopped);
        waiting.join().unwrap().unwrap();
    });

    let [kept, taken, tested, evicted, daemon] = files;
    kept.sync_all().unwrap();
    assert_eq!([&taken, &tested, &evicted, &daemon].map(|file| is_eio(file.sync_all())), [true; 4]);
    assert!(is_eio(fs::remove_file(sleeps.point.join("journal"))), "this process has lost a lock");
    drop((taken, tested));
    fs::remove_file(sleeps.point.join("journal")).unwrap();
    assert!(is_locked(open(&m.at("kept")).try_lock()));
    assert_eq!(
        ["/kept", "/taken"].map(|path| m.runtime.block_on(m.client.read(path)).unwrap()),
        [&b"newer"[..], b"own"]
    );
}

/// An unlock flushes nothing while no other mount wants the lock.
#[test]
fn an_evicted_mount_does_not_send_what_it_wrote_before_an_unlock() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let sleeps = m.again("sleeps", &[]);
    let theirs = open(&sleeps.point.join("f"));
    let mine = open(&m.at("f"));
    let unrelated = open(&sleeps.point.join("unrelated"));
    theirs.lock().unwrap();
    theirs.write_all_at(b"older", 0).unwrap();
    theirs.unlock().unwrap();
    unrelated.write_all_at(b"kept", 0).unwrap();

    let stopped = Stopped::new(Pid::from_raw(worker_of(&sleeps.process) as i32).unwrap());
    let holder = m.runtime.block_on(m.client.admin().locks()).unwrap()[0].holder;
    m.runtime.block_on(m.client.admin().evict(holder)).unwrap();
    assert!(!is_locked(mine.try_lock()));
    mine.write_all_at(b"newer", 0).unwrap();
    mine.sync_all().unwrap();
    drop(stopped);

    // This fails, unless the mount had sent the data before it was stopped.
    let synced = theirs.sync_all();
    assert_eq!(m.runtime.block_on(m.client.read("/f")).unwrap(), b"newer", "{synced:?}");
    unrelated.sync_all().unwrap();
    assert_eq!(fs::read(m.at("unrelated")).unwrap(), b"kept");
}

#[test]
fn the_command_evicts_a_mount_whose_program_hangs() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let hangs = m.again("hangs", &[]);
    let theirs = open(&hangs.point.join("f"));
    let mine = open(&m.at("f"));
    let second = open(&hangs.point.join("f"));
    theirs.lock().unwrap();
    let name = m.runtime.block_on(m.client.admin().locks()).unwrap().remove(0).name;
    let (host_and_process, _) = name.split_once(" /").unwrap();
    let evict = |mount| run(m.cluster.dir(), &["--cluster", ".", "admin", "client", "evict", mount]);
    let (is_done, said) = evict(&host_and_process[..host_and_process.len() - 1]);
    assert!(!is_done && said.contains("no such mount holds locks"), "{said}");
    assert!(is_locked(mine.try_lock()));

    let evicted = evict(host_and_process);
    assert_eq!(evicted, (true, format!("evicted {name}: its locks in 1 file are free\n")));
    assert!(!is_locked(mine.try_lock()));
    for file in [theirs, second] {
        let written = file.write_all_at(b"late", 0).and_then(|()| file.sync_all());
        assert_eq!(written.unwrap_err().raw_os_error(), Some(libc::EIO));
    }
    assert_eq!(fs::read(m.at("f")).unwrap(), b"");
    mine.unlock().unwrap();
    open(&hangs.point.join("f")).lock().unwrap();
}

/// Like a paused virtual machine, this client neither hears from the masters nor notices that time has
/// passed.
#[test]
fn stores_refuse_a_fenced_client_that_knows_nothing_even_after_a_restart() {
    let mut c = TestCluster::start(1, 3);
    let paused = c.runtime.block_on(Client::open_cluster(c.cluster.dir())).unwrap();
    let file = c.runtime.block_on(async {
        c.client.write("/f", "newer").await.unwrap();
        let seen = paused.exact_stat(paused.lookup_with_chunk(b"/f").await.unwrap()).await.unwrap();
        let file = Arc::new(OpenFile::new(&paused, &seen));
        let locked = Arc::downgrade(&file);
        paused
            .succession()
            .write_under(None, move |_| locked.upgrade().inspect(|file| file.abandon()).is_some());
        c.client
            .admin()
            .evict(paused.lock_claims().begin_locks("paused".into()).await.unwrap())
            .await
            .unwrap();
        file
    });
    for server in c.cluster.chunkservers().unwrap() {
        c.cluster.kill(&server).unwrap();
        c.cluster.start(&server).unwrap();
    }
    c.runtime.block_on(async {
        let written = file.write(0, b"older").await.and(file.sync().await);
        assert_eq!(written.map_err(|error| error.code()), Err(Some(Code::ClientEnded)));
        assert_eq!(c.client.read("/f").await.unwrap(), b"newer");
        paused.write_at(b"/f", 0, b"again").await.unwrap();
    });
}

#[test]
fn calls_that_wait_while_a_lock_is_lost_write_nothing() {
    let c = TestCluster::start(1, 3);
    // With a single thread, no reply can arrive during the first poll of a call.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = Client::connect(c.cluster.client_config().unwrap()).await.unwrap();
        client.write("/f", "newer").await.unwrap();
        let seen = client.exact_stat(client.lookup_with_chunk(b"/f").await.unwrap()).await.unwrap();
        let file = OpenFile::new(&client, &seen);
        // This call keeps the file busy for as long as nobody polls it.
        let mut busy = Box::pin(file.extend(1));
        let mut write = Box::pin(file.write(0, b"older"));
        let mut append = Box::pin(file.append(b"older"));
        assert!(
            poll!(&mut busy).is_pending()
                && poll!(&mut write).is_pending()
                && poll!(&mut append).is_pending()
        );
        file.abandon();
        busy.await.unwrap();
        assert_eq!(write.await.unwrap_err().code(), Some(Code::ClientEnded));
        assert_eq!(append.await.unwrap_err().code(), Some(Code::ClientEnded));
        file.sync().await.unwrap();
        assert_eq!(client.read("/f").await.unwrap(), b"newer");
    });
}

#[test]
fn a_former_holder_removes_nothing_until_it_has_closed_the_locked_file() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let names = ["db", "journal", "log", "unrelated"];
    names.iter().for_each(|name| fs::write(m.at(name), "kept").unwrap());
    let db = open(&m.at("db"));
    let log = open(&m.at("log"));
    db.lock().unwrap();
    let calls: [&(dyn Fn() -> std::io::Result<()> + Sync); 3] =
        [&|| db.set_len(0), &|| log.set_len(0), &|| fs::remove_file(m.at("journal"))];
    std::thread::scope(|scope| {
        let stopped = Paused::new(Some(worker_of(&m.process)));
        let waiting = calls.map(|call| blocked_in(scope, "request_wait", call));
        let holder = m.runtime.block_on(m.client.admin().locks()).unwrap()[0].holder;
        m.runtime.block_on(m.client.admin().evict(holder)).unwrap();
        drop(stopped);
        assert_eq!(waiting.map(|call| is_eio(call.join().unwrap())), [true; 3]);
    });
    restart(&m.point).unwrap();
    assert!(Command::new("rm").arg(m.at("unrelated")).status().unwrap().success());
    assert!(is_eio(fs::rename(m.at("log"), m.at("journal"))), "only a child has closed the file");
    names[..3].iter().for_each(|name| assert_eq!(fs::read(m.at(name)).unwrap(), b"kept"));
    drop(db);
    fs::remove_file(m.at("journal")).unwrap();
}

/// The ticket of a mount that does not notice the loss of its locks.
struct Unaware(ClientId);

impl LockTicket for Unaware {
    fn holder(&self) -> client::Result<ClientId> {
        Ok(self.0)
    }
}

#[test]
fn masters_refuse_the_truncation_of_a_former_holder_that_knows_nothing() {
    let c = TestCluster::start(1, 3);
    c.runtime.block_on(async {
        c.client.write("/f", "newer").await.unwrap();
        let holder = c.client.lock_claims().begin_locks("paused".into()).await.unwrap();
        let truncate =
            |length| with_ticket(Some(Arc::new(Unaware(holder))), c.client.truncate(b"/f", length));
        truncate(3).await.unwrap();
        c.client.admin().evict(holder).await.unwrap();
        assert_eq!(truncate(0).await.unwrap_err().code(), Some(Code::ClientEnded));
        assert_eq!(c.client.read("/f").await.unwrap(), b"new");
    });
}

#[test]
fn a_restart_does_not_hide_discarded_data_from_a_new_descriptor() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    fs::write(m.at("f"), "old").unwrap();
    let writer = open(&m.at("f"));
    writer.lock().and_then(|()| writer.write_all_at(b"NEW", 0)).and_then(|()| writer.unlock()).unwrap();
    let holder = m.runtime.block_on(m.client.admin().locks()).unwrap()[0].holder;
    m.runtime.block_on(m.client.admin().evict(holder)).unwrap();
    restart(&m.point).unwrap();
    // On a slow machine, the mount sends the data before it is evicted.
    let is_stored = m.runtime.block_on(m.client.read("/f")).unwrap() == b"NEW";
    assert!(is_stored || is_eio(open(&m.at("f")).sync_all()));
}

#[test]
fn a_refused_write_does_not_stay_in_the_page_cache() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let old = vec![b'o'; 1 << 17];
    m.runtime.block_on(m.client.write("/f", &old[..])).unwrap();
    let file = open(&m.at("f"));
    file.lock().unwrap();
    assert!(fs::read(m.at("f")).unwrap() == old);
    let holder = m.runtime.block_on(m.client.admin().locks()).unwrap()[0].holder;
    m.runtime.block_on(m.client.admin().evict(holder)).unwrap();
    until("the mount does not notice its eviction", || is_eio(file.sync_all()));
    assert!(is_eio(file.write_at(&[b'N'; 8192], 4096)));
    drop(file);
    assert!(fs::read(m.at("f")).unwrap() == old);
}

#[test]
fn a_killed_write_that_never_reaches_the_mount_does_not_stay_in_the_page_cache() {
    if !require(&[Need::Fuse, Need::Program("python3")]) {
        return;
    }
    let m = small_cluster(&[]);
    fs::write(m.at("f"), "old").unwrap();
    let file = open(&m.at("f"));
    // The first write has the kernel ask what it needs to know, so that the second one is its next request.
    let script = "import os; os.pread(1, 3, 0); os.pwrite(1, b'o', 0); os.write(2, b'.'); input(); os.pwrite(1, b'new', 0)";
    let mut writer = Command::new("python3");
    writer
        .args(["-c", script])
        .stdin(Stdio::piped())
        .stdout(file.try_clone().unwrap())
        .stderr(Stdio::piped());
    let mut writer = writer.spawn().unwrap();
    writer.stderr.take().unwrap().read_exact(&mut [0]).unwrap();

    let worker = worker_of(&m.process);
    let stopped = Paused::new(Some(worker));
    // The threads stop one by one, and one that still runs would take the request.
    until("a thread of the mount still runs", || {
        let mut threads = fs::read_dir(format!("/proc/{worker}/task")).unwrap().flatten();
        threads.all(|thread| {
            fs::read_to_string(thread.path().join("status")).is_ok_and(|status| status.contains("State:\tT"))
        })
    });
    writer.stdin.take().unwrap().write_all(b"\n").unwrap();
    let proc_file = |name| fs::read_to_string(format!("/proc/{}/{name}", writer.id())).unwrap();
    until("the write does not wait", || proc_file("wchan").starts_with("request_wait"));
    kill_process(Pid::from_child(&writer), Signal::KILL).unwrap();
    until("the writer does not exit", || proc_file("statm").starts_with("0 "));
    drop(stopped);
    writer.wait().unwrap();

    let mut seen = [0; 3];
    file.read_exact_at(&mut seen, 0).unwrap();
    assert_eq!(&seen, b"old");
}

#[test]
fn a_restart_returns_a_lock_with_the_changes_of_a_mapping() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let other = m.again("other", &[]);
    let path = m.at("f");
    fs::write(&path, "initial").unwrap();
    // This process keeps no descriptor, since each command that it starts would flush the file.
    assert!(Command::new("flock").arg(&path).arg("true").status().unwrap().success());
    let mapping = m.map_file(&[path.as_os_str(), "0".as_ref()]);
    restart(&m.point).unwrap();

    let there = other.point.join("f");
    let seen = Command::new("flock").arg(&there).arg("cat").arg(&there).output().unwrap().stdout;
    end_mapping(mapping);
    assert_eq!(seen, b"changed");
}
