//! Files that a mount seals when they are closed, and reads before they are opened.

use crate::rounds;
use crate::support::mounted_cluster::{MountedDirectory, Two};
use crate::support::needs::{Need, require};
use crate::support::shared_cluster::SharedDirectory;
use crate::support::wait::until;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

fn wait_for_seal(m: &MountedDirectory, name: &str) {
    until("the file is not sealed", || {
        m.runtime.block_on(m.client.lookup(&m.path(name))).unwrap().open.is_none()
    });
}

fn appender(path: &Path) -> File {
    File::options().create(true).append(true).open(path).unwrap()
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_log_that_is_opened_for_each_line_has_two_chunks() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    appender(&m.at("log")).write_all(b"x").unwrap();
    wait_for_seal(&m, "log");
    let lines = rounds(10_000);
    (0..lines).for_each(|_| appender(&m.at("log")).write_all(b"x").unwrap());
    // This one is sealed after any seal of the log.
    fs::write(m.at("later"), "x").unwrap();
    wait_for_seal(&m, "later");
    let log = m.runtime.block_on(m.client.stat(&m.path("log"))).unwrap();
    assert_eq!((log.count, log.length, log.open.is_some()), (2, 1 + lines as u64, true));
}

/// With write-behind, the primary does not know of the seal, and would take bytes behind it.
#[test]
fn nothing_is_written_behind_the_seal_of_a_file_that_stays_open_for_reading() {
    if !require(&[Need::Fuse]) {
        return;
    }
    for args in [&[][..], &["--write-behind"]] {
        let m = MountedDirectory::new(args);
        for n in 0..8 {
            let name = format!("f{n}");
            let mut first = appender(&m.at(&name));
            first.write_all(b"first ").unwrap();
            let _reader = File::open(m.at(&name)).unwrap();
            drop(first);
            // Nothing else here makes the mount send the name, which it does after a moment.
            std::thread::sleep(std::time::Duration::from_millis(10 * n));
            match n % 2 {
                0 => appender(&m.at(&name)).write_all(b"second").unwrap(),
                _ => {
                    File::options().write(true).open(m.at(&name)).unwrap().write_all_at(b"second", 6).unwrap()
                }
            }
        }
        for n in 0..8 {
            let found = m.runtime.block_on(m.client.read(&m.path(&format!("f{n}")))).unwrap();
            assert_eq!(found, b"first second", "{args:?}: f{n}");
        }
    }
}

#[test]
fn a_program_that_has_opened_a_file_before_its_seal_goes_on_writing() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    fs::write(two.a("earlier"), "so that the next file gets its chunk at once").unwrap();
    let mut first = File::create(two.a("f")).unwrap();
    first.write_all(b"old bytes").unwrap();
    first.sync_all().unwrap();
    let second = File::options().write(true).open(two.b("f")).unwrap();
    drop(first);
    wait_for_seal(&two.a, "f");
    assert_eq!(fs::read(two.a("f")).unwrap(), b"old bytes");
    second.write_all_at(b"new", 0).unwrap();
    second.sync_all().unwrap();
    assert_eq!(fs::read(two.a("f")).unwrap(), b"new bytes");
    second.write_all_at(b" and more", 9).unwrap();
    second.sync_all().unwrap();
    assert_eq!(fs::read(two.a("f")).unwrap(), b"new bytes and more");
}

#[test]
fn a_write_of_another_machine_before_the_seal_is_seen_with_write_behind() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&["--write-behind"]);
    (0..6).for_each(|n| fs::write(two.a(&n.to_string()), "so that the next file is delayed").unwrap());
    let mut first = File::create(two.a("f")).unwrap();
    first.write_all(b"old").unwrap();
    // The name is sent without a seal, since a descriptor is left.
    drop(first.try_clone().unwrap());
    assert_eq!(fs::read(two.a("f")).unwrap(), b"old");
    let second = File::options().write(true).open(two.b("f")).unwrap();
    second.write_all_at(b"new", 0).unwrap();
    second.sync_all().unwrap();
    drop(first);
    wait_for_seal(&two.a, "f");
    assert_eq!(fs::read(two.a("f")).unwrap(), b"new");
}

#[test]
fn a_direct_write_to_a_sealed_file_is_seen_elsewhere_without_fsync() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    fs::write(two.a("f"), "0").unwrap();
    wait_for_seal(&two.a, "f");
    assert_eq!(fs::read(two.a("f")).unwrap(), b"0");
    let writer = File::options().write(true).custom_flags(libc::O_DIRECT).open(two.b("f")).unwrap();
    for digit in b'1'..=b'9' {
        writer.write_all_at(&[digit], 0).unwrap();
        assert_eq!(fs::read(two.a("f")).unwrap(), [digit]);
    }
}

