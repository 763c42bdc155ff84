//! `cairn drill soak`: users, faults that overlap, and an administrator who believes Cairn, for minutes or weeks.
//!
//! A run is a row of episodes. In each, some steps of the `plan` begin within a minute, each on a thread of its
//! own. When all have ended, the cluster has to recover. The `users` and the `monitor` work all along. Whatever
//! they find wrong is a finding, unless the `causes` explain it.

mod action;
mod causes;
mod faults;
mod means;
mod monitor;
mod plan;
mod procedures;
mod run;
mod site;
mod stages;
mod summary;
mod users;

use crate::drill::faults::DrillKind;
use crate::drill::{Drill, FileSystem, Outcome, drill, report};
use crate::health::{self, Health};
use crate::timeline::{self, MarkKind};
use action::Family;
use anyhow::{Context, anyhow};
use faults::{Ending, Scene};
use means::{Means, Missing};
use ops::cannot_run::CannotRun;
pub use plan::Plan;
use plan::Step;
use run::{POLL_INTERVAL, Phase, Run};
use site::Site;
use site::machine::Launcher;
use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
pub(crate) use summary::Summary;
use tokio::runtime::Handle;
use users::Users;
pub use users::job::serve as serve_job;

pub const SOAK: Drill =
    drill("soak", DrillKind::Soak, "users, faults that overlap, and an administrator who believes Cairn");
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const PLAN_FILE: &str = "plan.jsonl";
const REPORT_FILE: &str = "report.html";
/// The saved plan has this many of the latest steps.
const SAVED_STEPS_MAX: usize = 2000;
/// After this time, a cluster may have all its hosts and disks, and their images may have their full size.
const GROWN_AFTER: Duration = Duration::from_secs(3600);
/// A run needs this much space beside that of its disks.
const SPARE_BYTES: u64 = 2 << 30;

/// What to run, where, and for how long.
pub struct SoakDrill<'a> {
    pub plan: Plan,
    /// The build that runs all servers, mounts, gateways and commands.
    pub program: &'a Path,
    /// The directory in which the run makes its own.
    pub dir: &'a Path,
    pub file_system: FileSystem,
    /// No episode begins after this time. `None` leaves the end to the plan.
    pub duration: Option<Duration>,
    /// Where the report is kept up to date, in place of the run's directory.
    pub report: Option<&'a Path>,
    /// Whether the run goes on after a finding.
    pub keeps_going: bool,
    /// Why this process has no network of its own, if so.
    pub network: Result<(), String>,
    /// Callback for each progress line, with its kind and text.
    pub on_progress: &'a (dyn Fn(&str, &str) + Sync),
}

