//! Tests with a cluster of real processes: file operations, invalid configurations, and how servers and
//! clients work together.

use crate::disturbances::despite_stalls;
use crate::mounted_cluster::until;
use crate::test_cluster::{TestCluster, cairn};
use client::{Client, Config, OpenFile};
use common::wire::frame::{HEADER_BYTES, Header, Kind};
use common::wire::{self, Caller, Hello};
use common::{ClusterId, Code, StoreId};
use ops::cluster::{Cluster, Spec};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

impl TestCluster {
    /// A directory for files of a test, removed with the cluster.
    fn scratch(&self) -> &Path {
        self.cluster.dir().parent().expect("the cluster has a parent directory")
    }

    /// Stops a server in order.
    fn stop(&mut self, name: &str) {
        ops::cluster::signal(self.cluster.pid(name).unwrap(), "TERM").unwrap();
        let end = Instant::now() + Duration::from_secs(30);
        while self.cluster.exited().as_deref() != Some(name) {
            assert!(Instant::now() < end, "{name} does not stop");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// The number of bytes that a server has copied for a new replica, according to its log behind `earlier`.
    fn copied(&self, name: &str, earlier: &str, end: Instant) -> usize {
        loop {
            let log = log_of(self, name);
            if let Some(line) =
                log[earlier.len()..].lines().find(|l| l.contains("copied data for new replicas"))
            {
                let bytes = line.split("bytes=").nth(1).unwrap().split(' ').next().unwrap();
                return bytes.parse().unwrap();
            }
            assert!(Instant::now() < end, "no copy is in the log of {name}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

fn log_of(c: &TestCluster, name: &str) -> String {
    std::fs::read_to_string(c.cluster.dir().join(name).join("log.txt")).unwrap()
}

/// Waits until all chunks have all their replicas. Writes go on without a store that stalls.
fn wait_for_replicas(c: &TestCluster) {
    c.ok(&["admin", "repair", "--wait"]);
}

fn random(len: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill(&mut bytes[..]);
    bytes
}

/// A file: path, content, mode, modification time.
type Found = (PathBuf, Option<Vec<u8>>, u32, i64, i64);

/// Everything below a directory.
fn tree(root: &Path) -> Vec<Found> {
    use std::os::unix::fs::MetadataExt;
    let mut all = vec![];
    let mut dirs = vec![root.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let meta = std::fs::symlink_metadata(&path).unwrap();
            let content = match () {
                _ if meta.is_dir() => None,
                _ if meta.is_symlink() => {
                    Some(std::fs::read_link(&path).unwrap().as_os_str().as_bytes().to_vec())
                }
                _ => Some(std::fs::read(&path).unwrap()),
            };
            let times = if meta.is_symlink() { (0, 0) } else { (meta.mtime(), meta.mtime_nsec()) };
            all.push((
                path.strip_prefix(root).unwrap().to_path_buf(),
                content,
                meta.mode(),
                times.0,
                times.1,
            ));
            if meta.is_dir() {
                dirs.push(path);
            }
        }
    }
    all.sort();
    all
}

#[test]
fn trees_of_strange_names_come_back_as_they_went() {
    let c = TestCluster::start(3, 4);
    let from = c.scratch().join("from");
    std::fs::create_dir(&from).unwrap();
    let name = |bytes: &[u8]| from.join(std::ffi::OsStr::from_bytes(bytes));
    std::fs::write(name(b"empty"), b"").unwrap();
    std::fs::write(name(b"one"), b"1").unwrap();
    std::fs::write(name(b"with space"), random(70_000, 1)).unwrap();
    std::fs::write(name(b"line\nbreak"), random(4096, 2)).unwrap();
    std::fs::write(name("größe-☃".as_bytes()), random(1_048_577, 3)).unwrap();
    std::fs::write(name(b"no-utf8-\xff\xfe"), random(100, 4)).unwrap();
    std::fs::write(name(&[b'x'; 255]), random(300_000, 5)).unwrap();
    std::os::unix::fs::symlink("one", name(b"link")).unwrap();
    let deep = (0..40).fold(from.clone(), |p, i| p.join(format!("d{i}")));
    std::fs::create_dir_all(&deep).unwrap();
    std::fs::write(deep.join("bottom"), b"deep").unwrap();
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(name(b"one"), std::fs::Permissions::from_mode(0o640)).unwrap();
    let time = std::time::UNIX_EPOCH + Duration::new(1_000_000_000, 123_456_789);
    std::fs::File::open(name(b"one")).unwrap().set_modified(time).unwrap();
    c.ok(&["put".as_ref(), "-r".as_ref(), from.as_os_str(), "/t".as_ref()]);
    let to = c.scratch().join("to");
    c.ok(&["get".as_ref(), "-r".as_ref(), "/t".as_ref(), to.as_os_str()]);
    assert_eq!(tree(&from), tree(&to));
    // All chunks have three replicas on three racks.
    until("replicas are missing, or share a rack", || {
        let health = c.runtime.block_on(c.client.health()).unwrap();
        health.lacking() + health.crowded == 0
    });
    let shown = c.ok(&["--json", "admin", "chunks", "/t/größe-☃"]);
    for line in String::from_utf8(shown).unwrap().lines() {
        let chunk: serde_json::Value = serde_json::from_str(line).unwrap();
        let mut racks: Vec<String> =
            chunk["replicas"].as_array().unwrap().iter().map(|r| r["rack"].to_string()).collect();
        racks.sort();
        racks.dedup();
        assert_eq!(racks.len(), 3, "{line}");
    }
}

#[test]
fn a_chunk_is_explained_and_maintenance_says_whether_it_is_safe() {
    let mut c = TestCluster::start(1, 3);
    c.ok(&["append", "/log", "one"]);
    wait_for_replicas(&c);
    let line = String::from_utf8(c.ok(&["--json", "admin", "chunks", "/log"])).unwrap();
    let chunk: serde_json::Value = serde_json::from_str(&line).unwrap();
    let handle = chunk["handle"].as_str().unwrap().to_owned();
    let explain = |c: &TestCluster| -> serde_json::Value {
        serde_json::from_slice(&c.ok(&["--json", "admin", "explain", &handle])).unwrap()
    };
    let story = explain(&c);
    assert_eq!((&story["path"], &story["want"]), (&"/log".into(), &3.into()));
    assert_eq!(story["replicas"].as_array().unwrap().len(), 3);
    c.ok(&["snapshot", "create", "/", "s"]);
    c.ok(&["append", "/log", "two"]);
    let fork = explain(&c)["forks"][0]["handle"].as_str().unwrap().to_owned();
    let said = String::from_utf8(c.ok(&["admin", "explain", &fork])).unwrap();
    assert!(said.contains(&format!("a copy of {handle} of /log")), "{said}");
    assert!(!c.cairn(&["admin", "explain", "ch_99999"]).status.success());

    let safe = |c: &TestCluster, args: &[&str]| -> serde_json::Value {
        let all = [&["--json", "admin", "maintenance"], args].concat();
        let out = c.cairn(&all);
        let told: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
        // The exit status tells whether it is safe only if a server is named.
        assert_eq!(out.status.success(), args.is_empty() || told["safe"] == true, "{told}");
        told
    };
    wait_for_replicas(&c);
    let first = safe(&c, &["cs1", "--minutes", "5"]);
    assert_eq!((&first["safe"], &first["chunks"]), (&true.into(), &2.into()));
    assert!((200_000..=300_000).contains(&first["left_ms"].as_u64().unwrap()), "{first}");
    c.stop("cs2");
    let end = Instant::now() + Duration::from_secs(20);
    while safe(&c, &[])["at_risk"] != 2 {
        assert!(Instant::now() < end, "{}", safe(&c, &[]));
        std::thread::sleep(Duration::from_millis(50));
    }
    c.ok(&["admin", "maintenance", "cs1", "--end"]);
    assert!(c.ok(&["--json", "admin", "maintenance"]).is_empty());
    assert!(!c.cairn(&["admin", "maintenance", "cs9"]).status.success());
}

#[test]
fn a_quota_holds_for_all_that_is_below_and_du_is_counted_as_it_changes() {
    let c = TestCluster::start(1, 3);
    let from = c.scratch().join("from");
    std::fs::write(&from, random(3 << 20, 1)).unwrap();
    c.ok(&["mkdir", "-p", "/q/sub"]);
    assert_eq!(c.ok(&["admin", "quota"]), b"no directory has a quota\n");
    assert_eq!(c.cairn(&["admin", "quota", "--remove"]).status.code(), Some(2), "that needs a directory");
    c.ok(&["admin", "quota", "/q", "--bytes", "8MiB"]);
    c.ok(&["admin", "quota", "/q", "--entries", "4"]);
    let put = |to: &str| c.cairn(&["put".as_ref(), from.as_os_str(), to.as_ref()]);
    assert!(put("/q/1").status.success() && put("/q/sub/2").status.success());
    let du =
        |path: &str| -> serde_json::Value { serde_json::from_slice(&c.ok(&["--json", "du", path])).unwrap() };
    assert_eq!((&du("/q")["bytes"], &du("/q")["entries"]), (&(6 << 20).into(), &3.into()));
    assert_eq!(du("/q/sub")["quota"]["bytes"], serde_json::Value::Null);
    c.ok(&["admin", "quota", "/q/sub", "--entries", "9"]);
    let table = "     bytes      limit     entries      limit  directory
   6.0 MiB    8.0 MiB           3          4  /q
   3.0 MiB       none           1          9  /q/sub
";
    assert_eq!(String::from_utf8(c.ok(&["admin", "quota"])).unwrap(), table);
    let each = ["/q", "/q/sub"].map(|path| c.ok(&["--json", "admin", "quota", path]));
    assert_eq!(c.ok(&["--json", "admin", "quota"]), each.concat());
    let refused = put("/q/sub/3");
    let said = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && said.contains("/q has room for 2.0 MiB"), "{said}");
    assert_eq!(du("/q")["entries"], 3, "a refused file leaves nothing");
    assert!(put("/q/sub/2").status.success(), "it replaces a file of the same size");
    c.ok(&["touch", "/q/empty"]);
    assert!(!c.cairn(&["mkdir", "/q/more"]).status.success(), "the quota allows four entries");
    assert!(put("/3").status.success());
    assert!(!c.cairn(&["mv", "/3", "/q/3"]).status.success());
    c.ok(&["rm", "-r", "/q/sub"]);
    assert_eq!((&du("/q")["bytes"], &du("/q")["entries"]), (&(3 << 20).into(), &2.into()));
    c.ok(&["mv", "/3", "/q/3"]);
    assert!(!c.cairn(&["undelete", "/q/sub"]).status.success());
    c.ok(&["admin", "quota", "/q", "--remove"]);
    c.ok(&["undelete", "/q/sub"]);
    assert_eq!(du("/q")["bytes"], 9 << 20);
}

/// Two of three replicas are gone for good. When an administrator has declared that, the chunk continues with
/// the third one. A chunk whose only store is gone is lost, and every command reports that.
#[test]
fn chunks_survive_stores_that_are_declared_lost() {
    let mut c = TestCluster::start(1, 5);
    c.ok(&["mkdir", "/single"]);
    c.ok(&["admin", "policy", "/single", "--replication", "1"]);
    c.ok(&["append", "/single/f", "alone"]);
    c.ok(&["append", "/log", "one"]);
    wait_for_replicas(&c);
    let members = |c: &TestCluster, path: &str| -> Vec<u64> {
        let chunk: serde_json::Value =
            serde_json::from_slice(&c.ok(&["--json", "admin", "chunks", path])).unwrap();
        chunk["replicas"].as_array().unwrap().iter().map(|r| r["store"].as_u64().unwrap()).collect()
    };
    let loss = |c: &TestCluster, store: u64, more: &[&str]| -> serde_json::Value {
        let name = format!("s{store}");
        let all = [&["--json", "admin", "accept-loss", &name[..]], more].concat();
        serde_json::from_slice(&c.ok(&all)).unwrap()
    };
    let name_of = |c: &TestCluster, store: u64| {
        let has = |name: &String| c.cluster.store(name).unwrap() == Some(StoreId(store as u32));
        (1..=5).map(|n| format!("cs{n}")).find(has).unwrap()
    };
    let end = Instant::now() + Duration::from_secs(60);
    let lose = |c: &mut TestCluster, store: u64| {
        let name = name_of(c, store);
        c.cluster.kill(&name).unwrap();
        while loss(c, store, &[])["up"] == true {
            assert!(Instant::now() < end, "{name} stays up");
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    let single = members(&c, "/single/f")[0];
    let victims: Vec<u64> = members(&c, "/log").into_iter().filter(|s| *s != single).take(2).collect();
    let refused = c.cairn(&["admin", "accept-loss", &victims[0].to_string(), "--yes"]);
    assert!(!refused.status.success(), "the store is in service");
    victims.iter().for_each(|v| lose(&mut c, *v));
    let first = loss(&c, victims[0], &["--yes"]);
    assert_eq!((&first["single"], &first["down"]), (&1.into(), &serde_json::json!([victims[1]])), "{first}");
    let second = loss(&c, victims[1], &["--yes"]);
    assert_eq!((&second["single"], &second["lost"]), (&1.into(), &0.into()), "{second}");
    c.ok(&["append", "/log", "two"]);
    c.ok(&["admin", "repair", "--wait"]);
    assert_eq!(c.ok(&["cat", "/log"]), b"onetwo");
    let now = members(&c, "/log");
    assert!(now.len() == 3 && victims.iter().all(|v| !now.contains(v)), "{now:?}");

    lose(&mut c, single);
    let lost = loss(&c, single, &["--yes"]);
    assert_eq!((&lost["lost"], &lost["lost_chunks"][0]["path"]), (&1.into(), &"/single/f".into()));
    let began = Instant::now();
    let read = c.cairn(&["cat", "/single/f"]);
    let said = String::from_utf8(read.stderr).unwrap();
    assert!(!read.status.success() && said.contains(Code::Lost.text()), "{said}");
    assert!(began.elapsed() < Duration::from_secs(25), "a read of a lost chunk must not wait");
    c.ok(&["rm", "/single/f"]);

    // A store that returns nevertheless gets this reason, and serves nothing.
    let name = name_of(&c, victims[0]);
    c.cluster.start(&name).unwrap();
    while c.cluster.exited().as_deref() != Some(&name) {
        assert!(Instant::now() < end, "{name} goes on");
        std::thread::sleep(Duration::from_millis(5));
    }
    let log = std::fs::read_to_string(c.cluster.dir().join(&name).join("log.txt")).unwrap();
    assert!(log.contains(Code::GivenUp.text()), "{log}");
}

#[test]
fn a_snapshot_stays_as_it_was_through_writes_and_restarts() {
    let mut c = TestCluster::start(3, 4);
    let from = c.scratch().join("from");
    std::fs::create_dir_all(from.join("sub")).unwrap();
    std::fs::write(from.join("sub/large"), random(3_000_000, 1)).unwrap();
    std::fs::write(from.join("small"), b"small").unwrap();
    c.ok(&["put".as_ref(), "-r".as_ref(), from.as_os_str(), "/t".as_ref()]);
    c.ok(&["append", "/t/log", "one\n"]);
    c.ok(&["append", "/t/open", "one\n"]);
    let taken: serde_json::Value =
        serde_json::from_slice(&c.ok(&["--json", "snapshot", "create", "/t", "s"])).unwrap();
    assert_eq!(taken["seen_as"], "/t/.snapshot/s");
    let before = c.scratch().join("before");
    c.ok(&["get".as_ref(), "-r".as_ref(), "/t/.snapshot/s".as_ref(), before.as_os_str()]);
    assert_eq!(std::fs::read(before.join("log")).unwrap(), b"one\n");
    // Change everything: append, overwrite in place and as a whole, truncate, move, delete.
    c.ok(&["append", "/t/log", "two\n"]);
    c.runtime.block_on(c.client.write_at(b"/t/sub/large", 1_000_000, &random(600_000, 2))).unwrap();
    c.ok(&["truncate", "/t/small", "2"]);
    c.ok(&["truncate", "/t/open", "2"]);
    c.ok(&["mv", "/t/sub", "/elsewhere"]);
    c.ok(&["rm", "/t/small"]);
    c.ok(&["admin", "empty-trash"]);
    let again = |c: &TestCluster, name: &str| {
        let to = c.scratch().join(name);
        c.ok(&["get".as_ref(), "-r".as_ref(), "/t/.snapshot/s".as_ref(), to.as_os_str()]);
        assert_eq!(tree(&before), tree(&to), "{name}");
    };
    again(&c, "after");
    assert_eq!(c.ok(&["cat", "/t/log"]), b"one\ntwo\n");
    // The last chunk of this file was forked. The masters know that the new one is open, so the file can be
    // truncated.
    let log = c.runtime.block_on(c.client.lookup(b"/t/log")).unwrap();
    assert!(log.open.is_some(), "{log:?}");
    c.ok(&["truncate", "/t/log", "5"]);
    assert_eq!(c.ok(&["cat", "/t/log"]), b"one\nt");
    again(&c, "cut");
    // The snapshot survives a restart of all masters and stores.
    for name in c.cluster.names().unwrap() {
        c.cluster.kill(&name).unwrap();
    }
    c.cluster.start_all().unwrap();
    c.client = c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    again(&c, "restarted");
    let refused = c.cairn(&["rm", "-r", "/t"]);
    assert!(!refused.status.success());
    let said = String::from_utf8(refused.stderr).unwrap();
    assert!(said.contains("cairn snapshot delete"), "{said}");
    c.ok(&["snapshot", "delete", "/t", "s"]);
    assert!(c.ok(&["--json", "snapshot", "list"]).is_empty());
    c.ok(&["rm", "-r", "/t", "/elsewhere"]);
    c.ok(&["admin", "empty-trash"]);
    let end = Instant::now() + Duration::from_secs(30);
    while c.runtime.block_on(c.client.stores()).unwrap().iter().any(|s| s.used > 0) {
        assert!(Instant::now() < end, "space does not come back");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn commands_do_what_their_help_says() {
    let c = TestCluster::start(1, 3);
    c.ok(&["mkdir", "-p", "/a/b"]);
    assert!(!c.cairn(&["mkdir", "/a"]).status.success());
    c.ok(&["append", "/a/log", "one\n"]);
    c.ok(&["append", "/a/log", "two\n"]);
    assert_eq!(c.ok(&["cat", "/a/log"]), b"one\ntwo\n");
    c.ok(&["truncate", "/a/log", "6"]);
    c.ok(&["append", "/a/log", "!\n"]);
    assert_eq!(c.ok(&["cat", "/a/log"]), b"one\ntw!\n");
    c.ok(&["truncate", "/a/log", "10"]);
    assert_eq!(c.ok(&["cat", "/a/log"]), b"one\ntw!\n\0\0");
    c.ok(&["mv", "/a/log", "/a/b"]);
    assert_eq!(c.ok(&["ls", "/a/b"]), b"log\n");
    let refused = c.cairn(&["rm", "/a"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("-r"));
    c.ok(&["rm", "-r", "/a"]);
    assert_eq!(c.cairn(&["stat", "/a"]).status.code(), Some(1));
    c.ok(&["undelete", "/a", "/back"]);
    assert_eq!(c.ok(&["cat", "/back/b/log"]).len(), 10);
    c.ok(&["touch", "/new"]);
    let stat: serde_json::Value = serde_json::from_slice(&c.ok(&["--json", "stat", "/new"])).unwrap();
    assert_eq!((&stat["kind"], &stat["length"]), (&"file".into(), &0.into()));
    assert!(String::from_utf8(c.ok(&["tree", "/"])).unwrap().contains("log"));
    assert_eq!(c.cairn(&["no-such-command"]).status.code(), Some(2));
}

#[test]
fn positional_writes_and_appends_agree_with_a_model() {
    let c = TestCluster::start(1, 3);
    c.runtime.block_on(async {
        let mut rng = StdRng::seed_from_u64(8);
        let mut model: Vec<u8> = vec![];
        c.client.create_with(b"/f", b"start").await.unwrap();
        model.extend_from_slice(b"start");
        for i in 0..60 {
            let data = random(rng.random_range(1..200_000), i);
            if rng.random_bool(0.5) {
                let at = rng.random_range(0..=model.len());
                c.client.write_at(b"/f", at as u64, &data).await.unwrap();
                if model.len() < at + data.len() {
                    model.resize(at + data.len(), 0);
                }
                model[at..at + data.len()].copy_from_slice(&data);
            } else {
                let mut appender = c.client.appender(b"/f").await.unwrap();
                let at = appender.append(&data).await.unwrap();
                assert_eq!(at, model.len() as u64);
                model.extend_from_slice(&data);
            }
            let file = c.client.open(b"/f").await.unwrap();
            assert_eq!(file.len(), model.len() as u64);
            let at = rng.random_range(0..model.len());
            let len = rng.random_range(0..=model.len() - at);
            assert!(file.read_at(at as u64, len as u64).await.unwrap() == model[at..at + len]);
        }
    });
}

/// A client that opens a file again sees what others have changed meanwhile.
#[test]
fn a_file_that_is_opened_again_shows_changes_by_others() {
    let mut c = TestCluster::start(1, 3);
    let reader = c.runtime.block_on(Client::connect(c.cluster.client_config().unwrap())).unwrap();
    let looked = |c: &TestCluster| {
        let seen = c.runtime.block_on(reader.stat_with_layout(b"/f")).unwrap();
        assert!(seen.attr.open.is_some(), "the last chunk must be open, so that its primary is asked");
        seen.attr.file
    };
    let expect = |c: &TestCluster, file, bytes: &[u8]| {
        let read = async {
            let seen = reader
                .exact_stat(reader.lookup_with_length(&common::wire::path::inode_path(file), file).await?)
                .await?;
            let length = seen.attr.length;
            let parts = client::OpenFile::new(&reader, &seen).read(0, 1 << 20).await?;
            client::Result::Ok((length, parts.concat()))
        };
        let (length, read) = c.runtime.block_on(read).unwrap();
        assert_eq!((length, &read[..]), (bytes.len() as u64, bytes));
    };
    let append = |c: &TestCluster, record: &[u8]| {
        let appended = async { c.client.appender(b"/f").await?.append(record).await };
        c.runtime.block_on(appended).unwrap();
    };
    append(&c, b"first");
    let file = looked(&c);
    expect(&c, file, b"first");
    looked(&c);
    append(&c, b" second");
    expect(&c, file, b"first second");
    looked(&c);
    c.runtime.block_on(c.client.truncate(b"/f", 3)).unwrap();
    expect(&c, file, b"fir");
    c.runtime.block_on(c.client.truncate(b"/f", 0)).unwrap();
    append(&c, b"another chunk");
    looked(&c);
    c.runtime.block_on(c.client.truncate(b"/f", 0)).unwrap();
    append(&c, b"and another");
    expect(&c, file, b"and another");
    looked(&c);
    let primary = c.runtime.block_on(c.client.layout(file)).unwrap().chunks()[0].config.primary;
    let name =
        (1..=3).map(|n| format!("cs{n}")).find(|n| c.cluster.store(n).unwrap() == Some(primary)).unwrap();
    c.stop(&name);
    append(&c, b", of another primary");
    expect(&c, file, b"and another, of another primary");
}

#[test]
fn an_appender_continues_at_the_end_that_others_have_moved() {
    let c = TestCluster::start(1, 3);
    let length = 3_000_000;
    let done = async {
        let mut appender = c.client.appender(b"/f").await?;
        assert_eq!(appender.append(b"first").await?, 0);
        // A hole at the end, and then a hole with a chunk behind it.
        c.client.truncate(b"/f", 100).await?;
        assert_eq!(appender.append(b"second").await?, 100);
        c.client.write_at(b"/f", length, b"third").await?;
        assert_eq!(appender.append(b"fourth").await?, length + 5);
        c.client.write_at(b"/f", 50, b"in a hole").await?;
        let file = c.client.open(b"/f").await?;
        file.read_at(0, file.len()).await
    };
    let found = c.runtime.block_on(done).unwrap();
    let mut wanted = vec![0; length as usize];
    for (at, bytes) in [(0, &b"first"[..]), (50, b"in a hole"), (100, b"second")] {
        wanted[at..at + bytes.len()].copy_from_slice(bytes);
    }
    wanted.extend_from_slice(b"thirdfourth");
    assert!(found == wanted, "{} bytes, and {} were written", found.len(), wanted.len());
}

#[test]
fn clients_of_another_cluster_or_version_get_a_reason() {
    let c = TestCluster::start_open(1, 3);
    let file = c.cluster.client_file().unwrap();
    let stores = c.runtime.block_on(c.client.stores()).unwrap();
    let cluster = ClusterId(u64::from_str_radix(&file.cluster, 16).unwrap());
    let ask = |addr: &str, cluster: ClusterId, hello: &Hello| {
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.write_all(&wire::frame(cluster, 0, 0, hello, 0)).unwrap();
        let mut head = [0; HEADER_BYTES];
        stream.read_exact(&mut head).unwrap();
        let header = Header::decode(&head).unwrap();
        let mut body = vec![0; header.body_len as usize];
        stream.read_exact(&mut body).unwrap();
        assert_eq!(header.kind, Kind::Refused);
        wire::decode::<common::Refusal>(&body).unwrap().code
    };
    for addr in [file.masters[0].clone(), stores[0].addr.to_string()] {
        assert_eq!(ask(&addr, ClusterId(1), &Hello::new(Caller::Client)), Code::WrongCluster);
        let newer = Hello { caller: Caller::Client, version_min: 7, version_max: 9 };
        assert_eq!(ask(&addr, cluster, &newer), Code::UnknownVersion);
    }
    let wrong = Config { cluster: Some(ClusterId(99)), ..Config::new(file.masters) };
    let error = c.runtime.block_on(Client::connect(wrong)).err().unwrap();
    assert_eq!(error.code(), Some(Code::WrongCluster), "{error}");
}

#[test]
fn a_replica_that_was_away_gets_only_what_it_missed() {
    let mut c = TestCluster::start(1, 3);
    let old = random(6_000_000, 31);
    std::fs::write(c.scratch().join("old"), &old).unwrap();
    c.ok(&["put", c.scratch().join("old").to_str().unwrap(), "/f"]);
    let members = |c: &TestCluster| {
        let attr = c.runtime.block_on(c.client.lookup(b"/f")).unwrap();
        let layout = c.runtime.block_on(c.client.layout(attr.file)).unwrap();
        layout.chunks()[0].config.clone()
    };
    wait_for_replicas(&c);
    let before = members(&c);
    assert_eq!(before.members.len(), 3);
    let end = Instant::now() + Duration::from_secs(60);
    // Wait until every replica knows that all its data is committed: what it does not know to be committed is
    // copied again.
    for store in &before.members {
        while c.runtime.block_on(c.client.replica(&before, *store)).map_or(true, |r| r.committed < r.applied)
        {
            assert!(Instant::now() < end, "{store} is not told the commit point");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    c.stop("cs2");
    let earlier = log_of(&c, "cs2");
    let new = random(100_000, 32);
    c.runtime.block_on(c.client.write_at(b"/f", 1_000_000, &new)).unwrap();
    assert_eq!(members(&c).members.len(), 2, "the write went on without the third");
    c.cluster.start("cs2").unwrap();
    while members(&c).members.len() < 3 {
        assert!(Instant::now() < end, "{:?}", c.runtime.block_on(c.client.repairs()));
        std::thread::sleep(Duration::from_millis(20));
    }
    let config = members(&c);
    assert!(config.epoch > before.epoch);
    // Only the missed data was copied, according to the store's log.
    let copied = c.copied("cs2", &earlier, end);
    assert!((new.len()..300_000).contains(&copied), "{copied} bytes were copied");
    // The returned replica serves the whole file alone.
    c.cluster.kill("cs1").unwrap();
    c.cluster.kill("cs3").unwrap();
    let wanted = [&old[..1_000_000], &new[..], &old[1_100_000..]].concat();
    let read = c.runtime.block_on(async { c.client.open(b"/f").await?.read_at(0, 1 << 30).await });
    assert!(read.unwrap() == wanted, "the returned replica serves other data");
}

/// A store that has just registered is not yet in the tables of the stores that forward data to it, so they
/// must ask for its address. If they took it for dead, only the primary would get the data, and the others
/// would read it from its disk.
#[test]
fn bytes_go_down_the_chain_to_a_store_that_has_just_registered() {
    // A store that stalls also gets its data from the disk of another one.
    despite_stalls(|_| write_to_a_new_store());
}

fn write_to_a_new_store() -> Result<(), String> {
    const FILES: usize = 8;
    const FILE_BYTES: usize = 8 << 20;
    let mut c = TestCluster::start(1, 2);
    c.runtime.block_on(c.cluster.add_chunkserver(&Spec::small(1, 3), &c.client)).unwrap();
    let end = Instant::now() + Duration::from_secs(30);
    while c.runtime.block_on(c.client.stores()).unwrap().iter().filter(|s| s.up).count() < 3 {
        assert!(Instant::now() < end, "the third store does not come");
        std::thread::sleep(Duration::from_millis(1));
    }
    let read = |c: &TestCluster| -> u64 {
        let of = |name: &String| {
            let pid = c.cluster.worker_pid(name).expect("the worker runs");
            let io = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
            io.lines().find_map(|l| l.strip_prefix("read_bytes: ")).unwrap().parse::<u64>().unwrap()
        };
        ["cs1", "cs2", "cs3"].iter().map(|n| of(&n.to_string())).sum()
    };
    let before = read(&c);
    let data = random(FILE_BYTES, 33);
    for n in 0..FILES {
        c.runtime.block_on(async {
            let mut file = c.client.put(format!("/f{n}").as_bytes());
            file.write(&data).await.unwrap();
            file.finish(0o644, 0, false).await.unwrap();
        });
    }
    let read = read(&c) - before;
    match read < FILE_BYTES as u64 {
        true => Ok(()),
        false => Err(format!("replicas have read {read} bytes from the disk of a primary")),
    }
}

/// Changes a byte in each block of data of a stopped store.
pub fn damage_data(dir: &Path) {
    use std::os::unix::fs::FileExt;
    let extents =
        std::fs::OpenOptions::new().read(true).write(true).open(dir.join("extents/000000")).unwrap();
    let mut block = vec![0; 4096];
    for at in (128 * 1024..32 * 1024 * 1024u64).step_by(4096) {
        extents.read_exact_at(&mut block, at).unwrap();
        if block.iter().any(|b| *b != 0) {
            extents.write_all_at(&[block[77] ^ 4], at + 77).unwrap();
        }
    }
    extents.sync_all().unwrap();
}

#[test]
fn the_scrub_finds_a_corrupt_replica_and_replaces_it() {
    let mut c = TestCluster::start_with(1, 3, "scrub_period_s = 2\n");
    let data = random(3_000_000, 9);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/f");
        file.write(&data).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap();
    });
    wait_for_replicas(&c);
    // Not killed: the store would then take corruption in its last log batch for writes that were never
    // acknowledged.
    c.stop("cs1");
    let earlier = log_of(&c, "cs1");
    damage_data(&c.cluster.dir().join("cs1/data"));
    c.cluster.start("cs1").unwrap();
    let config = |c: &TestCluster| {
        let attr = c.runtime.block_on(c.client.lookup(b"/f")).unwrap();
        c.runtime.block_on(c.client.layout(attr.file)).unwrap().chunks()[0].config.clone()
    };
    // The replica is removed, and then copied again.
    let end = Instant::now() + Duration::from_secs(90);
    assert_eq!(c.copied("cs1", &earlier, end), data.len());
    while config(&c).members.len() < 3 {
        assert!(Instant::now() < end, "{:?} {:?}", config(&c), c.runtime.block_on(c.client.repairs()));
        std::thread::sleep(Duration::from_millis(50));
    }
    // After a stall, a store may be down for a moment.
    let problem = loop {
        let mut problems = c.runtime.block_on(c.client.health_report()).unwrap().problems;
        if problems.len() == 1 {
            break problems.remove(0);
        }
        assert!(Instant::now() < end, "{problems:?}");
        std::thread::sleep(Duration::from_millis(50));
    };
    assert_eq!((problem.code.as_str(), problem.severity), ("CORRUPTION", client::Severity::Warning));
    assert!(problem.items[0].contains(" of cs1 (") && problem.remedy.starts_with("Nothing"), "{problem:?}");
    // A report can come just when a pass begins, but hardly each report of three stores.
    until("`admin servers` shows no progress of a scrub", || {
        let stores = String::from_utf8(c.ok(&["--json", "admin", "servers"])).unwrap();
        stores.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()).any(|store| {
            let has_begun = store["scrub_percent"].as_f64().is_some_and(|percent| percent > 0.0);
            has_begun && store["scrubbed_ago_ms"].is_u64() && store["scrub_period_ms"] == 2000
        })
    });
    for name in ["cs2", "cs3"] {
        c.cluster.kill(name).unwrap();
    }
    let read = c.runtime.block_on(async { c.client.open(b"/f").await?.read_at(0, 1 << 30).await });
    assert!(read.unwrap() == data, "the new replica serves other data");
}

/// Too few replicas would be live without the corrupt one, so a copy of the other one is added first.
#[test]
fn a_corrupt_replica_of_two_is_replaced() {
    let mut c = TestCluster::start_with(1, 3, "scrub_period_s = 2\n");
    c.ok(&["admin", "policy", "/", "--replication", "2"]);
    let data = random(3_000_000, 10);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/f");
        file.write(&data).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap();
    });
    let config = |c: &TestCluster| {
        let attr = c.runtime.block_on(c.client.lookup(b"/f")).unwrap();
        c.runtime.block_on(c.client.layout(attr.file)).unwrap().chunks()[0].config.clone()
    };
    for is_primary in [false, true] {
        let before = config(&c);
        let is_damaged = |store: &StoreId| (*store == before.primary) == is_primary;
        let damaged = before.members.iter().copied().find(is_damaged).unwrap();
        let is_on = |name: &&str| c.cluster.store(name).unwrap() == Some(damaged);
        let name = ["cs1", "cs2", "cs3"].into_iter().find(is_on).unwrap();
        c.stop(name);
        damage_data(&c.cluster.dir().join(name).join("data"));
        c.cluster.start(name).unwrap();
        let end = Instant::now() + Duration::from_secs(90);
        loop {
            let now = config(&c);
            if now.members.len() == 2 && !now.members.contains(&damaged) {
                break;
            }
            assert!(Instant::now() < end, "{damaged} of {before:?} stays: {now:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
        // This compares the replicas.
        c.ok(&["admin", "audit"]);
        assert!(c.ok(&["cat", "/f"]) == data, "the new replica has other data");
    }
}

/// Changes the data of a write in a store's log, together with every checksum, so that no scrub can detect
/// it.
fn forge(log: &Path, bytes: &[u8]) {
    let mut all = std::fs::read(log).unwrap();
    let at = all.windows(bytes.len()).position(|w| w == bytes).expect("the write is in the log");
    let group =
        (0..=at / 4096).rev().map(|block| block * 4096).find(|b| all[*b..].starts_with(b"CRNL")).unwrap();
    let len = u32::from_le_bytes(all[group + 32..][..4].try_into().unwrap()) as usize;
    let records = group + 64..group + 64 + len;
    all[at + 5] ^= 1;
    for n in 0..bytes.len().div_ceil(4096) {
        let slice = n * 4096..bytes.len().min((n + 1) * 4096);
        let old = common::checksum::crc32c(&bytes[slice.clone()]).to_le_bytes();
        let new = common::checksum::crc32c(&all[at + slice.start..at + slice.end]).to_le_bytes();
        let found = all[records.clone()]
            .windows(4)
            .position(|w| w == old)
            .expect("its checksum is in the same batch");
        all[records.start + found..][..4].copy_from_slice(&new);
    }
    let crc = common::checksum::crc32c(&all[records]).to_le_bytes();
    all[group + 36..][..4].copy_from_slice(&crc);
    let crc = common::checksum::crc32c(&all[group..group + 60]).to_le_bytes();
    all[group + 60..][..4].copy_from_slice(&crc);
    std::fs::write(log, all).unwrap();
}

#[test]
fn an_audit_finds_a_copy_that_differs_though_its_checksums_are_right() {
    let mut c = TestCluster::start(1, 4);
    let record: String = random(3000, 77).iter().map(|b| char::from(b'a' + b % 26)).collect();
    c.ok(&["mkdir", "/d"]);
    c.ok(&["append", "/d/log", &record]);
    c.ok(&["append", "/d/other", "same everywhere"]);
    let audit = |c: &TestCluster, args: &[&str]| -> (bool, Vec<serde_json::Value>) {
        let out = c.cairn(&[&["--json", "admin", "audit"], args].concat());
        let lines = String::from_utf8(out.stdout).unwrap();
        (out.status.success(), lines.lines().map(|l| serde_json::from_str(l).unwrap()).collect())
    };
    wait_for_replicas(&c);
    let (good, said) = audit(&c, &[]);
    assert!(good && said.len() == 1, "{said:?}");
    assert_eq!(
        (&said[0]["files"], &said[0]["chunks"], &said[0]["bytes"]),
        (&2.into(), &2.into(), &3015.into())
    );

    let shown = c.ok(&["--json", "admin", "chunks", "/d/log"]);
    let chunk: serde_json::Value = serde_json::from_slice(&shown).unwrap();
    let victim = chunk["replicas"][1]["store"].as_u64().unwrap();
    let name = format!("cs{victim}");
    assert_eq!(c.cluster.store(&name).unwrap(), Some(StoreId(victim as u32)));
    c.cluster.kill(&name).unwrap();
    forge(&c.cluster.dir().join(&name).join("data/log/0000"), record.as_bytes());
    c.cluster.start(&name).unwrap();
    let end = Instant::now() + Duration::from_secs(60);
    let found = loop {
        let (good, said) = audit(&c, &["/d"]);
        if !good && said[0]["camps"].is_array() {
            break said;
        }
        assert!(Instant::now() < end, "{said:?}");
    };
    assert_eq!((&found[0]["path"], &found[0]["wrong"]), (&"/d/log".into(), &serde_json::json!([victim])));
    let versions = c.cluster.dir().join("versions");
    let shown = c.cairn(&["admin", "audit", "/d", "--save", versions.to_str().unwrap()]);
    let shown = String::from_utf8(shown.stdout).unwrap();
    assert!(shown.contains(&format!("disagrees with s{victim} (")) && shown.contains(&name), "{shown}");
    let saved = std::fs::read(versions.join(format!("{}-s{victim}", chunk["handle"].as_str().unwrap())));
    let differs = saved.unwrap().iter().zip(record.as_bytes()).filter(|(a, b)| a != b).count();
    assert_eq!((differs, std::fs::read_dir(&versions).unwrap().count()), (1, 2), "one byte, two versions");
    let (good, said) = audit(&c, &["/d", "--repair"]);
    assert!(!good && said[0]["made_anew"] == victim, "{said:?}");
    c.ok(&["admin", "repair", "--wait"]);
    let (good, said) = audit(&c, &["--from", "/d/log"]);
    assert!(good && said[0]["files"] == 2, "{said:?}");
    assert_eq!(audit(&c, &["--from", "/d/other"]).1[0]["files"], 1);
    assert_eq!(c.ok(&["cat", "/d/log"]), record.as_bytes());
}

/// No third server could take a new replica, so the damaged one stays until the audit has read it.
#[test]
fn an_audit_names_a_damaged_copy() {
    let mut c = TestCluster::start(1, 2);
    c.ok(&["admin", "policy", "/", "--replication", "2"]);
    let data = random(3_000_000, 78);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/f");
        file.write(&data).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap();
    });
    let damaged = c.cluster.store("cs2").unwrap().unwrap().0;
    c.stop("cs2");
    damage_data(&c.cluster.dir().join("cs2/data"));
    c.cluster.start("cs2").unwrap();
    let end = Instant::now() + Duration::from_secs(60);
    let found = loop {
        let out = c.cairn(&["--json", "admin", "audit"]);
        let lines = String::from_utf8(out.stdout).unwrap();
        let lines: Vec<serde_json::Value> = lines.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
        // Before the masters know that the store is back, no chunk can be compared.
        if lines[0]["damaged"].is_array() {
            assert!(!out.status.success());
            break lines;
        }
        assert!(Instant::now() < end, "{lines:?}");
    };
    assert_eq!((&found[0]["path"], &found[0]["damaged"]), (&"/f".into(), &serde_json::json!([damaged])));
    let sum = found.last().unwrap();
    assert_eq!((&sum["damaged"], &sum["differ"]), (&1.into(), &0.into()));
    let shown = String::from_utf8(c.cairn(&["admin", "audit"]).stdout).unwrap();
    assert!(shown.contains(&format!("does not match its checksums on s{damaged} (")), "{shown}");
    assert!(shown.contains("cs2"), "{shown}");
}

#[test]
fn cancelled_writes_do_not_block_later_ones() {
    let c = TestCluster::start(1, 3);
    c.runtime.block_on(async {
        let block = bytes::Bytes::from(vec![5; common::limits::WRITE_BYTES_MAX]);
        // More than the client allows at a time, of writes to chunks and of metadata operations.
        for n in 0..600 {
            let path = format!("/left-{n}");
            let gone = async {
                let mut file = c.client.put(path.as_bytes());
                file.write_block(block.clone()).await?;
                std::future::pending::<client::Result<()>>().await
            };
            let _ = tokio::time::timeout(Duration::from_millis(n % 8), gone).await;
        }
        let after = c.client.create_with(b"/after", b"after");
        tokio::time::timeout(Duration::from_secs(60), after).await.expect("the client is stuck").unwrap();
    });
    assert_eq!(c.ok(&["cat", "/after"]), b"after");
}

#[test]
fn bad_configurations_and_directories_are_refused_with_a_sentence() {
    let dir = TempDir::new().unwrap();
    let run = |verb: &str, text: &str| {
        let path = dir.path().join("config.toml");
        std::fs::write(&path, text).unwrap();
        let out = Command::new(cairn()).arg(verb).arg("--config").arg(&path).output().unwrap();
        assert_eq!(out.status.code(), Some(1), "{text}");
        String::from_utf8(out.stderr).unwrap()
    };
    let data = dir.path().join("data");
    let chunkserver = |data: &Path, more: &str| {
        format!(
            "masters = [\"127.0.0.1:1\"]\ndata = [{data:?}]\nrack = \"r\"\nlog_segment_bytes = 8388608\n{more}"
        )
    };
    assert!(run("chunkserver", "masters = [").contains("line 1"));
    assert!(run("chunkserver", &chunkserver(&data, "colour = 1")).contains("colour"));
    assert!(run("chunkserver", &chunkserver(&data, "segment_bytes = 5")).contains("segment_bytes"));
    assert!(run("master", "id = 0\ncluster = \"x\"\nlisten = \"a\"\ndir = \"d\"").contains("id"));
    assert!(run("chunkserver", &chunkserver(&data, "")).contains("does not exist"));
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("holiday.jpg"), b"x").unwrap();
    assert!(run("chunkserver", &chunkserver(&data, "")).contains("not empty"));
    let used = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let free = dir.path().join("free");
    std::fs::create_dir(&free).unwrap();
    let port = format!("port = {}", used.local_addr().unwrap().port());
    assert!(run("chunkserver", &chunkserver(&free, &port)).contains("in use"));
    // An address for documentation, which no host has.
    let said = run("chunkserver", &chunkserver(&free, "bind = \"192.0.2.1\""));
    assert!(said.contains("this host does not have that address"), "{said}");
    let master = format!(
        "id = 1\ncluster = \"00000000000000aa\"\nlisten = \"{}\"\ndir = {:?}",
        used.local_addr().unwrap(),
        dir.path().join("m")
    );
    assert!(run("master", &master).contains("holds no master"));
    ops::cluster::init_master(&cairn(), dir.path()).unwrap();
    assert!(run("master", &master).contains("in use"));
    // The address that others are told must lead to this machine.
    assert!(run("master", &master.replace("127.0.0.1", "0.0.0.0")).contains("reach this machine"));
    let elsewhere = chunkserver(&data, "").replace("127.0.0.1", "10.0.0.1");
    assert!(run("chunkserver", &elsewhere).contains("reach this machine"));
}

#[test]
fn two_servers_cannot_share_a_directory() {
    let c = TestCluster::start(1, 3);
    let out = Command::new(cairn())
        .arg("chunkserver")
        .arg("--config")
        .arg(c.cluster.config_of("cs1"))
        .output()
        .unwrap();
    assert_eq!(out.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&out.stderr).contains("another process serves it"),
        "{}",
        String::from_utf8_lossy(&out.stderr)
    );
    let out =
        Command::new(cairn()).arg("master").arg("--config").arg(c.cluster.config_of("m1")).output().unwrap();
    assert!(String::from_utf8_lossy(&out.stderr).contains("another master serves"));
    let second = Cluster::open(c.cluster.dir(), &Spec::small(1, 3), &cairn()).err().unwrap();
    assert!(second.to_string().contains("running"));
}

/// After a power loss a store can be on another device, or its machine has been rebooted. Then it waits until
/// its old lease has ended. A copy of a store that is running waits in vain.
#[test]
fn a_store_that_returns_early_waits_until_its_old_session_has_ended() {
    // A stall ends the lease, and then nobody has to wait.
    despite_stalls(|_| {
        let mut c = TestCluster::start(1, 3);
        a_moved_store_waits(&mut c)?;
        a_copy_of_a_store_gives_up(&c)
    });
}

fn a_moved_store_waits(c: &mut TestCluster) -> Result<(), String> {
    let home = c.cluster.dir().join("cs1");
    c.cluster.kill("cs1").unwrap();
    let earlier = log_of(c, "cs1").len();
    // Gives the directory another inode. This takes less time than a lease lasts.
    std::fs::create_dir(home.join("moved")).unwrap();
    for entry in std::fs::read_dir(home.join("data")).unwrap().map(Result::unwrap) {
        std::fs::rename(entry.path(), home.join("moved").join(entry.file_name())).unwrap();
    }
    std::fs::remove_dir(home.join("data")).unwrap();
    std::fs::rename(home.join("moved"), home.join("data")).unwrap();
    c.cluster.start("cs1").unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let log = log_of(c, "cs1").split_off(earlier);
        if log.contains("in session") {
            let has_waited = log.contains("the masters refuse this store for now: waiting");
            return if has_waited { Ok(()) } else { Err(format!("it was not refused: {log}")) };
        }
        assert_eq!(c.cluster.exited(), None);
        assert!(Instant::now() < deadline, "{log}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn a_copy_of_a_store_gives_up(c: &TestCluster) -> Result<(), String> {
    let (home, other) = (c.cluster.dir().join("cs1"), c.scratch().join("copy"));
    std::fs::create_dir(&other).unwrap();
    // The running server may rename a file between the steps of a copy. Then it is made again.
    until("the directory cannot be copied", || {
        let _ = std::fs::remove_dir_all(other.join("data"));
        Command::new("cp").arg("-a").args([home.join("data"), other.join("data")]).status().unwrap().success()
    });
    let config = std::fs::read_to_string(home.join("config.toml")).unwrap();
    let config = config.replace(home.to_str().unwrap(), other.to_str().unwrap());
    std::fs::write(other.join("config.toml"), config).unwrap();
    let mut copy = Command::new(cairn());
    copy.arg("chunkserver").arg("--config").arg(other.join("config.toml"));
    copy.args(["--die-with-parent", &std::process::id().to_string()]);
    let mut copy = copy.stderr(std::fs::File::create(other.join("log.txt")).unwrap()).spawn().unwrap();
    let said = || std::fs::read_to_string(other.join("log.txt")).unwrap();
    // A copy that gets a lease goes on for ever.
    crate::files::until("the copy neither ends nor serves", || {
        copy.try_wait().unwrap().is_some() || said().contains("in session")
    });
    copy.kill().unwrap();
    let (ended, said) = (copy.wait().unwrap(), said());
    let is_refused =
        !ended.success() && said.contains("is this directory a copy?") && !said.contains("in session");
    if is_refused { Ok(()) } else { Err(said) }
}

#[test]
fn files_survive_corruption_on_one_store_and_a_damaged_log_on_another() {
    use std::os::unix::fs::FileExt;
    let mut c = TestCluster::start(1, 3);
    let data = random(3_000_000, 9);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/f");
        file.write(&data).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap();
        for i in 0..20 {
            c.client.create_with(format!("/small-{i}").as_bytes(), &random(1000, i)).await.unwrap();
        }
    });
    wait_for_replicas(&c);
    for name in ["cs1", "cs2"] {
        c.cluster.kill(name).unwrap();
    }
    // Flip one bit in every data block of the first store.
    let home = |name: &str| c.cluster.dir().join(name).join("data");
    let extents =
        std::fs::OpenOptions::new().read(true).write(true).open(home("cs1").join("extents/000000")).unwrap();
    let mut block = vec![0; 4096];
    let mut flipped = 0;
    for at in (128 * 1024..32 * 1024 * 1024u64).step_by(4096) {
        extents.read_exact_at(&mut block, at).unwrap();
        if block.iter().any(|b| *b != 0) {
            extents.write_all_at(&[block[77] ^ 4], at + 77).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 700, "{flipped} blocks of data");
    extents.sync_all().unwrap();
    // Flip one bit in the first batch of the second store's log.
    let log = std::fs::OpenOptions::new().read(true).write(true).open(home("cs2").join("log/0000")).unwrap();
    let mut byte = [0];
    log.read_exact_at(&mut byte, 70).unwrap();
    log.write_all_at(&[byte[0] ^ 1], 70).unwrap();
    log.sync_all().unwrap();
    c.cluster.start("cs1").unwrap();
    c.cluster.start("cs2").unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let told = loop {
        let text = std::fs::read_to_string(c.cluster.dir().join("cs2/log.txt")).unwrap();
        // Its last words, too, so that the message is complete.
        if text.contains("the log is damaged") && text.contains("start with an empty one") {
            break text;
        }
        assert!(Instant::now() < deadline, "{text}");
    };
    assert!(told.contains("case D"), "{told}");
    for _ in 0..6 {
        let out = c.scratch().join("out");
        c.ok(&["get".as_ref(), "/f".as_ref(), out.as_os_str()]);
        assert!(std::fs::read(&out).unwrap() == data);
    }
    for i in 0..20 {
        let got = c.ok(&["cat", &format!("/small-{i}")]);
        assert!(
            got == random(1000, i),
            "small-{i} has {} bytes\n{}",
            got.len(),
            String::from_utf8_lossy(&c.ok(&["admin", "chunks", &format!("/small-{i}")]))
        );
    }
}

/// After holes were punched, the file has fewer chunks than the appender has counted.
#[test]
fn records_go_to_the_end_of_a_file_in_which_holes_were_made() {
    const CHUNK: u64 = 64 << 20;
    let c = TestCluster::start(1, 3);
    c.runtime.block_on(async {
        c.client.create(b"/f", true).await.unwrap();
        c.client.truncate(b"/f", 3 * CHUNK).await.unwrap();
        for n in 0..3 {
            c.client.write_at(b"/f", n * CHUNK, b"bytes").await.unwrap();
        }
        let mut appender = c.client.appender(b"/f").await.unwrap();
        let file = OpenFile::new(&c.client, &c.client.stat_with_layout(b"/f").await.unwrap());
        // The masters punch no holes before all of them support it.
        let end = Instant::now() + Duration::from_secs(30);
        while c.client.lookup(b"/f").await.unwrap().count > 1 {
            assert!(Instant::now() < end, "its chunks are not removed");
            file.zero(0..3 * CHUNK).await.unwrap();
        }
        assert_eq!(appender.append(b"record").await.unwrap(), 3 * CHUNK);
        let read = c.client.open(b"/f").await.unwrap().read_at(3 * CHUNK - 2, 100).await;
        assert_eq!(read.unwrap(), b"\0\0record");
    });
}

/// The masters forget a client that has changed nothing for an hour.
#[test]
fn a_client_that_the_masters_have_forgotten_continues() {
    let c = TestCluster::start(1, 3);
    c.runtime.block_on(async {
        c.client.mkdir(b"/before", false, 0o755).await.unwrap();
        let end = Instant::now() + Duration::from_secs(30);
        while c.client.status().await.unwrap().rules.0 < 2 {
            assert!(Instant::now() < end, "the masters keep an old state machine version");
        }
        // The client reports that it ends, but continues.
        c.client.clone().close().await;
        let many = (0..50).map(|n| c.client.mkdir(format!("/{n}").into_bytes().leak(), false, 0o755));
        futures::future::try_join_all(many).await.unwrap();
        assert_eq!(c.client.list(b"/").await.unwrap().len(), 51);
    });
}
