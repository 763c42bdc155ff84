//! The command line of `cairn bench`.

use super::LifetimeOptions;
use bench::{Job, LoadPlan, S3Job};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::time::Duration;

/// What to measure, and what to do with the figures.
#[derive(Debug, Args)]
#[command(arg_required_else_help = true)]
pub struct Bench {
    #[command(subcommand)]
    pub what: Option<BenchCommand>,
    #[command(flatten)]
    pub lifetime: LifetimeOptions,
    /// Write a report as one HTML file
    #[arg(long, global = true, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Show what has changed since an earlier run, whose output with --json is in this file; without a load,
    /// run `all`
    #[arg(long, global = true, value_name = "FILE")]
    pub compare: Option<PathBuf>,
}

/// What to measure.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Write files and sync them, one per client
    Put {
        /// Total MiB
        #[arg(long, default_value_t = 1024)]
        mib: u64,
        /// Concurrent clients
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        clients: u32,
    },
    /// Read files twice: from disk, then from memory
    Get {
        /// Total MiB
        #[arg(long, default_value_t = 1024)]
        mib: u64,
        /// Concurrent clients
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        clients: u32,
    },
    /// Append records to one file
    Append {
        /// Record size in bytes
        #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..=RECORD_BYTES_MAX))]
        bytes: u32,
        #[command(flatten)]
        load: LoadOptions,
    },
    /// Random reads, then random writes
    Random {
        #[command(flatten)]
        blocks: BlockOptions,
        #[command(flatten)]
        load: LoadOptions,
    },
    /// Random reads (80 %) and writes (20 %)
    Mixed {
        #[command(flatten)]
        blocks: BlockOptions,
        #[command(flatten)]
        load: LoadOptions,
    },
    /// Create, read and delete small files
    Small {
        /// File size in bytes
        #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=RECORD_BYTES_MAX))]
        bytes: u32,
        #[command(flatten)]
        load: LoadOptions,
    },
    /// Create, look up, rename and delete empty files
    Meta {
        #[command(flatten)]
        load: LoadOptions,
    },
    /// Put, get and list objects through an S3 gateway and with the client library, in turn
    ///
    /// AWS_ENDPOINT_URL names the gateway (http://HOST:PORT), and AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    /// an S3 key that may write to all buckets. The loads run in a new bucket, which is removed at the end.
    #[command(after_help = "Example:\n  . cairn-data/gateway/env && cairn bench s3 --keys 1000000")]
    S3 {
        /// Size of the large object in MiB
        #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=5120))]
        mib: u64,
        /// Also list this many keys, and measure how much that slows other requests to the masters
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
        keys: Option<u64>,
        /// Requests at a time for objects of 4 KiB
        #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=512))]
        clients: u32,
        /// Duration of each load of small requests in seconds
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3600))]
        seconds: u64,
        /// Runs of each load, of which the median counts
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
        rounds: u32,
        /// Directory of the cluster in which the gateway has its buckets [default: that of the credential
        /// file]
        #[arg(long, value_name = "PATH")]
        root: Option<String>,
    },
    /// Memory that a master's process needs per file and chunk after a start; needs no cluster
    Memory {
        /// Number of empty files, and of files with a chunk
        #[arg(long, default_value_t = 1_000_000)]
        files: u64,
        #[command(flatten)]
        master: BenchMaster,
    },
    /// Time that a master with many files needs to start; needs no cluster, and 300 bytes of memory a file
    Start {
        /// Number of files, each with one chunk
        #[arg(long, default_value_t = 1_000_000)]
        files: u64,
        #[command(flatten)]
        master: BenchMaster,
    },
    /// Load of the leading master in a cluster with many stores; needs no cluster
    Stores {
        /// Number of stores, twelve on each server
        #[arg(long, default_value_t = 4096)]
        stores: u32,
    },
    /// Time until a master knows the chunks of a dead store; needs no cluster, and 2 GiB of memory for 20
    /// million
    Repair {
        /// Number of chunks in the cluster
        #[arg(long, default_value_t = 20_000_000, value_parser = clap::value_parser!(u64).range(1..))]
        chunks: u64,
    },
    /// Files under 4+2 beside replicas, in a new cluster of seven chunkservers
    Erasure {
        /// Chunks of 64 MiB in each of the two files
        #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=64))]
        chunks: u64,
        /// Directory for the cluster [default: the temporary directory of the system]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Speed of the balance beside that of a repair, and what moves and compaction cost, in new clusters of
    /// three chunkservers
    Space {
        /// Chunks of 64 MiB on each server; the clusters need up to six times as much space
        #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u64).range(8..=1024))]
        chunks: u64,
        /// Directory for the clusters [default: the temporary directory of the system]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// CPU time of each thread of a store, a client and a mount, the speed at which the busiest one is full,
    /// and streams with delay, in new clusters with TLS; needs root
    Ceilings(CeilingOptions),
    /// The benchmark of the GFS paper, in a new cluster on hosts (network namespaces) with equal links; needs
    /// root
    Gfs {
        /// Chunkservers
        #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(3..=100))]
        servers: u32,
        /// Numbers of clients, one measurement for each
        #[arg(long, value_delimiter = ',', default_value = "1,4,16", value_parser = clap::value_parser!(u32).range(1..=100))]
        clients: Vec<u32>,
        /// Duration of each measurement in seconds
        #[arg(long, default_value_t = 20)]
        seconds: u64,
        /// Bandwidth of each host's link in Mbit/s
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        link: u32,
        /// Bandwidth of the link between servers and clients in Mbit/s
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
        trunk: u32,
        /// Use an open cluster, to see what encryption costs
        #[arg(long)]
        unencrypted: bool,
        /// Directory for the cluster [default: the temporary directory of the system]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// A client of that benchmark
    #[command(hide = true)]
    GfsPart {
        part: String,
        #[arg(long)]
        round: u32,
        #[arg(long)]
        client: u32,
        #[arg(long)]
        of: u32,
        #[arg(long)]
        seconds: u64,
    },
    /// All loads that need a running cluster, and no gateway
    ///
    /// The loads store a little more than three times --mib in all, times the replication, and records and
    /// small files for some seconds. Each load deletes its files.
    All {
        /// Size of the largest file in MiB; random reads and writes use a quarter of it
        #[arg(long, default_value_t = BenchCommand::ALL_MIB, value_parser = clap::value_parser!(u64).range(1..=1_048_576))]
        mib: u64,
    },
}

/// A record or small file must fit into a single write.
const RECORD_BYTES_MAX: i64 = common::limits::WRITE_BYTES_MAX as i64;

/// How the load comes.
#[derive(Clone, Copy, Debug, Args)]
pub struct LoadOptions {
    /// Concurrent clients, each with its own connections
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    clients: u32,
    /// Duration of each part in seconds
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Operations per second, from all clients together; latency counts from the time at which an operation
    /// was due [default: each client sends its next request when the last one is answered]
    #[arg(long, value_parser = rate)]
    rate: Option<f64>,
}

/// Where operations are done.
#[derive(Clone, Copy, Debug, Args)]
pub struct BlockOptions {
    /// Total MiB of files
    #[arg(long, default_value_t = 256)]
    mib: u64,
    /// Size of an operation in bytes
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..=RECORD_BYTES_MAX))]
    bytes: u32,
}

