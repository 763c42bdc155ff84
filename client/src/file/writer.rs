//! Writes a new file as a stream, and gives it its name when all data is durable.

pub(crate) mod seekable;

use super::holds::OrphanHold;
use crate::chunk::stream_memory::RequestMemory;
use crate::masters::unpack;
use crate::support::boot_time::boot_time;
use crate::support::user::for_same_user;
use crate::{CachedStat, Client, Error, Result};
use bytes::{Bytes, BytesMut};
use client_core::InFlightLimit;
use client_core::parallel_put::config_after_refusal;
use common::limits::WRITE_BYTES_MAX;
use common::wire::ChunkConfig;
use common::wire::client_master::{Attr, ChunkInfo, KEEP_ATTRIBUTES, MasterReply, Mutation};
use common::{ChunkHandle, Code, Feature, FileId, Refusal, Time};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::task::JoinSet;

/// Shorter holes are stored as zeros, since each hole costs several requests to the masters.
pub const HOLE_BYTES_MIN: u64 = 1024 * 1024;

/// Writes a new file sequentially. The file has no name until [`finish`](Self::finish); if the writer is
/// dropped before, the data is deleted. A background task keeps the unnamed file alive, so the runtime has to
/// keep running.
pub struct FileWriter {
    client: Client,
    path: Vec<u8>,
    file: Option<FileId>,
    /// Keeps the unnamed file alive, even while the program waits for its input.
    hold: Option<OrphanHold>,
    /// The expected length, sent to the masters when the file is created. `None` if all data is buffered by
    /// then: such a file is named within moments, so the request for the masters' version can be skipped.
    expected_length: Option<u64>,
    chunk_bytes: u64,
    chunk: Option<ChunkInfo>,
    /// Length of the file before the current chunk, and length of the data for that chunk.
    chunk_start: u64,
    chunk_length: u64,
    buffer: BytesMut,
    in_flight: JoinSet<EndedWrite>,
    window: InFlightLimit,
    /// Whether a write has failed or has not come to its end. Readers would miss bytes, or see zeros.
    lacks_data: bool,
    busy_chunks_max: usize,
    /// Tells `Client::close` that this writer exists.
    _writer_count: Arc<()>,
}

struct EndedWrite {
    outcome: Result<ChunkConfig>,
    bytes: u64,
    began: Time,
    ended: Time,
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        if let Some(file) = self.file {
            self.in_flight.abort_all();
            self.client.abandon_upload(file);
        }
    }
}

impl Client {
    /// Writes a new file, which gets its name when it is finished and then replaces a file of this name. No
    /// request is sent before the first data, so errors come no earlier either.
    pub fn put(&self, path: &[u8]) -> FileWriter {
        FileWriter {
            _writer_count: self.inner.uploads.writers.clone(),
            client: self.clone(),
            path: path.into(),
            file: None,
            hold: None,
            expected_length: Some(0),
            chunk_bytes: 0,
            chunk: None,
            chunk_start: 0,
            chunk_length: 0,
            buffer: BytesMut::new(),
            in_flight: JoinSet::new(),
            window: InFlightLimit::of_writes(),
            lacks_data: false,
            busy_chunks_max: 0,
        }
    }
}

impl FileWriter {
    /// Declares, before the first write, that the file will have at least this length. If that exceeds a
    /// quota, the first write that sends data is refused. Masters of an earlier version refuse only `finish`.
    pub fn announce(&mut self, length: u64) {
        self.expected_length = Some(length);
    }

    /// Creates the file and its first chunk now, so that a refusal comes before any data is read.
    pub async fn prepare(&mut self) -> Result<()> {
        self.file(true).await.map(drop)
    }

    /// Returns the file's id. The first call creates the file, with its first chunk if `has_bytes`.
    pub(super) async fn file(&mut self, has_bytes: bool) -> Result<FileId> {
        if let Some(file) = self.file {
            return Ok(file);
        }
        let CachedStat { attr, chunk, .. } = CachedStat::of_reply(self.create(has_bytes).await?, "create")?;
        if has_bytes && chunk.is_none() {
            return Err(Error::Unexpected("create a file with a chunk"));
        }
        self.file = Some(attr.file);
        self.chunk_bytes = attr.chunk_bytes;
        self.chunk = chunk;
        self.hold = Some(OrphanHold::new(&self.client, attr.file));
        Ok(attr.file)
    }

