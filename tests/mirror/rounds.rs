//! Mirrors random changes between two clusters, while senders, receivers and servers are killed.
//! `MIRROR_ROUNDS` sets the number of rounds, and `SEED` the changes.

use crate::changes::change;
use crate::listing::{assert_equal, listing, walk};
use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::{HANG, printed};
use client::{Client, FileKind, Policy};
use common::wire::client_master::snapshots::{DirectorySnapshots, SnapshotChange};
use mirror::Directory;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

/// Mirrors that run side by side, since a round mostly waits for its snapshots.
const LANES: u64 = 6;
/// Stands in for `ssh`: notes its process id in a file, and becomes the remote command.
const LOCAL_SHELL: &str = "sh -c 'echo $$ > \"$PID_FILE\"; for last; do :; done; exec $last' -";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Sender,
    Receiver,
    Server,
}

/// One mirror. The source is `/N/in`, and files also move to and from `/N/out`.
struct Lane {
    number: u64,
    clients: [Client; 2],
    clusters: [PathBuf; 2],
    /// Asks the test's own thread to kill a server, since servers end with the thread that starts them.
    server_kills: mpsc::Sender<()>,
    counts: Arc<Mutex<BTreeMap<String, u64>>>,
}

impl Lane {
    fn path(&self) -> String {
        format!("/{}/in", self.number)
    }

    fn count(&self, what: impl Into<String>) {
        *self.counts.lock().unwrap().entry(what.into()).or_default() += 1;
    }

    async fn directory(&self, side: usize) -> Directory {
        Directory::open(&self.clients[side], self.path().as_bytes(), false).await.unwrap()
    }

    async fn snapshots(&self, side: usize) -> DirectorySnapshots {
        self.directory(side).await.snapshots().await.unwrap()
    }

