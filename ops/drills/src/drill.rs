//! Drills run a cluster of real processes under load, and kill, pause or disconnect some of them. Afterwards,
//! all acknowledged data is checked. The result is the longest time that clients had to wait.

mod aged;
mod away;
mod clients;
mod close;
mod coded;
mod crowd;
mod disk;
mod disk_faults;
pub(crate) mod faults;
pub(crate) mod files;
mod full_disk;
mod grow;
pub(crate) mod load;
mod many;
mod many_names;
mod mounted;
pub(crate) mod outcome;
mod registers;
pub(crate) mod report;
mod site_lost;
mod snapshots;
mod storm;
mod table;
mod watch;

use crate::health;
use crate::timeline::{self, MarkKind};
use anyhow::{Context, bail};
use client::Client;
use coded::CodedFault;
use common::StoreId;
use common::wire::health::events::{Event, EventKind, EventQuery};
use disk::servers::ServerDisks;
pub use disk::{FileSystem, LoopDisk};
use faults::overload::{self, Bottleneck};
use faults::sick::{self, SickFault};
use faults::{DrillKind, FaultContext, stampede, wait_until_repaired};
use futures::future::LocalBoxFuture;
use load::{Load, LoadPlan, PutPattern, Report};
use ops::cluster::{Cluster, Spec};
use ops::net::{LinkRates, Net};
pub use outcome::Outcome;
use outcome::verdict::classify;
use rand::RngExt;
pub use report::report;
use std::path::Path;
use std::time::{Duration, Instant};
pub use table::{check_table, write_table};
use tokio::signal::unix::SignalKind;
pub use watch::WatchDrill;

pub struct Drill {
    /// The name on the command line.
    pub name: &'static str,
    pub description: &'static str,
    kind: DrillKind,
}

pub(crate) const fn drill(name: &'static str, kind: DrillKind, description: &'static str) -> Drill {
    Drill { name, description, kind }
}

