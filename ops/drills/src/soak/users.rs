//! The users of a soak. Most work in shifts: each has a new directory, verifies it at its end, and is deleted
//! then. So a run of weeks needs no more memory or space than one of minutes.

pub(super) mod archive;
mod bursts;
mod commands;
mod homes;
pub(super) mod job;
mod locks;
mod objects;
mod programs;
mod waits;

use super::action::Action;
use super::causes::{Effect, Needs};
use super::faults::{Ending, Scene};
use super::means::Means;
use super::run::{PATIENCE, POLL_INTERVAL, Phase, Run};
use super::site::CLIENTS;
use super::site::services::Unit;
use super::{locked, monitor};
use crate::drill::files::CHUNK_BYTES;
use crate::drill::load::{self, Load, LoadPlan, PutPattern};
use crate::drill::outcome::verdict::DataFinding;
use crate::presigned::Signer;
use crate::timeline::Operation;
use anyhow::{Context, anyhow, ensure};
use client::{Code, Policy};
use homes::Remedy;
use job::{Job, Note, Role};
use ops::cluster::KilledOnDrop;
use ops::mount::LocalMount;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use std::io::{BufRead, BufReader, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fmt, fs};

const SHIFT: Duration = Duration::from_secs(45);
/// The pause after a shift that has failed.
const BREAK: Duration = Duration::from_secs(5);
/// The pause between the restores of one step.
const HOME_INTERVAL: Duration = Duration::from_secs(2);
/// A program is described in the logs when it has waited for this long since the last outage.
const DESCRIBED_AFTER: Duration = Duration::from_secs(4);
const MOUNTED_WITHIN: Duration = Duration::from_secs(40);
const GATEWAY_PORT: u16 = 9000;
/// The load of the library is light, like that of `watch`.
const PUTS: PutPattern = PutPattern { blocks: 1, pause: Duration::from_secs(4) };
const OP_INTERVAL: Duration = Duration::from_millis(250);
/// A burst has at most as much data as one link carries in this time.
const BURST_SECONDS: u64 = 12;
const BURST_BYTES: std::ops::RangeInclusive<u64> = 24 << 20..=192 << 20;

/// The kinds of operations on the timeline, beside those of `Load`.
const FILES: &str = "programs";
const SCRATCH_FILES: &str = "programs with two replicas";
const LOCKS: &str = "locks";
const KILLS: &str = "saves after kills";
const OBJECTS: &str = "objects";
const COMMANDS: &str = "commands";

/// What an operation of this kind needs to make progress.
pub(super) fn needs_of(kind: &str) -> Needs {
    let is_large = [FILES, SCRATCH_FILES, KILLS, OBJECTS, COMMANDS, archive::KIND, "put"].contains(&kind);
    Needs { is_large, has_two_replicas: kind == SCRATCH_FILES }
}

