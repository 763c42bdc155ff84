//! Limits how many files a command handles at the same time.

use std::future::Future;
use tokio::task::JoinSet;

/// Maximum number of files in progress.
const FILES_MAX: usize = 16;
/// A higher limit for small files, which gain from overlapping their disk waits. Applies while the files in
/// progress total at most `SMALL_TOTAL_BYTES_MAX`.
const SMALL_FILES_MAX: usize = 64;
const SMALL_TOTAL_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Files of a tree that are in progress, and their results.
pub struct ParallelFiles<T> {
    /// Each task returns its file's size in bytes, and its result.
    tasks: JoinSet<(u64, anyhow::Result<T>)>,
    bytes_in_flight: u64,
}

impl<T: Send + 'static> ParallelFiles<T> {
    pub fn new() -> ParallelFiles<T> {
        ParallelFiles { tasks: JoinSet::new(), bytes_in_flight: 0 }
    }

    /// Whether a file must be finished before the next one can start.
    pub fn is_full(&self) -> bool {
        let files = self.tasks.len();
        files >= SMALL_FILES_MAX || files >= FILES_MAX && self.bytes_in_flight > SMALL_TOTAL_BYTES_MAX
    }

    /// Spawns the transfer of a file of `bytes` bytes.
    pub fn spawn(&mut self, bytes: u64, file: impl Future<Output = anyhow::Result<T>> + Send + 'static) {
        self.bytes_in_flight += bytes;
        self.tasks.spawn(async move { (bytes, file.await) });
    }

    /// The result of the next file that is finished; none if no file is in progress.
    pub async fn join_next(&mut self) -> Option<anyhow::Result<T>> {
        let (bytes, done) = match self.tasks.join_next().await? {
            Ok(done) => done,
            Err(panic) => return Some(Err(panic.into())),
        };
        self.bytes_in_flight -= bytes;
        Some(done)
    }
}
