//! The command line.

pub mod measure;
pub mod s3;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue};
use clap::{ArgAction, Args, CommandFactory, Parser, Subcommand};
use ops::drill::FileSystem;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;

/// Cairn, a distributed file system
///
/// Exit status: 0 if everything was done, 1 if something was not (standard error says why), 2 if the command
/// line is wrong.
#[derive(Parser)]
#[command(name = "cairn", version = common::VERSION)]
pub struct Cairn {
    /// Cluster to use: a client's file, a directory made by `cairn up`, or addresses of masters (host:port,host:port)
    ///
    /// Without it, `./cairn-data` is used.
    #[arg(long, global = true, env = "CAIRN_CLUSTER")]
    pub cluster: Option<String>,
    /// Print JSON, one object per line
    ///
    /// The help of each command lists the fields of its objects. File contents (`cat`, `get FILE -`) are printed as they
    /// are.
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub enum Command {
    /// Start a cluster on this machine, or the part of one, each server in a process of its own
    #[command(
        after_help = "Examples:\n  cairn up --detach\n  cairn up --detach --dir /srv/test --masters 1 --chunkservers 3\n\n\
                      Three hosts with one cluster:\n  host1$ cairn up --bind 10.0.0.1\n  host2$ cairn up --bind 10.0.0.2 --join TOKEN\n  \
                      host3$ cairn up --bind 10.0.0.3 --join TOKEN"
    )]
    Up(Up),
    /// Stop the cluster that `cairn up` started; its data stays
    Down {
        /// Directory of the cluster [default: that of --cluster, else ./cairn-data]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Run a master
    Master(Master),
    /// Run a chunkserver
    Chunkserver(Chunkserver),
    /// Mount the cluster at a local directory
    #[command(
        after_help = "Examples:\n  cairn mount --detach /mnt/cairn\n  cairn --cluster 10.0.0.1:7000 mount --strict --root /home /mnt/home"
    )]
    Mount(Mount),
    /// Serve directories of the cluster as S3 buckets
    ///
    /// It needs the credential file of a gateway, and prints `serving S3 on URL` when it is ready. After
    /// SIGTERM, running requests have 30 s to end. `cairn up --s3` starts a gateway for this machine alone.
    #[command(after_help = "Examples:\n  cairn admin client add gw1 --gateway --path /objects\n  \
                      cairn admin client add backup --s3 --path /objects/backup\n  \
                      cairn --cluster gw1.toml s3 --listen 10.0.0.5:9000 --cert s3.pem --key s3.key")]
    S3(s3::S3),
    #[command(flatten)]
    Fs(Fs),
    /// Create, list and delete snapshots of directories
    Snapshot {
        #[command(subcommand)]
        command: Snapshot,
    },
    /// Administer a cluster
    Admin {
        #[command(subcommand)]
        command: Admin,
    },
    /// Measure the performance of a running cluster
    Bench(measure::Bench),
    /// Cause a failure in a new cluster under load, and verify all data
    Drill(Drill),
    /// Simulate clusters with random failures, and check every guarantee
    Sim(Sim),
    /// Speak the JSON protocol of Maelstrom on standard input and output
    ///
    /// `sim/src/jsonl.rs` in the source code lists the requests.
    Node,
    /// Print completions for a shell
    Completions {
        /// Shell
        shell: clap_complete::Shell,
    },
    /// Write the manual pages of all commands, for packages
    #[command(hide = true)]
    ManPages {
        /// Existing directory
        dir: PathBuf,
    },
}

/// How long a command runs that may take hours.
#[derive(Clone, Copy, Debug, Args)]
pub struct LifetimeOptions {
    /// Continue when the process that started this command ends (needed with nohup)
    #[arg(long, global = true)]
    pub keep_running: bool,
}

impl LifetimeOptions {
    /// Ties the command to the process that started it, if it shall not go on alone.
    pub fn end_with_parent(self) -> std::io::Result<()> {
        if self.keep_running { Ok(()) } else { ops::shutdown::end_with_parent() }
    }
}

/// Which drill, and how.
#[derive(Args)]
pub struct Drill {
    /// Name of the drill; `list` lists them, `all` runs all
    pub name: String,
    /// Number of repetitions
    #[arg(long, default_value_t = 1)]
    pub repeats: u32,
    /// Directory for the cluster [default: the temporary directory of the system]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// File system of the disks that it makes: ext4, xfs or btrfs
    #[arg(long, default_value = "ext4")]
    pub file_system: FileSystem,
    /// File in which to update the table of results: NAME.csv, or Markdown
    #[arg(long)]
    pub table: Option<PathBuf>,
    #[command(flatten)]
    pub life: LifetimeOptions,
}

