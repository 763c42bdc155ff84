//! Tests of files that programs on two machines write to.

use crate::rounds;
use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use rustix::fs::{Access, FallocateFlags, FlockOperation, OFlags, fallocate, fcntl_lock};
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).unwrap()
}

fn length(file: &File) -> u64 {
    file.metadata().unwrap().len()
}

#[test]
fn space_that_one_machine_allocates_keeps_what_others_append() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let records = rounds(200);
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    fs::write(m.at("log"), "").unwrap();
    let mut log = OpenOptions::new().append(true).open(other.point.join("log")).unwrap();
    let appends = thread::spawn(move || (0..records).for_each(|n| writeln!(log, "{n:07}").unwrap()));
    let file = open(&m.at("log"));
    while !appends.is_finished() {
        fallocate(&file, FallocateFlags::empty(), 0, length(&file) + 8).unwrap();
    }
    appends.join().unwrap();
    let text = fs::read_to_string(m.at("log")).unwrap().replace('\0', "");
    assert!(text.lines().eq((0..records).map(|n| format!("{n:07}"))), "{text}");
}

/// The kernel truncates a file after some failed writes, to the length that it knows.
#[test]
fn a_failed_write_keeps_what_others_have_appended() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    fs::create_dir(m.at("d")).unwrap();
    let quota = client::Quota { bytes: Some(4 << 20), ..Default::default() };
    m.runtime.block_on(m.client.admin().set_quota(&m.path("d"), quota)).unwrap();
    fs::write(m.at("d/f"), [b'-'; 4096]).unwrap();
    let flags = (OFlags::DIRECT | OFlags::SYNC).bits() as i32;
    let file = OpenOptions::new().write(true).custom_flags(flags).open(m.at("d/f")).unwrap();
    let mut appends = OpenOptions::new().append(true).open(other.point.join("d/f")).unwrap();
    appends.write_all(&[b'+'; 4096]).unwrap();
    let error = file.write_all_at(&[b'x'; 4096], 8 << 20).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::QuotaExceeded);
    assert!(fs::read(m.at("d/f")).unwrap() == [[b'-'; 4096], [b'+'; 4096]].concat());
}

#[test]
fn a_program_that_keeps_a_written_file_open_sees_what_others_write() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    let there = |name: &str| other.point.join(name);

    // Records are appended under a lock, while the first machine changes one that it has locked.
    fs::write(m.at("records"), [b'-'; 1000]).unwrap();
    let a = open(&m.at("records"));
    let b = open(&there("records"));
    let append = |file: &File, record: u8| {
        file.lock().unwrap();
        file.write_all_at(&[record; 100], length(file)).unwrap();
        file.sync_all().unwrap();
        file.unlock().unwrap();
    };
    fcntl_lock(&a, FlockOperation::LockExclusive).unwrap();
    append(&b, b'1');
    a.write_all_at(&[b'a'; 100], 0).unwrap();
    append(&b, b'2');
    append(&a, b'3');
    let wanted = [[b'a'; 100].as_slice(), &[b'-'; 900], &[b'1'; 100], &[b'2'; 100], &[b'3'; 100]].concat();
    assert!(fs::read(there("records")).unwrap() == wanted, "a record is lost");

    // The other machine writes into a hole that the first one has already seen.
    fs::write(m.at("disk"), "-").unwrap();
    let disk = open(&m.at("disk"));
    disk.set_len(10 << 20).unwrap();
    disk.read_exact_at(&mut [0], 5 << 20).unwrap();
    disk.write_all_at(b"a", 0).unwrap();
    open(&there("disk")).write_all_at(&[b'b'; 9000], 5 << 20).unwrap();
    let has_all = || {
        let mut found = [0; 9000];
        File::open(m.at("disk")).unwrap().read_exact_at(&mut found, 5 << 20).unwrap();
        found == [b'b'; 9000]
    };
    assert!(has_all(), "an open does not see what was closed before");
    drop(disk);
    assert!(has_all(), "the kernel has cached older data");

    // The other machine replaces the contents, as when a log is rotated.
    fs::write(m.at("log"), "old\n".repeat(1000)).unwrap();
    let mut log = open(&m.at("log"));
    log.read_to_end(&mut vec![]).unwrap();
    open(&there("log")).set_len(40).unwrap();
    let mut appends = OpenOptions::new().append(true).open(there("log")).unwrap();
    (0..50).for_each(|_| appends.write_all(b"new\n").unwrap());
    until("`stat` shows the old length", || length(&log) == 240);
    log.seek(SeekFrom::Start(40)).unwrap();
    let mut text = String::new();
    log.read_to_string(&mut text).unwrap();
    assert_eq!(text, "new\n".repeat(50), "the new length was read from the old contents");
}

