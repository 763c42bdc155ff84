//! Takes the data that programs write to an open file, and collects it in a buffer.

use super::{FileState, Gathered, OpenFile, overlap};
use crate::Result;
use crate::chunk::write::locks_lost_refusal;
use crate::file::appender::Appender;
use crate::layout::has_chunk_changed;
use crate::masters::call_ticket::check_ticket;
use crate::support::error::check_writable;
use common::limits::WRITE_BYTES_MAX;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// Maximum size of buffered data of all open files of a client, in bytes. Above it, data is sent as it
/// comes.
const BUFFERED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Writes within this time after a file's creation or truncation keep the mtime that the masters set then.
/// This saves a report of the mtime for each small file.
const MTIME_GRACE: Duration = Duration::from_millis(20);

impl FileState {
    /// Whether the masters must hear of the next write before it is made.
    fn must_announce_write(&self) -> bool {
        self.has_object_metadata() || self.known_mtime.is_old()
    }
}

impl OpenFile {
    /// Buffers data that continues the last write, if that is possible without waiting.
    #[doc(hidden)]
    pub fn try_gather(&self, offset: u64, data: &[u8]) -> Gathered {
        let Ok(mut state) = self.state.try_lock() else { return Gathered::Not };
        let end = offset.saturating_add(data.len() as u64);
        if state.needs_new_chunk(end) || state.must_announce_write() || self.file.is_in_snapshot() {
            return Gathered::Not;
        }

        if state.buffer.is_empty() {
            state.buffer_offset = offset;
            state.buffer_cancel = self.cancel_flag();
        }
        let at = state.buffer_offset;
        let len = state.buffer.len();
        let room = (WRITE_BYTES_MAX as u64 - at % WRITE_BYTES_MAX as u64) as usize - len;
        let all = &self.client.inner.write_budget.buffered_bytes;
        let full = all.load(Ordering::Relaxed) + data.len() > BUFFERED_BYTES_MAX;
        let follows = offset == at + len as u64 && !state.buffer_cancel.load(Ordering::Acquire);

        // Leave two cases to the slow path, which can return a short count: a write beyond its chunk, and a
        // write without a known chunk that fills the buffer, and so would get the error of the flush.
        let fits = match state.space_at(offset) {
            Some(in_chunk) => data.len() <= room && data.len() as u64 <= in_chunk,
            None => data.len() < room,
        };
        if full || !fits || !follows || !self.start_timer(&mut state) {
            return Gathered::Not;
        }

        self.mark_written(&mut state);
        if len == 0 {
            state.buffer.reserve(data.len().clamp(64 * 1024, WRITE_BYTES_MAX));
        }
        state.buffer.extend_from_slice(data);
        all.fetch_add(data.len(), Ordering::Relaxed);
        if data.len() == room { Gathered::Full } else { Gathered::Taken }
    }

    /// Starts to send the buffer. It can wait for writes in flight, for the masters, and for the seal of a
    /// full chunk. `sync` also returns any error.
    #[doc(hidden)]
    pub async fn send_gathered(&self) -> Result<()> {
        let mut state = self.state.lock().await;
        self.send_buffer(&mut state).await
    }

    /// Writes at an offset. Returns when the data is buffered, not when it is durable.
    pub async fn write(&self, offset: u64, mut data: &[u8]) -> Result<()> {
        check_writable(self.file)?;
        let cancel = self.cancel_flag_of_call().await?;
        let mut state = self.state.lock().await;
        if data.is_empty() {
            return Ok(());
        }

        if !state.buffer.is_empty() && offset != state.buffer_end() {
            self.send_buffer(&mut state).await?;
        }
        // Allocate first: a write without space must leave the data and object metadata intact.
        if state.buffer.is_empty() {
            self.allocate_chunks(&mut state, offset..offset.saturating_add(data.len() as u64)).await?;
        }
        check_ticket().await?;
        self.begin_write(&mut state).await?;
        self.mark_written(&mut state);

        let mut at = offset;
        while !data.is_empty() {
            if !state.buffer.is_empty() && state.buffer_cancel.load(Ordering::Acquire) {
                self.send_buffer(&mut state).await?;
            }
            if cancel.load(Ordering::Acquire) {
                return Err(locks_lost_refusal().into());
            }
            if state.buffer.is_empty() {
                state.buffer_offset = at;
                state.buffer_cancel = cancel.clone();
                state.buffer.reserve(data.len().clamp(64 * 1024, WRITE_BYTES_MAX));
            }

            // Align writes to their maximum size, as `FileWriter` does, so that each lies in one chunk.
            let room = (WRITE_BYTES_MAX as u64 - state.buffer_offset % WRITE_BYTES_MAX as u64) as usize
                - state.buffer.len();
            let (now, later) = data.split_at(data.len().min(room));
            state.buffer.extend_from_slice(now);
            let buffer = &self.client.inner.write_budget.buffered_bytes;
            let all = buffer.fetch_add(now.len(), Ordering::Relaxed) + now.len();
            data = later;
            at += now.len() as u64;

            if now.len() == room || all > BUFFERED_BYTES_MAX {
                self.send_buffer(&mut state).await?;
            }
        }
        Ok(())
    }

