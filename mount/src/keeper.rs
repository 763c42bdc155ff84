//! The process that outlives the workers of a mount. It holds the connection to the kernel and the journal, replaces a worker that
//! has ended, and replaces one on request. It sends no request to the mount, or to a server. It imports only `link`, `kernel`
//! and `journal`.
//!
//! At most one worker serves. The next one gets ready beside it, and takes over only after the old worker has exited. That also holds
//! if the two have different keepers (`custody`).

pub(crate) mod alone;
pub(crate) mod control;
pub(crate) mod custody;
mod environment;
mod process;
mod sentinel;
mod vacancy;

use crate::kernel::connection::Device;
use crate::link::{self, Message};
use control::Asker;
use custody::{Connection, Custody, Departure, Wish};
use process::{End, ForeignWorker, WorkerProcess};
use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use vacancy::{Due, Vacancy};

/// Interval at which the keeper polls its workers. No event reports a stuck worker.
const POLL_IDLE: Duration = Duration::from_millis(200);
const POLL_WHILE_ENDING: Duration = Duration::from_millis(1);
/// Interval between attempts to acquire the mount from another keeper, whose hand-over can take long.
const ACQUIRE_EVERY: Duration = Duration::from_millis(20);
/// A restart fails if the new worker is not ready within this time.
const READY_WITHIN: Duration = Duration::from_secs(10);
/// A restart fails if the new worker is not serving within this time. The old worker refuses the hand-over
/// sooner, unless it hangs.
const RESTARTED_WITHIN: Duration = Duration::from_secs(75);
/// Window in which crashes are counted. At the first threshold below, resent requests are refused; at the
/// second, the mount ends.
const CRASHES_COUNT_FOR: Duration = Duration::from_secs(60);
const CRASHES_TO_REFUSE: usize = 2;
const CRASHES_TO_END: usize = 5;

/// The configuration of a keeper.
pub struct Plan {
    /// The mount point: an absolute path without links.
    pub point: PathBuf,
    /// The executable that the workers run.
    pub program: PathBuf,
    /// The command line of a worker, beginning with its name.
    pub arguments: Vec<OsString>,
    /// The mount ends when it has had no worker for this long, unless the last one has handed it over.
    pub wait: Duration,
}

enum Event {
    /// A message of the worker with this process id; `None` after the last one.
    Heard(u32, Option<Message>),
    Restart(Asker),
    SendFiles,
    Stop,
}

/// A worker that does not serve yet.
struct Next {
    process: WorkerProcess,
    started: Instant,
    is_ready: bool,
}

struct Restart {
    asker: Asker,
    /// The process id of the new worker.
    worker: u32,
    began: Instant,
}

/// Whether a keeper may let a worker serve.
enum Tenure {
    /// Another keeper may still own the mount.
    Awaited,
    /// The mount is acquired, but the previous keeper's last worker must exit first.
    Inherited(Option<ForeignWorker>),
    Own,
}

struct Keeper<'a> {
    plan: Plan,
    /// Changes to the environment of workers that take the mount over.
    environment: environment::Changes,
    custody: &'a mut dyn Custody,
    tenure: Tenure,
    events: Sender<Event>,
    journal: File,
    /// `None` until the first worker has mounted, and for good if the kernel cannot resend requests.
    device: Option<Device>,
    is_mounted: bool,
    /// The program of the last worker that has served. An upgrade puts a new one at the path in the plan.
    proven: File,
    serving: Option<WorkerProcess>,
    next: Option<Next>,
    /// Retired workers that have not exited yet.
    former: Vec<WorkerProcess>,
    restart: Option<Restart>,
    vacancy: Option<Vacancy>,
    crashes: VecDeque<Instant>,
    /// Whether a waiting request may have caused the last crashes.
    suspects_requests: bool,
    sends_files: bool,
    is_stopping: bool,
}

/// Keeps a mount until it ends, or until `mount_lock` commands a hand-over to another keeper. With a
/// `connection`, this continues another keeper's mount; otherwise a worker mounts. The workers die with the
/// calling thread.
///
/// # Errors
/// The first worker cannot mount or take over, the last one cannot flush everything, or no worker can serve
/// any more. If this keeper had acquired the mount, the mount has ended.
pub fn keep_in_custody(
    plan: Plan,
    connection: Option<Connection>,
    custody: &mut dyn Custody,
) -> io::Result<Departure> {
    let program = File::open(&plan.program)?;
    let (events, received) = channel();
    Keeper::keep(plan, program, connection, custody, events, received)
}

