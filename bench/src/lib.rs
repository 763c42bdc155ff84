//! `cairn bench`: runs loads on a cluster, and compares the results with a yardstick that is measured in the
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
mod yardstick;

use anyhow::Context;
pub use ceilings::Ceilings;
use client::Config;
use common::units::format_bytes;
pub use compare::Results;
pub use erasure::erasure;
use futures::future::LocalBoxFuture;
pub use load::LoadPlan;
pub use memory::memory;
pub use repair::repair;
pub use s3::S3Job;
pub use space::space;
pub use start::{MasterSetup, start};
use std::io::IsTerminal;
use std::path::PathBuf;
pub use stores::stores;
use yardstick::{ClusterFacts, Yardstick};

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
    /// All jobs that need no gateway. The streams get `mib`, and random reads and writes a quarter of it.
    All { mib: u64 },
}

impl Job {
    /// The size of the job's large files; `None` if it has none.
    fn mib(&self) -> Option<u64> {
        match *self {
            Job::Put { mib }
            | Job::Get { mib }
            | Job::Random { mib, .. }
            | Job::Mixed { mib, .. }
            | Job::All { mib } => Some(mib),
            Job::S3(ref job) => Some(job.mib),
            Job::Append { .. } | Job::Small { .. } | Job::Meta => None,
        }
    }
}

/// Size of the file with which the disk is measured, after a job without large files.
const SMALL_LOAD_MIB: u64 = 16;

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
fn all_jobs(mib: u64) -> Vec<(Job, LoadPlan)> {
    let quarter = mib.div_ceil(4);
    let closed = |clients| LoadPlan { clients, seconds: 3, rate: None };
    vec![
        (Job::Put { mib }, closed(1)),
        (Job::Get { mib }, closed(1)),
        (Job::Append { bytes: 4096 }, closed(1)),
        (Job::Append { bytes: 4096 }, closed(64)),
        (Job::Append { bytes: 4096 }, LoadPlan { rate: Some(1000.0), ..closed(16) }),
        (Job::Random { mib: quarter, bytes: 4096 }, closed(1)),
        (Job::Random { mib: quarter, bytes: 4096 }, closed(16)),
        (Job::Mixed { mib: quarter, bytes: 4096 }, LoadPlan { rate: Some(1000.0), ..closed(16) }),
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
        if let Some(path) = &show.report {
            // Notice a wrong path now, and not after minutes of measuring.
            ops::files::check_writable(path)?;
        }
        let cluster = ClusterFacts::fetch(&config).await?;
        let load_mib = job.mib().unwrap_or(SMALL_LOAD_MIB);
        let jobs = if let Job::All { mib } = job {
            let jobs = all_jobs(mib);
            announce_size(&jobs, &cluster);
            jobs
        } else {
            vec![(job, plan)]
        };

        let mut rows = vec![];
        for (n, (job, plan)) in jobs.iter().enumerate() {
            if std::io::stderr().is_terminal() {
                eprintln!("{} of {}: {job:?}, {} clients", n + 1, jobs.len(), plan.clients);
            }
            rows.extend(workloads::run(&config, job, plan).await?);
        }

        // The JSON output has the limits of this machine for any cluster.
        let limits = if cluster.is_local || show.json {
            let scratch = show.scratch_dir;
            Some(client::task::spawn_blocking(move || limits::measure(&scratch, load_mib)).await??)
        } else {
            None
        };
        let yardstick = Yardstick::new(cluster, limits);
        if show.json {
            report::print_json(&rows, &yardstick, limits.as_ref());
        } else {
            report::print(&rows, &yardstick);
        }

        let results = Results::from_json(rows.iter().map(|row| report::row_json(row, &yardstick)));
        let changes = show.baseline.map(|earlier| results.compare_with(&earlier));
        changes.iter().for_each(|changes| compare::print(changes, show.json));
        if let Some(path) = &show.report {
            let page = page::Page { rows: &rows, yardstick: &yardstick, changes: changes.as_deref() };
            std::fs::write(path, page.render()).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    })
}

/// The total size of the large files that these jobs write.
fn written_mib(jobs: &[(Job, LoadPlan)]) -> u64 {
    let mut total = 0;
    for (job, plan) in jobs {
        let passes = if matches!(job, Job::Random { .. }) { 2 } else { 1 };
        total += passes * job.mib().unwrap_or(0).next_multiple_of(u64::from(plan.clients));
    }
    total
}

fn announce_size(jobs: &[(Job, LoadPlan)], cluster: &ClusterFacts) {
    let bytes = written_mib(jobs) << 20;
    eprintln!(
        "The loads store {} of large files in all ({} with {}), and records and small files for some \
         seconds. Each load deletes its files. `cairn bench all --mib MIB` sets the size of the largest file.",
        format_bytes(bytes),
        format_bytes(bytes * u64::from(cluster.replicas)),
        cluster.replicas_text()
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_loads_follow_the_chosen_size() {
        assert_eq!([1024, 64].map(|mib| written_mib(&all_jobs(mib))), [3328, 208]);
    }
}
