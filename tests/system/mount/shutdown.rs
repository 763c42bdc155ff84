//! How mounts end or fail: by `umount`, by signals, and without masters.

use super::workers::{restart, small_cluster, state};
use crate::support::cairn;
use crate::support::mounted_cluster::{MountedCluster, SecondMount, is_mounted, unmount, worker_of};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use ops::cluster::signal;
use rustix::fs::{Mode, mkdirat};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, kill_process, pidfd_getfd, pidfd_open};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

fn run(program: &str, args: &[&std::ffi::OsStr]) {
    let status = Command::new(program).args(args).status().unwrap();
    assert!(status.success(), "{program} {args:?}: {status}");
}

#[test]
fn umount_removes_only_the_mount() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(1, 1, &[]);

    // Times before 1970 can have a fraction, too, which counts forward.
    let before = SystemTime::UNIX_EPOCH - Duration::from_millis(250);
    let file = File::create(m.at("old")).unwrap();
    file.set_modified(before).unwrap();
    drop(file);
    assert_eq!(fs::metadata(m.at("old")).unwrap().modified().unwrap(), before);

    // A file system that was mounted there before is visible again after `umount`.
    let point = m.point.with_extension("below");
    fs::create_dir(&point).unwrap();
    run(
        "mount",
        &["-t", "tmpfs", "below"]
            .map(AsRef::as_ref)
            .into_iter()
            .chain([point.as_os_str()])
            .collect::<Vec<_>>(),
    );
    fs::write(point.join("below"), "").unwrap();
    let mut above = m.mount_at(&point, &[]);
    until("the cluster is not mounted", || !point.join("below").exists());
    unmount(&point);
    until("the mount does not end after umount", || above.try_wait().unwrap().is_some());
    let is_there = is_mounted(&point) && point.join("below").exists();
    if is_mounted(&point) {
        unmount(&point);
    }
    assert!(is_there, "the file system below is gone, too");
    m.end();
}

/// Waits until a program ends by itself.
fn ends(mut program: Child, what: &str) {
    let end = Instant::now() + Duration::from_secs(30);
    while program.try_wait().unwrap().is_none() {
        if Instant::now() > end {
            program.kill().unwrap();
            panic!("{what}: it does not end");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn signals_end_mounts_and_options_count() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(1, 1, &[]);
    // There is one chunkserver, and by default a file needs two.
    let policy = client::Policy { replication: Some(1), ..Default::default() };
    m.runtime.block_on(m.client.admin().set_policy(b"/", policy)).unwrap();
    let impatient = m.again("impatient", &["-o", "relatime,users,x-systemd.automount,wait=3"]);
    fs::write(m.at("f"), b"kept").unwrap();
    let length = |path: &str| {
        let seen = m.runtime.block_on(m.client.stat(path.as_bytes()));
        seen.map_or(0, |attr| attr.length)
    };
    let mut log = File::create(m.at("log")).unwrap();
    log.write_all(b"a line").unwrap();

    // One signal unmounts, and has written data sent. A file that is open can still be read until it is
    // closed.
    for signals in 1..=2 {
        let once = m.point.with_extension(format!("once{signals}"));
        fs::create_dir(&once).unwrap();
        let mut process = m.mount_at(&once, &[]);
        until("the cluster is not mounted", || is_mounted(&once));
        let mut file = File::open(once.join("f")).unwrap();
        let mut written = File::create(once.join("written")).unwrap();
        written.write_all(&[7; 10]).unwrap();
        signal(process.id(), ["HUP", "TERM"][signals - 1]).unwrap();
        until("the cluster is still mounted", || !is_mounted(&once));
        until("written data is not sent", || length("/written") == 10);
        if signals == 1 {
            written.write_all(&[7; 10]).unwrap();
            until("later data is not sent", || length("/written") == 20);
            drop(written);
            let mut bytes = vec![];
            file.read_to_end(&mut bytes).unwrap();
            assert!(bytes == b"kept" && process.try_wait().unwrap().is_none());
            drop(file);
        } else {
            // A second signal ends this.
            signal(process.id(), "INT").unwrap();
        }
        ends(process, "a mount");
    }

    // What a program writes to a file that it keeps open is sent, too.
    until("the log is not seen elsewhere", || length("/log") == 6);

    // An existing log is continued.
    let point = m.point.with_extension("logged");
    let log = m.cluster.dir().join("notes");
    fs::create_dir(&point).unwrap();
    fs::write(&log, "a note\n").unwrap();
    let mut mounts = m.mount_at(&point, &["--detach", "--log", log.to_str().unwrap()]);
    assert!(mounts.wait().unwrap().success() && is_mounted(&point));
    // `cairn down` finds it by its source.
    let source = m.cluster.dir().display().to_string();
    assert!(mount::mounts().unwrap().contains(&(point.clone(), source)));
    assert!(fs::read_to_string(&log).unwrap().starts_with("a note\n"));
    unmount(&point);

    // Without masters, a call waits as long as the option says.
    m.cluster.kill("m1").unwrap();
    let began = Instant::now();
    let error = fs::read_dir(&impatient.point).and_then(|mut all| all.next().unwrap()).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
    assert!(began.elapsed() < Duration::from_secs(25), "the option limits the wait to three seconds");
    unmount(&impatient.point);
    m.cluster.start("m1").unwrap();
}

/// Repeats a call until it fails, and meanwhile ends the mount by two signals. Returns how often it has succeeded.
fn repeat_during_stop(
    mount: &mut SecondMount,
    mut call: impl FnMut(usize) -> std::io::Result<()> + Send,
) -> usize {
    let accepted = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while call(accepted.load(Relaxed)).is_ok() {
                accepted.fetch_add(1, Relaxed);
            }
        });
        let keeper = Pid::from_child(&mount.process);
        until("the calls do not succeed", || accepted.load(Relaxed) > 100);
        kill_process(keeper, Signal::TERM).unwrap();
        until("the cluster is still mounted", || !is_mounted(&mount.point));
        kill_process(keeper, Signal::INT).unwrap();
    });
    assert!(mount.process.wait().unwrap().success());
    accepted.into_inner()
}

