//! `cairn bench`: runs loads on a cluster, and compares the results with the limits of the machine in the
//! same run.
//!
//! For larger clusters, the design predicts these limits, with three replicas:
//!
//! | Quantity | Limit |
//! |---|---|
//! | Streamed reads, all clients | `servers * min(disk, link)` |
//! | Streamed writes, all clients | `servers * min(disk, link / 2) / 3` |
//! | Metadata operations per second | `min(clients / (C + T), cores / cpu)`, with the time `C` of a batch, the time `T` until the same clients send again, and the CPU time `cpu` of an operation at the leading master |

mod ceilings;
mod compare;
mod erasure;
pub mod gfs;
mod limits;
mod load;
mod memory;
mod page;
mod repair;
mod report;
mod s3;
mod space;
mod start;
mod stores;
mod workloads;

use anyhow::Context;
pub use ceilings::Ceilings;
use client::{Client, Config};
pub use compare::Results;
pub use erasure::erasure;
use futures::future::LocalBoxFuture;
pub use load::LoadPlan;
pub use memory::memory;
pub use repair::repair;
pub use s3::S3Job;
pub use space::space;
pub use start::{MasterSetup, start};
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::PathBuf;
pub use stores::stores;

/// What to measure. `mib` is the total size of all files, and `bytes` the size of one operation.
#[derive(Clone, Debug)]
pub enum Job {
    /// Write files durably, one for each client.
    Put { mib: u64 },
    /// Read files twice.
    Get { mib: u64 },
    /// Append records to one file durably.
    Append { bytes: u32 },
    /// Read random ranges of files, then write random ranges durably.
    Random { mib: u64, bytes: u32 },
    /// Read and write random ranges of files at the same time.
    Mixed { mib: u64, bytes: u32 },
    /// Create small files durably, read them, and remove them.
    Small { bytes: u32 },
    /// Create empty files, look them up, rename them, and remove them.
    Meta,
    /// Put, get and list objects through an S3 gateway, and with the client library.
    S3(S3Job),
    /// All jobs that need no gateway, with their defaults.
    All,
}

/// How the results are shown.
#[derive(Clone, Debug)]
pub struct OutputOptions {
    /// Print the results as JSON.
    pub json: bool,
    /// Write a page with tables and plots to this file.
    pub report: Option<PathBuf>,
    /// Results of an earlier run to compare with.
    pub baseline: Option<Results>,
    /// Directory for measuring the limits of the disk.
    pub scratch_dir: PathBuf,
}

/// The jobs of `Job::All`.
fn all_jobs() -> Vec<(Job, LoadPlan)> {
    let closed = |clients| LoadPlan { clients, seconds: 3, rate: None };
    vec![
        (Job::Put { mib: 1024 }, closed(1)),
        (Job::Get { mib: 1024 }, closed(1)),
        (Job::Append { bytes: 4096 }, closed(1)),
        (Job::Append { bytes: 4096 }, closed(64)),
        (Job::Append { bytes: 4096 }, LoadPlan { rate: Some(1000.0), ..closed(16) }),
        (Job::Random { mib: 256, bytes: 4096 }, closed(1)),
        (Job::Random { mib: 256, bytes: 4096 }, closed(16)),
        (Job::Mixed { mib: 256, bytes: 4096 }, LoadPlan { rate: Some(1000.0), ..closed(16) }),
        (Job::Small { bytes: 1024 }, closed(16)),
        (Job::Meta, closed(256)),
    ]
}

/// Runs the jobs and shows the results.
pub fn run(
    config: Config,
    job: Job,
    plan: LoadPlan,
    show: OutputOptions,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(async move {
        let jobs = if let Job::All = job { all_jobs() } else { vec![(job, plan)] };
        let mut cluster = String::new();
        if let Some(path) = &show.report {
            // Notice a wrong path now, and not after minutes of measuring.
            ops::files::check_writable(path)?;
            cluster = describe_cluster(&config).await?;
        }
        let mut rows = vec![];
        for (n, (job, plan)) in jobs.iter().enumerate() {
            if std::io::stderr().is_terminal() {
                eprintln!("{} of {}: {job:?}, {} clients", n + 1, jobs.len(), plan.clients);
            }
            rows.extend(workloads::run(&config, job, plan).await?);
        }
        let scratch = show.scratch_dir;
        let limits = client::task::spawn_blocking(move || limits::measure(&scratch)).await??;
        report::print(&rows, &limits, show.json);
        let results = Results::from_json(rows.iter().map(|row| report::row_json(row, &limits)));
        let changes = show.baseline.map(|earlier| results.compare_with(&earlier));
        changes.iter().for_each(|changes| compare::print(changes, show.json));
        if let Some(path) = &show.report {
            let page =
                page::Page { cluster: &cluster, rows: &rows, limits: &limits, changes: changes.as_deref() };
            std::fs::write(path, page.render()).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    })
}

/// Summarises the cluster in one line: its id and its numbers of servers, stores and hosts.
async fn describe_cluster(config: &Config) -> anyhow::Result<String> {
    let client = Client::connect(config.clone()).await?;
    let mut stores = client.stores().await?;
    stores.retain(|store| store.up);
    let count = |n: usize, what: &str| master::html::text::counted(n as u64, what, &format!("{what}s"));
    let servers = BTreeSet::from_iter(stores.iter().map(|store| store.server)).len();
    let hosts = BTreeSet::from_iter(stores.iter().map(|store| store.addr.ip())).len();
    let masters = count(client.status().await?.masters.len(), "master");
    let servers = count(servers, "chunkserver");
    let stores = count(stores.len(), "store");
    let hosts = count(hosts, "host");
    Ok(format!("{}: {masters}, {servers} with {stores} on {hosts}", client.cluster_id()))
}
