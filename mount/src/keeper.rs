//! The keeper outlives the workers of a mount. It holds the kernel connection and the journal, and replaces
//! the worker after an exit or on request. It never calls the mount or a server, and imports only `link`,
//! `kernel` and `journal`.
//!
//! At most one worker serves. Its successor prepares concurrently, but takes over only after the old worker
//! has exited, even if their keepers differ (`custody`).

pub(crate) mod alone;
pub(crate) mod control;
pub(crate) mod custody;
mod environment;
mod process;
mod sentinel;
mod vacancy;

use crate::kernel::connection::FuseDevice;
use crate::link::{self, Message};
use control::RestartClient;
use custody::{ExitReason, KeeperCommand, MountConnection, MountLock};
use process::{ForeignWorker, WorkerExit, WorkerProcess};
use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use vacancy::{OutageAction, WorkerOutage};

/// Interval at which the keeper polls its workers. No event reports a stuck worker.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(200);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Interval between attempts to acquire the mount from another keeper, whose hand-over can take long.
const ACQUIRE_MOUNT_EVERY: Duration = Duration::from_millis(20);
/// A restart fails if the new worker is not ready within this time.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// A restart fails if the new worker is not serving within this time. The old worker refuses the hand-over
/// sooner, unless it hangs.
const RESTART_TIMEOUT: Duration = Duration::from_secs(75);
/// Only crashes within this window count towards the thresholds below.
const CRASH_WINDOW: Duration = Duration::from_secs(60);
const CRASHES_TO_REFUSE_RESENT: usize = 2;
const CRASHES_TO_END_MOUNT: usize = 5;

pub struct KeeperConfig {
    /// An absolute path without symbolic links.
    pub mount_point: PathBuf,
    /// The executable that the workers run.
    pub program: PathBuf,
    /// The command line of a worker, beginning with its name.
    pub arguments: Vec<OsString>,
    /// After a crash, the mount ends if no worker takes over within this time.
    pub worker_timeout: Duration,
}

enum Event {
    /// A worker's pid and message. `None` means that the worker has closed the link.
    WorkerMessage(u32, Option<Message>),
    Restart(RestartClient),
    FlushEagerly,
    Stop,
}

struct StandbyWorker {
    process: WorkerProcess,
    started_at: Instant,
    is_ready: bool,
}

struct Restart {
    client: RestartClient,
    worker_pid: u32,
    started_at: Instant,
}

/// Whether a keeper may let a worker serve.
enum MountOwnership {
    /// Another keeper may still own the mount.
    AwaitingLock,
    /// The mount is acquired, but the previous keeper's last worker must exit first.
    AwaitingOldWorker(Option<ForeignWorker>),
    Owned,
}

struct Keeper<'a> {
    config: KeeperConfig,
    /// Changes to the environment of workers that take the mount over.
    environment: environment::EnvChanges,
    mount_lock: &'a mut dyn MountLock,
    ownership: MountOwnership,
    events: Sender<Event>,
    journal: File,
    /// `None` until the first worker has mounted. Stays `None` if the kernel cannot resend requests.
    device: Option<FuseDevice>,
    is_mounted: bool,
    /// The executable of the last worker that served. Kept open, since an upgrade replaces the file.
    last_good_binary: File,
    serving: Option<WorkerProcess>,
    standby: Option<StandbyWorker>,
    retired_workers: Vec<WorkerProcess>,
    restart: Option<Restart>,
    outage: Option<WorkerOutage>,
    crashes: VecDeque<Instant>,
    /// Whether the next worker must refuse resent requests, since one may have caused the recent crashes.
    refuses_resent: bool,
    flushes_eagerly: bool,
    is_stopping: bool,
}