    fn create(&self, chunk: bool) -> BoxFuture<'_, Result<MasterReply>> {
        Box::pin(async move {
            let inner = &self.client.inner;
            let path = self.path.clone();
            let near = inner.config.rack.clone();
            let known = &inner.uploads.supports_begin_put;

            // Check for support first: the oldest masters end a client whose first mutation they
            // cannot decode.
            if let Some(length) = self.expected_length
                && (known.load(Ordering::Relaxed)
                    || self.client.admin().status().await?.knows(Feature::Ledger))
            {
                let begin = Mutation::BeginPut { path: path.clone(), length, chunk, near: near.clone() };
                let begun = inner.layouts.make_chunk(begin, false).await;
                // The cluster may have been recovered from a backup of an earlier version.
                let is_unknown = begun.as_ref().is_err_and(Error::is_unsupported);
                known.store(!is_unknown, Ordering::Relaxed);
                if !is_unknown {
                    return begun;
                }
            }

            inner.layouts.make_chunk(Mutation::CreateUnnamed { like: path, chunk, near }, false).await
        })
    }

    /// Number of bytes written so far.
    pub fn len(&self) -> u64 {
        self.chunk_start + self.chunk_length + self.buffer.len() as u64
    }

    /// Whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends data, without waiting for it to become durable.
    pub async fn write(&mut self, mut data: &[u8]) -> Result<()> {
        while !data.is_empty() {
            if self.buffer.is_empty() {
                self.buffer.reserve(WRITE_BYTES_MAX.min(data.len().max(64 * 1024)));
            }
            let n = data.len().min(WRITE_BYTES_MAX - self.buffer.len());
            self.buffer.extend_from_slice(&data[..n]);
            data = &data[n..];
            if self.buffer.len() == WRITE_BYTES_MAX {
                self.send_buffer().await?;
            }
        }
        Ok(())
    }

    /// Adds a buffer of exactly the size of a write, without copying it.
    pub async fn write_block(&mut self, block: Bytes) -> Result<()> {
        if block.len() != WRITE_BYTES_MAX || !self.buffer.is_empty() {
            return self.write(&block).await;
        }
        self.send_bytes(block).await
    }

    async fn send_buffer(&mut self) -> Result<()> {
        let data = self.buffer.split().freeze();
        self.send_bytes(data).await
    }

    fn send_bytes(&mut self, data: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // If this fails or is cancelled, `data` is gone, with the bytes of earlier calls in it.
            let lacked_data = std::mem::replace(&mut self.lacks_data, true);
            self.ensure_chunk_with_room().await?;
            let memory = loop {
                if let Some(memory) = self.memory_for_write() {
                    break memory;
                }
                self.wait_for_write().await?;
            };

            let config = self.chunk.as_ref().expect("just made").config.clone();
            let offset = self.chunk_length;
            self.chunk_length += data.len() as u64;
            self.begin_write(config, offset, data, memory);
            self.lacks_data = lacked_data;
            Ok(())
        })
    }

    async fn ensure_chunk_with_room(&mut self) -> Result<()> {
        let is_open = self.chunk.as_ref().is_some_and(|chunk| chunk.config.sealed.is_none());
        if self.chunk_length == self.chunk_bytes || !is_open {
            self.next_chunk().await?;
        }
        Ok(())
    }

    /// The memory for another write, or `None` if one of those in flight must end first.
    fn memory_for_write(&self) -> Option<RequestMemory> {
        if self.window.is_full() {
            return None;
        }
        self.client.inner.io.stream_memory().for_write(self.in_flight.len())
    }

    fn begin_write(&mut self, mut config: ChunkConfig, offset: u64, data: Bytes, memory: RequestMemory) {
        let io = self.client.inner.io.clone();
        let chunk_bytes = self.chunk_bytes;
        let bytes = data.len() as u64;
        self.window.on_sent(bytes);
        self.in_flight.spawn(for_same_user(async move {
            let began = boot_time();
            let mut written = io.write_chunk(&mut config, Some(offset), data.clone()).await;
            let code = written.as_ref().err().and_then(Error::code);
            if let Some(declared) = code.and_then(|code| config_after_refusal(&config, code, chunk_bytes)) {
                config = declared;
                written = io.write_chunk(&mut config, Some(offset), data).await;
            }
            drop(memory);
            EndedWrite { outcome: written.map(|_| config), bytes, began, ended: boot_time() }
        }));
    }

    /// Waits for one of the writes in flight, and returns the configuration of its chunk. Can be cancelled.
    async fn wait_for_write(&mut self) -> Result<ChunkConfig> {
        let done = match self.in_flight.join_next().await.expect("a write is in flight") {
            Ok(done) => done,
            Err(join) => std::panic::resume_unwind(join.into_panic()),
        };
        self.window.on_ended(done.bytes, done.began, done.ended);
        self.lacks_data |= done.outcome.is_err();
        let config = done.outcome?;
        let chunk = self.chunk.as_mut().expect("it was written to");
        if chunk.config.handle == config.handle && chunk.config.epoch < config.epoch {
            chunk.config = config.clone();
        }
        Ok(config)
    }

    fn check_no_data_is_missing(&self) -> Result<()> {
        if !self.lacks_data {
            return Ok(());
        }
        let path = String::from_utf8_lossy(&self.path);
        let why = format!("{path} lacks data, since a write has failed or was cancelled; store it again");
        Err(Refusal::new(Code::BadArgument, why).into())
    }

    async fn next_chunk(&mut self) -> Result<()> {
        let Some(file) = self.file else { return self.file(true).await.map(drop) };
        let index = self.chunk.as_ref().map_or(0, |c| c.index + 1);
        let declare = (index > 0).then_some(self.chunk_length);
        self.chunk = Some(self.client.inner.layouts.add_chunk(file, index, declare, false).await?);
        self.chunk_start += self.chunk_length;
        self.chunk_length = 0;
        Ok(())
    }

    /// Adds the data of another file's chunk or hole by reference. Returns whether that was possible.
    pub(crate) async fn clone_chunk(&mut self, of: &ChunkInfo, snapshot: u64) -> Result<bool> {
        if of.config.handle == ChunkHandle::HOLE {
            return self.add_hole(of.length).await.map(|()| true);
        }
        let (file, _) = self.end_chunk().await?;
        let at = self.len();
        let Some(chunk) = self.client.inner.layouts.clone_chunk(of, snapshot, file, at).await? else {
            return Ok(false);
        };
        self.chunk_start = at;
        self.chunk_length = chunk.length;
        self.chunk = Some(chunk);
        Ok(true)
    }

    /// Adds zeros that take no space, unless there are only few of them.
    pub async fn write_hole(&mut self, length: u64) -> Result<()> {
        if length >= HOLE_BYTES_MIN {
            return self.add_hole(length).await;
        }
        self.write(&vec![0; length as usize]).await
    }

    async fn add_hole(&mut self, length: u64) -> Result<()> {
        let (file, index) = self.end_chunk().await?;
        let reply = self.client.mutate(Mutation::AddHole { file, index, length }).await?;
        let hole = unpack!(reply, Chunk, "add a hole")?;
        self.chunk_start = self.len();
        self.chunk_length = hole.length;
        self.chunk = Some(hole);
        Ok(())
    }

    /// Seals the last chunk. Returns the file, and the index of its next chunk.
    fn end_chunk(&mut self) -> BoxFuture<'_, Result<(FileId, u32)>> {
        Box::pin(async move {
            self.drain().await?;
            let file = self.file(false).await?;
            let Some(chunk) = &mut self.chunk else { return Ok((file, 0)) };
            if chunk.config.sealed.is_none() {
                chunk.config.sealed = Some(self.client.inner.io.seal(chunk.config.handle).await?);
            }
            Ok((file, chunk.index + 1))
        })
    }

    async fn drain(&mut self) -> Result<()> {
        self.check_no_data_is_missing()?;
        if !self.buffer.is_empty() {
            self.send_buffer().await?;
        }
        self.wait_for_writes().await
    }

    async fn wait_for_writes(&mut self) -> Result<()> {
        while !self.in_flight.is_empty() {
            self.wait_for_write().await?;
        }
        Ok(())
    }

    /// Waits until all data is durable. Returns the file and its length; the caller must name or delete it.
    pub(crate) async fn into_unnamed(mut self) -> Result<(FileId, u64)> {
        self.expected_length = None;
        self.drain().await?;
        let file = self.file(false).await?;
        self.file = None;
        Ok((file, self.len()))
    }

    /// Waits until all data is durable, and gives the file its name. If there is a file with this name, its
    /// contents are replaced: its owner, mode, attributes and other names stay.
    pub async fn finish(self, mode: u32, mtime_ns: i64, parents: bool) -> Result<Attr> {
        self.publish(mode | KEEP_ATTRIBUTES, mtime_ns, parents).await
    }

    /// Like `finish`, but a file with this name passes nothing on unless `mode` has `KEEP_ATTRIBUTES`.
    pub(super) async fn publish(mut self, mode: u32, mtime_ns: i64, parents: bool) -> Result<Attr> {
        self.expected_length = None;
        self.drain().await?;

        let length = self.chunk_start + self.chunk_length;
        let file = self.file(false).await?;
        let path = self.path.clone();
        let owner = self.client.inner.config.owner;
        let mutation = Mutation::Publish { file, path, length, mode, owner, mtime_ns, parents };

        // Do not delete the data on drop: an unanswered request may have named the file, and a delayed
        // duplicate still can. If the file stays unnamed, the masters delete it after an hour.
        self.file = None;
        match self.client.inner.masters.mutate_with_deadline(mutation).await {
            Ok(MasterReply::Attr(attr)) => Ok(attr),
            Ok(_) => Err(Error::Unexpected("publish")),
            Err(error) => {
                let is_final =
                    matches!(error, Error::Refused(_)) && !self.client.inner.masters.may_have_duplicates();
                self.file = is_final.then_some(file);
                Err(error)
            }
        }
    }
}
