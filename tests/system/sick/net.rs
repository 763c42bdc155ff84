//! Tests of a master that has no free descriptors.

use crate::faults::masters::leader_of;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use std::net::TcpStream;

#[test]
fn a_leader_without_descriptors_says_so_hands_over_and_follows_when_it_has_some_again() {
    let c = TestCluster::start(3, 3);
    let sick = leader_of(&c.runtime, &c.client);
    let name = format!("m{sick}");
    let pid = Pid::from_raw(c.cluster.pid(&name).unwrap() as i32).unwrap();
    let none = Rlimit { current: Some(1), ..getrlimit(Resource::Nofile) };
    let usual = prlimit(Some(pid), Resource::Nofile, none).unwrap();
    let _caller = TcpStream::connect(c.cluster.master_config(&name).unwrap().listen).unwrap();
    until("the master logs no warning", || c.log(&name).contains("cannot accept connections; if"));

    c.ok(&["mkdir", "/of-a-new-client"]);
    c.runtime.block_on(c.client.mkdir(b"/of-a-connected-client", false, 0o755)).unwrap();
    assert_ne!(leader_of(&c.runtime, &c.client), sick);

    prlimit(Some(pid), Resource::Nofile, usual).unwrap();
    until("the master cannot lead again", || {
        leader_of(&c.runtime, &c.client) == sick
            || c.cairn(&["admin", "master", "transfer", &sick.to_string()]).status.success()
    });
}
