//! What all threads of a soak share: the site, the clock, the causes, and the findings.

use super::causes::{CauseId, Causes, Effect};
use super::locked;
use super::site::Site;
use super::summary::Summary;
use crate::health::Health;
use anyhow::{Context, anyhow, bail};
use client::{Client, Config};
use common::wire::StoreInfo;
use ops::cannot_run::CannotRun;
use std::fmt;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::ops::Range;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::runtime::Handle;

/// How long the drill waits for anything that the cluster has to do. The faults of an episode end within a
/// quarter of that, and a host's data crosses the slowest link within half of it.
pub(super) const PATIENCE: Duration = Duration::from_secs(600);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WRONG_USAGE_STATUS: i32 = 2;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How far a run has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Episodes,
    /// No further step begins, and faults end at once.
    Ending,
    /// The users verify their files, and end.
    LastChecks,
    /// All threads end as soon as they can.
    Over,
}

/// The error of a wait that was cut short by the end of the run.
#[derive(Debug)]
pub(super) struct RunIsOver;

impl fmt::Display for RunIsOver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the run is over")
    }
}

impl std::error::Error for RunIsOver {}

/// What a command has done.
pub(super) struct Answer {
    pub is_yes: bool,
    /// Its output and its errors.
    pub text: String,
}

/// What the masters have last said.
#[derive(Clone, Default)]
pub(super) struct View {
    /// When they were asked.
    pub asked: Duration,
    pub health: Health,
    pub stores: Vec<StoreInfo>,
    /// The index of the leader's host.
    pub leader: Option<usize>,
}

pub(super) struct Run<'a> {
    pub site: Site,
    pub runtime: Handle,
    pub summary: Mutex<Summary>,
    pub view: Mutex<View>,
    /// Held while a disk or host is lost for good, since Cairn survives only one such loss at a time.
    pub loss: Mutex<()>,
    causes: Mutex<Causes>,
    client: OnceLock<Client>,
    began: Instant,
    phase: AtomicU8,
    keeps_going: bool,
    diary: File,
    on_progress: &'a (dyn Fn(&str, &str) + Sync),
}

/// A cause, which ends when this is dropped.
#[must_use]
pub(super) struct Ongoing<'a> {
    run: &'a Run<'a>,
    pub id: CauseId,
}

impl Ongoing<'_> {
    /// Records that this cause and an earlier one are no outage together.
    pub fn beside(self, earlier: &Ongoing<'_>) -> Self {
        self.run.causes().set_safe_beside(self.id, vec![earlier.id]);
        self
    }
}

impl Drop for Ongoing<'_> {
    fn drop(&mut self) {
        self.run.causes().end(self.id, self.run.now());
    }
}

