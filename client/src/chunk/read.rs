//! Reads a range of a chunk: from the disk of a store on this host if possible, and otherwise from the
//! replica that answers first. All data is verified.

use super::{ChunkIo, Contact, PASSED_OVER_MAX};
use crate::chunk::batches::{Fragment, Fragments};
use crate::chunk::connections::{ConnClass, is_far};
use crate::chunk::read_window::{EndedRead, ReadWindow};
use crate::chunk::stream_memory::RequestMemory;
use crate::support::backoff::Backoff;
use crate::support::boot_time::boot_time;
use crate::support::inline_start::detached;
use crate::{Error, Result};
use bytes::Bytes;
use client_core::conn_choice::Transfer;
use client_core::reachability::Failover;
use client_core::replica_choice::{preferred_index, round_robin};
use client_core::store_window::Traffic;
use client_core::{ChunkRange, Layout, counted_attempt_time, strip_choice};
use common::limits::{INLINE_BYTES_MAX, PIECE_BYTES_MAX, RUN_BYTES};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::{ChunkConfig, Piece};
use common::{ChunkHandle, Code, Refusal, StoreId};
use common_net::{NetError, Patience};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const READ_PATIENCE: Patience = Patience { quiet: Duration::from_millis(1000), most: PASSED_OVER_MAX };
/// A larger read can be slow on a shared link, where hedging would only add load. So while its data keeps
/// arriving, such a read is hedged only after `LARGE_READ_HEDGE_DELAY`.
const LARGE_READ_BYTES: u32 = INLINE_BYTES_MAX as u32;
/// How long a large read that makes progress goes without a hedged request.
const LARGE_READ_HEDGE_DELAY: Duration = Duration::from_millis(1000);
/// How long a read waits for another one that is asking the masters about the same chunk.
const SHARED_LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct ReadFailure {
    /// The refusal's code, if a store has refused the read.
    pub code: Option<Code>,
    pub why: String,
}

impl ReadFailure {
    fn new(why: impl ToString) -> ReadFailure {
        ReadFailure { code: None, why: why.to_string() }
    }

    /// Keeps the latest failure, unless an earlier failure was `Frozen` (too few strips), the root cause.
    fn merge(&mut self, later: ReadFailure) {
        if self.code != Some(Code::Frozen) {
            *self = later;
        }
    }
}

impl ChunkIo {
    /// Reads a range in parts, or less at the end of the file.
    pub async fn read_spans(
        self: &Arc<Self>,
        layout: &Arc<Layout>,
        offset: u64,
        len: u64,
    ) -> Result<Vec<Bytes>> {
        let spans = layout.spans(offset, len, PIECE_BYTES_MAX as u64).into_iter();
        let parts: Vec<Vec<Bytes>> = self.stream_spans(layout.clone(), spans).try_collect().await?;
        Ok(parts.into_iter().flatten().collect())
    }

    /// Reads spans, several at a time, and returns their data in order.
    pub fn stream_spans<S: Iterator<Item = ChunkRange> + Send>(
        self: &Arc<Self>,
        layout: Arc<Layout>,
        spans: S,
    ) -> impl Stream<Item = Result<Vec<Bytes>>> + Send + use<S> {
        let mut window = ReadWindow::new(self.clone(), layout.clone());
        let mut rest = Fragments::new(self.clone(), layout.clone(), spans).peekable();
        let read = move |io: Arc<ChunkIo>, fragment: Fragment, memory: RequestMemory| {
            let span = fragment.span;
            let layout = layout.clone();
            async move {
                let began = boot_time();
                if layout.chunks()[span.chunk].config.handle != ChunkHandle::HOLE {
                    io.caps.pay_bytes(span.len).await;
                }
                let parts = match fragment.read_in_batch().await {
                    Some(data) => Ok(vec![data]),
                    None if span.len > LARGE_READ_BYTES.into() => {
                        detached(async move { io.read_span(&layout, span).await }).await
                    }
                    None => io.read_span(&layout, span).await,
                };
                EndedRead { parts, bytes: span.len, began, ended: boot_time(), _memory: memory }
            }
        };

        let io = self.clone();
        stream::poll_fn(move |cx| {
            while let Some(fragment) = rest.peek()
                && window.try_begin(fragment.span, |memory| read(io.clone(), fragment.clone(), memory))
            {
                rest.next();
            }
            window.poll_oldest(cx)
        })
    }

