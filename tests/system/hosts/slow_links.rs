//! Clients behind a slow link. They have a network namespace of their own, and token buckets limit both directions.

use super::joining::prepare_network;
use crate::faults::health::problems;
use crate::faults::metrics::get;
use crate::support::cairn;
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use ops::cluster::{Spec, signal};
use ops::net::run_tool;
use std::fs;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Starts a program on the host behind the link.
const THERE: [&str; 2] = ["nsenter", "--net=/run/netns/slow"];
/// Longer than a client on a fast link waits before it asks a second store.
const SERVER_PAUSE: Duration = Duration::from_millis(150);

fn run(typed: &str) {
    let words: Vec<_> = typed.split(' ').collect();
    run_tool(words[0], &words[1..]).unwrap();
}

/// Gives this host the address 10.77.0.1. The buckets are so small that packets arrive one by one, as on a
/// real wire.
fn add_link(mbit: u32) {
    run("ip netns add slow");
    run("ip link add near type veth peer name far netns slow");
    for (host, device, address) in [("", "near", 1), (" -n slow", "far", 2)] {
        run(&format!("ip{host} address add 10.77.0.{address}/24 dev {device}"));
        run(&format!("ip{host} link set {device} up"));
        run(&format!("tc{host} qdisc add dev {device} root tbf rate {mbit}mbit burst 4kb latency 100ms"));
    }
}

/// The bytes that have crossed the link in both directions, with the headers of their packets.
fn link_bytes() -> usize {
    let table = fs::read_to_string("/proc/self/net/dev").unwrap();
    let row = table.lines().find_map(|line| line.trim().strip_prefix("near:")).unwrap();
    let numbers: Vec<usize> = row.split_whitespace().map(|number| number.parse().unwrap()).collect();
    numbers[0] + numbers[8]
}

/// Reads a file while all chunkservers pause at first. To a client that has not measured its link, a late
/// answer looks like a store that hangs.
fn read_with_late_start(m: &MountedCluster, path: &Path) -> Vec<u8> {
    let mut file = fs::File::open(path).unwrap();
    let mut data = vec![];
    let workers = ["cs1", "cs2", "cs3"].map(|name| m.cluster.worker_pid(name).unwrap());
    let signal_all = |name| workers.iter().for_each(|pid| signal(*pid, name).unwrap());
    signal_all("STOP");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(SERVER_PAUSE);
            signal_all("CONT");
        });
        file.read_to_end(&mut data).unwrap();
    });
    data
}

/// Each transfer has a new mount.
fn write_and_read_behind(mbit: u32, file_bytes: usize) {
    add_link(mbit);
    let m = MountedCluster::of(&Spec { bind: [10, 77, 0, 1].into(), ..Spec::small(1, 3) }, &[]);
    let data: Vec<u8> = (0..file_bytes).map(|n| (n % 251) as u8).collect();
    let writer = m.again_by(&THERE, "writer", &[]);
    let before = link_bytes();
    let mut file = fs::File::create(writer.point.join("file")).unwrap();
    file.write_all(&data).and_then(|()| file.sync_all()).unwrap();
    drop(file);
    let written = link_bytes() - before;
    drop(writer);
    let reader = m.again_by(&THERE, "reader", &[]);
    let before = link_bytes();
    assert!(read_with_late_start(&m, &reader.point.join("file")) == data);
    let read = link_bytes() - before;
    let once = file_bytes..=file_bytes * 12 / 10;
    assert!(once.contains(&written) && once.contains(&read), "{written} to write, {read} to read: {once:?}");
    drop(reader);
    read_unsealed_file(&m, &data[..64 << 10]);
}

/// On a fast link, `open` requests the data of such a file in advance, and discards it if it comes late.
fn read_unsealed_file(m: &MountedCluster, data: &[u8]) {
    m.runtime.block_on(async { m.client.appender(b"/unsealed").await?.append(data).await }).unwrap();
    let reader = m.again_by(&THERE, "other", &[]);
    let before = link_bytes();
    assert!(fs::read(reader.point.join("unsealed")).unwrap() == data);
    // The handshakes of new connections weigh much beside so little data.
    let read = link_bytes() - before;
    assert!(read < 2 * data.len(), "{read} to read {} bytes", data.len());
}

fn check_link(mbit: u32, file_bytes: usize) {
    if require(&[Need::Fuse, Need::Program("tc"), Need::Program("nsenter")]) && prepare_network() {
        write_and_read_behind(mbit, file_bytes);
    }
}

#[test]
fn each_byte_crosses_a_link_of_10_mbit_once() {
    check_link(10, 3 << 20);
}

#[test]
fn each_byte_crosses_a_link_of_1_mbit_once() {
    check_link(1, 512 << 10);
}

#[test]
fn many_streams_on_a_full_link_are_named_as_an_overload_until_they_end() {
    if !(require(&[Need::Program("tc"), Need::Program("nsenter")]) && prepare_network()) {
        return;
    }
    add_link(8);
    let c = TestCluster::start_by(&cairn(), Spec { bind: [10, 77, 0, 1].into(), ..Spec::small(1, 3) });
    // The link needs 100 s to carry this to all readers.
    c.runtime.block_on(c.client.write("/file", &vec![7; 8 << 20])).unwrap();
    let mut read = Command::new(THERE[0]);
    read.arg(THERE[1]).arg(cairn()).arg("--cluster").arg(c.cluster.dir()).args(["cat", "/file"]);
    let readers = [(); 12].map(|()| read.stdout(Stdio::null()).spawn().unwrap());

    let link = "a link between clients and cs";
    let found = problems(&c, |found| {
        found.get("OVERLOADED").is_some_and(|it| it["items"].to_string().contains(link))
    });
    assert!(found["OVERLOADED"]["items"].to_string().contains(" at 10.77.0.2 with 100 %"), "{found:?}");

    let http = c.cluster.master_config("m1").unwrap().http.unwrap();
    let shows = |path, text| get(&http, path).is_some_and(|(_, page)| page.contains(text));
    until("no metric names the link", || shows("/metrics", "cairn_cluster_overloaded{resource=\"link\"} 1"));
    until("the dashboard does not name the link", || shows("/", "A link is full"));
    until("no event names the link", || String::from_utf8_lossy(&c.ok(&["admin", "events"])).contains(link));

    for mut reader in readers {
        reader.kill().and_then(|()| reader.wait()).unwrap();
    }
    problems(&c, |found| !found.contains_key("OVERLOADED"));
}
