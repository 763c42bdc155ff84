//! What programs learn of the space that they can use.

use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use client::Quota;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use rustix::io::Errno;
use std::fs::{self, File};

const LIMIT: u64 = 1 << 30;

#[test]
fn statfs_and_fallocate_answer_for_the_directory_that_is_asked() {
    if !require(&[Need::Fuse]) {
        return;
    }
    for args in [&[][..], &["--write-behind"]] {
        let m = MountedDirectory::new(args);
        fs::create_dir(m.at("q")).unwrap();
        m.runtime
            .block_on(m.client.admin().set_quota(&m.path("q"), Quota { bytes: Some(LIMIT), entries: None }))
            .unwrap();
        fs::create_dir(m.at("q/new")).unwrap();
        let [limited, deleted, other] =
            ["q/new/f", "q/deleted", "f"].map(|name| File::create(m.at(name)).unwrap());
        let size = |file: &File| fstatvfs(file).map(|found| found.f_blocks * found.f_frsize).unwrap();
        let directory = |name: &str| File::open(m.at(name)).unwrap();
        assert_eq!([&directory("q"), &directory("q/new"), &limited].map(size), [LIMIT; 3], "{args:?}");
        assert_ne!(size(&other), LIMIT);
        assert_ne!(size(&directory("q/.snapshot")), 0, "snapshots have the answer of the mount");

        fs::remove_file(m.at("q/deleted")).unwrap();
        for flags in [FallocateFlags::empty(), FallocateFlags::KEEP_SIZE] {
            let refusals = [&limited, &deleted].map(|file| fallocate(file, flags, 0, LIMIT + 1));
            assert_eq!(refusals, [Err(Errno::DQUOT); 2], "{args:?}");
            assert_eq!(fallocate(&other, flags, 0, 1 << 60), Err(Errno::NOSPC), "{args:?}");
        }
        assert_eq!([&limited, &other].map(|file| file.metadata().unwrap().len()), [0, 0]);
        other.set_len(1 << 60).unwrap();
        assert_eq!(
            fallocate(&other, FallocateFlags::empty(), 0, 1 << 60),
            Err(Errno::NOSPC),
            "holes need space"
        );
        fallocate(&limited, FallocateFlags::empty(), 0, 1 << 20).unwrap();
        fs::remove_file(m.at("f")).unwrap();
    }
}
