//! Lengths of files that are being written. Only the primary of the last chunk knows them. The client remembers the last
//! chunks of files that were looked up, asks the primary while it asks the masters, and asks for the lengths of several
//! files at a time if a program looks at one after another.

use crate::chunk::control::ReplicaView;
use crate::chunk::early_read::EarlyRead;
use crate::masters::name_cache::NameCache;
use crate::stat::ReportedLength;
use crate::{CachedStat, Client, Result};
use common::FileId;
use common::wire::ChunkConfig;
use common::wire::client_master::ChunkInfo;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Number of files that are remembered; beyond it, all are forgotten. A listing of a directory with
/// attributes looks up as many at once.
const FILES_MAX: usize = 4096;
/// For how long `stat` may show a length. The kernel keeps it for up to 0.4 s more.
const RECENT: Duration = Duration::from_nanos(client_core::file_view::RECENT.0);
/// Longest wait for the lengths of further files.
const PREFETCH_WAIT: Duration = Duration::from_millis(200);
/// Lookups count as in order if they skip fewer names than this.
const NEAR: usize = 8;
/// Maximum number of files whose lengths are requested together.
const PREFETCH_MAX: usize = 64;

/// The open last chunks of recently looked up files.
#[derive(Default)]
pub(crate) struct LastChunks {
    chunks: Mutex<HashMap<FileId, LastChunk>>,
    prefetch: Mutex<Prefetch>,
}

struct LastChunk {
    /// The configuration at that time.
    config: ChunkConfig,
    /// The last answer of its primary, and when that was asked.
    length: Option<(ReportedLength, Instant)>,
}

/// The last files whose lengths were requested together: the directory, the last name, and their number.
#[derive(Default)]
struct Prefetch {
    directory: FileId,
    last: Vec<u8>,
    count: usize,
}

impl LastChunks {
    /// Remembers the last chunk of a file, if that is open.
    pub fn remember(&self, file: FileId, chunk: Option<&ChunkInfo>) {
        let Some(chunk) = chunk.filter(|chunk| chunk.config.sealed.is_none()) else { return };
        let mut chunks = self.chunks.lock().expect("never poisoned");
        if chunks.len() >= FILES_MAX {
            chunks.clear();
        }
        let config = chunk.config.clone();
        match chunks.get_mut(&file).filter(|known| known.config.handle == config.handle) {
            Some(known) => known.config = config,
            None => _ = chunks.insert(file, LastChunk { config, length: None }),
        }
    }

    fn config(&self, file: FileId) -> Option<ChunkConfig> {
        self.chunks.lock().expect("never poisoned").get(&file).map(|known| known.config.clone())
    }

    /// The primary was asked at this time. The answer to a later question stays.
    pub fn set_length(&self, file: FileId, chunk: &ChunkInfo, length: ReportedLength, asked: Instant) {
        self.remember(file, Some(chunk));
        if let Some(known) = self.chunks.lock().expect("never poisoned").get_mut(&file)
            && known.length.is_none_or(|(_, last)| last <= asked)
        {
            known.length = Some((length, asked));
        }
    }

    /// The length of a chunk, and when its primary was asked, if that was not long ago.
    fn recent(&self, file: FileId, chunk: &ChunkInfo) -> Option<(ReportedLength, Instant)> {
        let chunks = self.chunks.lock().expect("never poisoned");
        let known = chunks.get(&file).filter(|known| known.config.handle == chunk.config.handle)?;
        known.length.filter(|(_, asked)| asked.elapsed() < RECENT)
    }

    /// A file whose length is not known is looked up. Returns it and the next such files: twice as many each time, while
    /// names are looked up in order.
    fn next_files(
        &self,
        cache: &NameCache,
        directory: FileId,
        name: &[u8],
        lacks_length: impl Fn(&mut CachedStat) -> bool,
    ) -> Vec<CachedStat> {
        let (names, mut prefetch) = (cache.names(), self.prefetch.lock().expect("never poisoned"));
        let goes_on = prefetch.directory == directory
            && names.files_from(directory, &prefetch.last).take(NEAR).any(|(next, _)| next == name);
        let count = if goes_on { (2 * prefetch.count).clamp(1, PREFETCH_MAX) } else { 1 };
        let mut last = name.to_vec();
        let lacking = names.files_from(directory, name).take(2 * PREFETCH_MAX).filter_map(|(name, known)| {
            let mut known = CachedStat::from(known.clone());
            lacks_length(&mut known).then(|| {
                last.clone_from(name);
                known
            })
        });
        let next = lacking.take(count).collect();
        *prefetch = Prefetch { directory, last, count };
        next
    }
}