/// What is mounted where, and how.
#[derive(Args)]
pub struct Mount {
    /// Existing directory to mount at
    pub point: PathBuf,
    /// Directory of the cluster to mount [default: the one to which this client is limited, else /]
    #[arg(long)]
    pub root: Option<OsString>,
    /// Cache no data of files: see every change of other machines at once, and return from each write when it is
    /// durable
    ///
    /// Without it, a program sees what others wrote and closed before it opened the file, and `fsync` or
    /// `close` makes writes durable.
    #[arg(long)]
    pub strict: bool,
    /// Send changes of names and the data of small new files up to a second later: much faster for archives, checkouts
    /// and builds
    ///
    /// If this machine crashes, the changes of the last second can be lost, except for what `fsync` has made durable.
    ///
    /// A directory gets no faster if a quota applies to it, if it has snapshots, the sticky bit, an access control list or
    /// more than 10,000 entries, or if another machine has used it within the last 10 s.
    #[arg(long)]
    pub write_behind: bool,
    /// Let other users access the mount; file permissions are checked
    #[arg(long)]
    pub allow_other: bool,
    /// Mount read-only
    #[arg(long)]
    pub read_only: bool,
    /// Options as in mount(8): `ro`, `nosuid`, `nodev`, `noexec`, `noatime`, `sync`, `dirsync`,
    /// `allow_other`, `strict`, `write_behind`, `local_locks`, `wait=SECONDS`
    ///
    /// The default is `nosuid,nodev`. Options for mount(8) and systemd, such as `nofail` and `_netdev`, are accepted.
    /// None changes an existing mount: `remount` is refused.
    #[arg(short = 'o', value_name = "OPTIONS")]
    pub options: Vec<String>,
    /// Make `flock` and `fcntl` locks known to programs on this machine only
    #[arg(long)]
    pub local_locks: bool,
    /// How long a program's call waits for servers that do not answer, before it fails (EIO). Ctrl-C and `kill` end the wait.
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

#[derive(Args)]
pub struct Sim {
    /// Scenario; `list` lists them, `all` runs all. In `varied`, each seed draws its own rates of faults
    #[arg(long, default_value = "varied")]
    pub scenario: String,
    /// Number of seeds for each scenario
    #[arg(long, default_value_t = 1000)]
    pub seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Threads [default: one per core]
    #[arg(long)]
    pub jobs: Option<usize>,
    /// Directory for the shortened plan and the trace of a failed run
    #[arg(long, default_value = ".")]
    pub save: PathBuf,
    /// Print a hash of all that the stores send and write, to compare two builds. Names do not change it
    #[arg(long)]
    pub fingerprint: bool,
    /// Run a saved plan once, and print its trace
    #[arg(long, conflicts_with_all = ["scenario", "seeds", "seed"])]
    pub replay: Option<PathBuf>,
    #[command(flatten)]
    pub life: LifetimeOptions,
}

#[derive(Args)]
pub struct Up {
    /// Directory of the cluster; created if it does not exist
    #[arg(long, default_value = "./cairn-data")]
    pub dir: PathBuf,
    /// Masters of a new cluster [default: 3; with --bind, one on each of three hosts]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=7))]
    pub masters: Option<u32>,
    /// Chunkservers on this machine [default: 5 in a new cluster; with --bind, 1]; a higher number than before
    /// adds some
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
    pub server: Server,
    /// Create the data directory of a new master, and exit
    ///
    /// If the configuration has neither `id` nor `cluster`, this creates a new cluster, which only its members can
    /// use. With --join, the master joins an existing one.
    #[arg(long)]
    pub init: bool,
    /// Create the data directory of a new master from a backup, or from the data directory of a master whose
    /// group is lost, and exit
    ///
    /// It asks all chunkservers which chunks they have, and waits until each has answered.
    ///
    /// JSON: `id` (the new master), `moved` (chunks with other replicas), `found` (chunks of unknown files, now in
    /// `/lost+found`), `unnamed` (files there that had no name yet), `left` (chunks that could not be put there),
    /// `missing` (paths of files that lack a chunk), `outdated` (paths of files with only outdated copies of a
    /// chunk), `outdated_used`, `to_do` (text; null: nothing), `uncertain` (chunks whose only copy may lack changes),
    /// `maybe_longer` (paths).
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
    pub server: Server,
    /// With --join: join, and exit
    #[arg(long, requires = "join")]
    pub init: bool,
}

#[derive(Args)]
pub struct Server {
    /// Configuration file (TOML)
    #[arg(long)]
    pub config: PathBuf,
    /// Join the cluster from which this token is (`cairn admin token`), before the server starts; `-` reads it
    /// from standard input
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

#[derive(Subcommand)]
pub enum Fs {
    /// Store local files or directories; `-` is standard input
    ///
    /// An existing file gets the new contents, and keeps its owner and mode; `undelete` restores the old one. A target that
    /// ends with a slash must be a directory. Symbolic links on the command line are followed; those inside a directory are
    /// stored as links. New files get the modes and times of the local ones. If a file fails, the others are stored, and the
    /// exit status is 1.
    ///
    /// JSON: `files`, `bytes`, `seconds`, `skipped` and `failed` (numbers of files).
    #[command(
        override_usage = "cairn put [OPTIONS] <LOCAL>... <PATH>",
        after_help = "Examples:\n  cairn put report.pdf /docs/\n  cairn put -r --update photos /archive/photos\n  tar -c src | cairn put - /backup/src.tar"
    )]
    Put {
        /// Store directories with their contents; `DIR/.` stands for the contents alone
        #[arg(short, long)]
        recursive: bool,
        /// Skip files that the target has with the same length and time; so an interrupted copy continues
        #[arg(short, long)]
        update: bool,
        /// Local files, then the path in Cairn
        #[arg(required = true, num_args = 2.., value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Fetch files or directories; `-` is standard output
    ///
    /// The default target is the current directory. An existing local file gets the new contents, and keeps its owner
    /// and mode; a device or pipe gets the bytes. A file gets its name when all of it has arrived. Symbolic links on the
    /// command line are followed, but with -r they are fetched as links, as by cp(1).
    ///
    /// JSON: as for `put`. With `-` as the target, the object goes to standard error.
    #[command(
        override_usage = "cairn get [OPTIONS] <PATH>... [LOCAL]",
        after_help = "Examples:\n  cairn get /docs/report.pdf\n  cairn get -r /archive/photos .\n  cairn get /backup/src.tar - | tar -x"
    )]
    Get {
        /// Fetch directories with their contents; `DIR/.` stands for the contents alone
        #[arg(short, long)]
        recursive: bool,
        /// Skip files that the target has with the same length and time; so an interrupted copy continues
        #[arg(short, long)]
        update: bool,
        /// Paths in Cairn, then the local target, which can be left out if there is one path
        #[arg(required = true, num_args = 1.., value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Print files
    Cat {
        /// Paths of the files
        #[arg(required = true, value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// List a directory
    ///
    /// JSON: one object per entry, as for `stat`.
    #[command(disable_help_flag = true)]
    Ls {
        /// Print help
        #[arg(long, action = ArgAction::Help)]
        help: Option<bool>,
        /// With -l: show sizes like 1.5 MiB
        #[arg(short = 'h', long)]
        human_readable: bool,
        /// Accepted as by ls(1); names that begin with a dot are always listed
        #[arg(short, long, hide = true)]
        all: bool,
        /// Show modes, sizes and times
        #[arg(short, long)]
        long: bool,
        /// List subdirectories too
        #[arg(short = 'R', long)]
        recursive: bool,
        /// Directory [default: the one to which this client is limited, else /]
        path: Option<OsString>,
    },
    /// Show the attributes of files
    ///
    /// JSON, one object per path: `path`, `path_bytes` (if the path is not UTF-8, else null), `id`, `kind`, `mode`,
    /// `uid`, `gid`, `mtime_ns`, `ctime_ns`, `links`, `length`, `count` (chunks of a file, entries of a directory),
    /// `open` (the last chunk can still grow), `target` (of a symbolic link).
    Stat {
        /// Paths
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Create directories
    Mkdir {
        /// Create missing parents, and accept an existing directory
        #[arg(short, long)]
        parents: bool,
        /// Paths
        #[arg(required = true, value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Copy files or directories within the cluster
    ///
    /// The data of large files is shared until one of the copies changes. An existing file gets the new contents, and
    /// keeps its owner and mode; `undelete` restores the old one. Symbolic links are copied as links.
    ///
    /// JSON: as for `put`, and `by_reference` (bytes that were shared, not copied).
    #[command(override_usage = "cairn cp [OPTIONS] <SOURCE>... <TARGET>")]
    Cp {
        /// Copy directories with their contents; `DIR/.` stands for the contents alone
        #[arg(short, long)]
        recursive: bool,
        /// Skip files that the target has with the same length and time; so an interrupted copy continues
        #[arg(short, long)]
        update: bool,
        /// Sources, then the target: a path or an existing directory
        #[arg(required = true, num_args = 2.., value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Rename a file or directory, or move it into a directory
    ///
    /// An existing file is replaced; `undelete` restores the old one.
    Mv {
        /// Do not replace an existing file
        #[arg(short, long)]
        no_clobber: bool,
        /// Old path
        #[arg(value_parser = nonempty_path())]
        from: OsString,
        /// New path, or an existing directory
        #[arg(value_parser = nonempty_path())]
        to: OsString,
    },
    /// Create a hard link, or with -s a symbolic link
    Ln {
        /// Create a symbolic link
        #[arg(short, long)]
        symbolic: bool,
        /// Replace an existing file or symbolic link; `undelete` restores the old one
        #[arg(short, long, requires = "symbolic")]
        force: bool,
        /// Existing file, or with -s the text of the link
        #[arg(value_parser = nonempty_path())]
        target: OsString,
        /// Path of the link
        #[arg(value_parser = nonempty_path())]
        name: OsString,
    },
    /// Delete files; `undelete` restores them for a day
    Rm {
        /// Delete directories with their contents
        #[arg(short, long)]
        recursive: bool,
        /// Ignore paths that do not exist
        #[arg(short, long)]
        force: bool,
        /// Paths
        #[arg(required = true, value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Show a directory as a tree
    ///
    /// JSON: one object per entry, as for `stat`.
    Tree {
        /// Directory [default: the one to which this client is limited, else /]
        path: Option<OsString>,
    },
    /// Show the total size and number of entries below a directory
    ///
    /// The masters keep these totals, so this takes the same time for every directory.
    ///
    /// JSON: `path`, `bytes`, `entries`, `quota` (`bytes`, `entries`; null: no limit).
    #[command(disable_help_flag = true)]
    Du {
        /// Print help
        #[arg(long, action = ArgAction::Help)]
        help: Option<bool>,
        /// Accepted as by du(1); the total is always shown alone, with a readable size
        #[arg(short = 'h', short_alias = 's', long, alias = "summarize", hide = true, action = ArgAction::Count)]
        human_readable: u8,
        /// Directory [default: the one to which this client is limited, else /]
        path: Option<OsString>,
    },
    /// Append a record to a file
    ///
    /// The record is appended once and in one piece, however many programs append at the same time.
    ///
    /// JSON, one object per record: `offset`, `bytes`.
    #[command(
        after_help = "Examples:\n  cairn append /log \"one record\"\n  producer | cairn append --lines /log"
    )]
    Append {
        /// Append each line of the input as a record of its own
        #[arg(short, long)]
        lines: bool,
        /// File; created if it does not exist
        #[arg(value_parser = nonempty_path())]
        path: OsString,
        /// Record [default: standard input]
        text: Option<OsString>,
    },
    /// Create empty files, or set the time of existing ones to now
    Touch {
        /// Paths
        #[arg(required = true, value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Shorten a file, or extend it with zeros
    Truncate {
        /// File
        #[arg(value_parser = nonempty_path())]
        path: OsString,
        /// New length: 4096, 500M, 10GiB
        #[arg(value_parser = bytes)]
        length: u64,
    },
    /// Restore what was last deleted at a path; without a path, list the trash
    ///
    /// A directory comes back with what was deleted in it just before, also after `rm -r` on a mount, which deletes file by
    /// file. What was deleted more than 10 s earlier is named, and comes back if you repeat the command.
    ///
    /// JSON of the list, one object per entry: `path`, `path_bytes`, `id`, `deleted_ns`.
    #[command(after_help = "Examples:\n  cairn undelete\n  cairn undelete /docs/report.pdf")]
    Undelete {
        /// Path that the file or directory had
        #[arg(value_parser = nonempty_path())]
        path: Option<OsString>,
        /// Path to restore it at [default: the old one]
        #[arg(value_parser = nonempty_path())]
        to: Option<OsString>,
    },
}

/// Snapshots of directories. One appears as DIR/.snapshot/NAME, and can be read like any directory.
#[derive(Subcommand)]
pub enum Snapshot {
    /// Take a snapshot
    ///
    /// It contains every write that was acknowledged before, and none that is made after it. Taking it copies
    /// nothing.
    ///
    /// JSON: as for `snapshot list`, and `ms` (the time that it took).
    #[command(
        after_help = "Examples:\n  cairn snapshot create /docs monday\n  cairn ls /docs/.snapshot/monday"
    )]
    Create {
        /// Directory
        dir: OsString,
        /// Name [default: the current time]
        name: Option<OsString>,
    },
    /// List snapshots, with the space that only they use
    ///
    /// A snapshot keeps the data that was changed or deleted since. Data that several snapshots need counts under the
    /// last one.
    ///
    /// JSON, one object per snapshot: `number`, `dir`, `name`, `seen_as` (the path in which it appears), `taken_ns`,
    /// `kept_chunks` and `kept_bytes` (held only by snapshots).
    List {
        /// Only those of this directory
        dir: Option<OsString>,
    },
    /// Delete snapshots
    Delete {
        /// Directory
        dir: OsString,
        /// Names
        names: Vec<OsString>,
    },
}

#[derive(Subcommand)]
pub enum Admin {
    /// Show the masters, and whether every chunk has its live replicas; exits with 1 if something is wrong
    ///
    /// That is so if the masters have no leader, if a master does not answer or has another state than the others, or
    /// if a chunk has too few live replicas.
    ///
    /// The role of a master is `leader`, `follower`, `voter` (it does not answer, or there is no leader) or `learner` (new,
    /// and does not vote yet). `applied`, `log` and `snapshot` are positions in the Raft log: a master that is far behind is
    /// catching up. The `version` of a master is `unknown` if its build is too old to tell it.
    ///
    /// JSON: `healthy`, `problems` (texts), `majority` (the masters have a leader), `leader`, `term`, `masters`
    /// (`id`, `addr`, `votes`, `answers`, `applied`, `last_log`, `snapshot`, `rules`, `version`; null:
    /// unknown), `digests_agree`, `rules`, `files`, `chunks`, `stores`, `stores_up`, `degraded` (as
    /// `lacking`), `security` (`open`, `permissive`, `closed`; null: unknown), and the state of the replicas.
    ///
    /// State of the replicas: `replicas` (`want`, `live`, `chunks`: how many chunks want and have so many), `lacking`
    /// (chunks with too few live replicas), `lost` (chunks without any store left), `crowded` (chunks with several
    /// replicas in one rack although another has space), `down` (stores).
    Status,
    /// Show problems of the cluster, and what to do about each; exits with 1 if there are any
    ///
    /// JSON, one object per problem: `code`, `severity` (`warning`, `critical`), `items` (the first that are
    /// affected, at most ten), `count`, `ms` (for how long the leader has seen it), `remedy`.
    #[command(
        after_help = "Examples:\n  cairn admin health\n  cairn admin health --lasting 2    # for alerts: a restart is over by then"
    )]
    Health {
        /// Only problems that have lasted for this many minutes
        #[arg(long, value_name = "MINUTES", default_value_t = 0)]
        lasting: u64,
    },
    /// Show the chunkservers and their stores
    ///
    /// The state of a store is `up`, `sick?` (suspected: others find it slow, or do not reach it), `drain` (its data moves to
    /// other servers), `down` (it does not answer the masters) or `gone` (declared lost).
    ///
    /// The scrub compares all data of a store with its checksums, again and again. `scrub` estimates how much
    /// of the present pass is done; a restart begins it anew. `scrubbed` is when the last pass ended, or when
    /// the store was new. They are `?` for a store that is down or has not reported yet, which takes 5 s.
    ///
    /// JSON, one object per store: `store`, `server`, `rack`, `addr`, `up`, `doubted` (suspected, and avoided),
    /// `drained`, `given_up` (declared lost), `used`, `capacity`, `host`, `dir`, `disk`, `version`,
    /// `scrub_percent`, `scrubbed_ago_ms`, `scrub_period_ms` (null: unknown).
    Servers,
    /// Check this machine, its disks and its network, also before a cluster exists; exits with 1 if there is an error
    ///
    /// JSON, one object per check: `level` (`ok`, `warning`, `error`), `check`, `about` (directory, address or
    /// store), `found`, `remedy`.
    #[command(after_help = "Examples:\n  cairn admin doctor --config /etc/cairn/chunkserver.toml")]
    Doctor {
        /// Configuration of a server, can be repeated [default: those in /etc/cairn]
        #[arg(long, value_name = "FILE")]
        config: Vec<PathBuf>,
    },
    /// Collect health, load, slow requests, logs and configurations into an archive, for others who look for a problem
    ///
    /// It contains no keys. Check it before you publish it, since it names machines and clients.
    ///
    /// JSON: `file`, `parts` (names of the files in it).
    Diag {
        /// Archive [default: cairn-diag-TIME.tar.gz in the current directory]
        file: Option<PathBuf>,
        /// Also include names of files
        #[arg(long)]
        names: bool,
    },
    /// Show the load of each store, busiest first, until it is interrupted
    ///
    /// JSON, one object per store, again every 5 s: `store`, `server`, `host`, `up`, `reads_per_s`, `writes_per_s`,
    /// `read_bytes_per_s`, `written_bytes_per_s`, `copied_bytes_per_s`, `p99_us` (of reads and writes, rounded up;
    /// null: none, or above 10 s), `disk_oldest_ms` (age of the oldest disk operation). These figures are null if the
    /// store has not reported lately.
    Top {
        /// Show it once
        #[arg(long)]
        once: bool,
    },
    /// Show requests that took longer than 100 ms, with the time of each step
    ///
    /// Masters and stores remember the last ones. Stores report theirs within some seconds.
    ///
    /// JSON, one object per request, the latest last: `server`, `kind`, `request` (its number, if it changes
    /// something), `file`, `handle`, `ago_ms`, `steps` (`step`, `us`: microseconds since it was received).
    Slow {
        /// Show only this request: c12345678/9
        request: Option<String>,
    },
    /// Show the chunks of a file, and the state of each replica
    ///
    /// JSON, one object per chunk: `index`, `handle`, `epoch`, `start`, `length`, `sealed`, `primary`, `replicas`
    /// (`store`, `rack`, and `epoch`, `length`, `committed`, `applied` or `error`). For a hole: `index`, `hole`,
    /// `start`, `length`.
    Chunks {
        /// File
        path: OsString,
    },
    /// Show the file, the replicas and the pending repair of a chunk
    ///
    /// JSON: `handle`, `file`, `path`, `epoch`, `primary`, `want`, `live`, `length`, `sealed`, `replicas`, `target`
    /// (receives a copy), `leaving` (stores to be removed from it), `old_copies` (stores with an outdated copy),
    /// `unconfirmed` (removed stores that may still serve it: writes wait for at most `wait_ms`), `lacking_ms` (how
    /// long it has had too few replicas), `why` (what its repair waits for), `kept_for`, `fork_of` and `forks`
    /// (snapshots and copies that share its data).
    Explain {
        /// Chunk, as in `admin chunks`: ch_00042
        #[arg(value_parser = chunk_handle)]
        chunk: u64,
    },
    /// Compare the replicas of each chunk with each other, byte by byte
    ///
    /// The background scrub finds a replica that does not match its own checksums. This finds replicas that
    /// match theirs, and differ.
    ///
    /// Exits with 1 if replicas differ or are damaged, or if a chunk could not be compared.
    ///
    /// JSON, one object per problem: `path`, `handle`, and `unread` (the reason) or `damaged` (stores whose data does
    /// not match its checksums) or `at` (the first offset), `camps` (stores that agree), `wrong`, `made_anew` (the
    /// store that gets a new copy). The last object: `files`, `chunks`, `bytes`, `differ`, `damaged`, `unread`,
    /// `stopped_at` (for --from).
    Audit {
        /// File or directory. Files that exist only in snapshots are left out
        #[arg(default_value = "/")]
        path: OsString,
        /// Path at which to continue an interrupted audit
        #[arg(long)]
        from: Option<OsString>,
        /// MiB to read per second, from all replicas together. By default, 1 TB with three replicas takes 12 hours
        #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=65536))]
        rate: u64,
        /// Replace replicas that the majority disagrees with
        #[arg(long)]
        repair: bool,
        /// Save each version of chunks that differ to a file in this directory, before any repair
        #[arg(long, value_name = "DIR")]
        save: Option<PathBuf>,
    },
    /// Show which stores hold a byte of a file
    ///
    /// JSON, one object per replica: `handle`, `offset_in_chunk`, `store`, `rack`, `addr`, `role`.
    Locate {
        /// File
        path: OsString,
        /// Offset of the byte
        #[arg(default_value_t = 0)]
        offset: u64,
    },
    /// Show the policy for new files in a directory, or change the settings that are named
    ///
    /// JSON: `replication`, `chunk_bytes`, `label`, `durability`, `trash`.
    #[command(
        after_help = "Examples:\n  cairn admin policy /scratch --replication 2 --trash off\n  cairn admin policy /scratch --inherit"
    )]
    Policy {
        /// Directory
        path: OsString,
        /// Replicas of each chunk, 1 to 5
        #[arg(long)]
        replication: Option<u8>,
        /// Remove the directory's own policy, so that it follows its parent again
        #[arg(long, conflicts_with_all = ["replication", "chunk_mib", "label", "trash"])]
        inherit: bool,
        /// Maximum size of a chunk in MiB, 1 to 64
        #[arg(long)]
        chunk_mib: Option<u64>,
        /// Use only racks whose name starts with this
        #[arg(long)]
        label: Option<String>,
        /// Keep deleted files in the trash for a day
        #[arg(long, value_name = "on|off", value_parser = on_or_off)]
        trash: Option<bool>,
    },
    /// Show or limit the entries and bytes below a directory, or list all quotas
    ///
    /// A file with several names (hard links) counts once, in one of their directories.
    ///
    /// JSON, one object per directory: `path`, `entries`, `bytes`, `max_entries`, `max_bytes` (null: no
    /// limit).
    #[command(
        after_help = "Examples:\n  cairn admin quota /home/dev --bytes 100GiB --entries 1000000\n  cairn admin quota"
    )]
    Quota {
        /// Directory [default: list all that have a quota]
        path: Option<OsString>,
        /// Maximum number of files, directories and symbolic links
        #[arg(long, requires = "path")]
        entries: Option<u64>,
        /// Maximum total size of files: 500M, 10GiB (units are powers of 1024)
        #[arg(long, value_parser = bytes, requires = "path")]
        bytes: Option<u64>,
        /// Remove the limits
        #[arg(long, requires = "path", conflicts_with_all = ["entries", "bytes"])]
        remove: bool,
    },
    /// Add, remove or move masters
    ///
    /// JSON: `done`, `voters`, `client` (after `remove`: the administrator that the host of the master still has,
    /// else null).
    Master {
        #[command(subcommand)]
        command: MasterCommand,
    },
    /// Show chunks with too few live replicas, and what their repair waits for; exits with 1 if there are any
    ///
    /// JSON, one object per chunk: `handle`, `live`, `want`, `target` (the store that receives a copy), `ms` (how
    /// long it has waited), `why` (what it waits for). The last object has the state of the replicas, as for `admin
    /// status`; `lacking` also counts chunks that are only being moved.
    Repair {
        /// Return when every chunk has all its live replicas
        #[arg(long)]
        wait: bool,
        /// List up to 1000 chunks instead of ten
        #[arg(long)]
        all: bool,
    },
    /// Move all data off a server, so that it can be removed; without a server, show those being drained
    ///
    /// JSON, one object per server: `server`, `addrs`, `chunks` and `copies` (still there), `safe` (can be stopped
    /// for good).
    #[command(after_help = "Examples:\n  cairn admin drain cs2 --wait")]
    Drain {
        /// Server, as in `admin servers`: cs2
        #[arg(value_parser = server_id)]
        server: Option<u32>,
        /// Use the server again
        #[arg(long, requires = "server")]
        undo: bool,
        /// Return when the server is empty
        #[arg(long)]
        wait: bool,
    },
    /// Announce downtime of a server, so that its chunks are not copied elsewhere; without a server, list
    /// announcements
    ///
    /// Refused if some chunks would have too few live replicas.
    ///
    /// JSON, one object per server: `server`, `left_ms`, `chunks`, `at_risk`, `safe` (can be stopped now), `up`.
    #[command(
        after_help = "Examples:\n  cairn admin maintenance cs2 --minutes 60\n  cairn admin maintenance cs2 --end"
    )]
    Maintenance {
        /// Server, as in `admin servers`: cs2
        #[arg(value_parser = server_id)]
        server: Option<u32>,
        /// Announce it even if some chunks would have too few live replicas
        #[arg(long, requires = "server")]
        force: bool,
        /// Duration in minutes, at most a week
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=10_080))]
        minutes: u64,
        /// End it now
        #[arg(long, requires = "server")]
        end: bool,
    },
    /// Save the metadata (all names, and where data is stored) to a file, for `cairn master --recover`
    ///
    /// JSON: `file`, `bytes`, `cluster`, `taken_ns`, `term`, `applied`.
    #[command(after_help = "Examples:\n  cairn admin backup /backup/cairn-$(date +%F)")]
    Backup {
        /// File; it appears when the backup is complete
        file: PathBuf,
        /// Replace an existing file
        #[arg(long)]
        replace: bool,
    },
    /// Show which mounts hold file locks
    ///
    /// A mount that can lock any part of a file without asking the masters may hold no lock in it now.
    ///
    /// JSON, one object per lock: `file`, `path`, `kind`, `mount`, `holder`, `ranges` (`first`, `last`, `exclusive`),
    /// `may_not_be_needed` (the mount may lock the file without asking the masters, and releases it on request).
    Locks,
    /// Declare a store lost for good, so that its chunks continue with the replicas that are left
    ///
    /// Without --yes it only shows what would be lost. A chunk is lost if all of its replicas are, even if another store has
    /// an outdated copy: that can lack changes that programs have seen.
    ///
    /// JSON: `store`, `up`, `chunks`, `single` (chunks with one live replica left), `unreadable` (chunks without one
    /// now), `lost`, `lost_chunks` (`handle`, `path`, `length`), `down`, `given_up`.
    AcceptLoss {
        /// Store, as in `admin servers`: s3
        #[arg(value_parser = store_id)]
        store: u32,
        /// Declare it; this cannot be undone
        #[arg(long)]
        yes: bool,
    },
    /// Remove a store from the list for good; it must be down, and no chunk may need it
    Forget {
        /// Store, as in `admin servers`: s3
        #[arg(value_parser = store_id)]
        store: u32,
    },
    /// Delete everything in the trash for good, without asking
    EmptyTrash,
    /// Give clients access to a cluster with certificates, or take it away
    Client {
        #[command(subcommand)]
        command: ClientCommand,
    },
    /// Print a join token, with which another host becomes a chunkserver
    ///
    /// It is valid for one hour, for any number of hosts. Keep it secret.
    ///
    /// JSON: `token`.
    Token {
        /// Let it admit masters, too, until the cluster has three, or one more than now
        #[arg(long)]
        master: bool,
    },
    /// Show all members of a cluster with certificates, remove one, or replace all certificates
    ///
    /// JSON, one object per member: `member` (`m1`, `cs2`, `client3`), `name`, `key` (public), `write`, `admin`,
    /// `root` (id of the directory to which it is limited, else null), `left_ms` (until its access ends),
    /// `last_addr`, `last_use_ms` (how long ago), `outdated` (it has a certificate of an earlier authority),
    /// `gateway`, `access_key_id` (of an S3 key in `admin client list`, else null).
    Certs {
        #[command(subcommand)]
        command: Option<CertsCommand>,
    },
    /// Close an open cluster to everybody without a certificate, while it is in use
    ///
    /// First `permissive`, then `cairn admin client add` for each other client, and then `required`.
    Security {
        #[command(subcommand)]
        command: SecurityCommand,
    },
}

