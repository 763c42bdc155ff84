//! Tests of masters that start from an older state than the last one: from a backup after all masters were
//! lost, and by mistake from an old copy of a directory.

use crate::faults::master_recovery::{recover, recover_with};
use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use crate::tools::private_keys::private_keys_in;
use common::FileId;
use common::wire::access::{Rights, Role};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

fn cat(c: &TestCluster, path: &str) -> String {
    String::from_utf8(c.cairn(&["cat", path]).stdout).unwrap()
}

/// Stores a file that contains its own path.
fn put(c: &TestCluster, path: &str) {
    let local = c.cluster.dir().join("local");
    std::fs::write(&local, path).unwrap();
    c.ok(&["put", local.to_str().unwrap(), path]);
}

#[test]
fn a_cluster_can_be_recovered_from_a_backup_of_its_masters() {
    let mut c = TestCluster::start(3, 4);
    let dir = c.cluster.dir().to_owned();
    put(&c, "/old");
    put(&c, "/deleted");
    c.ok(&["append", "/log", "one "]);

    let clients = ["kept", "removed"].map(|name| {
        let rights = Rights { root: FileId::ROOT, write: false, admin: false };
        let admitted = c.runtime.block_on(c.client.admin().admit(name, Role::Client { rights, ms: None }));
        let file = dir.join(name);
        std::fs::write(&file, toml::to_string(&admitted.unwrap().1).unwrap()).unwrap();
        file
    });
    let ls = |file: &Path| {
        let out = Command::new(cairn()).arg("--cluster").arg(file).args(["ls", "/"]).output().unwrap();
        (out.status.success(), String::from_utf8(out.stderr).unwrap())
    };
    assert!(clients.iter().all(|file| ls(file).0));

    let backup = dir.join("masters.backup");
    let note = dir.join("masters.backup.part");
    std::fs::write(&note, "of the user").unwrap();
    let file = backup.to_str().unwrap();
    let said = String::from_utf8(c.ok(&["--json", "admin", "backup", file])).unwrap();
    let attr = std::fs::metadata(&backup).unwrap();
    assert!(said.contains(&format!("\"bytes\":{}", attr.len())), "{said}");
    assert_eq!(attr.permissions().mode() & 0o777, 0o600, "it contains the names of all files");
    let refused = c.cairn(&["admin", "backup", file]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(1) && said.contains("--replace"), "{said}");
    c.ok(&["admin", "backup", "--replace", file]);
    assert_eq!(std::fs::read_to_string(note).unwrap(), "of the user");
    assert!(!private_keys_in(&dir.join("m1/data")).is_empty(), "the masters' log has the authority's key");
    assert!(private_keys_in(&backup).is_empty());
    let mut files = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(!files.any(|name| name.to_string_lossy().starts_with('.')), "a part of a backup is left over");

    // The backup lacks these changes: more data, a new file, a deletion, moved chunks, and a removed client.
    c.ok(&["admin", "client", "remove", "removed"]);
    c.ok(&["append", "/log", "two "]);
    put(&c, "/after");
    c.ok(&["rm", "/deleted"]);
    c.ok(&["admin", "drain", "2", "--wait"]);
    c.ok(&["append", "/log", "three "]);
    // Nor does it know the authority by which the chunkservers now show who they are.
    c.ok(&["admin", "certs", "rotate"]);
    let trusted = |name: &str| {
        let path = dir.join(name).join("data/credential.toml");
        client::read_client_file(&path).unwrap().authority.len()
    };
    until("not all servers know the new authority", || {
        ["m1", "m2", "m3", "cs1", "cs2", "cs3", "cs4"].iter().all(|name| trusted(name) == 2)
    });
    let client = c.cluster.client_file().unwrap();
    let credential = dir.join("master.toml");
    std::fs::copy(dir.join("m2/data/credential.toml"), &credential).unwrap();
    for master in ["m1", "m2", "m3"] {
        c.cluster.kill(master).unwrap();
        std::fs::remove_dir_all(dir.join(master).join("data")).unwrap();
    }

    let home = dir.join("m4");
    std::fs::create_dir(&home).unwrap();
    let config = home.join("config.toml");
    let write = |id: u32, cluster: &str| {
        let listen = &client.masters[0];
        let data = home.join("data");
        let text = format!("id = {id}\ncluster = \"{cluster}\"\nlisten = \"{listen}\"\ndir = {data:?}\n");
        std::fs::write(&config, text).unwrap();
    };
    let refused = |from: &Path, why: &str| {
        let (done, said) = recover(&config, from);
        assert!(!done && said.contains(why), "{said}");
    };
    write(4, "0123456789abcdef");
    refused(&backup, "is of another cluster");
    write(3, &client.cluster);
    refused(&backup, "one that no master of this cluster had");
    write(4, &client.cluster);
    let half = dir.join("half");
    let bytes = std::fs::read(&backup).unwrap();
    std::fs::write(&half, &bytes[..bytes.len() / 2]).unwrap();
    refused(&half, "damaged or incomplete");
    refused(&backup, "--credential");
    let (done, said) = recover_with(&config, &backup, Some(&credential));
    println!("{said}");
    assert!(done && said.contains("each now a file in /lost+found: 1\n"), "{said}");
    c.cluster.start("m4").unwrap();

    until("acknowledged data is missing", || cat(&c, "/log") == "one two three ");
    let (served, said) = ls(&clients[0]);
    assert!(served, "{said}");
    let (served, said) = ls(&clients[1]);
    assert!(!served && said.contains("not valid any more"), "{said}");
    assert_eq!((cat(&c, "/old").as_str(), cat(&c, "/deleted").as_str()), ("/old", "/deleted"));
    let found = String::from_utf8(c.ok(&["ls", "/lost+found"])).unwrap();
    assert_eq!(cat(&c, &format!("/lost+found/{}", found.trim())), "/after");
    put(&c, "/after");
    c.ok(&["append", "/log", "four "]);
    assert_eq!(cat(&c, "/log"), "one two three four ");

    // Whoever has the disk of the lost master has its key, with which the new one began.
    let key = |file: &Path| client::read_client_file(file).unwrap().key.unwrap();
    let own = home.join("data/credential.toml");
    assert_eq!(key(&own), key(&credential));
    let finish = ["admin", "certs", "rotate", "--finish", "--force"];
    until("the rotation does not end", || c.cairn(&finish).status.success());
    until("the new master has no key of its own", || key(&own) != key(&credential));
    assert_eq!(cat(&c, "/log"), "one two three four ");
}