/// Keeps a mount until it ends, or until `mount_lock` commands a hand-over to another keeper. With a
/// `connection`, this continues another keeper's mount; otherwise a worker mounts. The workers die with the
/// calling thread.
///
/// # Errors
/// The first worker cannot mount or take over, the last one cannot flush everything, or no worker can serve
/// any more. If this keeper had acquired the mount, the mount has ended.
pub fn keep_with_lock(
    config: KeeperConfig,
    connection: Option<MountConnection>,
    mount_lock: &mut dyn MountLock,
) -> io::Result<ExitReason> {
    let program = File::open(&config.program)?;
    let (events, received) = channel();
    Keeper::keep_mount(config, program, connection, mount_lock, events, received)
}

impl<'a> Keeper<'a> {
    fn keep_mount(
        config: KeeperConfig,
        program: File,
        connection: Option<MountConnection>,
        mount_lock: &'a mut dyn MountLock,
        events: Sender<Event>,
        received: Receiver<Event>,
    ) -> io::Result<ExitReason> {
        let (ownership, journal, device) = match connection {
            Some(MountConnection { journal, device }) => {
                (MountOwnership::AwaitingLock, journal, Some(device))
            }
            None => (MountOwnership::Owned, crate::journal::new_file()?, None),
        };
        let mut keeper = Keeper {
            environment: environment::without_mount(&config.mount_point),
            config,
            mount_lock,
            ownership,
            events,
            journal,
            is_mounted: device.is_some(),
            device,
            last_good_binary: program,
            serving: None,
            standby: None,
            retired_workers: vec![],
            restart: None,
            outage: None,
            crashes: VecDeque::new(),
            refuses_resent: false,
            flushes_eagerly: false,
            is_stopping: false,
        };

        let kept = keeper.run(&received);
        let workers = keeper.standby.map(|next| next.process).into_iter().chain(keeper.serving);
        workers.chain(keeper.retired_workers).for_each(WorkerProcess::kill_and_reap);

        let goes_on = matches!(keeper.ownership, MountOwnership::AwaitingLock)
            || matches!(kept, Ok(ExitReason::HandedOver));
        if let Some(device) = keeper.device.filter(|_| !goes_on) {
            device.fail_requests()?;
        }
        kept
    }

    fn run(&mut self, events: &Receiver<Event>) -> io::Result<ExitReason> {
        self.start_standby(false)?;
        loop {
            match events.recv_timeout(self.poll_interval()).ok() {
                Some(Event::WorkerMessage(id, message)) => self.on_message(id, message)?,
                Some(Event::Restart(client)) => self.begin_restart(client),
                Some(Event::FlushEagerly) => {
                    self.flushes_eagerly = true;
                    self.serving.iter().for_each(|worker| worker.send(link::FLUSH_EAGERLY, &[]));
                }
                Some(Event::Stop) => self.stop(),
                None => {}
            }

            let command = self.mount_lock.command();
            match (command, &self.ownership) {
                (KeeperCommand::Continue, _) => {}
                (_, MountOwnership::AwaitingLock) => return Ok(ExitReason::HandedOver),
                (KeeperCommand::Stop, _) => self.stop(),
                (KeeperCommand::HandOver, _) => {
                    self.serving.iter_mut().for_each(WorkerProcess::request_hand_over)
                }
            }

            if let Some(reason) = self.advance(command)? {
                return Ok(reason);
            }
        }
    }

    fn poll_interval(&mut self) -> Duration {
        let is_ending = self.workers().any(|worker| worker.is_ending());
        match self.ownership {
            MountOwnership::AwaitingOldWorker(_) => EXIT_POLL_INTERVAL,
            _ if is_ending => EXIT_POLL_INTERVAL,
            MountOwnership::AwaitingLock if self.standby.as_ref().is_some_and(|next| next.is_ready) => {
                ACQUIRE_MOUNT_EVERY
            }
            _ => IDLE_POLL_INTERVAL,
        }
    }

    fn stop(&mut self) {
        if !std::mem::replace(&mut self.is_stopping, true) {
            self.serving.iter().for_each(|worker| worker.send(link::STOP, &[]));
        }
    }

    fn workers(&mut self) -> impl Iterator<Item = &mut WorkerProcess> {
        self.serving.iter_mut().chain(self.standby.iter_mut().map(|next| &mut next.process))
    }