/// All drills. Those with a network of their own (`needs_network`) need root or user namespaces, `unshare`,
/// `nsenter` and `ip`; those that filter packets also need `nft`, and `wrong-clock` needs `cc`.
/// Those with disks of their own need root, loop devices, `mkfs.ext4` and `fsfreeze`; `disk-slow` also needs
/// the block I/O controller of control groups version 1. `stampede` needs root and their `cpu` controller.
/// `mount`, `files`, `crowd` and `write-burst`, and all drills on hard disks, need root and `/dev/fuse`.
pub const DRILLS: &[Drill] = &[
    drill("leader-kill", DrillKind::LeaderKill, "kill -9 of the leading master"),
    drill("leader-pause", DrillKind::LeaderPause, "SIGSTOP of the leading master for 6 s"),
    drill("masters-lost", DrillKind::QuorumLoss, "kill -9 of two of three masters, which are back after 4 s"),
    drill(
        "rolling-restart",
        DrillKind::RollingRestart,
        "every server is stopped and started, one after another",
    ),
    drill("drain", DrillKind::Drain, "a chunkserver is drained, and then used again"),
    drill("grow", DrillKind::AddServer, "an empty chunkserver joins full ones"),
    drill(
        "aged",
        DrillKind::AgedCluster,
        "uneven disks are filled, emptied, added, replaced and drained, with kills during moves and compaction",
    ),
    drill("worker-kill", DrillKind::WorkerKill, "kill -9 of a chunkserver's worker; its parent sees it"),
    drill("server-kill", DrillKind::ServerKill, "kill -9 of a chunkserver's parent; the worker dies with it"),
    drill("server-pause", DrillKind::ServerPause, "SIGSTOP of a chunkserver's worker for 6 s"),
    drill(
        "server-slow",
        DrillKind::SlowServer,
        "a chunkserver's worker runs for 20 ms of every 200, for 10 s",
    ),
    drill(
        "server-away",
        DrillKind::ServerAway,
        "a chunkserver is away for a minute of writes, and copies what it missed",
    ),
    drill(
        "client-kill",
        DrillKind::ClientKill,
        "kill -9 of 48 clients a repeat in the middle of appends and puts; another one appends",
    ),
    drill("cut-server", DrillKind::PartitionServer, "a chunkserver's cable is pulled for 6 s"),
    drill("cut-leader", DrillKind::PartitionLeader, "the leading master's cable is pulled for 6 s"),
    drill(
        "cut-rack",
        DrillKind::PartitionRack,
        "the cables of a rack and of the leading master are pulled for 6 s",
    ),
    drill(
        "cut-one-way",
        DrillKind::PartitionOneWay,
        "what a primary sends to a secondary, or it to the primary, is lost for 6 s",
    ),
    drill(
        "cut-primary",
        DrillKind::PartitionPrimary,
        "what a primary sends to all other chunkservers is lost for 6 s; masters and clients hear it",
    ),
    drill(
        "cut-masters",
        DrillKind::PartitionMasters,
        "what a primary sends to the masters is lost for 6 s; clients and other chunkservers hear it",
    ),
    drill(
        "busy-links",
        DrillKind::BusyLinks,
        "kill -9 of a chunkserver on links of 40 Mbit/s that a writer keeps full; it copies what it missed",
    ),
    drill(
        "full-links",
        DrillKind::Overload(Bottleneck::Links),
        "64 streams write and then read over links of 100 Mbit/s",
    ),
    drill(
        "bad-cable",
        DrillKind::BadCable,
        "a chunkserver's cable loses one packet in 20 each way, for 10 s",
    ),
    drill(
        "closed-port",
        DrillKind::Sick(SickFault::ClosedPort),
        "a firewall closes a chunkserver's data port; its heartbeats go on",
    ),
    drill(
        "wrong-mtu",
        DrillKind::Sick(SickFault::WrongMtu),
        "a chunkserver receives no packet of more than 1,400 bytes",
    ),
    drill(
        "client-misses-server",
        DrillKind::Sick(SickFault::ClientMissesServer),
        "one host of clients cannot reach a chunkserver, which all servers can",
    ),
    drill(
        "silent-name-server",
        DrillKind::Sick(SickFault::SilentNameServer),
        "the first of two name servers falls silent, and the leading master is killed",
    ),
    drill(
        "wrong-clock",
        DrillKind::Sick(SickFault::WrongClock),
        "the clocks of the leading master and of a chunkserver jump two days ahead, and back",
    ),
    drill(
        "flapping-link",
        DrillKind::Sick(SickFault::FlappingLink),
        "a chunkserver's link goes down and up, again and again",
    ),
    drill(
        "no-descriptors",
        DrillKind::Sick(SickFault::NoDescriptors),
        "a chunkserver can open no more files or sockets, and then the leading master",
    ),
    drill("kill-all", DrillKind::KillAll, "kill -9 of every process at once, then a start"),
    drill(
        "power-loss",
        DrillKind::PowerLoss,
        "kill -9 of every process at once, and their file system forgets what was not synced",
    ),
    drill("disk-hang", DrillKind::DiskHang, "a chunkserver's disk completes no write for 6 s"),
    drill("leader-disk-hang", DrillKind::LeaderHang, "the leading master's disk completes no write for 6 s"),
    drill("disk-slow", DrillKind::SlowDisk, "a chunkserver's disk does 20 writes a second, for 10 s"),
    drill("disk-pulled", DrillKind::DiskPulled, "a chunkserver's disk answers every request with an error"),
    drill(
        "busy-disks",
        DrillKind::BusyDisks,
        "128 reads wait for each hard disk, beside synced writes, the scrub and a repair; then one hangs",
    ),
    drill(
        "write-burst",
        DrillKind::Overload(Bottleneck::Disks),
        "64 streams write at once to disks of 25 MB/s",
    ),
    drill(
        "stampede",
        DrillKind::Stampede,
        "300 clients and 64 listings at masters with a tenth of a core; kill -9 of two, which are back after 4 s",
    ),
    drill(
        "three-hosts",
        DrillKind::ThreeHosts,
        "one of six disks fails in a cluster that is 60 % full, and is replaced; then two disks are swapped",
    ),
    drill("store-lost", DrillKind::StoreLost, "a chunkserver is killed and never comes back"),
    drill(
        "coded-server-kill",
        DrillKind::Coded(CodedFault::ServerKill),
        "kill -9 of two of seven chunkservers while files under 4+2 are read",
    ),
    drill(
        "coded-store-lost",
        DrillKind::Coded(CodedFault::StoreLost),
        "a store is declared lost while files under 4+2 are read, and its strips are rebuilt",
    ),
    drill(
        "coded-rewrite",
        DrillKind::Coded(CodedFault::Rewrite),
        "files under 4+2 are overwritten and coded again and again, while chunkservers and leaders are killed",
    ),
    drill(
        "coded-power-loss",
        DrillKind::Coded(CodedFault::PowerLoss),
        "as power-loss, while files are being coded and overwritten",
    ),
    drill(
        "append-storm",
        DrillKind::AppendStorm,
        "16 appenders, 100,000 records a repeat, while primaries and leaders are killed",
    ),
    drill(
        "snapshots",
        DrillKind::Snapshots,
        "a tree of 100,000 files changes after a snapshot of it, while servers die; then all is deleted",
    ),
    drill(
        "many-chunks",
        DrillKind::ManyChunks,
        "with a million chunks a chunkserver is killed and restarted, then the leader is killed (not of `all`)",
    ),
    drill(
        "many-names",
        DrillKind::ManyNames,
        "with a million files, power-loss and kill-all in turn, while a Raft snapshot is written (not of `all`)",
    ),
    drill(
        "crowd",
        DrillKind::ManyClients,
        "1,000 clients append, 10,000 files are open on a mount, with 100,000 chunks: memory is bounded (not of `all`)",
    ),
    drill(
        "mount",
        DrillKind::MountWrites,
        "programs write through a mount; a primary is killed, then the leading master",
    ),
    drill(
        "files",
        DrillKind::RandomFileOps,
        "programs change files through two mounts as chance has it, with clones and snapshots, while servers die",
    ),
    drill(
        "close",
        DrillKind::EnableSecurity,
        "an open cluster gets certificates, is closed, and replaces its authority; the leading master is killed after each step",
    ),
    drill(
        "site-lost",
        DrillKind::SiteLost,
        "a whole cluster is killed; its mirror is promoted and used, and later copied back",
    ),
    drill("full-disk", DrillKind::FullDisk, "everything on one small disk, until it is full"),
];

