//! All masters are lost, and a new one starts from a backup that knows less of the strips than the stores.

use crate::faults::master_recovery::{configure_new_master, recover_with};
use crate::support::cairn;
use crate::support::coded::{MIB, code, make_archive};
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use client::Client;
use common::Feature;
use ops::cluster::{Spec, signal};
use ops::erasure;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::Command;

#[derive(Clone, Copy, PartialEq)]
enum Taken {
    Before,
    During,
    After,
}

/// Converts files until each store has taken part. Soon after their start, the masters do not know that they
/// can.
async fn involve_all_stores(client: &Client) {
    client.mkdir(b"/first", false, 0o755).await.unwrap();
    let mut stores = BTreeSet::new();
    for n in 0..50 {
        let path = format!("/first/{n}");
        client.write(&path, &seeded(MIB, n)).await.unwrap();
        stores.extend(erasure::chunks(client, path.as_bytes()).await.unwrap().remove(0).members);
        erasure::encode_now(client, b"/first").await.unwrap();
        stores.extend(erasure::wait_until_coded(client, path.as_bytes()).await.unwrap().remove(0).members);
        if stores.len() == 7 {
            return;
        }
    }
    panic!("only {stores:?} get data");
}

/// One file stays coded. The other one gets replicas again in one of its chunks.
fn recover_from_backup(taken: Taken) {
    let mut c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let backup = c.scratch().join("backup");
    let back_up_if = |c: &TestCluster, now: Taken| {
        if now == taken {
            c.ok(&["admin", "backup", backup.to_str().unwrap()]);
        }
    };
    let kept = seeded(3 * MIB + 17, 1);
    let mut changed = seeded(4 * MIB, 2);
    c.runtime.block_on(async {
        if taken == Taken::During {
            involve_all_stores(&c.client).await;
        }
        make_archive(&c.client).await;
        c.client.write("/archive/kept", &kept).await.unwrap();
        c.client.write("/archive/changed", &changed).await.unwrap();
    });
    back_up_if(&c, Taken::Before);

    // No job can end while the stores are paused, and their leases last long enough for one to begin.
    let workers =
        c.cluster.chunkservers().unwrap().into_iter().map(|name| c.cluster.worker_pid(&name).unwrap());
    let paused: Vec<u32> = workers.filter(|_| taken == Taken::During).collect();
    c.runtime.block_on(erasure::encode_now(&c.client, b"/archive")).unwrap();
    paused.iter().for_each(|pid| signal(*pid, "STOP").unwrap());
    if taken == Taken::During {
        until("no job begins", || c.runtime.block_on(c.client.admin().erasure(b"/")).unwrap().jobs > 0);
    }
    back_up_if(&c, Taken::During);
    paused.iter().for_each(|pid| signal(*pid, "CONT").unwrap());

    for path in ["/archive/kept", "/archive/changed"] {
        c.runtime.block_on(code(&c.client, path));
    }
    back_up_if(&c, Taken::After);
    c.runtime.block_on(async {
        c.client.admin().set_erasure(b"/archive", None).await.unwrap();
        c.client.write_at(b"/archive/changed", 9, b"new").await.unwrap();
    });
    changed[9..12].copy_from_slice(b"new");

    c.cluster.kill("m1").unwrap();
    let credential = c.cluster.dir().join("m1/data/credential.toml");
    let (done, said) = recover_with(&configure_new_master(&c, 0), &backup, Some(&credential));
    assert!(done, "{said}");
    c.cluster.start("m4").unwrap();
    c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    assert!(c.ok(&["cat", "/archive/changed"]) == changed, "{said}");
    assert_eq!(c.cairn(&["ls", "/lost+found"]).stdout, b"", "{said}");

    let chunks = c.runtime.block_on(erasure::chunks(&c.client, b"/archive/kept")).unwrap();
    assert!(chunks.iter().all(|config| config.code().is_some()), "{chunks:?}");
    c.ok(&["append", "/archive/changed", "more"]);
    for name in &erasure::servers(&c.cluster, &chunks[0]).unwrap()[..2] {
        c.cluster.kill(name).unwrap();
    }
    assert!(c.ok(&["cat", "/archive/kept"]) == kept, "{said}");
}

#[test]
fn files_are_whole_after_a_recovery_from_before_their_conversion() {
    recover_from_backup(Taken::Before);
}

#[test]
fn files_are_whole_after_a_recovery_from_during_their_conversion() {
    recover_from_backup(Taken::During);
}

#[test]
fn files_are_whole_after_a_recovery_from_after_their_conversion() {
    recover_from_backup(Taken::After);
}

/// With two of four servers drained, an overwritten chunk gets only two replicas. Both are lost with the master.
/// Returns what the recovery reports.
fn recover_without_the_overwrite(rules: u16) -> Value {
    let mut c = TestCluster::start_prepared(&cairn(), Spec::small(1, 4), |cluster| {
        let config = cluster.config_path("m1");
        let others = std::fs::read_to_string(&config).unwrap();
        std::fs::write(config, format!("rules = {rules}\n{others}")).unwrap();
    });
    let backup = c.scratch().join("backup");
    c.runtime.block_on(c.client.write("/f", &seeded(MIB, 1))).unwrap();
    c.ok(&["admin", "policy", "/", "--erasure", "2+2", "--after", "0"]);
    c.runtime.block_on(erasure::wait_until_coded(&c.client, b"/f")).unwrap();
    c.ok(&["admin", "policy", "/", "--erasure", "2+2", "--after", "7d"]);
    for name in ["cs1", "cs2"] {
        c.ok(&["admin", "drain", name]);
    }
    c.ok(&["admin", "backup", backup.to_str().unwrap()]);
    c.runtime.block_on(c.client.write_at(b"/f", 0, b"acknowledged")).unwrap();

    let mut recover = Command::new(cairn());
    recover
        .args(["--json", "master", "--config"])
        .arg(configure_new_master(&c, 0))
        .arg("--recover")
        .arg(backup);
    recover.arg("--credential").arg(c.cluster.dir().join("m1/data/credential.toml"));
    c.cluster.kill("m1").unwrap();
    for name in ["cs3", "cs4"] {
        recover.args(["--accept-loss", &c.cluster.store(name).unwrap().unwrap().to_string()]);
        c.cluster.kill(name).unwrap();
    }
    let out = recover.output().unwrap();
    let said = String::from_utf8(out.stdout).unwrap();
    serde_json::from_str(said.lines().last().unwrap_or_default())
        .unwrap_or_else(|_| panic!("{said}{}", String::from_utf8_lossy(&out.stderr)))
}

/// Before `Feature::NeedlessCopies` the old strips stay, as they still do on stores that miss their deletion.
#[test]
fn a_recovery_lists_a_file_whose_strips_were_overwritten_on_stores_that_are_lost() {
    let done = recover_without_the_overwrite(Feature::NeedlessCopies.version() - 1);
    assert_eq!(json!([done["outdated"], done["missing"]]), json!([["/f"], ["/f"]]), "{done}");
}

#[test]
fn a_recovery_lists_a_file_whose_overwritten_strips_are_being_deleted() {
    let done = recover_without_the_overwrite(Feature::NeedlessCopies.version());
    assert_eq!(done["missing"], json!(["/f"]), "{done}");
}
