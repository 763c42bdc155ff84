//! Appends records to a file, to which other clients may append at the same time.

use crate::file::known_mtime::KnownMtime;
use crate::metadata::length_reports::{APPEND_BATCH_DELAY, ReportReceipt, has_object_metadata, unix_nanos};
use crate::{CachedStat, Client, Error, Result};
use bytes::Bytes;
use common::wire::ChunkConfig;
use common::wire::client_master::{ChunkInfo, Mutation, WriteReport};
use common::{ChunkHandle, Code, FileId, Refusal};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::SystemTime;

/// A file to which records are appended. Each record is written exactly once and lies in one chunk.
pub struct Appender {
    client: Client,
    file: FileId,
    last: Option<ChunkInfo>,
    /// Set when records must not be sent any more.
    pub(crate) cancel: Arc<AtomicBool>,
    /// The size at which a chunk is full, and the known length of the last chunk. Primaries do not enforce a
    /// policy's chunk size, so each client can exceed that size by one append.
    chunk_bytes: u64,
    used_bytes: u64,
    /// Whether each record is reported to the masters soon. A mount makes its own reports.
    sends_reports: bool,
    /// The receipt of the last length report.
    receipt: ReportReceipt,
    /// Whether the file has object metadata, which the masters must clear before the first record.
    has_object_metadata: bool,
    known_mtime: KnownMtime,
}

impl Client {
    /// Opens a file for appending records, and creates it if necessary.
    pub async fn appender(&self, path: &[u8]) -> Result<Appender> {
        let CachedStat { attr, chunk, .. } =
            self.inner.layouts.create(path, self.owner(), false, true).await?;
        let appender = Appender::at_end(self.clone(), attr.file, chunk, attr.chunk_bytes);
        Ok(Appender {
            sends_reports: true,
            has_object_metadata: has_object_metadata(&attr),
            known_mtime: KnownMtime::of(&attr.into()),
            ..appender
        })
    }
}

impl Appender {
    /// Appends to a file whose last chunk is `last`.
    pub(crate) fn at_end(
        client: Client,
        file: FileId,
        last: Option<ChunkInfo>,
        chunk_bytes: u64,
    ) -> Appender {
        Appender {
            client,
            file,
            last,
            chunk_bytes,
            used_bytes: 0,
            sends_reports: false,
            receipt: ReportReceipt::default(),
            has_object_metadata: false,
            known_mtime: KnownMtime::default(),
            cancel: Arc::default(),
        }
    }

    /// The chunk to which the next record goes, as far as it is known.
    pub(crate) fn last_chunk(&self) -> Option<ChunkHandle> {
        self.last.as_ref().map(|chunk| chunk.config.handle)
    }

    pub(crate) fn has_chunk_config(&self, config: &ChunkConfig) -> bool {
        self.last.as_ref().is_some_and(|chunk| chunk.config == *config)
    }

    /// Appends a record, which is durable when this returns. Returns its offset in the file.
    pub async fn append(&mut self, record: &[u8]) -> Result<u64> {
        if record.is_empty() || record.len() > common::limits::APPEND_BYTES_MAX {
            return Err(Refusal::new(Code::BadArgument, "a record has 1 byte to 1 MiB").into());
        }
        // Stop if the last report was refused: more records would change the file, but not its mtime.
        self.receipt.check()?;

        let data = Bytes::copy_from_slice(record);
        self.client.inner.io.caps().pay_bytes(data.len() as u64).await;
        loop {
            let mut chunk = self.take_open_chunk().await?;
            if self.has_object_metadata || self.known_mtime.is_old() {
                self.last = Some(chunk);
                Box::pin(self.known_mtime.announce_write(&self.client, self.file, self.has_object_metadata))
                    .await?;
                self.has_object_metadata = false;
                continue;
            }

            let io = &self.client.inner.io;
            match io.write_cancellable(&self.cancel, &mut chunk.config, None, data.clone()).await {
                Ok(within) => {
                    let offset = chunk.start + within;
                    self.used_bytes = within + data.len() as u64;
                    if self.sends_reports {
                        let open = Some((chunk.config.handle, self.used_bytes));
                        let now = SystemTime::now();
                        let report = WriteReport { file: self.file, open, mtime_ns: Some(unix_nanos(now)) };
                        self.receipt =
                            self.client.inner.reports.queue_within(APPEND_BATCH_DELAY, report).await;
                    }
                    self.last = Some(chunk);
                    return Ok(offset);
                }
                // The refusal is final, so the record is not in this chunk. Retry in the next chunk.
                Err(Error::Refused(r)) if matches!(r.code, Code::ChunkFull | Code::Sealed) => {
                    self.seal(chunk).await?;
                }
                Err(e) => {
                    self.last = Some(chunk);
                    return Err(e);
                }
            }
        }
    }

    /// Allocates the chunk for the next record. The file's contents and length stay as they are.
    pub(crate) async fn allocate(&mut self) -> Result<()> {
        self.last = Some(self.take_open_chunk().await?);
        Ok(())
    }

    /// Takes the last chunk out of `last`, after adding one if it is sealed or full.
    async fn take_open_chunk(&mut self) -> Result<ChunkInfo> {
        loop {
            let chunk = match self.last.take() {
                Some(chunk) if chunk.config.sealed.is_none() && chunk.config.handle != ChunkHandle::HOLE => {
                    chunk
                }
                last => {
                    let is_first = last.is_none();
                    self.last = match self.next_chunk(last).await {
                        // The file has fewer chunks now, because it was truncated or holes were punched.
                        Err(Error::Refused(r)) if r.code == Code::WrongChunkIndex && !is_first => None,
                        // Another client may have added this chunk. It can also be a hole, or already full.
                        next => Some(next?),
                    };
                    continue;
                }
            };

            // Near a quota's limit `chunk_bytes` is smaller, so the masters get to check the quota sooner.
            if self.used_bytes.max(chunk.length) < self.chunk_bytes {
                return Ok(chunk);
            }
            self.seal(chunk).await?;
        }
    }

    /// Seals the last chunk, so that the next record goes to a new chunk.
    async fn seal(&mut self, mut chunk: ChunkInfo) -> Result<()> {
        chunk.length = self.client.inner.io.seal(chunk.config.handle).await?;
        chunk.config.sealed = Some(chunk.length);
        self.last = Some(chunk);
        self.used_bytes = 0;
        Ok(())
    }

    /// Adds the chunk after `last`, or returns it if another client was faster.
    async fn next_chunk(&mut self, last: Option<ChunkInfo>) -> Result<ChunkInfo> {
        let index = last.map_or(0, |c| c.index + 1);
        let chunk = self.client.inner.layouts.add_chunk(self.file, index, None, true).await?;
        self.chunk_bytes = self.client.inner.layouts.chunk_bytes(self.file, index, self.chunk_bytes).await;
        Ok(chunk)
    }

    /// Reports the length to the masters, so that listings show it.
    pub async fn close(self) -> Result<()> {
        if let Some(last) = self.last.filter(|c| c.config.sealed.is_none()) {
            let (length, _) = self.client.inner.io.chunk_length(&mut last.config.clone(), 0).await?;
            self.client.mutate(Mutation::ReportLength { handle: last.config.handle, length }).await?;
            self.client.write_reports().send().await?;
        }
        self.receipt.check()
    }
}
