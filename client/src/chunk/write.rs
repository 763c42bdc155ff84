//! Writes to a chunk exactly once: sends the data along a chain of stores, and has the primary commit it.

use super::{Attempt, ChunkIo, Contact, FailedAttempt};
use crate::chunk::connections::ConnClass;
use crate::chunk::open_writes::OpenWrite;
use crate::chunk::push::Push;
use crate::chunk::writer_ids::WriteSession;
use crate::support::backoff::Backoff;
use crate::support::boot_time::boot_time;
use crate::{Error, Result};
use bytes::Bytes;
use client_core::reachability::Failover;
use client_core::store_window::Traffic;
use client_core::{Attempts, RequestTicket, RetryAction, counted_attempt_time};
use common::limits::{INLINE_BYTES_MAX, WRITE_SILENT_MS};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::{ChunkConfig, Piece};
use common::{Code, Refusal};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// An attempt ends after this time without progress. The primary may be waiting for a new configuration.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_millis(WRITE_SILENT_MS);

/// The parts of a write that stay the same across retries.
struct Write<'a> {
    session: &'a WriteSession,
    request: OpenWrite<'a>,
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
        self: &Arc<Self>,
        config: &mut ChunkConfig,
        offset: Option<u64>,
        data: Bytes,
    ) -> Result<u64> {
        self.caps.pay_bytes(data.len() as u64).await;
        self.write_with_id(WriteKind::Independent, &AtomicBool::new(false), config, offset, data).await
    }

    /// Like `write_chunk`, for an open file, which has paid for the data (`Caps::pay_bytes`). Sends nothing
    /// (more) after `cancel` was set.
    pub async fn write_cancellable(
        self: &Arc<Self>,
        cancel: &AtomicBool,
        config: &mut ChunkConfig,
        offset: Option<u64>,
        data: Bytes,
    ) -> Result<u64> {
        self.write_with_id(WriteKind::OfOpenFile, cancel, config, offset, data).await
    }

    /// Repeats a write whose outcome is unknown. Uses a fresh client id, so that other writes need not wait.
    pub async fn write_under_new_id(
        self: &Arc<Self>,
        cancel: &AtomicBool,
        config: &mut ChunkConfig,
        offset: u64,
        data: Bytes,
    ) -> Result<u64> {
        self.write_with_id(WriteKind::UnderNewId, cancel, config, Some(offset), data).await
    }

    fn write_with_id<'a>(
        self: &'a Arc<Self>,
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
                let open = separate.as_ref().unwrap_or(session.requests()).begin(config.handle).await;
                let write = Write {
                    session: &session,
                    request: open,
                    kind,
                    cancel,
                    offset,
                    data: data.clone(),
                    inline_checksums: inline.clone(),
                };

                let primary = config.primary;
                let handle = config.handle;
                let request = write.request.id();
                tracing::debug!(%request, chunk = %handle, offset, bytes = data.len(), "beginning a write");
                let what = std::fmt::from_fn(move |f| write!(f, "{primary} to write to {handle}"));
                let written = self
                    .masters
                    .waits()
                    .report_if_slow(what, self.write_until_answered(&write, config))
                    .await;
                if let Err(error) = &written {
                    tracing::debug!(
                        %request, chunk = %handle, refusal = ?error.code(), "a write is not acknowledged"
                    );
                }

                if written.as_ref().is_err_and(|error| error.code().is_none()) {
                    self.writer.mark_doubtful(&session);
                }
                let is_refused = written.as_ref().is_err_and(|error| error.code() == Some(Code::ClientEnded));
                if !is_refused || session.is_revocable() || cancel.load(Ordering::Acquire) {
                    return written;
                }
                // The write was fenced, and has had no effect. Switch to new ids and retry. A write that was
                // made under locks waits until these are back, or is cancelled.
                self.writer.on_fenced(&session);
            }
        })
    }

    async fn write_until_answered(
        self: &Arc<Self>,
        write: &Write<'_>,
        config: &mut ChunkConfig,
    ) -> Result<u64> {
        let Write { session, request: open, kind, cancel, offset, data, inline_checksums: inline } = write;
        let request = open.id();
        let began = Instant::now();
        let mut backoff = Backoff::until(self.masters.deadline());
        let first_attempt_at = boot_time();
        let mut failover = Failover::new(first_attempt_at);

        // An attempt at an unreachable primary would only wait for its time limit.
        if config.members.len() > 1 && self.conns.is_marked(config.primary) {
            self.refresh_config(config, 0, Contact::Unreachable, &mut failover, backoff.deadline()).await?;
        }

        let mut chain = self.push_chain(config);
        let mut pushed = inline.is_some();
        let mut attempts = Attempts::of_write();
        // An attempt was sent, and it is unknown whether the store has taken it.
        let mut may_be_done = false;
        // Set if a store refuses the pushed data after an earlier `Write` got no reply.
        let mut refused = None;
        // A primary that was left behind is reported once. If the masters keep it, the write goes there.
        let mut may_report_primary = true;

        let handle = config.handle;
        let unknown = |last: String| {
            let action = format!("write {} bytes to {}", data.len(), handle);
            Err(Error::Unknown { action, ms: began.elapsed().as_millis() as u64, last })
        };

        loop {
            let mut sent = false;
            let attempt_began = Instant::now();
            let tried = async {
                if !pushed {
                    if self.conns.is_left_behind(config.primary) && std::mem::take(&mut may_report_primary) {
                        let failure =
                            FailedAttempt::new("the primary is suspected", RetryAction::RefreshConfig);
                        return Err(FailedAttempt { contact: Contact::Unreachable, ..failure });
                    }
                    self.push(Push {
                        request,
                        config: config.clone(),
                        chain: chain.clone(),
                        data: data.clone(),
                        may_overtake: *kind == WriteKind::Independent,
                    })
                    .await?;
                    pushed = true;
                }
                let turn = match inline {
                    Some(_) => Some(
                        self.wait_for_turn(config.primary, Traffic::SmallWrites, handle, data.len()).await?,
                    ),
                    None => None,
                };

                if let Err(error) = self.wait_for_locks().await {
                    return Ok(unknown(error.to_string()));
                }
                if !attempts.have_begun() && !self.writer.is_current(session) {
                    // Only the present ids belong to the locks, so the write begins anew under them.
                    return Ok(Err(locks_lost_refusal().into()));
                }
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
                let written = self.commit(write, config).await?;
                if let Some(turn) = turn {
                    turn.on_delivered();
                }
                Attempt::Ok(written)
            };
            let tried = tried.await;
            backoff.on_attempt(attempt_began, counted_attempt_time(self.conns.round_trip(&chain)));
            let deadline = backoff.deadline();

            let refusal = match &tried {
                Ok(Err(Error::Refused(refusal))) => Some(refusal),
                Ok(_) => None,
                Err(failure) => failure.refusal.as_ref(),
            };
            // The retry has the same request number, so the write still takes effect only once.
            if refusal.is_some_and(|r| r.code == Code::DiskFull) && self.pause_for_space(deadline).await {
                tracing::debug!(%request, chunk = %handle, "retrying a write after a wait for space");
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
                %request, chunk = %handle, epoch = %config.epoch, primary = %config.primary, pushed,
                ms = began.elapsed().as_millis() as u64, next = ?failure.retry, last = failure.reason,
                "retrying a write"
            );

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
                    self.suspect_chain(&chain, config.primary);
                    // Send the data to the primary alone, which forwards it to the others.
                    pushed = inline.is_some();
                    chain = vec![config.primary];
                }
                RetryAction::RefreshConfig => {
                    let old_epoch = config.epoch;
                    let old_primary = config.primary;
                    match self.refresh_config(config, 0, failure.contact, &mut failover, deadline).await {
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
                        self.suspect_removed(&chain, config);
                        chain = vec![config.primary];
                        continue;
                    }
                }
                RetryAction::Wait | RetryAction::TryOtherReplica | RetryAction::GiveUp => {}
            }
            backoff.pause().await;
        }
    }

    async fn commit(&self, write: &Write<'_>, config: &ChunkConfig) -> Attempt<Result<u64>> {
        let RequestTicket { request, lowest_unanswered: lowest } = write.request.ticket();
        let inline = write.inline_checksums.clone();
        let payload = if inline.is_some() { vec![write.data.clone()] } else { vec![] };
        // Without `create`, the primary assumes unreported overwrites by an old client, and asks the masters.
        let create = Some(config.clone());
        let handle = config.handle;
        let offset = write.offset;
        let len = write.data.len() as u32;
        let msg = ClientChunk::Write { request, lowest, handle, offset, len, inline, create };

        tracing::debug!(
            %request, chunk = %handle, epoch = %config.epoch, primary = %config.primary,
            "asking the primary to commit a write"
        );
        match self.call_store(config, config.primary, msg, payload, WRITE_TIMEOUT).await? {
            ClientChunkReply::Written { offset, serial, replicas, .. } => {
                tracing::debug!(
                    %request, chunk = %handle, %serial, offset, replicas, "a write is acknowledged"
                );
                Ok(Ok(offset))
            }
            ClientChunkReply::Refused(refusal) => {
                let failure = FailedAttempt::refused(refusal.clone());
                if failure.retry == RetryAction::GiveUp { Ok(Err(refusal.into())) } else { Err(failure) }
            }
            _ => Ok(Err(Error::Unexpected("write"))),
        }
    }
}