impl<'a> Keeper<'a> {
    fn keep(
        plan: Plan,
        program: File,
        connection: Option<Connection>,
        custody: &'a mut dyn Custody,
        events: Sender<Event>,
        received: Receiver<Event>,
    ) -> io::Result<Departure> {
        let (tenure, journal, device) = match connection {
            Some(Connection { journal, device }) => (Tenure::Awaited, journal, Some(device)),
            None => (Tenure::Own, crate::journal::new_file()?, None),
        };
        let mut keeper = Keeper {
            environment: environment::without_mount(&plan.point),
            plan,
            custody,
            tenure,
            events,
            journal,
            is_mounted: device.is_some(),
            device,
            proven: program,
            serving: None,
            next: None,
            former: vec![],
            restart: None,
            vacancy: None,
            crashes: VecDeque::new(),
            suspects_requests: false,
            sends_files: false,
            is_stopping: false,
        };
        let kept = keeper.run(&received);
        let workers = keeper.next.map(|next| next.process).into_iter().chain(keeper.serving);
        workers.chain(keeper.former).for_each(WorkerProcess::dismiss);
        let goes_on = matches!(keeper.tenure, Tenure::Awaited) || matches!(kept, Ok(Departure::Left));
        if let Some(device) = keeper.device.filter(|_| !goes_on) {
            device.abandon()?;
        }
        kept
    }

    fn run(&mut self, events: &Receiver<Event>) -> io::Result<Departure> {
        self.start_next(false)?;
        loop {
            match events.recv_timeout(self.pause()).ok() {
                Some(Event::Heard(id, message)) => self.on_message(id, message)?,
                Some(Event::Restart(asker)) => self.begin_restart(asker),
                Some(Event::SendFiles) => {
                    self.sends_files = true;
                    self.serving.iter().for_each(|worker| worker.tell(link::SEND_FILES, &[]));
                }
                Some(Event::Stop) => self.stop(),
                None => {}
            }
            let wish = self.custody.wish();
            match (wish, &self.tenure) {
                (Wish::Keep, _) => {}
                (_, Tenure::Awaited) => return Ok(Departure::Left),
                (Wish::Stop, _) => self.stop(),
                (Wish::Leave, _) => self.serving.iter_mut().for_each(WorkerProcess::ask_to_hand_over),
            }
            if let Some(departure) = self.advance(wish)? {
                return Ok(departure);
            }
        }
    }

    /// The time until the keeper next polls its workers.
    fn pause(&mut self) -> Duration {
        let is_ending = self.workers().any(|worker| worker.is_ending());
        match self.tenure {
            Tenure::Inherited(_) => POLL_WHILE_ENDING,
            _ if is_ending => POLL_WHILE_ENDING,
            Tenure::Awaited if self.next.as_ref().is_some_and(|next| next.is_ready) => ACQUIRE_EVERY,
            _ => POLL_IDLE,
        }
    }

    fn stop(&mut self) {
        if !std::mem::replace(&mut self.is_stopping, true) {
            self.serving.iter().for_each(|worker| worker.tell(link::STOP, &[]));
        }
    }

    fn workers(&mut self) -> impl Iterator<Item = &mut WorkerProcess> {
        self.serving.iter_mut().chain(self.next.iter_mut().map(|next| &mut next.process))
    }

    /// Starts a worker from the installed executable for an upgrade, and otherwise from the last executable
    /// that has served.
    fn start_next(&mut self, is_upgrade: bool) -> io::Result<u32> {
        let proven = PathBuf::from(format!("/proc/self/fd/{}", self.proven.as_raw_fd()));
        let (binary, events) = (if is_upgrade { &self.plan.program } else { &proven }, self.events.clone());
        let heard = move |id, message| drop(events.send(Event::Heard(id, message)));
        let environment = if self.is_mounted { &self.environment } else { &vec![] };
        let process = WorkerProcess::start(binary, &self.plan.arguments, environment, heard)?;
        let files: Vec<_> = [self.journal.as_fd()]
            .into_iter()
            .chain(self.device.iter().map(|device| device.0.as_fd()))
            .collect();
        process.tell(link::BEGIN, &files);
        Ok(self.next.insert(Next { process, started: Instant::now(), is_ready: false }).process.id())
    }

    fn begin_restart(&mut self, asker: Asker) {
        let started = match () {
            () if self.device.is_none() => {
                Err("that needs Linux 6.9 or later: unmount and mount again".into())
            }
            // Anyone with write access to the cluster could replace the executable.
            () if self.plan.program.starts_with(&self.plan.point) => {
                Err(format!("the mount hides {}", self.plan.program.display()))
            }
            () if self.restart.is_some() => Err("another restart is in progress".into()),
            () if self.serving.as_ref().is_some_and(WorkerProcess::is_stopped) => {
                Err(self.silence_of_worker())
            }
            () if self.vacancy.is_some() => {
                Err("its worker has ended, and the next one waits for the masters".into())
            }
            () => self
                .start_next(true)
                .map_err(|error| format!("cannot run {}: {error}", self.plan.program.display())),
        };
        match started {
            Ok(worker) => self.restart = Some(Restart { asker, worker, began: Instant::now() }),
            Err(why) => asker.answer(Err(why)),
        }
    }

