//! What administrators are told right after failures.

use crate::HANG;
use crate::faults::masters::leader_of;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use crate::tools::stalls::repeat_after_stall;
use common::{ServerId, StoreId};
use ops_drills::drill::{FileSystem, LoopDisk};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Stops servers at the same time, as users do.
fn terminate(c: &mut TestCluster, names: &[&str]) {
    for name in names {
        ops::cluster::signal(c.cluster.pid(name).unwrap(), "TERM").unwrap();
    }
    for _ in names {
        within(HANG, || ensure(c.cluster.take_exited().is_some(), || format!("{names:?} do not stop")));
    }
}

/// Whether a command exits with 0, and its output.
fn told(c: &TestCluster, args: &[&str]) -> (bool, String) {
    let out = c.cairn(args);
    (out.status.success(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
}

/// Checks the outcome and the output of a command that waits only a moment for each master.
#[track_caller]
fn tells(c: &TestCluster, args: &[&str], is_expected: impl Fn(bool, &str) -> bool) {
    repeat_after_stall(|_| {
        let (is_well, said) = told(c, args);
        if is_expected(is_well, &said) { Ok(()) } else { Err(said) }
    });
}

#[test]
fn status_and_repair_count_live_replicas_and_tell_when_there_is_no_majority() {
    let mut c = TestCluster::start(3, 3);
    c.ok(&["append", "/a", "one"]);
    c.ok(&["append", "/b", "two"]);
    let is_told = |c: &TestCluster, expected: &str| {
        // This takes a fraction of a second, unless the machine is busy.
        for command in ["status", "repair"] {
            within(HANG, || {
                let (is_well, said) = told(c, &["admin", command]);
                if !is_well && said.contains(expected) && said.contains("2 of 2 chunks") {
                    return Ok(());
                }
                Err(format!("{command}: {said}"))
            });
        }
    };
    c.ok(&["admin", "repair", "--wait"]);
    tells(&c, &["admin", "status"], |_, said| said.contains("every chunk has all its live replicas"));
    terminate(&mut c, &["cs1"]);
    is_told(&c, "2 chunks have 2 live replicas of 3");
    terminate(&mut c, &["cs2"]);
    is_told(&c, "2 chunks have 1 live replica of 3");
    terminate(&mut c, &["cs3"]);
    is_told(&c, "2 chunks have no live replica");
    let mut status = Value::Null;
    until("no leader answers", || {
        status = serde_json::from_slice(&c.cairn(&["--json", "admin", "status"]).stdout).unwrap();
        status["majority"] == true
    });
    assert_eq!((&status["degraded"], &status["healthy"]), (&2.into(), &false.into()), "{status}");
    assert_eq!(status["replicas"], serde_json::json!([{"want": 3, "live": 0, "chunks": 2}]));
    for name in ["cs1", "cs2", "cs3"] {
        c.cluster.start(name).unwrap();
    }
    c.ok(&["admin", "repair", "--wait"]);
    within(Duration::from_secs(20), || {
        let (is_well, said) = told(&c, &["admin", "status"]);
        ensure(is_well, || said)
    });

    until("`admin status` lacks the version of a master", || {
        let said = told(&c, &["admin", "status"]).1;
        said.lines().filter(|line| line.ends_with(crate::support::VERSION)).count() == 3
    });

    c.cluster.kill("m1").unwrap();
    c.cluster.kill("m3").unwrap();
    repeat_after_stall(|_| {
        let began = Instant::now();
        let (is_well, said) = told(&c, &["admin", "status"]);
        assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
        if said.contains("no master answers") {
            return Err(said);
        }
        assert!(!is_well && said.contains("no majority: 1 of 3 masters answer"), "{said}");
        assert_eq!(said.lines().filter(|line| line.ends_with("does not answer")).count(), 2, "{said}");
        Ok(())
    });
    until("only the master that answers has a version", || {
        let status: Value = serde_json::from_slice(&c.cairn(&["--json", "admin", "status"]).stdout).unwrap();
        let masters = status["masters"].as_array().unwrap();
        masters.iter().map(|master| master["version"].as_str()).eq([
            None,
            Some(crate::support::VERSION),
            None,
        ])
    });
}

/// The problems that `admin health` reports now, by their codes.
pub fn reported(c: &TestCluster) -> BTreeMap<String, Value> {
    let out = c.cairn(&["--json", "admin", "health"]);
    let objects = String::from_utf8(out.stdout).unwrap();
    let objects = objects.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let found: BTreeMap<_, _> = objects.map(|o| (o["code"].as_str().unwrap().to_owned(), o)).collect();
    let errors = String::from_utf8_lossy(&out.stderr);
    let is_burst = |problem: &Value| problem["code"] == "OVERLOADED" && problem["ms"].as_u64() < Some(60_000);
    assert_eq!(out.status.success(), found.values().all(is_burst), "{errors}");
    found
}

/// Waits until the reported problems are as expected, and returns them.
pub fn problems(
    c: &TestCluster,
    is_expected: impl Fn(&BTreeMap<String, Value>) -> bool,
) -> BTreeMap<String, Value> {
    // Another master may begin to lead, and count the minute again.
    within(Duration::from_secs(180), || {
        let found = reported(c);
        if is_expected(&found) {
            return Ok(found);
        }
        Err(format!("{found:?}; {}", told(c, &["admin", "status"]).1))
    })
}

/// The problems that the leading master exports, by code, with their severity.
fn exported(c: &TestCluster) -> BTreeMap<String, String> {
    let masters = c.cluster.names().unwrap().into_iter().filter(|name| name.starts_with('m'));
    let pages = masters.filter_map(|name| {
        crate::faults::metrics::get(&c.cluster.master_config(&name).unwrap().http?, "/metrics")
    });
    let labels = |line: &str| {
        let (code, severity) =
            line.strip_prefix("cairn_health_problems{code=\"")?.split_once("\",severity=\"")?;
        Some((code.to_owned(), severity.split_once('"')?.0.to_owned())).filter(|(code, _)| !code.is_empty())
    };
    pages.flat_map(|(_, page)| page.lines().filter_map(labels).collect::<Vec<_>>()).collect()
}

/// The store with the only replica of a file.
fn only_store(c: &TestCluster, path: &str) -> StoreId {
    let chunk: Value = serde_json::from_slice(&c.ok(&["--json", "admin", "chunks", path])).unwrap();
    StoreId(chunk["replicas"][0]["store"].as_u64().unwrap() as u32)
}

/// Gives `cs3` another store on a disk of its own, and returns the id of that store.
fn add_disk(c: &mut TestCluster, disk: &LoopDisk) -> StoreId {
    let data = disk.path().join("data");
    std::fs::create_dir(&data).unwrap();
    let config = c.cluster.config_path("cs3");
    let text = std::fs::read_to_string(&config).unwrap();
    // The test kills this server twice later on, and a third crash would count as flapping.
    c.cluster.stop_server("cs3").unwrap();
    std::fs::write(&config, text.replace("data = [\"data\"", &format!("data = [\"data\", {data:?}")))
        .unwrap();
    c.cluster.start("cs3").unwrap();
    let mut id = None;
    until("the new store does not register", || {
        let meta = std::fs::read_to_string(data.join("meta.toml")).unwrap_or_default();
        id = meta.lines().find_map(|line| line.strip_prefix("store = ")).and_then(|id| id.parse().ok());
        id.is_some_and(|id| id > 0)
    });
    StoreId(id.unwrap())
}

/// Restarts `cs3` after a disk has failed. It cannot read which store was there.
fn restart_without(c: &mut TestCluster, disk: &LoopDisk, store: StoreId) {
    c.cluster.kill("cs3").unwrap();
    disk.unplug().unwrap();
    c.cluster.start("cs3").unwrap();
    until("the server does not continue without the disk", || {
        let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
        stores.iter().all(|found| found.up == (found.store != store))
    });
}

#[test]
fn health_reports_what_is_wrong_and_what_to_do() {
    let dir = tempfile::TempDir::new().unwrap();
    // Declared before the cluster, so that it is dropped after it.
    let disk = require(&[Need::LoopDisks])
        .then(|| LoopDisk::new(&dir.path().join("disk"), 4 << 30, FileSystem::Ext4).unwrap());
    let mut c = TestCluster::start(3, 3);
    let on_disk = disk.as_ref().map(|disk| (disk, add_disk(&mut c, disk)));
    c.ok(&["append", "/a", "one"]);
    c.ok(&["mkdir", "/single"]);
    c.ok(&["admin", "policy", "/single", "--replication", "1"]);
    let first = c.cluster.store("cs1").unwrap().unwrap();
    let single = (0..).map(|n| format!("/single/{n}")).find(|path| {
        c.ok(&["append", path, "alone"]);
        only_store(&c, path) == first
    });
    let single = single.unwrap();
    c.ok(&["admin", "repair", "--wait"]);
    problems(&c, BTreeMap::is_empty);
    tells(&c, &["admin", "health"], |is_well, said| {
        is_well && said.starts_with("no problems: every chunk has") && said.lines().count() == 1
    });

    if let Some((disk, store)) = on_disk {
        restart_without(&mut c, disk, store);
    }
    // The last store of `cs3` is left, so this file has a replica there.
    c.ok(&["append", "/b", "two"]);
    terminate(&mut c, &["cs1", "cs2"]);
    let leader = leader_of(&c.runtime, &c.client);
    let master = format!("m{}", leader % 3 + 1);
    c.cluster.kill(&master).unwrap();
    let mut expected = vec![
        ("DATA_UNAVAILABLE", "critical", "Start cs1"),
        ("ONE_REPLICA", "critical", "Stop no other server, and start cs1, cs2"),
        ("SERVERS_FEW", "critical", "No new chunk can be placed: that takes 2 servers, up"),
        ("MASTER_DOWN", "critical", "Start the master"),
        ("STORE_DOWN", "warning", "Start the chunkserver"),
    ];
    expected.extend(on_disk.map(|_| ("DISK_FAILED", "warning", "Check the disk")));
    let found = problems(&c, |found| expected.iter().all(|(code, ..)| found.contains_key(*code)));
    assert_eq!(found.len(), expected.len(), "{found:?}");
    for (code, severity, remedy) in &expected {
        let problem = &found[*code];
        assert!(problem["remedy"].as_str().unwrap().contains(remedy), "{problem}");
        assert_eq!(problem["severity"], *severity, "{problem}");
    }
    let has = |code: &str, item: &str| {
        let items = found[code]["items"].as_array().unwrap();
        assert!(items.iter().any(|found| found.as_str().unwrap().starts_with(item)), "{item}: {items:?}");
    };
    has("DATA_UNAVAILABLE", &single);
    has("ONE_REPLICA", "/b");
    has("MASTER_DOWN", &format!("{master} at "));
    has("STORE_DOWN", &format!("{first} of cs1 ("));
    on_disk.iter().for_each(|(_, store)| has("DISK_FAILED", &format!("{store} of cs3 (")));
    let expected = expected.iter().map(|(code, severity, _)| ((*code).into(), (*severity).into())).collect();
    until("the metrics lack a problem", || exported(&c) == expected);

    // A server that goes on tries its failed disk again only after up to a minute.
    c.cluster.kill("cs3").unwrap();
    on_disk.iter().for_each(|(disk, _)| disk.remount().unwrap());
    for name in ["cs1", "cs2", "cs3", &master] {
        c.cluster.start(name).unwrap();
    }
    problems(&c, BTreeMap::is_empty);
    until("the metrics have a problem that is gone", || exported(&c).is_empty());

    // The only store of a chunk is lost. Then there are also too few racks.
    c.cluster.kill("cs1").unwrap();
    within(HANG, || {
        ensure(c.cairn(&["admin", "accept-loss", &first.to_string(), "--yes"]).status.success(), || {
            format!("{first} stays in service")
        })
    });
    let found = problems(&c, |found| found.contains_key("DATA_LOST"));
    assert_eq!(found["DATA_LOST"]["items"], serde_json::json!([single]));
    assert_eq!(found["RACKS_FEW"]["severity"], "warning");
    let named = format!("is a chunk of {single}.");
    until("`admin repair` does not name the lost file", || told(&c, &["admin", "repair"]).1.contains(&named));
    c.ok(&["rm", &single]);
    c.ok(&["admin", "empty-trash"]);
    problems(&c, |found| found.keys().eq(["RACKS_FEW", "REPLICAS_FEW"]));
    // A lost store cannot return, so its server begins with an empty directory.
    let data = c.cluster.dir().join("cs1/data");
    let credential = std::fs::read(data.join("credential.toml")).unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("credential.toml"), credential).unwrap();
    c.cluster.start("cs1").unwrap();
    problems(&c, BTreeMap::is_empty);

    c.cluster.kill("m1").unwrap();
    c.cluster.kill("m3").unwrap();
    problems(&c, |found| found.contains_key("NO_MAJORITY"));
    tells(&c, &["admin", "health"], |is_well, said| {
        let names_the_silent = said.contains("m1 at ") && said.contains("m3 at ") && !said.contains("m2 at ");
        !is_well && said.starts_with("critical NO_MAJORITY for ") && names_the_silent
    });
    // The slow requests of the master that answers are shown. The masters that do not answer are named.
    tells(&c, &["admin", "slow"], |is_complete, said| {
        !is_complete && said.contains("no answer from master 1 at ") && !said.contains("master 2 at")
    });
    let (is_done, said) = told(&c, &["admin", "top", "--once"]);
    assert!(!is_done && said.contains("`cairn admin health` says what to do"), "{said}");
    c.cluster.start("m1").unwrap();
    c.cluster.start("m3").unwrap();
    problems(&c, BTreeMap::is_empty);
}

#[test]
fn commands_do_not_wait_in_vain_and_name_what_is_refused() {
    let c = TestCluster::start(1, 2);
    c.ok(&["admin", "policy", "/", "--replication", "2"]);
    c.ok(&["append", "/f", "one"]);
    // Two replicas need both servers, so none can be drained.
    let (is_done, said) = told(&c, &["admin", "drain", "cs1", "--wait"]);
    assert!(!is_done && said.contains("waiting does not help"), "{said}");
    c.ok(&["admin", "drain", "cs2"]);
    for done in ["cs1 is no longer being drained", "cs1 was not being drained"] {
        let said = String::from_utf8(c.ok(&["admin", "drain", "cs1", "--undo"])).unwrap();
        assert_eq!(said.trim_end(), done);
    }
    c.ok(&["admin", "drain", "cs2", "--undo"]);
    let maintained = || c.runtime.block_on(c.client.admin().maintained()).unwrap();
    // An earlier maintenance that is over does not matter.
    c.runtime.block_on(c.client.admin().maintain(ServerId(1), Duration::from_millis(1))).unwrap();
    until("the maintenance does not end", || maintained().is_empty());
    let (is_safe, said) = told(&c, &["admin", "maintenance", "cs1"]);
    assert!(!is_safe && said.contains("do NOT stop it"), "{said}");
    assert!(maintained().is_empty(), "the refused maintenance is in force");
    for server in ["cs1", "cs2"] {
        let (_, said) = told(&c, &["admin", "maintenance", server, "--end"]);
        assert!(said.contains(&format!("{server} was not in maintenance")), "{said}");
    }
    let said = String::from_utf8(c.ok(&["admin", "maintenance", "cs1", "--force"])).unwrap();
    assert!(
        said.starts_with("cs1: 30 min of maintenance left. While it is down, 1 of its 1 chunks"),
        "{said}"
    );
    assert!(told(&c, &["admin", "maintenance", "cs1", "--end"]).1.contains("cs1 is out of maintenance"));

    let (is_done, said) = told(&c, &["admin", "policy", "/", "--label", "typo"]);
    assert!(!is_done && said.contains("no rack begins with typo"), "{said}");
    c.ok(&["append", "/f", "two"]);

    // Delete like `rm -rf` on a mount: entry by entry, each by the inode of its directory.
    c.ok(&["mkdir", "-p", "/photos/sub"]);
    for file in ["/photos/a", "/photos/sub/b"] {
        c.ok(&["append", file, "x"]);
    }
    let id = |path: &str| c.runtime.block_on(c.client.lookup(path.as_bytes())).unwrap().file;
    let root = id("/");
    let photos = id("/photos");
    let sub = id("/photos/sub");
    for (dir, name) in [(photos, "a"), (sub, "b"), (photos, "sub"), (root, "photos")] {
        let path = common::wire::path::entry_path(dir, name.as_bytes());
        c.runtime.block_on(c.client.unlink(&path, false)).unwrap();
    }
    let said = String::from_utf8(c.ok(&["undelete", "/photos"])).unwrap();
    assert!(said.contains("also restored 3 entries that were deleted with /photos"), "{said}");
    assert_eq!(c.ok(&["cat", "/photos/a", "/photos/sub/b"]), b"xx");

    // Each of these files could grow by a whole chunk.
    c.ok(&["mkdir", "/q"]);
    for n in 0..6 {
        c.ok(&["append", &format!("/q/{n}"), "x"]);
    }
    c.ok(&["admin", "quota", "/q", "--bytes", "4MiB"]);
    let data = vec![7u8; 3 << 20];
    let refused = (0..6).filter(|n| {
        let path = format!("/q/{n}");
        let write = async {
            if n % 2 == 0 {
                return c.client.write_at(path.as_bytes(), 1, &data).await;
            }
            let mut appender = c.client.appender(path.as_bytes()).await?;
            for record in data.chunks(64 << 10) {
                appender.append(record).await?;
            }
            appender.close().await
        };
        c.runtime.block_on(write).is_err()
    });
    assert!(refused.count() >= 4);
    let usage = c.runtime.block_on(c.client.admin().usage(b"/q")).unwrap();
    assert!(usage.bytes < 5 << 20, "{usage:?}");
}

#[test]
fn what_if_says_what_holds_without_the_named_servers() {
    let c = TestCluster::start(1, 3);
    c.ok(&["append", "/f", "one"]);
    let answer = |names: &[&str]| -> serde_json::Value {
        serde_json::from_slice(&c.ok(&[&["--json", "admin", "what-if"], names].concat())).unwrap()
    };
    let one = answer(&["cs1"]);
    assert!(one["safe"] == true && one["replicas_left"] == 2 && one["repair"] == "no-server", "{one}");
    let two = answer(&["cs1", "s2"]);
    assert!(two["safe"] == false && two["unwritable"] == 1 && two["new_chunks"] == false, "{two}");
    assert_eq!(answer(&["m1"])["majority"], false);
    assert!(
        String::from_utf8_lossy(&c.ok(&["admin", "what-if"]))
            .contains(": 1 chunk would be lost; the masters would have no majority")
    );
    assert!(!c.cairn(&["admin", "what-if", "s9"]).status.success());
}
