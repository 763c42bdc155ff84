//! A single master on a small disk: Raft, its log, its snapshots and their compaction, without a network.

use common::wire::client_master::{ExpectedKind, MasterReply, Mutation, Owner};
use common::{ClientId, ClusterId, RequestId};
use master::raft::deferred_followers::Followers;
use master::raft::disk_space::DiskSpace;
use master::raft::log::LogStore;
use master::raft::network::Network;
use master::raft::peers::Peers;
use master::raft::state_machine::{SharedState, StateMachine};
use master::raft::{Logged, Raft, RaftNode, compaction};
use master_core::{Command, ExpiryCutoffs, LogCommand, RULES, Reply};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(120);

/// A mounted file system.
pub struct SmallDisk(TempDir);

impl SmallDisk {
    /// `None` without root.
    pub fn mount(mib: u64) -> Option<SmallDisk> {
        let point = TempDir::new().unwrap();
        let mut mount = std::process::Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "small"]).arg(point.path());
        if mount.status().unwrap().success() {
            return Some(SmallDisk(point));
        }
        assert!(std::env::var_os("CAIRN_NO_SKIPS").is_none(), "this test needs root");
        println!("skipped: this test needs root");
        None
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Takes all free space, as another program would.
    pub fn fill(&self) {
        let mut file =
            std::fs::File::options().create(true).append(true).open(self.path().join("filler")).unwrap();
        std::io::Write::write_all(&mut file, &vec![0; 128 << 20]).unwrap_err();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        std::process::Command::new("umount").arg("--lazy").arg(self.path()).status().unwrap();
    }
}

struct Master {
    raft: Raft,
    state: SharedState,
    space: Arc<DiskSpace>,
}

/// Starts the master, does some work, and ends all its tasks and threads.
fn run(disk: &SmallDisk, work: impl AsyncFnOnce(&Master)) {
    let space = DiskSpace::open(&disk.path().join("snapshot")).unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let master = Master::start(disk.path(), space.clone()).await;
        work(&master).await;
        master.raft.shutdown().await.unwrap();
    });
    let began = Instant::now();
    while Arc::strong_count(&space) > 1 {
        assert!(began.elapsed() < TIMEOUT, "the master does not end");
        std::thread::sleep(Duration::from_millis(5));
    }
}

impl Master {
    async fn start(home: &Path, space: Arc<DiskSpace>) -> Master {
        let machine = StateMachine::open(space.clone()).unwrap();
        let log = LogStore::open(&home.join("log"), 1, space.clone()).unwrap();
        log.ensure_continues(machine.applied()).unwrap();
        log.report_entries_after(machine.applied());
        let state = machine.shared();
        let images = machine.images();
        let is_new = log.is_new();
        let network = Network {
            peers: Arc::new(Peers::new(1, ClusterId(7), Default::default(), BTreeMap::new())),
            acknowledged: Arc::default(),
            followers: Arc::new(Followers::new(log.disk_watchdog())),
        };
        let raft = Raft::new(1, master::raft::config(1), network, log.clone(), machine).await.unwrap();
        if is_new {
            raft.initialize(BTreeMap::from([(1, RaftNode::new("127.0.0.1:1"))])).await.unwrap();
        }
        tokio::spawn(compaction::run(raft.clone(), log, space.clone(), images, state.clone()));
        let master = Master { raft, state, space };
        master.until("the master does not lead", || master.raft.is_leader()).await;
        master.propose(Command::Rules { number: RULES }).await;
        master
    }

    async fn until(&self, fault: &str, is_done: impl Fn() -> bool) {
        let began = Instant::now();
        loop {
            self.space.balance();
            if is_done() {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "{fault}: {:?}", self.space.budget());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn propose(&self, command: Command) {
        self.until("the log has no space", || self.space.log_left() >= 2 << 20).await;
        let entry =
            LogCommand { log_time_ns: self.state.read().clock_ns() + 1, wall_ns: 1, salt: 1, command };
        let reply = self.raft.client_write(Logged(Arc::new(entry))).await.unwrap().data.reply;
        assert!(!matches!(reply, Some(Reply::Client(MasterReply::Refused { .. }))), "{reply:?}");
    }

    async fn mutate(&self, mutation: Mutation) {
        let seq = self.state.read().clock_ns();
        self.propose(Command::Mutate {
            request: RequestId { client: ClientId(1), seq },
            lowest: seq,
            mutation,
        })
        .await;
    }

    /// Adds 32 KB to the log, and to the state if the number is new.
    async fn write(&self, number: u64) {
        let path = format!("/d/{number}").into_bytes();
        let value = Some(vec![7; 32_000]);
        self.mutate(Mutation::Mkdir {
            path: path.clone(),
            parents: true,
            mode: 0o755,
            owner: Owner::default(),
        })
        .await;
        self.mutate(Mutation::SetXattr { path, name: b"user.a".to_vec(), value, there: None }).await;
    }

    async fn delete_all_and_create(&self) {
        self.mutate(Mutation::Unlink { path: b"/d".to_vec(), recursive: true, only: ExpectedKind::Anything })
            .await;
        let before = ExpiryCutoffs { trash_ns: u64::MAX, orphans_ns: u64::MAX, ..Default::default() };
        self.propose(Command::Expire { before, budget: 10_000 }).await;
        assert_eq!(self.state.read().inode_and_chunk_counts().0, 1);
        self.until("the master stays full", || self.space.low_for().is_none()).await;
        self.write(0).await;
    }
}

#[test]
fn a_full_master_goes_on_after_a_restart_and_has_space_when_everything_is_deleted() {
    let Some(disk) = SmallDisk::mount(64) else { return };
    run(&disk, async |master| {
        for number in (0..).take_while(|_| master.space.low_for().is_none()) {
            master.write(number).await;
        }
    });
    disk.fill();
    run(&disk, async |master| {
        // Like many deletions, this takes more than two segments of the log, and does not grow the state.
        for _ in 0..1000 {
            master.write(0).await;
        }
        assert!(master.space.low_for().is_some());
    });
    run(&disk, Master::delete_all_and_create);
}

/// A follower has to take what its leader has accepted, even if its own disk is smaller.
#[test]
fn a_raft_snapshot_that_does_not_fit_is_given_up_for_one_of_a_smaller_state() {
    let Some(disk) = SmallDisk::mount(56) else { return };
    run(&disk, async |master| {
        for number in 0..2000 {
            master
                .until("the log has no space", || {
                    master.space.log_left() >= 8 << 20 || master.space.budget().has_failed()
                })
                .await;
            if master.space.budget().has_failed() {
                return master.delete_all_and_create().await;
            }
            master.write(number).await;
        }
        panic!("each Raft snapshot has fitted");
    });
}
