//! Bounds the memory for the writes of all open files of a client, without letting some files use it up.

use common::limits::INLINE_BYTES_MAX;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The limits for the data in flight, in bytes. Above them, writers wait. Small writes never wait for streams.
const LARGE_BYTES_MAX: usize = 80 * 1024 * 1024;
const SMALL_BYTES_MAX: usize = 32 * 1024 * 1024;
/// This much is left for files that have nothing in flight, so that they do not depend on writes that are stuck.
const RESERVED_BYTES: usize = 16 * 1024 * 1024;
/// How much data in flight one permit of a semaphore stands for.
const BYTES_PER_PERMIT: usize = 4096;

pub(crate) struct WriteMemoryBudget {
    pub(super) buffered_bytes: AtomicUsize,
    large: Arc<Semaphore>,
    small: Arc<Semaphore>,
}

impl Default for WriteMemoryBudget {
    fn default() -> WriteMemoryBudget {
        let [large, small] = [LARGE_BYTES_MAX, SMALL_BYTES_MAX]
            .map(|bytes| Arc::new(Semaphore::new(bytes / BYTES_PER_PERMIT)));
        WriteMemoryBudget { buffered_bytes: AtomicUsize::new(0), large, small }
    }
}

impl WriteMemoryBudget {
    fn pool(&self, len: usize) -> &Arc<Semaphore> {
        if len <= INLINE_BYTES_MAX { &self.small } else { &self.large }
    }

    /// Whether a file with writes in flight must wait for these before it sends one of this length.
    pub(super) fn is_scarce(&self, len: usize) -> bool {
        self.pool(len).available_permits() * BYTES_PER_PERMIT < RESERVED_BYTES + len
    }

    pub(super) async fn take(&self, len: usize) -> OwnedSemaphorePermit {
        let permits = self.pool(len).clone().acquire_many_owned(len.div_ceil(BYTES_PER_PERMIT) as u32);
        permits.await.expect("it is never closed")
    }
}
