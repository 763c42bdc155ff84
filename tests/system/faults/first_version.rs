//! The state machine version with which a new cluster serves its first request, and what holds it.

use crate::support::test_cluster::connect;
use crate::support::wait::until;
use crate::support::{cairn, runtime};
use common::Rules;
use ops::cluster::{Cluster, Security, Spec};
use tempfile::TempDir;

const LATEST: u16 = Rules::LATEST.0;

/// Three masters that have never run.
fn new_cluster(dir: &TempDir, security: Security) -> Cluster {
    let spec = Spec { security, ..Spec::small(3, 1) };
    Cluster::open(&dir.path().join("c"), &spec, &cairn()).unwrap()
}

/// Starts masters, and returns the version that is in effect when they have made a change.
fn version_after_start(cluster: &mut Cluster, masters: &[&str]) -> u16 {
    for master in masters {
        cluster.start(master).unwrap();
    }
    runtime().block_on(async {
        let client = connect(cluster.client_config().unwrap()).await;
        client.mkdir(b"/first", true, 0o755).await.unwrap();
        client.admin().status().await.unwrap().rules.0
    })
}

#[test]
fn a_new_cluster_begins_at_the_latest_version() {
    for security in [Security::Open, Security::Closed] {
        let dir = TempDir::new().unwrap();
        let mut cluster = new_cluster(&dir, security);
        assert_eq!(version_after_start(&mut cluster, &["m1", "m2", "m3"]), LATEST, "{security:?}");
    }
}

#[test]
fn a_new_cluster_begins_at_the_version_that_one_master_allows() {
    let dir = TempDir::new().unwrap();
    let mut cluster = new_cluster(&dir, Security::Closed);
    let config = cluster.config_path("m3");
    let others = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, format!("rules = {}\n{others}", LATEST - 1)).unwrap();
    assert_eq!(version_after_start(&mut cluster, &["m1", "m2", "m3"]), LATEST - 1);
}

#[test]
fn a_new_cluster_serves_without_a_master_and_assumes_nothing_of_its_version() {
    let dir = TempDir::new().unwrap();
    let mut cluster = new_cluster(&dir, Security::Open);
    assert_eq!(version_after_start(&mut cluster, &["m1", "m2"]), 0);

    cluster.start("m3").unwrap();
    until("the masters keep the old version", || version_after_start(&mut cluster, &[]) == LATEST);
}

#[test]
fn the_limit_of_a_removed_master_outlasts_restarts_until_the_others_name_a_version() {
    let dir = TempDir::new().unwrap();
    let mut cluster = new_cluster(&dir, Security::Closed);
    let home = cluster.dir().to_owned();
    let rest = ["m1", "m2"];
    let set_rules = |name: &str, rules: u16| {
        let config = home.join(name).join("config.toml");
        let others = std::fs::read_to_string(&config).unwrap();
        std::fs::write(&config, format!("rules = {rules}\n{others}")).unwrap();
    };
    set_rules("m3", LATEST - 1);
    assert_eq!(version_after_start(&mut cluster, &["m1", "m2", "m3"]), LATEST - 1);
    until("the limit is not saved", || {
        rest.iter().all(|name| home.join(name).join("data/rules-of-others").exists())
    });
    cluster.kill("m3").unwrap();
    runtime().block_on(async {
        connect(cluster.client_config().unwrap()).await.admin().remove_master(3).await.unwrap()
    });

    // A cluster without stores serves only after its leader has chosen the version.
    rest.iter().for_each(|name| cluster.kill(name).unwrap());
    assert_eq!(version_after_start(&mut cluster, &rest), LATEST - 1);

    for name in rest {
        cluster.kill(name).unwrap();
        set_rules(name, LATEST);
    }
    assert_eq!(version_after_start(&mut cluster, &rest), LATEST);
}
