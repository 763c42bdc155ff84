//! Starts a real master from a directory with many files, and measures its time and its memory.

use crate::memory::{Masters, create, file_path};
use anyhow::{Context, bail, ensure};
use client::{Client, Config};
use master_core::RULES;
use ops::cluster::{KilledOnDrop, Ports};
use ops::process::ProcessStatus;
use serde_json::json;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The length of the log behind the Raft snapshot, at which a master writes the next one.
const LOG_BYTES: u64 = 64 * 1024 * 1024;
/// With few files, the log has only this many bytes for each.
const LOG_BYTES_PER_FILE: u64 = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A client waits longer and longer between its attempts, so each one gives up after this time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
const START_TIMEOUT: Duration = Duration::from_secs(3600);

/// Which master is started, and where.
#[derive(Clone, Debug)]
pub struct MasterSetup {
    /// The program `cairn`.
    pub program: PathBuf,
    /// The state machine version; by default the latest.
    pub rules: Option<u16>,
    /// The master's directory is made below this one.
    pub dir: PathBuf,
}

/// What the start of a master has cost.
pub(crate) struct Start {
    /// The time from the start of the process to its first answer.
    pub time: Duration,
    /// The resident memory of the process at that time.
    pub resident_bytes: u64,
    /// The files that the log has created, beside those of the Raft snapshot.
    pub logged_files: u64,
    pub log_bytes: u64,
}

impl MasterSetup {
    /// A state without files, at the version of this setup.
    pub(crate) fn new_state(&self) -> anyhow::Result<Masters> {
        let rules = self.rules.unwrap_or(RULES);
        ensure!(rules <= RULES, "--rules {rules}: this build knows versions up to {RULES}");
        Ok(Masters::at_rules(rules))
    }

    /// Starts a master whose Raft snapshot has this state of `files` files, and whose log creates further ones.
    pub(crate) fn start(&self, mut masters: Masters, files: u64) -> anyhow::Result<Start> {
        let home = tempfile::TempDir::with_prefix_in("cairn-bench-", &self.dir)
            .with_context(|| format!("make a directory in {}", self.dir.display()))?;
        let config_path = home.path().join("config.toml");
        let addr = Ports::any_free(Ipv4Addr::LOCALHOST.into())?;
        let rules = masters.state.rules();
        let config = format!(
            "id = 1\ncluster = \"{:016x}\"\nlisten = \"{addr}\"\ndir = \"data\"\nrules = {rules}\n",
            1
        );
        std::fs::write(&config_path, config).with_context(|| format!("write {}", config_path.display()))?;
        let config = master::config::Config::read(&config_path).map_err(anyhow::Error::msg)?;

        let state = masters.state.clone();
        let mut logged_files = 0;
        let mut entries = std::iter::repeat_with(|| {
            logged_files += 1;
            masters.entry_for(create(file_path("logged", logged_files), true, false))
        });
        let log_bytes = LOG_BYTES.min(files * LOG_BYTES_PER_FILE);
        master::seed(&config, &state, &mut entries, log_bytes)?;
        drop((state, masters));
        let last = if logged_files == 0 { "/".into() } else { file_path("logged", logged_files) };

        let log_path = home.path().join("log.txt");
        let began = Instant::now();
        let mut process = self.spawn(&config_path, &log_path)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let config = Config { deadline: ATTEMPT_TIMEOUT, ..Config::new(vec![addr.to_string()]) };
        let ask = async || Client::connect(config.clone()).await?.stat(last.as_bytes()).await;
        while let Err(error) = runtime.block_on(ask()) {
            if process.0.try_wait()?.is_some() {
                bail!("{} has ended: {}", self.program.display(), std::fs::read_to_string(&log_path)?.trim());
            }
            ensure!(began.elapsed() < START_TIMEOUT, "the master does not answer: {error}");
            std::thread::sleep(POLL_INTERVAL);
        }
        let time = began.elapsed();
        Ok(Start {
            time,
            resident_bytes: ProcessStatus::read(process.0.id())?.resident_bytes()?,
            logged_files,
            log_bytes,
        })
    }

    fn spawn(&self, config: &Path, log: &Path) -> anyhow::Result<KilledOnDrop> {
        let mut command = Command::new(&self.program);
        command.arg("master").arg("--config").arg(config);
        command.arg("--die-with-parent").arg(std::process::id().to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(std::fs::File::create(log)?);
        command.spawn().map(KilledOnDrop).with_context(|| format!("start {}", self.program.display()))
    }
}

/// Measures the start of a master with this many files of one chunk each. It needs no cluster.
pub fn start(files: u64, setup: &MasterSetup, json: bool) -> anyhow::Result<()> {
    let mut masters = setup.new_state()?;
    masters.create_files("full", files, true)?;
    let Start { time, resident_bytes, logged_files, log_bytes } = setup.start(masters, files)?;
    let seconds = time.as_secs_f64();
    if json {
        let row = json!({"files": files, "logged_files": logged_files, "log_bytes": log_bytes, "start_s": seconds,
                         "process_bytes": resident_bytes});
        println!("{row}");
    } else {
        println!(
            "a master with {files} files of one chunk, and {} MiB of log that creates {logged_files} empty ones, answers after {seconds:.2} s, and then has {} MB",
            log_bytes >> 20,
            resident_bytes / 1_000_000
        );
    }
    Ok(())
}
