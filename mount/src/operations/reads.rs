//! `Reader` reads open files: from a local disk, from prefetched data, or from the stores. It checks a short
//! read against the length in the kernel view.

use crate::handles::Handles;
use crate::kernel::{Errno, Outcome};
use crate::operations::Mount;
use crate::pending::PendingChanges;
use crate::view::KernelView;
use bytes::Bytes;
use client::{LocalDisk, LocalRead, Uncached, boot_time};
use common::FileId;
use std::sync::Arc;

pub struct Reader<'a> {
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Handles,
}

impl Mount {
    pub fn reader(&self) -> Reader<'_> {
        Reader { view: &self.view, pending: &self.pending, handles: &self.handles }
    }
}

impl Reader<'_> {
    /// Reads from the disk of a store on this machine, on the calling thread.
    pub fn read_local(&self, id: FileId, offset: u64, out: &mut [u8], uncached: Uncached) -> LocalRead {
        match self.handles.open_file(id) {
            Ok(file) if !self.view.is_strict() => match file.try_read(offset, out, uncached) {
                LocalRead::Read(len) if len < out.len() && self.is_longer_than(id, offset + len as u64) => {
                    LocalRead::Not
                }
                here => here,
            },
            _ => LocalRead::Not,
        }
    }

    /// The disk on whose threads `read_local` may wait for a range.
    pub fn local_disk(&self, id: FileId, offset: u64, len: u32) -> Option<Arc<LocalDisk>> {
        self.handles.open_file(id).ok()?.local_disk(offset, len.into())
    }

    /// Whether a range can be located on a local disk. Asks a server if necessary.
    pub async fn is_on_local_disk(&self, id: FileId, offset: u64, len: u32) -> bool {
        match self.handles.open_file(id) {
            Ok(file) if !self.view.is_strict() => file.is_placed(offset, len.into()).await,
            _ => false,
        }
    }

    pub async fn read(&self, id: FileId, offset: u64, len: u32) -> Outcome<Vec<Bytes>> {
        let file = self.handles.open_file(id)?;
        if self.view.is_strict() {
            file.revalidate(None).await;
        }
        // Answer a read at the end locally: the masters may not know a delegated file yet.
        if self.pending.delegated_attr(id).await?.is_some_and(|attr| offset >= attr.length)
            && offset >= file.length().await?
        {
            return Ok(vec![]);
        }

        let read = async || file.read(offset, len.into()).await.map_err(Errno::from);
        let ends_early = |parts: &[Bytes]| {
            let found: usize = parts.iter().map(Bytes::len).sum();
            found < len as usize && self.is_longer_than(id, offset + found as u64)
        };

        let early = match offset {
            0 => self.handles.early_reads().take(id),
            _ => None,
        };
        let early = match early {
            Some(early) => early.bytes(len).await,
            None => None,
        };
        let mut parts = match early {
            Some(parts) => parts,
            None => read().await?,
        };

        if ends_early(&parts) {
            // The file has grown since its layout was fetched, or was truncated.
            let requested_at = boot_time();
            file.revalidate(None).await;
            parts = read().await?;
            if ends_early(&parts) {
                let length = file.length().await?;
                self.view.inodes().with_view(id, |view| view.ended_early(boot_time(), requested_at, length));
            }
        }
        Ok(parts)
    }

    /// Whether a file is known to be longer than this. The kernel takes a short read for the end of the file.
    fn is_longer_than(&self, id: FileId, length: u64) -> bool {
        self.view.inodes().with_view(id, |view| view.length() > length) == Some(true)
    }
}