/// Upper bound for `--rate`, in operations per second. No cluster reaches it.
const RATE_MAX: f64 = 1e7;

fn rate(text: &str) -> Result<f64, String> {
    let rate: f64 = text.parse().map_err(|_| "a number of operations a second".to_string())?;
    if rate > 0.0 && rate <= RATE_MAX { Ok(rate) } else { Err(format!("above 0, and at most {RATE_MAX}")) }
}

impl LoadOptions {
    fn plan(self) -> LoadPlan {
        LoadPlan { clients: self.clients, seconds: self.seconds, rate: self.rate }
    }
}

/// The master that `bench memory` and `bench start` run.
#[derive(Debug, Args)]
pub struct BenchMaster {
    /// Start the master of this program, to compare builds [default: this program]
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// State machine version of the master, which its program must know [default: the latest]
    #[arg(long, value_name = "VERSION")]
    rules: Option<u16>,
    /// Directory for the master's data [default: the temporary directory of the system]
    #[arg(long)]
    dir: Option<PathBuf>,
}

impl BenchMaster {
    pub fn setup(self) -> std::io::Result<bench::MasterSetup> {
        let program = self.program.map_or_else(std::env::current_exe, Ok)?;
        Ok(bench::MasterSetup {
            program,
            rules: self.rules,
            dir: self.dir.unwrap_or_else(std::env::temp_dir),
        })
    }
}

