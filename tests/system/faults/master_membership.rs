//! Changes of the group of masters. A change that would leave no majority is refused, and changes nothing.
//! Masters are known by their id and data directory, whatever their address is. The clusters have no
//! certificates, since masters are added without a token.

use crate::HANG;
use crate::faults::masters::{free_addr, leader_of};
use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{until, within};
use crate::tools::stalls::repeat_after_stall;
use client::{Client, Config};
use common::wire::client_master::{MasterIdentity, MasterReply};
use common::wire::frame::Kind;
use common::{ClusterId, PeerIdentity};
use common_net::{Frame, Handler, Reply, ReplyFuture};
use master::raft::disk_space::DiskSpace;
use master::raft::log::LogStore;
use master::raft::{RaftEntry, RaftNode, TypeConfig};
use ops::cluster::{Cluster, Security, Spec};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The output of a command that must be refused at once.
fn refused(c: &TestCluster, args: &[&str]) -> String {
    let began = Instant::now();
    let out = c.cairn(args);
    let said = String::from_utf8(out.stderr).unwrap();
    assert!(!out.status.success(), "{args:?} was done: {said}");
    assert!(began.elapsed() < Duration::from_secs(20), "{args:?} took {:?}: {said}", began.elapsed());
    said
}

fn master_refused(c: &TestCluster, args: &[&str]) -> String {
    refused(c, &[&["admin", "master"][..], args].concat())
}

/// Writes the configuration of a master that has no group yet.
fn configure(home: &Path, id: u64, cluster: &str, listen: &str) {
    std::fs::create_dir_all(home).unwrap();
    let dir = home.join("data");
    let text = format!("id = {id}\ncluster = \"{cluster}\"\nlisten = \"{listen}\"\ndir = {dir:?}\n");
    std::fs::write(home.join("config.toml"), text).unwrap();
}