#[derive(Subcommand)]
pub enum SecurityCommand {
    /// Give all servers certificates, and continue to serve callers without one
    ///
    /// Run this on the machine of a master, as a user who may write to its directory. It writes the credential file of
    /// an administrator, admin.toml: into the directory of a cluster that `cairn up` made, else into the current one.
    /// If it is interrupted, repeat it. In a closed cluster it lets callers without a certificate in again.
    ///
    /// JSON: `security`, `file` (the administrator's, if it is new).
    #[command(
        after_help = "Examples:\n  cairn --cluster /srv/cairn-data admin security permissive\n  cairn admin security permissive --config /etc/cairn/master.toml"
    )]
    Permissive {
        /// Configuration file of the master on this machine, if `cairn up` did not make the cluster
        #[arg(long)]
        config: Option<PathBuf>,
    },
    /// Refuse callers without a certificate
    ///
    /// Lists such callers, and changes nothing while there are any. It cannot list those that are not connected now, such as
    /// scripts that run once a day.
    ///
    /// JSON, one object per caller without a certificate: `addr`, `kind`, `idle_ms` (since its last request); per
    /// chunkserver that does not run: `server`, `kind`. The last object: `security`.
    Required {
        /// Cut them off
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Subcommand)]
pub enum ClientCommand {
    /// Write a credential file for another client: NAME.toml in the current directory
    ///
    /// The file contains a private key. Copy it to the other machine over an encrypted connection, such as scp, and
    /// name it there with --cluster, CAIRN_CLUSTER or in /etc/fstab.
    ///
    /// JSON: `member`, `name`, `file` (null with --from); with --s3 also `access_key_id`.
    #[command(
        after_help = "Examples:\n  cairn admin client add web1\n  cairn admin client add auditor --read-only --days 30\n  cairn admin client add build --path /build\n  cairn admin client add backup --s3 --path /backup"
    )]
    Add(s3::NewClient),
    /// List the clients and S3 keys, with their rights and when each was last used
    ///
    /// JSON: as for `admin certs`.
    List,
    /// Remove a client; returns when no server serves it any more
    ///
    /// Gateways refuse a removed S3 key within 30 s. For a gateway, this lists the S3 keys whose secrets it
    /// knew.
    ///
    /// JSON: `member`, `name`, `removed`; `s3_keys` (names) if it knew any.
    Remove {
        /// Name, as in `admin client list`
        name: String,
        /// Also if this command uses the file of that client, and can do nothing with it afterwards
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Subcommand)]
pub enum CertsCommand {
    /// Remove a member; returns when no server serves it any more
    ///
    /// JSON: `member`, `name`, `removed`.
    Revoke {
        /// Member, as in `admin certs`: m2, cs2, client3
        #[arg(value_parser = member)]
        member: common::Principal,
    },
    /// Replace all certificates, because somebody may have read a master's disk or a backup of its directory
    ///
    /// Servers and clients get new certificates by themselves, and write them into their files. Clients ask for them
    /// when they start, and every hour. Then end the rotation with --finish.
    ///
    /// JSON: `rotation` (`begun`, `finished`).
    #[command(
        after_help = "Examples:\n  cairn admin certs rotate\n  cairn admin certs             # shows who still has an old certificate\n  cairn admin certs rotate --finish"
    )]
    Rotate {
        /// Refuse the old certificates; refused while a chunkserver or client has no new one
        #[arg(long)]
        finish: bool,
        /// With --finish: also if some have no new certificate; they need new files
        #[arg(long, requires = "finish")]
        force: bool,
    },
}

