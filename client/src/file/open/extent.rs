//! Operations on the size and the holes of an open file: truncate, extend, seek, zero and clone.

use super::{FileState, OpenFile};
use crate::file::known_mtime::KnownMtime;
use crate::layout::clones::may_clone;
use crate::layout::has_chunk_changed;
use crate::support::error::check_writable;
use crate::{ExactStat, Result};
use client_core::Layout;
use common::ChunkHandle;
use common::limits::{CHUNK_BYTES_MAX, WRITE_BYTES_MAX};
use common::wire::client_master::ChunkInfo;
use common::wire::path::inode_path;
use futures::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

impl OpenFile {
    /// Truncates the file, or extends it with zeros. Returns its new state. With `again`, an emptied file
    /// also gets space for further writes, if there is any.
    pub async fn truncate(&self, length: u64, again: bool) -> Result<ExactStat> {
        check_writable(self.file)?;
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        self.end_announcement(&mut state).await;

        let layout = state.layout.take();
        state.appender = None;
        state.emptied_at = None;
        self.client.write_reports().forget_mtime(self.file).await;
        state.bump_version();

        // The file usually has the same chunks as when it was opened a moment ago.
        let emptied = match layout {
            _ if length > 0 => None,
            known if again => self.empty_if_small(known).await?,
            Some(layout) if layout.chunks().len() <= 1 => {
                self.client.inner.layouts.empty_file(self.file, layout.chunks(), false).await?
            }
            _ => None,
        };
        let seen = match emptied {
            Some(seen) => seen,
            None => self.client.truncate(&inode_path(self.file), length).await?,
        };

        // The truncation's mtime supersedes that of earlier writes only now. Had it failed, these writes
        // would still need their report.
        state.written_at = None;
        state.has_overwrites = false;
        state.emptied_at = Some(Instant::now());
        state.known_mtime = KnownMtime::of(&seen);
        state.layout = seen.layout.clone().map(Arc::new);
        state.bump_version();
        Ok(seen)
    }

