//! Truncated files. The primary of a chunk that lost data learns the new length from the masters. The client
//! that truncates the file makes the primary ask for it, and waits for that. In case the client dies before,
//! the masters also name the truncated chunks with each renewal of the store's lease.

use crate::io::{ConnId, Outbox, Output, QueryKind};
use crate::node::{ClientRequest, Node, Replica, refuse, reply};
use common::limits::CHUNK_WAITING_MAX;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code, Mutant, Refusal};

/// Maximum size of `Node::unconfirmed_lengths`, the chunks whose length may be outdated, at which a request
/// of a client may add another one. Above it the client has to repeat the request. Reports of the masters are
/// not limited.
const UNCONFIRMED_LENGTHS_MAX: usize = 1 << 20;

/// The client request that needs the new length. `None` if the store itself needs it.
type LengthRequest = Option<(ConnId, u64)>;

/// Requests for the new length of a truncated chunk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Truncations {
    /// The masters' next response answers these.
    sent: Vec<LengthRequest>,
    /// These came while another request to the masters was in progress, and need one of their own.
    postponed: Vec<LengthRequest>,
}

impl Truncations {
    /// The requests of clients.
    pub fn into_asks(self) -> impl Iterator<Item = (ConnId, u64)> {
        self.sent.into_iter().chain(self.postponed).flatten()
    }

    fn has(&self, asker: LengthRequest) -> bool {
        self.sent.contains(&asker) || self.postponed.contains(&asker)
    }
}

impl Node {
    /// A client has truncated a file, and with it this chunk.
    pub(crate) fn client_truncated(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let ClientChunk::Truncated { handle, .. } = ask.msg else { unreachable!() };
        let Some(ask) = self.require_primary(ask, out) else {
            return;
        };
        // First make the fork that a snapshot may need, since the masters shorten the chunk only after that.
        // If nothing but a snapshot refers to the chunk any more, the masters' response marks it as deleted,
        // whether or not this store knew of the snapshot.
        if !self.is_after_snapshot(handle, ask.snapshot, out) {
            return self.park(handle, ask, out);
        }
        if Mutant::CutUnasked.on() {
            let length = self.chunks[&handle].state.length as u64;
            return reply(&ask, ClientChunkReply::Sealed { length }, out);
        }
        let primary =
            self.chunks.get_mut(&handle).and_then(|chunk| chunk.primary_state.as_mut()).expect("is primary");
        if primary.truncations.sent.len() + primary.truncations.postponed.len() >= CHUNK_WAITING_MAX {
            return refuse(&ask, Code::Busy, out);
        }
        self.query_length(handle, Some((ask.conn, ask.request)), out);
    }

    /// The masters report that files were truncated within these chunks, or, with `None`, in any chunk of
    /// which this store is primary. It asks them for the length before the next write.
    pub(crate) fn on_truncated(&mut self, chunks: Option<Vec<ChunkHandle>>) {
        if Mutant::CutUnheard.on() {
            return;
        }
        // A response of the masters that is on its way may make this store a primary, and may be older than
        // the truncation.
        let may_be = |(handle, chunk): (&ChunkHandle, &Replica)| {
            (chunk.primary_state.is_some() || chunk.open_query.is_some()).then_some(*handle)
        };
        let chunks = chunks.unwrap_or_else(|| self.chunks.iter().filter_map(may_be).collect());
        let mut unsure = std::mem::take(&mut self.unconfirmed_lengths);
        unsure.retain(|handle| self.chunks.contains_key(handle) || self.may_be_made(*handle));
        self.unconfirmed_lengths = unsure;
        for handle in chunks {
            self.unconfirmed_lengths.insert(handle);
            let primary = self.chunks.get_mut(&handle).and_then(|chunk| chunk.primary_state.as_mut());
            if let Some(primary) = primary.filter(|primary| primary.truncations.sent.contains(&None)) {
                primary.truncations.postponed.push(None);
            }
        }
    }

    /// Whether a write may still create this chunk, of which the store has nothing yet.
    fn may_be_made(&self, handle: ChunkHandle) -> bool {
        self.is_new(handle) && !self.tombstones.contains(handle)
    }