/// A panic is a finding, after which the other threads still have to end their faults.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SoakDrill<'_> {
    /// Runs the drill. The calling thread starts the servers, and must not be one of `runtime`. An error means
    /// that the run could not begin.
    pub fn run(&self, runtime: &Handle) -> anyhow::Result<Outcome> {
        let layout = &self.plan.layout;
        let version = self.version()?;
        self.check_space()?;
        let home = self.dir.join(format!("cairn-soak-{}-{:04x}", layout.seed, rand::random::<u16>()));
        std::fs::create_dir_all(home.join("logs")).with_context(|| format!("make {}", home.display()))?;
        let home = home.canonicalize()?;

        ops::files::replace(&home.join(PLAN_FILE), &Plan::text_of(layout, [].into_iter())?)?;
        let probe = tempfile::tempdir_in(&home)?;
        let missing = Missing::find(probe.path(), self.network.clone(), self.file_system);
        drop(probe);
        let program = self.program.canonicalize()?;
        let launcher = Launcher { program, home: home.clone(), has_network: missing.has(Means::Network) };
        let site = Site::new(launcher, layout.clone(), missing, self.file_system)?;
        let run = Run::new(site, runtime.clone(), self.keeps_going, self.on_progress)?;
        let facts =
            Facts { cluster: describe(&run.site, &version), notes: run.site.missing.lines().collect() };
        run.tell("setup", &format!("{}; in {}", facts.cluster, home.display()));
        facts.notes.iter().for_each(|note| run.tell("setup", note));

        timeline::begin();
        let report_path = self.report.map_or_else(|| home.join(REPORT_FILE), Path::to_owned);
        std::thread::scope(|scope| {
            scope.spawn(|| run.attempt("watch for signals", || watch_signals(&run)));
            scope.spawn(|| keep_report(&run, &facts, &report_path));
            let conductor = scope.spawn(|| {
                run.attempt("the run", || self.conduct(&run));
                run.advance(Phase::Over);
            });
            while !conductor.is_finished() {
                run.attempt("start a server", || supervise(&run));
                std::thread::sleep(POLL_INTERVAL / 2);
            }
        });

        let (outcome, error) = facts.outcome(&run);
        let is_complete = timeline::so_far().health()[1].is_some();
        drop(run);
        let has_steps = outcome.soak.as_ref().is_some_and(Summary::has_steps);
        let error = error.or_else(|| match (is_complete, has_steps) {
            (false, _) => Some(CannotRun("interrupted before the last checks".into()).into()),
            (_, false) => {
                Some(CannotRun("no step was taken; give it more time, or steps that fit".into()).into())
            }
            _ => None,
        });
        let kept = format!(
            "; its logs and disks are left in {0}, and `--plan {0}/{PLAN_FILE}` repeats it",
            home.display()
        );
        let mut outcome = outcome.finish(error.map_or(Ok(()), Err), &kept);
        if outcome.failure().is_none() {
            clear(&home, &report_path).with_context(|| format!("remove {}", home.display()))?;
        }
        outcome.notes.push(format!("the report is in {}", report_path.display()));
        ops::files::replace(&report_path, &report(std::slice::from_ref(&outcome)))?;
        Ok(outcome)
    }

    fn version(&self) -> anyhow::Result<String> {
        let refusal = || {
            format!(
                "{} is no build of Cairn; --program names the file `cairn` of one",
                self.program.display()
            )
        };
        let program = self.program.canonicalize().with_context(refusal)?;
        let done = std::process::Command::new(program).arg("--version").output().with_context(refusal)?;
        let printed = String::from_utf8_lossy(&done.stdout);
        Ok(printed.lines().next().and_then(|line| line.strip_prefix("cairn ")).with_context(refusal)?.into())
    }

    fn check_space(&self) -> anyhow::Result<()> {
        let layout = &self.plan.layout;
        let needed = if self.duration.is_some_and(|duration| duration > GROWN_AFTER) {
            site::bytes_max(layout)
        } else {
            ((layout.hosts * layout.disks) as u64 * layout.disk_mib) << 20
        } + SPARE_BYTES;
        std::fs::create_dir_all(self.dir).with_context(|| format!("make {}", self.dir.display()))?;
        let disk = rustix::fs::statvfs(self.dir)?;
        let [needed_text, free] = [needed, disk.f_bavail * disk.f_frsize].map(common::units::format_bytes);
        anyhow::ensure!(
            disk.f_bavail * disk.f_frsize >= needed,
            "{} has {free} free, and the seed {} needs {needed_text}; choose another disk with --dir",
            self.dir.display(),
            layout.seed
        );
        Ok(())
    }

    /// Runs all stages. The mounts end with this thread.
    fn conduct(&self, run: &Run<'_>) -> anyhow::Result<()> {
        stages::deploy(run).context(CannotRun("deploy the cluster".into()))?;
        let mut archive = stages::fill(run).context("fill the cluster")?;
        let users = Users::set_up(run).context(CannotRun("start the mounts and the gateway".into()))?;
        run.site.net().iter().try_for_each(|net| net.limit_links(run.site.layout.link_mbit))?;
        run.runtime.block_on(health::record_before(run.client()));

        let shifts = users.all(run);
        std::thread::scope(|scope| {
            scope.spawn(|| run.attempt("watch the health", || monitor::watch_health(run)));
            scope.spawn(|| monitor::watch_waits(run));
            std::thread::scope(|scope| {
                scope.spawn(|| monitor::watch_gauges(run, &users));
                scope.spawn(|| archive.use_until_the_end(run));
                scope.spawn(|| users::use_library(run));
                for user in &shifts {
                    scope.spawn(|| users.work(run, user));
                }
                run.attempt("an episode", || self.play_episodes(run, &users));
                if !run.has_reached(Phase::Over) {
                    run.tell("checks", "verifying all files");
                }
                run.advance(Phase::LastChecks);
            });

            if !run.has_reached(Phase::Over) {
                run.attempt("the last checks", || stages::check_at_the_end(run, &archive, &users));
            }
            if !run.has_reached(Phase::Over) {
                run.attempt("end the mounts", || users.unmount());
                timeline::set_health_after(run.runtime.block_on(Health::of(run.client())));
            }
            run.advance(Phase::Over);
        });
        Ok(())
    }

    fn play_episodes(&self, run: &Run<'_>, users: &Users) -> anyhow::Result<()> {
        run.retry(|| locked(&run.view).leader.context("the masters report no leader"))?;
        let end = self.duration.map(|duration| run.now() + duration);
        let mut saved: VecDeque<Step> = VecDeque::new();
        let mut last = None;
        while let Some(mut steps) = self.plan.episode_after(last) {
            let began = run.now();
            last = steps.first().map(|step| step.episode);
            steps.retain(|step| end.is_none_or(|end| began + Duration::from_secs(step.at) < end));
            if steps.is_empty() || run.has_reached(Phase::Ending) {
                break;
            }

            saved.extend(steps.iter().cloned());
            saved.drain(..saved.len().saturating_sub(SAVED_STEPS_MAX));
            let text = Plan::text_of(&self.plan.layout, saved.iter())?;
            ops::files::replace(&run.site.launcher.home.join(PLAN_FILE), &text)?;
            locked(&run.summary).begin_episode();
            std::thread::scope(|scope| {
                for step in &steps {
                    scope.spawn(move || take_step(run, users, step));
                }
            });

            run.attempt(&format!("after episode {}", steps[0].episode), || stages::rest(run, began));
            timeline::mark_recovery(MarkKind::Repair, "the episode is over");
            let progress = locked(&run.summary).progress();
            run.tell("progress", &format!("after {} min: {progress}", run.now().as_secs() / 60));
        }
        Ok(())
    }
}