    /// The data of a span. Where the chunk has less than its length in the layout, the rest is zeros.
    async fn read_span(self: &Arc<Self>, layout: &Layout, span: ChunkRange) -> Result<Vec<Bytes>> {
        let config = &layout.chunks()[span.chunk].config;
        let mut parts = match config.handle {
            ChunkHandle::HOLE => vec![],
            handle => {
                let read = self.read_chunk(config, layout.snapshot(), span.offset, span.len as u32);
                let what = std::fmt::from_fn(|f| write!(f, "a store to read {handle}"));
                self.masters.waits().report_if_slow(what, read).await?
            }
        };
        let got: u64 = parts.iter().map(|p| p.len() as u64).sum();
        self.masters.counts().add_read(got);
        if got < span.len {
            parts.push(vec![0; (span.len - got) as usize].into());
        }
        Ok(parts)
    }

    /// Reads a range of a chunk, or less if the chunk ends before. All data is verified. If `snapshot` is not
    /// 0, the data is that of the snapshot.
    fn read_chunk<'a>(
        self: &'a Arc<Self>,
        config: &'a ChunkConfig,
        snapshot: u64,
        offset: u64,
        mut len: u32,
    ) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        Box::pin(async move {
            let end = offset + u64::from(len);
            let newer_than = |known: &ChunkConfig| self.configs.newest().for_read(known, snapshot, end);
            let mut config = newer_than(config).unwrap_or_else(|| config.clone());
            let mut backoff = Backoff::until(self.masters.deadline());
            let mut failover = Failover::new(boot_time());
            let mut tries = 0;
            loop {
                let attempt_began = Instant::now();
                let mut order = self.read_order(&config, offset, len, tries);
                if self.may_read_directly()
                    && snapshot == 0
                    && let Some(data) = self.read_directly(&config, &order, offset, len).await
                {
                    return Ok(vec![data]);
                }

                if config.code().is_none() && tries == 0 {
                    self.put_replica_of_run_first(&mut order, config.handle, offset, len);
                }
                self.conns.put_unresponsive_last(&mut order, self.hedge_after(&config));
                let last = match self.read_hedged(&config, &order, offset, len).await {
                    Ok(data) => return Ok(data),
                    Err(failure) => failure,
                };
                let silence_max = counted_attempt_time(self.conns.round_trip(&order));
                backoff.on_attempt(attempt_began, silence_max * order.len() as u32);
                if backoff.is_over() {
                    return Err(Error::Unreadable { what: config.handle.to_string(), last });
                }
                self.retries.fetch_add(1, Ordering::Relaxed);

                let limit = self.conns.round_trip(&order).for_reply(SHARED_LOOKUP_TIMEOUT);
                let lookup = self.configs.begin_or_wait(config.handle, snapshot, limit).await;
                if let Some(newer) = newer_than(&config) {
                    config = newer;
                    continue;
                }

                let tried = (config.handle, config.epoch);
                // Replicas may be waiting for the primary's commit point, so report the primary as
                // unresponsive on every second attempt. That alone does not replace a healthy primary.
                let known = config.sealed.take();
                let contact = if tries % 2 == 1 { Contact::Unreachable } else { Contact::Answered };
                self.refresh_config(&mut config, snapshot, contact, &mut failover, backoff.deadline())
                    .await?;
                drop(lookup);

                let left = config.sealed.map(|sealed| sealed.saturating_sub(offset));
                match left.filter(|left| *left < len.into()) {
                    None => {}
                    // The stores discard truncated data, and the missing range must not be read as a hole.
                    Some(_) if snapshot == 0 => {
                        let why = "the file was truncated while it was read";
                        return Err(Refusal::new(Code::BeyondEnd, why).into());
                    }
                    // After a recovery of the masters, a snapshot can refer to more than is left of a chunk.
                    Some(0) => return Ok(vec![]),
                    Some(left) => len = left as u32,
                }
                config.sealed = known.or(config.sealed);
                if config.handle != tried.0 || config.epoch > tried.1 {
                    continue;
                }

                // No replica has answered. The servers may have restarted with other addresses.
                self.refresh_addresses().await?;
                order.iter().for_each(|store| self.conns.reconnect_soon(self.masters.cluster(), *store));
                backoff.pause().await;
                tries += 1;
            }
        })
    }

    fn hedge_after(&self, config: &ChunkConfig) -> Duration {
        let usual = Duration::from_micros(self.hedge_delay.lock().expect("never poisoned").after_us());
        if config.code().is_some() { usual.max(strip_choice::HEDGE_DELAY_MIN) } else { usual }
    }

    /// The stores for a read, whatever their load. The order of replicas is constant within a run.
    pub(super) fn read_order(
        &self,
        config: &ChunkConfig,
        offset: u64,
        len: u32,
        tries: usize,
    ) -> Vec<StoreId> {
        strip_choice::store_order(config, offset, len, tries).unwrap_or_else(|| {
            self.own_rack_first(round_robin(config.handle, &config.members, offset, RUN_BYTES, tries))
        })
    }

    fn put_replica_of_run_first(&self, order: &mut [StoreId], handle: ChunkHandle, offset: u64, len: u32) {
        let conns = &self.conns;
        let rack = &self.config.rack;
        let near = |store: &StoreId| conns.rack(*store).as_ref() == Some(rack);
        let as_near = order.iter().take_while(|store| rack.is_empty() || near(store) == near(&order[0]));
        let waiting: Vec<usize> = as_near
            .map(|store| conns.pending_requests(*store, ConnClass::Bulk) + self.windows.waiting_reads(*store))
            .collect();

        let mut runs = self.runs.lock().expect("never poisoned");
        let chosen = runs.choose(handle, offset, len.into(), order, preferred_index(&waiting), boot_time());
        if let Some(passed) = order.get_mut(..=chosen) {
            passed.rotate_right(1);
        }
    }

    /// Reads from the replicas in `order`. Moves on whenever a replica refuses or is unreachable, and within the
    /// budget for hedges also if it is slow.
    async fn read_hedged(
        &self,
        config: &ChunkConfig,
        order: &[StoreId],
        offset: u64,
        len: u32,
    ) -> std::result::Result<Vec<Bytes>, String> {
        let ask = |index: usize| async move {
            let sent = Instant::now();
            let answer = self.read_from(config, order[index], offset, len).await;
            (index, sent.elapsed(), answer)
        };
        let began = Instant::now();
        let hedge_after = self.hedge_after(config);
        let mut in_flight = FuturesUnordered::new();
        let mut last = ReadFailure::new("no replica is known");
        let mut asked = 0;
        let mut asked_at = began;
        let mut hedges = 0;
        let mut wait = hedge_after;
        loop {
            // A request that replaces a failed one adds no load, and so costs nothing.
            if in_flight.len() <= hedges && asked < order.len() {
                in_flight.push(ask(asked));
                asked += 1;
                asked_at = Instant::now();
                wait = hedge_after;
            }

            let next = in_flight.next();
            let ended =
                if asked < order.len() { tokio::time::timeout(wait, next).await } else { Ok(next.await) };
            match ended {
                Ok(Some((index, took, Ok(data)))) => {
                    self.degraded.on_read(config, offset, len, order[index]);
                    self.record_answer(began, took, &order[..index], hedges);
                    if index > 0 {
                        self.runs.lock().expect("never poisoned").move_to(
                            config.handle,
                            offset,
                            order[index],
                        );
                    }
                    return Ok(data);
                }
                Ok(Some((_, _, Err(failure)))) => last.merge(failure),
                Ok(None) => return Err(last.why),
                Err(_) => {
                    let round_trip = self.conns.round_trip(order);
                    let cost = self.masters.group().distances().cost_of_repeating(len);
                    let quiet = round_trip.for_transfer(hedge_after).max(cost.min(LARGE_READ_HEDGE_DELAY));
                    let early = quiet.saturating_sub(asked_at.elapsed());
                    // `quiet` shrinks when a slow link falls idle, so it is looked at again soon.
                    wait = if early.is_zero() { hedge_after } else { early.min(hedge_after) };

                    let may_be_slow = is_far(round_trip)
                        || len > LARGE_READ_BYTES && began.elapsed() < LARGE_READ_HEDGE_DELAY;
                    let is_coming =
                        may_be_slow && self.conns.has_received(order[asked - 1], ConnClass::Bulk, quiet);
                    let would_gain = len <= LARGE_READ_BYTES
                        || self.is_worth_a_hedge(order[asked - 1], order[asked], asked_at.elapsed());
                    if early.is_zero() && !is_coming && would_gain && self.try_hedge() {
                        hedges += 1;
                    }
                }
            }
        }
    }

    /// Pays for a hedge and counts it, if the budget allows one.
    fn try_hedge(&self) -> bool {
        let is_allowed = self.hedge_budget.lock().expect("never poisoned").try_spend();
        self.hedged_reads.fetch_add(is_allowed.into(), Ordering::Relaxed);
        is_allowed
    }

    /// Records the end of a read. `took` is the time of the store that has answered, and `passed` are the stores
    /// that were asked before it.
    fn record_answer(&self, began: Instant, took: Duration, passed: &[StoreId], hedges: usize) {
        let latency = began.elapsed();
        self.hedge_delay.lock().expect("never poisoned").record_latency(latency.as_micros() as u64);

        // A store may have answered earlier reads just before it stopped.
        let lately = took.max(latency / 2);
        let is_silent = |store: &&StoreId| !self.conns.has_received(**store, ConnClass::Bulk, lately);
        let overtaken = passed.iter().filter(is_silent).take(hedges).count();
        self.hedge_budget.lock().expect("never poisoned").on_answer(took.as_micros() as u64, overtaken);
    }

    /// Reads from one replica. If the store refuses, the error contains the code.
    pub async fn read_from(
        &self,
        config: &ChunkConfig,
        store: StoreId,
        offset: u64,
        len: u32,
    ) -> std::result::Result<Vec<Bytes>, ReadFailure> {
        let msg = ClientChunk::Read {
            handle: config.handle,
            offset,
            len,
            stale: false,
            from_disk: Default::default(),
        };
        self.request_data(config, store, msg, len).await
    }

    /// Sends a request that is answered with at most `len` bytes of data.
    pub async fn request_data(
        &self,
        config: &ChunkConfig,
        store: StoreId,
        msg: ClientChunk,
        len: u32,
    ) -> std::result::Result<Vec<Bytes>, ReadFailure> {
        let failed = |error: NetError| ReadFailure::new(error);
        let is_large = len > LARGE_READ_BYTES;
        let turn = if is_large {
            Some(
                self.wait_for_turn(store, Traffic::Reads, config.handle, len as usize)
                    .await
                    .map_err(failed)?,
            )
        } else {
            None
        };
        // A small read passes the streams. Without any, it stays out of the way of commits.
        let class =
            if !is_large && self.windows.has_streams(store) { ConnClass::Control } else { ConnClass::Bulk };
        let mut conn = self.conn(store, class).await.map_err(failed)?;
        if is_large
            && let ClientChunk::Read { handle, offset, .. } | ClientChunk::ReadStrip { handle, offset, .. } =
                msg
        {
            conn = self.conns.spread(store, conn, Transfer::Read { handle, offset });
        }

        let began = boot_time();
        let answer = self.send_to_store(&conn, config, store, msg, vec![]).await.map_err(failed)?;
        let answer = conn.answer_while_moving(answer, READ_PATIENCE).await;
        match (turn, &answer) {
            (Some(turn), Ok((ClientChunkReply::Data { .. }, _))) => turn.on_delivered(),
            (Some(turn), Err(error)) => turn.on_failed(error),
            _ => {}
        }
        let (reply, frame) = answer.map_err(failed)?;
        if frame.payload.len() > LARGE_READ_BYTES as usize {
            self.conns.on_transferred(self.masters.cluster(), store, frame.payload.len(), began);
        }

        match reply {
            ClientChunkReply::Data { pieces } => verified_data(&pieces, frame.payload, len)
                .ok_or_else(|| ReadFailure::new(format!("{store}: the bytes do not match their checksums"))),
            ClientChunkReply::Refused(refusal) => {
                Err(ReadFailure { code: Some(refusal.code), why: format!("{store}: {refusal}") })
            }
            _ => Err(ReadFailure::new(format!("{store}: an answer that does not fit a read"))),
        }
    }
}

/// The data of a read, if it matches its checksums and is not longer than requested.
pub(crate) fn verified_data(pieces: &[Piece], payload: Bytes, len: u32) -> Option<Vec<Bytes>> {
    let mut out = vec![];
    let mut rest = payload;
    let mut total = 0;
    for piece in pieces {
        if piece.invalid().is_some() || piece.len as usize > rest.len() {
            return None;
        }
        let bytes = rest.split_to(piece.len as usize);
        piece.verify(&bytes).ok()?;
        total += piece.len;
        out.push(bytes);
    }
    (rest.is_empty() && total <= len).then_some(out)
}

#[cfg(test)]
mod tests;
