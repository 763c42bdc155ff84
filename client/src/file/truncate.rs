//! Truncates files. After a truncation the client informs the primaries of the affected chunks. Other clients
//! may have the file open, and their writes must not go to a chunk that the file has lost, or beyond the new
//! end.

use crate::chunk::connections::Class;
use crate::chunk::{FailedAttempt, RETRY, WRITE_LIMIT};
use crate::file::open::has_chunk_changed;
use crate::{CachedStat, Client, Error, ExactStat, Result};
use client_core::{Layout, RetryAction};
use common::limits::CUT_KNOWN_MS;
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{
    ChunkInfo, Condition, MasterReply, Mutation, PUNCH_CHUNKS_MAX, PUNCH_RULES,
};
use common::{ChunkHandle, Code, FileId};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use std::time::{Duration, Instant};

/// Number of primaries that are informed at the same time.
const INFORMED_AT_ONCE: usize = 32;
/// After this time, a primary that cannot be reached knows of the truncation: it has renewed its lease and
/// learned of it from the masters, or has lost its lease.
const GONE: Duration = Duration::from_millis(CUT_KNOWN_MS);

/// Number of attempts to remove data with a current list of chunks. While a large file is repaired, each list can be outdated.
const CONDITIONAL_ATTEMPTS: usize = 3;

/// Whether the cluster is full, or a quota is used up.
pub(crate) fn has_no_room(error: &Error) -> bool {
    matches!(error, Error::Refused(r) if matches!(r.code, Code::NoServers | Code::QuotaExceeded))
}

impl Client {
    /// Truncates a file, or extends it with zeros. Returns its new state.
    pub async fn truncate(&self, path: &[u8], length: u64) -> Result<ExactStat> {
        let (deadline, mut pause) = (self.deadline(), RETRY.0);
        loop {
            let known = self.lookup_with_chunk(path).await?;
            match self.truncate_known(known, length).await {
                // An appender has added a chunk in the meantime, or another client has truncated the file.
                Err(e) if has_chunk_changed(&e) && Instant::now() + pause < deadline => {
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(RETRY.1);
                }
                done => return done,
            }
        }
    }

    async fn truncate_known(&self, known: CachedStat, length: u64) -> Result<ExactStat> {
        if length == 0
            && known.attr.count <= 1
            && let Some(emptied) = self.empty(known.attr.file, known.chunk.as_slice(), false).await?
        {
            return Ok(emptied);
        }
        let sealed = match known.attr.open {
            Some(handle) => Some(self.seal(handle).await?),
            None => None,
        };
        let file = known.attr.file;
        let chunks = self.chunks_to_truncate(known, sealed, length).await?;
        match self.remove_data(file, Mutation::Truncate { file, length }, chunks).await? {
            MasterReply::Attr(attr) => Ok(attr.into()),
            _ => Err(Error::unexpected("truncate a file")),
        }
    }