/// Runs a master that is expected to end by itself.
fn run(home: &Path, args: &[&str]) -> (bool, String) {
    let mut command = Command::new(cairn());
    let out =
        command.arg("master").arg("--config").arg(home.join("config.toml")).args(args).output().unwrap();
    (out.status.success(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
}

/// Waits until each master knows the data directories of all.
fn directories_are_known(c: &TestCluster) {
    for addr in c.cluster.client_file().unwrap().masters {
        until("a master does not learn the directories", || {
            let found = c.runtime.block_on(c.client.admin().identity_of(&addr));
            found.is_some_and(|found| found.members.iter().all(|member| member.directory.is_some()))
        });
    }
}

#[test]
fn a_single_master_refuses_changes_that_would_end_the_cluster() {
    let mut c = TestCluster::start_open(1, 1);
    directories_are_known(&c);
    let file = c.cluster.client_file().unwrap();
    let own = &file.masters[0];
    let by_name = own.replace("127.0.0.1", "localhost");
    for (args, why) in [
        (&["transfer", "1"][..], "master 1 leads already"),
        (&["transfer", "77"], "there is no master 77"),
        (&["remove", "77"], "there is no master 77"),
        (&["remove", "1"], "the only one that votes"),
        (&["add", "9", "127.0.0.1:1"], "start it first"),
        (&["add", "2", own], "is the address of master 1"),
        (&["add", "2", &by_name], "is 1, not 2"),
        (&["add", "1", "127.0.0.1:1"], "master move 1"),
        (&["move", "1", "127.0.0.1:1"], "start it first"),
    ] {
        let said = master_refused(&c, args);
        assert!(said.contains(why), "{args:?}: {said}");
    }
    c.ok(&["mkdir", "/after"]);

    // Add a master of another cluster: the messages on both sides name both clusters.
    let home = c.cluster.dir().join("m2");
    let addr = free_addr();
    configure(&home, 2, "00000000000000aa", &addr);
    ops::cluster::init_master(&cairn(), &home).unwrap();
    c.cluster.start("m2").unwrap();
    let both = |text: &str| text.lines().any(|l| l.contains("00000000000000aa") && l.contains(&file.cluster));
    until("the new master does not start", || both(&refused(&c, &["admin", "master", "add", "2", &addr])));
    until("the new master does not log both clusters", || both(&c.log("m2")));
    c.cluster.kill("m2").unwrap();

    // Use an address of another machine.
    configure(&home, 2, "00000000000000aa", "192.0.2.1:7000");
    let (done, said) = run(&home, &[]);
    assert!(!done && said.contains("this machine has no such address"), "{said}");
    // Use a directory that contains something else.
    let home = c.cluster.dir().join("m3");
    configure(&home, 3, &file.cluster, &addr);
    std::fs::create_dir(home.join("data")).unwrap();
    std::fs::write(home.join("data/notes.txt"), "mine").unwrap();
    let (done, said) = run(&home, &["--init"]);
    assert!(!done && said.contains("notes.txt"), "{said}");
    assert!(!home.join("data/identity").exists());
}

#[test]
fn a_majority_of_masters_stays_live_and_none_returns_without_its_disk() {
    let mut c = TestCluster::start_open(3, 1);
    directories_are_known(&c);
    let data = c.cluster.dir().join("m3/data");
    for path in [data.join("identity"), data.join("LOCK"), data.join("log/000000000001.log")] {
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{}", path.display());
    }
    assert_eq!(std::fs::metadata(&data).unwrap().permissions().mode() & 0o777, 0o700);

    // The second master does not hear of what the others acknowledge.
    c.cluster.kill("m2").unwrap();
    c.ok(&["mkdir", "/acknowledged"]);
    for args in [&["remove", "1"][..], &["remove", "3"], &["add", "5", "127.0.0.1:1"]] {
        let said = master_refused(&c, args);
        assert!(said.contains("only 1 of 2") || said.contains("start it first"), "{said}");
    }
    // The third master loses its disk. The first one knows about that directory, and refuses a new one.
    c.cluster.kill("m3").unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    let home = c.cluster.dir().join("m3");
    let (done, said) = run(&home, &["--init"]);
    assert!(!done && said.contains("has a data directory already"), "{said}");
    // Without the first master, the third can be started with an empty directory. But the second neither
    // follows it nor accepts its vote.
    c.cluster.kill("m1").unwrap();
    assert!(run(&home, &["--init"]).0);
    c.cluster.start("m2").unwrap();
    c.cluster.start("m3").unwrap();
    until("the second does not refuse the third", || c.log("m2").contains("empty or foreign data directory"));
    c.cluster.start("m1").unwrap();
    assert_eq!(c.ok(&["ls", "/"]), b"acknowledged/\n");
    // The command waits only a moment for each master.
    repeat_after_stall(|_| {
        let status = c.cairn(&["admin", "status"]);
        let said = String::from_utf8(status.stderr).unwrap();
        let is_named = said.contains("master 3 at") && said.contains("`cairn admin master remove 3`");
        if is_named && status.status.code() == Some(1) { Ok(()) } else { Err(said) }
    });
    c.ok(&["admin", "master", "remove", "3"]);
    c.ok(&["mkdir", "/after"]);
}

#[test]
fn masters_find_each_other_after_all_their_addresses_have_changed() {
    let mut c = TestCluster::start_open(3, 1);
    directories_are_known(&c);
    let masters = ["m1", "m2", "m3"];
    masters.iter().for_each(|name| c.cluster.kill(name).unwrap());
    let old = c.cluster.client_file().unwrap().masters;
    let new: Vec<String> = old.iter().map(|_| free_addr()).collect();
    let change = |path: &Path, from: &[String], to: &[String]| {
        let text = std::fs::read_to_string(path).unwrap();
        let text = from.iter().zip(to).fold(text, |text, (from, to)| text.replace(from, to));
        std::fs::write(path, text).unwrap();
    };
    c.cluster.kill("cs1").unwrap();
    for name in c.cluster.names().unwrap() {
        change(&c.cluster.config_path(&name), &old, &new);
    }
    change(&c.cluster.dir().join("cluster.toml"), &old, &new);
    c.cluster.start_all().unwrap();
    c.client = c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    let recorded = |c: &TestCluster| -> Vec<String> {
        let status = c.runtime.block_on(c.client.admin().status()).unwrap();
        status.masters.into_iter().map(|(_, addr, _)| addr).collect()
    };
    until("the group does not record the new addresses", || recorded(&c) == new);

    // Move one master alone.
    let moved = free_addr();
    c.cluster.kill("m3").unwrap();
    change(&c.cluster.config_path("m3"), &new[2..], std::slice::from_ref(&moved));
    c.cluster.start("m3").unwrap();
    until("the new address is refused", || {
        c.cairn(&["admin", "master", "move", "3", &moved]).status.success()
    });
    // A follower may answer, which gets the entry later.
    until("the group does not record the new address", || recorded(&c)[2] == moved);
    until("the moved master does not follow the leader", || {
        let status: serde_json::Value =
            serde_json::from_slice(&c.cairn(&["--json", "admin", "status"]).stdout).unwrap();
        status["masters"][2]["applied"].is_u64()
            && status["masters"][2]["applied"] == status["masters"][0]["applied"]
    });

    // Without a majority, the leader finds again and again that a store's lease has ended, but logs it
    // once.
    let leader = leader_of(&c.runtime, &c.client);
    let lapsed =
        |c: &TestCluster| c.log(&format!("m{leader}")).matches("the lease of a store has expired").count();
    // On a busy machine, leases may have expired before.
    let earlier = lapsed(&c);
    c.cluster.kill("cs1").unwrap();
    for name in masters.iter().filter(|name| **name != format!("m{leader}")) {
        c.cluster.kill(name).unwrap();
    }
    until("the lease does not end", || lapsed(&c) > earlier);
    // After 3 s the leader stops waiting for the others to agree, and tries again.
    let end = Instant::now() + Duration::from_secs(4);
    while Instant::now() < end {
        assert_eq!(lapsed(&c), earlier + 1);
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// A user may name any master, for example in fstab.
#[test]
fn a_client_that_was_given_only_the_leader_continues_without_it() {
    let mut c = TestCluster::start_open(3, 1);
    let leader = leader_of(&c.runtime, &c.client);
    let status = c.runtime.block_on(c.client.admin().status()).unwrap();
    let (_, addr, _) = status.masters.iter().find(|(id, _, _)| *id == leader).unwrap();
    let client = c.runtime.block_on(Client::connect(Config::new(vec![addr.clone()]))).unwrap();
    c.cluster.kill(&format!("m{leader}")).unwrap();
    c.runtime.block_on(client.mkdir(b"/after", false, 0o755)).unwrap();
}

/// Answers as master 2, but takes no part in Raft, like a master whose disk hangs.
struct Idle {
    addr: String,
    /// Whether the leader has sent it a Raft message.
    called: AtomicBool,
}

impl Handler for Idle {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {}

    fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
        if frame.header.kind == Kind::Raft {
            self.called.store(true, Ordering::Relaxed);
            return Box::pin(std::future::pending());
        }
        let identity = MasterIdentity {
            id: 2,
            directory: Some(7),
            listen: self.addr.clone(),
            leader: None,
            wall_ns: 0,
            members: vec![],
        };
        Box::pin(async { Reply::new(MasterReply::Identity(identity), vec![]) })
    }
}

#[test]
fn a_new_master_that_does_not_catch_up_is_removed_again() {
    let c = TestCluster::start_open(1, 1);
    let cluster = u64::from_str_radix(&c.cluster.client_file().unwrap().cluster, 16).unwrap();
    let idle = c.runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let idle = Arc::new(Idle { addr, called: AtomicBool::new(false) });
        tokio::spawn(common_net::serve(listener, ClusterId(cluster), idle.clone()));
        idle
    });
    let out = c.cairn(&["admin", "master", "add", "2", &idle.addr]);
    let said = String::from_utf8(out.stderr).unwrap();
    assert!(!out.status.success() && said.contains("does not catch up"), "{said}");
    assert!(idle.called.load(Ordering::Relaxed), "it was never added");
    let masters = c.runtime.block_on(c.client.admin().status()).unwrap().masters;
    assert_eq!(masters.iter().map(|(id, ..)| *id).collect::<Vec<_>>(), [1]);
    c.ok(&["mkdir", "/after"]);
}

/// The master was killed after the first entry of its log, and before its first vote.
#[test]
fn a_master_that_was_killed_while_it_founded_the_cluster_continues() {
    let dir = TempDir::new().unwrap();
    let spec = Spec { security: Security::Open, ..Spec::small(1, 1) };
    let mut cluster = Cluster::open(&dir.path().join("c"), &spec, &cairn()).unwrap();
    let addr = cluster.client_file().unwrap().masters.remove(0);
    let data = cluster.dir().join("m1/data");
    // In addition, an earlier build has created its directory.
    std::fs::remove_file(data.join("uuid")).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let nodes = BTreeMap::from([(1, RaftNode::new(addr))]);
    runtime.block_on(append_group(&data, 1, vec![BTreeSet::from([1])], nodes));
    cluster.start_all().unwrap();
    runtime.block_on(cluster.wait_until_healthy()).unwrap();
    assert!(data.join("uuid").exists());
}

/// Appends an entry about the group of masters to the log of one that does not run.
async fn append_group(data: &Path, id: u64, groups: Vec<BTreeSet<u64>>, nodes: BTreeMap<u64, RaftNode>) {
    use openraft::entry::EntryPayload;
    use openraft::storage::{IOFlushed, RaftLogStorage};
    use openraft::type_config::TypeConfigExt;
    use openraft::vote::RaftLeaderId;
    let room = DiskSpace::open(&data.join("snapshot")).unwrap();
    let mut log = LogStore::open(&data.join("log"), id, room).unwrap();
    let last = log.get_log_state().await.unwrap().last_log_id;
    let first = openraft::impls::leader_id_std::LeaderId::new(0, 1).to_committed();
    let log_id = last
        .map_or(openraft::LogId::new(first, 0), |last| openraft::LogId::new(last.leader_id, last.index + 1));
    let members = openraft::Membership::new(groups, nodes).unwrap();
    let (tell, told) = TypeConfig::oneshot();
    let entry = RaftEntry { log_id, payload: EntryPayload::Membership(members) };
    log.append([entry], IOFlushed::signal(tell)).await.unwrap();
    told.await.unwrap().unwrap();
}

/// Until the second step, each decision needs a majority of the earlier group, too.
#[test]
fn a_change_of_the_masters_is_completed_by_the_next_leader() {
    let mut c = TestCluster::start_open(3, 1);
    let leader = leader_of(&c.runtime, &c.client);
    let removed = leader % 3 + 1;
    let nodes = (1..).zip(c.cluster.client_file().unwrap().masters.into_iter().map(RaftNode::new)).collect();
    // The leader is the last, so that no other one is elected, whose log would be newer.
    for id in [removed, removed % 3 + 1, leader] {
        c.cluster.kill(&format!("m{id}")).unwrap();
    }
    let all = BTreeSet::from([1, 2, 3]);
    let later = all.iter().copied().filter(|id| *id != removed).collect::<BTreeSet<_>>();
    let data = c.cluster.dir().join(format!("m{leader}/data"));
    c.runtime.block_on(append_group(&data, leader, vec![all, later.clone()], nodes));
    for id in &later {
        c.cluster.start(&format!("m{id}")).unwrap();
    }
    within(HANG, || {
        let masters =
            c.runtime.block_on(c.client.admin().status()).map(|status| status.masters).unwrap_or_default();
        if masters.iter().map(|(id, ..)| *id).eq(later.iter().copied()) {
            return Ok(());
        }
        Err(format!("{masters:?}"))
    });
    c.ok(&["mkdir", "/after"]);
}
