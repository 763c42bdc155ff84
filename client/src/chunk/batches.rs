//! Joins the fragments of a stream into batches, if their store is on this host. A batch needs one check of the
//! validity table, and at most one handoff to another thread. If it fails, each fragment is read on its own.
//!
//! While a stream finds its data in the page cache, it reads on its own thread and as late as possible. The data
//! is then still in that processor's cache when the caller computes a checksum of it, or sends it.

use super::ChunkIo;
use crate::chunk::batch_buffer::{BATCH_BYTES, BatchBuffer};
use crate::chunk::direct_read::{LocalRead, Uncached};
use bytes::Bytes;
use client_core::{ChunkRange, Layout};
use common::ChunkHandle;
use common::limits::RUN_BYTES;
use common::wire::client_master::ChunkInfo;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use std::collections::VecDeque;
use std::iter::Peekable;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const BATCH: u64 = BATCH_BYTES as u64;
/// A read on the stream's thread counts as this many of the 128 operations after which a task of tokio yields.
const BUDGET_PER_BATCH: usize = 16;

type SharedRead = Shared<BoxFuture<'static, Option<Bytes>>>;

/// A span of a stream, which may belong to a batch.
#[derive(Clone)]
pub(super) struct Fragment {
    pub span: ChunkRange,
    batch: Option<SharedRead>,
}

impl Fragment {
    /// The verified data, or `None` if the fragment must be read on its own.
    pub async fn read_in_batch(self) -> Option<Bytes> {
        let start = (self.span.offset % BATCH) as usize;
        Some(self.batch?.await?.slice(start..start + self.span.len as usize))
    }
}

/// The fragments of a stream. Taking one can start its batch, so that needs a tokio runtime.
pub(super) struct Fragments<S: Iterator<Item = ChunkRange>> {
    io: Arc<ChunkIo>,
    layout: Arc<Layout>,
    spans: Peekable<S>,
    joined: VecDeque<Fragment>,
    /// Whether the latest batch was in the page cache; `None` before the first one.
    was_cached: Option<Arc<AtomicBool>>,
}

impl<S: Iterator<Item = ChunkRange>> Fragments<S> {
    pub fn new(io: Arc<ChunkIo>, layout: Arc<Layout>, spans: S) -> Fragments<S> {
        Fragments { io, layout, spans: spans.peekable(), joined: VecDeque::new(), was_cached: None }
    }

    fn may_be_local(&self, span: ChunkRange) -> bool {
        let config = &self.layout.chunks()[span.chunk].config;
        self.layout.snapshot() == 0
            && config.handle != ChunkHandle::HOLE
            && config.code().is_none()
            && self.io.may_read_directly()
            && !self.io.local_stores.are_all_remote(&config.members)
    }

    fn begin_batch(&mut self, first: ChunkRange) -> SharedRead {
        let is_long_stream = self.was_cached.is_some() || self.spans.peek().is_some();
        let batch = Batch {
            io: self.io.clone(),
            layout: self.layout.clone(),
            range: ChunkRange { len: BATCH, ..first },
            is_long_stream,
            was_cached: self.was_cached.get_or_insert_default().clone(),
        };
        batch.begin()
    }
}

impl<S: Iterator<Item = ChunkRange>> Iterator for Fragments<S> {
    type Item = Fragment;

    fn next(&mut self) -> Option<Fragment> {
        if self.joined.is_empty() {
            let first = self.spans.next()?;
            let may_begin_batch = first.offset.is_multiple_of(BATCH) && self.spans.peek().is_some();
            if !may_begin_batch || !self.may_be_local(first) {
                return Some(Fragment { span: first, batch: None });
            }

            let spans = take_adjacent(first, &mut self.spans);
            let is_full = spans.iter().map(|span| span.len).sum::<u64>() == BATCH;
            let batch = is_full.then(|| self.begin_batch(first));
            self.joined.extend(spans.into_iter().map(|span| Fragment { span, batch: batch.clone() }));
        }
        self.joined.pop_front()
    }
}

/// `first` and the spans that continue it in its chunk, up to the length of a batch.
fn take_adjacent(
    first: ChunkRange,
    rest: &mut Peekable<impl Iterator<Item = ChunkRange>>,
) -> Vec<ChunkRange> {
    let fits =
        |next: &ChunkRange| next.chunk == first.chunk && next.offset + next.len <= first.offset + BATCH;
    let after = |last: &ChunkRange| rest.next_if(|next| next.offset == last.offset + last.len && fits(next));
    std::iter::successors(Some(first), after).collect()
}

struct Batch {
    io: Arc<ChunkIo>,
    layout: Arc<Layout>,
    range: ChunkRange,
    /// Whether the stream has more than this batch.
    is_long_stream: bool,
    was_cached: Arc<AtomicBool>,
}