#[derive(Subcommand)]
pub enum MasterCommand {
    /// Add a new master, which was created with `cairn master --init` and is running
    ///
    /// It votes as soon as it has caught up. This is for clusters without certificates; in others, masters join with a
    /// token. The configuration of the new master has an `id` that none had, the `cluster` of the others, and no
    /// `initial`.
    Add {
        /// Master: 2 or m2
        #[arg(value_parser = master_id)]
        id: u64,
        /// Address (host:port)
        #[arg(value_parser = master_address)]
        addr: String,
        /// Add it even if no majority of live masters would remain
        #[arg(long)]
        force: bool,
    },
    /// Remove a master
    Remove {
        /// Master: 2 or m2
        #[arg(value_parser = master_id)]
        id: u64,
        /// Remove it even if no majority of live masters would remain; the cluster then stops until others
        /// return
        #[arg(long)]
        force: bool,
    },
    /// Record the new address of a master that already runs there
    Move {
        /// Master: 2 or m2
        #[arg(value_parser = master_id)]
        id: u64,
        /// New address (host:port)
        #[arg(value_parser = master_address)]
        addr: String,
        /// Record it even if no master answers there
        #[arg(long)]
        force: bool,
    },
    /// Make another master the leader
    Transfer {
        /// Master: 2 or m2
        #[arg(value_parser = master_id)]
        id: u64,
    },
}