impl<'a> Run<'a> {
    pub fn new(
        site: Site,
        runtime: Handle,
        keeps_going: bool,
        on_progress: &'a (dyn Fn(&str, &str) + Sync),
    ) -> anyhow::Result<Run<'a>> {
        Ok(Run {
            diary: site.launcher.open_log("drill")?,
            summary: Mutex::new(Summary::new(site.layout.seed)),
            site,
            runtime,
            view: Mutex::default(),
            loss: Mutex::default(),
            causes: Mutex::default(),
            client: OnceLock::new(),
            began: Instant::now(),
            phase: AtomicU8::new(Phase::Episodes as u8),
            keeps_going,
            on_progress,
        })
    }

    // --- time ------------------------------------------------------------------------------

    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// The time from `start` until now.
    pub fn since(&self, start: Duration) -> Range<Duration> {
        start..self.now()
    }

    pub fn has_reached(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::SeqCst) >= phase as u8
    }

    pub fn advance(&self, phase: Phase) {
        self.phase.fetch_max(phase as u8, Ordering::SeqCst);
    }

    /// Sleeps, unless the run reaches a phase before. Returns whether it has slept for the whole time.
    pub fn sleep_before(&self, phase: Phase, time: Duration) -> bool {
        let end = Instant::now() + time;
        while !self.has_reached(phase) {
            let Some(left) = end.checked_duration_since(Instant::now()) else { return true };
            std::thread::sleep(left.min(POLL_INTERVAL));
        }
        false
    }

    /// Repeats an attempt until it succeeds. After `limit`, its last error counts.
    pub fn retry_for<T>(
        &self,
        limit: Duration,
        mut attempt: impl FnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let began = Instant::now();
        loop {
            match attempt() {
                Ok(value) => return Ok(value),
                Err(error) if began.elapsed() > limit => {
                    return Err(error.context(format!("after {} s", limit.as_secs())));
                }
                Err(_) if self.sleep_before(Phase::Over, RETRY_INTERVAL) => {}
                Err(_) => bail!(RunIsOver),
            }
        }
    }

    pub fn retry<T>(&self, attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.retry_for(PATIENCE, attempt)
    }

    /// Waits for a future, unless the run is over before.
    pub fn wait<T, E: Into<anyhow::Error>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> anyhow::Result<T> {
        self.runtime.block_on(async {
            tokio::select! {
                done = work => done.map_err(Into::into),
                () = self.until(Phase::Over) => Err(anyhow!(RunIsOver)),
            }
        })
    }

    pub async fn until(&self, phase: Phase) {
        while !self.has_reached(phase) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    // --- the cluster -----------------------------------------------------------------------

    /// The configuration of an administrator whose calls outlast each outage.
    pub fn client_config(&self) -> anyhow::Result<Config> {
        patient_config(&self.site.launcher.admin_file())
    }

    pub fn connect(&self) -> anyhow::Result<()> {
        let client = self.wait(Client::connect(self.client_config()?))?;
        self.client.get_or_init(|| client);
        Ok(())
    }

    pub fn client(&self) -> &Client {
        self.client.get().expect("the run connects as soon as it has a master")
    }

    pub fn stores(&self) -> anyhow::Result<Vec<StoreInfo>> {
        self.wait(self.client().admin().stores())
    }

    /// Types a command on the administrator's machine. No argument may contain a space.
    pub fn cairn(&self, line: &str) -> anyhow::Result<Answer> {
        self.cairn_until(line, || false)
    }

    /// Like `cairn`, for a command that the administrator may give up.
    pub fn cairn_until(&self, line: &str, gives_up: impl FnMut() -> bool) -> anyhow::Result<Answer> {
        self.execute(self.site.launcher.on(None), line, gives_up)
    }

    /// Like `cairn`, on another machine.
    pub fn cairn_on(&self, machine: &str, line: &str) -> anyhow::Result<Answer> {
        self.execute(self.site.launcher.on(Some(machine)), line, || false)
    }

    /// Types a command again and again, until it succeeds. Returns its output.
    pub fn insist(&self, line: &str) -> anyhow::Result<String> {
        self.retry(|| self.cairn(line)?.into_yes(line))
    }

    fn execute(
        &self,
        mut command: Command,
        line: &str,
        mut gives_up: impl FnMut() -> bool,
    ) -> anyhow::Result<Answer> {
        let mut output = tempfile::tempfile_in(&self.site.launcher.home)?;
        command.args(line.split(' ')).stdout(output.try_clone()?).stderr(output.try_clone()?);
        let mut process =
            ops::cluster::KilledOnDrop(command.spawn().with_context(|| format!("start cairn {line}"))?);
        let began = Instant::now();
        let is_yes = loop {
            match process.0.try_wait()? {
                Some(status) if status.code() == Some(WRONG_USAGE_STATUS) => {
                    self.find(CannotRun(format!("the program does not understand `cairn {line}`")).into());
                    self.advance(Phase::Over);
                    bail!(RunIsOver);
                }
                Some(status) => break status.success(),
                None if self.has_reached(Phase::Over) => bail!(RunIsOver),
                None if began.elapsed() > PATIENCE || gives_up() => break false,
                None => std::thread::sleep(POLL_INTERVAL / 5),
            }
        };
        drop(process);

        let mut bytes = vec![];
        output.rewind().and_then(|()| output.read_to_end(&mut bytes))?;
        let text = String::from_utf8_lossy(&bytes).trim().to_owned();
        let verdict = if is_yes { "yes" } else { "no" };
        self.log(format_args!("cairn {line}: {verdict} after {:.1?}\n{text}", began.elapsed()));
        Ok(Answer { is_yes, text })
    }

    // --- causes and findings ---------------------------------------------------------------

    pub fn causes(&self) -> MutexGuard<'_, Causes> {
        locked(&self.causes)
    }

    pub fn begin(&self, effect: Effect) -> Ongoing<'_> {
        Ongoing { run: self, id: self.causes().begin(effect, self.now()) }
    }

    pub fn count(&self, what: &'static str, more: u64) {
        locked(&self.summary).count(what, more);
    }

    /// Writes to the drill's own log, with the time of day in UTC, as the servers do.
    pub fn log(&self, text: fmt::Arguments<'_>) {
        let ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() % 86_400_000;
        let time =
            format!("{:02}:{:02}:{:02}.{:03}", ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60, ms % 1000);
        let entry = text.to_string().trim_end().replace('\n', "\n    ");
        if let Err(error) = (&self.diary).write_all(format!("{time} {entry}\n").as_bytes()) {
            tracing::warn!(%error, "the drill's log lacks a line");
        }
    }

    /// Shows a line to the user.
    pub fn tell(&self, kind: &str, text: &str) {
        self.log(format_args!("{kind}: {text}"));
        (self.on_progress)(kind, text);
    }

    /// Records a check that has failed. That ends the run, unless it keeps going.
    pub fn find(&self, error: anyhow::Error) {
        if error.is::<RunIsOver>() || self.has_reached(Phase::Over) {
            return;
        }
        self.tell("FAILED", &format!("{error:#}"));
        let health = locked(&self.view).health.to_string();
        self.log(format_args!("health: {health}"));
        let is_enough = locked(&self.summary).add_finding(self.now(), &error);
        if is_enough || !self.keeps_going {
            self.advance(Phase::Over);
        }
    }

    /// Does a part of the run, whose error or panic is a finding.
    pub fn attempt(&self, what: &str, work: impl FnOnce() -> anyhow::Result<()>) {
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        if let Err(error) = done.unwrap_or_else(|_| Err(anyhow!("the drill has panicked"))) {
            self.find(error.context(what.to_owned()));
        }
    }
}

impl Answer {
    /// The output of a command that has succeeded.
    pub fn into_yes(self, line: &str) -> anyhow::Result<String> {
        let last_lines = Vec::from_iter(self.text.lines().rev().take(2));
        let said = Vec::from_iter(last_lines.into_iter().rev()).join("; ");
        anyhow::ensure!(self.is_yes, "`cairn {line}` has not succeeded: {said}");
        Ok(self.text)
    }
}

/// The configuration of a client with this credential file, whose calls outlast each outage.
pub(super) fn patient_config(file: &std::path::Path) -> anyhow::Result<Config> {
    let config = client::read_client_file(file).and_then(|file| Config::of_file(&file));
    let config = config.map_err(anyhow::Error::msg)?;
    // Direct reads of the stores' files would bypass the network.
    Ok(Config { deadline: PATIENCE, reads_here: false, credential_file: Some(file.into()), ..config })
}
