//! What programs see when the worker of their mount is killed.

mod losses;

use super::workers::{Paused, blocked_in, crash, end_worker, is_eio, open, small_cluster, state};
use crate::support::cairn;
use crate::support::mounted_cluster::{MountedCluster, is_mounted, unmount, worker_of};
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use ops::cluster::Spec;
use rustix::fs::{FlockOperation, Mode, OFlags, XattrFlags};
use rustix::process::{Signal, Uid};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::time::{Duration, SystemTime};

#[test]
fn a_file_with_unsaved_data_fails_for_good_and_others_go_on() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let mut unsaved = open(&m.at("unsaved"));
    let mut synced = open(&m.at("synced"));
    let mut deleted = open(&m.at("deleted"));
    let mut log = OpenOptions::new().append(true).create(true).open(m.at("log")).unwrap();
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
    [&synced, &unsaved].iter().for_each(|file| file.set_modified(long_ago).unwrap());
    for file in [&mut unsaved, &mut synced, &mut deleted] {
        file.write_all(b"0123456789").unwrap();
        file.sync_all().unwrap();
    }
    log.write_all(b"one").unwrap();
    fs::remove_file(m.at("deleted")).unwrap();
    let store = Paused::new(m.cluster.worker_pid("cs1"));
    unsaved.write_all(b"abcdefghij").unwrap();
    crash(&m.process);
    drop(store);

    // A further write would leave ten zeros.
    for _ in 0..2 {
        assert!(
            is_eio(unsaved.sync_all())
                && is_eio(unsaved.write_all(b"ABCDEFGHIJ"))
                && is_eio(unsaved.set_len(30))
        );
        crash(&m.process);
    }
    assert!(is_eio(unsaved.read_at(&mut [0; 5], 0)) && is_eio(fs::read(m.at("unsaved"))));
    drop(unsaved);
    let again = open(&m.at("unsaved"));
    let found = fs::read(m.at("unsaved")).unwrap();
    assert!(b"0123456789abcdefghij".starts_with(&found) && found.len() >= 10, "{found:?}");
    for path in ["/synced", "/unsaved"] {
        let mtime_ns = m.runtime.block_on(m.client.stat(path.as_bytes())).unwrap().mtime_ns;
        assert!(mtime_ns > 1_000_000_000_000, "{path}: the time of a synced write is lost");
    }
    again.write_all_at(b"new", 0).and_then(|()| again.sync_all()).unwrap();

    for file in [&mut synced, &mut deleted] {
        file.write_all(b"more").and_then(|()| file.sync_all()).unwrap();
        let mut bytes = [0; 14];
        file.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!(&bytes, b"0123456789more");
    }
    log.write_all(b", two").unwrap();
    assert_eq!(fs::read(m.at("log")).unwrap(), b"one, two");
}

#[test]
fn a_begun_append_fails_and_is_not_doubled() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&["--threads", "1"]);
    let log = OpenOptions::new().append(true).create(true).open(m.at("log")).unwrap();
    (&log).write_all(b"a").unwrap();
    std::thread::scope(|scope| {
        let store = Paused::new(m.cluster.worker_pid("cs1"));
        let appends = blocked_in(scope, "request_wait_answer", || (&log).write_all(b"b"));
        // One thread takes the requests in their order, so the append has begun after this.
        assert!(rustix::fs::fgetxattr(&log, mount::SYNC_XATTR, &mut [0; 0]).is_err());
        crash(&m.process);
        drop(store);
        assert!(is_eio(appends.join().unwrap()));
    });
    (&log).write_all(b"c").unwrap();
    let found = fs::read(m.at("log")).unwrap();
    assert!([&b"ac"[..], b"abc", b"acb"].contains(&&found[..]), "{found:?}");
}

#[test]
fn a_begun_change_of_times_fails_and_the_file_stays_readable() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&["--threads", "1"]);
    fs::write(m.at("f"), "data").unwrap();
    let file = File::open(m.at("f")).unwrap();
    std::thread::scope(|scope| {
        let master = Paused::new(m.cluster.pid("m1"));
        let changes = blocked_in(scope, "request_wait_answer", || file.set_modified(SystemTime::UNIX_EPOCH));
        assert!(rustix::fs::fgetxattr(&file, mount::SYNC_XATTR, &mut [0; 0]).is_err());
        crash(&m.process);
        drop(master);
        assert!(is_eio(changes.join().unwrap()));
    });
    assert_eq!(file.read_at(&mut [0; 9], 0).unwrap(), 4);
}

