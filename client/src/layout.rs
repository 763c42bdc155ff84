//! Which chunks a file consists of. `Layouts` lists, adds, removes and clones them, at the masters and at
//! their primaries. It may import `chunk` and `masters`, and does not know `Client`.

pub(crate) mod allocation;
pub(crate) mod clones;
pub(crate) mod truncate;

use crate::chunk::ChunkIo;
use crate::masters::Masters;
use crate::{Error, Result};
use client_core::Layout;
use common::wire::client_master::{ChunkInfo, MasterReply, MasterRequest};
use common::{Code, FileId, Serial};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Instant;

/// Whether an error means that another client has sealed, truncated or deleted the chunk meanwhile.
pub(crate) fn has_chunk_changed(error: &Error) -> bool {
    let moved = [Code::Sealed, Code::ChunkFull, Code::BeyondEnd, Code::NoSuchChunk, Code::WrongChunkIndex];
    matches!(error, Error::Refused(r) if moved.contains(&r.code))
}

/// Sets the length of the open last chunk, as its primary has reported it.
pub(crate) fn with_last_length(mut layout: Layout, length: u64, serial: Serial) -> Layout {
    let known = layout.chunks().last().map_or(0, |chunk| chunk.length);
    layout.set_last_length(length.max(known));
    layout.set_serial(serial);
    layout
}

/// Reads and changes the lists of chunks of files. It caches nothing.
pub(crate) struct Layouts {
    masters: Arc<Masters>,
    io: Arc<ChunkIo>,
    /// The client's rack, near which new chunks are placed.
    rack: String,
}

impl Layouts {
    pub fn new(masters: Arc<Masters>, io: Arc<ChunkIo>, rack: String) -> Layouts {
        Layouts { masters, io, rack }
    }

    /// All chunks of a file, with the exact length of the last one.
    pub async fn fetch_exact(&self, file: FileId) -> Result<Layout> {
        let deadline = self.masters.deadline();
        loop {
            match self.with_exact_length(self.fetch_reported(file).await?).await {
                // Another client has truncated the file since the masters answered.
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {}
                done => return done,
            }
        }
    }

    /// All chunks of a file. An open last chunk has the length last reported to the masters.
    pub fn fetch_reported(&self, file: FileId) -> BoxFuture<'_, Result<Layout>> {
        Box::pin(async move {
            let mut chunks: Vec<ChunkInfo> = vec![];
            loop {
                let limit = common::limits::LAYOUT_PAGE_MAX;
                let request = MasterRequest::Layout { file, from: chunks.len() as u32, limit };
                let MasterReply::Layout { chunks: page, count } = self.masters.ask(request).await? else {
                    return Err(Error::Unexpected("layout"));
                };

                // If a hole was filled or punched between two replies, they do not fit together: start over.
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
        })
    }

    /// Updates the length of an open last chunk from its primary.
    pub async fn with_exact_length(&self, mut layout: Layout) -> Result<Layout> {
        let last = layout.chunks().last().filter(|c| c.config.sealed.is_none());
        if let Some(mut config) = last.map(|last| last.config.clone()) {
            let (length, serial) = self.io.chunk_length(&mut config, layout.snapshot()).await?;
            layout.set_config(config);
            return Ok(with_last_length(layout, length, serial));
        }
        Ok(layout)
    }
}
