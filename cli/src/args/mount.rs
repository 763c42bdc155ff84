//! The command line of `cairn mount`.

use clap::Args;
use std::ffi::OsString;
use std::path::PathBuf;

/// What is mounted where, and how.
#[derive(Args)]
pub struct Mount {
    /// Existing directory to mount at
    pub point: PathBuf,
    /// Have the installed program take over the mount in this directory, for example after an upgrade
    ///
    /// That is the file at the path from which the mount was started. Programs keep their open files and
    /// locks, and the mount keeps its options. Metrics begin at zero. If the command fails, the mount goes on
    /// as before. It needs Linux 6.9.
    #[arg(long, conflicts_with_all = ["root", "detach", "log"])]
    pub restart: bool,
    /// Directory of the cluster to mount [default: the one to which this client is limited, else /]
    #[arg(long)]
    pub root: Option<OsString>,
    /// Cache no data of files: see every change of other machines at once, and return from each write when it
    /// is durable
    ///
    /// Without it, a program sees what others wrote and closed before it opened the file, and `fsync` or
    /// `close` makes writes durable.
    #[arg(long)]
    pub strict: bool,
    /// Send changes of names and the data of small new files up to a second later: much faster for archives,
    /// checkouts and copies
    ///
    /// If this machine crashes, the changes of the last second can be lost, except for what `fsync` has made
    /// durable.
    ///
    /// A directory gets no faster if its quota is almost used up, if it has snapshots, the sticky bit, an
    /// access control list or more than 10,000 entries, or if another machine has used it within the last 10
    /// s.
    #[arg(long)]
    pub write_behind: bool,
    /// Let other users access the mount; file permissions are checked
    #[arg(long)]
    pub allow_other: bool,
    /// For an export by NFS: make file handles hard to guess, and invalid in other clusters
    ///
    /// Adding or removing this option makes all earlier handles stale.
    #[arg(long)]
    pub nfs: bool,
    /// Mount read-only
    #[arg(long)]
    pub read_only: bool,
    /// Options as in mount(8): `ro`, `suid`, `dev`, `noexec`, `noatime`, `sync`, `dirsync`, and the options
    /// of this command, written as in `allow_other,read_ahead=128`
    ///
    /// The default is `nosuid,nodev`. Options for mount(8) and systemd, such as `nofail` and `_netdev`, are
    /// accepted, and so are those that ask for what a mount does anyway, such as `acl`. With `sloppy`,
    /// unknown options are ignored. No option changes an existing mount: `remount` only restarts one that is
    /// in fstab, like --restart.
    #[arg(short = 'o', value_name = "OPTIONS")]
    pub options: Vec<String>,
    /// Make `flock` and `fcntl` locks known to programs on this machine only
    #[arg(long)]
    pub local_locks: bool,
    /// How long a program's call waits for servers that do not answer, before it fails (EIO). Ctrl-C and
    /// `kill` end the wait.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub wait: u32,
    /// Threads that serve requests of the kernel [default: one per four cores, at most eight]
    ///
    /// More threads rarely help, and cost more wake-ups.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub threads: Option<u16>,
    /// KiB to read ahead in a file that is read sequentially
    ///
    /// Less suits programs that map large files and read them at random.
    #[arg(long, value_name = "KIB", default_value_t = 8192)]
    pub read_ahead: u32,
    /// Read over the network even from stores on this machine
    #[arg(long)]
    pub no_local_reads: bool,
    /// Serve metrics of the mount by HTTP, for example on 127.0.0.1:7300
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = common_net::http::parse_address)]
    pub http: Option<std::net::SocketAddr>,
    /// End when the process with this id, the parent, ends.
    #[arg(long, hide = true)]
    pub die_with_parent: Option<u32>,
    /// Be a worker of the keeper with this process id, the parent. Keepers of earlier builds use this, too.
    #[arg(long, hide = true)]
    pub worker_of: Option<u32>,
    /// What tables of mounts show as its source.
    #[arg(long, hide = true)]
    pub source: Option<String>,
    /// Return when the mount is ready, and serve it in the background
    #[arg(long)]
    pub detach: bool,
    /// With --detach: file to append log messages to [default: a file in /var/log, for ordinary users in the
    /// temporary directory]
    #[arg(long)]
    pub log: Option<PathBuf>,
    /// The process that --detach has started.
    #[arg(long, hide = true)]
    pub in_background: bool,
}

impl Mount {
    /// Whether the user has chosen the file of the log.
    pub fn has_log_option(&self) -> bool {
        let mut words = self.options.iter().flat_map(|list| list.split(','));
        self.log.is_some() || words.any(|word| word.starts_with("log="))
    }
}
