//! Sends the buffered data of an open file to its chunks, and waits for the writes in flight.

use super::{FileState, OpenFile};
use crate::chunk::write::locks_lost_refusal;
use crate::layout::has_chunk_changed;
use crate::masters::call_ticket::with_ticket;
use crate::support::backoff::FIRST_PAUSE;
use crate::support::boot_time::boot_time;
use crate::support::inline_start::begin;
use crate::support::user::for_same_user;
use crate::{Error, Result};
use bytes::Bytes;
use common::limits::{INLINE_BYTES_MAX, WRITE_BYTES_MAX};
use common::wire::ChunkConfig;
use common::{ChunkHandle, Time};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::RecvError;
use tokio::time::timeout;

/// The place in a chunk at which a write begins.
pub(super) struct WritePlace {
    pub config: ChunkConfig,
    /// The offset within the chunk.
    pub within: u64,
    /// The bytes that fit into the chunk from there on.
    pub room: u64,
}

pub(super) struct WriteOutcome {
    /// From when the write was sent until it ended.
    time: Range<Time>,
    cancel: Arc<AtomicBool>,
    range: Range<u64>,
    data: Bytes,
    outcome: Result<ChunkConfig>,
}

impl OpenFile {
    /// Flushes the buffer and waits for all writes in flight. Their first error is recorded in
    /// `write_errors`.
    ///
    /// # Errors
    /// Persistent writes are still in flight after the request timeout.
    pub(super) async fn drain(&self, state: &mut FileState) -> Result<()> {
        // Keep the data in the buffer until it can be sent, so that a timeout does not lose it.
        while self.must_wait(state, &(state.buffer_offset..state.buffer_end())) {
            self.wait_for_write_or_timeout(state).await?;
        }
        // `send` records its error in `write_errors`.
        let _ = self.send_buffer(state).await;
        while !state.in_flight_ranges.is_empty() {
            self.wait_for_write_or_timeout(state).await?;
        }
        Ok(())
    }

    /// Whether a write of this file must end before this range is sent.
    fn must_wait(&self, state: &FileState, range: &Range<u64>) -> bool {
        let is_scarce =
            || self.client.inner.write_budget.is_scarce(range.end.saturating_sub(range.start) as usize);
        state.must_wait(range) || !state.in_flight_ranges.is_empty() && is_scarce()
    }

    /// Sends the buffer. An error also goes into `write_errors`, since the data may be from earlier calls.
    pub(super) async fn send_buffer(&self, state: &mut FileState) -> Result<()> {
        if state.buffer.is_empty() {
            return Ok(());
        }
        // Under a cap the program waits here, so that writes do not pile up in flight.
        self.client.inner.io.caps().pay_bytes(state.buffer.len() as u64).await;
        let data = state.buffer.split().freeze();
        self.client.inner.write_budget.buffered_bytes.fetch_sub(data.len(), Ordering::Relaxed);
        let at = state.buffer_offset;
        let cancel = state.buffer_cancel.clone();
        let sent = self.send_bytes(state, at, data, cancel).await;
        if let Err(e) = &sent {
            self.write_errors.add(e.clone());
        }
        sent
    }