/// Has the second mount read files ahead, changes them, and returns how many of them it then reads as they
/// were.
fn old_reads_after_reading_ahead(two: &Two<SharedDirectory>) -> usize {
    let directory = format!("d{}", fs::read_dir(&two.a.point).unwrap().count());
    let names: Vec<String> = (10..40).map(|n| format!("{directory}/f{n}")).collect();
    fs::create_dir(two.a(&directory)).unwrap();
    names.iter().for_each(|name| fs::write(two.a(name), "old").unwrap());
    names.iter().for_each(|name| wait_for_seal(&two.a, name));
    assert_eq!(fs::read_dir(two.b(&directory)).unwrap().count(), names.len());
    let (first, rest) = names.split_at(4);
    first.iter().for_each(|name| assert_eq!(fs::read(two.b(name)).unwrap(), b"old"));
    let is_old = |(n, name): &(usize, &String)| {
        // By either mount, and with the same length and modification time.
        let path = if n % 2 == 0 { two.a(name) } else { two.b(name) };
        let file = File::options().write(true).open(&path).unwrap();
        let time = path.metadata().unwrap().modified().unwrap();
        file.write_all_at(b"new", 0).unwrap();
        file.set_modified(time).unwrap();
        drop(file);
        fs::read(two.b(name)).unwrap() != b"new"
    };
    rest.iter().enumerate().filter(is_old).count()
}

#[test]
fn a_file_that_changes_after_it_was_read_ahead_is_read_again() {
    if !require(&[Need::Fuse]) {
        return;
    }
    assert_eq!(old_reads_after_reading_ahead(&Two::new(&[])), 0);
}

/// A mount reads ahead only while it has a lease for its cache.
#[cfg(debug_assertions)]
#[test]
fn a_mount_that_does_not_check_what_it_has_read_ahead_is_found() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let a = MountedDirectory::new(&[]);
    let two = Two { b: a.again_by(&["env", "CAIRN_MUTANT=ReadAheadUnchecked"], "b", &[]), a };
    until("no old data is read", || old_reads_after_reading_ahead(&two) > 0);
}

#[test]
#[ignore = "second tier: it takes long"]
fn all_mounts_agree_on_what_a_mount_has_overwritten_before_it_died() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut two = Two::new(&[]);
    fs::write(two.a("f"), [b'0'; 8192]).unwrap();
    wait_for_seal(&two.a, "f");
    assert_eq!(fs::read(two.a("f")).unwrap()[0], b'0');
    let writer = File::options().write(true).open(two.b("f")).unwrap();
    writer.write_all_at(b"1", 0).unwrap();
    // A write to another place makes the mount send the first one.
    writer.write_all_at(b"1", 5000).unwrap();
    let stored = || two.a.runtime.block_on(two.a.client.read(&two.a.path("f"))).unwrap();
    until("the write is not sent", || stored()[0] == b'1');
    two.b.process.kill().unwrap();
    drop(writer);
    assert_eq!(fs::read(two.a("f")).unwrap()[0], b'1');
}

#[test]
fn a_time_that_is_set_after_a_synced_overwrite_stays() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    fs::write(two.a("f"), "old").unwrap();
    wait_for_seal(&two.a, "f");
    let writer = File::options().write(true).open(two.a("f")).unwrap();
    writer.write_all_at(b"new", 0).unwrap();
    writer.sync_all().unwrap();
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000_000);
    File::open(two.b("f")).unwrap().set_modified(time).unwrap();
    drop(writer);
    assert_eq!(two.b("f").metadata().unwrap().modified().unwrap(), time);
}

/// An append to a sealed file adds a chunk, but the file is still a small one.
#[test]
fn a_file_that_was_appended_to_can_be_written_anew_under_a_used_up_quota() {
    if !require(&[Need::Fuse]) {
        return;
    }
    for args in [&[][..], &["--write-behind"]] {
        let m = MountedDirectory::new(args);
        fs::create_dir(m.at("d")).unwrap();
        fs::write(m.at("d/f"), "first ").unwrap();
        wait_for_seal(&m, "d/f");
        appender(&m.at("d/f")).write_all(b"second").unwrap();
        File::create(m.at("d/large")).unwrap().set_len(3 << 20).unwrap();
        let quota = client::Quota { bytes: Some(1 << 20), ..Default::default() };
        m.runtime.block_on(m.client.admin().set_quota(&m.path("d"), quota)).unwrap();
        fs::write(m.at("d/f"), "new").unwrap();
        assert_eq!(m.runtime.block_on(m.client.read(&m.path("d/f"))).unwrap(), b"new", "{args:?}");
    }
}
