//! Replicas whose stores stop, return, or are lost for good.

use crate::HANG;
use crate::support::cairn;
use crate::support::files::{seeded, tree};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use crate::tools::stalls::repeat_after_stall;
use client::{StopAction, StopCost};
use common::{Code, Principal, ServerId, StoreId};
use ops::cluster::Spec;
use std::process::Command;
use std::time::{Duration, Instant};

impl TestCluster {
    /// Stops a server in order.
    pub fn stop(&mut self, name: &str) {
        ops::cluster::signal(self.cluster.pid(name).unwrap(), "TERM").unwrap();
        within(HANG, || {
            ensure(self.cluster.take_exited().as_deref() == Some(name), || format!("{name} does not stop"))
        });
    }

    /// The number of bytes that a server has copied for a new replica, according to its log behind `earlier`.
    pub fn copied(&self, name: &str, earlier: &str) -> usize {
        within(HANG, || {
            let log = self.log(name);
            if let Some(line) =
                log[earlier.len()..].lines().find(|l| l.contains("copied data for new replicas"))
            {
                let bytes = line.split("bytes=").nth(1).unwrap().split(' ').next().unwrap();
                return Ok(bytes.parse().unwrap());
            }
            Err(format!("no copy is in the log of {name}"))
        })
    }
}

/// Waits until all chunks have all their replicas. Writes go on without a store that stalls.
pub fn wait_for_replicas(c: &TestCluster) {
    c.ok(&["admin", "repair", "--wait"]);
}

#[test]
fn of_servers_that_ask_at_once_only_one_may_stop() {
    let mut c = TestCluster::start(3, 3);
    c.ok(&["append", "/log", "one"]);
    wait_for_replicas(&c);
    let masters = [1, 2, 3].map(Principal::Master);
    for servers in [masters, [1, 2, 3].map(|id| Principal::Server(ServerId(id)))] {
        let begin = StopAction::Begin { ms: 600_000, accepts: StopCost::Nothing };
        // On a busy machine, a server can seem silent for a moment.
        let mut allowed = vec![];
        until("no server may stop", || {
            let asked =
                futures::future::try_join_all(servers.map(|who| c.client.admin().plan_stop(who, begin)));
            allowed = c.runtime.block_on(asked).unwrap();
            allowed.retain(|verdict| verdict.allows(StopCost::Nothing));
            !allowed.is_empty()
        });
        assert_eq!(allowed.len(), 1, "{allowed:?}");
    }

    // The next leader knows of the announcements.
    let leader = format!("m{}", c.runtime.block_on(c.client.admin().status()).unwrap().leader.unwrap());
    c.stop(&leader);
    c.cluster.start(&leader).unwrap();
    let announced: Vec<String> = c
        .runtime
        .block_on(c.client.admin().planned_stops())
        .unwrap()
        .iter()
        .map(|stop| stop.who.to_string())
        .collect();
    let [master, _] = &announced[..] else { panic!("{announced:?}") };
    let other = if master == "m1" { "m2" } else { "m1" };
    let refused = c.cairn(&["admin", "maintenance", other]);
    let said = String::from_utf8_lossy(&refused.stdout);
    assert!(!refused.status.success() && said.contains("no majority") && said.contains(master), "{said}");
    c.ok(&["admin", "maintenance", master, "--end"]);
    until("the other master may not stop", || c.cairn(&["admin", "maintenance", other]).status.success());
    assert!(!c.cairn(&["admin", "maintenance", "m9"]).status.success());
}

