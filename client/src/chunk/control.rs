//! Control requests for a chunk, which carry no data: stat, seal, notice of a truncation, and fork.

use super::{Attempt, ChunkIo, FailedAttempt};
use crate::chunk::connections::ConnClass;
use crate::chunk::write::WRITE_TIMEOUT;
use crate::support::backoff::Backoff;
use crate::support::boot_time::boot_time;
use crate::support::error::needs_upgrade;
use crate::{Error, Result};
use client_core::RetryAction;
use client_core::reachability::Failover;
use common::limits::{APPLY_TIMEOUT_MS, CUT_KNOWN_MS};
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::ChunkInfo;
use common::{ChunkHandle, Code, Epoch, Refusal, Serial, StoreId};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use std::time::{Duration, Instant};

pub(super) const STAT_TIMEOUT: Duration = Duration::from_millis(1000);
/// Number of primaries that are notified of a truncation concurrently.
const CONCURRENT_NOTIFICATIONS: usize = 32;
/// After this time, even an unreachable primary respects a truncation: either the masters have informed the
/// primary when they renewed its lease, or the lease has expired.
pub(crate) const TRUNCATION_KNOWN_AFTER: Duration = Duration::from_millis(CUT_KNOWN_MS);
/// Covers two waits of the primary: for all writes to the chunk to commit, and then for the other replicas.
const FORK_TIMEOUT: Duration = Duration::from_millis(2 * APPLY_TIMEOUT_MS + 500);

/// The state of a chunk at one of its replicas.
#[derive(Clone, Debug)]
pub struct ReplicaView {
    /// The store that holds the replica.
    pub store: StoreId,
    /// Length of the data that the replica knows to be committed, in bytes.
    pub length: u64,
    /// The epoch of the replica's configuration.
    pub epoch: Epoch,
    /// Last sequence number that the replica knows to be committed.
    pub committed: Serial,
    /// Last sequence number that is durable on the replica.
    pub applied: Serial,
}

pub(crate) enum ForkFailure {
    /// The chunk has another configuration now.
    Reconfigured,
    /// The data must be copied.
    Impossible(String),
}

