//! The loads: what the clients of each job do.

use crate::load::{FinishedOp, LoadPlan, Row, Worker, run_workers};
use crate::{Config, Job};
use anyhow::Context;
use bytes::Bytes;
use client::{Client, FileWriter, OpenFile};
use common::limits::WRITE_BYTES_MAX;
use futures::StreamExt;
use futures::stream::BoxStream;
use ops::scratch::ScratchDir;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const LOOKUPS_IN_FLIGHT: u32 = 16;
const FILE_MODE: u32 = 0o644;

// The names of the rows that reports single out. Saved results identify their rows by them.
pub(crate) const LARGE_WRITE: &str = "write, 1 MiB";
pub(crate) const FIRST_READ: &str = "first read";
pub(crate) const HOT_READ: &str = "hot read";
pub(crate) const DURABLE_WRITE: &str = "durable write";

/// Runs a job in a directory of its own, which is removed at the end, also after Ctrl-C.
pub(crate) async fn run(config: &Config, job: &Job, plan: &LoadPlan) -> anyhow::Result<Vec<Row>> {
    let client = Client::connect(config.clone()).await?;
    let root = match job {
        Job::S3(job) => job.root.as_ref().map_or(client.directory(), String::as_bytes),
        _ => client.directory(),
    };
    let root = root.strip_suffix(b"/").unwrap_or(root);
    let dir = [root, format!("/bench-{:08x}", rand::random::<u32>()).as_bytes()].concat();
    let scratch = ScratchDir::create(&client, &dir, "work", 0o755).await?;
    let context = JobContext { config, scratch: &scratch, plan };
    let shutdown = ops::shutdown::shutdown_signal()?;
    let rows = tokio::select! {
        rows = context.run(job) => rows,
        _ = shutdown => Err(anyhow::anyhow!("interrupted; its files are removed")),
    };
    scratch.remove().await.context("remove the bench directory")?;
    client.close().await;
    rows
}

/// Where and how a job runs.
struct JobContext<'a> {
    config: &'a Config,
    scratch: &'a ScratchDir,
    plan: &'a LoadPlan,
}

