//! The process that outlives the workers of a mount. It holds the connection to the kernel and the journal, replaces a worker that
//! has ended, and replaces one on request. It sends no request to the mount, or to a server. It imports only `link`, `kernel`
//! and `journal`.
//!
//! At most one worker serves. The next one gets ready beside it, and takes over only when that one has ended.

pub(crate) mod control;
mod process;

use crate::kernel::connection::Device;
use crate::kernel::unmounter::Unmounter;
use crate::link::{self, Message};
use control::Asker;
use process::{End, WorkerProcess};
use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// How often the keeper looks at its workers: usually, and while one of them is ending. Nothing tells it of a worker that is stuck.
const LOOK_EVERY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(1));
/// A restart fails if the new worker is not ready within this time.
const READY_WITHIN: Duration = Duration::from_secs(10);
/// Crashes count for this long. After so many, resent requests are refused, and after so many the mount ends.
const CRASHES_COUNT_FOR: Duration = Duration::from_secs(60);
const CRASHES_TO_REFUSE: usize = 2;
const CRASHES_TO_END: usize = 5;

/// What a keeper is to do.
pub struct Plan {
    /// The mount point: an absolute path without links.
    pub point: PathBuf,
    /// The command line of a worker, beginning with its name.
    pub arguments: Vec<OsString>,
    /// The mount ends when it has had no worker for this long.
    pub wait: Duration,
}

enum Event {
    /// A message of the worker with this process id; `None` after the last one.
    Heard(u32, Option<Message>),
    Restart(Asker),
    SendFiles,
    Stop,
}

/// Ends a mount from another thread of its keeper.
pub struct Mounted {
    unmounter: Arc<Unmounter>,
    events: Sender<Event>,
}

impl Mounted {
    /// Frees the directory. Programs can go on with the files that they have open, and what they write is sent soon.
    ///
    /// # Errors
    /// Another file system hides this one, or the kernel refuses.
    pub fn unmount(&self) -> io::Result<()> {
        let _ = self.events.send(Event::SendFiles);
        self.unmounter.unmount()
    }

    /// Ends the mount when written data is saved, although programs have files open.
    pub fn stop(&self) {
        let _ = self.events.send(Event::Stop);
    }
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
}

struct Keeper {
    plan: Plan,
    events: Sender<Event>,
    journal: File,
    /// `None` until the first worker has mounted, and for good if the kernel cannot resend requests.
    device: Option<Device>,
    unmounter: Option<Arc<Unmounter>>,
    /// Where an upgrade puts the new program, and the program of the last worker that has served.
    installed: PathBuf,
    proven: File,
    serving: Option<WorkerProcess>,
    next: Option<Next>,
    /// Workers that are of no more use, until they have ended.
    former: Vec<WorkerProcess>,
    restart: Option<Restart>,
    /// Since when no worker has served.
    vacant_since: Option<Instant>,
    crashes: VecDeque<Instant>,
    /// Whether a waiting request may have caused the last crashes.
    suspects_requests: bool,
    sends_files: bool,
    is_stopping: bool,
}

/// Has a worker mount, and keeps the mount until it ends. Calls `mounted` when the first worker serves. Must be called on the
/// main thread.
///
/// # Errors
/// The first worker cannot mount, the last one cannot save everything, or none can serve any more.
pub fn keep(plan: Plan, mounted: impl FnOnce(Mounted)) -> io::Result<()> {
    let (events, received) = channel();
    let mut keeper = Keeper {
        plan,
        events,
        journal: crate::journal::new_file()?,
        device: None,
        unmounter: None,
        installed: std::env::current_exe()?,
        proven: File::open("/proc/self/exe")?,
        serving: None,
        next: None,
        former: vec![],
        restart: None,
        vacant_since: None,
        crashes: VecDeque::new(),
        suspects_requests: false,
        sends_files: false,
        is_stopping: false,
    };
    let kept = keeper.run(&received, mounted);
    keeper
        .next
        .take()
        .into_iter()
        .map(|next| next.process)
        .chain(keeper.serving)
        .for_each(|mut worker| worker.kill());
    if let Some(device) = keeper.device.filter(|device| !device.has_ended()) {
        device
            .resend()
            .and_then(|()| device.refuse_all())
            .or_else(|error| if device.has_ended() { Ok(()) } else { Err(error) })?;
    }
    kept
}

impl Keeper {
    fn run(&mut self, events: &Receiver<Event>, mounted: impl FnOnce(Mounted)) -> io::Result<()> {
        let mut mounted = Some(mounted);
        self.start_next(false)?;
        loop {
            let is_ending = self.workers().any(|worker| worker.is_ending());
            match events.recv_timeout(if is_ending { LOOK_EVERY.1 } else { LOOK_EVERY.0 }).ok() {
                Some(Event::Heard(id, Some(message))) if message.code == link::SERVING => {
                    self.on_serving(id);
                    let unmounter = self.unmounter.clone().expect("it was ready");
                    mounted.take().into_iter().for_each(|tell| {
                        tell(Mounted { unmounter: unmounter.clone(), events: self.events.clone() })
                    });
                }
                Some(Event::Heard(id, message)) => self.on_message(id, message)?,
                Some(Event::Restart(asker)) => self.begin_restart(asker),
                Some(Event::SendFiles) => {
                    self.sends_files = true;
                    self.serving.iter().for_each(|worker| worker.tell(link::SEND_FILES, &[]));
                }
                Some(Event::Stop) => {
                    self.is_stopping = true;
                    self.serving.iter().for_each(|worker| worker.tell(link::STOP, &[]));
                }
                None => {}
            }
            if self.advance()? {
                return Ok(());
            }
        }
    }

