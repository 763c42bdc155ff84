//! Programs on a mount change files under `4+2`.

use crate::support::coded::{MIB, code, make_archive};
use crate::support::files::seeded;
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

#[test]
fn a_file_that_was_coded_while_it_was_open_can_be_changed() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::of(&ops::erasure::spec(1), &[]);
    m.runtime.block_on(make_archive(&m.client));
    let mut data = seeded(11 * MIB + 99, 3);
    fs::write(m.at("archive/f"), &data).unwrap();
    let file = File::options().read(true).write(true).open(m.at("archive/f")).unwrap();
    m.runtime.block_on(code(&m.client, "/archive/f"));

    assert!(Command::new("cp").arg(m.at("archive/f")).arg(m.at("copy")).status().unwrap().success());
    assert!(m.runtime.block_on(m.client.read("/copy")).unwrap() == data);

    // Each change meets chunks that are still coded. The hole covers one of them, and parts of two others.
    file.write_all_at(b"overwritten", 5).unwrap();
    data[5..16].copy_from_slice(b"overwritten");
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&file, punch, 3 * MIB as u64, 4 * MIB as u64).unwrap();
    data[3 * MIB..7 * MIB].fill(0);
    file.set_len(9 * MIB as u64).unwrap();
    data.truncate(9 * MIB);
    file.write_all_at(b"behind a gap", 9 * MIB as u64 + 100).unwrap();
    data.extend([&[0; 100][..], b"behind a gap"].concat());
    file.sync_all().unwrap();
    assert!(fs::read(m.at("archive/f")).unwrap() == data);
    assert!(m.runtime.block_on(m.client.read("/archive/f")).unwrap() == data);
}
