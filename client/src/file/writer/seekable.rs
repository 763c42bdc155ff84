//! Fills several chunks of a new file at once, from a source that can seek. `client_core::parallel_put` makes
//! the decisions.

use super::FileWriter;
use crate::support::boot_time::boot_time;
use crate::{Error, Result};
use bytes::Bytes;
use client_core::parallel_put::{Block, ParallelPut, PutShape};
use common::Span;
use common::limits::WRITE_BYTES_MAX;
use common::wire::StoreInfo;
use common::wire::client_master::ChunkInfo;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::mpsc;

const BLOCK_BYTES: u64 = WRITE_BYTES_MAX as u64;
/// Maximum of blocks that are read ahead of the window.
const READ_AHEAD_BLOCKS: usize = 4;

/// Why [`FileWriter::write_from`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum WriteFromError {
    /// The source could not be read.
    #[error("read the source")]
    Source(#[from] io::Error),
    /// The cluster has not taken the data.
    #[error(transparent)]
    Cluster(#[from] Error),
}

type Outcome<T> = std::result::Result<T, WriteFromError>;
type ReadAt = Box<dyn FnMut(&mut [u8], u64) -> io::Result<()> + Send>;

struct ReadBlock {
    data: Bytes,
    read_time: Span,
}

/// Reads ranges in order on a thread of its own, which ends when this is dropped.
struct SourceReader {
    requests: mpsc::Sender<Range<u64>>,
    blocks: mpsc::Receiver<io::Result<ReadBlock>>,
}

impl SourceReader {
    fn start(mut read_at: ReadAt) -> io::Result<SourceReader> {
        let (requests, mut requested) = mpsc::channel::<Range<u64>>(READ_AHEAD_BLOCKS);
        let (results, blocks) = mpsc::channel(READ_AHEAD_BLOCKS);
        // The thread waits for the whole put. In the runtime's pool, it could starve work that the put needs.
        std::thread::Builder::new().name("put-source".into()).spawn(move || {
            while let Some(range) = requested.blocking_recv() {
                let mut data = vec![0u8; (range.end - range.start) as usize];
                let began = boot_time();
                let read = read_at(data.as_mut_slice(), range.start);
                let block = ReadBlock { data: data.into(), read_time: boot_time().since(began) };
                if results.blocking_send(read.map(|()| block)).is_err() {
                    return;
                }
            }
        })?;
        Ok(SourceReader { requests, blocks })
    }

    /// Begins a read. At most `READ_AHEAD_BLOCKS` may be outstanding.
    fn request(&self, range: Range<u64>) -> io::Result<()> {
        self.requests.try_send(range).map_err(|_| thread_ended())
    }

    async fn receive(&mut self) -> io::Result<ReadBlock> {
        self.blocks.recv().await.ok_or_else(thread_ended)?
    }
}

fn thread_ended() -> io::Error {
    io::Error::other("the function that reads it has panicked")
}

struct AddedChunk {
    chunk: ChunkInfo,
    stores: Option<Vec<StoreInfo>>,
}

impl FileWriter {
    /// Appends a range of a source that can seek, without waiting for it to become durable. Fills up to four
    /// chunks at once where that can be faster, and needs 4 MiB more memory than [`write`](Self::write).
    ///
    /// `read_at` fills a whole buffer from an offset or fails, like [`std::os::unix::fs::FileExt::read_exact_at`].
    /// It may block, and is asked for each byte once, in any order. If this call fails or is cancelled, the
    /// file cannot be finished any more.
    pub fn write_from(
        &mut self,
        range: Range<u64>,
        read_at: impl FnMut(&mut [u8], u64) -> io::Result<()> + Send + 'static,
    ) -> BoxFuture<'_, std::result::Result<(), WriteFromError>> {
        self.append_range(range, Box::new(read_at))
    }

    /// The highest number of chunks to which `write_from` has had writes in flight at one time.
    #[doc(hidden)]
    pub fn busy_chunks_max(&self) -> usize {
        self.busy_chunks_max
    }

    fn append_range(&mut self, range: Range<u64>, read_at: ReadAt) -> BoxFuture<'_, Outcome<()>> {
        Box::pin(async move {
            self.check_no_data_is_missing()?;
            if range.is_empty() {
                return Ok(());
            }
            self.lacks_data = true;
            // A chunk that ends within a block takes no more, even if a failed `write_hole` has left it open.
            if !self.chunk_length.is_multiple_of(BLOCK_BYTES) {
                self.wait_for_writes().await?;
                self.next_chunk().await?;
            }
            let buffer_room = (BLOCK_BYTES - self.buffer.len() as u64) % BLOCK_BYTES;
            let blocks_start = range.start + buffer_room.min(range.end - range.start);
            let blocks_end = range.end - (range.end - blocks_start) % BLOCK_BYTES;

            let mut reader = SourceReader::start(read_at)?;
            self.append_to_buffer(&mut reader, range.start..blocks_start).await?;
            if blocks_start < blocks_end {
                self.append_blocks(&mut reader, blocks_start..blocks_end).await?;
            }
            self.append_to_buffer(&mut reader, blocks_end..range.end).await?;
            self.lacks_data = false;
            Ok(())
        })
    }

    async fn append_to_buffer(&mut self, reader: &mut SourceReader, range: Range<u64>) -> Outcome<()> {
        if !range.is_empty() {
            reader.request(range)?;
            let block = reader.receive().await?;
            self.write(&block.data).await?;
        }
        Ok(())
    }

    async fn append_blocks(&mut self, reader: &mut SourceReader, range: Range<u64>) -> Outcome<()> {
        self.wait_for_writes().await?;
        self.ensure_chunk_with_room().await?;
        let last_chunk = self.chunk.as_ref().expect("just made").config.clone();
        let length = range.end - range.start;
        let file_length = self.len() + length;
        let shape = PutShape {
            block_bytes: BLOCK_BYTES,
            chunk_bytes: self.chunk_bytes,
            start: self.chunk_length,
            length,
        };
        let mut put = ParallelPut::new(shape, last_chunk, boot_time());
        let mut ahead = VecDeque::<Block>::new();
        let mut adding = FuturesUnordered::<BoxFuture<'static, Result<AddedChunk>>>::new();

        while !put.is_sent() {
            let now = boot_time();
            put.set_puts_of_client(Arc::strong_count(&self.client.inner.uploads.writers) - 1);
            while ahead.len() < READ_AHEAD_BLOCKS
                && let Some(block) = put.next_block(now)
            {
                let start = range.start + block.position;
                reader.request(start..start + BLOCK_BYTES)?;
                ahead.push_back(block);
            }
            if put.begin_adding(now) {
                adding.push(self.add_after_full_chunk(put.needs_stores()));
            }

            // A block that cannot be sent waits for a chunk or for a write, so one branch is always enabled.
            let has_chunk = ahead.front().is_some_and(|block| put.can_send(*block));
            let memory = if has_chunk { self.memory_for_write() } else { None };
            let has_writes = !self.in_flight.is_empty();
            tokio::select! {
                biased;
                Some(added) = adding.next() => {
                    let AddedChunk { chunk, stores } = added?;
                    if let Some(stores) = stores {
                        put.on_stores(&stores);
                    }
                    put.on_added(chunk.config.clone());
                    self.chunk = Some(chunk);
                    self.chunk_start += self.chunk_bytes;
                }
                written = self.wait_for_write(), if has_writes => put.on_written(&written?),
                read = reader.receive(), if memory.is_some() => {
                    let ReadBlock { data, read_time } = read?;
                    let block = ahead.pop_front().expect("it was requested");
                    let config = put.on_sent(block, read_time);
                    self.begin_write(config, block.offset, data, memory.expect("the branch requires it"));
                    self.busy_chunks_max = self.busy_chunks_max.max(put.busy_chunks());
                }
            }
        }
        self.chunk_length = file_length - self.chunk_start;
        Ok(())
    }

    /// Declares the last chunk as full, and adds the next one.
    fn add_after_full_chunk(&self, with_stores: bool) -> BoxFuture<'static, Result<AddedChunk>> {
        let client = self.client.clone();
        let file = self.file.expect("the file has a chunk");
        let index = self.chunk.as_ref().expect("the file has a chunk").index + 1;
        let declare = Some(self.chunk_bytes);
        Box::pin(async move {
            let chunk = client.inner.layouts.add_chunk(file, index, declare, false);
            let stores =
                async { if with_stores { client.inner.io.stores().await.map(Some) } else { Ok(None) } };
            let (chunk, stores) = futures::future::join(chunk, stores).await;
            Ok(AddedChunk { chunk: chunk?, stores: stores? })
        })
    }
}