    /// Sends each part of the data to its chunk, unless `cancel` is set. Missing chunks are added.
    fn send_bytes<'a>(
        &'a self,
        state: &'a mut FileState,
        mut at: u64,
        mut data: Bytes,
        cancel: Arc<AtomicBool>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let deadline = self.client.inner.masters.deadline();
            while !data.is_empty() {
                if cancel.load(Ordering::Acquire) {
                    return Err(locks_lost_refusal().into());
                }

                // Wait before choosing the chunk, since writes in flight can change the layout.
                let most = at..at + data.len().min(WRITE_BYTES_MAX) as u64;
                while self.must_wait(state, &most) {
                    self.wait_for_write(state).await;
                }
                self.layout(state).await?;
                if cancel.load(Ordering::Acquire) {
                    // A new chunk for this data would make the file of the lock's next holder longer.
                    continue;
                }

                // The data can be that of earlier calls, which do not rely on the locks of this one.
                let place = match with_ticket(None, self.chunk_for_write(state, at)).await {
                    // Another client has truncated the file or written to it: look at it again.
                    Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {
                        state.layout = None;
                        tokio::time::sleep(FIRST_PAUSE).await;
                        None
                    }
                    place => place?,
                };
                let Some(WritePlace { mut config, within, room }) = place else { continue };
                if at < self.layout(state).await?.len() {
                    self.begin_overwrite(state, &config).await?;
                }

                let part = data.split_to(data.len().min(room as usize).min(WRITE_BYTES_MAX));
                let range = at..at + part.len() as u64;
                at = range.end;
                if let Some(layout) = state.layout.as_mut().filter(|layout| layout.len() < range.end) {
                    let layout = Arc::make_mut(layout);
                    let start = layout.chunks().last().expect("it has a chunk to write to").start;
                    layout.set_last_length(range.end - start);
                }

                let room = self.client.inner.write_budget.take(part.len()).await;
                state.in_flight_ranges.push(range.clone());
                state.window.on_sent(range.end - range.start);

                let io = self.client.inner.io.clone();
                let cancel = cancel.clone();
                let persistent = self.persist_guards.clone();
                let ended = self.write_ended.clone();
                let (sender, done) = oneshot::channel();
                state.in_flight.push(done);
                let is_small = part.len() <= INLINE_BYTES_MAX;

                let write = async move {
                    let began = boot_time();
                    let mut written =
                        io.write_cancellable(&cancel, &mut config, Some(within), part.clone()).await;
                    while matches!(written, Err(Error::Unknown { .. }))
                        && persistent.load(Ordering::Acquire) > 0
                    {
                        written = io.write_under_new_id(&cancel, &mut config, within, part.clone()).await;
                    }
                    let time = began..boot_time();
                    drop(room);
                    // The data is needed again only if the write failed.
                    let data = if written.is_ok() { Bytes::new() } else { part };
                    // If the file was closed without a `sync`, nobody waits for the result.
                    let _ = sender.send(WriteOutcome {
                        time,
                        cancel,
                        range,
                        data,
                        outcome: written.map(|_| config),
                    });
                    ended.notify_waiters();
                };

                // Sending a large write takes time, so another thread does it.
                let write = for_same_user(write);
                let runtime = Handle::current();
                if is_small { begin(&runtime, write) } else { drop(runtime.spawn(write)) }
            }
            Ok(())
        })
    }

    /// The place for file offset `at`. `None` if the layout had to be changed first: call again. Refused if
    /// another client has changed the layout.
    pub(super) async fn chunk_for_write(&self, state: &mut FileState, at: u64) -> Result<Option<WritePlace>> {
        let layout = self.layout(state).await?;
        let last = layout.chunks().last();
        let open = last.filter(|c| c.config.sealed.is_none() && at >= c.start);
        if let Some(chunk) = open.filter(|c| at - c.start < state.chunk_bytes) {
            let within = at - chunk.start;
            let room = state.chunk_bytes - within;
            return Ok(Some(WritePlace { config: chunk.config.clone(), within, room }));
        }

        if at < layout.len() {
            let index = layout.chunks().partition_point(|c| c.start + c.length <= at);
            let chunk = &layout.chunks()[index];
            let within = at - chunk.start;
            if chunk.config.handle != ChunkHandle::HOLE {
                let room = chunk.length - within;
                return Ok(Some(WritePlace { config: chunk.config.clone(), within, room }));
            }
            self.client.inner.layouts.fill_hole(self.file, at, true).await?;
        } else if let Some(chunk) = open {
            while !state.in_flight_ranges.is_empty() {
                self.wait_for_write(state).await;
            }
            self.client.inner.io.seal(chunk.config.handle).await?;
        } else {
            let file = self.file;
            let index = layout.chunks().len() as u32;
            let layouts = &self.client.inner.layouts;
            let part = if at > layout.len() {
                layouts.add_chunk_at(file, &layout, at, true).await?
            } else {
                layouts.add_chunk(file, index, None, true).await?
            };
            if part.config.handle != ChunkHandle::HOLE {
                state.chunk_bytes = layouts.chunk_bytes(file, part.index, state.chunk_bytes).await;
            }
            state.push_chunk(part);
            return Ok(None);
        }

        state.layout = None;
        Ok(None)
    }

    /// Waits for one write to end, up to the request timeout. That is an error only for persistent writes.
    /// Others end by themselves when they have made no progress for so long.
    async fn wait_for_write_or_timeout(&self, state: &mut FileState) -> Result<()> {
        let limit = self.client.time_limit();
        match timeout(limit, state.in_flight.next()).await {
            Ok(done) => self.on_write_ended(state, done).await,
            Err(_) if self.persist_guards.load(Ordering::Acquire) == 0 => {}
            Err(_) => {
                let action = format!("write to {}", self.file);
                let ms = limit.as_millis() as u64;
                return Err(Error::Unknown { action, ms, last: "no store has taken the data".into() });
            }
        }
        Ok(())
    }

    async fn wait_for_write(&self, state: &mut FileState) {
        let done = state.in_flight.next().await;
        self.on_write_ended(state, done).await;
    }

    /// Handles the writes that have already ended, without waiting for more.
    pub(super) async fn reap_ended_writes(&self, state: &mut FileState) {
        while let Some(Some(done)) = state.in_flight.next().now_or_never() {
            self.on_write_ended(state, Some(done)).await;
        }
    }

    /// Handles the outcome of a write. If the chunk has changed meanwhile, resends the data by the new
    /// layout.
    async fn on_write_ended(
        &self,
        state: &mut FileState,
        done: Option<std::result::Result<WriteOutcome, RecvError>>,
    ) {
        let done = done.expect("each range has a write in flight");
        let WriteOutcome { time, cancel, range, data, outcome } =
            done.expect("a write that has begun tells how it ended");
        let known = state.in_flight_ranges.iter().position(|r| *r == range);
        state.in_flight_ranges.swap_remove(known.expect("it was under way"));
        state.window.on_ended(range.end - range.start, time.start, time.end);
        state.bump_version();

        match outcome {
            Ok(config) => {
                // The chunk may have been sealed since the write began.
                state.has_overwrites |= config.sealed.is_some();
                // If the chunk is gone, another client has truncated the file. Then the layout may have
                // counted this write as a part of the chunk that is there now.
                if !state.layout.as_mut().is_none_or(|layout| Arc::make_mut(layout).set_config(config)) {
                    state.layout = None;
                }
            }
            Err(e) if has_chunk_changed(&e) => {
                state.layout = None;
                if let Err(e) = self.send_bytes(state, range.start, data, cancel).await {
                    self.write_errors.add(e);
                }
            }
            Err(e) => {
                // The file may be shorter than its layout says.
                state.layout = None;
                self.write_errors.add(e);
            }
        }
    }
}
