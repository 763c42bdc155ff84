//! Files that have lost their name while a program has them open, or something else refers to them.

use crate::support::mounted_cluster::{MountedCluster, Two};
use crate::support::needs::{Need, require};
use crate::support::wait::{ensure, until, within};
use common::FileId;
use common::limits::ORPHAN_UNEXTENDED_MS;
use common::wire::path::inode_path;
use std::fs::{self, File};
use std::io::{Seek, SeekFrom, read_to_string};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::Duration;

/// A descriptor with `O_PATH` refers to a file as a bind mount does.
#[test]
fn a_replaced_file_stays_only_while_something_refers_to_it() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    let replace = |path: PathBuf| {
        fs::write(path.with_extension("new"), "new").unwrap();
        fs::rename(path.with_extension("new"), path).unwrap();
    };
    for name in ["here", "there", "unused"] {
        fs::write(two.a(name), "old").unwrap();
    }
    let refer = |name| File::options().read(true).custom_flags(libc::O_PATH).open(two.a(name)).unwrap();
    let references = ["here", "there"].map(refer);
    let unused = two.a("unused").metadata().unwrap().ino();
    // The kernel keeps the names when their time is over, and is not told when they change then.
    std::thread::sleep(Duration::from_millis(2 * common::limits::CACHE_MS));
    replace(two.a("here"));
    replace(two.b("there"));
    replace(two.b("unused"));
    within(Duration::from_millis(3 * ORPHAN_UNEXTENDED_MS), || {
        std::thread::sleep(Duration::from_millis(200));
        let found = two.a.runtime.block_on(two.a.client.lookup(&inode_path(FileId(unused))));
        ensure(found.is_err(), || "the masters keep a file to which nothing refers".into())
    });
    for reference in references {
        assert_eq!(fs::read_to_string(format!("/proc/self/fd/{}", reference.as_raw_fd())).unwrap(), "old");
    }
}

#[test]
fn open_files_outlast_the_emptying_of_the_trash() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::of(MountedCluster::start(1, 3, &[]), &[]);
    let runtime = &two.a.runtime;
    let client = &two.a.client;
    fs::create_dir_all(two.b("tree/sub")).unwrap();
    // The other mount writes the files, so that no read is answered from a cache.
    let open = |name| {
        fs::write(two.b(name), name).unwrap();
        (name, File::open(two.a(name)).unwrap())
    };
    let files = ["unlinked", "tree/sub/file"].map(open);
    let write = |path| File::options().write(true).create(true).truncate(false).open(path).unwrap();
    let here = write(two.a("tree/sub/log"));
    let there = write(two.b("tree/sub/log"));
    here.set_len(10).unwrap();
    // Both mounts now have its attributes in their caches.
    assert_eq!(
        [two.a("tree/sub/log"), two.b("tree/sub/log")].map(|path| path.metadata().unwrap().len()),
        [10; 2]
    );
    runtime.block_on(client.create(b"/unused", true)).unwrap();
    let unused = inode_path(runtime.block_on(client.stat(b"/unused")).unwrap().file);
    fs::remove_file(two.a("unlinked")).unwrap();
    for path in ["/tree", "/unused"] {
        runtime.block_on(client.unlink(path.as_bytes(), true)).unwrap();
    }
    runtime.block_on(client.empty_trash()).unwrap();
    // The masters delete the trash in the order of its age.
    within(Duration::from_millis(3 * ORPHAN_UNEXTENDED_MS), || {
        std::thread::sleep(Duration::from_millis(200));
        let found = runtime.block_on(client.lookup(&unused));
        ensure(found.is_err(), || "the masters keep a file that nobody has open".into())
    });
    for (name, file) in files {
        assert_eq!(read_to_string(file).unwrap(), name);
    }
    here.write_all_at(b"more", 10).unwrap();
    here.sync_all().unwrap();
    assert_eq!((&here).seek(SeekFrom::End(0)).unwrap(), 14, "the next write would replace data");
    until("the other mount keeps the old length", || there.metadata().unwrap().len() == 14);
}
