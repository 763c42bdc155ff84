//! Data that is lost stays an error of its file, until `fsync` has returned it.

use super::super::workers::{Paused, blocked_in, crash, is_eio, open, restart, small_cluster};
use crate::support::cairn;
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Lines, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};

#[test]
fn a_loss_outlives_handles_and_workers_until_fsync_has_returned_it() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let writer = open(&m.at("f"));
    writer.write_all_at(b"old", 0).and_then(|()| writer.sync_all()).unwrap();
    let _reader_that_stays = File::open(m.at("f")).unwrap();
    let store = Paused::new(m.cluster.worker_pid("cs1"));
    writer.write_all_at(b"NEW", 0).unwrap();
    crash(&m.process);
    drop(store);
    assert!(is_eio(fs::read(m.at("f"))) && is_eio(fs::write(m.at("f"), "")));
    restart(&m.point).unwrap();
    let beside = open(&m.at("f"));
    assert!(is_eio(beside.write_at(b"late", 3)), "the writer still has the file");
    drop(writer);
    restart(&m.point).unwrap();
    assert!(is_eio(File::open(m.at("f"))), "the other program may have taken the writer's state over");
    drop(beside);

    // Only the masters know the file under this name.
    m.runtime.block_on(m.client.rename(b"/f", b"/g", false)).unwrap();
    crash(&m.process);
    let first = open(&m.at("g"));
    let second = File::open(m.at("g")).unwrap();
    assert_eq!(first.read_at(&mut [0; 9], 0).unwrap(), 3, "a database has to read in order to recover");
    assert!(is_eio(first.sync_all()));
    restart(&m.point).unwrap();
    assert!(is_eio(second.sync_data()), "it was opened before anybody had heard of the loss");
    [first, second, open(&m.at("g"))].iter().for_each(|file| file.sync_all().unwrap());
}

/// A shell whose forked process writes to a file, and exits without closing it. Each `read` waits for the
/// test.
struct Server {
    shell: Child,
    trace: Lines<BufReader<ChildStderr>>,
}

impl Server {
    fn start(file: &Path) -> Server {
        let script = r#"set -x; (exec 1<>"$0"; read opened; echo NEW; read written); read ended"#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(file).stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut shell = shell.spawn().unwrap();
        let mut server = Server { trace: BufReader::new(shell.stderr.take().unwrap()).lines(), shell };
        server.wait_until("opened");
        server
    }

    fn wait_until(&mut self, step: &str) {
        assert!(self.trace.any(|line| line.unwrap().ends_with(&format!("read {step}"))), "{step}");
    }

    fn go_on_until(&mut self, step: &str) {
        self.shell.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        self.wait_until(step);
    }

    fn lose_data(m: &MountedCluster, name: &str) -> Server {
        fs::write(m.at(name), "old\n").unwrap();
        let mut server = Server::start(&m.at(name));
        let store = Paused::new(m.cluster.worker_pid("cs1"));
        server.go_on_until("written");
        crash(&m.process);
        drop(store);
        server.go_on_until("ended");
        server
    }

    fn end(mut self) {
        self.shell.wait().unwrap();
    }
}

#[test]
fn a_server_builds_nothing_on_data_that_its_process_has_lost_unnoticed() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let read = |name: &str| open(&m.at(name)).read_at(&mut [0; 9], 0);

    let server = Server::lose_data(&m, "synced");
    restart(&m.point).unwrap();
    assert!(fs::read(m.at("synced")).is_ok() && is_eio(read("synced")));
    assert!(is_eio(open(&m.at("synced")).sync_all()));
    read("synced").expect("it has heard of the loss");
    server.end();

    let server = Server::lose_data(&m, "ended");
    assert!(is_eio(read("ended")));
    server.end();
    read("ended").expect("it has ended");
    assert!(is_eio(open(&m.at("ended")).sync_all()));

    let database = open(&m.at("database"));
    database.lock().unwrap();
    let server = Server::lose_data(&m, "database-journal");
    read("database-journal").expect("programs that use locks recover by themselves");
    server.end();
}

#[test]
fn a_refused_write_of_a_program_that_has_exited_is_returned_by_the_next_fsync() {
    if !require(&[Need::Fuse, Need::Program("python3")]) {
        return;
    }
    let m = small_cluster(&[]);
    fs::create_dir(m.at("d")).unwrap();
    let mut quota = Command::new(cairn());
    quota.arg("--cluster").arg(m.cluster.dir()).args(["admin", "quota", "/d", "--bytes", "1MiB"]);
    assert!(quota.stdout(Stdio::null()).status().unwrap().success());
    let script = "import os, sys; f = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT); \
        os.write(f, b'kept'); os.fsync(f); os.pwrite(f, b'x', 200 << 20)";
    assert!(Command::new("python3").args(["-c", script]).arg(m.at("d/f")).status().unwrap().success());
    assert_eq!(open(&m.at("d/f")).sync_all().unwrap_err().raw_os_error(), Some(libc::EDQUOT));
    open(&m.at("d/f")).sync_all().unwrap();

    assert!(Command::new("python3").args(["-c", script]).arg(m.at("d/g")).status().unwrap().success());
    File::create(m.at("d/g")).unwrap().sync_all().expect("the refused data would be gone in any case");
}

#[test]
fn a_sync_of_a_mount_with_write_behind_saves_open_files() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let behind = m.again("behind", &["--write-behind"]);
    fs::create_dir(behind.point.join("job")).unwrap();
    let results = open(&behind.point.join("job/results"));
    results.write_all_at(b"result", 0).unwrap();
    File::open(&behind.point).unwrap().sync_all().unwrap();
    crash(&behind.process);
    assert_eq!(fs::read(m.at("job/results")).unwrap(), b"result");
    results.sync_all().expect("nothing was lost");
}

#[test]
fn a_crash_during_a_truncation_loses_nothing() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let file = open(&m.at("f"));
    file.write_all_at(b"synced", 0).and_then(|()| file.sync_all()).unwrap();
    std::thread::scope(|scope| {
        let _store = Paused::new(m.cluster.worker_pid("cs1"));
        blocked_in(scope, "request_wait", || file.set_len(4));
        // The worker takes requests in turn.
        fs::create_dir(m.at("later")).unwrap();
        crash(&m.process);
    });
    file.write_all_at(b"S", 0).and_then(|()| file.sync_all()).unwrap();
    assert!(fs::read(m.at("f")).unwrap().starts_with(b"Sync"));
}