    /// Starts a worker from the installed executable for an upgrade, and otherwise from the last executable
    /// that has served.
    fn start_standby(&mut self, is_upgrade: bool) -> io::Result<u32> {
        let last_good_binary = PathBuf::from(format!("/proc/self/fd/{}", self.last_good_binary.as_raw_fd()));
        let binary = if is_upgrade { &self.config.program } else { &last_good_binary };
        let events = self.events.clone();
        let on_message = move |id, message| drop(events.send(Event::WorkerMessage(id, message)));
        let environment = if self.is_mounted { &self.environment } else { &vec![] };
        let process = WorkerProcess::start(binary, &self.config.arguments, environment, on_message)?;
        let files: Vec<_> = [self.journal.as_fd()]
            .into_iter()
            .chain(self.device.iter().map(|device| device.0.as_fd()))
            .collect();
        process.send(link::BEGIN, &files);
        Ok(self
            .standby
            .insert(StandbyWorker { process, started_at: Instant::now(), is_ready: false })
            .process
            .id())
    }

    fn begin_restart(&mut self, client: RestartClient) {
        let started = match () {
            () if self.device.is_none() => {
                Err("that needs Linux 6.9 or later: unmount and mount again".into())
            }
            // Anyone with write access to the cluster could replace the executable.
            () if self.config.program.starts_with(&self.config.mount_point) => {
                Err(format!("the mount hides {}", self.config.program.display()))
            }
            () if self.restart.is_some() => Err("another restart is in progress".into()),
            () if self.serving.as_ref().is_some_and(WorkerProcess::is_stopped) => Err(self.stall_message()),
            () if self.outage.is_some() => {
                Err("its worker has ended, and the next one waits for the masters".into())
            }
            () => self
                .start_standby(true)
                .map_err(|error| format!("cannot run {}: {error}", self.config.program.display())),
        };

        match started {
            Ok(worker) => {
                self.restart = Some(Restart { client, worker_pid: worker, started_at: Instant::now() })
            }
            Err(why) => client.answer(Err(why)),
        }
    }

    /// The message for a stalled restart: its cause and the remedy.
    fn stall_message(&self) -> String {
        match self.serving.as_ref().filter(|_| self.outage.is_none()).map(WorkerProcess::id) {
            Some(pid) => format!(
                "its worker is stopped or hangs: `kill -CONT {pid}` lets it go on, and `kill -9 {pid}` replaces it without saving"
            ),
            None => "the new worker waits for the masters; the mount goes on when they answer".into(),
        }
    }

    /// Aborts the restart in progress, if any, and stops its new worker.
    fn fail_restart(&mut self, why: &str) {
        let Some(Restart { client, worker_pid: worker, .. }) = self.restart.take() else { return };
        client.answer(Err(why.into()));
        if let Some(StandbyWorker { mut process, is_ready, .. }) =
            self.standby.take_if(|next| next.process.id() == worker)
        {
            if is_ready {
                process.send(link::STOP, &[])
            } else {
                process.kill()
            }
            self.retired_workers.push(process);
        }
    }

    fn on_message(&mut self, id: u32, message: Option<Message>) -> io::Result<()> {
        let Some(worker) = self.workers().find(|worker| worker.id() == id) else { return Ok(()) };
        let Some(Message { code, text, fds: mut files }) = message else {
            worker.on_link_closed();
            return Ok(());
        };

        match code {
            link::FAILED => worker.on_error(text),
            link::HANDED_OVER => worker.on_handed_over(),
            link::HAND_OVER_REFUSED => {
                worker.on_hand_over_refused();
                if self.restart.is_none() {
                    tracing::warn!(why = %text, "the worker of this mount cannot hand it over");
                }
                self.fail_restart(&text);
            }
            link::READY => {
                if !std::mem::replace(&mut self.is_mounted, true) {
                    self.device = files.pop().map(FuseDevice);
                    self.notify_mounted()?;
                }
                self.standby.iter_mut().for_each(|next| next.is_ready = true);
                self.serving.iter_mut().for_each(WorkerProcess::request_hand_over);
            }
            link::SERVING => self.on_serving(id),
            _ => {}
        }
        Ok(())
    }

