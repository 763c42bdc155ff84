//! What programs expect of a file system, and random operations that are compared with a model.

use crate::rounds;
use crate::support::files::random;
use crate::support::mounted_cluster::{MountedCluster, MountedDirectory, end_mapping};
use crate::support::needs::{Need, require};
use crate::support::own_process::has_run_in_own_process;
use crate::support::wait::until;
use client::Quota;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

#[test]
fn names_are_created_linked_renamed_and_refused_as_on_a_local_disk() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    fs::create_dir(m.at("d")).unwrap();
    fs::write(m.at("a"), b"hello").unwrap();
    fs::hard_link(m.at("a"), m.at("d/b")).unwrap();
    symlink("a", m.at("s")).unwrap();
    assert_eq!(fs::read_to_string(m.at("s")).unwrap(), "hello");
    let a = fs::metadata(m.at("a")).unwrap();
    let b = fs::metadata(m.at("d/b")).unwrap();
    assert_eq!((a.ino(), b.nlink()), (b.ino(), 2));
    fs::rename(m.at("a"), m.at("d/c")).unwrap();
    fs::remove_file(m.at("d/b")).unwrap();
    assert_eq!(fs::read_to_string(m.at("d/c")).unwrap(), "hello");
    let kind = |e: std::io::Result<()>| e.unwrap_err().kind();
    assert_eq!(kind(fs::remove_dir(m.at("d"))), ErrorKind::DirectoryNotEmpty);
    assert_eq!(kind(fs::remove_file(m.at("d/none"))), ErrorKind::NotFound);
    assert_eq!(kind(fs::create_dir(m.at("d"))), ErrorKind::AlreadyExists);
    assert_eq!(kind(fs::remove_dir(m.at("d/c"))), ErrorKind::NotADirectory);
    assert_eq!(kind(fs::create_dir(m.at(&"x".repeat(256)))), ErrorKind::InvalidFilename);
    // The mount knows all names of a directory that it has just created.
    fs::create_dir(m.at("new")).unwrap();
    assert_eq!(kind(fs::remove_file(m.at("new").join("x".repeat(256)))), ErrorKind::InvalidFilename);
    fs::remove_dir(m.at("new")).unwrap();
    let odd = m.point.join(std::ffi::OsStr::from_bytes(b"\xff \n"));
    fs::write(&odd, b"odd").unwrap();
    assert!(fs::read_dir(&m.point).unwrap().any(|e| e.unwrap().path() == odd));
    let made = Command::new("mkfifo").arg(m.at("pipe")).status().unwrap();
    assert!(made.success() && fs::metadata(m.at("pipe")).unwrap().file_type().is_fifo());
}

#[test]
fn a_directory_too_large_for_one_reply_is_listed_completely() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    fs::create_dir(m.at("large")).unwrap();
    let count = rounds(5000);
    for n in 0..count {
        File::create(m.at(&format!("large/{n:04}"))).unwrap();
    }
    let mut names: Vec<_> = fs::read_dir(m.at("large")).unwrap().map(|e| e.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names.len(), count);
    assert_eq!(names[count - 1], *format!("{:04}", count - 1));
}

#[test]
fn a_file_keeps_the_times_and_mode_that_were_set() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    fs::create_dir(m.at("d")).unwrap();
    fs::write(m.at("d/c"), b"hello").unwrap();
    let file = File::options().write(true).open(m.at("d/c")).unwrap();
    let time = SystemTime::UNIX_EPOCH + Duration::new(1_700_000_000, 123_456_789);
    file.set_times(fs::FileTimes::new().set_accessed(time).set_modified(time - Duration::from_secs(1)))
        .unwrap();
    fs::set_permissions(m.at("d/c"), fs::Permissions::from_mode(0o640)).unwrap();
    let meta = fs::metadata(m.at("d/c")).unwrap();
    assert_eq!((meta.accessed().unwrap(), meta.modified().unwrap()), (time, time - Duration::from_secs(1)));
    assert_eq!(meta.mode() & 0o7777, 0o640);
}

