//! Compares a file under `4+2` with one that has three replicas, in a new cluster of seven chunkservers, and
//! measures the disk I/O of conversions, moves and rebuilds.

use anyhow::{Context, ensure};
use client::{Client, Config, Policy};
use common::StoreId;
use common::limits::{CHUNK_BYTES_MAX, WRITE_BYTES_MAX};
use common::metrics::STORE_SCRUBBED;
use common::wire::ChunkConfig;
use futures::TryStreamExt;
use ops::cluster::{Cluster, Spec};
use ops::erasure;
use rand::RngExt;
use rustix::fs::{Advice, fadvise};
use serde_json::json;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

const REPLICATED_FILE: &[u8] = b"/replicated";
const ARCHIVE_DIR: &[u8] = b"/archive";
const CODED_FILE: &[u8] = b"/archive/coded";
/// Each time is the median of this many measurements.
const ROUNDS: usize = 3;
const DELETED_WITHIN: Duration = Duration::from_secs(120);

/// Measures with files of this many chunks of 64 MiB, in a cluster below `dir`.
pub async fn erasure(chunks: u64, dir: &Path, binary: &Path, json: bool) -> anyhow::Result<()> {
    let home = tempfile::Builder::new().prefix("cairn-bench-").tempdir_in(dir)?;
    let spec = Spec { chunkserver_extra: String::new(), ..erasure::spec(1) };
    let mut cluster = Cluster::open(&home.path().join("cluster"), &spec, binary)?;
    cluster.start_all()?;
    let direct = cluster.wait_until_healthy().await?;
    let client = Client::connect(Config { reads_here: false, ..cluster.client_config()? }).await?;
    let mut bench = Bench { cluster, client, file_bytes: chunks * CHUNK_BYTES_MAX, json };
    let measured = async {
        bench.print_heading();
        bench.convert().await?;
        bench.compare_reads("stream, warm, MB/s", &bench.client, false).await?;
        bench.compare_reads("stream, cold, MB/s", &bench.client, true).await?;
        bench.compare_reads("stream with direct reads, warm, MB/s", &direct, false).await?;
        bench.streams_with_a_store_down().await?;
        bench.measure_first_writes().await?;
        bench.delete_replicas().await?;
        bench.move_strips().await?;
        bench.rebuild_strips().await?;
        bench.cluster.stop_all()
    };
    let shutdown = ops::shutdown::shutdown_signal()?;
    tokio::select! {
        done = measured => done,
        _ = shutdown => anyhow::bail!("interrupted"),
    }
}

/// Disk I/O of all chunkservers, in bytes.
#[derive(Clone, Copy, Default)]
struct DiskIo {
    read: u64,
    written: u64,
    /// Bytes that the scrub has read.
    scrubbed: u64,
}

struct Bench {
    cluster: Cluster,
    /// Reads over the network, like a client on another host.
    client: Client,
    file_bytes: u64,
    json: bool,
}

impl Bench {
    fn print_heading(&self) {
        if !self.json {
            println!("{:<56} {:>10} {:>10} {:>7}", "", "3 replicas", "4+2", "ratio");
        }
    }

    fn print(&self, name: &str, replicas: Option<f64>, coded: f64) {
        if self.json {
            return println!("{}", json!({"kind": name, "replicas": replicas, "coded": coded}));
        }
        let cell = |value: Option<f64>| value.map_or("-".into(), |value| format!("{value:.2}"));
        let ratio = cell(replicas.map(|replicas| coded / replicas));
        println!("{name:<56} {:>10} {coded:>10.2} {ratio:>7}", cell(replicas));
    }