    /// The message for a stalled restart: its cause and the remedy.
    fn silence_of_worker(&self) -> String {
        match self.serving.as_ref().filter(|_| self.vacancy.is_none()).map(WorkerProcess::id) {
            Some(pid) => format!(
                "its worker is stopped or hangs: `kill -CONT {pid}` lets it go on, and `kill -9 {pid}` replaces it without saving"
            ),
            None => "the new worker waits for the masters; the mount goes on when they answer".into(),
        }
    }

    /// Aborts the restart in progress, if any, and stops its new worker.
    fn fail_restart(&mut self, why: &str) {
        let Some(Restart { asker, worker, .. }) = self.restart.take() else { return };
        asker.answer(Err(why.into()));
        if let Some(Next { mut process, is_ready, .. }) =
            self.next.take_if(|next| next.process.id() == worker)
        {
            if is_ready {
                process.tell(link::STOP, &[])
            } else {
                process.kill()
            }
            self.former.push(process);
        }
    }

    fn on_message(&mut self, id: u32, message: Option<Message>) -> io::Result<()> {
        let Some(worker) = self.workers().find(|worker| worker.id() == id) else { return Ok(()) };
        let Some(Message { code, text, mut files }) = message else {
            worker.on_silence();
            return Ok(());
        };
        match code {
            link::FAILED => worker.on_error(text),
            link::REFUSED => {
                worker.on_refusal();
                if self.restart.is_none() {
                    tracing::warn!(why = %text, "the worker of this mount cannot hand it over");
                }
                self.fail_restart(&text);
            }
            link::READY => {
                if !std::mem::replace(&mut self.is_mounted, true) {
                    self.device = files.pop().map(Device);
                    self.announce()?;
                }
                self.next.iter_mut().for_each(|next| next.is_ready = true);
                self.serving.iter_mut().for_each(WorkerProcess::ask_to_hand_over);
            }
            link::SERVING => self.on_serving(id),
            _ => {}
        }
        Ok(())
    }

    fn announce(&mut self) -> io::Result<()> {
        let copy = |device: &Device| {
            io::Result::Ok(Connection::from([self.journal.try_clone()?.into(), device.0.try_clone()?]))
        };
        self.custody.on_mounted(self.device.as_ref().map(copy).transpose()?)
    }

    fn on_serving(&mut self, id: u32) {
        let Some(worker) = self.serving.as_mut().filter(|worker| worker.id() == id) else { return };
        worker.on_serving();
        self.vacancy = None;
        if let Some(binary) = worker.binary() {
            self.proven = binary;
        }
        if self.sends_files {
            worker.tell(link::SEND_FILES, &[]);
        }
        if let Some(restart) = self.restart.take_if(|restart| restart.worker == id) {
            restart.asker.answer(Ok(self.plan.program.display().to_string()));
        }
        self.custody.on_serving();
    }

    /// Handles exited workers and timeouts. Returns an exit reason when the keeper is done.
    fn advance(&mut self, wish: Wish) -> io::Result<Option<Departure>> {
        self.former.retain_mut(|worker| worker.end().is_none_or(|end| end.status.is_none()));
        if let Some(end) = self.serving.as_mut().and_then(WorkerProcess::end) {
            let worker = self.serving.take().expect("it has just ended");
            if self.on_end(worker, &end)? {
                return if end.status.is_some_and(|status| status.success()) {
                    Ok(Some(Departure::Ended))
                } else {
                    Err(io::Error::other(end.why))
                };
            }
        }
        if let Some(end) = self.next.as_mut().and_then(|next| next.process.end()) {
            let worker = self.next.take().expect("it has just ended").process;
            self.on_failed_start(worker.id(), end)?;
        }
        let is_late = |next: &Next| !next.is_ready && next.started.elapsed() > READY_WITHIN;
        if self.next.as_ref().is_some_and(is_late) {
            self.fail_restart(&format!(
                "the new worker has not reached the masters within {} s",
                READY_WITHIN.as_secs()
            ));
        }
        if self.restart.as_ref().is_some_and(|restart| restart.began.elapsed() > RESTARTED_WITHIN) {
            self.fail_restart(&self.silence_of_worker());
        }
        if self.serving.is_some() {
            return Ok(None);
        }
        if wish == Wish::Leave && self.device.is_some() {
            return Ok(Some(Departure::Left));
        }
        self.inherit()?;
        self.fill_vacancy().map(|()| None)
    }

