//! Tests of names that one machine changes while the kernel of another has them cached.

use crate::rounds;
use crate::support::mounted_cluster::Two;
use crate::support::needs::{Need, require};
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Replaces a file by another one.
fn replace(path: &Path, bytes: &str) {
    let new = path.with_extension("new");
    fs::write(&new, bytes).unwrap();
    fs::rename(new, path).unwrap();
}

/// A program that has waited for a lock checks whether its file still has its name. The previous owner may
/// have deleted it, and another program may be about to create and lock a new one.
#[test]
fn after_a_wait_for_a_lock_a_program_sees_that_the_file_was_deleted() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    for n in 0..5 {
        let here = two.a(&format!("lock{n}"));
        let there = two.b(&format!("lock{n}"));
        let first = File::create(&here).unwrap();
        first.lock().unwrap();
        let second = File::open(&there).unwrap();
        assert_eq!(second.metadata().unwrap().nlink(), 1);
        assert_eq!(second.try_lock().unwrap_err().to_string(), fs::TryLockError::WouldBlock.to_string());
        let is_moved = n % 2 == 1;
        if is_moved {
            fs::rename(&here, here.with_extension("old")).unwrap()
        } else {
            fs::remove_file(&here).unwrap()
        }
        drop(first);
        second.lock().unwrap();
        assert_eq!(
            second.metadata().unwrap().nlink(),
            u64::from(is_moved),
            "the number of links is outdated"
        );
        assert_eq!(
            fs::metadata(&there).unwrap_err().kind(),
            ErrorKind::NotFound,
            "the old name still leads to the file"
        );
        let third = File::create_new(&there).unwrap();
        assert_ne!(third.metadata().unwrap().ino(), second.metadata().unwrap().ino());
    }
}

#[test]
fn a_name_leads_to_the_file_that_replaced_the_old_one_elsewhere() {
    if !require(&[Need::Fuse, Need::Program("perl")]) {
        return;
    }
    let two = Two::new(&[]);
    for n in 0..5 {
        let name = |what: &str| format!("{what}{n}");

        // The replaced file is open on this machine.
        fs::write(two.a(&name("open")), "old").unwrap();
        let mut open = File::open(two.b(&name("open"))).unwrap();
        replace(&two.a(&name("open")), "new");
        assert_eq!(fs::read_to_string(two.b(&name("open"))).unwrap(), "new");
        let mut text = String::new();
        open.read_to_string(&mut text).unwrap();
        assert_eq!(text, "old");
        for _ in 0..2 {
            let again = format!("/proc/self/fd/{}", open.as_raw_fd());
            assert_eq!(
                fs::read_to_string(again).unwrap(),
                "old",
                "an open file can be opened again by its descriptor"
            );
        }

        // The file was moved away, and another one was created.
        fs::write(two.a(&name("log")), "old").unwrap();
        let open = File::open(two.b(&name("log"))).unwrap();
        let believed_only = name("other-log");
        fs::write(two.a(&believed_only), "old").unwrap();
        fs::metadata(two.b(&believed_only)).unwrap();
        for log in [name("log"), believed_only] {
            fs::rename(two.a(&log), two.a(&format!("{log}.1"))).unwrap();
            fs::write(two.a(&log), "new").unwrap();
            assert_eq!(fs::read_to_string(two.b(&log)).unwrap(), "new", "{log}");
            assert_eq!(fs::read_to_string(two.b(&format!("{log}.1"))).unwrap(), "old", "{log}");
        }
        let again = format!("/proc/self/fd/{}", open.as_raw_fd());
        assert_eq!(fs::read_to_string(again).unwrap(), "old");

        let believed = |what: &str| {
            fs::write(two.a(&name(what)), "old").unwrap();
            fs::metadata(two.b(&name(what))).unwrap();
            replace(&two.a(&name(what)), "newer");
            (two.a(&name(what)), two.b(&name(what)))
        };
        let is_newer = |path: &Path| assert_eq!(fs::read_to_string(path).unwrap(), "newer");

        let (_, there) = believed("mode");
        fs::set_permissions(&there, Permissions::from_mode(0o600)).unwrap();
        let mode = two.a.runtime.block_on(two.a.client.lookup(&two.a.path(&name("mode")))).unwrap().mode;
        assert_eq!(mode & 0o777, 0o600, "the mode of the replaced file was changed");
        is_newer(&there);
        let (_, there) = believed("cut");
        truncate(&there, 2);
        assert_eq!(fs::read_to_string(&there).unwrap(), "ne", "the replaced file was truncated");
        let (_, there) = believed("link");
        fs::hard_link(&there, there.with_extension("too")).unwrap();
        is_newer(&there.with_extension("too"));
    }
}

