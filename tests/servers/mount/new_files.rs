//! Modes that a program sets on its new file before it closes it, which the mount sends later.

use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

fn make(path: &Path) -> File {
    File::options().read(true).write(true).create_new(true).open(path).unwrap()
}

/// After a program has set attributes of its new file, it sees the current number of names.
#[test]
fn a_new_file_has_the_names_that_it_was_given() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let names = |what: fn(&Path, &Path)| {
        let one = m.at("one");
        let other = m.at("other");
        let file = make(&one);
        what(&one, &other);
        file.set_permissions(Permissions::from_mode(0o640)).unwrap();
        let count = file.metadata().unwrap().nlink();
        drop(file);
        let _ = (fs::remove_file(one), fs::remove_file(other));
        count
    };
    assert_eq!(names(|one, other| fs::hard_link(one, other).unwrap()), 2);
    assert_eq!(names(|one, _| fs::remove_file(one).unwrap()), 0);
    assert_eq!(names(|one, other| fs::rename(one, other).unwrap()), 1);
    assert_eq!(names(|one, other| make(other).sync_all().and_then(|()| fs::rename(other, one)).unwrap()), 0);
    let renamed_and_removed = |one: &Path, other: &Path| {
        fs::rename(one, other).unwrap();
        fs::remove_file(other).unwrap();
    };
    assert_eq!(names(renamed_and_removed), 0);
}

/// If a program removes permissions from its new file, and then writes secret data, the permissions must be
/// removed before.
#[test]
fn permissions_are_removed_before_more_is_written() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let mode = |name: &str| m.runtime.block_on(m.client.lookup(&m.path(name))).unwrap().mode;
    for n in 0..20 {
        let name = format!("secret{n}");
        let mut file = make(&m.at(&name));
        file.write_all(b"for everybody").unwrap();
        file.set_permissions(Permissions::from_mode(0o600)).unwrap();
        file.write_all(b"for few").unwrap();
        assert_eq!(mode(&name), 0o600);
    }
    let file = make(&m.at("open"));
    file.set_permissions(Permissions::from_mode(0o600)).unwrap();
    until("the masters are not told of a file that stays open", || mode("open") == 0o600);
    let other = make(&m.at("synced"));
    other.set_permissions(Permissions::from_mode(0o600)).unwrap();
    other.sync_all().unwrap();
    assert_eq!(mode("synced"), 0o600);
}