#[test]
fn a_mount_that_is_stopped_sends_each_change_that_it_has_accepted() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let mut plain = m.again("plain", &[]);
    let mut log = File::create(plain.point.join("log")).unwrap();
    let accepted = repeat_during_stop(&mut plain, |_| log.write_all(b"x"));
    assert_eq!(m.runtime.block_on(m.client.read("/log")).unwrap().len(), accepted);

    let mut delaying = m.again("delaying", &["--write-behind"]);
    fs::create_dir(delaying.point.join("d")).unwrap();
    let directory = File::open(delaying.point.join("d")).unwrap();
    let make = |n: usize| Ok(mkdirat(&directory, n.to_string(), Mode::RWXU)?);
    let accepted = repeat_during_stop(&mut delaying, make);
    assert_eq!(m.runtime.block_on(m.client.list(b"/d")).unwrap().len(), accepted);
}

#[test]
fn a_failed_mount_tells_the_reason() {
    let dir = tempfile::TempDir::new().unwrap();
    let point = dir.path().join("m");
    let log = dir.path().join("log");
    let helper = dir.path().join("mount.cairn");
    fs::create_dir(&point).unwrap();
    fs::write(&log, "a note\n").unwrap();
    // No process listens there.
    let nobody = "127.0.0.1:1";
    let mut mounts = Command::new(cairn());
    mounts.args(["--cluster", nobody, "mount", "--detach", "--log"]).arg(&log).arg(&point);
    let mut mounts = mounts.stderr(Stdio::piped()).spawn().unwrap();
    let began = Instant::now();
    let mut said = [0; 200];
    let len = mounts.stderr.take().unwrap().read(&mut said).unwrap();
    let said = String::from_utf8_lossy(&said[..len]).into_owned();
    let after = began.elapsed();
    mounts.kill().unwrap();
    mounts.wait().unwrap();
    assert!(said.contains(nobody) && after < Duration::from_secs(25), "{said} after {after:?}");

    // As mount(8) calls the helper.
    symlink(cairn(), &helper).unwrap();
    let out = Command::new(&helper).arg(nobody).arg(&point).args(["-o", "nonsense"]).output().unwrap();
    assert_eq!(out.status.code(), Some(32), "{out:?}");
    assert!(String::from_utf8_lossy(&out.stderr).contains("nonsense"));
    assert_eq!(fs::read_to_string(&log).unwrap(), "a note\n");
}

#[test]
fn closing_many_files_without_masters_does_not_wait_for_each() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(1, 3, &[]);
    let files: Vec<File> = (0..8)
        .map(|n| {
            let mut file = File::create(m.at(&format!("log{n}"))).unwrap();
            file.write_all(b"durable").unwrap();
            file.sync_all().unwrap();
            file.write_all(b", too").unwrap();
            file.sync_data().unwrap();
            file
        })
        .collect();
    m.cluster.kill("m1").unwrap();
    let began = Instant::now();
    drop(files);
    let took = began.elapsed();
    m.cluster.start("m1").unwrap();
    // One wait of `--wait` (30 s) for each file would be four minutes.
    assert!(took < Duration::from_secs(100), "{took:?}");
    for n in 0..8 {
        assert_eq!(fs::read(m.at(&format!("log{n}"))).unwrap(), b"durable, too");
    }
    m.end();
}

/// A thread of a killed worker can be stuck in the kernel, and keep the connection open. Here the test keeps
/// it open.
#[test]
fn programs_get_errors_from_a_killed_mount_whose_connection_stays_open() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(1, 1, &[]);
    // The kernel lists a mount before its keeper has heard of it.
    until("the keeper does not answer", || restart(&m.point).is_ok());
    let keeper = pidfd_open(Pid::from_child(&m.process), PidfdFlags::empty()).unwrap();
    let mut files = fs::read_dir(format!("/proc/{}/fd", m.process.id())).unwrap().flatten();
    let device = files.find(|file| fs::read_link(file.path()).is_ok_and(|to| to.as_os_str() == "/dev/fuse"));
    let number = device.unwrap().file_name().to_str().unwrap().parse().unwrap();
    let _connection = pidfd_getfd(keeper, number, PidfdGetfdFlags::empty()).unwrap();
    let worker = format!("/proc/{}", worker_of(&m.process));
    m.process.kill().unwrap();
    m.process.wait().unwrap();
    until("the worker outlives its keeper", || matches!(state(&worker), None | Some('Z')));
    let path = m.at("new");
    let program = std::thread::spawn(move || fs::create_dir(path));
    until("a program waits for the killed mount", || program.is_finished());
    let error = program.join().unwrap().unwrap_err().raw_os_error();
    assert!(matches!(error, Some(libc::ENOTCONN | libc::ECONNABORTED)), "{error:?}");
    run("umount", &["-l".as_ref(), m.point.as_os_str()]);
}
