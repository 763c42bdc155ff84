//! Small reads and synced writes at random offsets of files whose contents the drill knows.

use crate::drill::load::seeded_bytes;
use crate::timeline::Operation;
use anyhow::{Context, ensure};
use client::{Client, Config};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;

const BLOCK_BYTES: usize = 4096;
/// Few enough that no limit within a client holds reads back.
const READS_PER_CLIENT: usize = 32;

/// A file, and what it must contain.
pub(super) struct KnownFile {
    path: String,
    data: Vec<u8>,
}

impl KnownFile {
    /// Writes files of `bytes` each, whose paths begin with `prefix`. Their numbers decide their contents.
    pub async fn create_all(
        client: &Client,
        prefix: &str,
        numbers: Range<u64>,
        bytes: usize,
    ) -> anyhow::Result<Vec<KnownFile>> {
        let mut files = vec![];
        for number in numbers {
            let file = KnownFile { path: format!("{prefix}{number}"), data: seeded_bytes(number, bytes) };
            client.write(&file.path, &file.data).await.with_context(|| format!("write {}", file.path))?;
            files.push(file);
        }
        Ok(files)
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    pub async fn verify(&self, client: &Client) -> anyhow::Result<()> {
        let reader = client.open(self.path.as_bytes()).await?;
        let found = reader.read_at(0, reader.len()).await?;
        ensure!(found == self.data, "{} is corrupt", self.path);
        Ok(())
    }

    fn random_offset(&self) -> usize {
        rand::random_range(0..self.data.len() / BLOCK_BYTES) * BLOCK_BYTES
    }
}

/// The completed operations of one kind.
#[derive(Clone, Copy, Default)]
pub(super) struct Tally {
    pub count: u64,
    pub longest: Duration,
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    tallies: Mutex<BTreeMap<&'static str, Tally>>,
}

impl Shared {
    fn record(&self, operation: Operation) {
        let mut tallies = self.tallies.lock().expect("never poisoned");
        let tally = tallies.entry(operation.kind()).or_default();
        tally.count += 1;
        tally.longest = tally.longest.max(operation.done());
    }
}

/// Running readers and writers, which end when this is dropped.
#[derive(Default)]
pub(super) struct RandomLoad {
    shared: Arc<Shared>,
    tasks: JoinSet<anyhow::Result<()>>,
}

impl RandomLoad {
    /// Keeps this many reads in flight, evenly divided among the files.
    pub async fn add_readers(
        &mut self,
        config: &Config,
        files: &[Arc<KnownFile>],
        reads: usize,
    ) -> anyhow::Result<()> {
        for _ in 0..reads.div_ceil(READS_PER_CLIENT) {
            let client = Client::connect(config.clone()).await?;
            for file in files.iter().cycle().take(READS_PER_CLIENT) {
                self.tasks.spawn(read(client.clone(), file.clone(), self.shared.clone()));
            }
        }
        Ok(())
    }

    /// Overwrites one block after another, and verifies the file when the load stops.
    pub fn add_writer(&mut self, client: Client, file: KnownFile) {
        self.tasks.spawn(write(client, file, self.shared.clone()));
    }

    /// Returns the error of a reader or writer that has failed.
    pub fn check(&mut self) -> anyhow::Result<()> {
        match self.tasks.try_join_next() {
            Some(ended) => ended?,
            None => Ok(()),
        }
    }

    /// The operations since the last call, by kind.
    pub fn take_tallies(&self) -> BTreeMap<&'static str, Tally> {
        std::mem::take(&mut *self.shared.tallies.lock().expect("never poisoned"))
    }

    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        Ok(())
    }
}

async fn read(client: Client, file: Arc<KnownFile>, shared: Arc<Shared>) -> anyhow::Result<()> {
    let reader = client.open(file.path.as_bytes()).await?;
    while !shared.is_stopped.load(Ordering::Relaxed) {
        let at = file.random_offset();
        let operation = Operation::begin("reads");
        let answer = reader.read_at(at as u64, BLOCK_BYTES as u64).await;
        let found = answer.with_context(|| format!("read {} at {at}", file.path))?;
        ensure!(found == file.data[at..at + BLOCK_BYTES], "a read of {} at {at} gave wrong bytes", file.path);
        shared.record(operation);
    }
    Ok(())
}

async fn write(client: Client, mut file: KnownFile, shared: Arc<Shared>) -> anyhow::Result<()> {
    while !shared.is_stopped.load(Ordering::Relaxed) {
        let at = file.random_offset();
        let block = seeded_bytes(rand::random(), BLOCK_BYTES);
        let operation = Operation::begin("writes");
        let answer = client.write_at(file.path.as_bytes(), at as u64, &block).await;
        answer.with_context(|| format!("write {} at {at}", file.path))?;
        shared.record(operation);
        file.data[at..at + BLOCK_BYTES].copy_from_slice(&block);
    }
    file.verify(&client).await
}