impl Drill {
    pub fn named(name: &str) -> anyhow::Result<&'static Drill> {
        let names = || DRILLS.iter().map(|d| d.name).collect::<Vec<_>>().join(", ");
        let found = DRILLS.iter().find(|d| d.name == name);
        found.with_context(|| format!("no such drill; there are: {}, all, soak, and watch", names()))
    }

    /// Whether the drill needs a network namespace of its own.
    pub fn needs_network(&self) -> bool {
        self.is_partition()
            || matches!(
                self.kind,
                DrillKind::BusyLinks
                    | DrillKind::BadCable
                    | DrillKind::Sick(_)
                    | DrillKind::Overload(Bottleneck::Links)
            )
    }

    fn is_partition(&self) -> bool {
        use DrillKind::*;
        matches!(
            self.kind,
            PartitionServer
                | PartitionLeader
                | PartitionRack
                | PartitionOneWay
                | PartitionPrimary
                | PartitionMasters
        )
    }

    /// Whether `cairn drill all` includes this drill.
    pub fn is_in_default_set(&self) -> bool {
        !matches!(self.kind, DrillKind::ManyChunks | DrillKind::ManyClients | DrillKind::ManyNames)
    }

    /// Whether the drill follows `DiskOptions::are_hard`.
    pub fn supports_hard_disks(&self) -> bool {
        use DrillKind::*;
        matches!(
            self.kind,
            RollingRestart | Drain | StoreLost | KillAll | PowerLoss | DiskHang | DiskPulled | BusyDisks
        )
    }

    fn puts(&self) -> PutPattern {
        match self.kind {
            DrillKind::AddServer => PutPattern::SLOW,
            DrillKind::WorkerKill | DrillKind::ServerKill => PutPattern::LONG,
            _ => PutPattern::USUAL,
        }
    }

    /// Whether clients may get errors, because all servers are down at the same time.
    fn errors_allowed(&self) -> bool {
        matches!(self.kind, DrillKind::KillAll | DrillKind::PowerLoss)
    }

    /// Whether the fault makes a server unresponsive for a while (partition, pause or hung disk) while the
    /// rest keeps working.
    fn stalls_a_server(&self) -> bool {
        use DrillKind::*;
        self.is_partition() || matches!(self.kind, LeaderPause | ServerPause | DiskHang | LeaderHang)
    }

    /// How long the load continues after the fault.
    fn load_time_after_fault(&self) -> Duration {
        match self.kind {
            DrillKind::KillAll | DrillKind::PowerLoss => Duration::from_millis(300),
            _ => Duration::from_millis(2500),
        }
    }

    fn spec(&self) -> Spec {
        Spec {
            chunkserver_extra: format!(
                "segment_bytes = 67108864\nlog_segment_bytes = 16777216\ncapacity_bytes = {}\n",
                match self.kind {
                    DrillKind::AddServer => grow::CAPACITY,
                    DrillKind::PowerLoss => POWER_LOSS_DISK_BYTES / 8,
                    // 0: as much as the disk has.
                    _ => 0,
                }
            ),
            // Each of three racks would hold every chunk, so one new server could not even out usage.
            racks: if self.kind == DrillKind::AddServer { 6 } else { 3 },
            ..Spec::small(3, 6)
        }
    }
}

