//! Tests of masters: delayed votes, added and removed members, and a master that was away.

use crate::HANG;
use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use crate::tools::stalls::repeat_after_stall;
use client::Client;
use common::wire::Caller;
use common::wire::access::{Rights, Role};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::{ClientId, ClusterId, Code, FileId, RequestId};
use common_net::Conn;
use ops::cluster::{ClientFile, Cluster, Ports, Security, Spec};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// Time limit for one transfer of leadership.
const TRANSFER_LIMIT: Duration = Duration::from_secs(10);

/// The master that leads. After a stall, this waits for the election.
pub fn leader_of(runtime: &Runtime, client: &Client) -> u64 {
    let mut leader = None;
    until("no master leads", || {
        leader = runtime.block_on(client.admin().status()).unwrap().leader;
        leader.is_some()
    });
    leader.unwrap()
}

/// An address for a server that starts later. The system gives it to no other program meanwhile.
pub fn free_addr() -> String {
    Ports::any_free([127, 0, 0, 1].into()).unwrap().to_string()
}

/// Makes a master the leader. If it stalls, it is refused, or another one wins the election.
fn transfer(c: &TestCluster, id: u64) {
    let leads = || {
        let status = c.cairn(&["--json", "admin", "status"]).stdout;
        serde_json::from_slice::<serde_json::Value>(&status).unwrap()["leader"] == id
    };
    repeat_after_stall(|_| {
        let out = c.cairn(&["admin", "master", "transfer", &id.to_string()]);
        let end = Instant::now() + TRANSFER_LIMIT;
        while !leads() {
            if !out.status.success() || Instant::now() > end {
                return Err(format!("master {id} does not lead: {out:?}"));
            }
        }
        Ok(())
    });
}

