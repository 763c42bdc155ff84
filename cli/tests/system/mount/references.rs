//! Files that have lost their name while something refers to them that has not opened them.

use crate::support::mounted_cluster::Two;
use crate::support::needs::{Need, require};
use crate::support::wait::{ensure, within};
use common::FileId;
use common::limits::ORPHAN_UNEXTENDED_MS;
use common::wire::path::inode_path;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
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
    let (references, unused) = (["here", "there"].map(refer), two.a("unused").metadata().unwrap().ino());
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
