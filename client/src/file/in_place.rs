//! Overwrites, extends and truncates a file by its path. The masters know the result when a call returns.

use crate::layout::has_chunk_changed;
use crate::metadata::length_reports::{has_object_metadata, unix_nanos};
use crate::support::backoff::Backoff;
use crate::support::error::check_writable;
use crate::{Client, Error, ExactStat, Result};
use bytes::Bytes;
use client_core::Layout;
use common::limits::WRITE_BYTES_MAX;
use common::wire::client_master::{Attr, ChunkInfo, Mutation, WriteReport};
use common::{ChunkHandle, Code, FileId};
use std::ops::Range;
use std::time::SystemTime;

impl Client {
    /// Writes at an offset of an existing file, and extends it if necessary.
    pub async fn write_at(&self, path: &[u8], offset: u64, data: &[u8]) -> Result<()> {
        let attr = self.lookup(path).await?;
        check_writable(attr.file)?;

        let mut has_description = has_object_metadata(&attr);
        let mut at = offset;
        let mut rest = data;
        let mut overwrote = false;
        while !rest.is_empty() {
            let layout = self.layout(attr.file).await?;
            if at < layout.len() {
                // Allocate first: a write without space must leave the data and object metadata intact.
                if add_missing_chunk(self, attr.file, &layout, at..at.saturating_add(rest.len() as u64))
                    .await?
                {
                    continue;
                }
                if std::mem::take(&mut has_description) {
                    self.inner.reports.begin_write(attr.file).await?;
                }
                overwrote = true;
                at = overwrite(self, attr.file, &layout, at, &mut rest).await?;
            } else {
                at = extend(self, &attr, &layout, at, &mut rest).await?;
                // Clear the object metadata only now, since the write could have failed for lack of space.
                // Adding the chunk has already removed any content tag.
                if std::mem::take(&mut has_description) {
                    self.inner.reports.begin_write(attr.file).await?;
                }
            }
        }

        if !overwrote {
            // The masters have learned of the added data with its chunks.
            return Ok(());
        }
        // Report the new mtime, so that other clients invalidate their cached data.
        let report =
            WriteReport { file: attr.file, open: None, mtime_ns: Some(unix_nanos(SystemTime::now())) };
        let receipt = self.inner.reports.queue(report).await;
        self.write_reports().send().await?;
        receipt.check()
    }

    /// Truncates a file, or extends it with zeros. Returns its new state.
    pub async fn truncate(&self, path: &[u8], length: u64) -> Result<ExactStat> {
        let mut backoff = Backoff::until(self.inner.masters.deadline());
        loop {
            let known = self.lookup_with_chunk(path).await?;
            check_writable(known.attr.file)?;
            match self.inner.layouts.truncate(known, length).await {
                // An appender has added a chunk in the meantime, or another client has truncated the file.
                Err(e) if has_chunk_changed(&e) && !backoff.is_over() => backoff.pause().await,
                done => return done,
            }
        }
    }
}

/// Allocates one missing chunk for a range that begins within the file: in a hole, or after a sealed last
/// chunk. Returns whether a chunk was missing, in which case the caller must fetch the layout again.
async fn add_missing_chunk(
    client: &Client,
    file: FileId,
    layout: &Layout,
    range: Range<u64>,
) -> Result<bool> {
    let layouts = &client.inner.layouts;
    let chunks = layout.chunks();
    let is_hole = |c: &&ChunkInfo| {
        c.config.handle == ChunkHandle::HOLE && range.start.max(c.start) < range.end.min(c.start + c.length)
    };
    let added = if let Some(hole) = chunks.iter().find(is_hole) {
        layouts.fill_hole(file, hole.start.max(range.start), false).await
    } else if range.end > layout.len() && chunks.last().is_some_and(|last| last.config.sealed.is_some()) {
        layouts.add_chunk(file, chunks.len() as u32, None, false).await.map(drop)
    } else {
        return Ok(false);
    };
    match added {
        // Another client has changed the file.
        Err(e) if has_chunk_changed(&e) => Ok(true),
        added => added.map(|()| true),
    }
}

/// Overwrites existing data without holes, up to the end of the file.
async fn overwrite(client: &Client, file: FileId, layout: &Layout, at: u64, rest: &mut &[u8]) -> Result<u64> {
    let mut at = at;
    for span in layout.spans(at, rest.len() as u64, WRITE_BYTES_MAX as u64) {
        let mut config = layout.chunks()[span.chunk].config.clone();
        // Announce first, so that the file's times change even if this process dies before its report.
        client.inner.reports.announce_overwrites(file, unix_nanos(SystemTime::now())).await?;
        let (now, later) = rest.split_at(span.len as usize);
        match client.inner.io.write_chunk(&mut config, Some(span.offset), Bytes::copy_from_slice(now)).await {
            // Another client has sealed the chunk since the masters answered.
            Err(error) if error.code() == Some(Code::Sealed) => return Ok(at),
            written => written?,
        };
        *rest = later;
        at += span.len;
    }
    Ok(at)
}

/// Writes beyond the end of the file: to the open last chunk while that has space, else to a new chunk.
async fn extend(client: &Client, attr: &Attr, layout: &Layout, at: u64, rest: &mut &[u8]) -> Result<u64> {
    let open = layout.chunks().last().filter(|c| c.config.sealed.is_none());
    let room = open.and_then(|c| attr.chunk_bytes.checked_sub(at - c.start)).filter(|room| *room > 0);
    if let (Some(chunk), Some(room)) = (open, room) {
        let n = rest.len().min(room as usize).min(WRITE_BYTES_MAX);
        let (now, later) = rest.split_at(n);
        let mut config = chunk.config.clone();
        client.inner.io.write_chunk(&mut config, Some(at - chunk.start), Bytes::copy_from_slice(now)).await?;
        let length = at - chunk.start + n as u64;
        client.mutate(Mutation::ReportLength { handle: config.handle, length }).await?;
        *rest = later;
        return Ok(at + n as u64);
    }

    if let Some(chunk) = open {
        client.inner.io.seal(chunk.config.handle).await?;
        return Ok(at);
    }

    let index = layout.chunks().len() as u32;
    let extended = match at - layout.len() {
        0 => client.inner.layouts.add_chunk(attr.file, index, None, false).await,
        _ => client.inner.layouts.add_chunk_at(attr.file, layout, at, false).await,
    };
    match extended {
        Ok(_) => Ok(at),
        // Another client was faster. The caller looks at the file again.
        Err(Error::Refused(r)) if r.code == Code::WrongChunkIndex => Ok(at),
        Err(e) => Err(e),
    }
}