#[test]
fn stores_do_not_follow_a_master_that_was_started_from_an_old_copy_of_its_directory() {
    let mut c = TestCluster::start(1, 3);
    let dir = c.cluster.dir().to_owned();
    let data = dir.join("m1/data");
    let copy = dir.join("copy");
    let newest = dir.join("newest");
    let stores = ["cs1", "cs2", "cs3"];
    let complaints = |store: &str| {
        let log = std::fs::read_to_string(dir.join(store).join("log.txt")).unwrap();
        log.matches("have forgotten what they told this store").count()
    };
    put(&c, "/before");
    // From now on the stores compare the masters' log. They begin within five seconds, so perhaps with the
    // old copy.
    c.cluster.kill("m1").unwrap();
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
    c.cluster.start("m1").unwrap();
    until("the master does not continue", || cat(&c, "/before") == "/before");
    put(&c, "/since");
    // When this returns, every store has had an answer to a heartbeat.
    c.ok(&["snapshot", "create", "/", "now"]);
    assert!(stores.iter().all(|store| complaints(store) == 0));
    let remembered = || std::fs::read_to_string(dir.join("cs1/data/masters.toml")).unwrap();
    let before = remembered();

    c.cluster.kill("m1").unwrap();
    std::fs::rename(&data, &newest).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    c.cluster.start("m1").unwrap();
    until("a store follows the outdated master", || stores.iter().all(|store| complaints(store) > 0));
    until("health does not name the refusal of the stores", || {
        let health = String::from_utf8(c.cairn(&["admin", "health"]).stdout).unwrap();
        health.contains("MASTERS_OUTDATED")
            && !health.contains("SERVERS_FEW")
            && !health.contains("DISK_FAILED")
    });
    // The stores still know this after a restart.
    until("a store does not save the state of the masters' log", || remembered() != before);
    c.cluster.kill("cs1").unwrap();
    let before = complaints("cs1");
    c.cluster.start("cs1").unwrap();
    until("after its restart, a store follows the outdated master", || complaints("cs1") > before);

    c.cluster.kill("m1").unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&newest, &data).unwrap();
    c.cluster.start("m1").unwrap();
    until("the newest state is not followed", || cat(&c, "/since") == "/since");
    put(&c, "/later");
    assert_eq!(cat(&c, "/later"), "/later");
}