#[test]
fn a_listing_goes_on_after_crashes_and_skips_no_name() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    (0..300).for_each(|n| fs::write(m.at(&format!("{n:0200}")), "").unwrap());
    let mut listing = fs::read_dir(&m.point).unwrap();
    for count in [5, 0, 150, 145] {
        listing.by_ref().take(count).for_each(|entry| fs::remove_file(entry.unwrap().path()).unwrap());
        crash(&m.process);
    }
    assert!(listing.next().is_none());
    assert_eq!(fs::read_dir(&m.point).unwrap().count(), 0);
}

/// Runs a call as an ordinary user.
fn as_user<T: Send>(uid: u32, call: impl FnOnce() -> T + Send) -> T {
    let call = || {
        let uid = Uid::from_raw(uid);
        rustix::thread::set_thread_res_uid(uid, uid, uid).unwrap();
        call()
    };
    std::thread::scope(|scope| scope.spawn(call).join().unwrap())
}

/// The kernel does not ask again for attributes that it has cached, or for those of an open file.
#[test]
fn access_control_lists_and_set_id_bits_count_after_a_crash() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let m = small_cluster(&["--allow-other"]);
    fs::set_permissions(m.point.parent().unwrap(), Permissions::from_mode(0o755)).unwrap();
    fs::write(m.at("refused"), "secret").unwrap();
    // Everybody may read, except for one user.
    let entries = [(1u16, 6u16, 0u32), (2, 0, 1000), (4, 4, 0), (16, 4, 0), (32, 4, 0)];
    let entry = |(tag, rights, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    let list = [vec![2, 0, 0, 0], entries.map(entry).concat()].concat();
    rustix::fs::setxattr(m.at("refused"), "system.posix_acl_access", &list, XattrFlags::empty()).unwrap();
    // A path through this needs no lookup.
    let refused = rustix::fs::open(m.at("refused"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).unwrap();
    let refused_path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&refused));
    let program = OpenOptions::new().append(true).create(true).open(m.at("program")).unwrap();
    program.set_permissions(Permissions::from_mode(0o6777)).and_then(|()| program.sync_all()).unwrap();
    assert_eq!(program.metadata().unwrap().mode() & 0o7777, 0o6777);

    // The kernel caches the attributes for a moment, but has not asked for the list yet.
    rustix::fs::fstat(&refused).unwrap();
    crash(&m.process);
    assert!(as_user(1000, || fs::read(&refused_path)).is_err(), "the list refuses this user");
    assert_eq!(as_user(1001, || fs::read(&refused_path)).unwrap(), b"secret");
    as_user(1000, || (&program).write_all(b"changed")).unwrap();
    assert_eq!(m.runtime.block_on(m.client.stat(b"/program")).unwrap().mode, 0o777);
}

/// Calls `end` while the worker waits in the kernel for a page, whose read waits for a paused store. Returns
/// whether that read and the `open` behind it have got the right data.
fn while_a_page_is_dropped(m: &MountedCluster, end: impl FnOnce(u32)) -> [bool; 2] {
    let data = vec![7; 200_000];
    fs::write(m.at("f"), &data).unwrap();
    until("the file is not sealed", || m.runtime.block_on(m.client.stat(b"/f")).unwrap().open.is_none());
    let file = File::open(m.at("f")).unwrap();
    let worker = worker_of(&m.process);
    let path = m.at("f");
    std::thread::scope(|scope| {
        let store = Paused::new(m.cluster.worker_pid("cs1"));
        let reads = blocked_in(scope, "folio_wait_bit", || file.read_at(&mut [0; 100], 0));
        // The next `open` finds other times, and has the kernel drop the page that the read has locked.
        m.runtime.block_on(m.client.set_attr(b"/f", Some(0o600), None)).unwrap();
        let opens = scope.spawn(|| fs::read(&path));
        let waits_for_page = |thread: fs::DirEntry| {
            // Which function is shown depends on what the kernel's compiler has inlined.
            fs::read_to_string(thread.path().join("wchan"))
                .is_ok_and(|function| function.starts_with("folio_wait_bit") || function == "__folio_lock")
        };
        until("no page is dropped", || {
            fs::read_dir(format!("/proc/{worker}/task")).unwrap().flatten().any(waits_for_page)
        });
        end(worker);
        drop(store);
        let _frees_programs = Aborts(&m.point);
        until("the `open` hangs", || opens.is_finished());
        if state(&format!("/proc/{}", m.process.id())) == Some('Z') {
            // The kernel repeats a read that has failed. That can wait until its program is killed.
            abort(&m.point);
        }
        [
            reads.join().unwrap().is_ok_and(|len| len == 100),
            opens.join().unwrap().is_ok_and(|read| read == data),
        ]
    })
}

/// Ends the calls that hang on a mount.
fn abort(point: &std::path::Path) {
    // The kernel does that first, also if it then refuses since the mount is busy.
    let _ = rustix::mount::unmount(point, rustix::mount::UnmountFlags::FORCE);
}

