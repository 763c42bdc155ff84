//! Reports the lengths and mtimes of written files to the masters, in delayed batches. Data is durable and
//! readable without a report. A program that closes a file waits for the batch with the file's mtime
//! (`OpenFile::report`).

use crate::masters::Masters;
use crate::support::boot_time::boot_time;
use crate::{Attr, Client, Error, FileKind, Result};
use common::wire::client_master::{
    DESCRIBED, MasterReply, Mutation, OVERWRITING_MS, REPORT_FILES_MAX, WriteReport,
};
use common::{Code, FileId, Refusal, Span, Time};
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant, SystemTime};

/// How long a report is delayed, so that several can be sent in one batch.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// The longer batching delay for the reports of an `Appender`: each batch costs a Raft log entry.
pub(crate) const APPEND_BATCH_DELAY: Duration = Duration::from_secs(1);
/// How long a client relies on an `Overwriting` announcement, with a margin for clock drift.
const ANNOUNCEMENT_TTL: Span = Span::from_ms(OVERWRITING_MS * 9 / 10);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long reported times are remembered. An older answer of the masters may still arrive within this time.
const SENT_TIMES_TTL: Duration = Duration::from_secs(2);
/// Longest wait of a program that closes a file while the masters do not answer. An election takes less.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of files with an outstanding report. Above it, writers wait.
const QUEUED_REPORTS_MAX: usize = 8 * REPORT_FILES_MAX;

/// Nanoseconds since 1970, as in reports; 0 for earlier times.
pub(crate) fn unix_nanos(time: SystemTime) -> i64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

/// Whether a file has a content tag or object metadata, which `WriteReports::begin_write` must clear.
pub(crate) fn has_object_metadata(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.device & DESCRIBED != 0
}

/// Lets the caller that queued a report check whether the masters have refused it permanently.
#[derive(Clone, Default)]
pub(crate) struct ReportReceipt(Arc<OnceLock<Refusal>>);

impl ReportReceipt {
    /// Returns the refusal, if there is one so far. After `WriteReports::send` has succeeded, the result is
    /// final.
    pub fn check(&self) -> Result<()> {
        self.0.get().map_or(Ok(()), |refusal| Err(refusal.clone().into()))
    }

    fn refuse(&self, refusal: &Refusal) {
        self.0.get_or_init(|| refusal.clone());
    }
}

/// An unacknowledged report, possibly merged from several reports for the same file.
struct QueuedReport {
    report: WriteReport,
    /// The receipts of the callers that queued the report; at least one.
    receipts: Vec<ReportReceipt>,
}

/// Merges two reports for one file. The values of the later report take precedence.
fn merge(earlier: &WriteReport, later: &WriteReport) -> WriteReport {
    let open = later.open.or(earlier.open);
    let mtime_ns = later.mtime_ns.or(earlier.mtime_ns);
    WriteReport { file: later.file, open, mtime_ns }
}

#[doc(hidden)]
pub struct WriteReports {
    masters: Arc<Masters>,
    state: Mutex<ReportQueue>,
    send_lock: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct ReportQueue {
    waiting: HashMap<FileId, QueuedReport>,
    /// Reported times, and when the masters confirmed them; `None` while the report is being sent.
    sent_mtimes: HashMap<FileId, (i64, Option<Instant>)>,
    /// Files that may be overwritten without a report until this time, by `boot_time`. A file's next report
    /// ends that period at the masters.
    overwriting_until: HashMap<FileId, Time>,
    /// Whether the masters have refused `Overwriting` as unsupported since they last acknowledged a report.
    lacks_announcements: bool,
    queued_at: HashMap<FileId, Instant>,
    /// When a task will send the waiting reports.
    send_due: Option<Instant>,
    unanswered_since: Option<Instant>,
}

impl ReportQueue {
    fn add(&mut self, report: WriteReport) -> ReportReceipt {
        let new = || QueuedReport { report: report.clone(), receipts: vec![ReportReceipt::default()] };
        let queued = self.waiting.entry(report.file).or_insert_with(new);
        queued.report = merge(&queued.report, &report);
        queued.receipts[0].clone()
    }

    fn take_batch(&mut self) -> Vec<QueuedReport> {
        let now = Instant::now();
        self.sent_mtimes.retain(|_, (_, at)| at.is_none_or(|at| now.duration_since(at) < SENT_TIMES_TTL));
        self.overwriting_until.retain(|_, until| *until > boot_time());
        self.queued_at.retain(|_, at| now.duration_since(*at) < SENT_TIMES_TTL);
        let files: Vec<FileId> = self.waiting.keys().copied().take(REPORT_FILES_MAX).collect();
        let taken: Vec<QueuedReport> = files.iter().filter_map(|file| self.waiting.remove(file)).collect();
        for QueuedReport { report, .. } in &taken {
            if let Some(mtime_ns) = report.mtime_ns {
                self.overwriting_until.remove(&report.file);
                // Record the mtime now, so that lookups find it while the report is in flight.
                self.sent_mtimes.insert(report.file, (mtime_ns, None));
            }
        }
        taken
    }