    /// Acquires another keeper's mount, and becomes its owner once that keeper's last worker has exited.
    fn inherit(&mut self) -> io::Result<()> {
        let is_ready = self.next.as_ref().is_some_and(|next| next.is_ready);
        if matches!(self.tenure, Tenure::Awaited) && self.custody.acquire(is_ready) {
            self.tenure =
                Tenure::Inherited(crate::journal::last_worker(&self.journal).map(ForeignWorker::new));
            self.vacancy = Some(Vacancy::new(false));
            self.announce()?;
        }
        if let Tenure::Inherited(worker) = &mut self.tenure
            && worker.as_mut().is_none_or(ForeignWorker::has_ended)
        {
            self.tenure = Tenure::Own;
            self.device.iter().try_for_each(Device::resend)?;
        }
        Ok(())
    }

    /// Handles the exit of the serving worker. Returns whether the mount ends with it.
    fn on_end(&mut self, worker: WorkerProcess, end: &End) -> io::Result<bool> {
        let id = worker.id();
        self.former.push(worker);
        let Some(device) = self.device.as_ref().filter(|device| !self.is_stopping && !device.has_ended())
        else {
            return Ok(true);
        };
        // Requeue the requests at once, since programs can be killed only while their requests are queued.
        if let Err(error) = device.resend() {
            return if device.has_ended() { Ok(true) } else { Err(error) };
        }
        let is_planned = end.status.is_some_and(|status| status.success());
        self.vacancy.get_or_insert_with(|| Vacancy::new(is_planned));
        if end.has_declined() {
            return self.on_failed_take_over(id, end).map(|()| false);
        }
        if !is_planned {
            tracing::error!(why = %end.why, "the worker of this mount has ended; another one takes over");
        }
        self.count_failure(id, end)?;
        self.suspects_requests = end.is_crash() && self.recent_crashes() >= CRASHES_TO_REFUSE;
        Ok(false)
    }

    fn on_failed_start(&mut self, id: u32, end: End) -> io::Result<()> {
        if self.device.is_none() || matches!(self.tenure, Tenure::Awaited) {
            return Err(io::Error::other(end.why));
        }
        self.on_failed_take_over(id, &end)
    }

    fn on_failed_take_over(&mut self, id: u32, end: &End) -> io::Result<()> {
        if self.vacancy.as_mut().is_none_or(|vacancy| vacancy.on_failure(&end.why)) {
            tracing::error!(why = %end.why, "a new worker cannot take this mount over");
        }
        self.count_failure(id, end)
    }

    /// Counts a crash, and fails after too many. A failed restart does not count: the mount continues with
    /// the previous executable.
    fn count_failure(&mut self, id: u32, end: &End) -> io::Result<()> {
        if self.restart.as_ref().is_some_and(|restart| restart.worker == id) {
            self.fail_restart(&format!("the new worker cannot take over: {}", end.why));
        } else if end.is_crash() {
            self.crashes.push_back(Instant::now());
        }
        match self.recent_crashes() {
            CRASHES_TO_END.. => Err(io::Error::other(format!(
                "{CRASHES_TO_END} workers have failed within a minute: {}",
                end.why
            ))),
            _ => Ok(()),
        }
    }

    fn recent_crashes(&mut self) -> usize {
        self.crashes.retain(|at| at.elapsed() < CRASHES_COUNT_FOR);
        self.crashes.len()
    }

    /// Starts or activates the next worker while none is serving.
    fn fill_vacancy(&mut self) -> io::Result<()> {
        if self.device.as_ref().is_some_and(Device::has_ended) || self.is_stopping {
            return Err(io::Error::other(
                "the mount has ended without a worker, so unsaved changes may be lost",
            ));
        }
        let wait = self.plan.wait.max(READY_WITHIN);
        match self.vacancy.as_mut().map_or(Due::Nothing, |vacancy| vacancy.due(wait)) {
            Due::Nothing => {}
            Due::RefuseCalls => self.device.iter().try_for_each(Device::refuse_waiting)?,
            Due::End(why) => return Err(io::Error::other(why)),
        }
        let is_own = matches!(self.tenure, Tenure::Own);
        if let Some(Next { process, .. }) = self.next.take_if(|next| next.is_ready && is_own) {
            if let Some(identity) = process.identity() {
                crate::journal::set_last_worker(&self.journal, identity)?;
            }
            process.tell(if self.suspects_requests { link::SERVE_ONLY_NEW } else { link::SERVE }, &[]);
            self.serving = Some(process);
        } else if self.next.is_none()
            && self.vacancy.as_ref().is_none_or(Vacancy::may_start_worker)
            && let Err(error) = self.start_next(false)
        {
            // The machine may lack memory for a moment.
            tracing::error!(%error, "cannot start a worker for this mount; trying again");
        }
        Ok(())
    }
}
