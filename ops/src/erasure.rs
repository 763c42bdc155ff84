//! Helpers for tests, drills and benchmarks of erasure coding, which start conversions and wait for them.

use crate::cluster::{Cluster, Spec};
use anyhow::{Context, ensure};
use client::Client;
use common::metrics::Metric;
use common::wire::ChunkConfig;
use common::wire::erasure::ErasurePolicy;
use common::{ChunkHandle, StoreId};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A small cluster for `4+2`. Each of its seven chunkservers is a rack, so the spare one can replace any
/// other.
pub fn spec(masters: u32) -> Spec {
    Spec { racks: 7, ..Spec::small(masters, 7) }
}

/// Sets a policy that converts the files below a directory to `4+2`, however recently they have changed.
pub async fn encode_now(client: &Client, directory: &[u8]) -> anyhow::Result<()> {
    let policy = ErasurePolicy::On { code: "4+2".parse().map_err(anyhow::Error::msg)?, after_ms: 0 };
    Ok(client.admin().set_erasure(directory, Some(policy)).await?)
}

/// The configurations of a file's chunks, without its holes.
pub async fn chunks(client: &Client, path: &[u8]) -> client::Result<Vec<ChunkConfig>> {
    let layout = client.layout(client.lookup(path).await?.file).await?;
    let configs = layout.chunks().iter().map(|chunk| chunk.config.clone());
    Ok(configs.filter(|config| config.handle != ChunkHandle::HOLE).collect())
}

/// Waits until a condition holds for all chunks of a file, and returns their configurations.
pub async fn wait_for_chunks(
    client: &Client,
    path: &[u8],
    is_done: impl Fn(&ChunkConfig) -> bool,
) -> anyhow::Result<Vec<ChunkConfig>> {
    let began = Instant::now();
    loop {
        let chunks = chunks(client, path).await?;
        let Some(late) = chunks.iter().find(|config| !is_done(config)) else { return Ok(chunks) };
        ensure!(
            began.elapsed() < TIMEOUT,
            "{} still has {late:?}; {:?}",
            String::from_utf8_lossy(path),
            client.admin().erasure(path).await?
        );
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Waits until all chunks of a file are coded, and returns their configurations.
pub async fn wait_until_coded(client: &Client, path: &[u8]) -> anyhow::Result<Vec<ChunkConfig>> {
    wait_for_chunks(client, path, |config| config.code().is_some()).await.context("wait for a conversion")
}

/// Waits until no chunk is being converted, repaired or moved.
pub async fn wait_until_settled(client: &Client) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let jobs = client.admin().erasure(b"/").await?.jobs;
        let (_, repairs) = client.admin().repairs().await?;
        if jobs + repairs == 0 {
            return Ok(());
        }
        ensure!(began.elapsed() < TIMEOUT, "{jobs} jobs and {repairs} repairs do not end");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The sum of a metric over the stores of all running chunkservers.
pub fn sum_of_stores(cluster: &Cluster, metric: &Metric) -> anyhow::Result<u64> {
    let mut sum = 0;
    for name in cluster.chunkservers()?.iter().filter(|name| cluster.worker_pid(name).is_some()) {
        let addr =
            cluster.chunkserver_config(name)?.http.with_context(|| format!("{name} has no metrics"))?;
        let mut stream = TcpStream::connect(&addr)?;
        let mut page = String::new();
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("GET /metrics HTTP/1.1\r\nHost: {addr}\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut page)?;
        let values = page
            .lines()
            .filter_map(|line| line.strip_prefix(metric.name)?.strip_prefix('{')?.split_once("} "));
        sum += values.map(|(_, value)| value.parse::<u64>()).sum::<Result<u64, _>>()?;
    }
    Ok(sum)
}

/// Declares a store lost as soon as the masters have noticed that it is down.
pub async fn declare_lost(client: &Client, store: StoreId) -> anyhow::Result<()> {
    let began = Instant::now();
    while client.admin().stores().await?.iter().any(|info| info.store == store && info.up) {
        ensure!(began.elapsed() < TIMEOUT, "{store} stays in service");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(client.admin().give_up(store).await?)
}

/// The chunkservers of a coded chunk, in the order of its strips.
pub fn servers(cluster: &Cluster, config: &ChunkConfig) -> anyhow::Result<Vec<String>> {
    config.members.iter().map(|store| cluster.server_of(*store)).collect()
}