fn take_step(run: &Run<'_>, users: &Users, step: &Step) {
    if !run.sleep_before(Phase::Ending, Duration::from_secs(step.at)) {
        return;
    }
    let mut scene = Scene::new(run, step);
    let mut ending = Ending::Done;
    run.attempt(&format!("episode {}, {} at {} s", step.episode, step.action.name(), step.at), || {
        ending = match step.action {
            action if !action.needs().iter().all(|means| run.site.missing.has(*means)) => Ending::Skipped,
            action if action.is_of_users() => users.act(&mut scene)?,
            action if action.family() == Family::Fault => scene.inject()?,
            _ => scene.administer()?,
        };
        Ok(())
    });

    run.log(format_args!("{} at {} s: {ending:?}", step.action.name(), step.at));
    locked(&run.summary).end_step(step.action, scene.has_begun(), ending);
}

/// Starts the servers that should run. One that has ended by itself is a finding, unless its disks explain it.
fn supervise(run: &Run<'_>) -> anyhow::Result<()> {
    for ((host, unit), status) in run.site.services.supervise().context(CannotRun("start a server".into()))? {
        let name = &run.site.hosts[host].name;
        run.log(format_args!("the {} of {name} has ended with {status}", unit.name()));
        let has_failed_orderly = status.code() == Some(1) && unit != site::services::Unit::Gateway;
        if !(has_failed_orderly && run.causes().has_disk_fault(host, run.since(run.now()))) {
            run.find(anyhow!("the {} of {name} has ended by itself, with {status}", unit.name()));
        }
    }
    Ok(())
}

/// The first signal ends the faults, and the last checks follow. After a second one, the run ends at once.
fn watch_signals(run: &Run<'_>) -> anyhow::Result<()> {
    run.wait(async {
        ops::shutdown::shutdown_signal()?.await;
        run.tell("signal", "ending the faults, and then verifying all files, unless Ctrl-C follows");
        run.advance(Phase::Ending);
        // A closing terminal sends several other signals.
        tokio::signal::ctrl_c().await?;
        run.advance(Phase::Over);
        anyhow::Ok(())
    })
}

/// What a report says about the run, beside its results.
struct Facts {
    cluster: String,
    notes: Vec<String>,
}

impl Facts {
    /// The results so far, and the error if a check has failed.
    fn outcome(&self, run: &Run<'_>) -> (Outcome, Option<anyhow::Error>) {
        let summary = locked(&run.summary).clone();
        let mut outcome = Outcome::new(&SOAK, 1);
        outcome.cluster = self.cluster.clone();
        outcome.notes = self.notes.clone();
        summary.counters().for_each(|(what, count)| outcome.count(what, count));
        let error = summary.error();
        outcome.soak = Some(summary);
        (outcome, error)
    }
}

fn keep_report(run: &Run<'_>, facts: &Facts, path: &Path) {
    loop {
        let (outcome, error) = facts.outcome(run);
        let page = report(&[outcome.so_far(error.map(|error| format!("{error:#}")))]);
        run.attempt("keep the report", || {
            ops::files::replace(path, &page).context(CannotRun("it cannot be written".into()))
        });
        if !run.sleep_before(Phase::Over, REPORT_INTERVAL) {
            return;
        }
    }
}

fn describe(site: &Site, version: &str) -> String {
    let plan::Layout { seed, hosts, disks, disk_mib, link_mbit, full_percent, .. } = site.layout;
    let links = if site.net().is_some() { format!(", links of {link_mbit} Mbit/s") } else { String::new() };
    let code = site.layout.data_strips().map_or(String::new(), |data| format!(", code {data}+2"));
    let scratch = if site.layout.can_spare_a_host { "" } else { ", some files with two replicas" };
    format!(
        "seed {seed}: Cairn {version} on {hosts} hosts with {disks} disks of {disk_mib} MiB, {full_percent} % full{links}{code}{scratch}"
    )
}

/// Empties the run's directory, and removes it unless the report goes there.
fn clear(home: &Path, report: &Path) -> std::io::Result<()> {
    std::fs::remove_dir_all(home)?;
    if report.starts_with(home) { std::fs::create_dir(home) } else { Ok(()) }
}