#[test]
fn a_master_that_restarts_answers_no_vote_for_a_while() {
    let mut c = TestCluster::start_open(3, 3);
    let file: ClientFile = c.cluster.client_file().unwrap();
    let cluster = ClusterId(u64::from_str_radix(&file.cluster, 16).unwrap());
    c.cluster.kill("m3").unwrap();
    // Measured from before the start of the master.
    let began = Instant::now();
    c.cluster.start("m3").unwrap();
    let vote = openraft_vote();
    let (refused, first) = c.runtime.block_on(async {
        let mut refused = 0;
        loop {
            assert!(
                began.elapsed() < Duration::from_secs(30),
                "the master does not vote after {refused} requests"
            );
            let dialled = common_net::Conn::dial(
                &file.masters[2],
                Caller::Master(9),
                cluster,
                Duration::from_millis(100),
            )
            .await;
            if let Ok(conn) = dialled {
                let answer = conn
                    .call::<_, master::raft::network::RaftReply>(
                        &master::raft::network::RaftCall::PreVote,
                        0,
                        vec![vote.clone().into()],
                        Duration::from_millis(500),
                    )
                    .await;
                if answer.is_ok() {
                    break (refused, began.elapsed());
                }
                refused += 1;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    println!("{refused} refused, first answer after {first:?}");
    assert!(first >= Duration::from_millis(common::limits::ELECTION_MS_MAX), "{first:?}");
}

#[test]
fn a_leader_that_waits_for_its_majority_does_not_take_the_stores_for_dead() {
    let c = TestCluster::start(3, 3);
    repeat_after_stall(|_| {
        let leader = format!("m{}", leader_of(&c.runtime, &c.client));
        let expired = || c.log(&leader).matches("the lease of a store has expired").count();
        let followers = ["m1", "m2", "m3"].into_iter().filter(|name| *name != leader);
        let pids = Vec::from_iter(followers.map(|name| c.cluster.pid(name).unwrap()));
        let before = expired();

        pids.iter().for_each(|pid| ops::cluster::signal(*pid, "STOP").unwrap());
        std::thread::sleep(Duration::from_millis(2 * common::limits::SESSION_MS));
        let after = expired();
        pids.iter().for_each(|pid| ops::cluster::signal(*pid, "CONT").unwrap());
        ensure(after == before, || c.log(&leader))
    });
}

/// Until all masters support a later state machine version, an older build can take over again.
#[test]
fn a_new_state_machine_version_is_used_when_all_masters_support_it() {
    let dir = TempDir::new().unwrap();
    // A cluster with certificates begins with a version that earlier builds lack.
    let spec = Spec { security: Security::Open, ..Spec::small(3, 1) };
    let mut cluster = Cluster::open(&dir.path().join("c"), &spec, &cairn()).unwrap();
    let config = cluster.config_path("m3");
    let all = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, format!("rules = 0\n{all}")).unwrap();
    cluster.start_all().unwrap();
    let status = || -> serde_json::Value {
        let mut command = Command::new(cairn());
        command.arg("--cluster").arg(dir.path().join("c")).args(["--json", "admin", "status"]);
        serde_json::from_slice(&command.output().unwrap().stdout).unwrap_or_default()
    };
    let waits = |n| {
        let log = std::fs::read_to_string(dir.path().join(format!("c/m{n}/log.txt"))).unwrap();
        log.lines().any(|line| {
            line.contains("a master does not support the latest version of the rules yet")
                && line.contains("knows=Some(0)")
        })
    };
    // If the third master leads, it has nothing to wait for.
    within(HANG, || ensure((1..=3).any(waits) || status()["leader"] == 3, || status().to_string()));
    let mut rules = None;
    until("no master answers", || {
        rules = status()["rules"].as_u64();
        rules.is_some()
    });
    assert_eq!(rules, Some(0));
    cluster.kill("m3").unwrap();
    std::fs::write(&config, all).unwrap();
    cluster.start("m3").unwrap();
    within(HANG, || {
        let status = status();
        if status["rules"].as_u64() > Some(0) && status["rules"] == status["masters"][0]["rules"] {
            return Ok(());
        }
        Err(status.to_string())
    });
}

/// A request for a vote in a term far ahead, as openraft encodes it.
fn openraft_vote() -> Vec<u8> {
    let request =
        openraft::raft::VoteRequest::<master::raft::TypeConfig>::new(openraft::Vote::new(99, 2), None);
    bincode::serde::encode_to_vec(&request, bincode::config::standard()).unwrap()
}

#[test]
fn masters_are_added_and_removed_while_running_and_catch_up_by_snapshot() {
    let mut c = TestCluster::start_open(1, 3);
    let home = c.cluster.dir().join("m2");
    std::fs::create_dir(&home).unwrap();
    let addr = free_addr();
    let file = c.cluster.client_file().unwrap();
    let text = format!(
        "id = 2\ncluster = \"{}\"\nlisten = \"{addr}\"\ndir = {:?}\n",
        file.cluster,
        home.join("data")
    );
    std::fs::write(home.join("config.toml"), text).unwrap();
    ops::cluster::init_master(&cairn(), &home).unwrap();
    c.cluster.start("m2").unwrap();
    c.ok(&["mkdir", "/before"]);
    assert!(is_sent_elsewhere(&c, &addr), "its state is empty, so it can judge no change");
    c.ok(&["admin", "master", "add", "2", &addr]);
    c.ok(&["mkdir", "/after"]);
    assert_eq!(c.runtime.block_on(c.client.admin().status()).unwrap().masters.len(), 2);
    transfer(&c, 2);
    assert_eq!(c.ok(&["ls", "/"]), b"after/\nbefore/\n");
    c.ok(&["admin", "master", "remove", "1"]);
    c.ok(&["mkdir", "/alone"]);
    assert_eq!(c.ok(&["ls", "/"]), b"after/\nalone/\nbefore/\n");
    // Each use of the client's file brings it up to date.
    let deadline = Instant::now() + Duration::from_secs(40);
    while c.cluster.client_file().unwrap().masters != [addr.as_str()] {
        assert!(Instant::now() < deadline, "{:?}", c.cluster.client_file());
        c.ok(&["ls", "/"]);
    }
}

/// Whether a master sends a client with a change to another one, and does not refuse the change for good.
fn is_sent_elsewhere(c: &TestCluster, addr: &str) -> bool {
    let client = ClientId(9);
    let limit = Duration::from_secs(5);
    let mutation = Mutation::Replace { from: "/before".into(), to: "/after".into() };
    let change = MasterRequest::Mutate { request: RequestId { client, seq: 1 }, lowest: 1, mutation };
    let end = Instant::now() + Duration::from_secs(30);
    let answer = c.runtime.block_on(async {
        // The master may still be starting.
        let conn = loop {
            match Conn::dial(addr, Caller::Client, ClusterId(0), limit).await {
                Ok(conn) => break conn,
                Err(error) => assert!(Instant::now() < end, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        conn.call::<_, MasterReply>(&change, 0, vec![], limit).await.unwrap().0
    });
    matches!(answer, MasterReply::Refused { code, .. } if code.is_of_no_leader())
}

/// `cairn up --join` makes this client on the host of a new master.
#[test]
fn the_removal_of_a_master_names_the_client_that_its_host_still_has() {
    let c = TestCluster::start(1, 1);
    let rights = Rights { root: FileId::ROOT, write: true, admin: true };
    for (name, role) in [("host", Role::Master { id: None }), ("admin-m2", Role::Client { rights, ms: None })]
    {
        c.runtime.block_on(c.client.admin().admit(name, role)).unwrap();
    }
    let removed = || String::from_utf8(c.ok(&["admin", "master", "remove", "2"])).unwrap();
    let said = removed();
    assert!(said.contains("`cairn admin client remove admin-m2`"), "{said}");
    c.ok(&["admin", "client", "remove", "admin-m2"]);
    let said = removed();
    assert!(!said.contains("admin-m2"), "{said}");
}

/// Two masters have acknowledged a change. One of them returns without its disk, and the other is still down.
/// Together with the third master, the returning one would be a majority that does not know the change.
#[test]
fn a_master_that_lost_its_disk_does_not_vote() {
    let mut c = TestCluster::start(3, 1);
    c.cluster.kill("m3").unwrap();
    c.ok(&["mkdir", "/acknowledged"]);
    c.cluster.kill("m1").unwrap();
    c.cluster.kill("m2").unwrap();
    std::fs::remove_dir_all(c.cluster.dir().join("m1/data")).unwrap();
    c.cluster.start("m1").unwrap();
    c.cluster.start("m3").unwrap();
    within(Duration::from_secs(20), || {
        ensure(c.cluster.take_exited().as_deref() == Some("m1"), || "it continues without its data".into())
    });
    c.cluster.start("m2").unwrap();
    assert_eq!(c.ok(&["ls", "/"]), b"acknowledged/\n");
}

#[test]
fn a_master_that_was_away_too_long_for_the_log_gets_a_snapshot_and_can_lead() {
    let mut c = TestCluster::start(3, 3);
    let status = |c: &TestCluster| -> serde_json::Value {
        serde_json::from_slice(&c.cairn(&["--json", "admin", "status"]).stdout).unwrap()
    };
    c.ok(&["mkdir", "/d"]);
    let leader = leader_of(&c.runtime, &c.client);
    let away = leader % 3 + 1;
    c.cluster.kill(&format!("m{away}")).unwrap();
    // Long entries fill the log soon, but not the state.
    let first = |id: u64| c.cluster.dir().join(format!("m{id}/data/log/000000000001.log"));
    let end = Instant::now() + Duration::from_secs(120);
    let mut number = 0u32;
    // Under this load, the third master may become the leader.
    while (1..=3).any(|id| id != away && first(id).exists()) {
        assert!(Instant::now() < end, "the log was not truncated after {number} entries");
        let values: Vec<Vec<u8>> = (number..number + 64).map(|n| n.to_le_bytes().repeat(8 * 1024)).collect();
        number += 64;
        let set = values.iter().map(|value| c.client.set_xattr(b"/d".to_vec(), b"user.a", Some(value), None));
        c.runtime.block_on(futures::future::try_join_all(set)).unwrap();
    }
    c.ok(&["mkdir", "/after"]);
    c.cluster.start(&format!("m{away}")).unwrap();
    within(Duration::from_secs(120), || {
        let all = status(&c);
        let [it, of_leader] = [away, leader].map(|id| &all["masters"][id as usize - 1]);
        let has_snapshot = it["snapshot"].as_u64() > Some(64);
        if has_snapshot && it["applied"] == of_leader["applied"] {
            assert_eq!(all["digests_agree"], true);
            return Ok(());
        }
        Err(all.to_string())
    });
    transfer(&c, away);
    assert_eq!(c.ok(&["ls", "/"]), b"after/\nd/\n");
}

#[test]
fn a_leader_that_was_stopped_does_not_answer_from_its_old_state() {
    let r = TestCluster::start_open(3, 1);
    let file = r.cluster.client_file().unwrap();
    let cluster = ClusterId(u64::from_str_radix(&file.cluster, 16).unwrap());
    let leader = leader_of(&r.runtime, &r.client);
    let addr = &file.masters[leader as usize - 1];
    let limit = Duration::from_secs(5);
    let conns: Vec<Conn> = (0..32)
        .map(|_| r.runtime.block_on(Conn::dial(addr, Caller::Client, cluster, limit)).unwrap())
        .collect();
    let pid = r.cluster.pid(&format!("m{leader}")).unwrap();
    ops::cluster::signal(pid, "STOP").unwrap();
    r.runtime.block_on(r.client.create(b"/new", true)).unwrap();
    // These requests wait in the master's sockets when it continues, before it learns of the new leader.
    let request = MasterRequest::Stat { path: b"/new".to_vec() };
    let asked: Vec<_> =
        conns.iter().map(|conn| r.runtime.block_on(conn.send(&request, 0, vec![])).unwrap()).collect();
    std::thread::sleep(Duration::from_millis(100));
    ops::cluster::signal(pid, "CONT").unwrap();
    for (conn, answer) in conns.iter().zip(asked) {
        match r.runtime.block_on(conn.answer::<MasterReply>(answer, limit)).map(|(reply, _)| reply) {
            Ok(MasterReply::Attr(_)) | Err(_) => {}
            Ok(MasterReply::Refused { code: Code::NotLeader | Code::Unavailable, .. }) => {}
            Ok(other) => panic!("the file was created before this request: {other:?}"),
        }
    }
}
