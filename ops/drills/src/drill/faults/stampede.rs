//! A crowd wants more than masters with a tenth of a core can do, and then most of them are killed. Calls may
//! be slow, but none may fail, the load must cost no lease, lock or leader, and service must return under it.

mod core_share;

use crate::drill::many::make_files;
use crate::drill::outcome::verdict::DataFinding;
use crate::drill::{Outcome, Setup, leader};
use crate::health;
use crate::timeline::{self, MarkKind, Operation};
use anyhow::{Context, anyhow, ensure};
use client::{Client, Config};
use common::ClientId;
use common::metrics::STORE_SESSIONS_LOST;
use core_share::CoreShare;
use ops::cluster::{Cluster, Spec};
use ops::erasure::sum_of_stores;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

const MASTERS: u32 = 3;
const CORE_PERCENT: u32 = 10;
/// Each of these clients has its own connections, and creates files with a pause between them.
const CREATORS: usize = 300;
const CREATE_PAUSE: Duration = Duration::from_secs(3);
/// So many jobs of one client list a large directory again and again. That client also holds locks.
const LISTERS: usize = 64;
const LISTED_FILES: u64 = 3000;
const MODEST_PAUSE: Duration = Duration::from_millis(100);
/// How long the load is watched before the outage, and after it.
const LOAD_TIME: Duration = Duration::from_secs(10);
const OUTAGE: Duration = Duration::from_secs(4);

pub(in crate::drill) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let shares = (0..MASTERS).map(|_| CoreShare::new(CORE_PERCENT)).collect::<anyhow::Result<Vec<_>>>()?;
    let (mut cluster, admin) = setup.start(&setup.home.join("cluster"), &Spec::small(MASTERS, 3)).await?;
    admin.mkdir(b"/many", false, 0o755).await?;
    make_files(&cluster.client_config()?, LISTED_FILES, |n| (format!("/many/{n}").into_bytes(), vec![]))
        .await?;

    for round in 0..setup.repeats {
        let mut stampede = Stampede { cluster: &mut cluster, admin: &admin, shares: &shares, round };
        stampede.run(outcome).await.with_context(|| format!("round {round}"))?;
    }
    outcome
        .notes
        .push(format!("{CREATORS} clients and {LISTERS} listings; no lease, lock or leader lost to them"));
    health::finish(&mut cluster).await
}

struct Stampede<'a> {
    cluster: &'a mut Cluster,
    admin: &'a Client,
    shares: &'a [CoreShare],
    round: u32,
}

impl Stampede<'_> {
    async fn run(&mut self, outcome: &mut Outcome) -> anyhow::Result<()> {
        let dir = format!("/{}", self.round);
        self.admin.mkdir(dir.as_bytes(), false, 0o755).await?;
        let mut modest =
            Modest { client: Client::connect(self.cluster.client_config()?).await?, dir, files: 0 };
        let crowd = Crowd::start(self.cluster.client_config()?, &modest.dir).await?;
        let term = self.admin.admin().status().await?.term;
        let lost_before = sum_of_stores(self.cluster, &STORE_SESSIONS_LOST)?;

        self.limit_masters()?;
        outcome.add_wait_before_fault("metadata", modest.work_for(LOAD_TIME).await?);
        let lost = sum_of_stores(self.cluster, &STORE_SESSIONS_LOST)? - lost_before;
        ensure!(lost == 0, "the stores have lost {lost} leases, although the leader was only busy");
        ensure!(self.admin.admin().status().await?.term == term, "the load has caused an election");

        self.interrupt_majority().await?;
        outcome.add_wait_after_fault("metadata", modest.work_for(LOAD_TIME).await?);
        timeline::mark_recovery(MarkKind::Repair, "the crowd leaves");

        self.shares.iter().try_for_each(CoreShare::release)?;
        let created = crowd.stop().await? + modest.files;
        let found = self.admin.list(modest.dir.as_bytes()).await?.len() as u64;
        ensure!(
            found == created,
            anyhow!("{found} of {created} new files exist").context(DataFinding::Damaged)
        );
        outcome.count("files verified", found);
        self.cluster.wait_until_healthy().await.map(drop)
    }

    fn limit_masters(&self) -> anyhow::Result<()> {
        for (id, share) in (1..).zip(self.shares) {
            share.confine(
                self.cluster.pid(&format!("m{id}")).with_context(|| format!("m{id} does not run"))?,
            )?;
        }
        Ok(())
    }

    async fn interrupt_majority(&mut self) -> anyhow::Result<()> {
        let leader = leader(self.admin).await?;
        let follower = if leader == "m1" { "m2" } else { "m1" };
        for name in [&leader, follower] {
            self.cluster.kill(name)?;
        }
        sleep(OUTAGE).await;
        for name in [&leader, follower] {
            self.cluster.start(name)?;
        }
        self.limit_masters()
    }
}

