//! Measures what it costs to keep space usable, in new clusters of three chunkservers: the speed of the
//! balance beside that of a repair, the latency of synced writes during moves and compaction, and the bytes
//! that compaction moves.

use anyhow::{Context, ensure};
use client::{Client, OpenFile, Policy};
use common::StoreId;
use common::limits::{CHUNK_BYTES_MAX, WRITE_BYTES_MAX};
use common::metrics::{STORE_MOVED, STORE_STRANDED};
use futures::{StreamExt, TryStreamExt, stream};
use ops::cluster::{Cluster, Spec};
use ops::erasure::{chunks, declare_lost, sum_of_stores};
use rand::RngExt;
use serde_json::json;
use std::cell::Cell;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::oneshot::{self, error::TryRecvError};

const LARGE_FILE: &[u8] = b"/large";
const OVERWRITTEN_FILE: &str = "/written";
/// The lengths of the files whose deletion leaves holes, in bytes.
const SMALL_FILE_LENGTHS: Range<usize> = 50_000..300_000;
/// Moves or compaction count as finished after this long without progress. Writes in the second half of this
/// period give the baseline latency.
const QUIET_PERIOD: Duration = Duration::from_secs(12);
const TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Measures with this many chunks of 64 MiB on each server, in clusters below `dir`.
pub async fn space(chunks: u64, dir: &Path, binary: &Path, json: bool) -> anyhow::Result<()> {
    let bytes = chunks * CHUNK_BYTES_MAX;
    let measured = async {
        if !json {
            println!("{:<52} {:>9} {:>9} {:>7}", "", "first", "second", "ratio");
        }
        Bench::start(bytes * 3 / 2, dir, binary, json).await?.measure_moves(bytes).await?;
        Bench::start(bytes * 5 / 4, dir, binary, json).await?.measure_compaction(bytes).await
    };
    let shutdown = ops::shutdown::shutdown_signal()?;
    tokio::select! {
        done = measured => done,
        _ = shutdown => anyhow::bail!("interrupted"),
    }
}

struct Bench {
    cluster: Cluster,
    spec: Spec,
    client: Client,
    json: bool,
    /// Declared last, so that the directory is removed after the cluster has stopped.
    _home: tempfile::TempDir,
}

/// The history of a polled counter.
struct CounterHistory {
    /// Time of the last poll before the counter first changed.
    began: Instant,
    /// Time and total growth at each poll that found a change.
    changes: Vec<(Instant, u64)>,
}

impl CounterHistory {
    fn end(&self) -> Instant {
        self.changes.last().map_or(self.began, |(at, _)| *at)
    }

    fn total(&self) -> u64 {
        self.changes.last().map_or(0, |(_, by)| *by)
    }
}

/// When each write has begun, and how long it has taken.
struct Latencies(Vec<(Instant, Duration)>);

impl Latencies {
    /// The 99th percentile of the writes that have begun in this time, in milliseconds.
    fn p99(&self, during: &Range<Instant>) -> anyhow::Result<f64> {
        let within = self.0.iter().filter(|(began, _)| during.contains(began));
        let mut times: Vec<Duration> = within.map(|(_, took)| *took).collect();
        common::cold::sort(&mut times);
        let time = times.get(times.len() * 99 / 100).context("no write was measured; use more chunks")?;
        Ok(time.as_secs_f64() * 1e3)
    }
}

impl Bench {
    /// Starts a cluster in which each disk has `capacity` bytes.
    async fn start(capacity: u64, dir: &Path, binary: &Path, json: bool) -> anyhow::Result<Bench> {
        let home = tempfile::Builder::new().prefix("cairn-bench-").tempdir_in(dir)?;
        let spec = Spec { chunkserver_extra: format!("capacity_bytes = {capacity}\n"), ..Spec::small(1, 3) };
        let mut cluster = Cluster::open(&home.path().join("cluster"), &spec, binary)?;
        cluster.start_all()?;
        let client = cluster.wait_until_healthy().await?;
        client.admin().set_policy(b"/", Policy { trash: Some(false), ..Policy::default() }).await?;
        client.write(OVERWRITTEN_FILE, &[0; 4096]).await?;
        Ok(Bench { cluster, spec, client, json, _home: home })
    }

    fn print(&self, name: &str, first: f64, second: f64) {
        if self.json {
            println!("{}", json!({"kind": name, "first": first, "second": second}))
        } else {
            println!("{name:<52} {first:>9.2} {second:>9.2} {:>7.2}", first / second)
        }
    }

    async fn measure_moves(mut self, bytes: u64) -> anyhow::Result<()> {
        let mut file = self.client.put(LARGE_FILE);
        let block = random_bytes(WRITE_BYTES_MAX);
        for _ in 0..bytes / WRITE_BYTES_MAX as u64 {
            file.write(&block).await?;
        }
        file.finish(0o644, 0, false).await?;

        let failed = self.cluster.store("cs1")?.context("cs1 has no store")?;
        let known = self.client.admin().stores().await?.len();
        self.cluster.stop_server("cs1")?;
        self.cluster.add_chunkserver(&self.spec, &self.client).await?;
        let replacement = self.wait_for_new_store(known).await?;
        declare_lost(&self.client, failed).await?;
        let repair = self.megabytes_per_s(replacement).await?;
        let added = self.add_disk("cs2").await?;
        let balance = self.megabytes_per_s(added).await?;
        self.print("MB/s of the first half: balance, repair", balance[0], repair[0]);
        self.print("MB/s until the last chunk: balance, repair", balance[1], repair[1]);

        let added = self.add_disk("cs3").await?;
        let began = Instant::now();
        let (moved, latencies) =
            self.while_writing(watch_counter(async || self.chunks_on(added).await)).await?;
        self.print_latencies("moves", began..moved.end(), &latencies)?;
        self.cluster.stop_all()
    }