/// How long the load runs before the fault.
const WARM_UP: Duration = Duration::from_millis(1000);

/// For this long after its start, a leader does not remove replicas of stores that have not registered yet.
const LEADER_GRACE: Duration = Duration::from_secs(3);

/// Time limit after a fault until every chunk has all its replicas again.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);

/// Time limit for removing the directory of a drill that was ended by a signal.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Links that a single stream of writes can fill.
const BUSY_LINKS: LinkRates = LinkRates { host_mbit: 40, trunk_mbit: 40 };

/// Size of the disk of a cluster that loses its power, in bytes.
const POWER_LOSS_DISK_BYTES: u64 = 24 << 30;

/// The disks that a drill creates.
#[derive(Clone, Copy, Debug)]
pub struct DiskOptions {
    pub file_system: FileSystem,
    /// Whether each chunkserver gets a model of a hard disk.
    pub are_hard: bool,
}

/// Runs a drill `repeats` times on a new cluster below `dir`, whose directory is removed after a success. A
/// signal ends the drill and all its processes; after Ctrl-C, the directory stays. A drill that fails or
/// cannot run has an outcome, too.
pub fn run<'a>(
    drill: &'static Drill,
    repeats: u32,
    dir: &'a Path,
    disks: DiskOptions,
    binary: &'a Path,
) -> LocalBoxFuture<'a, anyhow::Result<Outcome>> {
    Box::pin(async move {
        let home = dir.join(format!("cairn-drill-{}-{:08x}", drill.name, rand::random::<u32>()));
        let course = async {
            let mut outcome = Outcome::new(drill, repeats);
            let setup = Setup { home: &home, binary, repeats, disks };
            if disks.are_hard {
                outcome.notes.push("each chunkserver has a model of a hard disk".into());
            }
            timeline::begin();
            let done = match drill.kind {
                DrillKind::FullDisk => full_disk::run(setup, &mut outcome).await,
                DrillKind::Coded(fault) => coded::run(fault, setup, &mut outcome).await,
                DrillKind::Sick(fault) => sick::run(fault, setup, &mut outcome).await,
                DrillKind::BusyDisks => disk_faults::busy::run(setup, &mut outcome).await,
                DrillKind::ThreeHosts => disk_faults::three_hosts::run(setup, &mut outcome).await,
                DrillKind::Overload(bottleneck) => overload::run(bottleneck, setup, &mut outcome).await,
                DrillKind::Stampede => stampede::run(setup, &mut outcome).await,
                DrillKind::AgedCluster => aged::run(setup, &mut outcome).await,
                DrillKind::ServerAway => away::run(setup, &mut outcome).await,
                DrillKind::Snapshots => snapshots::run(setup, &mut outcome).await,
                DrillKind::RandomFileOps => files::run(setup, &mut outcome).await,
                DrillKind::EnableSecurity => close::run(setup, &mut outcome).await,
                DrillKind::MountWrites => mounted::run(setup, &mut outcome).await,
                DrillKind::SiteLost => site_lost::run(setup, &mut outcome).await,
                DrillKind::ManyChunks => many::run(setup, &mut outcome).await,
                DrillKind::ManyNames => many_names::run(setup, &mut outcome).await,
                DrillKind::ManyClients => crowd::run(setup, &mut outcome).await,
                DrillKind::ClientKill => clients::run(setup, &mut outcome).await,
                DrillKind::AppendStorm => storm::run(setup, &mut outcome).await,
                _ => run_under_load(drill, setup, &mut outcome).await,
            };
            if done.is_ok() {
                std::fs::remove_dir_all(&home).with_context(|| format!("remove {}", home.display()))?;
            }
            let left = if home.exists() {
                format!("; its cluster is left in {}", home.display())
            } else {
                String::new()
            };
            let done = done.map_err(|error| classify(error, dir, timeline::has_cluster_started()));
            Ok(outcome.finish(done.with_context(|| format!("{} in {}", drill.name, dir.display())), &left))
        };
        let shutdown = ops::shutdown::shutdown_signal()?;
        let signal = tokio::select! {
            done = course => return done,
            signal = shutdown => signal,
        };
        // All processes have ended, and the disks are unmounted.
        if signal == SignalKind::interrupt() {
            bail!("interrupted; the drill's directory is left in {}", home.display());
        }
        // The workers of chunkservers end slightly later than their parents, and may create files until then.
        let end = Instant::now() + CLEANUP_TIMEOUT;
        while home.exists() {
            match std::fs::remove_dir_all(&home) {
                Err(e) if Instant::now() > end => {
                    return Err(e).with_context(|| format!("remove {}", home.display()));
                }
                _ => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
        bail!("ended; the drill's directory is removed")
    })
}

/// Where and how often a drill runs.
#[derive(Clone, Copy)]
struct Setup<'a> {
    home: &'a Path,
    binary: &'a Path,
    repeats: u32,
    disks: DiskOptions,
}