    /// Writes both files, and measures the conversion of one to erasure coding.
    async fn convert(&self) -> anyhow::Result<()> {
        self.client.admin().set_policy(b"/", Policy { trash: Some(false), ..Policy::default() }).await?;
        self.client.mkdir(ARCHIVE_DIR, false, 0o755).await?;
        for path in [REPLICATED_FILE, CODED_FILE] {
            let mut file = self.client.put(path);
            let mut block = vec![0; WRITE_BYTES_MAX];
            for _ in 0..self.file_bytes / WRITE_BYTES_MAX as u64 {
                rand::rng().fill(&mut block[..]);
                file.write(&block).await?;
            }
            file.finish(0o644, 0, false).await?;
        }
        let before = self.disk_io_when_settled().await?;
        let began = Instant::now();
        erasure::encode_now(&self.client, ARCHIVE_DIR).await?;
        erasure::wait_until_coded(&self.client, CODED_FILE).await?;
        self.print("conversion, MB/s", None, self.megabytes_per_s(began));
        let written = self.disk_io_when_settled().await?.written - before.written;
        self.print("bytes written per coded byte", None, written as f64 / self.file_bytes as f64);
        Ok(())
    }

    fn megabytes_per_s(&self, began: Instant) -> f64 {
        self.file_bytes as f64 / 1e6 / began.elapsed().as_secs_f64()
    }

    /// Reads a file. Returns the speed in MB/s, and the longest wait for data in milliseconds.
    async fn measure_read(&self, client: &Client, path: &[u8]) -> anyhow::Result<(f64, f64)> {
        let mut parts = std::pin::pin!(client.open(path).await?.stream(0, self.file_bytes));
        let began = Instant::now();
        let mut last = began;
        let mut longest = Duration::ZERO;
        let mut bytes = 0;
        while let Some(part) = parts.try_next().await? {
            longest = longest.max(last.elapsed());
            last = Instant::now();
            bytes += part.len() as u64;
        }
        ensure!(bytes == self.file_bytes, "a stream has ended after {bytes} bytes");
        Ok((self.megabytes_per_s(began), longest.as_secs_f64() * 1e3))
    }

    /// Reads both files in turn. Returns the longest wait for each in milliseconds.
    async fn compare_reads(&self, name: &str, client: &Client, is_cold: bool) -> anyhow::Result<[f64; 2]> {
        let mut speeds = [vec![], vec![]];
        let mut longest = [0f64; 2];
        // The first round fills the cache.
        for round in usize::from(is_cold)..=ROUNDS {
            for (n, path) in [REPLICATED_FILE, CODED_FILE].into_iter().enumerate() {
                if is_cold {
                    self.drop_page_cache()?;
                }
                let (speed, wait) = self.measure_read(client, path).await?;
                speeds[n].extend((round > 0).then_some(speed));
                longest[n] = longest[n].max(wait);
            }
        }
        let [replicas, coded] = speeds.map(median);
        self.print(name, Some(replicas), coded);
        Ok(longest)
    }

    async fn streams_with_a_store_down(&mut self) -> anyhow::Result<()> {
        let name = self.cluster.server_of(self.store_with_most_data().await?.0)?;
        self.cluster.kill(&name)?;
        let [replicas, coded] =
            self.compare_reads("stream with one store down, warm, MB/s", &self.client, false).await?;
        self.print("longest read with one store down, ms", Some(replicas), coded);
        self.cluster.start(&name)?;
        self.cluster.wait_until_healthy().await?;
        erasure::wait_until_settled(&self.client).await
    }

    async fn measure_first_writes(&self) -> anyhow::Result<()> {
        let mut times = [vec![], vec![]];
        for round in 0..ROUNDS as u64 {
            for (n, path) in [REPLICATED_FILE, CODED_FILE].into_iter().enumerate() {
                let began = Instant::now();
                self.client.write_at(path, round * CHUNK_BYTES_MAX % self.file_bytes, &[1; 4096]).await?;
                times[n].push(began.elapsed().as_secs_f64() * 1e3);
            }
            erasure::wait_until_coded(&self.client, CODED_FILE).await?;
        }
        let [replicas, coded] = times.map(median);
        self.print("first write of 4 KiB to a chunk of 64 MiB, ms", Some(replicas), coded);
        Ok(())
    }