    /// Empties a small file, and adds a chunk for the rewrite in the same step. `None` if an ordinary
    /// truncation is needed: a large file must free its space before new data is allocated.
    fn empty_if_small(&self, known: Option<Arc<Layout>>) -> BoxFuture<'_, Result<Option<ExactStat>>> {
        Box::pin(async move {
            let layouts = &self.client.inner.layouts;
            let is_small = |layout: &Layout| layout.chunks().len() <= 1 || layout.len() <= CHUNK_BYTES_MAX;
            let known = match known {
                Some(known) => known,
                None => Arc::new(layouts.fetch_reported(self.file).await?),
            };

            if !is_small(&known) {
                return Ok(None);
            }
            if let Some(seen) = layouts.empty_for_rewrite(self.file, known.chunks()).await? {
                return Ok(Some(seen));
            }

            // The file has other chunks by now, or a snapshot needs the length of the last one.
            let present = layouts.fetch_reported(self.file).await?;
            if !is_small(&present) {
                return Ok(None);
            }
            if let Some(open) = present.chunks().last().filter(|last| last.config.sealed.is_none()) {
                match self.client.inner.io.seal(open.config.handle).await {
                    Err(e) if has_chunk_changed(&e) => return Ok(None),
                    sealed => sealed?,
                };
            }
            layouts.empty_for_rewrite(self.file, present.chunks()).await
        })
    }

    /// Extends the file with zeros to at least `length`. Concurrent appends by other clients are preserved.
    pub async fn extend(&self, length: u64) -> Result<()> {
        check_writable(self.file)?;
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        // Another client may have truncated the file.
        state.layout = None;
        if self.layout(&mut state).await?.len() < length {
            state.appender = None;
            self.seal_at(&mut state, length).await?;
            state.bump_version();
            self.begin_write(&mut state).await?;
        }
        Ok(())
    }

    /// The first offset from `from` on that contains data, or with `data` false, a hole; the end of the file
    /// counts as a hole. `None` if `from` is beyond the end, or if no more data follows.
    pub async fn seek(&self, from: u64, data: bool) -> Result<Option<u64>> {
        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        let layout = self.layout(&mut state).await?;
        if from >= layout.len() {
            return Ok(None);
        }
        let rest = layout.chunks().iter().filter(|c| c.start + c.length > from);
        let mut found = rest.filter(|c| (c.config.handle != ChunkHandle::HOLE) == data);
        let end = (!data).then_some(layout.len());
        Ok(found.next().map(|c| c.start.max(from)).or(end))
    }

    /// Fills a range with zeros, up to the end of the file. Whole chunks become holes, which frees their
    /// space. The remaining bytes are overwritten only if they are not zero already, since a read is cheaper
    /// than a replicated write.
    pub async fn zero(&self, range: Range<u64>) -> Result<()> {
        const ZEROS: &[u8] = &[0; WRITE_BYTES_MAX];
        check_writable(self.file)?;

        {
            let mut state = self.state.lock().await;
            self.drain(&mut state).await?;
            let layout = self.layout(&mut state).await?;
            let is_whole = |c: &&ChunkInfo| {
                let lies_within = range.start <= c.start && c.start + c.length <= range.end;
                lies_within && c.config.sealed.is_some() && c.config.handle != ChunkHandle::HOLE
            };
            let whole: Vec<ChunkInfo> = layout.chunks().iter().filter(is_whole).cloned().collect();

            // The masters can refuse this, and the data must be unchanged then.
            self.begin_write(&mut state).await?;
            state.layout = None;
            state.appender = None;
            let punched = self.client.inner.layouts.punch_holes(self.file, &whole).await;
            // Lookups from before the punch are stale.
            state.bump_version();
            punched?;
            self.mark_written(&mut state);
        }

        let mut end = range.start;
        while let Some(data) = self.seek(end, true).await?.filter(|data| *data < range.end) {
            let mut at = data;
            end = self.seek(at, false).await?.unwrap_or(at).min(range.end);
            while at < end {
                let len = (end - at).min(WRITE_BYTES_MAX as u64 - at % WRITE_BYTES_MAX as u64);
                if self.read(at, len).await?.iter().any(|part| part.iter().any(|byte| *byte != 0)) {
                    self.write(at, &ZEROS[..len as usize]).await?;
                }
                at += len;
            }
        }
        Ok(())
    }

    /// Copies whole chunks of another file by reference, as many of the range as possible from its beginning
    /// on. This file must have no data from `at` on. Returns the number of bytes copied.
    pub async fn clone_range(&self, from: &OpenFile, range: Range<u64>, at: u64) -> Result<u64> {
        check_writable(self.file)?;
        if from.file == self.file {
            return Ok(0);
        }

        let source = {
            let mut state = from.state.lock().await;
            from.drain(&mut state).await?;
            from.layout(&mut state).await?
        };
        let rest = source.chunks().iter().skip_while(|c| c.start < range.start || c.length == 0);
        let fit = rest.take_while(|c| c.start + c.length <= range.end && may_clone(c));
        let chunks: Vec<ChunkInfo> = fit.cloned().collect();
        if chunks.first().is_none_or(|first| first.start != range.start) {
            return Ok(0);
        }

        let mut state = self.state.lock().await;
        self.drain(&mut state).await?;
        if !self.seal_at(&mut state, at).await? {
            return Ok(0);
        }

        self.mark_written(&mut state);
        state.appender = None;
        let mut done = 0;
        for chunk in chunks {
            let at = at + done;
            if chunk.config.handle == ChunkHandle::HOLE {
                if !self.seal_at(&mut state, at + chunk.length).await? {
                    break;
                }
            } else {
                let cloned =
                    self.client.inner.layouts.clone_chunk(&chunk, source.snapshot(), self.file, at).await;
                // Discard the layout in any case: a failed clone has an unknown outcome, and a successful
                // clone removes an empty last chunk.
                state.layout = None;
                state.bump_version();
                if cloned?.is_none() {
                    break;
                }
            }

            done += chunk.length;
            self.begin_write(&mut state).await?;
        }
        Ok(done)
    }

    /// Ends the file at `at` with a sealed chunk, adding a hole if needed. `false` if the file is longer.
    fn seal_at<'a>(&'a self, state: &'a mut FileState, at: u64) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let deadline = self.client.inner.masters.deadline();
            loop {
                let layout = self.layout(state).await?;
                if layout.len() > at {
                    return Ok(false);
                }

                let done = if let Some(chunk) = layout.chunks().last().filter(|c| c.config.sealed.is_none()) {
                    self.client.inner.io.seal(chunk.config.handle).await.map(|_| None)
                } else if layout.len() == at {
                    return Ok(true);
                } else {
                    self.client.inner.layouts.extend(self.file, &layout, at).await.map(Some)
                };
                match done {
                    Ok(Some(hole)) => state.push_chunk(hole),
                    // Another client was faster: look at the file again.
                    Err(e) if !has_chunk_changed(&e) || Instant::now() >= deadline => return Err(e),
                    _ => state.layout = None,
                }
            }
        })
    }
}
