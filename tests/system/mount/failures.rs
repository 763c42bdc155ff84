//! Programs on a mount while a server or a mount dies.

use crate::faults::masters::leader_of;
use crate::support::cairn;
use crate::support::mounted_cluster::{MountedCluster, unmount};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

#[test]
fn programs_do_not_notice_that_servers_die() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(3, 4, &[]);
    let path = m.at("f");
    let writer = std::thread::spawn(move || {
        let mut longest = Duration::ZERO;
        let file = File::create(&path).unwrap();
        let end = Instant::now() + Duration::from_secs(6);
        let mut n = 0u64;
        while Instant::now() < end {
            let began = Instant::now();
            file.write_all_at(&[n as u8; 4096], n * 4096).unwrap();
            file.sync_data().unwrap();
            longest = longest.max(began.elapsed());
            n += 1;
        }
        (path, n, longest)
    });
    std::thread::sleep(Duration::from_secs(1));
    let leader = leader_of(&m.runtime, &m.client);
    for name in [format!("m{leader}"), "cs2".to_owned()] {
        m.cluster.kill(&name).unwrap();
        std::thread::sleep(Duration::from_millis(1500));
        m.cluster.start(&name).unwrap();
    }
    let (path, n, longest) = writer.join().unwrap();
    println!("{n} synchronous writes of 4 KiB; the longest took {} ms", longest.as_millis());
    let bytes = fs::read(path).unwrap();
    assert_eq!(bytes.len() as u64, n * 4096);
    assert!(bytes.chunks(4096).enumerate().all(|(n, block)| block.iter().all(|b| *b == n as u8)));
}

#[test]
fn a_dead_mount_returns_errors_and_can_be_replaced() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::start(1, 3, &[]);
    fs::write(m.at("f"), b"kept").unwrap();
    m.process.kill().unwrap();
    m.process.wait().unwrap();
    // The worker ends just after its keeper. A call that waits for it then is aborted.
    assert!(fs::read_dir(&m.point).is_err());
    assert_eq!(fs::read(m.at("f")).unwrap_err().raw_os_error(), Some(libc::ENOTCONN));
    let mut command = Command::new(cairn());
    command.arg("--cluster").arg(m.cluster.dir()).arg("mount").arg(m.point.join(""));
    m.process = command.stdout(Stdio::null()).spawn().unwrap();
    until("the cluster is not mounted again", || fs::read(m.at("f")).is_ok_and(|bytes| bytes == b"kept"));
}

#[test]
fn synced_data_is_seen_after_the_machine_that_wrote_it_has_died() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let mut dies = m.again("dies", &[]);
    let open = |path: &Path| OpenOptions::new().read(true).write(true).open(path).unwrap();
    // The masters know the length of a truncated file, so nobody asks its primary.
    fs::write(m.at("f"), [b'-'; 8192]).unwrap();
    open(&m.at("f")).set_len(8000).unwrap();
    assert_eq!(fs::read(m.at("f")).unwrap(), [b'-'; 8000]);
    let file = open(&dies.point.join("f"));
    // From the third time on, the masters do not hear of it.
    for new in b'a'..b'n' {
        file.write_all_at(&[new; 4096], 0).unwrap();
        file.sync_all().unwrap();
        assert!(fs::read(m.at("f")).unwrap().starts_with(&[new; 4096]), "{}", char::from(new));
    }
    file.write_all_at(&[b'n'; 4096], 0).unwrap();
    file.sync_all().unwrap();
    dies.process.kill().unwrap();
    dies.process.wait().unwrap();
    drop(file);
    unmount(&dies.point);
    assert!(fs::read(m.at("f")).unwrap().starts_with(&[b'n'; 4096]), "the kernel has cached older data");
}

/// This is in the second tier, since the mount waits only a second for the drops of so many writers.
#[test]
fn mappings_leave_what_many_others_write_to_the_same_pages() {
    crate::support::races::race("map_beside_many_writes", 1, &["--strict"]);
}