/// Suggests `cairn admin status` to somebody who typed `cairn status`.
pub fn with_admin_command(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let found =
        Cairn::command().find_subcommand("admin").is_some_and(|admin| admin.find_subcommand(typed).is_some());
    if found {
        let command = ContextValue::Strings(vec![format!("admin {typed}")]);
        error.insert(ContextKind::SuggestedSubcommand, command);
    }
    error
}

/// A path that is not empty: an empty one is mostly a variable of a script that was never set. Commands that
/// only show something take it for the root.
fn nonempty_path() -> impl TypedValueParser<Value = OsString> {
    let refuse = |path: OsString| if path.is_empty() { Err("the path is empty") } else { Ok(path) };
    OsStringValueParser::new().try_map(refuse)
}

/// The number of a server: `cs2`, or `2`.
fn server_id(text: &str) -> Result<u32, String> {
    let number = text.strip_prefix("cs").unwrap_or(text);
    number.parse().map_err(|_| "a server is named as `admin servers` shows it: cs2".into())
}

/// The id of a master: `2` as in `admin status`, or `m2` as in `admin certs`.
fn master_id(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix('m').unwrap_or(text);
    number
        .parse()
        .map_err(|_| "a master is named as `admin status` or `admin certs` shows it: 2 or m2".into())
}

