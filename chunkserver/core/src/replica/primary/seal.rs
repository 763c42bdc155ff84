//! Seals a chunk: the primary admits no more writes, and when all are committed, the masters record the
//! length.

use crate::context::{ClientRequest, Context, ReplyTo};
use crate::io::QueryKind;
use crate::replica::{ChunkMut, Primary};
use common::wire::client_chunk::ClientChunkReply;

impl Primary {
    pub fn seal(&mut self, chunk: &mut ChunkMut, request: ClientRequest, cx: &mut Context) {
        if let Some(length) = chunk.config().sealed {
            return cx.reply(request.reply_to, ClientChunkReply::Sealed { length });
        }
        if self.pauses.delays_seal() {
            return chunk.park(request, cx);
        }
        self.pauses.seal_waiters.push(request.reply_to);
        self.continue_seal(chunk, cx);
    }

    /// Asks the masters for the seal if clients wait for it, and all writes are committed.
    pub fn continue_seal(&self, chunk: &mut ChunkMut, cx: &mut Context) {
        if self.pauses.is_sealing() && chunk.state.tail.is_empty() {
            let epoch = chunk.epoch();
            let length = chunk.state.length as u64;
            let serial = chunk.state.committed();
            chunk.query_masters(QueryKind::Seal { epoch, length, serial }, cx);
        }
    }

    /// The masters have sealed the chunk. Returns the clients that wait for that.
    pub fn take_seal_waiters(&mut self) -> Vec<ReplyTo> {
        std::mem::take(&mut self.pauses.seal_waiters)
    }
}
