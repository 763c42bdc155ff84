//! Prefetches small files before a program opens them. `client::ReadAhead` chooses the files.
//!
//! Only sealed files are prefetched. Like the kernel's pages, the data is valid while the file's times and
//! length are unchanged. Both are recorded before the read, so a concurrent write invalidates the data.

use crate::handles::early_reads::{DataVersion, FirstRead, PREFETCH_BYTES, data_version};
use bytes::Bytes;
use client::{Attr, CachedStat, Client, FileKind, ReadAhead};
use common::wire::client_master::OVERWRITING;
use common::{FileId, Mutant};
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::task::JoinHandle;

/// The files take 32 MiB at most. The oldest is evicted.
const PREFETCHED_FILES_MAX: usize = 512;

struct PrefetchedFile {
    file: FileId,
    version: DataVersion,
    data: JoinHandle<Option<Bytes>>,
}

/// Prefetched files that no program has opened yet, the oldest first.
#[derive(Default)]
pub struct SmallFiles {
    reads: Mutex<VecDeque<PrefetchedFile>>,
    predictor: Mutex<ReadAhead>,
}

/// Whether a file is small, and its data changes only together with its attributes.
pub fn is_small_and_sealed(attr: &Attr) -> bool {
    let is_steady = attr.kind == FileKind::File && attr.open.is_none() && attr.device & OVERWRITING == 0;
    is_steady && attr.count == 1 && (1..=PREFETCH_BYTES.into()).contains(&attr.length)
}

impl SmallFiles {
    /// Called when a program opens a small sealed file for reading. Returns its prefetched data, if any, and
    /// prefetches the files of the directory that will probably follow. `is_wanted` says whether a file is
    /// worth prefetching.
    pub fn on_open(
        &self,
        client: &Client,
        directory: FileId,
        attr: &Attr,
        is_wanted: impl Fn(FileId) -> bool,
    ) -> Option<FirstRead> {
        let is_current =
            |read: &PrefetchedFile| read.version == data_version(attr) || Mutant::ReadAheadUnchecked.on();
        let found = self.take(attr.file).filter(is_current);
        let read = |file| {
            let known =
                client.cached_names().known_stat(file).filter(|known| is_small_and_sealed(&known.attr));
            known.is_some_and(|known| is_wanted(file) && self.prefetch(client, known))
        };
        let mut predictor = self.predictor.lock();
        predictor.on_open(
            (directory, attr.file),
            found.is_some(),
            || client.cached_names().known_inodes(directory),
            read,
        );
        found.map(|read| FirstRead::Prefetched(read.data))
    }

    fn prefetch(&self, client: &Client, known: CachedStat) -> bool {
        let file = known.attr.file;
        let version = data_version(&known.attr);
        let mut reads = self.reads.lock();
        if reads.iter().any(|read| read.file == file) {
            return false;
        }
        if reads.len() == PREFETCHED_FILES_MAX {
            reads.pop_front().inspect(|oldest| oldest.data.abort());
        }
        let client = client.clone();
        reads.push_back(PrefetchedFile {
            file,
            version,
            data: tokio::spawn(async move { client.read_sealed(known).await }),
        });
        true
    }

    fn take(&self, file: FileId) -> Option<PrefetchedFile> {
        let mut reads = self.reads.lock();
        let at = reads.iter().position(|read| read.file == file)?;
        reads.remove(at)
    }

    /// Discards the prefetched data of a file that a local program may change.
    pub fn forget(&self, file: FileId) {
        self.take(file);
    }
}