    /// Starts a chunkserver again with a second disk. Returns the new store.
    async fn add_disk(&mut self, name: &str) -> anyhow::Result<StoreId> {
        let known = self.client.admin().stores().await?.len();
        self.cluster.stop_server(name)?;
        std::fs::create_dir(self.cluster.dir().join(name).join("second"))?;
        self.cluster.configure(name, "data", r#"["data", "second"]"#)?;
        self.cluster.start(name)?;
        self.wait_for_new_store(known).await
    }

    /// Waits until the masters list more than `known` stores, and returns the new store.
    async fn wait_for_new_store(&self, known: usize) -> anyhow::Result<StoreId> {
        let began = Instant::now();
        loop {
            if let Some(new) = self.client.admin().stores().await?.get(known) {
                return Ok(new.store);
            }
            ensure!(began.elapsed() < TIMEOUT, "a new disk does not register");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn chunks_on(&self, store: StoreId) -> anyhow::Result<u64> {
        let all = chunks(&self.client, LARGE_FILE).await?;
        Ok(all.iter().filter(|config| config.members.contains(&store)).count() as u64)
    }

    /// Measures the rate at which a store receives the first half of its chunks, and all of them.
    async fn megabytes_per_s(&self, store: StoreId) -> anyhow::Result<[f64; 2]> {
        let began = Instant::now();
        let growth = watch_counter(async || self.chunks_on(store).await).await?;
        Ok([growth.total().div_ceil(2), growth.total()].map(|least| {
            let (at, chunks) =
                growth.changes.iter().find(|(_, by)| *by >= least).expect("the last one has all");
            (chunks * CHUNK_BYTES_MAX) as f64 / 1e6 / (*at - began).as_secs_f64()
        }))
    }

    /// Fills the stores with small files, and deletes a random half of them.
    async fn measure_compaction(mut self, bytes: u64) -> anyhow::Result<()> {
        let files = bytes as usize / SMALL_FILE_LENGTHS.start.midpoint(SMALL_FILE_LENGTHS.end);
        let data = random_bytes(SMALL_FILE_LENGTHS.end);
        let write = async |number: usize| {
            let length = rand::random_range(SMALL_FILE_LENGTHS);
            self.client.write(&format!("/{number}"), &data[..length]).await.map(drop)
        };
        stream::iter(0..files).map(write).buffer_unordered(8).try_collect::<()>().await?;
        for number in (0..files).filter(|_| rand::random()) {
            self.client.unlink(format!("/{number}").as_bytes(), false).await?;
        }
        let stranded_most = Cell::new(0);
        let moved_bytes = async || {
            stranded_most.set(stranded_most.get().max(sum_of_stores(&self.cluster, &STORE_STRANDED)?));
            sum_of_stores(&self.cluster, &STORE_MOVED)
        };
        let (moved, latencies) = self.while_writing(watch_counter(moved_bytes)).await?;
        let gained = stranded_most.get().saturating_sub(sum_of_stores(&self.cluster, &STORE_STRANDED)?);
        self.print_latencies("compaction", moved.began..moved.end(), &latencies)?;
        self.print("MB of compaction: moved, made usable", moved.total() as f64 / 1e6, gained as f64 / 1e6);
        self.cluster.stop_all()
    }

    /// One client overwrites 4 KiB and syncs them, again and again, until `work` has ended.
    async fn while_writing(
        &self,
        work: impl Future<Output = anyhow::Result<CounterHistory>>,
    ) -> anyhow::Result<(CounterHistory, Latencies)> {
        let config = self.cluster.client_config()?;
        let (end, mut has_ended) = oneshot::channel::<()>();
        let write = async move {
            let client = Client::connect(config).await?;
            let mut latencies = vec![];
            let file = OpenFile::new(&client, &client.stat_with_layout(OVERWRITTEN_FILE.as_bytes()).await?);
            while has_ended.try_recv() == Err(TryRecvError::Empty) {
                let began = Instant::now();
                file.write(0, &[1; 4096]).await?;
                file.sync().await?;
                latencies.push((began, began.elapsed()));
            }
            anyhow::Ok(Latencies(latencies))
        };
        // Polling the cluster blocks this thread, so the writer gets its own.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let writer = tokio::task::spawn_blocking(move || runtime.block_on(write));
        let growth = work.await;
        drop(end);
        Ok((growth?, writer.await??))
    }

    /// Compares the write latency in `during` with that of the idle period afterwards.
    fn print_latencies(&self, what: &str, during: Range<Instant>, all: &Latencies) -> anyhow::Result<()> {
        let after = during.end + QUIET_PERIOD / 2..during.end + QUIET_PERIOD;
        let name = format!("p99 of synced writes in ms: during {what}, after");
        self.print(&name, all.p99(&during)?, all.p99(&after)?);
        Ok(())
    }
}

fn random_bytes(length: usize) -> Vec<u8> {
    let mut data = vec![0; length];
    rand::rng().fill(&mut data[..]);
    data
}

/// Waits until a count has grown, and has then stayed the same for `QUIET_PERIOD`.
async fn watch_counter(count: impl AsyncFn() -> anyhow::Result<u64>) -> anyhow::Result<CounterHistory> {
    let began = Instant::now();
    let first = count().await?;
    let mut growth = CounterHistory { began, changes: vec![] };
    while growth.total() == 0 || growth.end().elapsed() < QUIET_PERIOD {
        ensure!(began.elapsed() < TIMEOUT, "the cluster does not begin its work, or does not end it");
        if growth.changes.is_empty() {
            growth.began = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let by = count().await?.saturating_sub(first);
        if by != growth.total() {
            growth.changes.push((Instant::now(), by));
        }
    }
    Ok(growth)
}
