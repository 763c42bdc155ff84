//! Requests of joining replicas for data. They wait here until the copy rate allows the answer, which the
//! chunk's primary gives (`joining.rs`).

use crate::chunks::Chunks;
use crate::context::{Context, CopyRequestId, Timer};
use crate::replica::primary::CopyRequest;
use crate::replica::{ChunkMut, Primary};
use common::limits::PIECE_BYTES_MAX;
use common::wire::chunk_chunk::{CopyId, Peer};
use common::{ChunkHandle, Code, Span, StoreId, Time};
use std::collections::BTreeMap;

/// An answer is lost only with its connection, so a repeated request gets no data before that has broken.
/// After this time the answer is forgotten, since its copy may have ended.
const ANSWER_REMEMBERED_FOR: Span = Span::from_ms(30_000);

#[derive(Clone, Debug, Default)]
pub(crate) struct OutgoingCopies {
    /// The requests that the copy rate delays, and until when.
    delayed: BTreeMap<ChunkHandle, (Time, CopyRequest)>,
    /// The requests whose data may be on its way, and since when.
    answered: BTreeMap<ChunkHandle, (Time, CopyRequestId)>,
}

/// The chunk of a copy, if this store can send it now.
pub(crate) fn open_source<'a>(
    chunks: &'a mut Chunks,
    to: StoreId,
    copy: CopyId,
    cx: &mut Context,
) -> Option<(&'a mut Primary, ChunkMut<'a>)> {
    if cx.tombstones.min_epoch(copy.handle) > copy.epoch {
        cx.send(to, Peer::CopyRefused { copy, code: Code::StaleEpoch });
        return None;
    }
    // Perhaps no write has reached this store yet, or it has lost the chunk. It may still be the primary, so
    // a placeholder queries the masters.
    let mut replica = chunks.open_or_placeholder(copy.handle);
    if replica.can_send_copy(to, copy, cx) { replica.into_primary() } else { None }
}

impl OutgoingCopies {
    pub fn on_request(
        &mut self,
        request: CopyRequest,
        is_last_round: bool,
        chunks: &mut Chunks,
        cx: &mut Context,
    ) {
        let CopyRequestId { peer: to, copy, .. } = request.id;
        let source = cx.current_lease().and_then(|_| open_source(chunks, to, copy, cx));
        let Some((primary, chunk)) = source else { return };
        if is_last_round && !primary.pause_writes_for(&chunk, to, copy, cx) {
            // Some writes are not committed yet. The joining replica repeats its request.
            return;
        }
        self.answered.retain(|_, (at, _)| cx.now.since(*at) < ANSWER_REMEMBERED_FOR);
        if self.answered.get(&copy.handle).is_some_and(|(_, id)| *id == request.id) {
            return;
        }

        let at = match self.delayed.remove(&copy.handle) {
            // Writes wait for the last round, so the copy rate does not delay it.
            _ if is_last_round => cx.now,
            // A retry keeps the time slot of the original request.
            Some((at, queued)) if queued.id.copy == copy => at,
            _ => cx.copy_throttle.reserve(cx.now, PIECE_BYTES_MAX as u64),
        };
        if at > cx.now {
            self.delayed.insert(copy.handle, (at, request));
            return cx.timers.set(at, Timer::SendCopy(copy.handle));
        }

        self.answer(request, primary, &chunk, cx);
    }

    fn answer(&mut self, request: CopyRequest, primary: &mut Primary, chunk: &ChunkMut, cx: &mut Context) {
        if primary.send_copy_data(chunk, request, cx) {
            self.answered.insert(request.id.copy.handle, (cx.now, request.id));
        } else {
            self.answered.remove(&request.id.copy.handle);
        }
    }

    /// The answers to this store may be lost.
    pub fn on_connection_lost(&mut self, store: StoreId) {
        self.answered.retain(|_, (_, request)| request.peer != store);
    }

    /// Answers a delayed request when its time has come, if this store can still send the chunk.
    pub fn on_timer(&mut self, handle: ChunkHandle, chunks: &mut Chunks, cx: &mut Context) {
        let Some(&(_, request)) = self.delayed.get(&handle).filter(|(at, _)| *at <= cx.now) else {
            return;
        };
        self.delayed.remove(&handle);
        let CopyRequestId { peer: to, copy, .. } = request.id;
        if let Some((primary, chunk)) = cx.current_lease().and_then(|_| open_source(chunks, to, copy, cx)) {
            self.answer(request, primary, &chunk, cx);
        }
    }
}
