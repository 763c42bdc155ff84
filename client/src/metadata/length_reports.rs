//! Reports lengths and times of written files to the masters. The data is durable and can be read without
//! that. So a length is reported a little later, together with those of other files. A program that closes a
//! file waits until its time is reported (`OpenFile::report`), together with those of others.

use crate::masters::Masters;
use crate::support::boot_time::boot_time;
use crate::{Attr, Error, FileKind, Result};
use common::wire::client_master::{DESCRIBED, Mutation, OVERWRITING_MS, REPORT_FILES_MAX, WriteReport};
use common::{FileId, Span, Time};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

/// How long reports wait for others.
const GATHER: Duration = Duration::from_millis(20);
/// The same while records are appended one after another. Each report is an entry in the log of the masters.
pub(crate) const GATHER_APPENDS: Duration = Duration::from_secs(1);
/// How long a client relies on the masters' answer to `Overwriting`. Its clock may be slower than theirs.
const OVERWRITING_TRUSTED: Span = Span::from_ms(OVERWRITING_MS * 9 / 10);
/// Pause after a failed report.
const AGAIN: Duration = Duration::from_secs(1);
/// How long reported times are remembered. An older answer of the masters may still arrive within this time.
const REMEMBERED: Duration = Duration::from_secs(2);
/// Longest wait of a program that closes a file while the masters do not answer. An election takes less.
const PATIENCE: Duration = Duration::from_secs(3);
/// Maximum number of files with an outstanding report. Above it, writers wait.
const FILES_MAX: usize = 8 * REPORT_FILES_MAX;

/// Nanoseconds since 1970, as in reports; 0 for earlier times.
pub(crate) fn nanos(time: SystemTime) -> i64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

/// Whether `Client::begin_write` must come before a write to this file.
pub(crate) fn is_described(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.device & DESCRIBED != 0
}

/// The reports of a client.
pub(crate) struct Reports {
    masters: Arc<Masters>,
    state: Mutex<State>,
    /// Held while reports are being sent.
    sending: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    waiting: HashMap<FileId, WriteReport>,
    /// Reported times, and when the masters confirmed them; `None` while the report is being sent.
    sent_times: HashMap<FileId, (i64, Option<Instant>)>,
    /// Files that may be overwritten without a report until this time, by `boot_time`. The masters count their next report
    /// as the last one.
    overwriting: HashMap<FileId, Time>,
    /// When the last report of a file was created.
    made: HashMap<FileId, Instant>,
    /// When a task will send the waiting reports.
    due: Option<Instant>,
    /// Since when a report to the masters has been unanswered.
    unanswered: Option<Instant>,
}

impl State {
    fn take(&mut self) -> Vec<WriteReport> {
        let now = Instant::now();
        self.sent_times.retain(|_, (_, at)| at.is_none_or(|at| now.duration_since(at) < REMEMBERED));
        self.overwriting.retain(|_, until| *until > boot_time());
        self.made.retain(|_, at| now.duration_since(*at) < REMEMBERED);
        let files: Vec<FileId> = self.waiting.keys().copied().take(REPORT_FILES_MAX).collect();
        let reports: Vec<WriteReport> = files.iter().filter_map(|file| self.waiting.remove(file)).collect();
        for report in reports.iter().filter(|report| report.mtime_ns.is_some()) {
            self.overwriting.remove(&report.file);
        }
        // Entered here at once, so that the times can always be found.
        self.sent_times.extend(reports.iter().filter_map(|r| Some((r.file, (r.mtime_ns?, None)))));
        reports
    }

    /// Records that the masters have confirmed these reports.
    fn on_confirmed(&mut self, reports: &[WriteReport]) {
        let now = Instant::now();
        self.unanswered = None;
        for report in reports {
            if let Some((_, at)) = self.sent_times.get_mut(&report.file) {
                *at = Some(now);
            }
        }
    }

    fn put_back(&mut self, reports: Vec<WriteReport>) {
        for report in reports {
            self.waiting.entry(report.file).or_insert(report);
        }
    }
}