    /// Empties the replicated file, so that its repair traffic is not counted with that of the strips.
    async fn delete_replicas(&self) -> anyhow::Result<()> {
        self.client.truncate(REPLICATED_FILE, 0).await?;
        let began = Instant::now();
        while self.client.admin().status().await?.chunks > self.file_bytes / CHUNK_BYTES_MAX {
            ensure!(began.elapsed() < DELETED_WITHIN, "the masters keep the chunks of an empty file");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    async fn move_strips(&self) -> anyhow::Result<()> {
        let (store, bytes) = self.store_with_most_data().await?;
        let stores = self.client.admin().stores().await?;
        let server = stores.iter().find(|info| info.store == store).context("the store is unknown")?.server;
        self.drop_page_cache()?;
        let before = self.disk_io_when_settled().await?;
        self.client.admin().drain(server, true).await?;
        self.print_reads("moved", before, store, bytes).await?;
        Ok(self.client.admin().drain(server, false).await?)
    }

    async fn rebuild_strips(&mut self) -> anyhow::Result<()> {
        let (store, bytes) = self.store_with_most_data().await?;
        erasure::wait_until_settled(&self.client).await?;
        self.cluster.kill(&self.cluster.server_of(store)?)?;
        self.drop_page_cache()?;
        let before = self.disk_io()?;
        erasure::declare_lost(&self.client, store).await?;
        self.print_reads("rebuilt", before, store, bytes).await
    }

    /// Waits until all strips (`bytes` in total) have left the store `from`, and prints the read
    /// amplification. Each new strip is read back from disk once.
    async fn print_reads(&self, how: &str, before: DiskIo, from: StoreId, bytes: u64) -> anyhow::Result<()> {
        erasure::wait_for_chunks(&self.client, CODED_FILE, |config| !config.members.contains(&from)).await?;
        let after = self.disk_io_when_settled().await?;
        let per_byte = |total: u64| total as f64 / bytes as f64;
        let scrubbed = per_byte(after.scrubbed - before.scrubbed);
        let read = per_byte(after.read - before.read);
        self.print(&format!("bytes read per {how} byte"), None, read);
        self.print(&format!("bytes read per {how} byte, less 1 for reading back"), None, read - 1.0);
        self.print("  of which the scrub has read at most", None, scrubbed);
        Ok(())
    }

    /// The store with most data strips, and the bytes of all its strips.
    async fn store_with_most_data(&self) -> anyhow::Result<(StoreId, u64)> {
        let chunks = erasure::wait_until_coded(&self.client, CODED_FILE).await?;
        let code = chunks.first().and_then(ChunkConfig::code).context("the file is not coded")?;
        let among = |first: usize, store: &StoreId| {
            chunks.iter().filter(|config| config.members[..first].contains(store)).count() as u64
        };
        let stores = chunks.iter().flat_map(|config| &config.members);
        let store = stores.max_by_key(|store| among(code.data(), store)).context("the file has no store")?;
        Ok((*store, among(code.strips(), store) * u64::from(code.strip_bytes(CHUNK_BYTES_MAX as u32))))
    }

    /// Removes the data of all stores from the kernel's cache.
    fn drop_page_cache(&self) -> anyhow::Result<()> {
        for name in self.cluster.chunkservers()? {
            for entry in std::fs::read_dir(self.cluster.dir().join(name).join("data/extents"))? {
                fadvise(File::open(entry?.path())?, 0, None, Advice::DontNeed)?;
            }
        }
        Ok(())
    }

    /// Disk I/O of the running chunkservers so far, according to the kernel.
    fn disk_io(&self) -> anyhow::Result<DiskIo> {
        let scrubbed = erasure::sum_of_stores(&self.cluster, &STORE_SCRUBBED)?;
        let mut sum = DiskIo { scrubbed, ..DiskIo::default() };
        for pid in self.cluster.chunkservers()?.iter().filter_map(|name| self.cluster.worker_pid(name)) {
            let text = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
            let field = |name: &str| {
                let value = text.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
                value.context("the kernel does not count the disk transfers of processes")
            };
            sum.read += field("read_bytes: ")?;
            sum.written += field("write_bytes: ")?;
        }
        Ok(sum)
    }

    /// The disk I/O once no copy is in progress. The scrub keeps the disks from ever being idle.
    async fn disk_io_when_settled(&self) -> anyhow::Result<DiskIo> {
        erasure::wait_until_settled(&self.client).await?;
        self.disk_io()
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    common::cold::sort_by(&mut values, f64::total_cmp);
    values[values.len() / 2]
}