/// A client that wants little, and whose waits are the drill's result.
struct Modest {
    client: Client,
    dir: String,
    files: u64,
}

impl Modest {
    /// Returns the longest wait.
    async fn work_for(&mut self, time: Duration) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let mut longest = Duration::ZERO;
        while began.elapsed() < time {
            let operation = Operation::begin("metadata");
            let path = format!("{}/modest-{}", self.dir, self.files);
            self.client.create(path.as_bytes(), true).await.with_context(|| format!("create {path}"))?;
            longest = longest.max(operation.done());
            self.files += 1;
            sleep(MODEST_PAUSE).await;
        }
        Ok(longest)
    }
}

struct Crowd {
    /// Each returns the number of files that it has created.
    tasks: JoinSet<anyhow::Result<u64>>,
    is_stopped: Arc<AtomicBool>,
}

impl Crowd {
    async fn start(config: Config, dir: &str) -> anyhow::Result<Crowd> {
        let mut tasks = JoinSet::new();
        let is_stopped = Arc::<AtomicBool>::default();
        for number in 0..CREATORS {
            let client = Client::connect(config.clone()).await?;
            let delay = CREATE_PAUSE * number as u32 / CREATORS as u32;
            tasks.spawn(create_files(client, format!("{dir}/{number}"), delay, is_stopped.clone()));
        }

        let greedy = Client::connect(config).await?;
        let holder = greedy.lock_claims().begin_locks("stampede".into()).await?;
        tasks.spawn(keep_locks(greedy.clone(), holder, is_stopped.clone()));
        for _ in 0..LISTERS {
            tasks.spawn(list_files(greedy.clone(), is_stopped.clone()));
        }
        Ok(Crowd { tasks, is_stopped })
    }

    /// Returns the number of new files.
    async fn stop(self) -> anyhow::Result<u64> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.tasks.join_all().await.into_iter().sum()
    }
}

async fn create_files(
    client: Client,
    stem: String,
    delay: Duration,
    is_stopped: Arc<AtomicBool>,
) -> anyhow::Result<u64> {
    sleep(delay).await;
    let mut files = 0;
    while !is_stopped.load(Ordering::Relaxed) {
        let path = format!("{stem}-{files}");
        client.create(path.as_bytes(), true).await.with_context(|| format!("create {path}"))?;
        files += 1;
        sleep(CREATE_PAUSE).await;
    }
    Ok(files)
}

async fn list_files(client: Client, is_stopped: Arc<AtomicBool>) -> anyhow::Result<u64> {
    while !is_stopped.load(Ordering::Relaxed) {
        let found = client.list(b"/many").await.context("list /many")?.len() as u64;
        ensure!(found == LISTED_FILES, anyhow!("a listing has {found} names").context(DataFinding::Damaged));
    }
    Ok(0)
}

async fn keep_locks(client: Client, holder: ClientId, is_stopped: Arc<AtomicBool>) -> anyhow::Result<u64> {
    let lease = Duration::from_millis(common::limits::LOCK_LEASE_MS);
    while !is_stopped.load(Ordering::Relaxed) {
        client
            .lock_claims()
            .recalls(holder, Instant::now() + lease)
            .await
            .context("renew the lease of the locks")?;
    }
    client.lock_claims().end_locks(holder).await?;
    Ok(0)
}
