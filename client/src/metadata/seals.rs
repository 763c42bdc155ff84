//! Seals the last chunks of files that are complete, in the background. The masters know the length of such a
//! file, so `stat` and `open` need no store. A file that stays open is only slower, so a failed seal is not
//! retried.

use crate::{CachedStat, Client};
use common::wire::ChunkConfig;
use common::{ChunkHandle, FileId};
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

/// How long seals are batched, so that they share a flush of the masters' log.
const BATCH_DELAY: Duration = Duration::from_millis(100);
const CONCURRENT_SEALS: usize = 128;
/// Maximum number of queued seals. Further files stay unsealed.
const QUEUED_SEALS_MAX: usize = 4096;
/// A file that another client has left unsealed counts as complete when it has not changed for this long.
const FILE_IDLE_AFTER: Duration = Duration::from_secs(3600);
/// An idle file is queued only while the queue is shorter than this, which limits the rate of such seals.
const IDLE_FILE_SEALS_MAX: usize = 64;

/// The chunks that wait to be sealed, by their files.
#[derive(Default)]
pub(crate) struct SealQueue {
    waiting: Mutex<BTreeMap<FileId, ChunkConfig>>,
    /// Whether a task is running that sends the queued seals. Changes only while `waiting` is locked.
    has_send_task: AtomicBool,
    send_lock: tokio::sync::Mutex<()>,
}

impl SealQueue {
    fn waiting(&self) -> MutexGuard<'_, BTreeMap<FileId, ChunkConfig>> {
        self.waiting.lock().expect("never poisoned")
    }
}

/// The seals that a client sends in the background.
#[derive(Clone, Copy)]
pub struct Seals<'a> {
    client: &'a Client,
}

impl Client {
    #[doc(hidden)]
    pub fn seals(&self) -> Seals<'_> {
        Seals { client: self }
    }
}

impl Seals<'_> {
    pub(crate) fn seal_later(self, file: FileId, config: &ChunkConfig) {
        self.queue_seal(file, config, QUEUED_SEALS_MAX);
    }

    /// Schedules the seal of a file that has not changed for a long time. Only for files with a single chunk:
    /// otherwise a log file would get a new chunk after each pause.
    pub fn seal_if_idle(self, known: &CachedStat) {
        let attr = &known.attr;
        let Some(chunk) = known.chunk.as_ref().filter(|_| attr.open.is_some() && attr.count == 1) else {
            return;
        };
        let is_idle = attr.ctime_ns < super::length_reports::unix_nanos(SystemTime::now() - FILE_IDLE_AFTER);
        if is_idle && attr.file.snapshot_and_file().0 == 0 {
            self.queue_seal(attr.file, &chunk.config, IDLE_FILE_SEALS_MAX);
        }
    }

    fn queue_seal(&self, file: FileId, config: &ChunkConfig, waiting_max: usize) {
        // Seal only in the first epoch. Later, a primary cannot know whether a client of an earlier release
        // still considers the chunk open, and so would not report its overwrites.
        let may = config.sealed.is_none() && config.handle != ChunkHandle::HOLE && config.epoch.number() == 1;
        let mut waiting = self.client.inner.seals.waiting();
        if !may || waiting.len() >= waiting_max {
            return;
        }
        waiting.insert(file, config.clone());
        if !self.client.inner.seals.has_send_task.swap(true, Ordering::AcqRel) {
            let client = self.client.clone();
            common_net::task::spawn(async move { client.seals().send_seals_in_rounds().await });
        }
    }

    async fn send_seals_in_rounds(self) {
        loop {
            tokio::time::sleep(BATCH_DELAY).await;
            self.send_seals().await;
            let waiting = self.client.inner.seals.waiting();
            if waiting.is_empty() {
                return self.client.inner.seals.has_send_task.store(false, Ordering::Release);
            }
        }
    }

    /// Cancels the queued seal of a file, because a program has opened it for writing.
    pub fn cancel_seal(self, file: FileId) {
        self.client.inner.seals.waiting().remove(&file);
    }

    /// Sends the seals that wait, and returns when they have been answered.
    pub async fn send_seals(self) {
        let seals = &self.client.inner.seals;
        let _alone = seals.send_lock.lock().await;
        let count = seals.waiting().len();
        // Dequeue each seal only when it is sent, so that it can be cancelled until then.
        let next = stream::iter(std::iter::from_fn(|| seals.waiting().pop_first()).take(count));
        let seal = async |(file, config): (FileId, ChunkConfig)| {
            if let Some(length) = self.client.inner.io.try_seal(&config).await {
                self.on_sealed(file, config.handle, length);
            }
        };
        next.for_each_concurrent(CONCURRENT_SEALS, seal).await;
    }

    /// Updates the name cache after a primary has reported a chunk as sealed.
    pub(crate) fn on_sealed(self, file: FileId, handle: ChunkHandle, length: u64) {
        if let Some(cache) = self.client.inner.masters.name_cache() {
            cache.names().on_sealed(file, handle, length);
        }
    }
}
