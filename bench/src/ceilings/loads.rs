//! The four loads, and how the library runs them.

use crate::workloads::random_bytes;
use anyhow::Context;
use client::{Client, OpenFile};
use futures::{StreamExt, TryStreamExt};
use rand::RngExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub(super) const MIB: usize = 1 << 20;
pub(super) const SMALL_BYTES: usize = 4096;
/// A store at its ceiling has a queue, whose requests share system calls and handoffs.
const SMALL_REQUESTS_IN_FLIGHT: usize = 128;
/// The name of the file that is read and overwritten, in the root directory.
pub(super) const DATA_FILE: &str = "data";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Load {
    StreamRead,
    SmallRead,
    StreamWrite,
    /// Each write is synced.
    SmallWrite,
}

impl Load {
    /// Small writes come last, since they fragment the file and leave work for later.
    pub const ALL: [Load; 4] = [Load::StreamRead, Load::SmallRead, Load::StreamWrite, Load::SmallWrite];

    pub fn name(self) -> &'static str {
        match self {
            Load::StreamRead => "stream read",
            Load::SmallRead => "small read",
            Load::StreamWrite => "stream write",
            Load::SmallWrite => "small write",
        }
    }

    pub fn is_write(self) -> bool {
        matches!(self, Load::StreamWrite | Load::SmallWrite)
    }

    fn is_stream(self) -> bool {
        matches!(self, Load::StreamRead | Load::StreamWrite)
    }

    /// The amount of work for which CPU times are given.
    pub fn unit(self) -> &'static str {
        if self.is_stream() { "MiB" } else { "op" }
    }

    pub fn units(self, bytes: u64) -> f64 {
        let unit_bytes = if self.is_stream() { MIB } else { SMALL_BYTES };
        bytes as f64 / unit_bytes as f64
    }

    pub fn speed_unit(self) -> &'static str {
        if self.is_stream() { "MB/s" } else { "op/s" }
    }

    /// Converts a rate to `speed_unit`.
    pub fn speed(self, units_per_s: f64) -> f64 {
        if self.is_stream() { units_per_s * MIB as f64 / 1e6 } else { units_per_s }
    }
}

/// The way by which a load reaches the cluster.
pub(super) enum Access {
    Library(Client),
    Mount(PathBuf),
}

impl Access {
    /// Runs a load, and returns the bytes that it has read or durably written, which are more than 0.
    pub async fn run(&self, load: Load, duration: Duration) -> anyhow::Result<u64> {
        let until = Instant::now() + duration;
        let job_count = if load.is_stream() { 1 } else { SMALL_REQUESTS_IN_FLIGHT };
        let mut jobs = tokio::task::JoinSet::new();
        for _ in 0..job_count {
            match self {
                Access::Library(client) => {
                    jobs.spawn(run_job(client.clone(), load, until));
                }
                Access::Mount(point) => {
                    let point = point.clone();
                    jobs.spawn_blocking(move || super::mounted::run_job(&point, load, until));
                }
            }
        }
        let mut bytes = 0;
        while let Some(ended) = jobs.join_next().await {
            bytes += ended?.with_context(|| format!("run the load \"{}\"", load.name()))?;
        }
        Ok(bytes)
    }
}

/// A name for a written stream. Replacing a file would make the stores free it during a measurement.
pub(super) fn new_file_name() -> String {
    format!("{:016x}", rand::random::<u64>())
}

pub(super) fn random_offset(file_bytes: u64) -> u64 {
    let block: u64 = rand::rng().random_range(0..file_bytes / SMALL_BYTES as u64);
    block * SMALL_BYTES as u64
}

/// Whether a job that has moved so many bytes goes on.
pub(super) fn goes_on(bytes: u64, until: Instant) -> bool {
    bytes == 0 || Instant::now() < until
}

/// Writes a file as long as `wants_more` says so for its length, and returns that length.
pub(super) async fn write_file(
    client: &Client,
    name: &str,
    wants_more: impl Fn(u64) -> bool,
) -> anyhow::Result<u64> {
    let path = format!("/{name}");
    let block = random_bytes(MIB, 0);
    let mut file = client.put(path.as_bytes());
    let mut bytes = 0;
    while wants_more(bytes) {
        file.write_block(block.clone()).await?;
        bytes += MIB as u64;
    }
    file.finish(0o644, 0, false).await?;
    Ok(bytes)
}

async fn run_job(client: Client, load: Load, until: Instant) -> anyhow::Result<u64> {
    let path = format!("/{DATA_FILE}");
    let mut bytes = 0;
    match load {
        Load::StreamRead => {
            let file = client.open(path.as_bytes()).await?;
            // Only whole passes count, or data that was read ahead would cost time and be missing in the sum.
            while goes_on(bytes, until) {
                let mut parts = file.stream(0, file.len()).boxed();
                while let Some(part) = parts.try_next().await? {
                    bytes += part.len() as u64;
                }
            }
        }
        Load::StreamWrite => {
            bytes = write_file(&client, &new_file_name(), move |len| goes_on(len, until)).await?;
        }
        Load::SmallRead | Load::SmallWrite => {
            let file_bytes = client.open(path.as_bytes()).await?.len();
            let file = OpenFile::new(&client, &client.stat_with_layout(path.as_bytes()).await?);
            let block = random_bytes(SMALL_BYTES, 0);
            while goes_on(bytes, until) {
                if load.is_write() {
                    file.write(random_offset(file_bytes), &block).await?;
                    file.sync().await?;
                } else {
                    file.read(random_offset(file_bytes), SMALL_BYTES as u64).await?;
                }
                bytes += SMALL_BYTES as u64;
            }
        }
    }
    Ok(bytes)
}
