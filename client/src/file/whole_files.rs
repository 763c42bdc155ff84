//! Reads, creates, replaces and copies whole files with one call.

use crate::layout::allocation::FILE_MODE;
use crate::layout::clones::may_clone;
use crate::masters::credentials::read_client_file;
use crate::metadata::length_reports::unix_nanos;
use crate::{CachedStat, Client, Config, FileWriter, Owner, Result};
use bytes::Bytes;
use client_core::Layout;
use common::limits::{CHUNK_BYTES_MAX, WRITE_BYTES_MAX};
use common::wire::client_master::{Attr, ChunkInfo, WriteReport};
use common::{Code, FileId, Refusal};
use rustix::process::{getgid, getuid};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

const SET_ID_BITS: u32 = 0o6000;

/// The result of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copied {
    /// Length of the file in bytes, including holes.
    pub bytes: u64,
    /// How much of it was copied by reference.
    pub by_reference: u64,
}

impl Client {
    /// Reads a file with one sealed chunk, bypassing the masters. `None` for other files, or on failure.
    #[doc(hidden)]
    pub async fn read_sealed(&self, known: CachedStat) -> Option<bytes::Bytes> {
        let chunk = known.chunk.filter(|chunk| known.attr.count == 1 && chunk.config.sealed.is_some())?;
        let layout = Arc::new(Layout::new(vec![chunk], 0));
        let parts = self.inner.io.read_spans(&layout, 0, known.attr.length).await.ok()?;
        // Copy the parts, which would otherwise pin the connection's receive buffers.
        Some(parts.concat().into())
    }

    /// Connects to a cluster, given the directory of `cairn up` or a credential file. New files belong to the
    /// user of this process.
    pub async fn open_cluster(path: impl AsRef<Path>) -> Result<Client> {
        let path = path.as_ref();
        let file = if path.is_dir() { path.join("cluster.toml") } else { path.into() };
        let config = read_client_file(&file).and_then(|content| Config::of_file(&content));
        let config = config.map_err(|why| Refusal::new(Code::BadArgument, why))?;
        let owner = Owner { uid: getuid().as_raw(), gid: getgid().as_raw() };
        Client::connect(Config { owner, credential_file: Some(file), ..config }).await
    }

    /// Reads a whole file.
    pub async fn read(&self, path: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        let file = self.open(path.as_ref()).await?;
        file.read_at(0, file.len()).await
    }

    /// Creates a file with these contents, or replaces those of an existing one, atomically. The data is
    /// durable when this returns. Missing directories are created.
    pub async fn write(&self, path: impl AsRef<[u8]>, data: impl AsRef<[u8]>) -> Result<()> {
        let mut file = self.put(path.as_ref());
        file.write(data.as_ref()).await?;
        file.finish(FILE_MODE, unix_nanos(SystemTime::now()), true).await.map(drop)
    }

    /// Creates a small file with this content. It is visible at once, and durable when this returns.
    pub async fn create_with(&self, path: &[u8], data: &[u8]) -> Result<()> {
        if data.len() as u64 > CHUNK_BYTES_MAX {
            let about = "this call writes at most 64 MiB; `Client::put` writes files of any length";
            return Err(Refusal::new(Code::BadArgument, about).into());
        }

        let CachedStat { attr, chunk, .. } =
            self.inner.layouts.create(path, self.owner(), true, !data.is_empty()).await?;
        let Some(chunk) = chunk.filter(|_| !data.is_empty()) else { return Ok(()) };

        let mut config = chunk.config;
        let length = data.len() as u64;
        for (at, part) in (0..).step_by(WRITE_BYTES_MAX).zip(data.chunks(WRITE_BYTES_MAX)) {
            if let Err(error) =
                self.inner.io.write_chunk(&mut config, Some(at), Bytes::copy_from_slice(part)).await
            {
                // The caller gets this error, whether the file can be deleted or not.
                let _ = unlink_incomplete(self, path, attr.file).await;
                return Err(error);
            }
        }

        let report = WriteReport { file: attr.file, open: Some((config.handle, length)), mtime_ns: None };
        self.inner.reports.queue(report).await;
        Ok(())
    }

    /// Copies a file to another path, and replaces the contents of a file there. `attr` comes from an earlier
    /// lookup, but the data is the current one. Large chunks are copied by reference.
    pub async fn copy(&self, attr: &Attr, to: &[u8]) -> Result<Copied> {
        let mut writer = self.put(to);
        let copied = self.copy_into(attr, &mut writer).await?;
        // Clear setuid and setgid: another user's program must not run with the copier's rights.
        let owner = self.owner();
        let is_own = (attr.uid, attr.gid) == (owner.uid, owner.gid);
        let mode = if is_own { attr.mode } else { attr.mode & !SET_ID_BITS };
        writer.finish(mode, attr.mtime_ns, false).await?;
        Ok(copied)
    }

    /// Gives a put the data of a file.
    pub(super) async fn copy_into(&self, attr: &Attr, writer: &mut FileWriter) -> Result<Copied> {
        let layout = Arc::new(self.layout(attr.file).await?);
        let mut copied = Copied::default();
        for chunk in layout.chunks() {
            if may_clone(chunk) && writer.clone_chunk(chunk, layout.snapshot()).await? {
                copied.by_reference += chunk.length;
            } else {
                self.copy_bytes(&layout, chunk, writer).await?;
            }
            copied.bytes += chunk.length;
        }
        self.confirm_reads(attr.file).await?;
        Ok(copied)
    }

    async fn copy_bytes(
        &self,
        layout: &Arc<Layout>,
        chunk: &ChunkInfo,
        writer: &mut FileWriter,
    ) -> Result<()> {
        for offset in (0..chunk.length).step_by(WRITE_BYTES_MAX) {
            let len = (chunk.length - offset).min(WRITE_BYTES_MAX as u64);
            for part in self.inner.io.read_spans(layout, chunk.start + offset, len).await? {
                writer.write(&part).await?;
            }
        }
        Ok(())
    }
}

/// Moves a new file that did not get all of its data into the trash, unless another one has its name by now.
/// Others may have written to it, so its data stays.
async fn unlink_incomplete(client: &Client, path: &[u8], file: FileId) -> Result<()> {
    if client.lookup(path).await?.file == file {
        client.unlink(path, false).await?;
    }
    Ok(())
}
