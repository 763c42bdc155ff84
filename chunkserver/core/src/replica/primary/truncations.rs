//! Truncated files. The primary of a chunk that lost data learns the new length from the masters. The client
//! that truncates the file makes the primary ask for it, and waits for that. In case the client dies before,
//! the masters also name the truncated chunks with each renewal of the store's lease.

use crate::context::{ClientRequest, Context, ReplyTo};
use crate::io::QueryKind;
use crate::replica::{ChunkMut, Primary};
use common::limits::CHUNK_WAITING_MAX;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code, Mutant, Refusal};

/// Limit on the entries that clients can add to `WorkLists::unconfirmed_lengths`. Above it, the client must
/// retry. Truncations that the masters report are always added.
const UNCONFIRMED_LENGTHS_MAX: usize = 1 << 20;

/// The client request that needs the new length. `None` if the store itself needs it.
type LengthRequest = Option<ReplyTo>;

/// Requests for the new length of a truncated chunk.
#[derive(Clone, Debug, Default)]
pub(super) struct LengthRequests {
    /// Requests that the pending query to the masters will answer.
    sent: Vec<LengthRequest>,
    /// Requests that arrived while a query was pending, and need a new query.
    postponed: Vec<LengthRequest>,
}

impl LengthRequests {
    pub fn into_clients(self) -> impl Iterator<Item = ReplyTo> {
        self.sent.into_iter().chain(self.postponed).flatten()
    }
}

impl Primary {
    /// A client has truncated a file, and with it this chunk.
    pub fn on_truncated_by_client(&mut self, chunk: &mut ChunkMut, request: ClientRequest, cx: &mut Context) {
        // First make the fork that a snapshot may need, since the masters shorten the chunk only after that.
        // If nothing but a snapshot refers to the chunk any more, the masters' response marks it as deleted,
        // whether or not this store knew of the snapshot.
        if !self.ensure_snapshot_fork(chunk, request.snapshot, cx) {
            return chunk.park(request, cx);
        }
        if Mutant::CutUnasked.on() {
            return cx
                .reply(request.reply_to, ClientChunkReply::Sealed { length: chunk.state.length as u64 });
        }
        if self.truncations.sent.len() + self.truncations.postponed.len() >= CHUNK_WAITING_MAX {
            return cx.refuse(&request, Code::Busy);
        }
        self.query_length(chunk, Some(request.reply_to), cx);
    }

    /// The masters report a truncation. A response that is on its way may be older, so it does not confirm
    /// the length.
    pub fn on_truncated(&mut self) {
        if self.truncations.sent.contains(&None) {
            self.truncations.postponed.push(None);
        }
    }

    /// Whether the length of the chunk is up to date. If not, asks the masters for it.
    pub(super) fn is_length_confirmed(&mut self, chunk: &mut ChunkMut, cx: &mut Context) -> bool {
        if self.is_deleted || !cx.lists.unconfirmed_lengths.contains(&chunk.handle()) {
            return true;
        }
        if !self.truncations.sent.contains(&None) && !self.truncations.postponed.contains(&None) {
            self.query_length(chunk, None, cx);
        }
        false
    }

    fn query_length(&mut self, chunk: &mut ChunkMut, request: LengthRequest, cx: &mut Context) {
        if chunk.has_open_query() && !Mutant::CutAskedBefore.on() {
            // The response to the current request may be from before the truncation.
            self.truncations.postponed.push(request);
        } else {
            self.truncations.sent.push(request);
            chunk.query_masters(QueryKind::Confirm, cx);
        }
    }

    /// The masters have responded. The length is up to date if they were asked after the store had learned of
    /// the truncation. Returns the clients that this response answers.
    pub fn on_length_answer(
        &mut self,
        handle: ChunkHandle,
        sealed: &Result<Option<u64>, Refusal>,
        cx: &mut Context,
    ) -> Vec<ReplyTo> {
        let answered = std::mem::take(&mut self.truncations.sent);
        let is_known = sealed.as_ref().err().is_none_or(|refusal| refusal.code == Code::NoSuchChunk);
        if is_known && answered.contains(&None) && !self.truncations.postponed.contains(&None) {
            cx.lists.unconfirmed_lengths.remove(&handle);
        }
        answered.into_iter().flatten().collect()
    }

    /// Sends the query for the postponed length requests, unless another query is pending.
    pub fn query_postponed_length(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        if !chunk.has_open_query() && !self.truncations.postponed.is_empty() {
            self.truncations.sent = std::mem::take(&mut self.truncations.postponed);
            chunk.query_masters(QueryKind::Confirm, cx);
        }
    }
}

impl ChunkMut<'_> {
    /// The masters say that a chunk does not exist. Answers the clients that wait to report its truncation.
    ///
    /// Clients take `NoSuchChunk` as proof that no further write is acknowledged. Only the primary of the
    /// epoch that they name can promise that: if this store has not taken over yet, or was replaced, another
    /// one still admits writes. The clients then ask again, until this store is told to delete the chunk or
    /// all stores know of the truncation.
    pub(in crate::replica) fn answer_waiting_truncations(&mut self, cx: &mut Context) {
        let handle = self.handle();
        let epoch = self.epoch();
        let is_replica = !self.state.removed;
        let was_never_here = self.is_placeholder() && cx.may_be_created(handle);
        for request in
            self.activity.take_waiting_if(|request| matches!(request.msg, ClientChunk::Truncated { .. }))
        {
            let code = match was_never_here && request.epoch.number() == 1 {
                true => remember_early_truncation(handle, cx),
                false if is_replica && request.epoch == epoch || Mutant::CutAtOtherStore.on() => {
                    Code::NoSuchChunk
                }
                false => Code::Reconfiguring,
            };
            cx.refuse(&request, code);
        }
    }
}

/// Remembers that a chunk was deleted before its first write, and returns the answer for the client.
/// Otherwise a writer with the old layout could create the chunk, since the masters' instruction to delete it
/// may arrive later.
fn remember_early_truncation(handle: ChunkHandle, cx: &mut Context) -> Code {
    if cx.lists.unconfirmed_lengths.len() >= UNCONFIRMED_LENGTHS_MAX {
        return Code::Busy;
    }
    if !Mutant::MadeAfterCut.on() {
        cx.lists.unconfirmed_lengths.insert(handle);
    }
    Code::NoSuchChunk
}
