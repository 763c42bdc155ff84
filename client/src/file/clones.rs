//! Copies files by reference: the chunks of the copy begin as forks of the original's chunks.

use crate::chunk::connections::Class;
use crate::file::{FileWriter, read_spans};
use crate::{Attr, Client, Error, Result};
use client_core::Layout;
use common::limits::{APPLY_TIMEOUT_MS, WRITE_BYTES_MAX};
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{ChunkInfo, MasterReply, Mutation};
use common::{ChunkHandle, Code, FileId, Refusal};
use std::sync::Arc;
use std::time::Duration;

/// Smaller chunks are copied, in bytes. That takes no longer, and the copies share no blocks.
pub(crate) const CLONE_BYTES_MIN: u64 = 256 * 1024;
/// Time limit for a fork. The primary first waits until all writes to the chunk are committed, and then for
/// the other replicas.
const FORK_LIMIT: Duration = Duration::from_millis(2 * APPLY_TIMEOUT_MS + 500);
/// The set-user-ID and set-group-ID bits of a mode.
const SET_ID_BITS: u32 = 0o6000;
/// Number of attempts if the configuration of a chunk changes in the meantime, and the pause between them.
const TRIES: u32 = 4;
const AGAIN: Duration = Duration::from_millis(20);

/// The result of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copied {
    /// Length of the file in bytes, including holes.
    pub bytes: u64,
    /// How much of it was copied by reference.
    pub by_reference: u64,
}

/// Why a fork was not made.
enum Miss {
    /// The chunk has another configuration now.
    Elsewhere,
    /// The data must be copied.
    No(String),
}

impl Client {
    /// Adds a fork of a chunk at the end of a file, which must be at `at` and must not grow meanwhile. The
    /// fork contains the data that the chunk had at some moment during this call. The result is `None` if the
    /// data must be copied.
    pub(crate) async fn clone_chunk(
        &self,
        of: &ChunkInfo,
        snapshot: u64,
        file: FileId,
        at: u64,
    ) -> Result<Option<ChunkInfo>> {
        for _ in 0..TRIES {
            let begin = Mutation::BeginClone { of: of.config.handle, snapshot, file, at };
            let (source, to) = match self.mutate(begin).await {
                Ok(MasterReply::Clone { of, to }) => (of, to),
                Ok(_) => return Err(Error::unexpected("begin a clone")),
                Err(Error::Refused(refusal)) => {
                    tracing::debug!(%refusal, "cannot share this chunk; copying its data");
                    return Ok(None);
                }
                Err(e) => return Err(e),
            };
            let fork = to.handle;
            let made = match self.fork(&source, to).await {
                // The chunk has grown, so the fork contains more data than requested.
                Ok(length) if length != of.length => Err(Miss::No(format!("it has {length} bytes by now"))),
                made => made,
            };
            match made {
                Ok(length) => {
                    match self.mutate(Mutation::EndClone { to: fork, length: Some(length) }).await {
                        Ok(MasterReply::Chunk(chunk)) => return Ok(Some(chunk)),
                        Ok(_) => return Err(Error::unexpected("end a clone")),
                        Err(Error::Refused(refusal)) if refusal.code == Code::StaleEpoch => {}
                        Err(Error::Refused(_)) => return Ok(None),
                        Err(e) => return Err(e),
                    }
                }
                Err(miss) => {
                    match self.mutate(Mutation::EndClone { to: fork, length: None }).await {
                        // The masters may have given up the clone already.
                        Ok(_) | Err(Error::Refused(_)) => {}
                        Err(e) => return Err(e),
                    }
                    if let Miss::No(why) = miss {
                        tracing::debug!(chunk = %source.handle, why, "cannot share this chunk; copying its data");
                        return Ok(None);
                    }
                }
            }
            tokio::time::sleep(AGAIN).await;
        }
        Ok(None)
    }

    /// Has the replicas fork a chunk, and returns the length of the fork.
    async fn fork(&self, of: &ChunkConfig, to: ChunkConfig) -> std::result::Result<u64, Miss> {
        let net = |e: common_net::NetError| Miss::No(e.to_string());
        let conn = self.conn(of.primary, Class::Control).await.map_err(net)?;
        let msg = ClientChunk::Fork { handle: of.handle, to };
        match conn.call(&msg, of.epoch.0, vec![], FORK_LIMIT).await.map_err(net)?.0 {
            ClientChunkReply::Forked { length } => Ok(length),
            ClientChunkReply::Refused(Refusal {
                code: Code::StaleEpoch | Code::NotPrimary | Code::Reconfiguring,
                ..
            }) => Err(Miss::Elsewhere),
            ClientChunkReply::Refused(refusal) => Err(Miss::No(refusal.to_string())),
            _ => Err(Miss::No("an answer that does not fit".into())),
        }
    }

    /// Copies a file to another path, and replaces the contents of a file there. `attr` comes from an earlier lookup, but the
    /// data is the current one. Large chunks are copied by reference.
    pub async fn copy(&self, attr: &Attr, to: &[u8]) -> Result<Copied> {
        let layout = Arc::new(self.layout(attr.file).await?);
        let mut writer = FileWriter::new(self.clone(), to);
        let mut copied = Copied::default();
        for chunk in layout.chunks() {
            if may_clone(chunk) && writer.clone_chunk(chunk, layout.snapshot()).await? {
                copied.by_reference += chunk.length;
            } else {
                self.copy_bytes(&layout, chunk, &mut writer).await?;
            }
            copied.bytes += chunk.length;
        }
        // A program of another user must not run with the rights of the one who copies it.
        let owner = self.owner();
        let is_own = (attr.uid, attr.gid) == (owner.uid, owner.gid);
        let mode = if is_own { attr.mode } else { attr.mode & !SET_ID_BITS };
        writer.finish(mode, attr.mtime_ns, false).await?;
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
            for part in read_spans(self, layout, chunk.start + offset, len).await? {
                writer.write(&part).await?;
            }
        }
        Ok(())
    }
}

/// Whether a chunk should be copied by reference.
pub(crate) fn may_clone(chunk: &ChunkInfo) -> bool {
    chunk.config.handle == ChunkHandle::HOLE || chunk.length >= CLONE_BYTES_MIN
}