impl Batch {
    fn chunk(&self) -> &ChunkInfo {
        &self.layout.chunks()[self.range.chunk]
    }

    fn begin(self) -> SharedRead {
        let needs_disk = !self.was_cached.load(Ordering::Relaxed);
        let read = async move {
            let io = self.io.clone();
            let handle = self.chunk().config.handle;
            let what = std::fmt::from_fn(|f| write!(f, "a store to read {handle}"));
            let buffer = io.masters.waits().report_if_slow(what, self.read()).await?;
            io.masters.counts().add_read(BATCH);
            Some(Bytes::from_owner(buffer))
        };
        let read = read.boxed().shared();
        if needs_disk {
            // The disk begins while the caller is busy with earlier data. `read` keeps the result.
            drop(read.clone().now_or_never());
        }
        read
    }

    async fn read(self) -> Option<BatchBuffer> {
        if !self.io.locate_file_range(&self.layout, self.chunk().start + self.range.offset, BATCH).await {
            return None;
        }
        if self.is_long_stream && self.range.offset % RUN_BYTES == BATCH {
            self.locate_next_run();
        }
        if !self.was_cached.load(Ordering::Relaxed) {
            return self.on_disk_thread(Batch::read_blocking).await;
        }

        for _ in 0..BUDGET_PER_BATCH {
            tokio::task::coop::consume_budget().await;
        }
        let mut buffer = BatchBuffer::from_pool();
        match self.read_if_cached(&mut buffer) {
            LocalRead::Read(_) => Some(buffer),
            LocalRead::Waits => {
                drop(buffer);
                self.on_disk_thread(|batch| batch.read_into_cache(BatchBuffer::from_pool())).await
            }
            LocalRead::Not => None,
        }
    }

    async fn on_disk_thread(self, read: fn(&Batch) -> Option<BatchBuffer>) -> Option<BatchBuffer> {
        let disk = self.io.local_stores.disk_at(self.chunk().config.handle, self.range.offset)?;
        disk.run(move || read(&self)).await
    }

    /// Asks for the location of the next run in advance, since its store may have to load checksums first.
    fn locate_next_run(&self) {
        let next = self.range.offset.next_multiple_of(RUN_BYTES);
        let chunk = self.chunk();
        if next + BATCH > chunk.length
            || self.io.local_stores.is_located(chunk.config.handle, next, BATCH_BYTES)
        {
            return;
        }
        let io = self.io.clone();
        let layout = self.layout.clone();
        let offset = chunk.start + next;
        common_net::task::spawn(async move { io.locate_file_range(&layout, offset, BATCH).await });
    }

    /// Filling the page cache costs about as much processor time as all the rest of a read. So long streams do
    /// that only for data that was read before.
    fn read_blocking(&self) -> Option<BatchBuffer> {
        let local = &self.io.local_stores;
        let handle = self.chunk().config.handle;
        let mut buffer = BatchBuffer::from_pool();
        let read = if self.is_long_stream && local.mark_first_read(handle, self.range.offset) {
            local.read_unbuffered(handle, self.range.offset, buffer.as_mut())
        } else {
            self.read_if_cached(&mut buffer)
        };
        match read {
            LocalRead::Read(_) => Some(buffer),
            LocalRead::Waits => self.read_into_cache(buffer),
            LocalRead::Not => None,
        }
    }

    fn read_if_cached(&self, buffer: &mut BatchBuffer) -> LocalRead {
        let handle = self.chunk().config.handle;
        let read = self.io.local_stores.read(handle, self.range.offset, buffer.as_mut(), Uncached::Leave);
        self.was_cached.store(matches!(read, LocalRead::Read(_)), Ordering::Relaxed);
        read
    }

    fn read_into_cache(&self, mut buffer: BatchBuffer) -> Option<BatchBuffer> {
        let handle = self.chunk().config.handle;
        let read = self.io.local_stores.read(handle, self.range.offset, buffer.as_mut(), Uncached::Wait);
        matches!(read, LocalRead::Read(_)).then_some(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_ends_at_its_length_at_a_gap_and_with_its_chunk() {
        let quarter = |chunk: usize, n: u64| ChunkRange { chunk, offset: n * BATCH / 4, len: BATCH / 4 };
        let taken_and_left = |rest: &[ChunkRange]| {
            let mut rest = rest.iter().copied().peekable();
            (take_adjacent(quarter(0, 4), &mut rest).len(), rest.count())
        };
        assert_eq!(taken_and_left(&[5, 6, 7, 8].map(|n| quarter(0, n))), (4, 1));
        assert_eq!(taken_and_left(&[quarter(0, 5), quarter(0, 7)]), (2, 1));
        assert_eq!(taken_and_left(&[quarter(1, 5)]), (1, 1));
    }
}
