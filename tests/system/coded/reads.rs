//! Reads of coded files while servers are dead or silent.

use crate::support::cairn;
use crate::support::coded::{MIB, archive_with, letters};
use crate::support::gateway::{request, start_gateway};
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::{TestCluster, connect};
use client::Config;
use ops::cluster::signal;
use ops::erasure;
use std::process::Command;
use std::time::Duration;

#[test]
fn commands_mounts_and_s3_read_while_two_servers_are_dead_or_silent() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let mut m = MountedCluster::of(&erasure::spec(1), &[]);
    let data = letters(7 * MIB + 4321, 1);
    let chunks = m.runtime.block_on(archive_with(&m.client, &data));
    let servers = erasure::servers(&m.cluster, &chunks[0]).unwrap();
    let (_gateway, addr) = start_gateway(&m.cluster, &m.runtime, &m.client);
    // Each strip is missing once: two with data, or one with data and either parity.
    for (positions, are_silent) in [([0, 1], true), ([2, 4], false), ([3, 5], true), ([1, 3], false)] {
        let what = format!("strips {positions:?}, silent: {are_silent}");
        let names = positions.map(|position| &servers[position]);
        for name in names {
            if are_silent {
                signal(m.cluster.worker_pid(name).unwrap(), "STOP").unwrap()
            } else {
                m.cluster.kill(name).unwrap()
            }
        }
        assert!(m.runtime.block_on(m.client.read("/archive/f")).unwrap() == data, "{what}");
        let local = m.point.with_file_name(format!("got{}{}", positions[0], positions[1]));
        let mut get = Command::new(cairn());
        get.arg("--cluster").arg(m.cluster.dir()).args(["get", "/archive/f"]).arg(&local);
        assert!(get.status().unwrap().success() && std::fs::read(&local).unwrap() == data, "{what}");
        // The kernel has cached nothing of a new mount.
        let mount = m.again(&format!("{}{}", positions[0], positions[1]), &[]);
        assert!(std::fs::read(mount.point.join("archive/f")).unwrap() == data, "{what}");
        assert!(request(addr, "GET", "/archive/f", "").as_bytes().ends_with(&data), "{what}");
        for name in names {
            if are_silent {
                signal(m.cluster.worker_pid(name).unwrap(), "CONT").unwrap()
            } else {
                m.cluster.start(name).unwrap()
            }
        }
        m.runtime.block_on(m.cluster.wait_until_healthy()).unwrap();
    }
}

#[test]
fn without_three_servers_reads_say_why_they_fail_until_one_returns() {
    let mut c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let data = letters(2 * MIB, 2);
    let chunks = c.runtime.block_on(archive_with(&c.client, &data));
    let servers = erasure::servers(&c.cluster, &chunks[0]).unwrap();
    let config = Config { deadline: Duration::from_secs(2), ..c.cluster.client_config().unwrap() };
    let impatient = c.runtime.block_on(connect(config));
    for position in [0, 3, 5] {
        c.cluster.kill(&servers[position]).unwrap();
    }
    let error = c.runtime.block_on(impatient.read("/archive/f")).map(|data| data.len()).unwrap_err();
    assert!(error.to_string().contains("more than 2 of its 6 strips cannot be read"), "{error}");
    c.cluster.start(&servers[5]).unwrap();
    assert!(c.ok(&["cat", "/archive/f"]) == data);
}
