//! Prefetches the first bytes of a file while it is being opened.

use bytes::Bytes;
use client::{Attr, EarlyRead};
use common::FileId;
use common::wire::client_master::OVERWRITING;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::task::JoinHandle;

/// How many bytes are requested while a file is opened.
pub const PREFETCH_BYTES: u32 = 64 * 1024;
/// Each read holds a buffer of up to 256 KiB, so all take 16 MiB at most. The oldest is evicted.
const EARLY_READS_MAX: usize = 64;

pub enum FirstRead {
    /// The read was sent to a store during `open`.
    Sent(EarlyRead),
    /// The whole file was requested before it was opened.
    Prefetched(JoinHandle<Option<Bytes>>),
    /// This mount knows the whole contents.
    Cached(Bytes),
}

impl FirstRead {
    /// The first `len` bytes, or less if the file is shorter. `None` if they have to be requested again.
    pub async fn bytes(self, len: u32) -> Option<Vec<Bytes>> {
        let whole = match self {
            FirstRead::Sent(read) => return read.bytes(len).await,
            FirstRead::Prefetched(read) => read.await.ok()??,
            FirstRead::Cached(bytes) => bytes,
        };
        Some(vec![whole.slice(..whole.len().min(len as usize))])
    }
}

/// The times and length of a file when its first read was sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DataVersion {
    mtime_ns: i64,
    ctime_ns: i64,
    length: u64,
}

pub fn data_version(attr: &Attr) -> DataVersion {
    DataVersion { mtime_ns: attr.mtime_ns, ctime_ns: attr.ctime_ns, length: attr.length }
}

/// Prefetched reads that no program has consumed yet, oldest first.
#[derive(Default)]
pub struct EarlyReads(Mutex<VecDeque<(FileId, DataVersion, FirstRead)>>);

impl EarlyReads {
    /// Replaces the prefetched read of a file that was just opened. A later handle must not get data that was
    /// fetched for an earlier one.
    pub fn replace(&self, attr: &Attr, read: Option<FirstRead>) {
        let mut reads = self.0.lock();
        reads.retain(|(of, ..)| *of != attr.file);
        reads.extend(read.map(|read| (attr.file, data_version(attr), read)));
        if reads.len() > EARLY_READS_MAX {
            reads.pop_front();
        }
    }

    /// Discards a file's prefetched read, because its data has changed or must be revalidated.
    pub fn forget(&self, file: FileId) {
        self.0.lock().retain(|(of, ..)| *of != file);
    }

    /// Discards all locally known contents, because other clients may now change these files.
    pub fn forget_cached(&self) {
        let mut reads = self.0.lock();
        reads.retain(|(.., read)| !matches!(read, FirstRead::Cached(_)));
    }

    /// Discards a prefetched read that predates the attributes being sent to the kernel, which would cache
    /// the stale data until they change again.
    pub fn discard_if_stale(&self, attr: &Attr) {
        let mut reads = self.0.lock();
        // The timestamps of a file that is being overwritten do not reflect each change.
        let is_steady = attr.device & OVERWRITING == 0;
        reads.retain(|(of, its, _)| *of != attr.file || is_steady && *its == data_version(attr));
    }

    pub fn take(&self, file: FileId) -> Option<FirstRead> {
        let mut reads = self.0.lock();
        let at = reads.iter().position(|(of, ..)| *of == file)?;
        reads.remove(at).map(|(.., read)| read)
    }
}