/// The kind of the operations on the files with the fewest replicas.
fn scratch_kind(run: &Run<'_>) -> &'static str {
    if run.site.layout.can_spare_a_host { FILES } else { SCRATCH_FILES }
}

/// A command or a gateway has given up, as they do after 30 s without progress, or without servers that have space.
#[derive(Debug)]
pub(super) struct Unanswered(String);

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Unanswered {}

/// A command that fails after this time has found no answer.
pub(super) const NO_ANSWER_AFTER: Duration = Duration::from_secs(25);

/// The error of a command that has failed after `took`. An outage explains no other refusal than one for lack of
/// servers with space.
fn command_error(line: &str, said: &str, took: Duration) -> anyhow::Error {
    let text = format!("`cairn {line}`: {said}");
    let lacks_space = ["have space", "no space", "room for"].iter().any(|words| said.contains(words));
    if took >= NO_ANSWER_AFTER || lacks_space { Unanswered(text).into() } else { anyhow!(text) }
}

/// Why a user could not go on.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Failure {
    class: FailureClass,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum FailureClass {
    WrongData,
    NoSpace,
    Unanswered,
    Other,
}

impl Failure {
    fn of(error: &anyhow::Error) -> Failure {
        let is_full = |cause: &(dyn std::error::Error + 'static)| {
            let code = cause.downcast_ref::<client::Error>().and_then(client::Error::code);
            code == Some(Code::DiskFull)
                || cause
                    .downcast_ref::<std::io::Error>()
                    .is_some_and(|io| io.kind() == ErrorKind::StorageFull)
                || cause.downcast_ref() == Some(&rustix::io::Errno::NOSPC)
        };
        // The library gives up on too few servers as soon as the commands do.
        let lacks_servers = |cause: &(dyn std::error::Error + 'static)| {
            cause.downcast_ref::<client::Error>().and_then(client::Error::code) == Some(Code::NoServers)
        };
        let class = match error.downcast_ref() {
            Some(DataFinding::Damaged) => FailureClass::WrongData,
            _ if error.chain().any(is_full) => FailureClass::NoSpace,
            _ if error.is::<Unanswered>() || error.chain().any(lacks_servers) => FailureClass::Unanswered,
            _ => FailureClass::Other,
        };
        Failure { class, text: format!("{error:#}") }
    }
}

/// Decides whether something since `began` explains a failure. Otherwise it is a finding.
fn judge(run: &Run<'_>, kind: &str, failure: Failure, began: Duration) {
    let time = run.since(began);
    let causes = run.causes();
    let is_explained = match failure.class {
        // A program that has lost its lock gets errors, and does not hold what it thinks it does.
        FailureClass::Other if kind == LOCKS => causes.may_lose_locks(time),
        FailureClass::NoSpace => causes.lacks_space(time),
        FailureClass::Unanswered => causes.has_outage(Needs { is_large: false, ..needs_of(kind) }, time),
        FailureClass::WrongData | FailureClass::Other => false,
    };
    drop(causes);

    if is_explained {
        run.log(format_args!("{kind}: an error that the faults explain: {}", failure.text));
        run.count("errors that the faults explain", 1);
    } else if failure.class == FailureClass::WrongData {
        run.find(anyhow!(DataFinding::Damaged).context(format!("{kind}: {}", failure.text)));
    } else {
        run.find(anyhow!("{kind}: {}", failure.text));
    }
}

/// A user who works in shifts.
pub(super) struct User {
    name: &'static str,
    kind: &'static str,
    role: Role,
    /// The names of its mounts.
    mounts: &'static [&'static str],
}

struct Mount {
    name: &'static str,
    machine: String,
    local: LocalMount,
}

/// The mounts and the gateway.
pub(super) struct Users {
    mounts: Vec<Mount>,
    signer: Signer,
    /// Whoever replaces the worker of a mount holds this, so that the monitor does not take that for a crash.
    workers: Mutex<Vec<u32>>,
    jobs: AtomicU64,
}

impl Users {
    /// Makes the users' directories, and starts their mounts and their gateway.
    pub fn set_up(run: &Run<'_>) -> anyhow::Result<Users> {
        for line in [
            &format!("mkdir -p /users /homes /{} /{}/other", objects::BUCKET, objects::ROOT),
            &format!("touch /{}", objects::FOREIGN_OBJECT),
            "admin policy /users --trash off",
            "admin quota /users --bytes 64GiB --entries 1M",
            // This also limits the trash of the homes.
            "admin quota /homes --bytes 64MiB",
            &format!("admin policy /{} --trash off", objects::ROOT),
            &format!("admin client add app --s3 --path /{}", objects::BUCKET),
            &format!("admin client add gateway --gateway --path /{}", objects::ROOT),
            "admin client add mounts",
        ] {
            run.insist(line)?;
        }

        let mounts = if run.site.missing.has(Means::Mounts) { Users::mount_all(run)? } else { vec![] };
        let workers = mounts.iter().map(|mount| mount.local.worker()).collect::<anyhow::Result<_>>()?;
        Ok(Users {
            mounts,
            signer: Users::start_gateway(run)?,
            workers: Mutex::new(workers),
            jobs: AtomicU64::new(0),
        })
    }

    fn mount_all(run: &Run<'_>) -> anyhow::Result<Vec<Mount>> {
        let site = &run.site;
        let [first, second] = site.mount_machines();
        let mut mounts = vec![];
        for (name, machine, option) in [
            ("first", first, None),
            ("second", second, None),
            ("first-strict", first, Some("--strict")),
            ("second-strict", CLIENTS[1], Some("--strict")),
            // This machine keeps its cable, since a cut would lose delayed changes.
            ("behind", CLIENTS[2], Some("--write-behind")),
        ] {
            let mut command = site.launcher.server(
                machine,
                &["--cluster", "mounts.toml", "mount"],
                &format!("mount-{name}"),
            )?;
            command.args(option).args(site.missing.has(Means::Owners).then_some("--allow-other"));
            let point = site.launcher.home.join(format!("mnt-{name}"));
            let local = LocalMount::start(&mut command, &point, MOUNTED_WITHIN)?;
            mounts.push(Mount { name, machine: machine.into(), local });
        }
        Ok(mounts)
    }