/// Programs on both machines open the file all the time, so that the kernel's attributes of it change while
/// it asks for them.
#[test]
fn a_program_that_has_locked_a_file_finds_its_end() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let records = rounds(100);
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    let paths = [m.at("log"), other.point.join("log")];
    fs::write(&paths[0], "").unwrap();
    let write = |path: &Path| {
        let mut log = open(path);
        for n in 0..records {
            log.lock().unwrap();
            log.seek(SeekFrom::End(0)).unwrap();
            writeln!(log, "{n:04}").unwrap();
            log.unlock().unwrap();
        }
    };
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                for path in &paths {
                    File::open(path).unwrap().metadata().unwrap();
                }
            }
        });
        let writers = paths.each_ref().map(|path| scope.spawn(|| write(path)));
        let ended = writers.map(|writer| writer.join());
        is_over.store(true, Ordering::Relaxed);
        assert!(ended.iter().all(Result::is_ok));
    });
    let count = fs::read_to_string(&paths[0]).unwrap().lines().count();
    assert_eq!(count, 2 * records, "records were written over others");
}

/// While there is no space, the masters learn of a truncation only later, unless the file has no data to
/// keep.
#[test]
fn a_truncation_under_a_used_up_quota_keeps_what_others_write_later() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    let limit = |bytes| {
        let quota = client::Quota { bytes: Some(bytes), ..Default::default() };
        m.runtime.block_on(m.client.admin().set_quota(&m.path("d"), quota)).unwrap();
    };
    fs::create_dir(m.at("d")).unwrap();
    File::create(m.at("d/large")).unwrap().set_len(3 << 20).unwrap();
    fs::write(m.at("d/log"), "").unwrap();
    limit(1 << 20);
    let emptied = File::create(m.at("d/log")).unwrap();
    limit(1 << 30);
    OpenOptions::new().append(true).open(other.point.join("d/log")).unwrap().write_all(b"new\n").unwrap();
    emptied.sync_all().unwrap();
    assert_eq!(fs::read_to_string(other.point.join("d/log")).unwrap(), "new\n");
}

/// The kernel ignores an answer if it is notified while it waits for it, and then checks permissions with the
/// old mode.
#[test]
fn a_mode_that_changes_together_with_the_length_of_an_open_file_holds_at_once() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    let path = other.point.join("log");
    fs::write(m.at("log"), "public\n").unwrap();
    fs::set_permissions(m.at("log"), fs::Permissions::from_mode(0o755)).unwrap();
    let mut reader = File::open(&path).unwrap();
    reader.read_to_end(&mut vec![]).unwrap();
    let writer = open(&m.at("log"));
    writer.set_len(5000).unwrap();
    writer.set_permissions(fs::Permissions::from_mode(0o644)).unwrap();
    // Root, too, needs this bit. By the descriptor, no lookup of the name brings the mode first.
    let by_descriptor = format!("/proc/self/fd/{}", reader.as_raw_fd());
    assert_eq!(rustix::fs::access(by_descriptor, Access::EXEC_OK), Err(rustix::io::Errno::ACCESS));
}

#[test]
fn a_length_that_changes_together_with_the_mode_of_an_open_file_is_found_at_once() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    for (name, options) in [("default", &[][..]), ("strict", &["--strict"])] {
        let other = m.again(name, options);
        fs::write(m.at("log"), "public\n").unwrap();
        let mut follower = open(&other.point.join("log"));
        let grow = |length, mode| {
            let writer = open(&m.at("log"));
            writer.set_len(length).unwrap();
            writer.set_permissions(fs::Permissions::from_mode(mode)).unwrap();
        };
        for round in 1..4 {
            follower.read_exact_at(&mut [0], 0).unwrap();
            grow(round * 5000, 0o755);
            assert_eq!(length(&follower), round * 5000, "{name}: fstat");
            grow(round * 5000 + 1, 0o700);
            assert_eq!(follower.seek(SeekFrom::End(0)).unwrap(), round * 5000 + 1, "{name}: lseek");
            grow(round * 5000 + 2, 0o644);
            assert_eq!(length(&follower), round * 5000 + 2, "{name}: fstat");
            // The kernel has ignored these modes, and gets the last one for its check.
            grow(round * 5000 + 3, 0o644);
            let by_descriptor = format!("/proc/self/fd/{}", follower.as_raw_fd());
            assert_eq!(rustix::fs::access(by_descriptor, Access::EXEC_OK), Err(rustix::io::Errno::ACCESS));
            assert_eq!(length(&follower), round * 5000 + 3, "{name}: fstat");
            grow(round * 5000 + 3, 0o711);
            assert_eq!(length(&follower), round * 5000 + 3, "{name}: fstat");
        }
    }
}

#[test]
fn with_strict_sendfile_sends_what_others_have_synced() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &["--strict"]);
    fs::write(m.at("page"), "old").unwrap();
    let served = File::open(other.point.join("page")).unwrap();
    let (mut out, into) = std::io::pipe().unwrap();
    let mut send = || {
        let mut sent = vec![0; rustix::fs::sendfile(&into, &served, Some(&mut 0), 100).unwrap()];
        out.read_exact(&mut sent).unwrap();
        sent
    };
    assert_eq!(send(), b"old");
    for text in ["newer", "newest"] {
        open(&m.at("page")).write_all(text.as_bytes()).unwrap();
        until("`sendfile` sends old data", || send() == text.as_bytes());
    }
}