    /// The masters say that a chunk does not exist. Answers the clients that wait to report its truncation.
    ///
    /// They take `NoSuchChunk` as proof that no further write is acknowledged. Only the primary of the epoch that they
    /// name can promise that: if this store has not taken over yet, or was replaced, another one still admits writes. The
    /// clients then ask again, until this store is told to delete the chunk or all stores know of the truncation.
    pub(crate) fn answer_waiting_truncations(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let was_never_here = self.may_be_made(handle);
        let chunk = self.chunks.get_mut(&handle).expect("the masters were asked about it");
        let is_truncation = |ask: &mut ClientRequest| matches!(ask.msg, ClientChunk::Truncated { .. });
        let asks: Vec<_> = chunk.waiting.extract_if(.., is_truncation).collect();
        let (epoch, is_replica) = (chunk.config().epoch, !chunk.state.removed);
        for ask in asks {
            let is_unwritten = epoch.number() == 0 && was_never_here && ask.epoch.number() == 1;
            let code = match is_unwritten {
                true => self.remember_early_truncation(handle),
                false if is_replica && ask.epoch == epoch || Mutant::CutAtOtherStore.on() => {
                    Code::NoSuchChunk
                }
                false => Code::Reconfiguring,
            };
            refuse(&ask, code, out);
        }
    }

    /// Remembers that a chunk was deleted before its first write, and returns the answer for the client. Otherwise a
    /// writer with the old layout could create the chunk, since the masters' instruction to delete it may arrive later.
    fn remember_early_truncation(&mut self, handle: ChunkHandle) -> Code {
        if self.unconfirmed_lengths.len() >= UNCONFIRMED_LENGTHS_MAX {
            return Code::Busy;
        }
        if !Mutant::MadeAfterCut.on() {
            self.unconfirmed_lengths.insert(handle);
        }
        Code::NoSuchChunk
    }

    /// Whether the length of the chunk is up to date. If not, asks the masters for it.
    pub(crate) fn is_length_confirmed(&mut self, handle: ChunkHandle, out: &mut Outbox) -> bool {
        let primary =
            self.chunks.get(&handle).and_then(|chunk| chunk.primary_state.as_ref()).expect("is primary");
        if primary.is_deleted || !self.unconfirmed_lengths.contains(&handle) {
            return true;
        }
        if !primary.truncations.has(None) {
            self.query_length(handle, None, out);
        }
        false
    }

    fn query_length(&mut self, handle: ChunkHandle, asker: LengthRequest, out: &mut Outbox) {
        let chunk = self.chunks.get_mut(&handle).expect("is primary");
        let primary = chunk.primary_state.as_mut().expect("is primary");
        if chunk.open_query.is_some() && !Mutant::CutAskedBefore.on() {
            // The response to the current request may be from before the truncation.
            primary.truncations.postponed.push(asker);
        } else {
            primary.truncations.sent.push(asker);
            self.query_masters(handle, QueryKind::Confirm, out);
        }
    }

    /// Removes and returns the requests that the masters' response answers.
    pub(crate) fn take_length_requests(&mut self, handle: ChunkHandle) -> Vec<LengthRequest> {
        let primary = self.chunks.get_mut(&handle).and_then(|chunk| chunk.primary_state.as_mut());
        primary.map_or(vec![], |primary| std::mem::take(&mut primary.truncations.sent))
    }

    /// The masters have sent the length. It is up to date if they were asked after the store had heard of the
    /// truncation.
    pub(crate) fn mark_length_confirmed(
        &mut self,
        handle: ChunkHandle,
        asked: &[LengthRequest],
        left: &Result<Option<u64>, Refusal>,
    ) {
        let is_said = left.as_ref().err().is_none_or(|refusal| refusal.code == Code::NoSuchChunk);
        let primary = self.chunks.get(&handle).and_then(|chunk| chunk.primary_state.as_ref());
        let is_over = primary.is_none_or(|primary| !primary.truncations.postponed.contains(&None));
        if is_said && is_over && asked.contains(&None) {
            self.unconfirmed_lengths.remove(&handle);
        }
    }

    /// The response of the masters has taken effect on this store. Answers the clients.
    pub(crate) fn answer_length_requests(
        &mut self,
        handle: ChunkHandle,
        asked: Vec<LengthRequest>,
        left: Result<Option<u64>, Refusal>,
        out: &mut Outbox,
    ) {
        let length = self.chunks.get(&handle).map_or(0, |chunk| chunk.state.length as u64);
        let msg = match left {
            Ok(sealed) => ClientChunkReply::Sealed { length: sealed.unwrap_or(length) },
            Err(refusal) => ClientChunkReply::Refused(refusal),
        };
        for (conn, request) in asked.into_iter().flatten() {
            out.push(Output::Reply { conn, request, msg: msg.clone(), data: vec![] });
        }
    }

    /// Asks the masters for truncations that came in the meantime, unless another request is in progress.
    pub(crate) fn query_postponed_length(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let Some(chunk) = self.chunks.get_mut(&handle).filter(|chunk| chunk.open_query.is_none()) else {
            return;
        };
        let Some(primary) =
            chunk.primary_state.as_mut().filter(|primary| !primary.truncations.postponed.is_empty())
        else {
            return;
        };
        primary.truncations.sent = std::mem::take(&mut primary.truncations.postponed);
        self.query_masters(handle, QueryKind::Confirm, out);
    }
}