    fn notify_mounted(&mut self) -> io::Result<()> {
        let copy = |device: &FuseDevice| {
            io::Result::Ok(MountConnection::from([self.journal.try_clone()?.into(), device.0.try_clone()?]))
        };
        self.mount_lock.on_mounted(self.device.as_ref().map(copy).transpose()?)
    }

    fn on_serving(&mut self, id: u32) {
        let Some(worker) = self.serving.as_mut().filter(|worker| worker.id() == id) else { return };
        worker.on_serving();
        self.outage = None;
        if let Some(binary) = worker.binary() {
            self.last_good_binary = binary;
        }
        if self.flushes_eagerly {
            worker.send(link::FLUSH_EAGERLY, &[]);
        }
        if let Some(restart) = self.restart.take_if(|restart| restart.worker_pid == id) {
            restart.client.answer(Ok(self.config.program.display().to_string()));
        }
        self.mount_lock.on_serving();
    }

    /// Handles exited workers and timeouts. Returns an exit reason when the keeper is done.
    fn advance(&mut self, command: KeeperCommand) -> io::Result<Option<ExitReason>> {
        self.retired_workers.retain_mut(|worker| worker.poll_exit().is_none_or(|end| end.status.is_none()));
        if let Some(end) = self.serving.as_mut().and_then(WorkerProcess::poll_exit) {
            let worker = self.serving.take().expect("it has just ended");
            if self.on_worker_exit(worker, &end)? {
                return if end.is_planned() {
                    Ok(Some(ExitReason::MountEnded))
                } else {
                    Err(io::Error::other(end.reason))
                };
            }
        }

        if let Some(end) = self.standby.as_mut().and_then(|next| next.process.poll_exit()) {
            let worker = self.standby.take().expect("it has just ended").process;
            self.on_failed_start(worker.id(), end)?;
        }
        let is_late = |next: &StandbyWorker| !next.is_ready && next.started_at.elapsed() > READY_TIMEOUT;
        if self.standby.as_ref().is_some_and(is_late) {
            self.fail_restart(&format!(
                "the new worker has not reached the masters within {} s",
                READY_TIMEOUT.as_secs()
            ));
        }
        if self.restart.as_ref().is_some_and(|restart| restart.started_at.elapsed() > RESTART_TIMEOUT) {
            self.fail_restart(&self.stall_message());
        }

        if self.serving.is_some() {
            return Ok(None);
        }
        if command == KeeperCommand::HandOver && self.device.is_some() {
            return Ok(Some(ExitReason::HandedOver));
        }
        self.inherit_mount()?;
        self.activate_next_worker().map(|()| None)
    }

    /// Acquires another keeper's mount, and becomes its owner once that keeper's last worker has exited.
    fn inherit_mount(&mut self) -> io::Result<()> {
        let is_ready = self.standby.as_ref().is_some_and(|next| next.is_ready);
        if matches!(self.ownership, MountOwnership::AwaitingLock) && self.mount_lock.acquire(is_ready) {
            self.ownership = MountOwnership::AwaitingOldWorker(
                crate::journal::last_worker(&self.journal).map(ForeignWorker::new),
            );
            self.outage = Some(WorkerOutage::new(false));
            self.notify_mounted()?;
        }
        if let MountOwnership::AwaitingOldWorker(worker) = &mut self.ownership
            && worker.as_mut().is_none_or(ForeignWorker::has_ended)
        {
            self.ownership = MountOwnership::Owned;
            self.device.iter().try_for_each(FuseDevice::resend_requests)?;
        }
        Ok(())
    }

