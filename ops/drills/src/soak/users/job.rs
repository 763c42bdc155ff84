//! A program that a user of a soak runs, in a process of its own. The drill's own process must have no file of a
//! mount open: each tool that it starts would close a copy of it, and wait for the very fault that it has to end.

use super::Failure;
use super::homes::Remedy;
use crate::presigned::Signer;
use crate::soak::run::patient_config;
use crate::soak::site::machine::Launcher;
use anyhow::Context;
use client::Client;
use ops::cluster::KilledOnDrop;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// The hidden command that runs a job.
pub const COMMAND: &str = "drill-job";
/// The variable with the job. Other users could read an argument, and with it the S3 key.
const VARIABLE: &str = "CAIRN_DRILL_JOB";
const TIMER_INTERVAL: Duration = Duration::from_millis(20);

/// Whether the process that started this one has closed its input.
static IS_ASKED_TO_END: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::soak) enum Role {
    Files { is_strict: bool },
    Locks,
    LockHolder { uses_flock: bool },
    Kills { writes_behind: bool },
    Victim,
    Objects(Signer),
    Commands,
    Home(Remedy),
    Uploads { bytes: u64 },
    Streams { bytes: u64 },
    Appends { bytes: u64 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::soak) struct Job {
    pub role: Role,
    pub seed: u64,
    /// The job's own directory in the cluster, without the first slash. It exists, and is empty.
    pub directory: String,
    pub mounts: Vec<PathBuf>,
    /// A local directory of the job's own.
    pub scratch: PathBuf,
    pub launcher: Launcher,
    pub has_owners: bool,
    /// The fewest replicas that a file of this job may have.
    pub scratch_replication: u8,
}

/// What a job tells the drill, one in each line of its output.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::soak) enum Note {
    /// An operation begins, whose wait counts.
    Begin,
    Done,
    /// This many files, objects or updates were as they should be.
    Verified(u64),
    Failed(Failure),
}

impl Note {
    pub fn send(&self) -> anyhow::Result<()> {
        Ok(std::io::stdout().write_all((serde_json::to_string(self)? + "\n").as_bytes())?)
    }
}

/// Another program of this job has failed, and has told the drill why.
#[derive(Debug)]
pub(super) struct AlreadyTold;

impl std::fmt::Display for AlreadyTold {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("another program of this job has failed")
    }
}

/// Does an operation whose wait counts.
pub(super) fn timed<T>(operation: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    Note::Begin.send()?;
    let value = operation()?;
    Note::Done.send().map(|()| value)
}

/// Sleeps, unless the job is asked to end before. Returns whether it should go on.
pub(super) fn rest(time: Duration) -> bool {
    let end = Instant::now() + time;
    while !IS_ASKED_TO_END.load(Ordering::SeqCst) {
        let Some(left) = end.checked_duration_since(Instant::now()) else { return true };
        std::thread::sleep(left.min(Duration::from_millis(100)));
    }
    false
}

impl Job {
    /// The command that runs this job. It should end when its input is closed.
    pub fn command(&self) -> anyhow::Result<Command> {
        // This name stays valid if the program is replaced during a long run.
        let mut command = Command::new("/proc/self/exe");
        command.arg(COMMAND).env(VARIABLE, serde_json::to_string(self)?).stdin(Stdio::piped());
        Ok(command)
    }

    /// Starts another program of this job, on one of its mounts. It shares this one's output.
    pub(super) fn spawn(&self, role: Role, mount: usize, seed: u64) -> anyhow::Result<KilledOnDrop> {
        let job = Job { role, seed, mounts: vec![self.mounts[mount].clone()], ..self.clone() };
        Ok(KilledOnDrop(job.command()?.spawn().context("start a program")?))
    }

    pub(super) fn rng(&self) -> StdRng {
        StdRng::seed_from_u64(self.seed)
    }

    /// The job's directory on one of its mounts.
    pub(super) fn on(&self, mount: usize) -> PathBuf {
        self.mounts[mount].join(&self.directory)
    }

    pub(super) fn connect(&self) -> anyhow::Result<Client> {
        let config = patient_config(&self.launcher.admin_file())?;
        Ok(tokio::runtime::Handle::current().block_on(Client::connect(config))?)
    }

    fn run(&self) -> anyhow::Result<()> {
        match &self.role {
            Role::Files { is_strict } => super::programs::change_files(self, *is_strict),
            Role::Locks => super::locks::run_holders(self),
            Role::LockHolder { uses_flock } => super::locks::update(self, *uses_flock),
            Role::Kills { writes_behind } => super::programs::kill_and_save(self, *writes_behind),
            Role::Victim => super::programs::change_until_killed(self),
            Role::Objects(signer) => super::objects::run(self, signer),
            Role::Commands => super::commands::run(self),
            Role::Home(remedy) => super::homes::run(self, *remedy),
            Role::Uploads { bytes } => super::bursts::upload(self, *bytes),
            Role::Streams { bytes } => super::bursts::stream(self, *bytes),
            Role::Appends { bytes } => super::bursts::append(self, *bytes),
        }
    }
}

/// Makes this process get a signal again and again, with a handler and `SA_RESTART`, as programs with a timer
/// do. No call on a local disk fails for that.
fn start_timer() -> std::io::Result<()> {
    // The handler stays for the life of the process.
    drop(signal(SignalKind::alarm())?);
    std::thread::spawn(|| {
        while kill_process(getpid(), Signal::ALARM).is_ok() {
            std::thread::sleep(TIMER_INTERVAL);
        }
    });
    Ok(())
}

/// Runs the job that the drill has given this process.
pub fn serve() -> anyhow::Result<()> {
    let text = std::env::var(VARIABLE).context("only `cairn drill soak` starts this command")?;
    let job: Job = serde_json::from_str(&text)?;
    std::thread::spawn(|| {
        // An error ends the input, too.
        let _ = std::io::stdin().read_to_end(&mut vec![]);
        IS_ASKED_TO_END.store(true, Ordering::SeqCst);
    });

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let _inside = runtime.enter();
    // A signal would end each wait on the sockets of the S3 user, since they have time limits.
    if !matches!(job.role, Role::Objects(_)) && job.seed.is_multiple_of(2) {
        start_timer()?;
    }
    match job.run() {
        Err(error) if !error.is::<AlreadyTold>() => Note::Failed(Failure::of(&error)).send().and(Err(error)),
        done => done,
    }
}