impl Reports {
    pub fn new(masters: Arc<Masters>) -> Reports {
        Reports { masters, state: Mutex::default(), sending: Default::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("never poisoned")
    }

    /// Queues a report, which is sent a little later.
    pub async fn queue(self: &Arc<Self>, report: WriteReport) {
        self.queue_within(GATHER, report).await;
    }

    /// Queues a report, which is sent within this time.
    pub async fn queue_within(self: &Arc<Self>, wait: Duration, report: WriteReport) {
        let (now, is_due, is_full) = {
            let (mut reports, now) = (self.state(), Instant::now());
            reports.made.insert(report.file, now);
            if report.mtime_ns.is_some() {
                // Writes from now on are not part of this report, and need one of their own.
                reports.overwriting.remove(&report.file);
            }
            reports.waiting.insert(report.file, report);
            let is_due = reports.due.is_some_and(|due| due <= now + wait);
            if !is_due {
                reports.due = Some(now + wait);
            }
            (now, is_due, reports.waiting.len() >= FILES_MAX)
        };
        if !is_due {
            let reports = self.clone();
            tokio::spawn(async move { reports.send_at(now + wait).await });
        }
        if is_full {
            // After an error, a background task tries again.
            let _ = self.send().await;
        }
    }

    /// Sends the waiting reports at this time, unless another task does that earlier.
    async fn send_at(self: &Arc<Self>, mut due: Instant) {
        loop {
            tokio::time::sleep_until(due.into()).await;
            if self.state().due != Some(due) {
                return;
            }
            // Later reports have a time of their own.
            self.state().due = None;
            let Err(error) = self.send().await else { return };
            tracing::warn!(%error, "cannot report file lengths and times to the masters; trying again");
            due = Instant::now() + AGAIN;
            let mut reports = self.state();
            if reports.due.is_some_and(|earlier| earlier <= due) {
                return;
            }
            reports.due = Some(due);
        }
    }

    /// Waits until the masters have all earlier reports, but not longer than `PATIENCE` if they do not
    /// answer, however many callers wait one after another. A background task sends the reports in any case.
    pub async fn send_with_patience(self: &Arc<Self>) {
        let silent = self.state().unanswered.map_or(Duration::ZERO, |since| since.elapsed());
        let patience = PATIENCE.saturating_sub(silent);
        if !patience.is_zero() {
            let _ = self.masters.within(patience, self.send()).await;
        }
    }

    /// See `Client::send_reports`.
    pub async fn send(self: &Arc<Self>) -> Result<()> {
        // This runs as a task of its own, because it must not be cancelled between taking reports and putting
        // them back.
        let reports = self.clone();
        let sent = tokio::spawn(async move { reports.send_all().await });
        sent.await.unwrap_or(Err(Error::Unexpected("report writes")))
    }

    async fn send_all(&self) -> Result<()> {
        let _alone = self.sending.lock().await;
        loop {
            let reports = self.state().take();
            if reports.is_empty() {
                return Ok(());
            }
            self.state().unanswered.get_or_insert_with(Instant::now);
            match self.masters.mutate(Mutation::ReportWrites { files: reports.clone() }).await {
                // A refusal is final: a retry would be refused again.
                Ok(_) | Err(Error::Refused(_)) => self.state().on_confirmed(&reports),
                Err(error) => {
                    self.state().put_back(reports);
                    return Err(error);
                }
            }
        }
    }

    /// Has the masters drop the content tag and the metadata of an object, before its data changes. A report
    /// afterwards would leave them with the wrong data for a while, and for ever if this client dies.
    pub async fn begin_write(&self, file: FileId) -> Result<()> {
        self.masters.mutate(Mutation::BeginWrite { file, mtime_ns: nanos(SystemTime::now()) }).await.map(drop)
    }

    /// Tells the masters that a file will be overwritten, so that its writes need no report for a while.
    pub async fn begin_overwriting(&self, file: FileId, mtime_ns: i64) -> Result<()> {
        let now = boot_time();
        let sent = || self.state().sent_times.get(&file).copied();
        let before = sent();
        self.masters.mutate(Mutation::Overwriting { file, mtime_ns: Some(mtime_ns) }).await?;
        // A report that was on its way has ended this.
        if before == sent() && before.is_none_or(|(_, confirmed)| confirmed.is_some()) {
            self.state().overwriting.insert(file, now + OVERWRITING_TRUSTED);
        }
        Ok(())
    }

    /// Whether a file may be overwritten without a report.
    pub fn is_overwriting(&self, file: FileId) -> bool {
        self.state().overwriting.get(&file).is_some_and(|until| *until > boot_time())
    }

    /// See `Client::reported_mtime`.
    pub fn reported_mtime(&self, file: FileId) -> Option<i64> {
        let reports = self.state();
        let waits = reports.waiting.get(&file).and_then(|report| report.mtime_ns);
        let told =
            reports.sent_times.get(&file).filter(|(_, at)| at.is_none_or(|at| at.elapsed() < REMEMBERED));
        waits.or(told.map(|(mtime_ns, _)| *mtime_ns))
    }

    /// See `Client::unconfirmed_mtime`.
    pub fn unconfirmed_mtime(&self, file: FileId, asked: Instant) -> Option<i64> {
        let reports = self.state();
        let waits = reports.waiting.get(&file).and_then(|report| report.mtime_ns);
        let told = reports.sent_times.get(&file).filter(|(_, at)| at.is_none_or(|at| at >= asked));
        waits.or(told.map(|(mtime_ns, _)| *mtime_ns))
    }

    /// See `Client::reported_since`.
    pub fn reported_since(&self, file: FileId, since: Instant) -> bool {
        self.state().made.get(&file).is_some_and(|made| *made >= since)
    }

    /// See `Client::forget_mtime`.
    pub async fn forget_mtime(&self, file: FileId) {
        let _alone = self.sending.lock().await;
        let mut reports = self.state();
        reports.sent_times.remove(&file);
        if let Some(report) = reports.waiting.get_mut(&file) {
            report.mtime_ns = None;
        }
    }
}