    fn workers(&mut self) -> impl Iterator<Item = &mut WorkerProcess> {
        self.serving.iter_mut().chain(self.next.iter_mut().map(|next| &mut next.process))
    }

    /// Starts a worker from the installed program, or from the one that has served.
    fn start_next(&mut self, is_upgrade: bool) -> io::Result<u32> {
        let proven = PathBuf::from(format!("/proc/self/fd/{}", self.proven.as_raw_fd()));
        let (binary, events) = (if is_upgrade { &self.installed } else { &proven }, self.events.clone());
        let heard = move |id, message| drop(events.send(Event::Heard(id, message)));
        let process = WorkerProcess::start(binary, &self.plan.arguments, heard)?;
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
            // Those who can write to the cluster would choose what runs.
            () if self.installed.starts_with(&self.plan.point) => {
                Err(format!("the mount hides {}", self.installed.display()))
            }
            () if self.restart.is_some() => Err("another restart is in progress".into()),
            () if self.vacant_since.is_some() => {
                Err("its worker has ended, and the next one waits for the masters".into())
            }
            () => self
                .start_next(true)
                .map_err(|error| format!("cannot run {}: {error}", self.installed.display())),
        };
        match started {
            Ok(worker) => self.restart = Some(Restart { asker, worker }),
            Err(why) => asker.answer(Err(why)),
        }
    }

    /// Gives the restart up, if there is one, and with it the worker that was to take over.
    fn fail_restart(&mut self, why: &str) {
        let Some(Restart { asker, worker }) = self.restart.take() else { return };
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
            link::REFUSED => self.fail_restart(&text),
            link::READY => {
                if self.unmounter.is_none() {
                    self.device = files.pop().map(Device);
                    self.on_mounted()?;
                }
                self.next.iter_mut().for_each(|next| next.is_ready = true);
                self.serving.iter().for_each(|worker| worker.tell(link::HAND_OVER, &[]));
            }
            _ => {}
        }
        Ok(())
    }

    fn on_mounted(&mut self) -> io::Result<()> {
        let (unmounter, events) = (Unmounter::new(&self.plan.point)?, self.events.clone());
        if let Err(error) =
            control::listen(unmounter.device(), move |asker| drop(events.send(Event::Restart(asker))))
        {
            tracing::warn!(%error, "cannot listen for `cairn mount --restart`");
        }
        self.unmounter = Some(Arc::new(unmounter));
        Ok(())
    }

    fn on_serving(&mut self, id: u32) {
        let Some(worker) = self.serving.as_ref().filter(|worker| worker.id() == id) else { return };
        self.vacant_since = None;
        if let Some(binary) = worker.binary() {
            self.proven = binary;
        }
        if self.sends_files {
            worker.tell(link::SEND_FILES, &[]);
        }
        if let Some(restart) = self.restart.take_if(|restart| restart.worker == id) {
            restart.asker.answer(Ok(self.installed.display().to_string()));
        }
    }

    /// Takes the steps that are due. Returns whether the mount has ended.
    fn advance(&mut self) -> io::Result<bool> {
        self.former.retain_mut(|worker| worker.end().is_none_or(|end| end.status.is_none()));
        if let Some(end) = self.serving.as_mut().and_then(WorkerProcess::end) {
            let worker = self.serving.take().expect("it has just ended");
            if self.on_end(worker, &end)? {
                return if end.status.is_some_and(|status| status.success()) {
                    Ok(true)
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
        if self.serving.is_none() { self.fill_vacancy() } else { Ok(false) }
    }

    /// The worker that has served has ended. Returns whether the mount ends with it.
    fn on_end(&mut self, worker: WorkerProcess, end: &End) -> io::Result<bool> {
        let id = worker.id();
        self.former.push(worker);
        let Some(device) = self.device.as_ref().filter(|device| !self.is_stopping && !device.has_ended())
        else {
            return Ok(true);
        };
        // At once, since programs can be killed only while their requests are queued.
        if let Err(error) = device.resend() {
            return if device.has_ended() { Ok(true) } else { Err(error) };
        }
        self.vacant_since.get_or_insert_with(Instant::now);
        if end.status.is_none_or(|status| !status.success()) {
            tracing::error!(why = %end.why, "the worker of this mount has ended; another one takes over");
        }
        self.count_failure(id, end)?;
        self.suspects_requests = end.is_crash() && self.recent_crashes() >= CRASHES_TO_REFUSE;
        Ok(false)
    }

    fn on_failed_start(&mut self, id: u32, end: End) -> io::Result<()> {
        if self.device.is_none() {
            return Err(io::Error::other(end.why));
        }
        tracing::error!(why = %end.why, "a new worker cannot take this mount over");
        self.count_failure(id, &end)
    }

    /// A program that fails in a restart does not count: the mount goes on with the one that has served.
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

    /// No worker serves. Returns whether the mount has ended.
    fn fill_vacancy(&mut self) -> io::Result<bool> {
        if self.device.as_ref().is_some_and(Device::has_ended) || self.is_stopping {
            return Err(io::Error::other(
                "the mount has ended without a worker, so unsaved changes may be lost",
            ));
        }
        if self.vacant_since.is_some_and(|since| since.elapsed() > self.plan.wait.max(READY_WITHIN)) {
            return Err(io::Error::other(
                "its worker has ended, and no other has reached the masters in time",
            ));
        }
        if let Some(Next { process, .. }) = self.next.take_if(|next| next.is_ready) {
            process.tell(if self.suspects_requests { link::SERVE_ONLY_NEW } else { link::SERVE }, &[]);
            self.serving = Some(process);
        } else if self.next.is_none()
            && let Err(error) = self.start_next(false)
        {
            // The machine may lack memory for a moment.
            tracing::error!(%error, "cannot start a worker for this mount; trying again");
        }
        Ok(false)
    }
}