#[test]
fn an_open_file_stays_readable_when_it_is_deleted_or_replaced() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    fs::create_dir(m.at("d")).unwrap();
    fs::write(m.at("d/c"), b"hello").unwrap();
    let mut open = File::options().read(true).write(true).create_new(true).open(m.at("gone")).unwrap();
    open.write_all(b"still here").unwrap();
    fs::remove_file(m.at("gone")).unwrap();
    let mut replaced = File::open(m.at("d/c")).unwrap();
    fs::write(m.at("new"), b"new").unwrap();
    fs::rename(m.at("new"), m.at("d/c")).unwrap();
    let mut text = String::new();
    replaced.read_to_string(&mut text).unwrap();
    assert_eq!((text.as_str(), fs::read_to_string(m.at("d/c")).unwrap().as_str()), ("hello", "new"));
    open.seek(SeekFrom::Start(0)).unwrap();
    text.clear();
    open.read_to_string(&mut text).unwrap();
    assert_eq!((text.as_str(), open.metadata().unwrap().nlink()), ("still here", 0));
}

#[test]
fn holes_read_as_zeros_after_writes_punches_and_truncations() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let mut rng = StdRng::seed_from_u64(1);
    let hole = File::options().read(true).write(true).create(true).truncate(true).open(m.at("hole")).unwrap();
    hole.set_len(200 << 20).unwrap();
    let bytes = random(5000, &mut rng);
    hole.write_all_at(&bytes, 100 << 20).unwrap();
    let mut read = vec![1; 5020];
    hole.read_exact_at(&mut read, (100 << 20) - 10).unwrap();
    assert_eq!(read, [&[0; 10][..], &bytes, &[0; 10]].concat());
    // A hole punched where nothing was written needs no space.
    let punch = |offset: u64, length: u64| {
        let mut punch = Command::new("fallocate");
        punch.args(["--punch-hole", "--offset", &offset.to_string(), "--length", &length.to_string()]);
        assert!(punch.arg(m.at("hole")).status().unwrap().success());
    };
    let room = hole.metadata().unwrap().blocks();
    punch(0, (100 << 20) + 50);
    punch(150 << 20, 100 << 20);
    assert_eq!((hole.metadata().unwrap().blocks(), hole.metadata().unwrap().len()), (room, 200 << 20));
    hole.read_exact_at(&mut read, (100 << 20) - 10).unwrap();
    assert_eq!(read, [&[0; 60][..], &bytes[50..], &[0; 10]].concat());
    // Whole chunks in a hole are freed, as soon as all masters support it.
    until("the chunk in the hole is not freed", || {
        punch(0, 200 << 20);
        hole.metadata().unwrap().blocks() < room
    });
    hole.read_exact_at(&mut read, (100 << 20) - 10).unwrap();
    assert!(read.iter().all(|byte| *byte == 0));
    hole.write_all_at(&bytes, 100 << 20).unwrap();
    hole.set_len((100 << 20) + 100).unwrap();
    hole.set_len((100 << 20) + 200).unwrap();
    hole.read_exact_at(&mut read[..200], 100 << 20).unwrap();
    assert_eq!(read[..200], [&bytes[..100], &[0; 100]].concat());
}

#[test]
fn appends_through_two_descriptors_lose_no_line() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let append = || File::options().append(true).create(true).open(m.at("log")).unwrap();
    let mut one = append();
    let mut two = append();
    for n in 0..20 {
        writeln!(one, "one {n:02}").unwrap();
        writeln!(two, "two {n:02}").unwrap();
    }
    drop((one, two));
    let log = fs::read_to_string(m.at("log")).unwrap();
    assert_eq!((log.lines().count(), log.lines().filter(|l| l.starts_with("one")).count()), (40, 20));
}

#[test]
fn a_mount_and_another_client_see_each_others_durable_data() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let mut rng = StdRng::seed_from_u64(1);
    let mut synced = File::create(m.at("synced")).unwrap();
    let bytes = random(3 << 20, &mut rng);
    synced.write_all(&bytes).unwrap();
    synced.sync_all().unwrap();
    let seen = m
        .runtime
        .block_on(async { m.client.open(&m.path("synced")).await.unwrap().read_at(0, u64::MAX).await });
    assert_eq!(seen.unwrap(), bytes);
    drop(synced);
    m.runtime.block_on(m.client.create_with(&m.path("by-another"), b"seen")).unwrap();
    assert_eq!(fs::read_to_string(m.at("by-another")).unwrap(), "seen");
    let mut sync = File::options();
    sync.write(true).create(true).truncate(true).custom_flags(libc::O_SYNC);
    sync.open(m.at("direct")).unwrap().write_all(b"at once").unwrap();
}

