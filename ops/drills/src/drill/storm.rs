//! Many clients append to one file while its primary and the leading master are killed repeatedly. Every
//! acknowledged record must exist exactly once, and every other one at most once.

use super::load::{key_of, record_of};
use super::outcome::Outcome;
use super::{Setup, kill_and_report};
use crate::health;
use crate::timeline::{self, Operation};
use anyhow::{Context, bail};
use client::{Client, Config};
use common::limits::PIECE_BYTES_MAX;
use ops::cluster::{Cluster, Spec, signal};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const APPENDERS: u64 = 16;
/// Number of records in each repeat, of all clients together.
const RECORDS: u64 = 100_000;
const RECORD_BYTES: usize = 64;
const FAULT_INTERVAL: Duration = Duration::from_secs(3);
const LOG_PATH: &[u8] = b"/storm";

/// The result of one client: the offsets of its records in order, and its longest wait.
type ClientResult = (Vec<u64>, Duration);

async fn append(config: Config, me: u64, left: Arc<AtomicU64>) -> anyhow::Result<ClientResult> {
    let client = Client::connect(config).await?;
    let mut appender = client.appender(LOG_PATH).await?;
    let mut offsets = vec![];
    let mut longest = Duration::ZERO;
    while left.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1)).is_ok() {
        let operation = Operation::begin("appends");
        let offset = appender.append(&record_of(me, offsets.len() as u64, RECORD_BYTES)).await;
        offsets.push(offset.context("a client saw an error: append")?);
        longest = longest.max(operation.done());
    }
    Ok((offsets, longest))
}

/// Runs all repeats in one go.
pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let (mut cluster, client) = setup.start(setup.home, &Spec::small(3, 6)).await?;
    client.appender(LOG_PATH).await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let config = cluster.client_config()?;
    let left = Arc::new(AtomicU64::new(RECORDS * setup.repeats as u64));
    let began = Instant::now();
    let tasks: Vec<JoinHandle<_>> =
        (0..APPENDERS).map(|n| tokio::spawn(append(config.clone(), n, left.clone()))).collect();
    let mut primaries_killed = 0;
    let mut leaders_killed = 0;
    while left.load(Ordering::Relaxed) > 0 && !tasks.iter().any(|t| t.is_finished()) {
        tokio::time::sleep(FAULT_INTERVAL).await;
        if (primaries_killed + leaders_killed) % 3 == 2 {
            kill_leader(&mut cluster, &client).await?;
            leaders_killed += 1;
        } else {
            kill_primary(&mut cluster, &client).await?;
            primaries_killed += 1;
        }
    }
    let mut results = vec![];
    for task in tasks {
        results.push(task.await??);
    }
    let took = began.elapsed();
    results.iter().for_each(|(_, longest)| outcome.add_wait_after_fault("appends", *longest));
    let acked = verify(&cluster.wait_until_healthy().await?, &results).await?;
    health::finish(&mut cluster).await?;
    outcome.count("records acknowledged, each found once and nothing else", acked);
    outcome.count("primaries killed", primaries_killed);
    outcome.count("leaders killed", leaders_killed);
    outcome.notes.push(format!("{:.0} records/s", acked as f64 / took.as_secs_f64()));
    Ok(())
}

async fn kill_leader(cluster: &mut Cluster, client: &Client) -> anyhow::Result<()> {
    // During an election there is no known leader.
    let Some(leader) = client.admin().status().await?.leader else { return Ok(()) };
    let name = format!("m{leader}");
    cluster.kill(&name)?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.start(&name)
}

async fn kill_primary(cluster: &mut Cluster, client: &Client) -> anyhow::Result<()> {
    let layout = client.layout(client.lookup(LOG_PATH).await?.file).await?;
    let Some(chunk) = layout.chunks().last() else { return Ok(()) };
    let name = cluster.server_of(chunk.config.primary)?;
    match cluster.worker_pid(&name) {
        Some(pid) => {
            timeline::mark_failure(format!("the worker of {name} is killed"));
            signal(pid, "KILL")?
        }
        None => kill_and_report(cluster, &name).await?,
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    // The kill has ended the parent, too.
    cluster.start(&name)
}

/// Reads the whole file, and checks that each record exists once, at the offset that was acknowledged.
/// Returns the number of records.
async fn verify(client: &Client, results: &[ClientResult]) -> anyhow::Result<u64> {
    let file = client.open(LOG_PATH).await?;
    let mut found: BTreeMap<(u64, u64), u64> = BTreeMap::new();
    let mut at = 0;
    while at < file.len() {
        let bytes = file.read_at(at, PIECE_BYTES_MAX as u64).await?;
        if bytes.is_empty() || !bytes.len().is_multiple_of(RECORD_BYTES) {
            bail!("{} bytes at {at}: a record is torn", bytes.len());
        }
        for (i, bytes) in bytes.chunks(RECORD_BYTES).enumerate() {
            let offset = at + (i * RECORD_BYTES) as u64;
            let key = key_of(bytes).with_context(|| format!("the record at {offset} is corrupt"))?;
            if let Some(first) = found.insert(key, offset) {
                bail!("record {key:?} lies at {first} and at {offset}");
            }
        }
        at += bytes.len() as u64;
    }
    for (me, (offsets, _)) in results.iter().enumerate() {
        for (n, offset) in offsets.iter().enumerate() {
            let lies = found.remove(&(me as u64, n as u64));
            if lies != Some(*offset) {
                bail!("record {me}/{n} was acknowledged at {offset}; it lies at {lies:?}");
            }
        }
    }
    if let Some((key, offset)) = found.first_key_value() {
        bail!("record {key:?} at {offset}: nobody was told of it, and no client saw an error");
    }
    Ok(results.iter().map(|(offsets, _)| offsets.len() as u64).sum())
}
