//! The command lines of `cairn up`, `cairn master`, `cairn chunkserver` and `cairn s3`.

pub mod s3;

use super::{bytes, store_id};
use clap::Args;
use std::net::IpAddr;
use std::path::PathBuf;

#[derive(Args)]
pub struct Up {
    /// Directory of the cluster; created if it does not exist [default: that of --cluster, else ./cairn-data]
    #[arg(id = "dir", long = "dir", value_name = "DIR")]
    pub named_dir: Option<PathBuf>,
    /// The cluster's directory, resolved from `--dir` or `--cluster`.
    #[arg(skip)]
    pub dir: PathBuf,
    /// Masters of a new cluster [default: 3; with --bind, one on each of three hosts]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=7))]
    pub masters: Option<u32>,
    /// Chunkservers on this machine [default: 5 in a new cluster; with --bind, 1]; a higher number than
    /// before adds some
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub chunkservers: Option<u32>,
    /// Racks to spread new chunkservers over [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub racks: Option<u32>,
    /// Address on which new servers listen, for a cluster that other hosts reach [default: 127.0.0.1]
    #[arg(long)]
    pub bind: Option<IpAddr>,
    /// Join the cluster whose `cairn up` has printed this token; `-` reads it from standard input
    ///
    /// A directory that belongs to the cluster needs none.
    #[arg(long, value_name = "TOKEN", conflicts_with = "masters")]
    pub join: Option<String>,
    /// Size of the segments in which new chunkservers reserve disk space, for small disks: 64MiB
    #[arg(long, value_parser = bytes)]
    pub segment_bytes: Option<u64>,
    /// Size of the log segments of new chunkservers, for small disks: 16MiB
    #[arg(long, value_parser = bytes)]
    pub log_segment_bytes: Option<u64>,
    /// Factor for the timeouts of the masters of a new cluster, for slow machines [default: 1]
    #[arg(long)]
    pub time_scale: Option<u64>,
    /// Also serve S3, on a loopback address; port 0 takes a free one [default: the last one, else
    /// 127.0.0.1:9000]
    ///
    /// The buckets are the directories below /. The file `gateway/env` in the cluster's directory exports the
    /// address and an S3 key. Later starts include the gateway, until you delete that file.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = s3::loopback_address)]
    pub s3: Option<Option<std::net::SocketAddr>>,
    /// Return when the cluster is ready, and run it in the background
    #[arg(long)]
    pub detach: bool,
    /// The process that --detach has started.
    #[arg(long, hide = true)]
    pub in_background: bool,
}

#[derive(Args)]
pub struct Master {
    #[command(flatten)]
    pub server: ServerOptions,
    /// Create the data directory of a new master, and exit
    ///
    /// If the configuration has neither `id` nor `cluster`, this creates a new cluster, which only its
    /// members can use. With --join, the master joins an existing one.
    #[arg(long)]
    pub init: bool,
    /// Create the data directory of a new master from a backup, or from the data directory of a master whose
    /// group is lost, and exit
    ///
    /// It asks all chunkservers which chunks they have, and waits until each has answered.
    ///
    /// JSON: `id` (the new master), `moved` (chunks with other replicas), `found` (chunks of unknown files,
    /// now in `/lost+found`), `unnamed` (files there that had no name yet), `left` (chunks that could not be
    /// put there), `missing` (paths of files that lack a chunk), `outdated` (paths of files with only
    /// outdated copies of a chunk), `outdated_used`, `to_do` (text; null: nothing), `uncertain` (chunks whose
    /// only copy may lack changes), `maybe_longer` and `truncated` (paths).
    #[arg(long, value_name = "DIR|FILE", conflicts_with_all = ["init", "join"])]
    pub recover: Option<PathBuf>,
    /// With --recover and a backup: the `credential.toml` of a master of the cluster, if it has certificates
    ///
    /// Backups have no private keys.
    #[arg(long, value_name = "FILE", requires = "recover")]
    pub credential: Option<PathBuf>,
    /// With --recover and a backup, if no master's `credential.toml` is left: make new certificates
    ///
    /// All chunkservers have to join again, and all clients need new files.
    #[arg(long, requires = "recover", conflicts_with = "credential")]
    pub rejoin: bool,
    /// Recover without this store (s3), which is gone for good; can be repeated
    #[arg(long, value_name = "STORE", value_parser = store_id, requires = "recover")]
    pub accept_loss: Vec<u32>,
    /// Use outdated copies of chunks if no other is left. Otherwise these files cannot be read
    ///
    /// The command lists the files in both cases.
    #[arg(long, requires = "recover")]
    pub accept_outdated: bool,
}

#[derive(Args)]
pub struct Chunkserver {
    #[command(flatten)]
    pub server: ServerOptions,
    /// With --join: join, and exit
    #[arg(long, requires = "join")]
    pub init: bool,
}

#[derive(Args)]
pub struct ServerOptions {
    /// Configuration file (TOML)
    #[arg(long)]
    pub config: PathBuf,
    /// Join the cluster from which this token is (`cairn admin token`), before the server starts; `-` reads
    /// it from standard input
    ///
    /// A server that belongs to the cluster already ignores it.
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// Check the configuration, print it with all defaults, and exit
    #[arg(long)]
    pub print_config: bool,
    /// End when the process with this id, the parent, ends.
    #[arg(long, hide = true)]
    pub die_with_parent: Option<u32>,
    /// This is the worker of a chunkserver.
    #[arg(long, hide = true)]
    pub worker: bool,
}