    /// Records the masters' answer to a batch. `refusal_of` returns the refusal of a file's report, if any.
    fn on_answered(&mut self, sent: Vec<QueuedReport>, refusal_of: impl Fn(FileId) -> Option<Refusal>) {
        let now = Instant::now();
        self.unanswered_since = None;
        self.lacks_announcements = false;
        for QueuedReport { report: WriteReport { file, mtime_ns, .. }, receipts } in sent {
            if let Some(refusal) = refusal_of(file) {
                receipts.iter().for_each(|receipt| receipt.refuse(&refusal));
                // A report without an mtime is only a hint, also sent by readers, and needs no warning.
                if mtime_ns.is_some() {
                    self.sent_mtimes.remove(&file);
                    tracing::warn!(%file, %refusal, "a file was written to, but the masters refuse to change its time");
                }
            } else if let Some((_, at)) = self.sent_mtimes.get_mut(&file) {
                *at = Some(now);
            }
        }
    }

    fn requeue(&mut self, sent: Vec<QueuedReport>) {
        for mut queued in sent {
            if let Some(later) = self.waiting.remove(&queued.report.file) {
                queued.report = merge(&queued.report, &later.report);
                queued.receipts.extend(later.receipts);
                // Receipts that nobody holds would pile up while the masters are unreachable.
                queued.receipts.retain(|receipt| Arc::strong_count(&receipt.0) > 1);
                queued.receipts.push(ReportReceipt::default());
            }
            self.waiting.insert(queued.report.file, queued);
        }
    }
}

impl Client {
    #[doc(hidden)]
    pub fn write_reports(&self) -> &Arc<WriteReports> {
        &self.inner.reports
    }
}

impl WriteReports {
    pub(crate) fn new(masters: Arc<Masters>) -> WriteReports {
        WriteReports { masters, state: Mutex::default(), send_lock: Default::default() }
    }

    fn state(&self) -> MutexGuard<'_, ReportQueue> {
        self.state.lock().expect("never poisoned")
    }

    pub(crate) async fn queue(self: &Arc<Self>, report: WriteReport) -> ReportReceipt {
        self.queue_within(BATCH_DELAY, report).await
    }