impl ChunkIo {
    /// The committed length of an open chunk and its last sequence number, from its primary. For a sealed
    /// chunk the number is 0. `config` is updated if another store is the primary by now.
    pub fn chunk_length<'a>(
        &'a self,
        config: &'a mut ChunkConfig,
        snapshot: u64,
    ) -> BoxFuture<'a, Result<(u64, Serial)>> {
        Box::pin(async move {
            let deadline = self.masters.deadline();
            let mut backoff = Backoff::until(deadline);
            let mut failover = Failover::new(boot_time());

            loop {
                if let Some(sealed) = config.sealed {
                    return Ok((sealed, Serial(0)));
                }
                let FailedAttempt { reason: last, contact, .. } = match self.stat_primary(config).await {
                    Ok((_, Some(sealed))) => {
                        config.sealed = Some(sealed);
                        continue;
                    }
                    Ok((view, None)) => return Ok((view.length, view.committed)),
                    Err(failure) => failure,
                };

                if backoff.is_over() {
                    let subject = format!("for the length of {}", config.handle);
                    return Err(Error::unanswered_query(subject, backoff.elapsed_ms(), last));
                }
                self.refresh_config(config, snapshot, contact, &mut failover, deadline).await?;
                backoff.pause().await;
            }
        })
    }

    /// Waits until no write can change a chunk of a snapshot any more. A later write leads to a fork, which then
    /// replaces the chunk in `config`.
    pub fn settle<'a>(&'a self, config: &'a mut ChunkConfig, snapshot: u64) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let deadline = self.masters.deadline();
            let mut backoff = Backoff::until(deadline);
            let mut failover = Failover::new(boot_time());

            while config.code().is_none() {
                let primary = config.primary;
                let msg = ClientChunk::Settle { handle: config.handle };
                let answer = self.call_store(config, primary, msg, vec![], STAT_TIMEOUT).await;
                let Err(failure) = answer.and_then(|answer| parse_stat_reply(answer, primary)) else { break };
                if failure.refusal.is_some_and(|refusal| refusal.code == Code::BadBody) {
                    return Err(needs_upgrade(format!(
                        "{primary} is of an earlier build: upgrade its chunkserver"
                    )));
                }

                if backoff.is_over() {
                    let subject = format!("whether the writes to {} have ended", config.handle);
                    return Err(Error::unanswered_query(subject, backoff.elapsed_ms(), failure.reason));
                }
                self.refresh_config(config, snapshot, failure.contact, &mut failover, deadline).await?;
                backoff.pause().await;
            }
            Ok(())
        })
    }

    /// Asks a replica for its state, once.
    pub async fn stat_replica(&self, config: &ChunkConfig, store: StoreId) -> Attempt<ReplicaView> {
        let msg = ClientChunk::Stat { handle: config.handle };
        parse_stat_reply(self.call_store(config, store, msg, vec![], STAT_TIMEOUT).await?, store)
    }

    /// Like `stat_replica`, for the primary. Also returns the sealed length, if the chunk is sealed.
    pub async fn stat_primary(&self, config: &ChunkConfig) -> Attempt<(ReplicaView, Option<u64>)> {
        let msg = ClientChunk::Stat { handle: config.handle };
        let answer = self.call_store(config, config.primary, msg, vec![], STAT_TIMEOUT).await?;
        let sealed = if let ClientChunkReply::Stat { sealed, .. } = answer { sealed } else { None };
        let view = parse_stat_reply(answer, config.primary)?;
        // If the two lengths differ, the file was truncated, and only the masters know the right length.
        let sealed = sealed.filter(|sealed| *sealed == view.length);
        Ok((view, sealed))
    }

    /// Seals a chunk at its present length.
    pub fn seal(&self, handle: ChunkHandle) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let deadline = self.masters.deadline();
            let mut backoff = Backoff::until(deadline);
            let mut failover = Failover::new(boot_time());
            let mut config = self.chunk_config(handle).await?;

            loop {
                if let Some(sealed) = config.sealed {
                    return Ok(sealed);
                }
                let failure = match self.request_sealed_length(&config, ClientChunk::Seal { handle }).await {
                    Ok(length) => return Ok(length),
                    Err(FailedAttempt { refusal: Some(refusal), .. }) if refusal.code == Code::NoRight => {
                        return Err(refusal.into());
                    }
                    Err(failure) => failure,
                };

                if backoff.is_over() {
                    return Err(backoff.timeout_error(format!("seal {handle}"), failure.reason));
                }
                self.refresh_config(&mut config, 0, failure.contact, &mut failover, deadline).await?;
                backoff.pause().await;
            }
        })
    }

    /// Like `seal`, without retries.
    pub async fn try_seal(&self, config: &ChunkConfig) -> Option<u64> {
        self.request_sealed_length(config, ClientChunk::Seal { handle: config.handle }).await.ok()
    }

    /// Sends `Seal` or `Truncated` to the primary of a chunk, and returns the chunk's length.
    async fn request_sealed_length(&self, config: &ChunkConfig, msg: ClientChunk) -> Attempt<u64> {
        match self.call_store(config, config.primary, msg, vec![], WRITE_TIMEOUT).await? {
            ClientChunkReply::Sealed { length } => Ok(length),
            ClientChunkReply::Refused(refusal) => Err(FailedAttempt::refused(refusal)),
            _ => Err(FailedAttempt::new("an answer that does not fit", RetryAction::Wait)),
        }
    }

    /// Notifies the primaries of truncated chunks, and waits until they have fetched the new length.
    pub async fn report_truncation(
        &self,
        chunks: &[ChunkInfo],
        length: u64,
        deadline: Instant,
    ) -> Result<()> {
        let notify =
            |chunk: &ChunkInfo| self.report_to_primary(chunk.config.clone(), chunk.start < length, deadline);
        let notifications: Vec<_> = chunks.iter().map(notify).collect();
        let notified = stream::iter(notifications).buffer_unordered(CONCURRENT_NOTIFICATIONS).try_collect();
        tokio::time::timeout(TRUNCATION_KNOWN_AFTER, notified).await.unwrap_or(Ok(()))
    }

    async fn report_to_primary(
        &self,
        mut config: ChunkConfig,
        within: bool,
        deadline: Instant,
    ) -> Result<()> {
        let handle = config.handle;
        let mut backoff = Backoff::until(deadline);
        let mut failover = Failover::new(boot_time());
        loop {
            let answer = self.request_sealed_length(&config, ClientChunk::Truncated { handle, within }).await;
            let Err(failure) = answer else { return Ok(()) };
            if failure.refusal.as_ref().is_some_and(|r| r.code == Code::NoSuchChunk) {
                return Ok(());
            }
            if backoff.is_over() {
                return Err(backoff.timeout_error(format!("tell of a cut of {handle}"), failure.reason));
            }
            match self.refresh_config(&mut config, 0, failure.contact, &mut failover, deadline).await {
                Err(Error::Refused(r)) if r.code == Code::NoSuchChunk => {}
                refreshed => refreshed?,
            }
            backoff.pause().await;
        }
    }

    /// Forks a chunk on its replicas, and returns the length of the fork.
    pub async fn fork(&self, of: &ChunkConfig, to: ChunkConfig) -> std::result::Result<u64, ForkFailure> {
        let net = |e: common_net::NetError| ForkFailure::Impossible(e.to_string());
        let conn = self.conn(of.primary, ConnClass::Control).await.map_err(net)?;
        let msg = ClientChunk::Fork { handle: of.handle, to };
        match conn.call(&msg, of.epoch.0, vec![], FORK_TIMEOUT).await.map_err(net)?.0 {
            ClientChunkReply::Forked { length } => Ok(length),
            ClientChunkReply::Refused(Refusal {
                code: Code::StaleEpoch | Code::NotPrimary | Code::Reconfiguring,
                ..
            }) => Err(ForkFailure::Reconfigured),
            ClientChunkReply::Refused(refusal) => Err(ForkFailure::Impossible(refusal.to_string())),
            _ => Err(ForkFailure::Impossible("an answer that does not fit".into())),
        }
    }
}

pub(super) fn parse_stat_reply(answer: ClientChunkReply, store: StoreId) -> Attempt<ReplicaView> {
    match answer {
        ClientChunkReply::Stat { length, epoch, committed, applied, .. } => {
            Ok(ReplicaView { store, length, epoch, committed, applied })
        }
        ClientChunkReply::Refused(refusal) => Err(FailedAttempt::refused(refusal)),
        _ => Err(FailedAttempt::new("an answer that does not fit", RetryAction::GiveUp)),
    }
}
