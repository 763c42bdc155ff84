//! Reads a file of a snapshot as it will stay. A write that was admitted before the snapshot can commit after
//! it, and leaves no fork, so no later comparison of snapshots would show it.

use crate::{ChunkInfo, Client, Result};
use client_core::Layout;
use common::{ChunkHandle, FileId};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// A file of a snapshot, each of whose chunks is read only when its primary has no uncommitted write.
pub struct SettledFile {
    client: Client,
    layout: Layout,
    /// For each chunk that has settled: a layout of that chunk alone, with its configuration afterwards.
    settled: Vec<OnceCell<Arc<Layout>>>,
}

impl SettledFile {
    /// Opens a file of a snapshot that all stores know.
    pub async fn open(client: &Client, file: FileId) -> Result<SettledFile> {
        let layout = client.reported_layout(file).await?;
        let settled = vec![OnceCell::new(); layout.chunks().len()];
        let mut file = SettledFile { client: client.clone(), layout, settled };
        if file.chunks().last().is_some_and(|last| last.config.sealed.is_none()) {
            let length = file.settle(file.chunks().len() - 1).await?.chunks()[0].length;
            file.layout.set_last_length(length);
        }
        Ok(file)
    }

    /// The chunks and holes, with their final lengths.
    pub fn chunks(&self) -> &[ChunkInfo] {
        self.layout.chunks()
    }

    /// Whether another file can probably get this chunk by reference.
    pub fn can_share(chunk: &ChunkInfo) -> bool {
        crate::layout::clones::may_clone(chunk) && chunk.config.code().is_none()
    }

    /// The final length in bytes.
    pub fn length(&self) -> u64 {
        self.layout.len()
    }

    async fn settle(&self, index: usize) -> Result<&Arc<Layout>> {
        let settle = || async {
            let mut chunk = self.chunks()[index].clone();
            let snapshot = self.layout.snapshot();
            if chunk.config.handle != ChunkHandle::HOLE {
                let is_open = chunk.config.sealed.is_none();
                self.client.inner.io.settle(&mut chunk.config, snapshot).await?;
                if is_open {
                    (chunk.length, _) =
                        self.client.inner.io.chunk_length(&mut chunk.config, snapshot).await?;
                }
            }
            Ok(Arc::new(Layout::new(vec![chunk], snapshot)))
        };
        self.settled[index].get_or_try_init(settle).await
    }

    /// Reads a range, or less at the end of the file.
    pub async fn read(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity((range.end - range.start) as usize);
        for span in self.layout.spans(range.start, range.end - range.start, u64::MAX) {
            let offset = self.chunks()[span.chunk].start + span.offset;
            for part in
                self.client.inner.io.read_spans(self.settle(span.chunk).await?, offset, span.len).await?
            {
                bytes.extend_from_slice(&part);
            }
        }
        Ok(bytes)
    }
}