/// Random offsets, lengths, truncations and syncs, compared with a copy in memory.
fn history(path: &Path, seed: u64, steps: u32) {
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut model: Vec<u8> = vec![];
    let file = File::options().read(true).write(true).create(true).truncate(true).open(path).unwrap();
    for step in 0..steps {
        match rng.random_range(0..12) {
            0..6 => {
                let at = rng.random_range(0..400_000);
                let len = rng.random_range(1..60_000);
                let bytes = random(len, &mut rng);
                model.resize(model.len().max(at + len), 0);
                model[at..at + len].copy_from_slice(&bytes);
                file.write_all_at(&bytes, at as u64).unwrap();
            }
            6..9 => {
                let at = rng.random_range(0..500_000);
                let len = rng.random_range(1..100_000);
                let mut bytes = vec![0; len];
                let n = file.read_at(&mut bytes, at as u64).unwrap();
                let from = at.min(model.len());
                let to = (at + len).min(model.len());
                assert!(bytes[..n] == model[from..to], "step {step}: {len} bytes at {at}");
            }
            9 => {
                let len = rng.random_range(0..450_000);
                model.resize(len, 0);
                file.set_len(len as u64).unwrap();
            }
            10 => file.sync_all().unwrap(),
            _ => assert_eq!(file.metadata().unwrap().len(), model.len() as u64, "step {step}"),
        }
    }
    drop(file);
    assert!(fs::read(path).unwrap() == model, "the end differs");
}

#[test]
fn random_writes_and_truncations_match_a_model() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    for seed in 0..rounds(8) as u64 {
        history(&m.at(&format!("f{seed}")), seed, 300);
    }
}

#[test]
fn a_strict_mount_caches_nothing() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&["--strict"]);
    history(&m.at("f"), 100, 150);
    let mut open = File::options().read(true).write(true).create_new(true).open(m.at("shared")).unwrap();
    open.write_all(b"mine").unwrap();
    let theirs = m.runtime.block_on(async {
        let seen = m.client.open(&m.path("shared")).await?.read_at(0, 100).await?;
        m.client.write_at(&m.path("shared"), 0, b"yours").await?;
        client::Result::Ok(seen)
    });
    assert_eq!(theirs.unwrap(), b"mine");
    open.seek(SeekFrom::Start(0)).unwrap();
    let mut text = String::new();
    open.read_to_string(&mut text).unwrap();
    assert_eq!(text, "yours");
}

#[test]
fn the_next_sync_reports_the_error_of_an_accepted_write() {
    if !require(&[Need::Fuse]) || has_run_in_own_process() {
        return;
    }
    let m = MountedDirectory::new(&[]);
    fs::create_dir(m.at("q")).unwrap();
    let file = File::create(m.at("q/f")).unwrap();
    file.write_all_at(&[1; 4096], 0).unwrap();
    file.sync_all().unwrap();
    let none = Quota { bytes: Some(0), ..Default::default() };
    m.runtime.block_on(m.client.admin().set_quota(&m.path("q"), none)).unwrap();
    // The mount accepts these bytes. They are beyond the first chunk, and need another one, which the quota
    // forbids.
    file.write_all_at(&[2; 4096], 1 << 30).unwrap();
    // The mount sends them before it accepts others: this write fails because of the one before.
    file.write_all_at(&[3; 4096], 2 << 30).unwrap_err();
    assert_eq!(file.sync_all().unwrap_err().raw_os_error(), Some(libc::EDQUOT));
    file.sync_all().unwrap();
    drop(file);
    assert!(fs::read(m.at("q/f")).unwrap() == [1; 4096]);
    // A file without a chunk gets one before data is accepted. So `write` itself fails, and the next sync has
    // nothing to report.
    let file = File::create(m.at("q/empty")).unwrap();
    assert_eq!(file.write_all_at(&[1; 4096], 0).unwrap_err().raw_os_error(), Some(libc::EDQUOT));
    file.sync_all().unwrap();
    drop(file);
    fs::write(m.at("f"), b"elsewhere").unwrap();
}