/// An address for the list of masters, which all servers and clients get.
fn master_address(text: &str) -> Result<String, String> {
    common_net::address::check(text).map(|()| text.into())
}

/// A number of bytes: 4096, 500M, 1.5GiB; units are powers of 1024.
fn bytes(text: &str) -> Result<u64, String> {
    let refused = || "a number of bytes is written like 4096, 500M or 1.5GiB".to_owned();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let unit = text[end..].trim_start().to_ascii_uppercase();
    let power = match unit.as_str() {
        "" | "B" => 0,
        "K" | "KB" | "KI" | "KIB" => 1,
        "M" | "MB" | "MI" | "MIB" => 2,
        "G" | "GB" | "GI" | "GIB" => 3,
        "T" | "TB" | "TI" | "TIB" => 4,
        "P" | "PB" | "PI" | "PIB" => 5,
        _ => return Err(refused()),
    };
    let factor = 1u64 << (10 * power);
    let too_many = || "no file system has room for so many bytes".to_owned();
    match text[..end].split_once('.') {
        Some(_) if power == 0 => Err(refused()),
        Some(_) => {
            let number: f64 = text[..end].parse().map_err(|_| refused())?;
            let bytes = number * factor as f64;
            if bytes < u64::MAX as f64 { Ok(bytes as u64) } else { Err(too_many()) }
        }
        None => {
            let number: u64 = text[..end].parse().map_err(|_| refused())?;
            number.checked_mul(factor).ok_or_else(too_many)
        }
    }
}