/// The parameters of `bench ceilings`.
#[derive(Debug, Args)]
pub struct CeilingOptions {
    /// Size of the file that is read; the mount and the streams with delay get four times as much
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(1..=4096))]
    mib: u64,
    /// Duration of each load in milliseconds; streams with delay take four times as long
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(10..=4000))]
    load_ms: u64,
    /// Runs with and without lanes, of which the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Milliseconds that the delay adds to each round trip
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=300))]
    delay_ms: u64,
    /// Limit of TCP's buffers in the benchmark's own network [default: that of this machine]
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=1024))]
    tcp_buffer_mib: Option<u32>,
    /// Start the servers and the mount of this program, to compare builds [default: this program]
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// Directory for the clusters [default: the temporary directory of the system]
    #[arg(long)]
    dir: Option<PathBuf>,
}

impl CeilingOptions {
    pub fn benchmark(self) -> std::io::Result<bench::Ceilings> {
        Ok(bench::Ceilings {
            mib: self.mib,
            duration: Duration::from_millis(self.load_ms),
            rounds: self.rounds,
            delay: Duration::from_millis(self.delay_ms),
            tcp_buffer_mib: self.tcp_buffer_mib,
            program: self.program.map_or_else(std::env::current_exe, Ok)?,
            dir: self.dir.unwrap_or_else(std::env::temp_dir),
        })
    }
}

impl BenchCommand {
    /// The default size of `bench all`.
    pub const ALL_MIB: u64 = 1024;

    /// The benchmark job and its load parameters. `None` for benchmarks that do not use a running cluster.
    pub fn job(&self) -> Option<(Job, LoadPlan)> {
        let whole = |clients: &u32| LoadPlan { clients: *clients, seconds: 0, rate: None };
        Some(match self {
            BenchCommand::Put { mib, clients } => (Job::Put { mib: *mib }, whole(clients)),
            BenchCommand::Get { mib, clients } => (Job::Get { mib: *mib }, whole(clients)),
            BenchCommand::Append { bytes, load } => (Job::Append { bytes: *bytes }, load.plan()),
            BenchCommand::Random { blocks, load } => {
                (Job::Random { mib: blocks.mib, bytes: blocks.bytes }, load.plan())
            }
            BenchCommand::Mixed { blocks, load } => {
                (Job::Mixed { mib: blocks.mib, bytes: blocks.bytes }, load.plan())
            }
            BenchCommand::Small { bytes, load } => (Job::Small { bytes: *bytes }, load.plan()),
            BenchCommand::Meta { load } => (Job::Meta, load.plan()),
            BenchCommand::S3 { mib, keys, clients, seconds, rounds, root } => {
                let root = root.as_ref().map(|root| format!("/{}", root.trim_matches('/')));
                let job = S3Job { mib: *mib, keys: *keys, rounds: *rounds, root };
                (Job::S3(job), LoadPlan { clients: *clients, seconds: *seconds, rate: None })
            }
            BenchCommand::All { mib } => (Job::All { mib: *mib }, whole(&1)),
            BenchCommand::Memory { .. }
            | BenchCommand::Start { .. }
            | BenchCommand::Repair { .. }
            | BenchCommand::Erasure { .. }
            | BenchCommand::Space { .. }
            | BenchCommand::Stores { .. }
            | BenchCommand::Ceilings(_)
            | BenchCommand::Gfs { .. }
            | BenchCommand::GfsPart { .. } => return None,
        })
    }
}