#[test]
#[ignore = "second tier: it takes long"]
fn two_mounts_agree_on_closed_files_and_new_names() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(3, 3, &[]);
    let other = m.again("other", &[]);
    let there = |name: &str| other.point.join(name);

    // Data: an open shows what was closed elsewhere, although the masters get length and time later, and
    // although both can be the same as before.
    let mut last = vec![];
    for n in 0..rounds(200) as u32 {
        let bytes = [n.to_le_bytes().as_slice(), &[7; 996]].concat();
        fs::OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(m.at("same"))
            .unwrap()
            .write_all(&bytes)
            .unwrap();
        assert!(
            fs::read(there("same")).unwrap() == bytes,
            "round {n}: the data is older than the last close"
        );
        assert!(
            fs::read(m.at("same")).unwrap() == bytes,
            "round {n}: the data is older than the last close, on the same mount"
        );
        last = bytes;
    }
    // A file that another mount has created is emptied by `O_TRUNC`, even if this mount knows the directory
    // as empty.
    for n in 0..20 {
        let name = format!("made{n}");
        fs::create_dir(m.at(&name)).unwrap();
        fs::write(there(&name).join("f"), [b'z'; 100]).unwrap();
        fs::write(m.at(&name).join("f"), "x").unwrap();
        assert_eq!(fs::read(there(&name).join("f")).unwrap(), b"x");
    }
    // A file that has grown is read to its end, although the kernel was just told its old length.
    for n in 1..rounds(50) {
        let mut file = OpenOptions::new().create(true).append(true).open(m.at("longer")).unwrap();
        let seen = fs::metadata(there("longer")).map_or(0, |meta| meta.len());
        file.write_all(&[n as u8; 100]).unwrap();
        drop(file);
        let read = fs::read(there("longer")).unwrap();
        assert_eq!(read.len(), n * 100, "the kernel was told a length of {seen}");
    }
    // The same holds if a program that had opened the file before was told the new length and read it, and if
    // the file was truncated in between.
    for cut in [false, true] {
        let name = format!("grows-{cut}");
        let here = File::create(m.at(&name)).unwrap();
        let write = |n: u8| {
            here.write_all_at(&[n; 4096], u64::from(n) * 4096).unwrap();
            here.sync_data().unwrap();
        };
        (0..2).for_each(write);
        let opened = File::open(there(&name)).unwrap();
        write(2);
        until("the other mount does not see the new length", || {
            fs::metadata(there(&name)).unwrap().len() == 3 * 4096
        });
        if cut {
            here.set_len(2 * 4096).unwrap();
        }
        let mut found = [0; 3 * 4096];
        let read = opened.read_at(&mut found, 0).unwrap();
        assert_eq!(read, if cut { 2 } else { 3 } * 4096, "the length that was told, or the current one");
        write(2);
        let mut found = [0; 4096];
        let opened = File::open(there(&name)).unwrap();
        opened.read_exact_at(&mut found, 2 * 4096).expect("data that was synced before the open");
        assert_eq!(found, [2; 4096]);
    }
    // Times: other mounts see them, and a time that was set stays.
    let here = fs::metadata(m.at("same")).unwrap();
    let mtime = |path: &Path| fs::metadata(path).unwrap().mtime_nsec();
    until("the other mount does not see the time of the last write", || {
        mtime(&there("same")) == here.mtime_nsec()
    });
    assert_eq!(mtime(&m.at("same")), here.mtime_nsec());
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    for n in 0..20 {
        let path = m.at(&format!("old-{n}"));
        let mut file = File::create(&path).unwrap();
        file.write_all(&last).unwrap();
        file.set_modified(long_ago).unwrap();
        drop(file);
        fs::write(m.at(&format!("new-{n}")), b"x").unwrap();
    }
    // When the last file has its length, all earlier reports have reached the masters.
    until("the other mount does not see the last length", || {
        fs::metadata(there("new-19")).unwrap().len() == 1
    });
    let end = Instant::now() + Duration::from_millis(200);
    while Instant::now() < end {
        for n in 0..20 {
            let seen = fs::metadata(there(&format!("old-{n}"))).unwrap();
            assert_eq!((seen.mtime(), seen.len()), (1_000_000_000, 1000), "old-{n}");
        }
    }

    // Names: this mount sees its own new names at once, and does not create those again that the other has
    // created.
    fs::create_dir(m.at("many")).unwrap();
    until("the directory is not seen", || there("many").is_dir());
    let count = rounds(300);
    for n in 0..count {
        let name = format!("many/{n}");
        if n % 3 == 0 {
            fs::write(there(&name), b"other").unwrap();
            let again = OpenOptions::new().write(true).create_new(true).open(m.at(&name));
            assert_eq!(again.map(drop).unwrap_err().kind(), ErrorKind::AlreadyExists, "{name}");
        } else {
            fs::write(m.at(&name), b"mine").unwrap();
            fs::rename(m.at(&name), m.at(&format!("many/{n}.x"))).unwrap();
            assert!(m.at(&format!("many/{n}.x")).exists() && !m.at(&name).exists(), "{name}");
        }
    }
    // A file that was removed or replaced is not opened, although the kernel may have cached its name.
    for n in 0..20 {
        let here = m.at(&format!("name-{n}"));
        let there = there(&format!("name-{n}"));
        fs::write(&here, b"old").unwrap();
        assert_eq!(fs::read(&there).unwrap(), b"old");
        if n % 2 == 0 {
            fs::remove_file(&here).unwrap();
            assert_eq!(File::open(&there).unwrap_err().kind(), ErrorKind::NotFound);
            let new = OpenOptions::new().write(true).create(true).truncate(false).open(&there).unwrap();
            assert_eq!((new.metadata().unwrap().len(), new.metadata().unwrap().nlink()), (0, 1));
        } else {
            fs::write(m.at("new"), b"new").unwrap();
            fs::rename(m.at("new"), &here).unwrap();
            assert_eq!(fs::read(&there).unwrap(), b"new");
        }
    }
    // A file with many names gets further ones, although the kernel knows most of them from before the last
    // change.
    fs::write(m.at("link"), b"").unwrap();
    for n in 0..rounds(50) as u64 {
        fs::hard_link(m.at("link"), m.at(&format!("link-{n}"))).unwrap();
        assert_eq!(fs::metadata(there(&format!("link-{n}"))).unwrap().nlink(), 2 * n + 2);
        fs::hard_link(there(&format!("link-{n}")), there(&format!("link-{n}b"))).unwrap();
    }
    fs::write(there("many/late"), b"late").unwrap();
    until("a name created on the other mount is not found", || m.at("many/late").exists());
    assert_eq!(fs::read_dir(m.at("many")).unwrap().count(), count + 1);
}