    /// Writes at an offset, and waits until all replicas have the data, without blocking other tasks.
    pub async fn write_through(&self, offset: u64, data: &[u8]) -> Result<()> {
        let known = self.known_errors();
        self.write(offset, data).await?;
        self.send_gathered().await?;
        let range = offset..offset + data.len() as u64;
        loop {
            let mut ended = pin!(self.write_ended.notified());
            ended.as_mut().enable();
            {
                let mut state = self.state.lock().await;
                self.reap_ended_writes(&mut state).await;
                if !state.in_flight_ranges.iter().any(|sent| overlap(sent, &range)) {
                    return self.write_errors.check_since(known);
                }
            }
            ended.await;
        }
    }

    /// Appends a record at the current end of the file. It is durable when this returns. Returns its offset.
    pub async fn append(&self, record: &[u8]) -> Result<u64> {
        check_writable(self.file)?;
        let cancel = self.cancel_flag_of_call().await?;
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        check_ticket().await?;

        let written_before = state.written_at;
        let kept_mtime = state.keeps_mtime;
        let deadline = self.client.inner.masters.deadline();
        // An open last chunk needs no refresh: if it is no longer the last, it refuses the record.
        state.layout.take_if(|layout| layout.chunks().last().is_none_or(|last| last.config.sealed.is_some()));

        let (appender, offset) = loop {
            let mut appender = match state.appender.take() {
                Some(appender) => appender,
                None => {
                    let last = self.layout(&mut state).await?.chunks().last().cloned();
                    Appender::at_end(self.client.clone(), self.file, last, state.chunk_bytes)
                }
            };
            appender.cancel = cancel.clone();
            let appended = async {
                if state.must_announce_write() {
                    // Allocate first: an append without space must leave the time and object metadata intact.
                    Box::pin(appender.allocate()).await?;
                }
                self.begin_write(&mut state).await?;
                self.mark_written(&mut state);
                appender.append(record).await
            };
            match appended.await {
                // Another client has truncated the file.
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => state.layout = None,
                Err(e) => {
                    state.layout = None;
                    if e.code().is_some() {
                        // A refused record is not in the file.
                        state.written_at = written_before;
                        state.keeps_mtime = kept_mtime;
                    }
                    return Err(e);
                }
                Ok(offset) => break (appender, offset),
            }
        };

        let last = state.layout.as_ref().and_then(|layout| layout.chunks().last());
        let start = last.filter(|last| appender.has_chunk_config(&last.config)).map(|last| last.start);
        match start.zip(state.layout.as_mut()) {
            Some((start, layout)) => {
                Arc::make_mut(layout).set_last_length(offset + record.len() as u64 - start)
            }
            None => state.layout = None,
        }

        state.appender = Some(appender);
        state.bump_version();
        Ok(offset)
    }

    /// Clears the file's content tag and object metadata at the masters, if it has any, or renews an old
    /// modification time.
    pub(super) async fn begin_write(&self, state: &mut FileState) -> Result<()> {
        if state.must_announce_write() {
            let has_metadata = state.has_object_metadata();
            Box::pin(state.known_mtime.announce_write(&self.client, self.file, has_metadata)).await?;
        }
        state.had_object_metadata = false;
        Ok(())
    }

    pub(super) fn mark_written(&self, state: &mut FileState) {
        state.bump_version();
        state.written_at = Some(SystemTime::now());
        state.keeps_mtime = state.emptied_at.is_some_and(|made| made.elapsed() < MTIME_GRACE);
        self.was_written.store(true, Ordering::Relaxed);
        self.start_timer(state);
    }

    /// Discards writes after the loss of the lock under which they were made: buffered data is not sent, and
    /// data in flight is not sent again. If there is any, `sync` returns an error.
    #[doc(hidden)]
    pub fn abandon(&self) {
        std::mem::take(&mut *self.cancel.lock().expect("never poisoned")).store(true, Ordering::Release);
    }

    /// The flag that is set when the locks of the current call are lost. The ticket is checked afterwards, since
    /// a flag from after the loss would belong to later locks.
    async fn cancel_flag_of_call(&self) -> Result<Arc<AtomicBool>> {
        let cancel = self.cancel_flag();
        check_ticket().await.map(|()| cancel)
    }

    fn cancel_flag(&self) -> Arc<AtomicBool> {
        self.cancel.lock().expect("never poisoned").clone()
    }
}