impl JobContext<'_> {
    async fn run(&self, job: &Job) -> anyhow::Result<Vec<Row>> {
        match *job {
            Job::Put { mib } => self.put(mib).await,
            Job::Get { mib } => self.get(mib).await,
            Job::Append { bytes } => self.append(bytes).await,
            Job::Random { mib, bytes } => self.random_io(mib, bytes).await,
            Job::Mixed { mib, bytes } => self.mixed_io(mib, bytes).await,
            Job::Small { bytes } => self.small_files(bytes).await,
            Job::Meta => self.metadata_ops().await,
            Job::S3(ref job) => crate::s3::run(self.config, self.scratch.home(), job, self.plan).await,
            Job::All { .. } => unreachable!("taken apart before"),
        }
    }

    async fn connect_clients(&self) -> anyhow::Result<Vec<Client>> {
        let mut clients = vec![];
        for _ in 0..self.plan.clients {
            clients.push(Client::connect(self.config.clone()).await?);
        }
        Ok(clients)
    }

    fn path(&self, client: usize, n: u64) -> Vec<u8> {
        [self.scratch.work(), format!("/{client}-{n}").as_bytes()].concat()
    }

    /// Each client writes one file. `mib` is their total size.
    async fn put(&self, mib: u64) -> anyhow::Result<Vec<Row>> {
        let clients = self.connect_clients().await?;
        let name = format!("put {mib} MiB, {} at a time", self.plan.clients);
        let plan = LoadPlan::until_done(self.plan.clients);
        let each = mib.div_ceil(self.plan.clients as u64);
        let mut workers = vec![];
        for (n, client) in clients.iter().enumerate() {
            let file = client.put(&self.path(n, 0));
            let block = random_bytes(WRITE_BYTES_MAX, n as u64);
            workers.push(PutWorker { file: Some(file), block, blocks_left: each });
        }
        let rows = run_workers(&name, &[LARGE_WRITE], &plan, workers).await?;
        close(clients).await;
        Ok(rows)
    }

    /// Writes files and reads them twice: first from disk, then from the cache.
    async fn get(&self, mib: u64) -> anyhow::Result<Vec<Row>> {
        self.put(mib).await?;
        let clients = self.connect_clients().await?;
        let name = format!("get {mib} MiB, {} at a time", self.plan.clients);
        let plan = LoadPlan::until_done(self.plan.clients);
        let mut rows = vec![];
        for pass in [FIRST_READ, HOT_READ] {
            let mut workers = vec![];
            for (n, client) in clients.iter().enumerate() {
                let file = client.open(&self.path(n, 0)).await?;
                workers.push(GetWorker { parts: file.stream(0, file.len()).boxed() });
            }
            rows.extend(run_workers(&name, &[pass], &plan, workers).await?);
        }
        close(clients).await;
        Ok(rows)
    }

    /// All clients append to the same file.
    async fn append(&self, bytes: u32) -> anyhow::Result<Vec<Row>> {
        let clients = self.connect_clients().await?;
        let mut workers = vec![];
        for (n, client) in clients.iter().enumerate() {
            let to = client.appender(&self.path(0, 0)).await?;
            workers.push(AppendWorker { appender: to, record: random_bytes(bytes as usize, n as u64) });
        }
        let name = format!("append {bytes} B, {} clients", self.plan.clients);
        let rows = run_workers(&name, &["append"], self.plan, workers).await?;
        close(clients).await;
        Ok(rows)
    }

    /// Creates a file for each client, in which it will read and write. `mib` is their total size.
    async fn create_files(&self, clients: &[Client], mib: u64) -> anyhow::Result<Vec<OpenFile>> {
        self.scratch.discard_data().await?;
        self.put(mib).await?;
        let mut files = vec![];
        for (n, client) in clients.iter().enumerate() {
            files.push(OpenFile::new(client, &client.stat_with_layout(&self.path(n, 0)).await?));
        }
        Ok(files)
    }

    async fn random_io(&self, mib: u64, bytes: u32) -> anyhow::Result<Vec<Row>> {
        let clients = self.connect_clients().await?;
        let name = format!("random {bytes} B in {mib} MiB, {} clients", self.plan.clients);
        let mut rows = vec![];
        for (pass, write) in [("read", 0.0), (DURABLE_WRITE, 1.0)] {
            let files = self.create_files(&clients, mib).await?;
            let workers = self.random_io_workers(files, bytes, mib, write);
            // The workers report reads and writes, but each pass does only one kind.
            let all = run_workers(&name, &["read", DURABLE_WRITE], self.plan, workers).await?;
            rows.extend(all.into_iter().filter(|row| row.name == pass));
        }
        close(clients).await;
        Ok(rows)
    }

    /// Each client reads and durably writes in its file. One in five operations is a write.
    async fn mixed_io(&self, mib: u64, bytes: u32) -> anyhow::Result<Vec<Row>> {
        let clients = self.connect_clients().await?;
        let files = self.create_files(&clients, mib).await?;
        let name = format!("mixed {bytes} B in {mib} MiB, {} clients", self.plan.clients);
        let workers = self.random_io_workers(files, bytes, mib, 0.2);
        let rows = run_workers(&name, &["read, 4 of 5", "durable write, 1 of 5"], self.plan, workers).await?;
        close(clients).await;
        Ok(rows)
    }

    fn random_io_workers(
        &self,
        files: Vec<OpenFile>,
        bytes: u32,
        mib: u64,
        writes: f64,
    ) -> Vec<RandomIoWorker> {
        let each = mib.div_ceil(self.plan.clients as u64) * WRITE_BYTES_MAX as u64;
        let worker = |(n, file)| RandomIoWorker {
            file,
            rng: StdRng::seed_from_u64(n as u64),
            data: random_bytes(bytes as usize, n as u64),
            blocks: (each / bytes as u64).max(1),
            write_share: writes,
        };
        files.into_iter().enumerate().map(worker).collect()
    }

    /// Creates small files durably, reads them, and removes them.
    async fn small_files(&self, bytes: u32) -> anyhow::Result<Vec<Row>> {
        let name = format!("small files of {bytes} B, {} clients", self.plan.clients);
        let phases = [("make, durable", FileOp::Create), ("read", FileOp::Read), ("remove", FileOp::Remove)];
        self.run_file_phases(&name, &phases, bytes).await
    }

    async fn metadata_ops(&self) -> anyhow::Result<Vec<Row>> {
        let name = format!("names, {} clients", self.plan.clients);
        let phases = [
            ("make empty, durable", FileOp::Create),
            ("look up", FileOp::Lookup),
            ("rename", FileOp::Rename),
            ("remove", FileOp::Remove),
        ];
        self.run_file_phases(&name, &phases, 0).await
    }

    /// Creates files until the time is over, then runs each further operation on those files.
    async fn run_file_phases(
        &self,
        name: &str,
        phases: &[(&str, FileOp)],
        bytes: u32,
    ) -> anyhow::Result<Vec<Row>> {
        let clients = self.connect_clients().await?;
        for (n, client) in clients.iter().enumerate() {
            client.mkdir(&self.path(n, 0), false, 0o755).await?;
        }
        let mut rows = vec![];
        let mut made = vec![0; clients.len()];
        let mut renamed = vec![0; clients.len()];
        for (kind, op) in phases {
            if *op == FileOp::Remove && bytes > 0 {
                self.scratch.discard_data().await?;
            }
            let at_once = if *op == FileOp::Lookup { LOOKUPS_IN_FLIGHT } else { 1 };
            let done: Vec<_> = clients.iter().map(|_| Arc::new(AtomicU64::new(0))).collect();
            let mut workers = vec![];
            for (n, client) in clients.iter().enumerate() {
                workers.extend((0..at_once).map(|_| FileOpWorker {
                    client: client.clone(),
                    dir: self.path(n, 0),
                    content: random_bytes(bytes as usize, n as u64),
                    op: *op,
                    ops_begun: done[n].clone(),
                    file_count: made[n],
                    renamed_count: renamed[n],
                }));
            }
            rows.extend(run_workers(name, &[kind], self.plan, workers).await?);
            let done = || done.iter().map(|done| done.load(Ordering::Relaxed)).collect();
            match op {
                FileOp::Create => made = done(),
                FileOp::Rename => renamed = done(),
                _ => {}
            }
        }
        close(clients).await;
        Ok(rows)
    }
}

