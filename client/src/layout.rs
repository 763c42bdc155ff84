//! Which chunks a file consists of.

pub(crate) mod allocation;
pub(crate) mod clones;
pub(crate) mod truncate;

use crate::{Client, Error, Result};
use client_core::Layout;
use common::wire::client_master::{ChunkInfo, MasterReply, MasterRequest};
use common::{Code, FileId, Serial};
use std::time::Instant;

/// Whether the chunk has changed since the write was planned, because another client has sealed, truncated or
/// deleted it.
pub(crate) fn has_chunk_changed(error: &Error) -> bool {
    let moved = [Code::Sealed, Code::ChunkFull, Code::BeyondEnd, Code::NoSuchChunk, Code::WrongChunkIndex];
    matches!(error, Error::Refused(r) if moved.contains(&r.code))
}

/// Sets the length of the open last chunk, as its primary has reported it.
pub(crate) fn exactly(mut layout: Layout, length: u64, serial: Serial) -> Layout {
    let known = layout.chunks().last().map_or(0, |chunk| chunk.length);
    layout.set_last_length(length.max(known));
    layout.set_serial(serial);
    layout
}

impl Client {
    /// All chunks of a file, with the exact length of the last one.
    pub async fn layout(&self, file: FileId) -> Result<Layout> {
        let deadline = self.deadline();
        loop {
            match self.exact(self.chunks(file).await?).await {
                // Another client has truncated the file since the masters answered.
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {}
                done => return done,
            }
        }
    }

    /// Like `layout`, but with the length of an open last chunk as the masters know it.
    pub async fn reported_layout(&self, file: FileId) -> Result<Layout> {
        self.chunks(file).await
    }

    async fn chunks(&self, file: FileId) -> Result<Layout> {
        let mut chunks: Vec<ChunkInfo> = vec![];
        loop {
            let limit = common::limits::LAYOUT_PAGE_MAX;
            let request = MasterRequest::Layout { file, from: chunks.len() as u32, limit };
            let MasterReply::Layout { chunks: page, count } = self.ask(request).await? else {
                return Err(Error::unexpected("layout"));
            };
            // A hole was filled or punched between two pages.
            let end = chunks.last().map_or(0, |last| last.start + last.length);
            if page.first().is_some_and(|next| next.start != end) {
                chunks.clear();
                continue;
            }
            let done = page.is_empty() || chunks.len() + page.len() >= count as usize;
            chunks.extend(page);
            if done {
                return Ok(Layout::new(chunks, file.snapshot_and_file().0));
            }
        }
    }

    /// The same layout with the length of an open last chunk as its primary knows it.
    pub(crate) async fn exact(&self, mut layout: Layout) -> Result<Layout> {
        let last = layout.chunks().last().filter(|c| c.config.sealed.is_none());
        if let Some(mut config) = last.map(|last| last.config.clone()) {
            let (length, serial) = self.chunk_length(&mut config, layout.snapshot()).await?;
            layout.set_config(config);
            return Ok(exactly(layout, length, serial));
        }
        Ok(layout)
    }
}