impl Client {
    /// Asks the primary of an open last chunk for the length, once. If it does not answer, `exact_stat`
    /// repeats the request.
    pub async fn ask_length(&self, known: &mut CachedStat) {
        if let Some(chunk) = known.chunk.as_ref().filter(|_| known.lacks_length()) {
            let (chunk, asked) = (chunk.clone(), Instant::now());
            if let Ok(seen) = self.inner.io.stat_replica(&chunk.config, chunk.config.primary).await {
                self.set_length(known, &chunk, seen, asked);
            }
        }
    }

    fn set_length(&self, known: &mut CachedStat, chunk: &ChunkInfo, view: ReplicaView, asked: Instant) {
        let length = ReportedLength { length: view.length, serial: view.committed };
        self.inner.last_chunks.set_length(known.attr.file, chunk, length, asked);
        known.reported_length = Some(length);
    }

    /// The same for a file that a program opens, and will probably read: requests its first `len` bytes, too. They are at
    /// least as new as the length.
    pub async fn ask_length_and_bytes(&self, known: &mut CachedStat, len: u32) -> Option<EarlyRead> {
        let chunk = known.chunk.clone().filter(|_| known.attr.count == 1 && known.lacks_length())?;
        let asked = Instant::now();
        let (seen, early) = self.inner.io.stat_and_read(&chunk.config, len).await?;
        self.set_length(known, &chunk, seen, asked);
        Some(early)
    }

    /// Adds a length that was asked for less than a second ago. This client must not have written to the file since.
    pub fn add_recent_length(&self, known: &mut CachedStat) {
        if let Some(chunk) = known.chunk.as_ref().filter(|_| known.lacks_length()) {
            let recent = self.inner.last_chunks.recent(known.attr.file, chunk);
            let recent = recent.filter(|(_, asked)| !self.reported_since(known.attr.file, *asked));
            known.reported_length = recent.map(|(length, _)| length);
        }
    }

    /// The same for a file that a program looks up by this name. If the length is unknown, it is requested, and with it those
    /// of the files that will probably be looked up next.
    pub async fn add_length(&self, directory: FileId, name: &[u8], known: &mut CachedStat) {
        self.add_recent_length(known);
        if !known.lacks_length() {
            return;
        }
        let lacks_length = |known: &mut CachedStat| {
            self.add_recent_length(known);
            known.lacks_length()
        };
        let next_files =
            |cache: &Arc<NameCache>| self.inner.last_chunks.next_files(cache, directory, name, lacks_length);
        let next = self.inner.masters.name_cache().map(next_files).unwrap_or_default();
        let prefetch =
            next.into_iter().filter(|next| next.attr.file != known.attr.file).map(async |mut next| {
                self.ask_length(&mut next).await;
            });
        let prefetch = timeout(PREFETCH_WAIT, futures::future::join_all(prefetch));
        let (_, _) = tokio::join!(self.ask_length(known), prefetch);
    }

    /// Like `lookup_with_chunk`, for a path that led to `file` before. It asks the primary of the file's last
    /// chunk for the length at the same time. The answer is used if the masters say that this is still the
    /// last chunk, with the same primary. Both requests were sent after this call began, so the result
    /// includes everything that was acknowledged before.
    pub async fn lookup_with_length(&self, path: &[u8], file: FileId) -> Result<CachedStat> {
        let Some(then) = self.inner.last_chunks.config(file) else {
            return self.lookup_with_chunk(path).await;
        };
        let (mut reported, began) = (None, Instant::now());
        let mut asked = std::pin::pin!(self.inner.io.stat_replica(&then, then.primary));
        let mut look = std::pin::pin!(self.lookup_with_chunk(path));
        let mut known = loop {
            tokio::select! {
                biased;
                known = &mut look => break known?,
                answer = &mut asked, if reported.is_none() => reported = Some(answer),
            }
        };
        let holds = |now: &ChunkInfo| {
            let (now, then) = (&now.config, &then);
            now.sealed.is_none()
                && (now.handle, now.epoch, now.primary) == (then.handle, then.epoch, then.primary)
        };
        if let Some(chunk) = known.chunk.clone().filter(holds) {
            let answer = match reported {
                Some(answer) => answer,
                None => asked.await,
            };
            // If there was no answer, `exact_stat` repeats the request.
            if let Ok(seen) = answer {
                self.set_length(&mut known, &chunk, seen, began);
            }
        }
        Ok(known)
    }
}
