//! Allocates the chunks for a write before its data is buffered. So a program gets the error for a full
//! cluster or an exhausted quota from `write`, not from `close`, which most programs do not check. A refused
//! write also changes nothing.

use super::{FileState, OpenFile};
use crate::Result;
use crate::layout::has_chunk_changed;
use crate::support::backoff::FIRST_PAUSE;
use crate::support::error::check_writable;
use common::ChunkHandle;
use std::ops::Range;
use std::time::Instant;

impl FileState {
    /// Whether a write up to offset `end` needs another chunk, which must exist before data is buffered.
    pub(super) fn needs_new_chunk(&self, end: u64) -> bool {
        let Some(layout) = self.layout.as_ref().filter(|_| self.buffer.is_empty()) else { return false };
        end > layout.len() && layout.chunks().last().is_none_or(|last| last.config.sealed.is_some())
    }

    /// The number of bytes from offset `at` to the limit of its chunk. `None` if no chunk is known there.
    pub(super) fn space_at(&self, at: u64) -> Option<u64> {
        let chunks = self.layout.as_ref()?.chunks();
        let chunk = chunks[..chunks.partition_point(|chunk| chunk.start <= at)].last()?;
        let length = match chunk.config.sealed {
            _ if chunk.config.handle == ChunkHandle::HOLE => 0,
            Some(_) => chunk.length,
            None => chunk.length.max(self.chunk_bytes),
        };
        (chunk.start + length).checked_sub(at).filter(|room| *room > 0)
    }
}

impl OpenFile {
    /// Whether a write at this offset is known to need no new chunk.
    #[doc(hidden)]
    pub fn has_chunk_at(&self, offset: u64) -> bool {
        self.state.try_lock().is_ok_and(|state| state.space_at(offset).is_some())
    }

    /// Allocates the chunk at `offset`, and returns how many of `len` bytes fit into it. The masters add the
    /// next chunk only when this chunk is full, so a caller that needs an exact count of stored bytes must
    /// write no more than the result at a time.
    ///
    /// # Errors
    /// There is no space, or data of earlier writes cannot be sent. The file's contents and length are
    /// unchanged.
    #[doc(hidden)]
    pub async fn room_for(&self, offset: u64, len: usize) -> Result<usize> {
        check_writable(self.file)?;
        let mut state = self.state.lock().await;
        if !state.buffer.is_empty() && (offset != state.buffer_end() || state.space_at(offset).is_none()) {
            self.send_buffer(&mut state).await?;
        }
        if state.buffer.is_empty() {
            self.allocate_chunks(&mut state, offset..offset.saturating_add(len as u64)).await?;
        }
        Ok(state.space_at(offset).map_or(len, |room| room.min(len as u64) as usize))
    }

    /// Allocates the missing chunks of a range, up to the first open chunk, which must fill up before another
    /// can follow. The write buffer must be empty, since its data could lie between the end of the file and
    /// the range.
    ///
    /// # Errors
    /// There is no space. The file has the same contents and length as before.
    pub(super) async fn allocate_chunks(&self, state: &mut FileState, range: Range<u64>) -> Result<()> {
        let deadline = self.client.inner.masters.deadline();
        let mut at = range.start;
        while at < range.end {
            match self.chunk_for_write(state, at).await {
                Ok(Some(place)) if place.config.sealed.is_none() => break,
                Ok(Some(place)) => at += place.room,
                Ok(None) => {}
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {
                    state.layout = None;
                    tokio::time::sleep(FIRST_PAUSE).await;
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}
