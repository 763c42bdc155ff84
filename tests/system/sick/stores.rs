//! What health says of a chunkserver without descriptors, and of a disk that has damaged data.

use crate::faults::corruption::damage_data;
use crate::faults::health::{problems, reported};
use crate::faults::replicas::wait_for_replicas;
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::collections::BTreeMap;
use std::net::TcpStream;
use std::time::Instant;

#[test]
fn a_chunkserver_without_descriptors_says_so_and_returns_by_itself() {
    let c = TestCluster::start(1, 3);
    c.ok(&["admin", "accept-size"]);
    c.ok(&["append", "/file", "one"]);
    let store = c.cluster.store("cs1").unwrap().unwrap();
    let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
    let addr = stores.iter().find(|info| info.store == store).unwrap().addr;
    let worker = Pid::from_raw(c.cluster.worker_pid("cs1").unwrap() as i32).unwrap();
    let limit = |files| {
        prlimit(Some(worker), Resource::Nofile, Rlimit { current: Some(files), maximum: Some(1024) })
            .unwrap();
    };

    let began = Instant::now();
    limit(1);
    let _callers = [(); 2].map(|()| TcpStream::connect(addr).unwrap());
    let found = problems(&c, |found| found.keys().eq(["STORE_NO_DESCRIPTORS"]));
    let problem = &found["STORE_NO_DESCRIPTORS"];
    assert!(problem["items"][0].as_str().unwrap().starts_with(&format!("{store} of ")), "{problem}");
    let warnings = c.log("cs1").matches("cannot accept a connection").count() as u64;
    assert!(warnings > 0 && warnings <= 1 + began.elapsed().as_secs() / 60, "{}", c.log("cs1"));

    limit(1024);
    problems(&c, BTreeMap::is_empty);
}

#[test]
fn a_warning_of_damage_outlasts_a_crash_of_all_servers() {
    let mut c = TestCluster::start_with(1, 3, "scrub_period_s = 2\n");
    c.runtime.block_on(c.client.write("/file", &seeded(3_000_000, 9))).unwrap();
    wait_for_replicas(&c);
    c.cluster.stop_server("cs1").unwrap();
    let data = c.cluster.dir().join("cs1/data");
    damage_data(&data);
    let earlier = c.log("cs1");
    c.cluster.start("cs1").unwrap();
    // Wait for the repair, so that the scrub cannot find the same damage again.
    c.copied("cs1", &earlier);
    until("the store does not save its faults", || data.join("faults").exists());
    assert!(!c.cluster.dir().join("cs2/data/faults").exists());

    for name in ["m1", "cs1", "cs2", "cs3"] {
        c.cluster.kill(name).unwrap();
    }
    c.cluster.start_all().unwrap();
    c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    until("the warning is forgotten", || reported(&c).contains_key("CORRUPTION"));
    let events = String::from_utf8(c.ok(&["admin", "events"])).unwrap();
    assert!(!events.contains("(CORRUPTION);"), "{events}");
}
