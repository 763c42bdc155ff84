//! Tests of masters that are started from an older copy of their directory.

use crate::faults::master_recovery::{configure_new_master, recover};
use crate::faults::masters::leader_of;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until};
use crate::tools::stalls::repeat_after_stall;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

fn copy(from: &Path, to: &Path) {
    let done = Command::new("cp").arg("-a").arg("--sparse=always").arg(from).arg(to).status().unwrap();
    assert!(done.success());
}

/// Exchanges a directory with its copy.
fn exchange(dir: &Path, copy: &Path) {
    let aside = dir.with_extension("aside");
    std::fs::rename(dir, &aside).unwrap();
    std::fs::rename(copy, dir).unwrap();
    std::fs::rename(aside, copy).unwrap();
}

/// Creates directories until the stores have certainly checked the log again. They do so every second, but
/// only five seconds after they last saw that the masters do not support it yet.
fn make_names(c: &TestCluster) {
    let began = Instant::now();
    for n in 0.. {
        c.ok(&["mkdir", &format!("/made{n}")]);
        if began.elapsed() > Duration::from_secs(8) {
            break;
        }
    }
}

/// The copy lacks only new names. No chunk or lease is newer than the copy.
#[test]
fn stores_do_not_follow_a_master_that_lost_acknowledged_changes() {
    let mut c = TestCluster::start(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    let local = c.cluster.dir().join("local");
    std::fs::write(&local, "bytes").unwrap();
    c.ok(&["put", local.to_str().unwrap(), "/file"]);
    let data = c.cluster.dir().join("m1/data");
    let old = c.cluster.dir().join("m1/old");
    c.cluster.kill("m1").unwrap();
    copy(&data, &old);
    c.cluster.start("m1").unwrap();
    make_names(&c);
    let session = |c: &TestCluster| {
        let text = std::fs::read_to_string(c.cluster.dir().join("cs1/data/masters.toml")).unwrap();
        text.lines().find(|line| line.starts_with("session")).unwrap().to_owned()
    };
    let newest = session(&c);

    c.cluster.kill("m1").unwrap();
    exchange(&data, &old);
    c.cluster.start("m1").unwrap();
    until("the store does not notice that changes are lost", || {
        c.log("cs1").contains("their log lacks entry")
    });
    until("the master does not log it", || {
        c.log("m1").contains("this master lacks changes that were acknowledged")
    });
    until("the master still counts the store as live", || {
        c.runtime.block_on(c.client.admin().status()).is_ok_and(|status| status.stores == (1, 0))
    });

    // The outdated master has granted leases with higher numbers. A store that remembered one would refuse
    // the newest master until that has granted as many.
    until("the store does not register again", || c.log("cs1").matches("their log lacks entry").count() > 3);
    assert_eq!(session(&c), newest);
    // The stores follow the newest directory again.
    c.cluster.kill("m1").unwrap();
    exchange(&data, &old);
    c.cluster.start("m1").unwrap();
    until("the store does not follow the newest", || c.cairn(&["cat", "/file"]).stdout == b"bytes");
    c.ok(&["stat", "/made0"]);
}

#[test]
fn a_follower_that_lost_acknowledged_entries_gets_them_again() {
    // After a stall another master may lead.
    repeat_after_stall(|_| restore_an_old_copy_of_a_follower());
}

fn restore_an_old_copy_of_a_follower() -> Result<(), String> {
    let mut c = TestCluster::start(3, 1);
    let leader = leader_of(&c.runtime, &c.client);
    let name = if leader == 3 { "m2" } else { "m3" };
    let data = c.cluster.dir().join(name).join("data");
    let old = c.cluster.dir().join(name).join("old");
    let has_all = |c: &TestCluster| {
        let status: serde_json::Value =
            serde_json::from_slice(&c.cairn(&["--json", "admin", "status"]).stdout).unwrap();
        let applied = |n: usize| status["masters"][n]["applied"].as_u64();
        applied(0).is_some() && applied(0) == applied(1) && applied(1) == applied(2)
    };
    c.cluster.kill(name).unwrap();
    copy(&data, &old);
    c.cluster.start(name).unwrap();
    (0..20).for_each(|n| drop(c.ok(&["mkdir", &format!("/made{n}")])));
    until("the master does not follow the leader", || has_all(&c));

    c.cluster.kill(name).unwrap();
    exchange(&data, &old);
    c.cluster.start(name).unwrap();
    until("the master does not get the lost entries", || has_all(&c));
    c.ok(&["mkdir", "/after"]);
    until("a master has stopped", || has_all(&c));
    assert_eq!(c.cluster.take_exited(), None);
    ensure(leader_of(&c.runtime, &c.client) == leader, || "the leader has stopped leading".into())
}

/// One master was away for a while, and another one was restored from an old image of its disk. Together they
/// elect a leader that lacks acknowledged changes, perhaps in a term that had one already.
#[test]
fn changes_that_only_one_of_three_masters_has_can_be_recovered() {
    let mut c = TestCluster::start(3, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    let data = c.cluster.dir().join("m2/data");
    let old = c.cluster.dir().join("m2/old");
    ["m3", "m2", "m1"].iter().for_each(|name| c.cluster.kill(name).unwrap());
    copy(&data, &old);
    ["m1", "m2"].iter().for_each(|name| c.cluster.start(name).unwrap());
    make_names(&c);

    ["m1", "m2"].iter().for_each(|name| c.cluster.kill(name).unwrap());
    exchange(&data, &old);
    ["m2", "m3"].iter().for_each(|name| c.cluster.start(name).unwrap());
    until("the store does not notice that changes are lost", || {
        c.log("cs1").contains("these masters have forgotten what they told this store")
    });
    assert!(!c.cairn(&["stat", "/made0"]).status.success());

    // What docs/backup.md says.
    ["m2", "m3"].iter().for_each(|name| c.cluster.kill(name).unwrap());
    let config = configure_new_master(&c, 0);
    let (done, said) = recover(&config, &c.cluster.dir().join("m1/data"));
    assert!(done, "{said}");
    c.cluster.start("m4").unwrap();
    until("the changes are not there again", || c.cairn(&["stat", "/made0"]).status.success());
}
