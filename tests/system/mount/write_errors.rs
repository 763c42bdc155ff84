//! Tests that each program learns of a write that has failed after it had returned.

use crate::support::mounted_cluster::{MountedCluster, MountedDirectory};
use crate::support::needs::{Need, require};
use client::Quota;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::process::Command;

/// On local file systems, too, `fsync` returns an error once for each open file.
#[test]
fn a_program_that_reads_does_not_take_the_error_of_the_one_that_writes() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let none = Quota { bytes: Some(0), ..Default::default() };
    for (name, options) in [("all", &[][..]), ("local", &["--local-locks"]), ("behind", &["--write-behind"])]
    {
        let mount = m.again(name, options);
        let directory = mount.point.join(name);
        let file = mount.point.join(name).join("f");
        fs::create_dir(directory).unwrap();
        // The file stays open, and so does its chunk. Behind a sealed one, the write itself would be refused.
        let mut writer = File::create(&file).unwrap();
        writer.write_all(b"x").and_then(|()| writer.sync_all()).unwrap();
        m.runtime.block_on(m.client.admin().set_quota(format!("/{name}").as_bytes(), none)).unwrap();
        let open = || OpenOptions::new().read(true).write(true).open(&file).unwrap();
        let is_told = |file: &File| match file.sync_all() {
            Ok(()) => false,
            Err(error) => error.raw_os_error() == Some(libc::EDQUOT),
        };
        let other = open();
        // The mount accepts these bytes. They need another chunk, which the quota forbids.
        writer.write_all_at(b"lost", 1 << 30).unwrap();
        assert_eq!(fs::read(&file).unwrap()[0], b'x');
        // A program that is started closes its copies of open files.
        assert!(Command::new("true").stdin(writer.try_clone().unwrap()).status().unwrap().success());
        assert!(is_told(&writer), "{name}: the writer");
        assert!(!is_told(&writer), "{name}: the writer was told");
        assert!(!is_told(&open()), "{name}: a program that opens the file now");
        assert!(is_told(&other), "{name}: another program that had the file open");
        assert!(!is_told(&other), "{name}: the other one was told");
    }
}

/// Near a quota, chunks are short, so that one write can fill the last chunk and need another.
#[test]
fn a_write_that_fits_only_in_part_returns_how_much_was_written() {
    if !require(&[Need::Fuse]) {
        return;
    }
    for (options, flags) in [(&[][..], 0), (&[], libc::O_SYNC), (&["--strict"], 0), (&["--write-behind"], 0)]
    {
        let m = MountedDirectory::new(options);
        let limit = |bytes| {
            let quota = Quota { bytes: Some(bytes), ..Default::default() };
            m.runtime.block_on(m.client.admin().set_quota(&m.path(""), quota)).unwrap();
        };
        limit(100_000);
        let file =
            OpenOptions::new().write(true).create_new(true).custom_flags(flags).open(m.at("f")).unwrap();
        file.write_all_at(b"old old old", 0).unwrap();
        file.sync_all().unwrap();
        limit(0);
        let data = vec![7; 1 << 20];
        let written = file.write_at(&data, 4).unwrap();
        assert!(written < data.len(), "{options:?}");
        let refused = file.write_at(&data[written..], 4 + written as u64).unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(libc::EDQUOT), "{options:?}");
        file.sync_all().unwrap();
        let expected = [b"old ", &data[..written]].concat();
        assert!(fs::read(m.at("f")).unwrap() == expected, "{options:?}");
        assert!(m.runtime.block_on(m.client.read(m.path("f"))).unwrap() == expected, "{options:?}");
    }
}

/// A program repeats a write that has failed, and would so append its record twice.
#[test]
fn a_durable_append_does_not_get_the_error_of_another_program() {
    if !require(&[Need::Fuse]) {
        return;
    }
    for (options, flags) in [(&[][..], libc::O_SYNC), (&["--strict"], 0)] {
        let m = MountedDirectory::new(options);
        let quota = Quota { bytes: Some(1000), ..Default::default() };
        m.runtime.block_on(m.client.admin().set_quota(&m.path(""), quota)).unwrap();
        fs::write(m.at("log"), b"one\n").unwrap();
        let open = |flags| OpenOptions::new().write(true).custom_flags(flags).open(m.at("log")).unwrap();
        let mut appender = open(flags | libc::O_APPEND);
        let other = open(0);
        let refused = other.write_all_at(b"x", 1 << 30).and_then(|()| other.sync_all());
        assert_eq!(refused.unwrap_err().raw_os_error(), Some(libc::EDQUOT), "{options:?}");
        appender.write_all(b"two\n").unwrap();
        assert_eq!(fs::read(m.at("log")).unwrap(), b"one\ntwo\n", "{options:?}");
    }
}