    /// Removes all data of a file that has at most one chunk, with a single request. With `again`, the file
    /// also gets a new chunk for further writes, and the request is refused if there is no space for it. The
    /// result is `None`, and nothing has changed, if the file has other chunks or if a snapshot needs its
    /// open chunk.
    pub(crate) async fn empty(
        &self,
        file: FileId,
        has: &[ChunkInfo],
        again: bool,
    ) -> Result<Option<ExactStat>> {
        let only = has.first().map(|chunk| chunk.config.handle);
        let near = self.inner.config.rack.clone();
        match self.remove_data(file, Mutation::Empty { file, only, chunk: again, near }, has.to_vec()).await {
            Ok(MasterReply::AttrAndChunk { attr, chunk }) => {
                Ok(Some(CachedStat { attr, chunk, reported_length: None, read_ns: 0 }.into_new()))
            }
            Ok(_) => Err(Error::unexpected("empty a file")),
            Err(Error::Refused(r)) if r.code == Code::WrongChunkIndex => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes a file longer, with zeros at its end. What others append at the same time stays. The last chunk
    /// must be sealed. `layout` is what is known of the file, which is shorter than `length`. Returns the
    /// file's last part.
    pub(crate) async fn extend(&self, file: FileId, layout: &Layout, length: u64) -> Result<ChunkInfo> {
        let extended = match self.mutate(Mutation::Extend { file, length }).await {
            // Some masters are of an earlier build. This change removes nothing either, but the file can
            // become too long if another client changes its length at the same time.
            Err(Error::Refused(r)) if matches!(r.code, Code::UnknownVersion | Code::BadBody) => {
                let (index, length) = (layout.chunks().len() as u32, length - layout.len());
                self.mutate(Mutation::AddHole { file, index, length }).await
            }
            done => done,
        };
        match extended? {
            MasterReply::Chunk(last) => Ok(last),
            _ => Err(Error::unexpected("extend a file")),
        }
    }

    /// Seals a chunk at its present length.
    pub(crate) fn seal(&self, handle: ChunkHandle) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let began = Instant::now();
            let deadline = began + self.inner.config.deadline;
            let mut config = self.config(handle).await?;
            let mut pause = RETRY.0;
            loop {
                if let Some(sealed) = config.sealed {
                    return Ok(sealed);
                }
                let miss = match self.end_at(&config, ClientChunk::Seal { handle }).await {
                    Ok(length) => return Ok(length),
                    Err(miss) => miss,
                };
                if Instant::now() + pause >= deadline {
                    let (action, ms) = (format!("seal {handle}"), began.elapsed().as_millis() as u64);
                    return Err(Error::Unknown { action, ms, last: miss.last });
                }
                self.refresh(&mut config, 0, miss.silent, deadline).await?;
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY.1);
            }
        })
    }

    /// Has the primary of a chunk seal it or confirm a truncation, and returns the chunk's length.
    async fn end_at(
        &self,
        config: &ChunkConfig,
        msg: ClientChunk,
    ) -> std::result::Result<u64, FailedAttempt> {
        let conn = self.conn(config.primary, Class::Control).await.map_err(FailedAttempt::net)?;
        let answer = self.call_store(&conn, (config, config.primary), msg, vec![], WRITE_LIMIT).await;
        match answer.map_err(FailedAttempt::net)? {
            ClientChunkReply::Sealed { length } => Ok(length),
            ClientChunkReply::Refused(refusal) => Err(FailedAttempt::refused(refusal)),
            _ => Err(FailedAttempt {
                refusal: None,
                last: "an answer that does not fit".into(),
                next: RetryAction::Wait,
                silent: false,
            }),
        }
    }

    /// The chunks of a file, or none if it is not longer than `length`. If its last chunk was sealed after the lookup,
    /// `sealed` is the length of that chunk.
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
            None => Ok(self.reported_layout(attr.file).await?.chunks().to_vec()),
        }
    }

    /// Has the masters turn chunks of a file into holes. It does nothing if a master does not support that
    /// yet.
    pub(crate) async fn punch(&self, file: FileId, chunks: &[ChunkInfo]) -> Result<()> {
        if chunks.is_empty() || self.status().await?.rules.0 < PUNCH_RULES {
            return Ok(());
        }
        for some in chunks.chunks(PUNCH_CHUNKS_MAX) {
            let chunks = some.iter().map(|chunk| chunk.config.handle).collect();
            self.remove_data(file, Mutation::Punch { file, chunks }, some.to_vec()).await?;
        }
        Ok(())
    }

    /// Has the masters carry out a `Truncate`, `Empty` or `Punch`. When it returns, no write to the removed data is
    /// acknowledged any more. `chunks` is what this client knows of the file's chunks.
    async fn remove_data(
        &self,
        file: FileId,
        change: Mutation,
        mut chunks: Vec<ChunkInfo>,
    ) -> Result<MasterReply> {
        let (deadline, loses_data) = (self.deadline(), change.removes_data_from());
        for _ in 0..CONDITIONAL_ATTEMPTS {
            chunks.retain(|chunk| loses_data(chunk.config.handle, chunk.start + chunk.length));
            let epochs = chunks.iter().map(|chunk| (chunk.config.handle, chunk.config.epoch)).collect();
            let reply = match self.mutate(change.clone().only_if(Condition::Epochs(epochs))).await {
                Err(Error::Refused(r)) if r.code == Code::StaleEpoch => {
                    chunks = self.reported_layout(file).await?.chunks().to_vec();
                    continue;
                }
                // Some masters are of an earlier build, so the client has to rely on its list.
                Err(Error::Refused(r)) if matches!(r.code, Code::UnknownVersion | Code::BadBody) => {
                    self.mutate(change.clone()).await?
                }
                done => done?,
            };
            let length = if let Mutation::Truncate { length, .. } = change { length } else { 0 };
            self.report_truncation(&chunks, length, deadline).await?;
            return Ok(reply);
        }
        let reply = self.mutate(change.clone()).await?;
        tokio::time::sleep(GONE).await;
        Ok(reply)
    }

    /// Informs the primaries of truncated chunks. When it returns, they have asked the masters for the new
    /// length.
    async fn report_truncation(&self, chunks: &[ChunkInfo], length: u64, deadline: Instant) -> Result<()> {
        let tell =
            |chunk: &ChunkInfo| self.tell_one_cut(chunk.config.clone(), chunk.start < length, deadline);
        let tells: Vec<_> = chunks.iter().map(tell).collect();
        stream::iter(tells).buffer_unordered(INFORMED_AT_ONCE).try_collect().await
    }

    async fn tell_one_cut(&self, mut config: ChunkConfig, within: bool, deadline: Instant) -> Result<()> {
        let (began, handle, mut pause) = (Instant::now(), config.handle, RETRY.0);
        let told = async {
            loop {
                let miss = match self.end_at(&config, ClientChunk::Truncated { handle, within }).await {
                    Err(miss) if miss.refusal.as_ref().is_none_or(|r| r.code != Code::NoSuchChunk) => miss,
                    _ => return Ok(()),
                };
                if Instant::now() + pause >= deadline {
                    let action = format!("tell of a cut of {handle}");
                    let ms = began.elapsed().as_millis() as u64;
                    return Err(Error::Unknown { action, ms, last: miss.last });
                }
                match self.refresh(&mut config, 0, miss.silent, deadline).await {
                    Err(Error::Refused(r)) if r.code == Code::NoSuchChunk => {}
                    refreshed => refreshed?,
                }
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY.1);
            }
        };
        tokio::time::timeout(GONE, told).await.unwrap_or(Ok(()))
    }
}
