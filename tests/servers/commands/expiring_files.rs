//! Commands that bring old files into a bucket with lifecycle rules.

use crate::support::test_cluster::TestCluster;
use common::wire::objects::lifecycle::{Expiration, LifecycleRule, ObjectFilter};
use std::fs::File;
use std::time::{Duration, SystemTime};

#[test]
fn a_command_warns_once_if_a_rule_is_about_to_delete_its_files() {
    let c = TestCluster::smallest();
    let dir = c.scratch();
    std::fs::create_dir_all(dir.join("tree/b/logs")).unwrap();
    // The files of the tree last until midnight, so that the commands still find them.
    for (name, days) in [("young", 20), ("old", 40), ("tree/b/logs/1", 30), ("tree/b/logs/2", 30)] {
        let time = SystemTime::now() - Duration::from_secs(days * 24 * 3600);
        File::create(dir.join(name)).unwrap().set_modified(time).unwrap();
    }
    let rule = |is_enabled, filter| {
        let expiration = Some(Expiration::AfterDays(30));
        LifecycleRule { id: "month".into(), is_enabled, filter, expiration, ..Default::default() }
    };
    let rules = vec![
        rule(false, ObjectFilter::default()),
        rule(true, ObjectFilter { tags: vec![("a".into(), "b".into())], ..Default::default() }),
        rule(true, ObjectFilter { longer_than: Some(10), ..Default::default() }),
        rule(true, ObjectFilter { prefix: Some("logs/".into()), ..Default::default() }),
    ];
    c.ok(&["mkdir", "-p", "/b/logs"]);
    c.runtime.block_on(c.client.bucket(b"/b").set_lifecycle(rules)).unwrap();
    for (command, warnings) in [
        ("put young /b/logs/young", 0),
        ("put old /b/old", 0),
        ("put -r tree /tree", 0),
        ("put old /b/logs/old", 1),
        ("put -r tree /b/logs/put", 1),
        ("put -r tree/b /", 1),
        ("cp /b/old /copy", 0),
        ("cp -r /tree /b/logs/copied", 1),
        ("ln /copy /b/logs/linked", 1),
        ("mv /b/old /b/logs/renamed", 1),
        ("mv /tree /b/tree", 0),
        ("mv /b/tree /b/logs/moved", 1),
    ] {
        let out = c.within(dir, &Vec::from_iter(command.split(' '))).output().unwrap();
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(out.status.success(), "{command}: {said}");
        assert_eq!(said.matches("rule \"month\" of /b deletes").count(), warnings, "{command}: {said}");
    }
}