    fn start_gateway(run: &Run<'_>) -> anyhow::Result<Signer> {
        let site = &run.site;
        let gateway = (site.client_addr(CLIENTS[1]), GATEWAY_PORT).into();
        let args = ["--cluster", "gateway.toml", "s3", "--plain", "--listen", &format!("{gateway}")];
        site.services.install((0, Unit::Gateway), Some(site.launcher.server(CLIENTS[1], &args, "gateway")?));
        run.retry(|| std::net::TcpStream::connect(gateway).context("connect to the gateway"))?;

        let keys = fs::read_to_string(site.launcher.home.join("app.env"))?;
        let value = |name: &str| {
            let found = keys.lines().find_map(|line| line.split_once(name)?.1.strip_prefix('='));
            found
                .map(|value| value.trim_matches(['\'', '"']).to_owned())
                .with_context(|| format!("app.env lacks {name}"))
        };
        Ok(Signer { gateway, key_id: value("AWS_ACCESS_KEY_ID")?, secret: value("AWS_SECRET_ACCESS_KEY")? })
    }

    /// The users who work in shifts, as far as the machine has mounts for them.
    pub fn all(&self, run: &Run<'_>) -> Vec<User> {
        let user = |name, kind, role, mounts| User { name, kind, role, mounts };
        let mut users = vec![
            user("app", OBJECTS, Role::Objects(self.signer.clone()), &["first"][..]),
            user("script", COMMANDS, Role::Commands, &[]),
        ];
        if !self.mounts.is_empty() {
            // A mount on a server is cut off with it, and that would explain most lost locks.
            let on_clients: &[&str] = if run.site.layout.has_mount_on_server {
                &["first", "second-strict"]
            } else {
                &["first", "second"]
            };
            users.extend([
                user("files", FILES, Role::Files { is_strict: false }, &["first", "second"]),
                user("scratch", scratch_kind(run), Role::Files { is_strict: false }, &["first", "second"]),
                user("strict", FILES, Role::Files { is_strict: true }, &["first-strict", "second-strict"]),
                user("locks", LOCKS, Role::Locks, on_clients),
                user("kills", KILLS, Role::Kills { writes_behind: false }, &["second", "first"]),
                user("behind", KILLS, Role::Kills { writes_behind: true }, &["behind", "first"]),
            ]);
        }
        users
    }

    /// The process that serves each mount. An error means that one has crashed.
    pub fn workers(&self) -> anyhow::Result<Vec<u32>> {
        let Ok(mut known) = self.workers.try_lock() else { return Ok(vec![]) };
        for (Mount { name, local, .. }, known) in self.mounts.iter().zip(known.iter_mut()) {
            let now = local.worker().unwrap_or(0);
            ensure!(
                std::mem::replace(known, now) == now,
                "the worker of the mount {name} has ended by itself"
            );
        }
        Ok(known.iter().copied().filter(|pid| *pid != 0).collect())
    }

    /// Lets a user work until the last checks begin.
    pub fn work(&self, run: &Run<'_>, user: &User) {
        while !run.has_reached(Phase::LastChecks) {
            run.attempt(user.kind, || self.run_job(run, user, Some(SHIFT)).map(drop));
        }
    }

    /// Runs a user's program in a new directory, judges its result, and deletes the directory.
    fn run_job(&self, run: &Run<'_>, user: &User, shift: Option<Duration>) -> anyhow::Result<Ending> {
        let number = self.jobs.fetch_add(1, Ordering::Relaxed);
        let name = format!("{}-{number}", user.name);
        let (parent, policy) = match &user.role {
            Role::Objects(_) => (objects::BUCKET, Policy::default()),
            Role::Home(_) => ("homes", Policy::default()),
            Role::Files { .. } => {
                let replication = needs_of(user.kind).has_two_replicas.then_some(2);
                ("users", Policy { chunk_bytes: Some(CHUNK_BYTES), replication, ..Policy::default() })
            }
            _ => ("users", Policy::default()),
        };
        let point = |name: &&str| {
            Some(self.mounts.iter().find(|mount| mount.name == *name)?.local.point().to_owned())
        };
        let job = Job {
            role: user.role.clone(),
            seed: run.site.layout.seed.wrapping_mul(1_000_003).wrapping_add(number),
            directory: format!("{parent}/{name}"),
            mounts: user.mounts.iter().filter_map(point).collect(),
            scratch: run.site.launcher.home.join("jobs").join(&name),
            launcher: run.site.launcher.clone(),
            has_owners: run.site.missing.has(Means::Owners),
            scratch_replication: run.site.layout.scratch_replication(),
        };

        let directory = format!("/{}", job.directory);
        fs::create_dir_all(&job.scratch)?;
        run.wait(run.client().mkdir(directory.as_bytes(), true, 0o755))?;
        if policy != Policy::default() {
            run.wait(run.client().admin().set_policy(directory.as_bytes(), policy))?;
        }

        run.log(format_args!("{directory} begins, with the seed {}", job.seed));
        let is_complete = follow(run, &job, user.kind, shift)?;
        if !is_complete {
            run.count("jobs that an error has ended before their last checks", 1);
            run.sleep_before(Phase::LastChecks, BREAK);
        }
        remove_tree(run, &directory)?;
        fs::remove_dir_all(&job.scratch)?;
        Ok(if is_complete { Ending::Done } else { Ending::Declined })
    }

