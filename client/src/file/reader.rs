//! Reads files, with several ranges in flight.

use crate::{Client, Result};
use bytes::Bytes;
use client_core::Layout;
use common::wire::client_master::{Attr, FileKind, MasterRequest};
use common::wire::path::inode_path;
use common::{ChunkHandle, Code, FileId, Refusal, StoreId};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, stream};
use std::ops::Range;
use std::sync::Arc;

/// A file that is open for reading.
#[derive(Clone)]
pub struct FileReader {
    client: Client,
    attr: Attr,
    layout: Arc<Layout>,
}

impl FileReader {
    pub(crate) fn new(client: Client, mut attr: Attr, layout: Layout) -> FileReader {
        attr.length = layout.len();
        FileReader { client, attr, layout: Arc::new(layout) }
    }

    /// The chunks at the time of opening.
    pub(crate) fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    /// Attributes at the time of opening, with the exact length.
    pub fn attr(&self) -> &Attr {
        &self.attr
    }

    /// Length in bytes at the time of opening.
    pub fn len(&self) -> u64 {
        self.layout.len()
    }

    /// Whether the file was empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The parts of the file that are not holes, in order.
    pub fn data_ranges(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = vec![];
        for chunk in self.layout.chunks().iter().filter(|chunk| chunk.config.handle != ChunkHandle::HOLE) {
            let start = chunk.start;
            let end = chunk.start + chunk.length;
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
        ranges
    }

    /// Reads a range, or less at the end of the file.
    pub async fn read_at(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let total = len.min(self.len().saturating_sub(offset)) as usize;
        let mut out = vec![];
        let mut parts = Box::pin(self.stream(offset, len));
        while let Some(part) = parts.next().await {
            let part = part?;
            if part.len() == total {
                // This takes over the memory of a small answer without a copy.
                out = part.into();
            } else {
                out.reserve_exact(total.saturating_sub(out.len()));
                out.extend_from_slice(&part);
            }
        }
        Ok(out)
    }

    /// Reads a range as a stream. Parts arrive in order, and the following ones are read in advance.
    pub fn stream(&self, offset: u64, len: u64) -> impl Stream<Item = Result<Bytes>> + Send + use<> {
        let parts = self.client.inner.io.stream_range(self.layout.clone(), offset, len);
        let mut left = len.min(self.len().saturating_sub(offset));
        let of_snapshot = self.attr.file.is_in_snapshot().then(|| (self.client.clone(), self.attr.file));

        // The check comes before the last part, since a caller who knows the length asks for no more.
        let checked = parts.then(move |parts| {
            left = left.saturating_sub(parts.iter().flatten().map(|part| part.len() as u64).sum());
            let due = of_snapshot.as_ref().filter(|_| left == 0).cloned();
            async move {
                if let Some((client, file)) = due {
                    client.confirm_reads(file).await?;
                }
                parts
            }
        });

        checked.flat_map(|parts| {
            let parts: Vec<Result<Bytes>> = match parts {
                Ok(parts) => parts.into_iter().map(Ok).collect(),
                Err(e) => vec![Err(e)],
            };
            stream::iter(parts)
        })
    }
}

impl Client {
    /// Confirms that all data which was read from an inode's snapshot so far is that of the snapshot. Once that is
    /// deleted, writes leave no forks, and stores answer with the live data. Its number is never used again.
    ///
    /// # Errors
    /// `NoSuchFileId` if the snapshot has been deleted.
    #[doc(hidden)]
    pub fn confirm_reads(&self, inode: FileId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if !inode.is_in_snapshot() {
                return Ok(());
            }
            match self.ask(MasterRequest::Stat { path: inode_path(inode) }).await {
                Err(error) if matches!(error.code(), Some(Code::NotFound | Code::NoSuchFileId)) => {
                    Err(Refusal::new(Code::NoSuchFileId, "its snapshot was deleted while it was read").into())
                }
                found => found.map(drop),
            }
        })
    }

    /// Opens a file for reading. The reader sees everything that was acknowledged before.
    pub async fn open(&self, path: &[u8]) -> Result<FileReader> {
        let attr = self.lookup(path).await?;
        let refusal = match attr.kind {
            FileKind::File => return self.open_file(attr).await,
            FileKind::Directory => Refusal::new(Code::IsADirectory, String::from_utf8_lossy(path)),
            FileKind::Symlink => Refusal::new(Code::BadArgument, "it is a symlink"),
            _ => Refusal::new(Code::BadArgument, "it is a special file"),
        };
        Err(refusal.into())
    }

    /// Opens a file whose attributes were just read.
    pub async fn open_file(&self, attr: Attr) -> Result<FileReader> {
        let layout = if attr.length == 0 && attr.open.is_none() {
            Default::default()
        } else {
            self.layout(attr.file).await?
        };
        Ok(FileReader::new(self.clone(), attr, layout))
    }

    /// Sets the number of bulk connections to each store for this client, as `CAIRN_CONNECTIONS` does.
    #[doc(hidden)]
    pub fn force_bulk_connections(&self, count: usize) {
        self.inner.io.conns().force_bulk_conns(count);
    }

    /// The number of open bulk connections to a store.
    #[doc(hidden)]
    pub fn bulk_connections(&self, store: StoreId) -> usize {
        self.inner.io.conns().bulk_conns(store)
    }

    /// Number of bytes that this client has read of coded chunks which it decoded itself.
    #[doc(hidden)]
    pub fn bytes_decoded_here(&self) -> u64 {
        self.inner.io.bytes_decoded()
    }

    /// Number of bytes that this client has read directly from stores on its host.
    #[doc(hidden)]
    pub fn bytes_read_here(&self) -> u64 {
        self.inner.io.bytes_read_directly()
    }
}