/// A period within which a test begins and ends.
const LONG_PERIOD: &str = "365d";

fn scheduled(c: &TestCluster, dir: &Path, period: &str) -> std::process::Output {
    c.cairn(&["--json", "admin", "backup", dir.to_str().unwrap(), "--every", period, "--keep", "2"])
}

fn is_late(c: &TestCluster) -> bool {
    String::from_utf8(c.cairn(&["admin", "health"]).stdout).unwrap().contains("BACKUP_LATE")
}

/// Runs `cairn admin backup --check` without a cluster. Returns its error.
fn check(file: &Path) -> Result<(), String> {
    let args = ["--cluster", "/no/such/cluster", "admin", "backup", "--check"];
    let out = Command::new(cairn()).args(args).arg(file).output().unwrap();
    if out.status.success() { Ok(()) } else { Err(String::from_utf8(out.stderr).unwrap()) }
}

/// A client whose disk is full stops after the first piece, and does not tell the master.
#[test]
fn abandoned_backups_do_not_prevent_the_next_one() {
    let c = TestCluster::start(1, 1);
    c.runtime.block_on(async {
        for _ in 0..4 {
            assert!(!c.client.admin().backup().await.unwrap().next().await.unwrap().is_empty());
        }
    });
    let file = c.cluster.dir().join("backup");
    // The master drops any idle backup after twice this time.
    within(Duration::from_secs(30), || {
        let out = c.cairn(&["admin", "backup", file.to_str().unwrap()]);
        ensure(out.status.success(), || format!("{out:?}"))
    });
    assert_eq!(check(&file), Ok(()));
}

#[test]
fn scheduled_backups_replace_the_oldest_and_are_missed_when_they_stop() {
    let c = TestCluster::start(1, 1);
    let dir = c.cluster.dir().join("backups");
    let status = || serde_json::from_slice::<Value>(&c.cairn(&["--json", "admin", "status"]).stdout).unwrap();
    let made = |period| {
        let out = scheduled(&c, &dir, period);
        assert!(out.status.success(), "{out:?}");
        let said: Value = serde_json::from_slice(&out.stdout).unwrap();
        (said["made"] == true).then(|| PathBuf::from(said["file"].as_str().unwrap()))
    };

    let refused = scheduled(&c, &dir, "1s");
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("must exist"));
    until("a schedule that has never worked is not missed", || is_late(&c));
    assert!(status()["backup_age_ms"].is_null());

    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("notes"), "of the user").unwrap();
    let abandoned = std::fs::File::create(dir.join(".cairn-backup-killed")).unwrap();
    abandoned.set_modified(std::time::UNIX_EPOCH).unwrap();
    let first = made(LONG_PERIOD).expect("the first backup is due");
    c.ok(&["admin", "backup", "--end-schedule"]);
    assert_eq!(made(LONG_PERIOD), None, "a whole backup stays, also if the masters do not know it");
    std::fs::write(&first, "").unwrap();
    assert_eq!(made(LONG_PERIOD).as_ref(), Some(&first), "a damaged one is made again");
    assert!(!is_late(&c) && status()["backup_age_ms"].is_u64());

    let mut later = vec![];
    until("no further backups are due", || {
        later.extend(made("1s"));
        later.dedup();
        later.len() == 3
    });
    let mut left: Vec<_> = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    left.sort();
    assert_eq!(left, [later[1].clone(), later[2].clone(), dir.join("notes")], "{first:?} was the oldest");

    assert_eq!(check(&later[2]), Ok(()));
    let whole = std::fs::read(&later[1]).unwrap();
    std::fs::write(&later[1], &whole[..whole.len() - 1]).unwrap();
    assert!(check(&later[1]).unwrap_err().contains("damaged or incomplete"));

    until("the end of the backups is not noticed", || is_late(&c));
    assert!(!scheduled(&c, &dir.join("typo"), LONG_PERIOD).status.success() && is_late(&c));
    c.ok(&["admin", "backup", "--end-schedule"]);
    assert!(!is_late(&c) && status()["backup_period_ms"].is_null());
}