/// The number of a store: `s3`, or `3`.
fn store_id(text: &str) -> Result<u32, String> {
    let number = text.strip_prefix('s').unwrap_or(text);
    number.parse().map_err(|_| "a store is named as `admin servers` shows it: s3".into())
}

/// A member of a cluster with certificates: `m2`, `cs2` or `client3`.
fn member(text: &str) -> Result<common::Principal, String> {
    use common::{ClientNumber, Principal, ServerId};
    let digits = text.trim_start_matches(|c: char| c.is_ascii_lowercase());
    let found = match &text[..text.len() - digits.len()] {
        "m" => digits.parse().ok().map(Principal::Master),
        "cs" => digits.parse().ok().map(|n| Principal::Server(ServerId(n))),
        "client" => digits.parse().ok().map(|n| Principal::Client(ClientNumber(n))),
        _ => None,
    };
    found.ok_or_else(|| "a member is named as `admin certs` shows it: m2, cs2 or client3".into())
}

fn on_or_off(text: &str) -> Result<bool, String> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("`on` or `off`".into()),
    }
}

/// The number of a chunk: `ch_00042`, or `42`.
fn chunk_handle(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix("ch_").unwrap_or(text);
    number.parse().map_err(|_| "a chunk is named as `admin chunks` shows it: ch_00042".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_have_the_names_that_other_commands_print() {
        for command in
            [&["remove", "m4"][..], &["transfer", "4"], &["move", "m4", "h:1"], &["add", "m4", "h:1"]]
        {
            let parsed = Cairn::try_parse_from([&["cairn", "admin", "master"], command].concat());
            let Ok(Cairn { command: Command::Admin { command: Admin::Master { command } }, .. }) = parsed
            else {
                panic!("{command:?} is refused")
            };
            let (MasterCommand::Add { id, .. }
            | MasterCommand::Remove { id, .. }
            | MasterCommand::Move { id, .. }
            | MasterCommand::Transfer { id }) = command;
            assert_eq!(id, 4);
        }
    }

    #[test]
    fn sizes_have_the_usual_units() {
        for (text, expected) in [
            ("4096", 4096),
            ("5M", 5 << 20),
            ("10 GiB", 10 << 30),
            ("10gb", 10 << 30),
            ("1.5TiB", 3 << 39),
            ("0", 0),
        ] {
            assert_eq!(bytes(text), Ok(expected), "{text}");
        }
        for text in ["10GiBB", "", "G", "1.5", "-1", "1.2.3G", "10iB", "10 G 1", "99999999P"] {
            assert!(bytes(text).is_err(), "{text}");
        }
        for command in [&["truncate", "/f", "5M"][..], &["up", "--segment-bytes", "1GiB"]] {
            assert!(Cairn::try_parse_from([&["cairn"], command].concat()).is_ok(), "{command:?}");
        }
    }

    #[test]
    fn options_of_ls_and_du_have_their_usual_meaning() {
        for options in
            [&["ls", "-lh"][..], &["ls", "-la", "/"], &["du", "-h"], &["du", "-sh", "/"], &["ls", "-lah"]]
        {
            assert!(Cairn::try_parse_from([&["cairn"], options].concat()).is_ok(), "{options:?}");
        }
        let help = Cairn::try_parse_from(["cairn", "ls", "--help"]).err().unwrap();
        assert_eq!(help.kind(), clap::error::ErrorKind::DisplayHelp);
    }

    #[test]
    fn a_command_of_administrators_is_found_without_its_first_word() {
        for typed in ["status", "health", "quota"] {
            let error = with_admin_command(Cairn::try_parse_from(["cairn", typed]).err().unwrap());
            assert!(error.to_string().contains(&format!("admin {typed}")), "{error}");
        }
    }

    /// The manual pages are made from the help.
    #[test]
    fn the_manual_explains_every_command_and_option() {
        fn check(command: &clap::Command, name: &str) {
            assert!(command.get_about().is_some(), "`{name}` has no help text");
            for option in command.get_arguments().filter(|option| !option.is_hide_set()) {
                assert!(option.get_help().is_some(), "{} of `{name}` has no help text", option.get_id());
            }
            for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
                check(sub, &format!("{name} {}", sub.get_name()));
            }
        }
        check(&Cairn::command(), "cairn");
    }
}
