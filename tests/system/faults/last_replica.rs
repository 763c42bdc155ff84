//! Tests servers that never return and are not declared lost: their replicas are replaced by copies of the
//! last live one.

use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, within};
use common::StoreId;
use std::time::Duration;

#[test]
fn the_last_live_replica_is_copied_and_the_file_goes_on() {
    let mut c = TestCluster::start(1, 5);
    c.ok(&["mkdir", "/two"]);
    c.ok(&["admin", "policy", "/two", "--replication", "2", "--trash", "off"]);
    let members = |c: &TestCluster, path: &str| -> Vec<StoreId> {
        let chunk = c.ok(&["--json", "admin", "chunks", path]);
        let chunk: serde_json::Value = serde_json::from_slice(&chunk).unwrap();
        let replicas = chunk["replicas"].as_array().unwrap();
        replicas.iter().map(|r| StoreId(r["store"].as_u64().unwrap() as u32)).collect()
    };
    c.ok(&["append", "/three", "one"]);
    // Two of the three stores of this file are killed. Of each file in `/two`, one replica is on them: of one
    // file the primary, of the other the secondary.
    let victims = members(&c, "/three")[1..].to_vec();
    let mut led = None;
    let mut followed = None;
    for n in 0..200 {
        let path = format!("/two/{n}");
        c.ok(&["append", &path, "one"]);
        match members(&c, &path)[..] {
            [a, b] if victims.contains(&a) && !victims.contains(&b) => led = Some(path),
            [a, b] if victims.contains(&b) && !victims.contains(&a) => followed = Some(path),
            _ => drop(c.ok(&["rm", &path])),
        }
        if led.is_some() && followed.is_some() {
            break;
        }
    }
    let files = ["/three".to_string(), led.expect("200 files"), followed.expect("200 files")];
    let names: Vec<String> = (1..=5).map(|n| format!("cs{n}")).collect();
    for name in names {
        if victims.contains(&c.cluster.store(&name).unwrap().unwrap()) {
            c.cluster.kill(&name).unwrap();
        }
    }
    // A write during the repair succeeds in the end.
    for path in &files {
        within(Duration::from_secs(120), || {
            ensure(c.cairn(&["append", path, "two"]).status.success(), || {
                format!("{path} stays as it is: {:?}", c.cairn(&["admin", "repair"]))
            })
        });
    }
    c.ok(&["admin", "repair", "--wait"]);
    for path in &files {
        let now = members(&c, path);
        assert!(now.iter().all(|m| !victims.contains(m)), "{path}: {now:?}");
        let said = String::from_utf8(c.ok(&["cat", path])).unwrap();
        // A failed append was repeated as a new one, so its record can be there more than once.
        assert!(
            said.starts_with("one") && said[3..].replace("two", "").is_empty() && said.len() > 3,
            "{said}"
        );
    }
}
