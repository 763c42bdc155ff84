//! Lengths of files that are being written. Only the primary of the last chunk knows them. The client
//! remembers the last chunks of files that were looked up, and asks the primary while it asks the masters.

use crate::chunk::control::ReplicaView;
use crate::chunk::early_read::EarlyRead;
use crate::stat::ReportedLength;
use crate::{CachedStat, Client, Result};
use common::FileId;
use common::wire::ChunkConfig;
use common::wire::client_master::ChunkInfo;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Capacity of `LastChunks`, which is cleared on overflow. A directory listing can add this many files.
const CACHED_FILES_MAX: usize = 4096;
/// How long `stat` may use a cached length. The kernel caches it for up to 0.4 s more.
const CACHED_LENGTH_TTL: Duration = Duration::from_nanos(client_core::file_view::RECENT.0);

/// The open last chunks of recently looked up files.
#[derive(Default)]
pub(crate) struct LastChunks {
    chunks: Mutex<HashMap<FileId, LastChunk>>,
}

struct LastChunk {
    /// The chunk's configuration at the last lookup.
    config: ChunkConfig,
    /// The length that the primary last reported, and when the request was sent.
    length: Option<(ReportedLength, Instant)>,
}

impl LastChunks {
    /// Remembers the last chunk of a file, if that is open.
    pub fn remember(&self, file: FileId, chunk: Option<&ChunkInfo>) {
        let Some(chunk) = chunk.filter(|chunk| chunk.config.sealed.is_none()) else { return };
        let mut chunks = self.chunks.lock().expect("never poisoned");
        if chunks.len() >= CACHED_FILES_MAX {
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

    /// Caches a length that was requested from the primary at `asked`, unless a newer length is cached.
    pub fn set_length(&self, file: FileId, chunk: &ChunkInfo, length: ReportedLength, asked: Instant) {
        self.remember(file, Some(chunk));
        if let Some(known) = self.chunks.lock().expect("never poisoned").get_mut(&file)
            && known.length.is_none_or(|(_, last)| last <= asked)
        {
            known.length = Some((length, asked));
        }
    }

    /// The length of a chunk, and when its primary was asked, if that was not long ago.
    fn recent_length(&self, file: FileId, chunk: &ChunkInfo) -> Option<(ReportedLength, Instant)> {
        let chunks = self.chunks.lock().expect("never poisoned");
        let known = chunks.get(&file).filter(|known| known.config.handle == chunk.config.handle)?;
        known.length.filter(|(_, asked)| asked.elapsed() < CACHED_LENGTH_TTL)
    }
}

/// The lengths of files whose last chunk is open.
#[derive(Clone, Copy)]
pub struct OpenLengths<'a> {
    client: &'a Client,
}

impl Client {
    #[doc(hidden)]
    pub fn open_lengths(&self) -> OpenLengths<'_> {
        OpenLengths { client: self }
    }
}

impl OpenLengths<'_> {
    /// Requests the length of an open last chunk from its primary, once. `exact_stat` does the retries.
    pub async fn ask_length(self, known: &mut CachedStat) {
        if let Some(chunk) = known.chunk.as_ref().filter(|_| known.lacks_length()) {
            let chunk = chunk.clone();
            let asked = Instant::now();
            if let Ok((seen, sealed)) = self.client.inner.io.stat_primary(&chunk.config).await {
                self.set_length(known, &chunk, seen, asked);
                sealed.inspect(|length| {
                    self.client.seals().on_sealed(known.attr.file, chunk.config.handle, *length)
                });
            }
        }
    }

    fn set_length(&self, known: &mut CachedStat, chunk: &ChunkInfo, view: ReplicaView, asked: Instant) {
        let length = ReportedLength { length: view.length, serial: view.committed };
        self.client.inner.last_chunks.set_length(known.attr.file, chunk, length, asked);
        known.reported_length = Some(length);
    }

    /// Like `ask_length`, and also prefetches the first `len` bytes of a file that a program is opening. The
    /// bytes are at least as new as the length.
    pub async fn ask_length_and_bytes(self, known: &mut CachedStat, len: u32) -> Option<EarlyRead> {
        let chunk = known.chunk.clone().filter(|_| known.attr.count == 1 && known.lacks_length())?;
        let asked = Instant::now();
        let (seen, early) = self.client.inner.io.stat_and_read(&chunk.config, len).await?;
        self.set_length(known, &chunk, seen, asked);
        Some(early)
    }

    /// Fills in a length cached less than a second ago, unless this client has reported a write since.
    pub fn add_recent_length(self, known: &mut CachedStat) {
        if let Some(chunk) = known.chunk.as_ref().filter(|_| known.lacks_length()) {
            let recent = self.client.inner.last_chunks.recent_length(known.attr.file, chunk);
            let recent = recent
                .filter(|(_, asked)| !self.client.write_reports().reported_since(known.attr.file, *asked));
            known.reported_length = recent.map(|(length, _)| length);
        }
    }

    /// Like `lookup_with_chunk`, for a path that led to `file` before. It asks the primary of the file's last
    /// chunk for the length at the same time. The answer is used if the masters say that this is still the
    /// last chunk, with the same primary. Both requests were sent after this call began, so the result
    /// includes everything that was acknowledged before.
    pub async fn lookup_with_length(self, path: &[u8], file: FileId) -> Result<CachedStat> {
        let Some(then) = self.client.inner.last_chunks.config(file) else {
            return self.client.lookup_with_chunk(path).await;
        };

        let mut reported = None;
        let began = Instant::now();
        let mut asked = std::pin::pin!(self.client.inner.io.stat_replica(&then, then.primary));
        let mut look = std::pin::pin!(self.client.lookup_with_chunk(path));
        let mut known = loop {
            tokio::select! {
                biased;
                known = &mut look => break known?,
                answer = &mut asked, if reported.is_none() => reported = Some(answer),
            }
        };

        let holds = |now: &ChunkInfo| {
            let now = &now.config;
            let then = &then;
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
