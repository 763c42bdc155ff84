//! Servers with an SSD and a hard disk each.

use crate::HANG;
use crate::support::cairn;
use crate::support::coded::MIB;
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, within};
use ops::cluster::Spec;
use std::collections::BTreeMap;

/// The file `/f` is on the SSDs.
fn cluster_with(servers: u32, data: &[u8]) -> TestCluster {
    let c = TestCluster::start_prepared(&cairn(), Spec::small(1, servers), |cluster| {
        for name in cluster.chunkservers().unwrap() {
            std::fs::create_dir(cluster.dir().join(&name).join("slow")).unwrap();
            let text = std::fs::read_to_string(cluster.config_path(&name)).unwrap();
            let disks = "data = ['data', 'slow']\nlabels = { data = 'ssd', slow = 'hdd' }";
            std::fs::write(cluster.config_path(&name), text.replace(r#"data = ["data"]"#, disks)).unwrap();
        }
    });
    within(HANG, || {
        let servers_with_labels = String::from_utf8(c.ok(&["admin", "servers"])).unwrap();
        let counts = ["(ssd)", "(hdd)"].map(|label| servers_with_labels.matches(label).count());
        ensure(counts == [servers as usize; 2], || servers_with_labels)
    });
    c.ok(&["admin", "policy", "/", "--label", "ssd"]);
    c.runtime.block_on(c.client.create_with(b"/f", data)).unwrap();
    assert_eq!(labels(&c), ["ssd"; 3]);
    c
}

/// The labels of the stores of that file.
fn labels(c: &TestCluster) -> Vec<String> {
    c.runtime.block_on(async {
        let all: BTreeMap<_, _> = c.client.admin().tiers(b"/").await.unwrap().labels.into_iter().collect();
        let layout = c.client.layout(c.client.lookup(b"/f").await.unwrap().file).await.unwrap();
        layout.chunks()[0].config.members.iter().map(|store| all[store].clone()).collect()
    })
}

#[track_caller]
fn wait_for_labels(c: &TestCluster, wanted: &[&str]) {
    within(HANG, || {
        let found = labels(c);
        ensure(found == wanted, || format!("{found:?}"))
    });
}

#[test]
fn a_cold_file_moves_to_the_hard_disks_of_its_servers_and_follows_a_new_policy() {
    let data = seeded(3 * MIB, 1);
    let c = cluster_with(3, &data);
    c.ok(&["admin", "policy", "/", "--cold-label", "hdd", "--after", "1s"]);
    wait_for_labels(&c, &["hdd"; 3]);
    let said =
        c.ok(&["--json", "admin", "policy", "/", "--cold-label", "", "--replication", "2", "--existing"]);
    let said: serde_json::Value = serde_json::from_slice(&said).unwrap();
    assert!(said["existing_files"] == 1 && said["cold_label"].is_null(), "{said}");
    wait_for_labels(&c, &["ssd"; 2]);
    assert!(c.ok(&["cat", "/f"]) == data);
}

#[test]
fn with_six_servers_a_cold_file_is_coded_on_the_hard_disks() {
    let data = seeded(3 * MIB, 2);
    let c = cluster_with(6, &data);
    c.ok(&["admin", "policy", "/", "--cold-label", "hdd", "--erasure", "4+2", "--after", "1s"]);
    wait_for_labels(&c, &["hdd"; 6]);
    assert!(c.ok(&["cat", "/f"]) == data);
}

#[test]
fn a_label_in_one_rack_gets_a_warning() {
    let c = cluster_with(3, b"data");
    let rack = c.runtime.block_on(c.client.admin().stores()).unwrap().remove(0).rack;
    for (label, warns) in [("hdd", false), (&rack, true)] {
        let output = c.cairn(&["admin", "policy", "/", "--cold-label", label]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && said.contains("the loss of that rack") == warns, "{said}");
    }
}

#[test]
fn more_replicas_than_fit_are_refused_before_the_policy_changes() {
    // These stores are nearly full at 96 MiB.
    let c = TestCluster::start_with(1, 2, "capacity_bytes = 201326592\n");
    c.ok(&["admin", "policy", "/", "--replication", "1", "--chunk-mib", "4"]);
    c.runtime.block_on(c.client.write("/f", vec![1; 132 * MIB])).unwrap();
    within(HANG, || {
        let used: u64 =
            c.runtime.block_on(c.client.admin().stores()).unwrap().iter().map(|store| store.used).sum();
        ensure(used > 100 * MIB as u64, || format!("the stores have reported {used} bytes"))
    });
    c.refused(
        c.scratch(),
        &["admin", "policy", "/", "--replication", "2", "--existing"],
        "nothing was changed",
    );
    assert_eq!(c.runtime.block_on(c.client.admin().policy(b"/")).unwrap().replication, Some(1));
    c.ok(&["admin", "policy", "/", "--replication", "1", "--existing"]);
}