    pub(crate) fn queue_within(
        self: &Arc<Self>,
        wait: Duration,
        report: WriteReport,
    ) -> BoxFuture<'_, ReportReceipt> {
        Box::pin(async move {
            if report.file.is_in_snapshot() {
                // Refuse locally: this report would make the masters refuse the whole batch.
                let receipt = ReportReceipt::default();
                receipt.refuse(&Refusal::new(Code::ReadOnly, report.file));
                return receipt;
            }

            let (receipt, now, is_due, is_full) = {
                let mut reports = self.state();
                let now = Instant::now();
                reports.queued_at.insert(report.file, now);
                if report.mtime_ns.is_some() {
                    // Writes from now on are not part of this report, and need one of their own.
                    reports.overwriting_until.remove(&report.file);
                }
                let receipt = reports.add(report);
                let is_due = reports.send_due.is_some_and(|due| due <= now + wait);
                if !is_due {
                    reports.send_due = Some(now + wait);
                }
                (receipt, now, is_due, reports.waiting.len() >= QUEUED_REPORTS_MAX)
            };

            if !is_due {
                let reports = self.clone();
                common_net::task::spawn(async move { reports.send_at(now + wait).await });
            }
            if is_full {
                // After an error, a background task tries again.
                let _ = self.send().await;
            }
            receipt
        })
    }

    /// Sends the waiting reports at this time, unless another task does that earlier.
    async fn send_at(self: &Arc<Self>, mut due: Instant) {
        loop {
            tokio::time::sleep_until(due.into()).await;
            if self.state().send_due != Some(due) {
                return;
            }
            // Reports that are queued from now on schedule a new task.
            self.state().send_due = None;
            let Err(error) = self.send().await else { return };
            tracing::warn!(%error, "cannot report file lengths and times to the masters; trying again");
            due = Instant::now() + RETRY_PAUSE;
            let mut reports = self.state();
            if reports.send_due.is_some_and(|earlier| earlier <= due) {
                return;
            }
            reports.send_due = Some(due);
        }
    }

    /// Flushes the queued reports, but returns once the masters have been unresponsive for `CLOSE_TIMEOUT`.
    /// Successive callers share that timeout. A background task keeps sending the reports.
    pub(crate) async fn send_with_timeout(self: &Arc<Self>) {
        let silent = self.state().unanswered_since.map_or(Duration::ZERO, |since| since.elapsed());
        let patience = CLOSE_TIMEOUT.saturating_sub(silent);
        if !patience.is_zero() {
            let _ = self.masters.within(patience, self.send()).await;
        }
    }

    /// Sends all waiting reports to the masters.
    ///
    /// # Errors
    /// The masters cannot be reached. The reports stay in the queue.
    pub async fn send(self: &Arc<Self>) -> Result<()> {
        // Spawn a task: a cancellation between taking reports and putting them back would lose them.
        let reports = self.clone();
        let sent = tokio::spawn(async move { reports.send_all().await });
        sent.await.unwrap_or(Err(Error::Unexpected("report writes")))
    }

    fn send_all(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let _alone = self.send_lock.lock().await;
            loop {
                let sent = self.state().take_batch();
                if sent.is_empty() {
                    return Ok(());
                }

                self.state().unanswered_since.get_or_insert_with(Instant::now);
                let files = sent.iter().map(|queued| queued.report.clone()).collect();
                match self.masters.mutate(Mutation::ReportWrites { files }).await {
                    Ok(MasterReply::Orphans(left_out)) => self.state().on_answered(sent, |file| {
                        let about =
                            format_args!("{file} is deleted, or has left the directory of this client");
                        left_out.contains(&file).then(|| Refusal::new(Code::NoSuchFileId, about))
                    }),
                    Ok(_) => self.state().on_answered(sent, |_| None),
                    // A retry would be refused again, unless only space is missing.
                    Err(Error::Refused(refusal)) if refusal.code != Code::MasterFull => {
                        self.state().on_answered(sent, |_| Some(refusal.clone()))
                    }
                    Err(error) => {
                        self.state().requeue(sent);
                        return Err(error);
                    }
                }
            }
        })
    }

    /// Sets the mtime of files to now, on behalf of a dead client that never reported its writes to them.
    pub async fn report_written(self: &Arc<Self>, files: &[FileId]) -> Result<()> {
        let mtime_ns = Some(unix_nanos(SystemTime::now()));
        for &file in files {
            self.queue(WriteReport { file, open: None, mtime_ns }).await;
        }
        self.send().await
    }

    /// Clears the content tag and object metadata at the masters, before the file's data changes. Leaving
    /// that to the report would keep a wrong tag for a while, or for ever if this client died.
    pub(crate) async fn begin_write(&self, file: FileId) -> Result<()> {
        self.masters
            .mutate(Mutation::BeginWrite { file, mtime_ns: unix_nanos(SystemTime::now()) })
            .await
            .map(drop)
    }

    /// Tells the masters that a file will be overwritten, unless they know that. Its writes then need no
    /// report for a while. Masters of earlier builds learn of them only from the report.
    ///
    /// # Errors
    /// The masters refuse, or do not answer. The file must not be overwritten then, since its times might
    /// never change.
    pub(crate) async fn announce_overwrites(&self, file: FileId, mtime_ns: i64) -> Result<()> {
        if self.is_overwriting(file) || self.state().lacks_announcements {
            return Ok(());
        }
        let now = boot_time();
        let sent = || self.state().sent_mtimes.get(&file).copied();
        let before = sent();
        match self.masters.mutate(Mutation::Overwriting { file, mtime_ns: Some(mtime_ns) }).await {
            Err(error) if error.is_unsupported() => {
                self.state().lacks_announcements = true;
                return Ok(());
            }
            announced => announced?,
        };
        // Rely on the announcement only if no report was in flight meanwhile, since a report ends it.
        if before == sent() && before.is_none_or(|(_, confirmed)| confirmed.is_some()) {
            self.state().overwriting_until.insert(file, now + ANNOUNCEMENT_TTL);
        }
        Ok(())
    }

    /// Whether a file may be overwritten without a report.
    pub(crate) fn is_overwriting(&self, file: FileId) -> bool {
        self.state().overwriting_until.get(&file).is_some_and(|until| *until > boot_time())
    }

    /// See `Client::reported_mtime`.
    pub fn reported_mtime(&self, file: FileId) -> Option<i64> {
        let reports = self.state();
        let waits = reports.waiting.get(&file).and_then(|queued| queued.report.mtime_ns);
        let sent = reports
            .sent_mtimes
            .get(&file)
            .filter(|(_, at)| at.is_none_or(|at| at.elapsed() < SENT_TIMES_TTL));
        waits.or(sent.map(|(mtime_ns, _)| *mtime_ns))
    }

    /// See `Client::unconfirmed_mtime`.
    pub fn unconfirmed_mtime(&self, file: FileId, asked: Instant) -> Option<i64> {
        let reports = self.state();
        let waits = reports.waiting.get(&file).and_then(|queued| queued.report.mtime_ns);
        let sent = reports.sent_mtimes.get(&file).filter(|(_, at)| at.is_none_or(|at| at >= asked));
        waits.or(sent.map(|(mtime_ns, _)| *mtime_ns))
    }

    /// See `Client::reported_since`.
    pub fn reported_since(&self, file: FileId, since: Instant) -> bool {
        self.state().queued_at.get(&file).is_some_and(|queued_at| *queued_at >= since)
    }

    /// See `Client::forget_mtime`.
    pub async fn forget_mtime(&self, file: FileId) {
        let _alone = self.send_lock.lock().await;
        let mut reports = self.state();
        reports.sent_mtimes.remove(&file);
        if let Some(queued) = reports.waiting.get_mut(&file) {
            queued.report.mtime_ns = None;
        }
    }
}