/// Does that if a test fails.
struct Aborts<'a>(&'a std::path::Path);

impl Drop for Aborts<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            abort(self.0);
        }
    }
}

#[test]
fn a_worker_that_is_killed_while_it_drops_pages_is_replaced() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&["--no-local-reads"]);
    let worker = worker_of(&m.process);
    // Some recent kernels let a signal end that wait. With the others, the next worker has to serve beside the dead one.
    let is_killable = fs::read_to_string("/proc/kallsyms")
        .is_ok_and(|symbols| symbols.contains("invalidate_inode_pages2_range_killable"));
    let crashes = |worker| {
        crash(&m.process);
        if !is_killable {
            assert_eq!(state(&format!("/proc/{worker}")), Some('Z'), "the worker cannot end yet");
        }
    };
    assert_eq!(while_a_page_is_dropped(&m, crashes), [true; 2]);
    until("the dead worker stays", || state(&format!("/proc/{worker}")).is_none());
}

#[test]
fn begun_requests_fail_if_a_mount_is_killed_while_it_drops_pages() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let mut m = small_cluster(&["--no-local-reads"]);
    let kills = |worker| {
        ops::cluster::signal(m.process.id(), "KILL").unwrap();
        until("the keeper lives on", || state(&format!("/proc/{}", m.process.id())) == Some('Z'));
        until("the worker lives on", || state(&format!("/proc/{worker}")).is_none_or(|state| state == 'Z'));
    };
    assert_eq!(while_a_page_is_dropped(&m, kills), [false; 2]);
    m.process.wait().unwrap();
    assert!(fs::read_dir(&m.point).is_err());
    unmount(&m.point);
}

#[test]
fn write_behind_takes_no_changes_after_a_crash_that_has_lost_some() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = small_cluster(&[]);
    let behind = m.again("behind", &["--write-behind"]);
    let at = |name| behind.point.join(name);
    let sync = || File::open(&behind.point)?.sync_all();
    fs::create_dir(at("d")).and_then(|()| sync()).unwrap();
    crash(&behind.process);
    fs::create_dir_all(at("e/f")).and_then(|()| sync()).expect("nothing was lost");

    fs::write(m.at("unrelated"), "data").unwrap();
    fs::create_dir(at("e/f/sent")).and_then(|()| sync()).unwrap();
    let master = Paused::new(m.cluster.pid("m1"));
    fs::create_dir(at("e/f/unsent")).unwrap();
    crash(&behind.process);
    drop(master);
    assert!(is_eio(sync()) && is_eio(fs::create_dir(at("later"))));
    assert!(at("e/f").is_dir());
    let reader = File::open(at("unrelated")).unwrap();
    rustix::fs::fcntl_lock(&reader, FlockOperation::LockShared).expect("readers go on");
    assert!(reader.lock_shared().is_ok() && is_eio(File::open(at("unrelated")).unwrap().lock()));
}

#[test]
fn a_mount_ends_if_its_workers_keep_crashing_or_reach_no_master() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = small_cluster(&[]);
    let mut crashes = m.again("crashes", &[]);
    let mut alone = m.again("alone", &["--wait", "1"]);
    for _ in 0..5 {
        // A request that the last worker has not got is carried out.
        until("no worker serves", || fs::read_dir(&crashes.point).is_ok());
        end_worker(&crashes.process, Signal::USR1);
    }
    assert_eq!(crashes.process.wait().unwrap().code(), Some(1));

    fs::read_dir(&alone.point).unwrap();
    m.cluster.kill("m1").unwrap();
    crash(&alone.process);
    assert!(fs::create_dir(alone.point.join("d")).is_err(), "the program does not wait for ever");
    assert_eq!(alone.process.wait().unwrap().code(), Some(1));
    for point in [&crashes.point, &alone.point] {
        assert!(
            is_mounted(point) && fs::read_dir(point).is_err(),
            "programs must not find an empty local directory"
        );
        unmount(point);
    }
    m.cluster.start("m1").unwrap();
}

#[test]
fn the_masters_refuse_late_changes_of_a_fenced_client() {
    let m = TestCluster::start_by(&cairn(), Spec::small(1, 1));
    for has_changed in [true, false] {
        let ended = m.runtime.block_on(client::Client::connect(m.cluster.client_config().unwrap())).unwrap();
        let (tell, told) = std::sync::mpsc::channel();
        ended.succession().watch_id(move |id| tell.send(id).unwrap());
        let make = |path: &str| m.runtime.block_on(ended.mkdir(path.as_bytes(), false, 0o755));
        if has_changed {
            make("/early").unwrap();
        }
        m.runtime.block_on(m.client.succession().fence(told.recv().unwrap())).unwrap();
        assert_eq!(make("/late").unwrap_err().code(), Some(common::Code::OutsideWindow));
    }
}