    /// Handles the exit of the serving worker. Returns whether the mount ends with it.
    fn on_worker_exit(&mut self, worker: WorkerProcess, end: &WorkerExit) -> io::Result<bool> {
        let id = worker.id();
        self.retired_workers.push(worker);
        let Some(device) = self.device.as_ref().filter(|device| !self.is_stopping && !device.has_ended())
        else {
            return Ok(true);
        };

        // Requeue the requests at once, since programs can be killed only while their requests are queued.
        if let Err(error) = device.resend_requests() {
            return if device.has_ended() { Ok(true) } else { Err(error) };
        }
        self.outage.get_or_insert_with(|| WorkerOutage::new(end.is_planned()));
        if end.failed_before_serving() {
            return self.on_failed_take_over(id, end).map(|()| false);
        }
        if !end.is_planned() {
            tracing::error!(why = %end.reason, "the worker of this mount has ended; another one takes over");
        }

        self.count_failure(id, end)?;
        self.refuses_resent = end.is_crash() && self.recent_crashes() >= CRASHES_TO_REFUSE_RESENT;
        Ok(false)
    }

    fn on_failed_start(&mut self, id: u32, end: WorkerExit) -> io::Result<()> {
        if self.device.is_none() || matches!(self.ownership, MountOwnership::AwaitingLock) {
            return Err(io::Error::other(end.reason));
        }
        self.on_failed_take_over(id, &end)
    }

    fn on_failed_take_over(&mut self, id: u32, end: &WorkerExit) -> io::Result<()> {
        if self.outage.as_mut().is_none_or(|vacancy| vacancy.on_failure(&end.reason)) {
            tracing::error!(why = %end.reason, "a new worker cannot take this mount over");
        }
        self.count_failure(id, end)
    }

    /// Counts a crash, and fails after too many. A failed restart does not count: the mount continues with
    /// the previous executable.
    fn count_failure(&mut self, id: u32, end: &WorkerExit) -> io::Result<()> {
        if self.restart.as_ref().is_some_and(|restart| restart.worker_pid == id) {
            self.fail_restart(&format!("the new worker cannot take over: {}", end.reason));
        } else if end.is_crash() {
            self.crashes.push_back(Instant::now());
        }
        match self.recent_crashes() {
            CRASHES_TO_END_MOUNT.. => Err(io::Error::other(format!(
                "{CRASHES_TO_END_MOUNT} workers have failed within a minute: {}",
                end.reason
            ))),
            _ => Ok(()),
        }
    }

    fn recent_crashes(&mut self) -> usize {
        self.crashes.retain(|at| at.elapsed() < CRASH_WINDOW);
        self.crashes.len()
    }

    /// Starts or activates the next worker while none is serving.
    fn activate_next_worker(&mut self) -> io::Result<()> {
        if self.device.as_ref().is_some_and(FuseDevice::has_ended) || self.is_stopping {
            return Err(io::Error::other(
                "the mount has ended without a worker, so unsaved changes may be lost",
            ));
        }

        let wait = self.config.worker_timeout.max(READY_TIMEOUT);
        match self.outage.as_mut().map_or(OutageAction::Nothing, |vacancy| vacancy.next_action(wait)) {
            OutageAction::Nothing => {}
            OutageAction::RefuseCalls => self.device.iter().try_for_each(FuseDevice::refuse_waiting)?,
            OutageAction::EndMount(why) => return Err(io::Error::other(why)),
        }

        let is_own = matches!(self.ownership, MountOwnership::Owned);
        if let Some(StandbyWorker { process, .. }) = self.standby.take_if(|next| next.is_ready && is_own) {
            if let Some(identity) = process.identity() {
                crate::journal::set_last_worker(&self.journal, identity)?;
            }
            process.send(if self.refuses_resent { link::SERVE_ONLY_NEW } else { link::SERVE }, &[]);
            self.serving = Some(process);
        } else if self.standby.is_none()
            && self.outage.as_ref().is_none_or(WorkerOutage::may_start_worker)
            && let Err(error) = self.start_standby(false)
        {
            // The machine may lack memory for a moment.
            tracing::error!(%error, "cannot start a worker for this mount; trying again");
        }
        Ok(())
    }
}