impl Setup<'_> {
    /// Starts a new cluster, and waits until it is healthy.
    async fn start(self, dir: &Path, spec: &Spec) -> anyhow::Result<(Cluster, Client)> {
        let mut cluster = Cluster::open(dir, spec, self.binary)?;
        cluster.start_all()?;
        let client = health::begin(&mut cluster).await?;
        Ok((cluster, client))
    }
}

/// Runs a drill with the common load.
async fn run_under_load(drill: &Drill, setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let Setup { home, binary, repeats, .. } = setup;
    let spec = drill.spec();
    let net = match drill.kind {
        DrillKind::BusyLinks => Some(Net::shaped(spec.names(), vec![], BUSY_LINKS)?),
        _ if drill.needs_network() => Some(Net::new(spec.names())?),
        _ => None,
    };
    std::fs::create_dir_all(home)?;
    // The disks are dropped after the cluster, whose servers use them.
    let disks = ServerDisks::new(drill.kind, &spec, setup)?;
    let mut cluster = Cluster::open_on(&home.join("cluster"), &spec, binary, net)?;
    disks.move_data_here(&cluster)?;
    cluster.start_all()?;
    health::begin(&mut cluster).await?;
    tokio::time::sleep(LEADER_GRACE).await;
    for round in 0..repeats {
        let done = run_round(drill, &spec, &mut cluster, disks.all(), round, outcome).await;
        done.with_context(|| format!("round {round}"))?;
    }
    outcome.events = unprompted_events(&cluster.wait_until_healthy().await?).await?;
    health::finish(&mut cluster).await
}

/// The masters' events without administrative changes, which the drill has made itself.
pub(crate) async fn unprompted_events(client: &Client) -> anyhow::Result<Vec<Event>> {
    let mut events = client.admin().events(EventQuery::default()).await.context("fetch the events")?.events;
    events.retain(|event| event.note.kind != EventKind::Change);
    Ok(events)
}

