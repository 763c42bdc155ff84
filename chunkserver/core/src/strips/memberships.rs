//! The coded chunks that this store serves. As with a replica, the masters must have confirmed that in the
//! present lease, and they tell the store of its removal before they extend the lease.
//!
//! The primary also answers writes and truncations. It changes nothing: a write of existing bytes makes it
//! ask the masters for replicas, and the client repeats the write until these take over.

use super::gather::local_strip;
use crate::chunks::Chunks;
use crate::context::{ClientRequest, Context};
use crate::io::QueryKind;
use crate::replica::cached_reply;
use crate::store::state::ChunkState;
use common::limits::CHUNK_WAITING_MAX;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::strips::CodedConfig;
use common::{ChunkHandle, Code, Epoch, Refusal, SessionId};
use std::collections::BTreeMap;
use std::num::NonZeroU32;

/// A pending query to the masters, and the client requests that arrived before it was sent and wait for its
/// response.
#[derive(Clone, Debug)]
struct PendingQuery {
    number: NonZeroU32,
    waiting: Vec<ClientRequest>,
    /// Requests that arrived after the query was sent, and need a new query.
    postponed: Vec<ClientRequest>,
}

/// The coded chunks that the masters have confirmed.
#[derive(Clone, Debug, Default)]
pub(super) struct Memberships {
    /// The lease under which the masters confirmed `configs`.
    session: SessionId,
    configs: BTreeMap<ChunkHandle, CodedConfig>,
    queries: BTreeMap<ChunkHandle, PendingQuery>,
}

impl Memberships {
    /// The configuration of a chunk, unless a client that names this epoch may know a later one.
    pub fn get(&self, handle: ChunkHandle, epoch: Epoch, cx: &Context) -> Option<&CodedConfig> {
        self.configs
            .get(&handle)
            .filter(|config| epoch <= config.epoch && cx.current_lease() == Some(self.session))
    }

    /// The masters have sent a configuration in the present lease. Returns whether this store serves the
    /// chunk.
    pub fn confirm(&mut self, config: CodedConfig, cx: &Context) -> bool {
        let Some(session) = cx.current_lease() else { return false };
        if std::mem::replace(&mut self.session, session) != session {
            self.configs.clear();
        }
        let handle = config.handle;
        // The answer may be older than a removal that has overtaken it.
        let is_outdated = handle.strips().any(|strip| cx.tombstones.min_epoch(strip) > config.epoch)
            || self.configs.get(&handle).is_some_and(|known| known.epoch > config.epoch);
        if is_outdated || !config.is_sound() {
            return false;
        }
        let is_member = config.stores.contains(&cx.id);
        if is_member {
            self.configs.insert(handle, config)
        } else {
            self.configs.remove(&handle)
        };
        is_member
    }

    /// Invalidates the chunk's cached configuration if it is older than `epoch`.
    pub fn invalidate_if_older(&mut self, handle: ChunkHandle, epoch: Epoch) {
        if self.configs.get(&handle).is_some_and(|config| config.epoch < epoch) {
            self.configs.remove(&handle);
        }
    }

