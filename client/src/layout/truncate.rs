//! Truncates files. After a truncation the client informs the primaries of the affected chunks. Other clients
//! may have the file open, and their writes must not go to a chunk that the file has lost, or beyond the new
//! end.

use super::Layouts;
use super::allocation::is_out_of_space;
use crate::chunk::control::TRUNCATION_KNOWN_AFTER;
use crate::masters::unpack;
use crate::{CachedStat, Error, ExactStat, Result};
use common::wire::client_master::{ChunkInfo, Condition, MasterReply, Mutation, PUNCH_CHUNKS_MAX};
use common::{Code, Feature, FileId};
use futures::future::BoxFuture;

/// How often a removal of data is tried on the condition that the chunks' epochs are unchanged. During the
/// repair of a large file, every attempt can fail.
const CONDITIONAL_ATTEMPTS: usize = 3;

impl Layouts {
    /// Truncates a file that was just looked up, or extends it with zeros.
    pub fn truncate(&self, known: CachedStat, length: u64) -> BoxFuture<'_, Result<ExactStat>> {
        Box::pin(async move {
            if length == 0
                && known.attr.count <= 1
                && let Some(emptied) = self.empty_file(known.attr.file, known.chunk.as_slice(), false).await?
            {
                return Ok(emptied);
            }
            let sealed = match known.attr.open {
                Some(handle) => Some(self.io.seal(handle).await?),
                None => None,
            };
            let file = known.attr.file;
            let chunks = self.chunks_to_truncate(known, sealed, length).await?;
            let reply = self.remove_data(file, Mutation::Truncate { file, length }, chunks).await?;
            let attr = unpack!(reply, Attr, "truncate a file")?;
            // Return the empty layout, so that the next write allocates a chunk before it buffers data,
            // and fails early on a full cluster.
            Ok(if attr.count == 0 { ExactStat::of_new(attr, None) } else { attr.into() })
        })
    }

    /// Removes all data of a file with a single request. With `again`, the file also gets a new chunk for
    /// further writes, and the request is refused if there is no space for it. The result is `None`, and
    /// nothing has changed, if the file has other chunks, or if the masters need a `Truncate` for it.
    pub async fn empty_file(
        &self,
        file: FileId,
        has: &[ChunkInfo],
        again: bool,
    ) -> Result<Option<ExactStat>> {
        let only = has.last().map(|chunk| chunk.config.handle);
        let near = self.rack.clone();
        match self.remove_data(file, Mutation::Empty { file, only, chunk: again, near }, has.to_vec()).await {
            Err(Error::Refused(r)) if r.code == Code::WrongChunkIndex => Ok(None),
            reply => Ok(Some(CachedStat::of_reply(reply?, "empty a file")?.into_exact_empty())),
        }
    }

    /// Like `empty_file`, but adds a new chunk only if there is space, since a truncation must work on full
    /// disks.
    pub async fn empty_for_rewrite(&self, file: FileId, has: &[ChunkInfo]) -> Result<Option<ExactStat>> {
        match self.empty_file(file, has, true).await {
            Err(refusal) if is_out_of_space(&refusal) => self.empty_file(file, has, false).await,
            done => done,
        }
    }

    /// The chunks of a file, or none if it is not longer than `length`. If its last chunk was sealed after
    /// the lookup, `sealed` is the length of that chunk.
    async fn chunks_to_truncate(
        &self,
        known: CachedStat,
        sealed: Option<u64>,
        length: u64,
    ) -> Result<Vec<ChunkInfo>> {
        let CachedStat { attr, chunk, .. } = known;
        if attr.count == 0 || attr.open.is_none() && attr.length <= length {
            return Ok(vec![]);
        }
        match chunk.filter(|_| attr.count == 1) {
            Some(chunk) => Ok(vec![ChunkInfo { length: sealed.unwrap_or(chunk.length), ..chunk }]),
            None => Ok(self.fetch_reported(attr.file).await?.chunks().to_vec()),
        }
    }

    /// Turns chunks of a file into holes. Does nothing unless all masters support that.
    pub async fn punch_holes(&self, file: FileId, chunks: &[ChunkInfo]) -> Result<()> {
        if chunks.is_empty() || !self.masters.status().await?.has(Feature::Punch) {
            return Ok(());
        }
        for some in chunks.chunks(PUNCH_CHUNKS_MAX) {
            let chunks = some.iter().map(|chunk| chunk.config.handle).collect();
            self.remove_data(file, Mutation::Punch { file, chunks }, some.to_vec()).await?;
        }
        Ok(())
    }

    /// Sends a `Truncate`, `Empty` or `Punch` to the masters. When it returns, no write to the removed data
    /// is acknowledged any more. `chunks` is what this client knows of the file's chunks.
    fn remove_data(
        &self,
        file: FileId,
        change: Mutation,
        mut chunks: Vec<ChunkInfo>,
    ) -> BoxFuture<'_, Result<MasterReply>> {
        Box::pin(async move {
            let deadline = self.masters.deadline();
            let loses_data = change.removes_data_from();
            for _ in 0..CONDITIONAL_ATTEMPTS {
                chunks.retain(|chunk| loses_data(chunk.config.handle, chunk.start + chunk.length));
                let epochs = chunks.iter().map(|chunk| (chunk.config.handle, chunk.config.epoch)).collect();
                let reply = match self.masters.mutate(change.clone().only_if(Condition::Epochs(epochs))).await
                {
                    Err(Error::Refused(r)) if r.code == Code::StaleEpoch => {
                        chunks = self.fetch_reported(file).await?.chunks().to_vec();
                        continue;
                    }
                    // Old masters cannot check the epochs, so the client has to trust its own list of chunks.
                    Err(error) if error.is_unsupported() => self.masters.mutate(change.clone()).await?,
                    done => done?,
                };

                let length = if let Mutation::Truncate { length, .. } = change { length } else { 0 };
                self.io.report_truncation(&chunks, length, deadline).await?;
                return Ok(reply);
            }

            let reply = self.masters.mutate(change.clone()).await?;
            tokio::time::sleep(TRUNCATION_KNOWN_AFTER).await;
            Ok(reply)
        })
    }
}