async fn run_round(
    drill: &Drill,
    spec: &Spec,
    cluster: &mut Cluster,
    disks: &[LoopDisk],
    round: u32,
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    let client = cluster.wait_until_healthy().await?;
    let plan =
        LoadPlan { fails_on_error: !drill.errors_allowed(), ..LoadPlan::of_round(round, drill.puts()) };
    let load = Load::start(cluster.client_config()?, plan.clone()).await.context("start the load")?;
    let settle = match drill.errors_allowed() {
        true => Duration::from_millis(rand::rng().random_range(50..800)),
        // Run longer, to get a baseline for the throughput during the fault.
        false if drill.stalls_a_server() => 3 * WARM_UP,
        false => WARM_UP,
    };
    tokio::time::sleep(settle).await;
    if !matches!(drill.kind, DrillKind::SlowServer | DrillKind::SlowDisk | DrillKind::BadCable) {
        load.mark_fault();
    }
    let struck = Instant::now();
    timeline::mark_failure(drill.description);
    let mut down = vec![];
    match (drill.kind, disks.first()) {
        (DrillKind::AddServer, _) => outcome.notes.push(grow::run(cluster, spec, &client, round).await?),
        (DrillKind::DiskHang, Some(disk)) => {
            outcome.notes.push(disk_faults::hang_disk(cluster, disk, &client).await?)
        }
        (DrillKind::LeaderHang, _) => {
            let leader = leader(&client).await?;
            let its = disks.iter().find(|disk| disk.has_data_of(&leader));
            let its = its.context("the leader has a disk of its own")?;
            outcome.notes.push(disk_faults::hang_leader(its, &client).await?);
        }
        (DrillKind::SlowDisk, Some(disk)) => disk_faults::slow_disk(cluster, disk, &client, &load).await?,
        (DrillKind::DiskPulled, Some(disk)) => {
            outcome.notes.push(disk_faults::unplug_disk(cluster, disk, &client).await?)
        }
        (fault, _) => {
            down = FaultContext { cluster, client: &client, load: &load }
                .inject(fault)
                .await
                .context("during the fault")?
        }
    }
    if drill.stalls_a_server() {
        load.mark_end_of_fault();
        timeline::mark_recovery(MarkKind::Step, "the failure is over");
    }
    if drill.kind == DrillKind::PowerLoss {
        disks.iter().try_for_each(LoopDisk::unplug)?;
        disks.iter().try_for_each(LoopDisk::remount)?;
    }
    if drill.errors_allowed() {
        let began = Instant::now();
        cluster.start_all()?;
        cluster.wait_until_healthy().await?;
        outcome.recovery_times.push(began.elapsed());
    }
    tokio::time::sleep(drill.load_time_after_fault()).await;
    for name in down.iter().filter(|_| drill.kind != DrillKind::StoreLost) {
        cluster.start(name)?;
    }
    let Report { percent_during_fault: during_fault, op_stats, acked, registers, .. } =
        load.stop_or_verify(&client).await.context("finish the load")?;
    outcome.count(load::LINEARIZABLE_LABEL, registers.check(cluster.dir())?);
    let client = match drill.kind {
        DrillKind::StoreLost => client,
        _ => cluster.wait_until_healthy().await?,
    };
    wait_until_repaired(&client).await.context("wait for the repair")?;
    outcome.repair_times.push(struck.elapsed());
    outcome.add_op_stats(op_stats);
    during_fault.into_iter().for_each(|(kind, percent)| outcome.add_load_during_fault(kind, percent));
    outcome.count("operations acknowledged", acked.len() as u64);
    outcome
        .count("operations verified", load::verify(&client, &plan, &acked).await.context("verify the data")?);
    for name in down.iter().filter(|_| drill.kind == DrillKind::StoreLost) {
        cluster.start(name)?;
    }
    client.unlink(&plan.dir, true).await.context("remove the drill's files")?;
    Ok(client.empty_trash().await?)
}

/// Kills a chunkserver and reports its exit to the masters, like `cairn up` when it sees the end of a
/// chunkserver's parent.
async fn kill_and_report(cluster: &mut Cluster, name: &str) -> anyhow::Result<()> {
    cluster.kill(name)?;
    let config = cluster.chunkserver_config(name)?;
    tokio::task::spawn_blocking(move || chunkserver::parent::report_exit(&config)).await?
}

fn env_number(name: &str, default: impl FnOnce() -> u64) -> anyhow::Result<u64> {
    match std::env::var(name) {
        Ok(number) => number.parse().with_context(|| format!("{name} is a number")),
        Err(_) => Ok(default()),
    }
}

pub(crate) async fn leader(client: &Client) -> anyhow::Result<String> {
    loop {
        if let Some(id) = client.admin().status().await?.leader {
            return Ok(format!("m{id}"));
        }
        // Any master tells its status, also during an election. Only a leader answers this.
        client.admin().stores().await.context("no master leads")?;
    }
}

fn store_of(cluster: &Cluster, name: &str) -> anyhow::Result<StoreId> {
    cluster.store(name)?.with_context(|| format!("{name} is not registered"))
}