    /// Runs `cairn mirror`, with one side behind a pipe or with none. The victim dies during the transfer.
    async fn mirror(&self, victim: Option<Victim>, discards: bool, rng: &mut StdRng) -> Output {
        let remote = rng.random_range(0..if victim.is_some() { 2 } else { 4 });
        let side = |n: usize| {
            if n == remote { "ssh://far".into() } else { format!("{}:", self.clusters[n].display()) }
        };
        let pid_file = self.clusters[0].with_file_name(format!("pid{}", self.number));
        let mut command = tokio::process::Command::new(cairn());
        command.args(["--json", "mirror", "--ssh", LOCAL_SHELL]).args([0, 1].map(|n| side(n) + &self.path()));
        command.arg(format!(
            "--remote-cairn={} --cluster {}",
            cairn().display(),
            self.clusters[remote % 2].display()
        ));
        command.args(discards.then_some("--discard-changes")).env("PID_FILE", &pid_file);
        let copy = self.directory(1).await;
        let receiver =
            async || copy.snapshots().await.unwrap().state.transfer.map(|transfer| transfer.receiver);
        let last_receiver = receiver().await;
        let mut child =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        if let Some(victim) = victim {
            while receiver().await == last_receiver && child.try_wait().unwrap().is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            let max_ms = *[50, 300, 1500].choose(rng).unwrap();
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..max_ms))).await;
            match victim {
                Victim::Server => self.server_kills.send(()).unwrap(),
                _ if child.try_wait().unwrap().is_some() => {}
                _ if victim as usize == remote => {
                    let pid = std::fs::read_to_string(pid_file).unwrap().trim().parse().unwrap();
                    let _ = ops::cluster::signal(pid, "KILL");
                }
                _ => child.start_kill().unwrap(),
            }
        }
        let out =
            tokio::time::timeout(HANG, child.wait_with_output()).await.expect("the mirror hangs").unwrap();
        if let Some(victim) = victim.filter(|victim| *victim == Victim::Server || !out.status.success()) {
            self.count(format!("kills of a {victim:?}"));
        }
        out
    }

    async fn round(&self, round: u64, rng: &mut StdRng) {
        let path = self.path();
        let outside = format!("/{}/out", self.number);
        let [source, copy] = &self.clients;
        let tops = [&path[..], &outside];
        let has_kills = rng.random_bool(0.13);
        let discards = rng.random_bool(0.04);
        change(source, &tops, if has_kills || round == 0 { 40 } else { rng.random_range(0..12) }, rng).await;
        if discards {
            if round > 0 {
                mirror::end_mirror(&self.directory(1).await, None, false).await.unwrap();
            }
            change(copy, &[&path], 8, rng).await;
            copy.write_reports().send().await.unwrap();
        }
        for _ in 0..if has_kills { rng.random_range(1..=2) } else { 0 } {
            let victims = [
                Victim::Sender,
                Victim::Sender,
                Victim::Receiver,
                Victim::Receiver,
                Victim::Receiver,
                Victim::Server,
            ];
            self.mirror(victims.choose(rng).copied(), discards, rng).await;
        }
        if has_kills && rng.random_bool(0.2) {
            self.lose_goal().await;
        }
        // These changes race with the snapshot.
        let mut other_rng = StdRng::seed_from_u64(rng.random());
        let racing = change(source, &tops, if rng.random_bool(0.3) { 8 } else { 0 }, &mut other_rng);
        let (out, ()) = tokio::join!(self.mirror_until_done(discards, rng), racing);
        let result: serde_json::Value = serde_json::from_str(out.lines().last().unwrap()).unwrap();
        let snapshot = format!("{path}/.snapshot/{}", result["snapshot"].as_str().unwrap());
        let (at_source, at_copy) = tokio::join!(listing(source, &snapshot), listing(copy, &snapshot));
        assert_equal(&at_source, &at_copy, &format!("lane {}, round {round}", self.number));
        self.count("equal rounds");
        for extra in self.snapshots(1).await.snapshots.into_iter().rev().skip(1) {
            assert!(extra.name.starts_with(b"diverged-") && (has_kills || discards), "{extra:?} is left");
            self.directory(1)
                .await
                .manage(SnapshotChange::DeleteByForce { snapshot: extra.name })
                .await
                .unwrap();
            self.count("rollbacks");
        }
        assert_eq!(self.snapshots(0).await.snapshots.len(), 1);
    }

    /// Repeats the command, as `--every` would. A transfer may fail only because of a kill.
    async fn mirror_until_done(&self, discards: bool, rng: &mut StdRng) -> String {
        let began = Instant::now();
        loop {
            let out = self.mirror(None, discards, rng).await;
            if out.status.success() {
                return String::from_utf8(out.stdout).unwrap();
            }
            // The far end of a killed mirror can work on for a moment.
            let is_passing = ["try again", "taken over", "no answer", "too few"]
                .iter()
                .any(|why| printed(&out).contains(why));
            assert!(is_passing && began.elapsed() < HANG, "lane {}: {}", self.number, printed(&out));
            self.count("commands that failed after a kill");
        }
    }

    /// Deletes the goal of an interrupted transfer, so that the copy has to roll it back.
    async fn lose_goal(&self) {
        let Some(transfer) = self.snapshots(1).await.state.transfer else { return };
        // A receiver that still ended the transfer would have a snapshot that the source lacks.
        self.clients[1].admin().revoke(transfer.receiver).await.unwrap();
        let goal = self.snapshots(1).await.state.transfer.and_then(|it| it.goal);
        let all = self.snapshots(0).await;
        if let Some(goal) = goal.and_then(|goal| all.identified(goal)) {
            let delete = SnapshotChange::DeleteByForce { snapshot: goal.name.clone() };
            self.directory(0).await.manage(delete).await.unwrap();
        }
    }

    async fn run(self, seed: u64, rounds: u64) {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_add(self.number));
        let source = &self.clients[0];
        let top = format!("/{}", self.number);
        for (client, name) in [(source, "in"), (source, "out"), (&self.clients[1], "in")] {
            client.mkdir(format!("{top}/{name}").as_bytes(), true, 0o755).await.unwrap();
        }
        source
            .admin()
            .set_policy(top.as_bytes(), Policy { chunk_bytes: Some(1 << 20), ..Policy::default() })
            .await
            .unwrap();
        if self.number == 0 {
            ops::erasure::encode_now(source, top.as_bytes()).await.unwrap();
        }
        for round in 0..rounds {
            if self.number == 0 && round % 20 == 0 {
                self.add_coded_file(&mut rng).await;
            }
            self.round(round, &mut rng).await;
        }
    }

    async fn add_coded_file(&self, rng: &mut StdRng) {
        let source = &self.clients[0];
        let path = format!("{}/coded", self.path());
        if walk(source, &self.path()).await.get("/coded").is_some_and(|attr| attr.kind != FileKind::File) {
            source.unlink(path.as_bytes(), true).await.unwrap();
        }
        source.write(&path, crate::support::files::random(2 << 20, rng)).await.unwrap();
        ops::erasure::wait_until_coded(source, path.as_bytes()).await.unwrap();
        self.count("coded files");
    }
}

#[test]
fn random_changes_arrive_through_kills() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seed = number("SEED").unwrap_or_else(rand::random);
    let rounds = number("MIRROR_ROUNDS").unwrap_or(60);
    println!("SEED={seed}");
    let mut sites = [TestCluster::start_by(&cairn(), ops::erasure::spec(3)), TestCluster::start(3, 4)];
    let (server_kills, wanted) = mpsc::channel();
    let counts = Arc::default();
    let clients = sites.each_ref().map(|site| site.client.clone());
    let clusters = sites.each_ref().map(|site| site.cluster.dir().to_owned());
    let lanes = (0..LANES).map(|number| {
        let clients = clients.clone();
        let clusters = clusters.clone();
        let server_kills = server_kills.clone();
        Box::pin(
            Lane { number, clients, clusters, server_kills, counts: Arc::clone(&counts) }
                .run(seed, rounds.div_ceil(LANES)),
        )
    });
    let lanes = futures::future::join_all(lanes.collect::<Vec<_>>());
    drop(server_kills);
    let done = sites[0].runtime.spawn(lanes);
    let mut rng = StdRng::seed_from_u64(seed);
    for () in wanted {
        let TestCluster { cluster, runtime, .. } = &mut sites[rng.random_range(0..2)];
        let name = cluster.names().unwrap().choose(&mut rng).unwrap().clone();
        cluster.kill(&name).unwrap();
        cluster.start(&name).unwrap();
        runtime.block_on(cluster.wait_until_healthy()).unwrap();
    }
    println!("{:?}", counts.lock().unwrap());
    sites[0].runtime.block_on(done).unwrap();
}