async fn close(clients: Vec<Client>) {
    for client in clients {
        client.close().await;
    }
}

/// Random data, which no layer can compress or deduplicate.
pub(crate) fn random_bytes(len: usize, seed: u64) -> Bytes {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill(&mut bytes[..]);
    bytes.into()
}

/// Writes a file in blocks. Closing the file is an operation, too.
struct PutWorker {
    file: Option<FileWriter>,
    block: Bytes,
    blocks_left: u64,
}

impl Worker for PutWorker {
    async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
        let bytes = self.block.len() as u64;
        if self.blocks_left == 0 {
            let Some(file) = self.file.take() else { return Ok(None) };
            file.finish(FILE_MODE, 0, false).await?;
            return Ok(Some(FinishedOp { kind: 0, bytes: 0 }));
        }
        let Some(file) = &mut self.file else { return Ok(None) };
        self.blocks_left -= 1;
        file.write_block(self.block.clone()).await?;
        Ok(Some(FinishedOp { kind: 0, bytes }))
    }
}

/// Reads a file from beginning to end.
struct GetWorker {
    parts: BoxStream<'static, client::Result<Bytes>>,
}

impl Worker for GetWorker {
    async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
        let part = self.parts.next().await.transpose()?;
        Ok(part.map(|part| FinishedOp { kind: 0, bytes: part.len() as u64 }))
    }
}

struct AppendWorker {
    appender: client::Appender,
    record: Bytes,
}

impl Worker for AppendWorker {
    async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
        self.appender.append(&self.record).await?;
        Ok(Some(FinishedOp { kind: 0, bytes: self.record.len() as u64 }))
    }
}

/// Reads and writes random blocks of a file.
struct RandomIoWorker {
    file: OpenFile,
    rng: StdRng,
    data: Bytes,
    /// Number of blocks in the file.
    blocks: u64,
    write_share: f64,
}

impl Worker for RandomIoWorker {
    async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
        let bytes = self.data.len() as u64;
        let at = self.rng.random_range(0..self.blocks) * bytes;
        let write = self.rng.random_bool(self.write_share);
        if write {
            self.file.write(at, &self.data).await?;
            self.file.sync().await?;
        } else {
            self.file.read(at, bytes).await?;
        }
        Ok(Some(FinishedOp { kind: write as usize, bytes }))
    }
}

/// An operation on small files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileOp {
    Create,
    Read,
    Lookup,
    Rename,
    Remove,
}

/// Carries out one kind of operation on one file after another.
struct FileOpWorker {
    client: Client,
    dir: Vec<u8>,
    content: Bytes,
    op: FileOp,
    /// Number of files that this client has handled, including those in progress.
    ops_begun: Arc<AtomicU64>,
    file_count: u64,
    /// Files with a number below this count have been renamed.
    renamed_count: u64,
}

impl FileOpWorker {
    fn path(&self, n: u64, renamed: bool) -> Vec<u8> {
        [&self.dir, format!("/{n}{}", if renamed { "r" } else { "" }).as_bytes()].concat()
    }
}

impl Worker for FileOpWorker {
    async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
        let n = self.ops_begun.fetch_add(1, Ordering::Relaxed);
        let is_once_per_file = matches!(self.op, FileOp::Rename | FileOp::Remove);
        if self.file_count == 0 && self.op != FileOp::Create || n >= self.file_count && is_once_per_file {
            self.ops_begun.fetch_sub(1, Ordering::Relaxed);
            return Ok(None);
        }
        let mut bytes = 0;
        match self.op {
            FileOp::Create if self.content.is_empty() => {
                self.client.create(&self.path(n, false), true).await?;
            }
            FileOp::Create => {
                self.client.create_with(&self.path(n, false), &self.content).await?;
                bytes = self.content.len() as u64;
            }
            FileOp::Read => {
                let file = self.client.open(&self.path(n % self.file_count, false)).await?;
                bytes = file.read_at(0, file.len()).await?.len() as u64;
            }
            FileOp::Lookup => {
                self.client.lookup(&self.path(n % self.file_count, false)).await?;
            }
            FileOp::Rename => self.client.rename(&self.path(n, false), &self.path(n, true), false).await?,
            FileOp::Remove => self.client.unlink(&self.path(n, n < self.renamed_count), false).await?,
        }
        Ok(Some(FinishedOp { kind: 0, bytes }))
    }
}
