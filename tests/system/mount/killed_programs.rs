//! Tests of programs that are killed while they wait on a mount for servers that do not answer.

use super::workers::{Paused, open, small_cluster};
use crate::support::mounted_cluster::{MountedCluster, end_mapping};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use ops::cluster::signal;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Much less than the time for which a mount waits for servers.
const SOON: Duration = Duration::from_secs(15);

/// Starts a shell that runs `now` with a file as its `$0`, and `then` when it gets a line.
fn prepared(file: &Path, now: &str, then: &str) -> Child {
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("{now}; echo; read line; {then}")).arg(file);
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    shell.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    shell
}

/// Returns when a program waits for an answer of the mount that does not come.
fn waits(program: &Child) {
    let place = format!("/proc/{}/wchan", program.id());
    let mut since = None;
    until("a program does not wait for servers", || {
        let waits = fs::read_to_string(&place).unwrap() == "request_wait_answer";
        since = waits.then(|| since.unwrap_or_else(Instant::now));
        since.is_some_and(|since| since.elapsed() > Duration::from_millis(300))
    });
}

/// Kills a program. Whether it ends soon.
fn ends(program: &mut Child, how: &str) -> bool {
    signal(program.id(), how).unwrap();
    let end = Instant::now() + SOON;
    while program.try_wait().unwrap().is_none() {
        if Instant::now() > end {
            return false;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    true
}

#[test]
fn a_killed_program_does_not_wait_for_servers() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(1, 1, &[]);
    // There is one chunkserver, and by default a file needs two.
    let policy = client::Policy { replication: Some(1), ..Default::default() };
    m.runtime.block_on(m.client.admin().set_policy(b"/", policy)).unwrap();
    // Each program has a directory of its own, since the kernel lets programs that change the same directory
    // wait for each other.
    for name in ["read", "list", "write", "lock", "written", "remove"] {
        fs::create_dir(m.at(name)).unwrap();
        fs::write(m.at(name).join("f"), name).unwrap();
    }
    let file = |name: &str| m.at(name).join("f");

    let mut writes = prepared(&file("written"), "exec 3>\"$0\"; echo more >&3", "sleep 100");
    let mut locks = prepared(&file("lock"), "exec 3<\"$0\"", "exec flock 3");
    let servers: Vec<u32> = [m.cluster.pid("m1"), m.cluster.pid("cs1"), m.cluster.worker_pid("cs1")]
        .into_iter()
        .flatten()
        .collect();
    let tell_servers = |what| servers.iter().for_each(|server| signal(*server, what).unwrap());
    tell_servers("STOP");
    let mut ended = vec![];
    // Other signals may be ignored by the process that runs the tests.
    for how in ["TERM", "KILL"] {
        let start = |program: &str, args: &[&str]| {
            let args = args.iter().map(|arg| arg.replace('@', m.point.to_str().unwrap()));
            Command::new(program).args(args).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
        };
        let all = [
            ("cat", start("cat", &["@/read/f"])),
            ("ls", start("ls", &["-l", "@/list"])),
            ("dd", start("dd", &["if=/dev/zero", "of=@/write/f", "bs=64K", "count=1"])),
        ];
        for (what, mut program) in all {
            waits(&program);
            ended.push((what, how, ends(&mut program, how)));
        }
    }
    locks.stdin.take().unwrap().write_all(b"\n").unwrap();
    waits(&locks);
    ended.push(("flock", "TERM", ends(&mut locks, "TERM")));
    // When this program ends, the kernel closes its file.
    ended.push(("who has written", "KILL", ends(&mut writes, "KILL")));
    tell_servers("CONT");
    assert!(ended.iter().all(|(_, _, ended)| *ended), "which programs have ended: {ended:?}");

    // The mount works for others, and the killed programs have left nothing but the data that they had
    // written.
    assert_eq!(fs::read(file("read")).unwrap(), b"read");
    assert_eq!(fs::read_dir(m.at("list")).unwrap().count(), 1);
    fs::write(file("write"), "new").unwrap();
    assert_eq!(fs::read(file("write")).unwrap(), b"new");
    until("a killed program still holds its lock", || {
        Command::new("flock").arg("-n").arg(file("lock")).arg("true").status().unwrap().success()
    });
    until("data written by a killed program is lost", || {
        fs::read(file("written")).is_ok_and(|bytes| bytes == b"more\n")
    });

    // A change that a killed program has requested must not happen later, when others rely on the current
    // state. The kernel has cached the name for a second, so `rm` sends no other request.
    fs::metadata(m.at("remove").join("f")).unwrap();
    m.cluster.kill("m1").unwrap();
    let mut removes = Command::new("rm").arg(m.at("remove").join("f")).spawn().unwrap();
    waits(&removes);
    let ended = ends(&mut removes, "TERM");
    m.cluster.start("m1").unwrap();
    assert!(ended, "rm waits");
    fs::write(m.at("remove").join("g"), "").unwrap();
    assert_eq!(fs::read(m.at("remove").join("f")).unwrap(), b"remove");
    m.end();
}

/// The close and the release of each file wait for its write, and then race.
#[test]
fn killed_writers_whose_data_is_stored_leave_no_error_for_the_next_program() {
    const WRITER: &str = r#"exec python3 -Iuc '
import os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_DSYNC)
input("?")
os.pwrite(file, b"k", 0)' "$0""#;
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let paths = Vec::from_iter((0..16).map(|number| m.at(&format!("f{number}"))));
    paths.iter().for_each(|path| fs::write(path, "old").unwrap());
    let mut writers = Vec::from_iter(paths.iter().map(|path| prepared(path, WRITER, ":")));

    let store = Paused::new(m.cluster.worker_pid("cs1"));
    writers.iter_mut().for_each(|writer| writer.stdin.take().unwrap().write_all(b"\n").unwrap());
    std::thread::scope(|scope| writers.iter().for_each(|writer| _ = scope.spawn(|| waits(writer))));
    writers.iter_mut().for_each(|writer| writer.kill().unwrap());
    assert!(writers.iter_mut().all(|writer| ends(writer, "KILL")));
    drop(store);

    // Other machines get the data only after the writes, which the closes have waited for.
    for (number, path) in paths.iter().enumerate() {
        until("a write is lost", || {
            m.runtime.block_on(m.client.read(format!("/f{number}"))).unwrap() == b"kld"
        });
        let file = fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(b"new", 0).and_then(|()| file.sync_all()).unwrap();
    }
}

