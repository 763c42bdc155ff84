//! Writes to a chunk exactly once: sends the data along a chain of stores, and has the primary commit it.

use super::{Attempt, ChunkIo, FailedAttempt};
use crate::chunk::connections::ConnClass;
use crate::support::backoff::Backoff;
use crate::support::boot_time::boot_time;
use crate::support::in_flight::OpenRequest;
use crate::{Error, Result};
use bytes::Bytes;
use client_core::conn_choice::Transfer;
use client_core::push::{Fragment, Fragments};
use client_core::reachability::Failover;
use client_core::{Attempts, RequestTicket, RetryAction, is_long_wire};
use common::limits::{CHUNK_CLIENT_WINDOW, INLINE_BYTES_MAX};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::{ChunkConfig, Piece};
use common::{Code, Refusal, StoreId};
use common_net::{NetError, Patience};
use futures::future::{BoxFuture, join};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Time limit for one attempt of a write. The primary may be waiting for a new configuration.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_millis(700);
/// A transfer along the chain of stores fails if no fragment has passed the chain for this time, in
/// milliseconds. If writes take long, the limit is longer.
pub(crate) const PUSH_STALL_MS: u64 = 700;
/// Overall timeout for a transfer along the chain, even if it makes progress.
const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// A write's timeout doubles from its third unanswered attempt on, at most this often, to ease congestion.
const TIMEOUT_DOUBLINGS_MAX: u32 = 3;

/// The parts of a write that stay the same across retries.
struct Write<'a> {
    request: OpenRequest<'a>,
    kind: WriteKind,
    /// Set when nothing more may be sent.
    cancel: &'a AtomicBool,
    /// `None` appends.
    offset: Option<u64>,
    data: Bytes,
    /// The checksums of data that is small enough to go with the request itself.
    inline_checksums: Option<Piece>,
}

/// How a write relates to the other writes of its client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteKind {
    /// The order does not matter, so the write may take any bulk connection.
    Independent,
    /// The write takes the first bulk connection. On several, writes would overtake each other all the time,
    /// and the readers of a growing file would find zeros in the gaps.
    OfOpenFile,
    /// Like `OfOpenFile`, but with a client id of its own in place of the one that all writes share.
    UnderNewId,
}

/// The refusal for a write that is not sent because the client has lost its locks.
pub(crate) fn locks_lost_refusal() -> Refusal {
    Refusal::new(Code::ClientEnded, "locks were lost before this was written")
}

/// Whether the chunk was deleted, or has forgotten the client's requests. In both cases an earlier attempt
/// may have appended the record, and others may have read it.
fn is_dedup_state_lost(refusal: &Refusal) -> bool {
    matches!(refusal.code, Code::NoSuchChunk | Code::OutsideWindow)
}

/// Whether this refusal proves that the write was not applied. A store can return other codes for a write
/// that replicas already have.
fn was_refused_at_once(code: Code) -> bool {
    matches!(
        code,
        Code::StaleEpoch
            | Code::UnknownEpoch
            | Code::NotPrimary
            | Code::Busy
            | Code::PieceMissing
            | Code::NoCapability
    )
}

impl ChunkIo {
    /// Writes to a chunk, at an offset or at its end. The write takes effect exactly once, because all
    /// attempts have the same request number. Returns its offset in the chunk.
    pub async fn write_chunk(
        &self,
        config: &mut ChunkConfig,
        offset: Option<u64>,
        data: Bytes,
    ) -> Result<u64> {
        self.write_with_id(WriteKind::Independent, &AtomicBool::new(false), config, offset, data).await
    }

    /// Like `write_chunk`, for an open file. Sends nothing (more) after `cancel` was set.
    pub async fn write_cancellable(
        &self,
        cancel: &AtomicBool,
        config: &mut ChunkConfig,
        offset: Option<u64>,
        data: Bytes,
    ) -> Result<u64> {
        self.write_with_id(WriteKind::OfOpenFile, cancel, config, offset, data).await
    }

