//! The load on coded files. Each file has one client, which reads it, may overwrite parts of it, and knows
//! its content.

use crate::drill::load::seeded_bytes;
use crate::drill::outcome::Outcome;
use crate::timeline::Operation;
use anyhow::{Context, ensure};
use client::{Client, Config};
use ops::erasure;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const FILES: usize = 6;
/// Lengths of the files in bytes. Their last chunks are long enough for strips, and end anywhere in a block.
const FILE_LENGTHS: Range<usize> = 9 << 20..12 << 20;
/// Maximum length of a read or write in bytes.
const OPERATION_BYTES_MAX: usize = 300_000;
/// Pause between two writes to a file, in milliseconds. The range lets writes hit chunks before, during and
/// after conversion.
const WRITE_PAUSE_MS: Range<u64> = 0..2000;
/// Pause between two reads, which leaves the cores to the conversions.
const READ_PAUSE: Duration = Duration::from_millis(10);

pub(super) fn path(n: usize) -> Vec<u8> {
    [super::DIRECTORY, format!("/{n}").as_bytes()].concat()
}

pub(super) fn paths() -> impl Iterator<Item = Vec<u8>> {
    (0..FILES).map(path)
}

/// The acknowledged content of each file.
pub(super) struct Files(Vec<Vec<u8>>);

impl Files {
    pub async fn write(client: &Client, rng: &mut StdRng) -> anyhow::Result<Files> {
        let mut contents = vec![];
        for path in paths() {
            let content = seeded_bytes(rng.random(), rng.random_range(FILE_LENGTHS));
            client.write(path, &content).await?;
            contents.push(content);
        }
        Ok(Files(contents))
    }

    pub async fn wait_until_coded(&self, client: &Client) -> anyhow::Result<()> {
        for path in paths() {
            erasure::wait_until_coded(client, &path).await?;
        }
        Ok(())
    }

    /// Reads all files. Returns their number.
    pub async fn verify(&self, client: &Client) -> anyhow::Result<u64> {
        for (n, content) in self.0.iter().enumerate() {
            ensure!(client.read(path(n)).await? == *content, "file {n} is corrupt");
        }
        Ok(self.0.len() as u64)
    }
}

/// State shared by all clients of the load.
#[derive(Default)]
struct Progress {
    is_over: AtomicBool,
    has_fault_begun: AtomicBool,
    /// By kind of operation: their number, and the longest one before the fault and after it.
    op_stats: Mutex<BTreeMap<&'static str, (u64, [Duration; 2])>>,
}

impl Progress {
    fn add(&self, operation: Operation) {
        let kind = operation.kind();
        let took = operation.done();
        let mut done = self.op_stats.lock().expect("never poisoned");
        let (count, longest) = done.entry(kind).or_default();
        let longest = &mut longest[usize::from(self.has_fault_begun.load(Ordering::Relaxed))];
        *count += 1;
        *longest = took.max(*longest);
    }
}

/// A running load. Every error of a client fails the drill.
pub(super) struct CodedLoad {
    progress: Arc<Progress>,
    clients: Vec<JoinHandle<anyhow::Result<Vec<u8>>>>,
}

impl CodedLoad {
    pub async fn start(
        config: &Config,
        files: Files,
        rewrites: bool,
        rng: &mut StdRng,
    ) -> anyhow::Result<Self> {
        let progress = Arc::<Progress>::default();
        let mut clients = vec![];
        for (n, content) in files.0.into_iter().enumerate() {
            let client = Client::connect(config.clone()).await?;
            let rng = StdRng::seed_from_u64(rng.random());
            let user = FileUser { client, path: path(n), content, rng, progress: progress.clone() };
            clients.push(tokio::spawn(user.run(rewrites)));
        }
        Ok(CodedLoad { progress, clients })
    }

    /// Marks the time of the fault, and returns it.
    pub fn mark_fault(&self) -> Instant {
        self.progress.has_fault_begun.store(true, Ordering::Relaxed);
        Instant::now()
    }

    pub async fn stop(self, outcome: &mut Outcome) -> anyhow::Result<Files> {
        self.progress.is_over.store(true, Ordering::Relaxed);
        let mut contents = vec![];
        for (n, client) in self.clients.into_iter().enumerate() {
            contents.push(client.await?.with_context(|| format!("the client of file {n}"))?);
        }
        for (kind, (count, [before, after])) in self.progress.op_stats.lock().expect("never poisoned").iter()
        {
            outcome.count(kind, *count);
            outcome.add_wait_before_fault(kind, *before);
            outcome.add_wait_after_fault(kind, *after);
        }
        Ok(Files(contents))
    }
}

struct FileUser {
    client: Client,
    path: Vec<u8>,
    content: Vec<u8>,
    rng: StdRng,
    progress: Arc<Progress>,
}

impl FileUser {
    /// Runs until the load stops, and returns the expected content. The file stays open, so that reads also
    /// use stale chunk configurations.
    async fn run(mut self, rewrites: bool) -> anyhow::Result<Vec<u8>> {
        let file = self.client.open(&self.path).await?;
        let mut next_write = Instant::now();
        while !self.progress.is_over.load(Ordering::Relaxed) {
            let len = self.rng.random_range(1..=OPERATION_BYTES_MAX);
            let at = self.rng.random_range(0..=self.content.len() - len);
            if rewrites && Instant::now() >= next_write {
                self.overwrite(at, len).await.with_context(|| format!("write {len} bytes at {at}"))?;
                next_write = Instant::now() + Duration::from_millis(self.rng.random_range(WRITE_PAUSE_MS));
            }
            let operation = Operation::begin("reads");
            let found = file.read_at(at as u64, len as u64).await?;
            self.progress.add(operation);
            ensure!(found == self.content[at..at + len], "a read of {len} bytes at {at} gave wrong bytes");
            tokio::time::sleep(READ_PAUSE).await;
        }
        Ok(self.content)
    }

    async fn overwrite(&mut self, at: usize, len: usize) -> client::Result<()> {
        let chunks = erasure::chunks(&self.client, &self.path).await?;
        let is_coded = chunks[at / super::CHUNK_BYTES as usize].code().is_some();
        let data = seeded_bytes(self.rng.random(), len);
        let operation = Operation::begin(if is_coded { "writes to strips" } else { "writes to replicas" });
        self.client.write_at(&self.path, at as u64, &data).await?;
        self.progress.add(operation);
        self.content[at..at + len].copy_from_slice(&data);
        Ok(())
    }
}