/// The kernel also caches attributes from listings.
#[test]
fn listings_have_current_attributes() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    // More names than fit into one answer. All were looked at, so that the kernel requests attributes with
    // them.
    fs::create_dir(m.at("many")).unwrap();
    let at = |n: usize| m.at(&format!("many/{n:04}"));
    let files = rounds(2000);
    (0..files).for_each(|n| drop(File::create(at(n)).unwrap()));
    assert!(fs::read_dir(m.at("many")).unwrap().all(|e| e.unwrap().metadata().unwrap().is_file()));
    let mut names = fs::read_dir(m.at("many")).unwrap().map(|e| e.unwrap().path());
    let first = names.next().unwrap();
    for n in (0..files).filter(|n| at(*n) != first) {
        if n % 2 == 0 {
            fs::remove_file(at(n)).unwrap();
        } else {
            fs::set_permissions(at(n), fs::Permissions::from_mode(0o700)).unwrap();
        }
    }
    let rest: Vec<_> = names.collect();
    for n in (0..files).filter(|n| at(*n) != first) {
        match fs::metadata(at(n)) {
            Ok(meta) => assert_eq!((n % 2, meta.mode() & 0o7777), (1, 0o700), "{n}"),
            Err(e) => assert_eq!((n % 2, e.kind()), (0, ErrorKind::NotFound), "{n}"),
        }
        assert!(n % 2 == 0 || rest.contains(&at(n)), "{n} was there all the time");
    }

    // Only its primary knows the length of a file that is being written. After a program has looked at some
    // of the files, the mount requests the lengths of all files in a listing.
    let other = m.again("other", &[]);
    let mut open = vec![];
    for (d, n) in (0..3).flat_map(|d| (0..20).map(move |n| (d, n))) {
        fs::create_dir_all(m.at(&format!("lengths-{d}"))).unwrap();
        let file = File::create(m.at(&format!("lengths-{d}/{n}"))).unwrap();
        file.write_all_at(&vec![1; 100 * n + 1], 0).unwrap();
        file.sync_data().unwrap();
        open.push(file);
    }
    for d in 0..3 {
        for entry in fs::read_dir(other.point.join(format!("lengths-{d}"))).unwrap().map(Result::unwrap) {
            let n: u64 = entry.file_name().to_str().unwrap().parse().unwrap();
            assert_eq!(entry.metadata().unwrap().len(), 100 * n + 1, "lengths-{d}/{n}");
        }
    }

    // Changes made through a mapping survive a listing.
    fs::create_dir(m.at("maps")).unwrap();
    let program = m.map_file(&[m.at("maps/file").as_os_str()]);
    assert_eq!(fs::read_dir(m.at("maps")).unwrap().count(), 1);
    end_mapping(program);
    let bytes = fs::read(other.point.join("maps/file")).unwrap();
    assert_eq!((bytes.len(), &bytes[4096..4103]), (8192, &b"changed"[..]));

    // Extended attributes: a listing tells which files have none.
    let path = m.at("lengths-0/0");
    let get = || rustix::fs::getxattr(&path, "user.a", &mut [0; 8]);
    fs::read_dir(m.at("lengths-0")).unwrap().for_each(drop);
    assert_eq!(get(), Err(rustix::io::Errno::NODATA));
    rustix::fs::setxattr(&path, "user.a", b"here", rustix::fs::XattrFlags::empty()).unwrap();
    assert_eq!(get(), Ok(4));
    fs::read_dir(m.at("lengths-0")).unwrap().for_each(drop);
    assert_eq!(get(), Ok(4));
    rustix::fs::setxattr(
        other.point.join("lengths-0/1"),
        "user.a",
        b"there",
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    let of_other = || rustix::fs::getxattr(m.at("lengths-0/1"), "user.a", &mut [0; 8]);
    until("an attribute set on the other mount is not seen", || of_other() == Ok(5));
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_reader_sees_everything_that_was_written_before() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let mut writer = OpenOptions::new().write(true).create_new(true).open(m.at("log")).unwrap();
    let (tell, told) = std::sync::mpsc::channel::<u64>();
    let path = m.at("log");
    let reader = std::thread::spawn(move || {
        let mut file = File::open(path).unwrap();
        let mut known = 0;
        let mut bytes = vec![];
        while let Ok(written) = told.recv() {
            known = told.try_iter().last().unwrap_or(written);
            file.read_to_end(&mut bytes).unwrap();
            assert!(bytes.len() as u64 >= known * 8, "{} bytes of {known} numbers", bytes.len());
            let numbers = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
            assert!(
                numbers.enumerate().all(|(i, n)| i as u64 + 1 == n),
                "the data differs from what was written"
            );
            let part = bytes.len() as u64 / 8 * 8;
            bytes.truncate(part as usize);
            file.seek(SeekFrom::Start(part)).unwrap();
        }
        known
    });
    for n in 1..=4000u64 {
        writer.write_all(&n.to_le_bytes()).unwrap();
        tell.send(n).unwrap();
    }
    drop(tell);
    assert_eq!(reader.join().unwrap(), 4000);
}

#[test]
fn records_that_two_machines_append_stay_whole() {
    const RECORD: usize = 5003;
    let records = rounds(150);
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let other = m.again("other", &[]);
    fs::write(m.at("log"), [0; 70]).unwrap();
    let appends = |path: std::path::PathBuf, mark: u8| {
        std::thread::spawn(move || {
            for n in 0..records {
                let mut log = OpenOptions::new().append(true).open(&path).unwrap();
                log.write_all(&[mark + (n % 100) as u8; RECORD]).unwrap();
            }
        })
    };
    let both = [appends(m.at("log"), 1), appends(other.point.join("log"), 101)];
    both.into_iter().for_each(|thread| thread.join().unwrap());
    let found = fs::read(m.at("log")).unwrap();
    assert_eq!(found.len(), 70 + 2 * records * RECORD);
    let mut next = [1, 101];
    for record in found[70..].as_chunks::<RECORD>().0 {
        let mark = record[0];
        assert!(record.iter().all(|byte| *byte == mark), "a record of {mark} has bytes of another");
        let of = &mut next[usize::from(mark > 100)];
        assert_eq!(mark, *of, "each machine's records are in its order");
        *of = if mark % 100 == 0 { mark - 99 } else { mark + 1 };
    }
}
