//! The command lines of `cairn drill`, `cairn sim` and `cairn bench`.

pub mod bench;

use clap::Args;
use ops_drills::drill::FileSystem;
use std::ffi::OsString;
use std::path::PathBuf;

/// How long a command runs that may take hours.
#[derive(Clone, Copy, Debug, Args)]
pub struct LifetimeOptions {
    /// Continue when the process that started this command ends (needed with nohup)
    #[arg(long, global = true)]
    pub keep_running: bool,
}

impl LifetimeOptions {
    /// Makes the command exit when its parent process does, unless `--keep-running` is given.
    pub fn end_with_parent(self) -> std::io::Result<()> {
        if self.keep_running { Ok(()) } else { ops::shutdown::end_with_parent() }
    }
}

/// Which drill, and how.
#[derive(Args)]
pub struct Drill {
    /// Name of the drill; `list` lists them, `all` runs all, `soak` combines them, `watch` uses the
    /// running cluster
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
    /// Give each chunkserver a model of a hard disk (needs root); `all` runs the drills that allow this
    #[arg(long)]
    pub hard_disks: bool,
    /// File in which to update the table of results: NAME.csv, or Markdown
    #[arg(long)]
    pub table: Option<PathBuf>,
    /// Write a report as one HTML file: the verdict, a timeline, and the pauses
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// With `watch` and `soak`: end after this time; at most a year [default: 3600 for `watch`, 900 for `soak`]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=366 * 86_400))]
    pub seconds: Option<u64>,
    /// With `watch`: the directory of the cluster in which it makes its own [default: / or the one to which
    /// this client is limited]
    #[arg(long, value_name = "DIR")]
    pub path: Option<OsString>,
    /// With `watch`: also write through the mount of this directory, which takes the place of --path
    #[arg(long, value_name = "DIR", conflicts_with = "path")]
    pub mount: Option<PathBuf>,
    /// With `watch`: verify and delete its files after each such time; at most an hour [default: 3600]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub verify_every: Option<u64>,
    #[command(flatten)]
    pub soak: SoakOptions,
    #[command(flatten)]
    pub lifetime: LifetimeOptions,
}

#[derive(Args, Default, PartialEq, Eq)]
pub struct SoakOptions {
    /// With `soak`: the seed of the cluster and the steps [default: a random one]
    #[arg(long)]
    pub seed: Option<u64>,
    /// With `soak`: take the cluster and the steps from the plan.jsonl of an earlier run, and end with them
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    pub plan: Option<PathBuf>,
    /// With `soak`: test this build of `cairn` [default: this one]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// With `soak`: go on after a check has failed, and report all findings
    #[arg(long)]
    pub keep_going: bool,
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
    pub lifetime: LifetimeOptions,
}