    /// Restarts a mount, restores files, or runs a burst.
    pub fn act(&self, scene: &mut Scene<'_>) -> anyhow::Result<Ending> {
        let run = scene.run;
        let action = scene.step.action;
        let bytes = burst_bytes(run);
        let (role, kind) = match action {
            Action::RestartMount => return self.restart_mount(scene),
            Action::Undelete => (Role::Home(Remedy::Undelete), scratch_kind(run)),
            Action::Restore => (Role::Home(Remedy::Restore), scratch_kind(run)),
            Action::Rollback => (Role::Home(Remedy::Rollback), scratch_kind(run)),
            _ if bytes < *BURST_BYTES.start() => return Ok(Ending::Skipped),
            Action::Uploads => (Role::Uploads { bytes }, FILES),
            Action::Streams => (Role::Streams { bytes }, FILES),
            _ => (Role::Appends { bytes }, FILES),
        };

        let is_load = !matches!(role, Role::Home(_));
        scene.announce(&if is_load { common::units::format_bytes(bytes) } else { "homes".into() });
        let _cause = is_load.then(|| run.begin(Effect { is_load, ..Effect::default() }));
        let user = User { name: action.name(), kind, role, mounts: &["first", "second"] };
        if is_load {
            return self.run_job(run, &user, None);
        }

        // Most trees meet no special case, so one after the other is restored for the time of the step.
        let end = run.now() + scene.length();
        loop {
            let ending = self.run_job(run, &user, None)?;
            if run.now() + HOME_INTERVAL >= end || !run.sleep_before(Phase::Ending, HOME_INTERVAL) {
                return Ok(ending);
            }
        }
    }

    fn restart_mount(&self, scene: &mut Scene<'_>) -> anyhow::Result<Ending> {
        let run = scene.run;
        let mut workers = locked(&self.workers);
        let index = scene.rng.random_range(0..self.mounts.len());
        let Mount { name, machine, local } = &self.mounts[index];
        scene.announce(name);
        let began = run.now();
        let _cause = run.begin(Effect::default());
        let line = format!("mount --restart mnt-{name}");
        let answer = run.cairn_on(machine, &line)?;
        workers[index] = run.retry(|| local.worker())?;
        // The new worker has to reach the masters, and the former one to save its data.
        let is_explained = if answer.text.contains("has not reached the masters") {
            run.causes().may_miss_masters(machine, run.since(began))
        } else {
            run.now() - began >= NO_ANSWER_AFTER
                && run.causes().has_outage(needs_of(scratch_kind(run)), run.since(began))
        };
        if !answer.is_yes && is_explained {
            return Ok(Ending::Declined);
        }
        answer.into_yes(&line).map(|_| Ending::Done)
    }

    /// Ends the mounts in order.
    pub fn unmount(self) -> anyhow::Result<()> {
        self.mounts
            .into_iter()
            .try_for_each(|Mount { name, local, .. }| local.unmount().context(format!("unmount {name}")))
    }
}

/// The size of a burst that leaves most of the free space free.
fn burst_bytes(run: &Run<'_>) -> u64 {
    let room = monitor::room_for_files(&locked(&run.view).stores);
    let by_link = u64::from(run.site.layout.link_mbit) * 1_000_000 / 8 * BURST_SECONDS;
    (room / 4).min(by_link).min(*BURST_BYTES.end())
}