    /// Answers a request other than a read.
    pub fn answer(
        &mut self,
        config: &CodedConfig,
        request: ClientRequest,
        chunks: &Chunks,
        cx: &mut Context,
    ) {
        let is_primary = config.primary == cx.id;
        let length = config.length;
        let reply = match (&request.msg, assigned_strip(config, chunks, cx)) {
            (ClientChunk::Push { .. } | ClientChunk::Read { .. } | ClientChunk::ReadStrip { .. }, _) => {
                unreachable!("they are answered elsewhere")
            }
            // Clients on this host read over the network instead.
            (ClientChunk::Locate { .. }, _) => Err(Code::Busy),
            // Without its strip, the store knows neither the last record nor the cached replies.
            (ClientChunk::Stat { .. } | ClientChunk::Write { .. }, None) => Err(Code::Reconfiguring),
            (ClientChunk::Stat { .. }, Some(strip)) => Ok(ClientChunkReply::Stat {
                length: config.coded_length.into(),
                epoch: config.epoch,
                committed: strip.committed(),
                applied: strip.committed(),
                sealed: Some(length),
            }),
            // The client learns from the masters that the chunk is coded, and has no writes.
            (ClientChunk::Settle { .. }, _) => Err(Code::StaleEpoch),
            _ if !is_primary => Err(Code::NotPrimary),
            (ClientChunk::Seal { .. }, _) => Ok(ClientChunkReply::Sealed { length }),
            (ClientChunk::Fork { .. }, _) => Err(Code::BadArgument),
            // Check with the masters: the chunk may be replicated again, with a primary that does not know of
            // the truncation.
            (ClientChunk::Truncated { .. }, _) => return self.park_for_query(request, cx),
            (ClientChunk::Write { request: id, offset, len, create, .. }, Some(strip)) => {
                match (cached_reply(strip, *id, config.code.parity() + 1), offset) {
                    (Some(answer), _) => answer,
                    (None, None) => Err(Code::Sealed),
                    (None, Some(at)) if at + u64::from(*len) > length => Err(Code::BeyondEnd),
                    (None, _) if create.as_ref().is_some_and(|c| c.sealed.is_none()) => Err(Code::Sealed),
                    (None, _) => return self.park_for_query(request, cx),
                }
            }
        };

        match reply {
            Ok(reply) => cx.reply(request.reply_to, reply),
            Err(code) => cx.refuse(&request, code),
        }
    }

    fn park_for_query(&mut self, request: ClientRequest, cx: &mut Context) {
        match self.queries.get_mut(&request.handle()) {
            Some(query) if query.postponed.len() >= CHUNK_WAITING_MAX => cx.refuse(&request, Code::Busy),
            Some(query) => query.postponed.push(request),
            None => self.send_query(request.handle(), vec![request], cx),
        }
    }

    fn send_query(&mut self, handle: ChunkHandle, waiting: Vec<ClientRequest>, cx: &mut Context) {
        let Some(config) = self.get(handle, Epoch(0), cx) else {
            return waiting.iter().for_each(|request| cx.refuse(request, Code::Reconfiguring));
        };
        let kind = if waiting.iter().any(|request| matches!(request.msg, ClientChunk::Write { .. })) {
            QueryKind::Uncode { epoch: config.epoch }
        } else {
            QueryKind::ConfirmCoded
        };
        let number = cx.send_query(handle, kind);
        self.queries.insert(handle, PendingQuery { number, waiting, postponed: vec![] });
    }

    /// The masters have answered a query. `StaleEpoch` means that the chunk has replicas again.
    pub fn on_answer(
        &mut self,
        handle: ChunkHandle,
        number: NonZeroU32,
        answer: Result<CodedConfig, Refusal>,
        cx: &mut Context,
    ) {
        if self.queries.get(&handle).is_none_or(|query| query.number != number) {
            return;
        }
        let PendingQuery { waiting, postponed, .. } =
            self.queries.remove(&handle).expect("it was just found");

        let is_current = !cx.query_numbers.is_of_earlier_lease(number) && self.configs.contains_key(&handle);
        match &answer {
            Ok(config) if is_current => _ = self.confirm(config.clone(), cx),
            Err(refusal) if refusal.code == Code::StaleEpoch => _ = self.configs.remove(&handle),
            _ => {}
        }

        for request in waiting {
            match (&request.msg, &answer) {
                // Replicas that the chunk gets later begin with the length that the masters have now.
                (ClientChunk::Truncated { .. }, Ok(config)) => {
                    cx.reply(request.reply_to, ClientChunkReply::Sealed { length: config.length })
                }
                (ClientChunk::Write { .. }, Err(refusal)) => {
                    cx.reply(request.reply_to, ClientChunkReply::Refused(refusal.clone()))
                }
                _ => cx.refuse(&request, Code::Reconfiguring),
            }
        }

        if !postponed.is_empty() {
            self.send_query(handle, postponed, cx);
        }
    }
}

/// The strip that a configuration names on this store, if it is here.
pub(super) fn assigned_strip<'a>(
    config: &CodedConfig,
    chunks: &'a Chunks,
    cx: &Context,
) -> Option<&'a ChunkState> {
    let position = config.stores.iter().position(|store| *store == cx.id)?;
    local_strip(chunks, config.handle.strip(position), config.label)
}
