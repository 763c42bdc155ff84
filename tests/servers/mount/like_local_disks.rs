//! Listings, removed directories and hard links behave as on a local disk, with write-behind and without.

use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use common::FileId;
use common::wire::path::inode_path;
use rustix::fs::{Dir, FileType, Mode};
use std::fs::{self, File};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;

fn on_both_kinds_of_mount(test: impl Fn(&MountedDirectory)) {
    if !require(&[Need::Fuse]) {
        return;
    }
    for args in [&[][..], &["--write-behind"]] {
        let m = MountedDirectory::new(args);
        println!("mounted with {args:?}");
        test(&m);
    }
}

#[test]
fn a_small_directory_is_listed_as_it_was_at_the_beginning() {
    on_both_kinds_of_mount(|m| {
        let names: Vec<String> = (0..300).map(|n| format!("img{n:04}")).collect();
        let inode = |name: &String| File::create(m.at(name)).unwrap().metadata().unwrap().ino();
        let made: Vec<(String, u64)> = names.iter().map(|name| (name.clone(), inode(name))).collect();
        let mut listed = vec![];
        for entry in fs::read_dir(&m.point).unwrap().take(1000).map(Result::unwrap) {
            let name = entry.file_name().into_string().unwrap();
            if listed.is_empty() {
                fs::remove_file(m.at("img0298")).unwrap();
                fs::write(m.at("new"), "replaced").unwrap();
                fs::rename(m.at("new"), m.at("img0299")).unwrap();
            }
            // A look at the entries has the kernel request the next ones with their attributes.
            let length = entry.metadata().ok().map(|meta| meta.len());
            match name.as_str() {
                "img0298" => assert_eq!(length, None),
                "img0299" => assert_eq!(length, Some(8)),
                _ => fs::rename(entry.path(), m.at(&format!("trip_{name}"))).unwrap(),
            }
            listed.push((name, entry.ino()));
        }
        assert_eq!(listed, made);
        assert_eq!(fs::read_dir(&m.point).unwrap().count(), 299);
    });
}

/// The inode number of `..` in a listing.
fn listed_parent(directory: &File) -> u64 {
    let mut entries = Dir::read_from(directory).unwrap().map(Result::unwrap);
    entries.find(|entry| entry.file_name() == c"..").unwrap().ino()
}

#[test]
fn a_listing_has_the_number_of_the_parent() {
    on_both_kinds_of_mount(|m| {
        fs::create_dir_all(m.at("parent/child")).unwrap();
        let child = File::open(m.at("parent/child")).unwrap();
        let inode = |path: &Path| path.metadata().unwrap().ino();
        assert_eq!(listed_parent(&child), inode(&m.at("parent")));
        fs::rename(m.at("parent/child"), m.at("moved")).unwrap();
        assert_eq!(listed_parent(&child), inode(&m.point));
    });
}

#[test]
fn a_removed_directory_or_pipe_has_no_links() {
    on_both_kinds_of_mount(|m| {
        let open = |name: &str| fs::create_dir(m.at(name)).and_then(|()| File::open(m.at(name))).unwrap();
        let removed = open("removed");
        let replaced = open("replaced");
        let new = open("new");
        rustix::fs::mknodat(rustix::fs::CWD, m.at("pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        let pipe = File::options().read(true).write(true).open(m.at("pipe")).unwrap();
        let unnamed = [&removed, &replaced, &pipe];
        let inodes = unnamed.map(|open| FileId(open.metadata().unwrap().ino()));
        fs::remove_dir(m.at("removed")).unwrap();
        fs::rename(m.at("new"), m.at("replaced")).unwrap();
        fs::write(m.at("file"), "").unwrap();
        fs::rename(m.at("file"), m.at("pipe")).unwrap();
        let links = |open: &File| open.metadata().unwrap().nlink();
        assert_eq!((unnamed.map(links), links(&new)), ([0; 3], 2));
        let is_gone = |inode: &FileId| m.runtime.block_on(m.client.lookup(&inode_path(*inode))).is_err();
        until("the masters keep what was replaced", || inodes[1..].iter().all(is_gone));
        assert_eq!(unnamed.map(links), [0; 3]);
    });
}

#[test]
fn a_hard_link_does_not_pass_a_quota() {
    on_both_kinds_of_mount(|m| {
        for name in ["ann", "bob"] {
            fs::create_dir(m.at(name)).unwrap();
            let quota = client::Quota { entries: None, bytes: Some(1 << 20) };
            m.runtime.block_on(m.client.admin().set_quota(&m.path(name), quota)).unwrap();
        }
        let link =
            |from, to| fs::hard_link(m.at(from), m.at(to)).err().and_then(|error| error.raw_os_error());
        for name in ["1", "2"] {
            fs::write(m.at(name), vec![7; 600_000]).unwrap();
        }
        // Quotas count a file's length when the mount has reported it.
        let counted = || m.runtime.block_on(m.client.admin().usage(&m.path(""))).unwrap().bytes;
        until("the masters do not learn the lengths", || counted() == 1_200_000);
        assert_eq!((link("1", "ann/1"), link("2", "ann/2")), (None, Some(libc::EDQUOT)));
        assert_eq!(link("1", "bob/1"), Some(libc::EXDEV));
    });
}