    /// Repeats a write whose outcome is unknown. Uses a fresh client id, so that other writes need not wait.
    pub async fn write_under_new_id(
        &self,
        cancel: &AtomicBool,
        config: &mut ChunkConfig,
        offset: u64,
        data: Bytes,
    ) -> Result<u64> {
        self.write_with_id(WriteKind::UnderNewId, cancel, config, Some(offset), data).await
    }

    fn write_with_id<'a>(
        &'a self,
        kind: WriteKind,
        cancel: &'a AtomicBool,
        config: &'a mut ChunkConfig,
        offset: Option<u64>,
        data: Bytes,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let inline = (data.len() <= INLINE_BYTES_MAX).then(|| Piece::of(&data));
            self.masters.counts().add_written(data.len() as u64);

            loop {
                let session = self.writer.session();
                let separate = (kind == WriteKind::UnderNewId).then(|| session.separate_requests());
                let open = separate.as_ref().unwrap_or(session.requests()).begin(CHUNK_CLIENT_WINDOW).await;
                let write = Write {
                    request: open,
                    kind,
                    cancel,
                    offset,
                    data: data.clone(),
                    inline_checksums: inline.clone(),
                };

                let primary = config.primary;
                let handle = config.handle;
                let what = std::fmt::from_fn(move |f| write!(f, "{primary} to write to {handle}"));
                let written = self
                    .masters
                    .waits()
                    .report_if_slow(what, self.write_until_answered(&write, config))
                    .await;

                if written.as_ref().is_err_and(|error| error.code().is_none()) {
                    self.writer.mark_doubtful(&session);
                }
                let is_refused = written.as_ref().is_err_and(|error| error.code() == Some(Code::ClientEnded));
                if !is_refused || session.is_revocable() || cancel.load(Ordering::Acquire) {
                    return written;
                }
                // The write was fenced, and has had no effect. Switch to new ids and retry. The watcher
                // cancels writes that were made under locks.
                self.writer.on_fenced(&session);
            }
        })
    }

    async fn write_until_answered(&self, write: &Write<'_>, config: &mut ChunkConfig) -> Result<u64> {
        let Write { request: open, kind, cancel, offset, data, inline_checksums: inline } = write;
        let request = open.id();
        let began = Instant::now();
        let deadline = self.masters.deadline();
        let mut backoff = Backoff::until(deadline);
        let first_attempt_at = boot_time();
        let mut failover = Failover::new(first_attempt_at);

        // An attempt at an unreachable primary would only wait for its time limit.
        if config.members.len() > 1 && self.conns.is_marked(config.primary) {
            self.refresh_config(config, 0, true, &mut failover, deadline).await?;
        }

        let mut chain = self.push_chain(config);
        let mut pushed = inline.is_some();
        let mut attempts = Attempts::of_write();
        // An attempt was sent, and it is unknown whether the store has taken it.
        let mut may_be_done = false;
        // Set if a store refuses the pushed data after an earlier `Write` got no reply.
        let mut refused = None;
        let mut silent = 0u32;

        let handle = config.handle;
        let unknown = |last: String| {
            let action = format!("write {} bytes to {}", data.len(), handle);
            Err(Error::Unknown { action, ms: began.elapsed().as_millis() as u64, last })
        };

        loop {
            let mut sent = false;
            let longer = 1 << silent.saturating_sub(1).min(TIMEOUT_DOUBLINGS_MAX);
            let tried = async {
                if !pushed {
                    self.push_timed(write, config, &chain).await?;
                    pushed = true;
                }

                self.run_before_sending();
                if cancel.load(Ordering::Acquire) {
                    let refusal = locks_lost_refusal();
                    return Ok(if may_be_done { unknown(refusal.to_string()) } else { Err(refusal.into()) });
                }

                // Nothing is sent until the primary is reached, however long that takes.
                self.conn(config.primary, ConnClass::Control).await?;
                if !attempts.begin(boot_time()) {
                    return Ok(unknown("the chunk may not remember it any more".into()));
                }
                sent = true;
                self.commit(write, config, WRITE_TIMEOUT * longer).await
            };
            let tried = tried.await;

            let refusal = match &tried {
                Ok(Err(Error::Refused(refusal))) => Some(refusal),
                Ok(_) => None,
                Err(failure) => failure.refusal.as_ref(),
            };
            // The retry has the same request number, so the write still takes effect only once.
            if refusal.is_some_and(|r| r.code == Code::DiskFull) && self.pause_for_space(deadline).await {
                continue;
            }

            let failure = match tried {
                Ok(Err(Error::Refused(r))) if may_be_done && offset.is_none() && is_dedup_state_lost(&r) => {
                    return unknown(r.to_string());
                }
                Ok(done) => {
                    // The time includes the commit, so that the rate is no higher than that of the disks.
                    if done.is_ok() && inline.is_none() && *kind == WriteKind::Independent {
                        self.conns.on_transferred(
                            self.masters.cluster(),
                            chain[0],
                            data.len(),
                            first_attempt_at,
                        );
                    }
                    return done;
                }
                Err(failure) => failure,
            };

            self.retries.fetch_add(1, Ordering::Relaxed);
            may_be_done |= sent && failure.refusal.as_ref().is_none_or(|r| !was_refused_at_once(r.code));
            tracing::debug!(
                chunk = %config.handle, epoch = config.epoch.0, primary = %config.primary, %request, pushed,
                ms = began.elapsed().as_millis() as u64, next = ?failure.retry, last = failure.reason, "retrying a write"
            );
            silent += u32::from(sent && failure.refusal.is_none());

            if let (RetryAction::GiveUp, Some(refusal)) = (failure.retry, &failure.refusal) {
                // A final refusal before any `Write` was sent: nothing was written.
                if !attempts.have_begun() {
                    return Err(refusal.clone().into());
                }
                // An earlier attempt may have succeeded. Find out with one more `Write` without data.
                pushed = true;
                if refused.replace(refusal.clone()).is_none() {
                    continue;
                }
            }

            let lost = refused.is_some() && failure.retry == RetryAction::PushAgain;
            if lost || backoff.is_over() {
                return unknown(refused.map_or(failure.reason, |r| r.to_string()));
            }

            match failure.retry {
                RetryAction::PushAgain => {
                    // Any server of the chain may be the unresponsive one, so suspect all secondaries.
                    chain.iter().filter(|m| **m != config.primary).for_each(|m| self.conns.suspect(*m));
                    // Send the data to the primary alone, which forwards it to the others.
                    pushed = inline.is_some();
                    chain = vec![config.primary];
                }
                RetryAction::RefreshConfig => {
                    let old_epoch = config.epoch;
                    let old_primary = config.primary;
                    match self
                        .refresh_config(config, 0, failure.is_unreachable, &mut failover, deadline)
                        .await
                    {
                        Err(Error::Refused(r))
                            if may_be_done && offset.is_none() && is_dedup_state_lost(&r) =>
                        {
                            return unknown(r.to_string());
                        }
                        // A client that has lost its access cannot learn the outcome.
                        Err(Error::Refused(r)) if may_be_done && r.code == Code::UnknownVersion => {
                            return unknown(r.to_string());
                        }
                        // The error of the query would not warn that the write may have been done.
                        Err(Error::Unknown { last, .. }) if may_be_done => return unknown(last),
                        refreshed => refreshed?,
                    }

                    if config.primary != old_primary {
                        pushed = inline.is_some() || refused.is_some();
                    }
                    if config.epoch != old_epoch {
                        // Replicas that were removed must not be in the chain any more.
                        chain = vec![config.primary];
                        continue;
                    }
                }
                RetryAction::Wait | RetryAction::TryOtherReplica | RetryAction::GiveUp => {}
            }
            backoff.pause().await;
        }
    }

    /// The stores that forward the data, in order, beginning in the client's rack. The chain is the primary
    /// alone if a replica is suspected, or if the chunk is coded, since its replicas will be on other stores.
    fn push_chain(&self, config: &ChunkConfig) -> Vec<StoreId> {
        let is_suspect = |store: &StoreId| self.conns.is_suspect(self.masters.cluster(), *store);
        if config.code().is_some() || config.members.iter().any(is_suspect) {
            return vec![config.primary];
        }
        self.own_rack_first(config.members.clone())
    }

    /// Sends data along the chain, and measures the time that it takes.
    async fn push_timed(&self, write: &Write<'_>, config: &ChunkConfig, chain: &[StoreId]) -> Attempt<()> {
        let timeout = || self.push_timeout.lock().expect("never poisoned");
        let began = Instant::now();
        let then = *timeout();
        let patience = Patience { quiet: Duration::from_millis(then.current_ms()), most: PUSH_TIMEOUT };

        // On a long wire, the connection for the commit is opened while the data travels.
        let connect = async {
            if self.conns.mark_used(config.primary, ConnClass::Control)
                && is_long_wire(self.conns.round_trip(&[config.primary]).time())
            {
                self.connect_early(config.primary, ConnClass::Control).await;
            }
        };
        let (pushed, ()) = join(self.push(write, config, chain, patience), connect).await;

        match &pushed {
            Ok(()) => timeout().record_latency(began.elapsed().as_millis() as u64),
            Err(failure) if failure.refusal.is_none() => timeout().record_timeout(then),
            Err(_) => {}
        }
        pushed
    }

    /// Sends the fragments of a write along the chain, all at the same time.
    async fn push(
        &self,
        write: &Write<'_>,
        config: &ChunkConfig,
        chain: &[StoreId],
        patience: Patience,
    ) -> Attempt<()> {
        let again = |last: String| FailedAttempt::new(last, RetryAction::PushAgain);
        let first_is_away = |e: NetError| {
            // If the unreachable store is the primary, report it to the masters. Otherwise bypass it.
            if chain[0] == config.primary { e.into() } else { again(e.to_string()) }
        };

        let mut conn = self.conn(chain[0], ConnClass::Bulk).await.map_err(first_is_away)?;
        if write.kind == WriteKind::Independent {
            conn = self.conns.spread(chain[0], conn, Transfer::Write);
        }
        let passed = self.conns.chain_progress(chain);
        let patience = self.timeouts_for(&conn, patience);

        let mut answers = vec![];
        for Fragment { message, payload } in
            Fragments::new(write.request.id(), config.handle, chain, &write.data)
        {
            let sent = self
                .send_to_store(&conn, config, chain[0], message, vec![payload], Some(passed.clone()))
                .await;
            answers.push(sent.map_err(|e| again(e.to_string()))?);
        }

        for answer in answers {
            match conn.answer_with_idle_timeout(answer, patience, &passed).await {
                Ok((ClientChunkReply::Staged, _)) => {}
                Ok((ClientChunkReply::Refused(refusal), _))
                    if refusal.code == Code::NotInSession && chain[0] != config.primary =>
                {
                    return Err(again(refusal.to_string()));
                }
                Ok((ClientChunkReply::Refused(refusal), _)) => return Err(FailedAttempt::refused(refusal)),
                Ok(_) => return Err(again("an answer that does not fit a push".into())),
                // Any server of a longer chain can be the one that does not answer.
                Err(e) if chain.len() > 1 => return Err(again(e.to_string())),
                Err(e) => return Err(first_is_away(e)),
            }
        }
        Ok(())
    }

    async fn commit(&self, write: &Write<'_>, config: &ChunkConfig, limit: Duration) -> Attempt<Result<u64>> {
        let RequestTicket { request, lowest_unanswered: lowest } = write.request.ticket();
        let inline = write.inline_checksums.clone();
        let payload = if inline.is_some() { vec![write.data.clone()] } else { vec![] };
        // Without `create`, the primary assumes unreported overwrites by an old client, and asks the masters.
        let create = Some(config.clone());
        let handle = config.handle;
        let offset = write.offset;
        let len = write.data.len() as u32;
        let msg = ClientChunk::Write { request, lowest, handle, offset, len, inline, create };

        match self.call_store(config, config.primary, msg, payload, limit).await? {
            ClientChunkReply::Written { offset, .. } => Ok(Ok(offset)),
            ClientChunkReply::Refused(refusal) => {
                let failure = FailedAttempt::refused(refusal.clone());
                if failure.retry == RetryAction::GiveUp { Ok(Err(refusal.into())) } else { Err(failure) }
            }
            _ => Ok(Err(Error::Unexpected("write"))),
        }
    }
}