#[test]
fn the_waiting_truncation_of_a_killed_holder_of_a_lock_is_dropped() {
    const HOLDER: &str = r#"exec python3 -uc '
import fcntl, os, sys
fcntl.lockf(os.open(sys.argv[1] + ".lock", os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX)
file = os.open(sys.argv[1], os.O_WRONLY)
input("?")
os.pwrite(file, b"k", 0)
os.ftruncate(file, 0)' "$0""#;
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    fs::write(m.at("f"), "kept").unwrap();
    let mut holder = prepared(&m.at("f"), HOLDER, ":");

    let store = Paused::new(m.cluster.worker_pid("cs1"));
    holder.stdin.take().unwrap().write_all(b"\n").unwrap();
    waits(&holder);
    assert!(ends(&mut holder, "KILL"));
    drop(store);

    // This write queues behind the truncation.
    let file = open(&m.at("f"));
    file.write_all_at(b"!", 4).and_then(|()| file.sync_all()).unwrap();
    assert_eq!(m.runtime.block_on(m.client.read("/f")).unwrap(), b"kept!");
}

#[test]
fn a_mapped_page_is_written_back_although_the_program_that_syncs_it_is_killed() {
    const SYNCS: &str = r#"exec python3 -uc '
import os, sys
file = os.open(sys.argv[1], os.O_WRONLY)
input("?")
os.fsync(file)' "$0""#;
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let path = m.at("f");
    fs::write(&path, "").unwrap();
    // Under a lock, a write to a hole waits for the masters.
    let file = open(&path);
    file.set_len(7).and_then(|()| file.sync_all()).and_then(|()| file.lock()).unwrap();
    let mut syncs = prepared(&path, SYNCS, ":");
    // A program that starts later would close its copy of `file`, which writes the page back.
    let mut witness = prepared(&m.at("d"), ":", "exec mkdir \"$0\"");
    let mapping = m.map_file(&[path.as_os_str(), "0".as_ref()]);

    let master = Paused::new(m.cluster.pid("m1"));
    syncs.stdin.take().unwrap().write_all(b"\n").unwrap();
    until("the page is not written back", || {
        fs::read_to_string(format!("/proc/{}/wchan", syncs.id())).unwrap().contains("wait_")
    });
    syncs.kill().unwrap();
    // The mount looks for the signals of all callers at once, so it sees the first kill before this one.
    witness.stdin.take().unwrap().write_all(b"\n").unwrap();
    waits(&witness);
    assert!(ends(&mut witness, "KILL"));
    drop(master);

    syncs.wait().unwrap();
    end_mapping(mapping);
    assert_eq!(m.runtime.block_on(m.client.read("/f")).unwrap(), b"changed");
}

#[test]
fn the_lost_data_of_a_killed_program_fails_the_next_fsync_with_eio() {
    const WRITER: &str = r#"exec python3 -uc '
import os, sys
file = os.open(sys.argv[1], os.O_WRONLY)
input("?")
os.pwrite(file, b"new", 0)
os.close(file)' "$0""#;
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&["--wait", "4"]);
    m.runtime.block_on(m.client.write("/f", "old")).unwrap();
    let mut writer = prepared(&m.at("f"), WRITER, ":");

    let master = Paused::new(m.cluster.pid("m1"));
    writer.stdin.take().unwrap().write_all(b"\n").unwrap();
    waits(&writer);
    assert!(ends(&mut writer, "KILL"));
    // When these later calls have timed out, so has the write.
    ["a", "b"].into_iter().for_each(|name| _ = fs::create_dir(m.at(name)).unwrap_err());
    drop(master);

    // `File::sync_all` would repeat the call after `EINTR`.
    assert_eq!(rustix::fs::fsync(open(&m.at("f"))), Err(rustix::io::Errno::IO));
}
