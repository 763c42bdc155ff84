//! The first reads of files that were just opened.

use crate::kernel::attr::times;
use bytes::Bytes;
use client::{Attr, EarlyRead};
use common::FileId;
use common::wire::client_master::OVERWRITING;
use std::collections::VecDeque;
use std::sync::Mutex;
use tokio::task::JoinHandle;

/// How many bytes are requested while a file is opened.
pub const EARLY_BYTES: u32 = 64 * 1024;
/// Beyond this number, the oldest are dropped. Each holds a buffer of up to 256 KiB, so they take 16 MiB at most.
const READS_MAX: usize = 64;

/// The first read of a file.
pub enum FirstRead {
    /// It was sent already.
    Sent(EarlyRead),
    /// The whole file was requested before it was opened.
    Ahead(JoinHandle<Option<Bytes>>),
    /// This mount knows the whole contents.
    Known(Bytes),
}

impl FirstRead {
    /// The first `len` bytes, or less if the file is shorter. `None` if they have to be requested again.
    pub async fn bytes(self, len: u32) -> Option<Vec<Bytes>> {
        let whole = match self {
            FirstRead::Sent(read) => return read.bytes(len).await,
            FirstRead::Ahead(read) => read.await.ok()??,
            FirstRead::Known(bytes) => bytes,
        };
        Some(vec![whole.slice(..whole.len().min(len as usize))])
    }
}

/// The times and length of a file when its first read was sent.
pub type Version = ((i64, i64), u64);

pub fn version(attr: &Attr) -> Version {
    (times(attr), attr.length)
}

/// Those that no program has requested yet, the oldest first.
#[derive(Default)]
pub struct EarlyReads(Mutex<VecDeque<(FileId, Version, FirstRead)>>);

impl EarlyReads {
    /// A file was opened. Its other handles, if there are any, must see newer data than the first one.
    pub fn replace(&self, attr: &Attr, read: Option<FirstRead>) {
        let mut reads = self.0.lock().expect("never poisoned");
        reads.retain(|(of, ..)| *of != attr.file);
        reads.extend(read.map(|read| (attr.file, version(attr), read)));
        if reads.len() > READS_MAX {
            reads.pop_front();
        }
    }

    /// The data of the file has changed, or a program wants to see whether it has.
    pub fn forget(&self, file: FileId) {
        self.0.lock().expect("never poisoned").retain(|(of, ..)| *of != file);
    }

    /// Other clients may change files whose contents this mount knows.
    pub fn forget_known(&self) {
        let mut reads = self.0.lock().expect("never poisoned");
        reads.retain(|(.., read)| !matches!(read, FirstRead::Known(_)));
    }

    /// The kernel gets these attributes. It would keep older data for as long as they do not change.
    pub fn check(&self, attr: &Attr) {
        let mut reads = self.0.lock().expect("never poisoned");
        // While a file is overwritten again and again, its times tell nothing.
        let is_steady = attr.device & OVERWRITING == 0;
        reads.retain(|(of, its, _)| *of != attr.file || is_steady && *its == version(attr));
    }

    /// For the first read of a file.
    pub fn take(&self, file: FileId) -> Option<FirstRead> {
        let mut reads = self.0.lock().expect("never poisoned");
        let at = reads.iter().position(|(of, ..)| *of == file)?;
        reads.remove(at).map(|(.., read)| read)
    }
}