#[test]
fn a_writer_goes_on_while_one_of_two_replicas_is_in_maintenance() {
    let mut c = TestCluster::start(1, 3);
    c.ok(&["admin", "policy", "/", "--replication", "2"]);
    c.ok(&["append", "/log", "one"]);
    let has_replica = |id: &u32| {
        let asked = c.client.admin().plan_stop(Principal::Server(ServerId(*id)), StopAction::Check);
        c.runtime.block_on(asked).unwrap().chunks > 0
    };
    let server = format!("cs{}", (1..=3).find(has_replica).unwrap());
    c.ok(&["admin", "maintenance", &server, "--force"]);
    c.stop(&server);
    c.ok(&["append", "/log", "two"]);
    assert!(String::from_utf8_lossy(&c.ok(&["cat", "/log"])).contains("two"));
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
    within(Duration::from_secs(20), || ensure(safe(&c, &[])["at_risk"] == 2, || safe(&c, &[]).to_string()));
    c.ok(&["admin", "maintenance", "cs1", "--end"]);
    assert!(c.ok(&["--json", "admin", "maintenance"]).is_empty());
    assert!(!c.cairn(&["admin", "maintenance", "cs9"]).status.success());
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
    let lose = |c: &mut TestCluster, store: u64| {
        let name = name_of(c, store);
        c.cluster.kill(&name).unwrap();
        within(HANG, || ensure(loss(c, store, &[])["up"] != true, || format!("{name} stays up")));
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
    within(HANG, || ensure(c.cluster.take_exited().as_deref() == Some(&name), || format!("{name} goes on")));
    let log = std::fs::read_to_string(c.cluster.dir().join(&name).join("log.txt")).unwrap();
    assert!(log.contains(Code::GivenUp.text()), "{log}");
}

#[test]
fn a_snapshot_stays_as_it_was_through_writes_and_restarts() {
    let mut c = TestCluster::start(3, 4);
    let from = c.scratch().join("from");
    std::fs::create_dir_all(from.join("sub")).unwrap();
    std::fs::write(from.join("sub/large"), seeded(3_000_000, 1)).unwrap();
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
    c.runtime.block_on(c.client.write_at(b"/t/sub/large", 1_000_000, &seeded(600_000, 2))).unwrap();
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
    // The masters first give mounts the time to claim the files that they have open.
    within(Duration::from_millis(common::limits::ORPHAN_UNEXTENDED_MS) + HANG, || {
        let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
        ensure(stores.iter().all(|s| s.used == 0), || "space does not come back".into())
    });
}

#[test]
fn a_replica_that_was_away_gets_only_what_it_missed() {
    let mut c = TestCluster::start(1, 3);
    let old = seeded(6_000_000, 31);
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
    // Wait until every replica knows that all its data is committed: what it does not know to be committed is
    // copied again.
    for store in &before.members {
        until(&format!("{store} is not told the commit point"), || {
            c.runtime
                .block_on(c.client.admin().replica(&before, *store))
                .is_ok_and(|r| r.committed >= r.applied)
        });
    }
    c.stop("cs2");
    let earlier = c.log("cs2");
    let new = seeded(100_000, 32);
    c.runtime.block_on(c.client.write_at(b"/f", 1_000_000, &new)).unwrap();
    assert_eq!(members(&c).members.len(), 2, "the write went on without the third");
    c.cluster.start("cs2").unwrap();
    within(HANG, || {
        ensure(members(&c).members.len() >= 3, || {
            format!("{:?}", c.runtime.block_on(c.client.admin().repairs()))
        })
    });
    let config = members(&c);
    assert!(config.epoch > before.epoch);
    // Only the missed data was copied, according to the store's log.
    let copied = c.copied("cs2", &earlier);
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
    repeat_after_stall(|_| write_to_a_new_store());
}

fn write_to_a_new_store() -> Result<(), String> {
    const FILES: usize = 8;
    const FILE_BYTES: usize = 8 << 20;
    let mut c = TestCluster::start(1, 2);
    c.runtime.block_on(c.cluster.add_chunkserver(&Spec::small(1, 3), &c.client)).unwrap();
    until("the third store does not come", || {
        c.runtime.block_on(c.client.admin().stores()).unwrap().iter().filter(|s| s.up).count() >= 3
    });
    let read = |c: &TestCluster| -> u64 {
        let of = |name: &String| {
            let pid = c.cluster.worker_pid(name).expect("the worker runs");
            let io = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
            io.lines().find_map(|l| l.strip_prefix("read_bytes: ")).unwrap().parse::<u64>().unwrap()
        };
        ["cs1", "cs2", "cs3"].iter().map(|n| of(&n.to_string())).sum()
    };
    let before = read(&c);
    let data = seeded(FILE_BYTES, 33);
    for n in 0..FILES {
        c.runtime.block_on(async {
            let mut file = c.client.put(format!("/f{n}").as_bytes());
            file.write(&data).await.unwrap();
            file.finish(0o644, 0, false).await.unwrap();
        });
    }
    let read = read(&c) - before;
    if read < FILE_BYTES as u64 {
        Ok(())
    } else {
        Err(format!("replicas have read {read} bytes from the disk of a primary"))
    }
}

/// After a power loss a store can be on another device, or its machine has been rebooted. Then it waits until
/// its old lease has ended. A copy of a store that is running waits in vain.
#[test]
fn a_store_that_returns_early_waits_until_its_old_session_has_ended() {
    // A stall ends the lease, and then nobody has to wait.
    repeat_after_stall(|_| {
        let mut c = TestCluster::start(1, 3);
        a_moved_store_waits(&mut c)?;
        a_copy_of_a_store_gives_up(&c)
    });
}

fn a_moved_store_waits(c: &mut TestCluster) -> Result<(), String> {
    let home = c.cluster.dir().join("cs1");
    c.cluster.kill("cs1").unwrap();
    let earlier = c.log("cs1").len();
    // Gives the directory another inode. This takes less time than a lease lasts.
    std::fs::create_dir(home.join("moved")).unwrap();
    for entry in std::fs::read_dir(home.join("data")).unwrap().map(Result::unwrap) {
        std::fs::rename(entry.path(), home.join("moved").join(entry.file_name())).unwrap();
    }
    std::fs::remove_dir(home.join("data")).unwrap();
    std::fs::rename(home.join("moved"), home.join("data")).unwrap();
    c.cluster.start("cs1").unwrap();
    within(HANG, || {
        let log = c.log("cs1").split_off(earlier);
        if log.contains("in session") {
            let has_waited = log.contains("the masters refuse this store for now: waiting");
            return Ok(if has_waited { Ok(()) } else { Err(format!("it was not refused: {log}")) });
        }
        assert_eq!(c.cluster.take_exited(), None);
        Err(log.to_string())
    })
}

fn a_copy_of_a_store_gives_up(c: &TestCluster) -> Result<(), String> {
    let home = c.cluster.dir().join("cs1");
    let other = c.scratch().join("copy");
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
    until("the copy neither ends nor serves", || {
        copy.try_wait().unwrap().is_some() || said().contains("in session")
    });
    copy.kill().unwrap();
    let ended = copy.wait().unwrap();
    let said = said();
    let is_refused =
        !ended.success() && said.contains("is this directory a copy?") && !said.contains("in session");
    if is_refused { Ok(()) } else { Err(said) }
}