/// Runs a job, records its operations, and judges its failures. Returns whether it has made its last checks.
fn follow(run: &Run<'_>, job: &Job, kind: &'static str, shift: Option<Duration>) -> anyhow::Result<bool> {
    let mut command = job.command()?;
    command.stdout(Stdio::piped()).stderr(run.site.launcher.open_log("jobs")?).process_group(0);
    let mut process = KilledOnDrop(command.spawn().context("start a program")?);
    let output = BufReader::new(process.0.stdout.take().context("it has an output")?);
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));

    let began = run.now();
    let mut progress = began;
    let mut operation = None;
    let mut has_failed = false;
    let mut operation_began = began;
    let mut described = None;
    loop {
        ensure!(!run.has_reached(Phase::Over), super::run::RunIsOver);
        ensure!(run.now() < progress + PATIENCE, "/{} has not ended", job.directory);
        if shift.is_some_and(|shift| run.now() > began + shift) || run.has_reached(Phase::LastChecks) {
            process.0.stdin = None;
        }

        let since = run.now().saturating_sub(DESCRIBED_AFTER);
        if operation.is_some()
            && operation_began < since
            && described != Some(operation_began)
            && !run.causes().has_outage(needs_of(kind), run.since(since))
        {
            described = Some(operation_began);
            run.log(format_args!("/{} waits for long; see waits.log", job.directory));
            let job = job.clone();
            let pid = process.0.id();
            std::thread::spawn(move || {
                waits::describe(&job, pid)
                    .inspect_err(|error| tracing::warn!(%error, "waits.log lacks an entry"))
            });
        }

        match lines.recv_timeout(4 * POLL_INTERVAL).map(|line| serde_json::from_str(&line)) {
            Ok(Ok(Note::Begin)) => {
                operation = Some(Operation::begin(kind));
                operation_began = run.now();
            }
            Ok(Ok(Note::Done)) => {
                operation.take().map(Operation::done);
                progress = run.now();
            }
            Ok(Ok(Note::Verified(count))) => run.count("files, objects and updates verified", count),
            Ok(Ok(Note::Failed(Failure { class, text }))) => {
                // On a mount, the error of a write or a lock can reach a program with a later call.
                let since = if class == FailureClass::Unanswered { operation_began } else { began };
                judge(run, kind, Failure { class, text: format!("in /{}: {text}", job.directory) }, since);
                operation = None;
                has_failed = true;
            }
            Ok(Err(error)) => return Err(error).context("read the output of a program"),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }

    let status = process.0.wait()?;
    ensure!(status.success() || has_failed, "/{} has ended with {status}; see jobs.log", job.directory);
    Ok(status.success())
}

/// Deletes a directory with its snapshots.
pub(super) fn remove_tree(run: &Run<'_>, directory: &str) -> anyhow::Result<()> {
    let client = run.client();
    run.retry(|| {
        for snapshot in run.wait(client.admin().snapshots())? {
            let [path, name] = [&snapshot.path[..], &snapshot.name].map(String::from_utf8_lossy);
            if PathBuf::from(&*path).starts_with(directory) {
                let line = format!("snapshot delete --force {path} {name}");
                run.cairn(&line)?.into_yes(&line)?;
            }
        }
        Ok(())
    })?;
    run.wait(async {
        match client.unlink(directory.as_bytes(), true).await {
            Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
            done => done,
        }
    })
    .with_context(|| format!("delete {directory}"))
}

/// Runs the load of the other drills in shifts, until the last checks begin.
pub(super) fn use_library(run: &Run<'_>) {
    for round in (0..).take_while(|_| !run.has_reached(Phase::LastChecks)) {
        let directory = format!("/users/library-{round}");
        let began = run.now();
        let plan = LoadPlan {
            dir: directory.clone().into(),
            op_interval: OP_INTERVAL,
            ..LoadPlan::of_round(round, PUTS)
        };
        let shift = async {
            let load = Load::start(run.client_config()?, plan.clone()).await?;
            tokio::select! {
                () = tokio::time::sleep(SHIFT) => {}
                () = run.until(Phase::LastChecks) => {}
                () = load.until_failed() => {}
            }
            let report = load.stop_or_verify(run.client()).await?;
            run.count(load::LINEARIZABLE_LABEL, report.registers.check(&run.site.launcher.logs())?);
            run.count("operations verified", load::verify(run.client(), &plan, &report.acked).await?);
            anyhow::Ok(())
        };

        if let Err(error) = run.wait(shift) {
            judge(run, "the library", Failure::of(&error.context(format!("in {directory}"))), began);
            run.sleep_before(Phase::LastChecks, BREAK);
        }
        run.attempt("the library", || remove_tree(run, &directory));
    }
}
