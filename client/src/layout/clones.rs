//! Copies files by reference: the chunks of the copy begin as forks of the original's chunks.

use super::Layouts;
use crate::chunk::control::ForkFailure;
use crate::{Error, Result};
use common::wire::client_master::{ChunkInfo, MasterReply, Mutation};
use common::{ChunkHandle, Code, FileId};
use futures::future::BoxFuture;
use std::time::Duration;

/// Chunks smaller than this are copied instead of cloned, which is just as fast and avoids shared blocks.
pub(crate) const CLONE_BYTES_MIN: u64 = 256 * 1024;
/// Number of attempts if the configuration of a chunk changes in the meantime, and the pause between them.
const CLONE_ATTEMPTS: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(20);

impl Layouts {
    /// Adds a fork of a chunk at the end of a file, which must be at `at` and must not grow meanwhile. The
    /// fork contains the data that the chunk had at some moment during this call. The result is `None` if the
    /// data must be copied.
    pub fn clone_chunk<'a>(
        &'a self,
        of: &'a ChunkInfo,
        snapshot: u64,
        file: FileId,
        at: u64,
    ) -> BoxFuture<'a, Result<Option<ChunkInfo>>> {
        Box::pin(async move {
            for _ in 0..CLONE_ATTEMPTS {
                let begin = Mutation::BeginClone { of: of.config.handle, snapshot, file, at };
                let (source, to) = match self.masters.mutate(begin).await {
                    Ok(MasterReply::Clone { of, to }) => (of, to),
                    Ok(_) => return Err(Error::Unexpected("begin a clone")),
                    Err(Error::Refused(refusal)) => {
                        tracing::debug!(%refusal, "cannot share this chunk; copying its data");
                        return Ok(None);
                    }
                    Err(e) => return Err(e),
                };

                let fork = to.handle;
                let made = match self.io.fork(&source, to).await {
                    // The chunk has grown, so the fork contains more data than requested.
                    Ok(length) if length != of.length => {
                        Err(ForkFailure::Impossible(format!("it has {length} bytes by now")))
                    }
                    made => made,
                };

                match made {
                    Ok(length) => {
                        match self.masters.mutate(Mutation::EndClone { to: fork, length: Some(length) }).await
                        {
                            Ok(MasterReply::Chunk(chunk)) => return Ok(Some(chunk)),
                            Ok(_) => return Err(Error::Unexpected("end a clone")),
                            Err(Error::Refused(refusal)) if refusal.code == Code::StaleEpoch => {}
                            Err(Error::Refused(_)) => return Ok(None),
                            Err(e) => return Err(e),
                        }
                    }
                    Err(failure) => {
                        match self.masters.mutate(Mutation::EndClone { to: fork, length: None }).await {
                            // The masters may have given up the clone already.
                            Ok(_) | Err(Error::Refused(_)) => {}
                            Err(e) => return Err(e),
                        }
                        if let ForkFailure::Impossible(why) = failure {
                            tracing::debug!(chunk = %source.handle, why, "cannot share this chunk; copying its data");
                            return Ok(None);
                        }
                    }
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            Ok(None)
        })
    }
}

pub(crate) fn may_clone(chunk: &ChunkInfo) -> bool {
    chunk.config.handle == ChunkHandle::HOLE || chunk.length >= CLONE_BYTES_MIN
}
