//! Programs on a mount while a server or a mount dies, or the cluster is full.

use crate::faults::masters::leader_of;
use crate::support::cairn;
use crate::support::mounted_cluster::{MountedCluster, Two, unmount};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use common::limits::{CHUNK_BYTES_MAX, has_space};
use ops::cluster::Spec;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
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

/// Shells ignore errors of `close`.
#[test]
fn a_write_to_a_full_cluster_fails_and_keeps_the_old_data() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut spec = Spec::small(1, 1);
    spec.chunkserver_extra += "capacity_bytes = 300000000\n";
    let a = MountedCluster::of(&spec, &[]);
    let policy = client::Policy { replication: Some(1), ..Default::default() };
    a.runtime.block_on(a.client.set_policy(b"/", policy)).unwrap();
    let two = Two::of(a, &[]);
    for name in ["state", "log", "shared", "appended"] {
        fs::write(two.a(name), "old\n").unwrap();
    }
    let appended = || two.a.runtime.block_on(two.a.client.lookup(b"/appended")).unwrap();
    until("the file is not sealed", || appended().open.is_none());
    File::options().append(true).open(two.a("appended")).unwrap().write_all(b"more\n").unwrap();
    assert_eq!(appended().count, 2);
    let fill = |n: u32| {
        let mut file = File::create(two.a(&format!("fill{n}")))?;
        file.write_all(&vec![7; 16 << 20])?;
        file.sync_all()
    };
    assert!((0..30).any(|n| fill(n).is_err()), "the cluster is never full");
    let shell = |script: &str| {
        Command::new("sh").args(["-c", script]).current_dir(&two.a.point).status().unwrap().success()
    };
    // The store is full. Until the masters know that, a few bytes may still be accepted.
    let kept = if shell("echo new > state") { "new\n" } else { "old\n" };
    let keeps = || {
        for path in [two.a("state"), two.b("state")] {
            assert_eq!(fs::read_to_string(path).unwrap(), kept);
        }
    };
    keeps();
    until("the masters do not learn that the store is full", || {
        let stores = two.a.runtime.block_on(two.a.client.stores()).unwrap();
        stores.iter().all(|s| !has_space(s.capacity, s.used, CHUNK_BYTES_MAX))
    });
    for script in ["echo newer > state", "echo new > made", "echo new > appended"] {
        assert!(!shell(script), "{script}");
    }
    keeps();
    assert_eq!(fs::read_to_string(two.b("appended")).unwrap(), "old\nmore\n");
    // To empty a file needs no space.
    for name in ["log", "appended"] {
        assert!(shell(&format!(": > {name}")));
        let lengths = || [two.a(name), two.b(name)].map(|path| fs::read(path).unwrap().len());
        until("the file is not emptied", || lengths() == [0, 0]);
    }
    // A truncation that waits for space must not undo what another machine does after it.
    let emptied = File::create(two.a("shared")).unwrap();
    File::options().write(true).open(two.b("shared")).unwrap().set_len(2).unwrap();
    assert!(emptied.sync_all().is_err(), "the truncation was given up without an error");
    assert_eq!(fs::read_to_string(two.b("shared")).unwrap(), "ol");
}

/// This is in the second tier, since the mount waits only a second for the drops of so many writers.
#[test]
fn mappings_leave_what_many_others_write_to_the_same_pages() {
    crate::support::races::race("map_beside_many_writes", 1, &["--strict"]);
}
