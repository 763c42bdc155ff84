//! The attempts of a write, as in `client/src/chunk/write.rs` and `push.rs`.

use super::client::{Backoff, Client, ConnClass, PASSED_OVER_MAX, Patience, Setback, span};
use bytes::Bytes;
use client_core::push::Fragments;
use client_core::store_window::Traffic;
use client_core::{Attempts, RetryAction, counted_attempt_time, retry_action};
use common::limits::{INLINE_BYTES_MAX, WRITE_SILENT_MS};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::{ChunkConfig, Piece};
use common::{Code, RequestId, Span, StoreId};

const SILENCE: Span = Span::from_ms(WRITE_SILENT_MS);
const PUSH_PATIENCE: Patience = Patience { quiet: SILENCE, passed_over: PASSED_OVER_MAX };
const COMMIT_PATIENCE: Patience = Patience { quiet: SILENCE, passed_over: SILENCE };
const NUMBER_POLL_MS: u64 = 10;

struct Write<'a> {
    client: &'a Client,
    config: &'a mut ChunkConfig,
    request: RequestId,
    offset: Option<u64>,
    data: Bytes,
    chain: Vec<StoreId>,
    is_pushed: bool,
    may_report_primary: bool,
    attempts: Attempts,
}

impl Client {
    /// Writes at an offset or at the end of a chunk, and returns where. Panics if the call fails.
    pub async fn write(&self, config: &mut ChunkConfig, offset: Option<u64>, data: Bytes) -> u64 {
        let handle = config.handle;
        let request = loop {
            if let Some(request) = self.numbers.borrow_mut().try_begin(handle) {
                break request;
            }
            self.world.scheduler.sleep_ms(NUMBER_POLL_MS).await;
        };
        let chain = config.members.clone();
        let attempts = Attempts::of_write();
        let write = Write {
            client: self,
            config,
            request,
            offset,
            data,
            chain,
            is_pushed: false,
            may_report_primary: true,
            attempts,
        };
        let written_at = write.repeat_until_answered().await;
        self.numbers.borrow_mut().end(handle, request);
        written_at
    }
}

impl Write<'_> {
    fn is_inline(&self) -> bool {
        self.data.len() <= INLINE_BYTES_MAX
    }

    async fn repeat_until_answered(mut self) -> u64 {
        let client = self.client;
        let world = &client.world;
        let mut backoff = Backoff::new(world.now());
        loop {
            let began = world.now();
            let setback = match self.attempt().await {
                Ok(offset) => return offset,
                Err(setback) => setback,
            };
            let action = self.action_after(setback);
            let what = format!(
                "write {} of {} bytes to {} at {:?}: {setback:?} after {}, pushed {}",
                self.request,
                self.data.len(),
                self.config.handle,
                self.chain,
                world.now().since(began),
                self.is_pushed
            );
            let silence_max = span(counted_attempt_time(client.round_trip()));
            let may_retry = backoff.may_retry(world.now(), began + silence_max);
            assert!(may_retry && action != RetryAction::GiveUp, "a call fails: {what}");
            world.note(what);

            let primary = self.config.primary;
            if action == RetryAction::PushAgain {
                self.chain.iter().filter(|store| **store != primary).for_each(|store| client.suspect(*store));
                self.chain = vec![primary];
                self.is_pushed = false;
            } else if action == RetryAction::RefreshConfig
                && client.refresh(
                    self.config,
                    !matches!(setback, Setback::Refused(code) if code != Code::NotInSession),
                )
            {
                self.chain = vec![self.config.primary];
                self.is_pushed &= self.config.primary == primary;
                continue;
            }
            world.scheduler.sleep(backoff.next_pause()).await;
        }
    }

    fn action_after(&self, setback: Setback) -> RetryAction {
        let was_pushing = !self.is_inline() && !self.is_pushed;
        match setback {
            Setback::Silent if was_pushing && self.chain.len() > 1 => RetryAction::PushAgain,
            Setback::Unreachable | Setback::Refused(Code::NotInSession)
                if was_pushing && self.chain[0] != self.config.primary =>
            {
                RetryAction::PushAgain
            }
            Setback::Refused(code) => retry_action(code),
            Setback::Silent | Setback::Unreachable | Setback::Cancelled => RetryAction::RefreshConfig,
        }
    }

    async fn attempt(&mut self) -> Result<u64, Setback> {
        let client = self.client;
        let ChunkConfig { handle, primary, .. } = *self.config;
        if self.is_inline() {
            let turn = client.wait_for_turn(primary, Traffic::SmallWrites, handle, self.data.len()).await?;
            let written = self.commit().await;
            client.end_turn(turn, written.as_ref().err());
            return written;
        }
        if !self.is_pushed && client.is_left_behind(primary) && std::mem::take(&mut self.may_report_primary) {
            return Err(Setback::Cancelled);
        }
        while !self.is_pushed {
            let first = self.first_store();
            let turn = client.wait_for_turn(first, Traffic::Pushes, handle, self.data.len()).await?;
            if self.first_store() != first {
                client.end_turn(turn, Some(&Setback::Cancelled));
                continue;
            }
            let pushed = self.push().await;
            client.end_turn(turn, pushed.as_ref().err());
            pushed?;
            self.is_pushed = true;
        }
        self.commit().await
    }

    /// Cuts the chain down to the primary if one of its stores is suspected, and returns its beginning.
    fn first_store(&mut self) -> StoreId {
        if self.chain.iter().any(|store| self.client.is_suspect(*store)) {
            self.chain = vec![self.config.primary];
        }
        self.chain[0]
    }

    async fn push(&self) -> Result<(), Setback> {
        let connection = self.client.connect(self.chain[0], ConnClass::Bulk).await?;
        let sent: Vec<_> = Fragments::new(self.request, self.config.handle, &self.chain, &self.data)
            .map(|fragment| connection.send(self.config.epoch, fragment.message, fragment.payload))
            .collect();
        for awaited in sent {
            let reply = self.client.answer(awaited, PUSH_PATIENCE, || false).await?;
            assert_eq!(reply.msg, ClientChunkReply::Staged);
        }
        Ok(())
    }

    async fn commit(&mut self) -> Result<u64, Setback> {
        let Write { client, request, offset, .. } = *self;
        let ChunkConfig { handle, primary, epoch, .. } = *self.config;
        let connection = client.connect(primary, ConnClass::Control).await?;
        assert!(
            self.attempts.begin(client.world.now()),
            "a call fails: {handle} may have forgotten {request}"
        );

        let lowest = client.numbers.borrow().ticket(handle, request).lowest_unanswered;
        let len = self.data.len() as u32;
        let inline = self.is_inline().then(|| Piece::of(&self.data));
        let payload = if self.is_inline() { self.data.clone() } else { Bytes::new() };
        let create = Some(self.config.clone());
        let msg = ClientChunk::Write { request, lowest, handle, offset, len, inline, create };
        match client.answer(connection.send(epoch, msg, payload), COMMIT_PATIENCE, || false).await?.msg {
            ClientChunkReply::Written { offset, .. } => Ok(offset),
            other => panic!("a write gets the answer {other:?}"),
        }
    }
}