/// Truncates by path, without an open. No program of the shell does this.
fn truncate(path: &Path, length: u64) {
    let mut perl = Command::new("perl");
    perl.args(["-e", "truncate($ARGV[0], $ARGV[1]) or die $!"]).arg(path).arg(length.to_string());
    assert!(perl.status().unwrap().success());
}

/// The kernel looks a name up again only once per call. An open must not fail because the name changes all
/// the time.
#[test]
#[ignore = "second tier: it takes long"]
fn a_name_that_changes_all_the_time_is_always_opened() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    fs::write(two.a("f"), "first").unwrap();
    let end = Instant::now() + Duration::from_secs(3);
    let two = &two;
    let opened = &AtomicU32::new(0);
    std::thread::scope(|scope| {
        for n in 0..2 {
            scope.spawn(move || {
                let new = two.a(&format!("new{n}"));
                while Instant::now() < end {
                    fs::write(&new, "newer").unwrap();
                    fs::rename(&new, two.a("f")).unwrap();
                }
            });
        }
        for path in [two.a("f"), two.a("f"), two.b("f"), two.b("f")] {
            scope.spawn(move || {
                while Instant::now() < end {
                    let text = fs::read_to_string(&path).unwrap();
                    assert!(text == "first" || text == "newer", "{text}");
                    fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
                    opened.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    println!("opened {} times", opened.load(Ordering::Relaxed));
}

/// The mount requests the first bytes of a small file while it is opened.
#[test]
fn the_first_read_of_a_file_shows_all_earlier_writes() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    let mut text = String::new();
    for n in 0..rounds(50) as u8 {
        let name = format!("small{n}");
        fs::write(two.a(&name), "first").unwrap();
        fs::metadata(two.b(&name)).unwrap();
        fs::write(two.a(&name), "another machine's").unwrap();
        let mut open = File::open(two.b(&name)).unwrap();
        if n % 2 == 0 {
            // Another program on the same machine changes it before the first read.
            let mut writes = File::options().write(true).open(two.b(&name)).unwrap();
            writes.write_all(b"this").unwrap();
            text.clear();
            open.read_to_string(&mut text).unwrap();
            assert_eq!(text, "thisher machine's");
        } else {
            File::options().write(true).open(two.b(&name)).unwrap().set_len(7).unwrap();
            text.clear();
            open.read_to_string(&mut text).unwrap();
            assert_eq!(text, "another");
        }
        let large = vec![n; 100_000];
        fs::write(two.a(&name), &large).unwrap();
        assert!(fs::read(two.b(&name)).unwrap() == large, "a file of more than 64 KiB");
        assert_eq!(open.metadata().unwrap().len(), 100_000);
    }
}

/// In a directory that several machines change, the kernel asks for attributes all the time.
#[test]
fn a_thread_sees_what_another_one_has_just_written() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    for n in 0..40 {
        fs::write(two.a(&format!("here{n}")), "").unwrap();
        fs::write(two.b(&format!("there{n}")), "").unwrap();
    }
    for n in 0..rounds(200) {
        let file = File::create_new(two.a(&format!("new{n}"))).unwrap();
        std::thread::scope(|threads| {
            threads.spawn(|| (&file).write_all(b"bytes").unwrap());
        });
        assert_eq!(file.metadata().unwrap().len(), 5);
        assert_eq!((&file).seek(SeekFrom::End(0)).unwrap(), 5);
    }
}
