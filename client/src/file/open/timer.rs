//! Periodically flushes files that programs keep open. Without `fsync` or `close`, only a full buffer would
//! be sent, so a log could stay in the client's memory for days.

use super::{FileState, OpenFile, Shared};
use crate::masters::call_ticket::Suspension;
use crate::{Changes, Client};
use common::wire::path::inode_path;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// How long written data stays buffered before the timer flushes it.
const FLUSH_DELAY: Duration = Duration::from_secs(5);
/// Pause before the timer revisits a file whose flush or report is incomplete.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(500);

/// The place of a file's flush in the schedule, which is ordered by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlushKey {
    due_at: Instant,
    /// Makes the key unique.
    number: u64,
}

/// Schedules the flushes of all dirty open files of a client, with a single task.
#[derive(Default)]
pub(crate) struct FlushTimer(Mutex<FlushSchedule>);

#[derive(Default)]
struct FlushSchedule {
    files_by_due: BTreeMap<FlushKey, Weak<Shared>>,
    last_key_number: u64,
    /// Whether the timer task runs. The task ends when no flush is scheduled.
    is_running: bool,
}

impl FlushTimer {
    fn schedule(&self) -> MutexGuard<'_, FlushSchedule> {
        self.0.lock().expect("never poisoned")
    }

    pub(super) fn remove(&self, due: FlushKey) {
        self.schedule().files_by_due.remove(&due);
    }

    /// Flushes the files that are due, each in its own task, since a flush can hang on a dead server.
    fn flush_due_files(&self, by: Instant) {
        let due = {
            let mut files = self.schedule();
            let later = files.files_by_due.split_off(&FlushKey { due_at: by, number: u64::MAX });
            std::mem::replace(&mut files.files_by_due, later)
        };
        for file in due.into_values().filter_map(|file| file.upgrade()) {
            common_net::task::spawn(OpenFile(file).flush_on_timer());
        }
    }

    /// Whether any flush is still scheduled. If not, marks the timer task as stopped.
    fn keep_running(&self) -> bool {
        let mut files = self.schedule();
        files.is_running = !files.files_by_due.is_empty();
        files.is_running
    }
}

/// The timer task: flushes files when they are due, until none is left or the client is dropped.
async fn run(timer: Weak<FlushTimer>) {
    while let Some(timer) = timer.upgrade().filter(|timer| timer.keep_running()) {
        timer.flush_due_files(Instant::now());
        drop(timer);
        tokio::time::sleep(TICK).await;
    }
}

#[doc(hidden)]
impl Client {
    /// Registers a callback that runs before each write attempt, since a paused machine may not have noticed that
    /// its lease has ended. The write waits for its result, and is dropped if `OpenFile::abandon` is called meanwhile.
    pub fn look_before_sending(&self, look: impl Fn() -> Option<Suspension> + Send + Sync + 'static) {
        self.inner.io.set_before_sending(Box::new(look));
    }

    /// Starts to flush all open files, and returns before that is done.
    pub fn send_open_files(&self) {
        self.inner.flush_timer.flush_due_files(Instant::now() + FLUSH_DELAY);
    }
}

impl OpenFile {
    /// Schedules a flush, unless one is scheduled. Returns `false` if the timer task must be started, and
    /// this thread has no runtime.
    pub(super) fn start_timer(&self, state: &mut FileState) -> bool {
        state.flush_due.is_some() || self.schedule_flush(state, FLUSH_DELAY)
    }

    fn schedule_flush(&self, state: &mut FileState, wait: Duration) -> bool {
        let mut files = self.client.inner.flush_timer.schedule();
        if !files.is_running {
            let Ok(runtime) = Handle::try_current() else { return false };
            runtime.spawn(run(Arc::downgrade(&self.client.inner.flush_timer)));
            files.is_running = true;
        }
        files.last_key_number += 1;
        let due = FlushKey { due_at: Instant::now() + wait, number: files.last_key_number };
        files.files_by_due.insert(due, Arc::downgrade(&self.0));
        state.flush_due = Some(due);
        true
    }

    /// Flushes the file. Once the stores have all data, also reports the length and mtime to the masters.
    async fn flush_on_timer(self) {
        let mut state = self.state.lock().await;
        state.flush_due = None;
        if !self.send_without_waiting(&mut state).await {
            self.schedule_flush(&mut state, RETRY_PAUSE);
            return;
        }
        if state.written_at.is_none() {
            return;
        }

        let version = state.version;
        let needs_change = state.has_overwrites && state.keeps_mtime;
        let queued = self.queue_report(&mut state).await;
        // A program can go on writing while the masters do not answer.
        drop(state);

        let reported = match &queued {
            Ok(_) if needs_change => {
                self.client.change(inode_path(self.file), Changes::default()).await.map(drop)
            }
            Ok(_) => self.client.write_reports().send().await,
            Err(error) => Err(error.clone()),
        };
        if let Ok(receipt) = queued
            && let Err(refusal) = receipt.check()
        {
            self.write_errors.add(refusal);
        }

        let mut state = self.state.lock().await;
        if reported.is_ok() && state.version == version {
            state.written_at = None;
            state.has_overwrites = false;
        } else if state.flush_due.is_none() {
            self.schedule_flush(&mut state, RETRY_PAUSE);
        }
    }

    /// Sends buffered data if no other write has to end first. Returns whether the stores have everything.
    async fn send_without_waiting(&self, state: &mut FileState) -> bool {
        self.reap_ended_writes(state).await;
        if !state.must_wait(&(state.buffer_offset..state.buffer_end())) {
            // `fsync` and `close` return the error.
            let _ = self.send_buffer(state).await;
        }
        state.is_flushed()
    }
}
