//! Tests of sparse files on a mount.

use crate::support::mounted_cluster::{MountedDirectory, end_mapping};
use crate::support::needs::{Need, require};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

const LENGTH: u64 = 400_000_000;

/// Programs that copy sparse files ask where the data is, and leave out the rest.
#[test]
#[ignore = "second tier: it takes long"]
fn a_copy_contains_what_was_written_to_a_hole_through_a_mapping() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    File::create(m.at("sparse")).unwrap().set_len(LENGTH).unwrap();
    // A new file may have a first chunk, which is no hole. The second offset is in the hole behind the first
    // one.
    for at in [100_000_000, LENGTH - 7] {
        let program = m.map_file(&[m.at("sparse").as_os_str(), OsStr::new(&at.to_string())]);
        assert!(Command::new("cp").arg(m.at("sparse")).arg(m.at("copy")).status().unwrap().success());
        let copy = File::open(m.at("copy")).unwrap();
        assert_eq!(copy.metadata().unwrap().len(), LENGTH);
        let mut found = [0; 7];
        copy.read_exact_at(&mut found, at).unwrap();
        assert_eq!(&found, b"changed", "at {at}");
        end_mapping(program);
        fs::remove_file(m.at("copy")).unwrap();
    }
}
