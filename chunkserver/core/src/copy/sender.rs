//! Requests of joining replicas for data. They wait here until the copy rate allows the answer, which the
//! chunk's primary gives (`joining.rs`).

use crate::chunks::Chunks;
use crate::context::{Context, CopyRequestId, Timer};
use crate::replica::primary::CopyRequest;
use crate::replica::{ChunkMut, Primary};
use common::limits::PIECE_BYTES_MAX;
use common::wire::chunk_chunk::{CopyId, Peer};
use common::{ChunkHandle, Code, StoreId, Time};
use std::collections::BTreeMap;

/// The requests that the copy rate delays, and until when.
#[derive(Clone, Debug, Default)]
pub(crate) struct OutgoingCopies(BTreeMap<ChunkHandle, (Time, CopyRequest)>);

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
        if primary.was_sent_recently(request.id, cx.now) {
            return;
        }

        let at = match self.0.remove(&copy.handle) {
            // Writes wait for the last round, so the copy rate does not delay it.
            _ if is_last_round => cx.now,
            // A retry keeps the time slot of the original request.
            Some((at, queued)) if queued.id.copy == copy => at,
            _ => cx.copy_throttle.reserve(cx.now, PIECE_BYTES_MAX as u64),
        };
        if at > cx.now {
            self.0.insert(copy.handle, (at, request));
            return cx.timers.set(at, Timer::SendCopy(copy.handle));
        }

        primary.send_copy_data(&chunk, request, cx);
    }

    /// Answers a delayed request when its time has come, if this store can still send the chunk.
    pub fn on_timer(&mut self, handle: ChunkHandle, chunks: &mut Chunks, cx: &mut Context) {
        let Some(&(_, request)) = self.0.get(&handle).filter(|(at, _)| *at <= cx.now) else {
            return;
        };
        self.0.remove(&handle);
        let CopyRequestId { peer: to, copy, .. } = request.id;
        if let Some((primary, chunk)) = cx.current_lease().and_then(|_| open_source(chunks, to, copy, cx)) {
            primary.send_copy_data(&chunk, request, cx);
        }
    }
}
