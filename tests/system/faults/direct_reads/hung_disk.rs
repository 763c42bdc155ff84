//! Clients that read a store's files directly go on at other replicas when its disk hangs.

use crate::support::cairn;
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use ops::cluster::Spec;
use ops_drills::drill::{FileSystem, LoopDisk};
use std::io::Read;
use std::process::{Command, Stdio};

/// So long that each store has a run which no reader has read ahead.
const FILE_BYTES: usize = 24 << 20;

#[test]
fn commands_and_mounts_pass_over_a_local_disk_that_hangs() {
    if !require(&[Need::Root, Need::Fuse, Need::LoopDisks]) {
        return;
    }
    let dir = tempfile::TempDir::new().unwrap();
    let disk = LoopDisk::new_hard(dir.path(), 4 << 30, FileSystem::Xfs, &cairn()).unwrap();
    // A store whose disk seeks refuses direct reads.
    disk.hard_disk().unwrap().remove_delays().unwrap();
    let c = TestCluster::start_prepared(&cairn(), Spec::small(1, 3), |cluster| {
        disk.move_data_here(cluster, "cs1").unwrap();
    });
    let data: Vec<u8> = (0..FILE_BYTES).map(|n| (n % 251) as u8).collect();
    let source = c.scratch().join("data");
    std::fs::write(&source, &data).unwrap();
    for path in ["/streamed", "/mounted"] {
        c.ok(&["put", source.to_str().unwrap(), path]);
    }
    let m = MountedCluster::of_running(c, &[]);

    // The readers are processes: if this one hung at the disk, nothing would let the disk go on.
    let mut stream = Command::new(cairn());
    stream.arg("--cluster").arg(m.cluster.dir()).args(["cat", "/streamed"]);
    let mut cat = Command::new("cat");
    cat.arg(m.at("mounted"));
    let mut readers = [stream, cat].map(|mut command| command.stdout(Stdio::piped()).spawn().unwrap());
    let mut outputs = readers.each_mut().map(|reader| reader.stdout.take().unwrap());
    outputs.iter_mut().for_each(|output| output.read_exact(&mut [0]).unwrap());

    let hang = disk.freeze().unwrap();
    let rests = outputs.map(|mut output| {
        std::thread::spawn(move || {
            let mut rest = vec![];
            output.read_to_end(&mut rest).unwrap();
            rest
        })
    });
    until("the mount waits for the disk", || rests[1].is_finished());
    until("the command waits for the disk", || rests[0].is_finished());
    drop(hang);

    assert!(rests.into_iter().all(|rest| rest.join().unwrap() == data[1..]));
    assert!(readers.iter_mut().all(|reader| reader.wait().unwrap().success()));
}
