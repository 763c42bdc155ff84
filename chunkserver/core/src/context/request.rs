//! Requests of clients, and the responses to them.

use crate::context::Context;
use crate::io::{ConnId, Output};
use bytes::Bytes;
use common::limits::{
    CHUNK_BYTES_MAX, INLINE_BYTES_MAX, LOCATED_BYTES_MAX, PIECE_BYTES_MAX, WRITE_BYTES_MAX,
};
use common::wire::Piece;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code, Epoch, Refusal};

/// Where a response goes: the client's connection, and the number of the request on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReplyTo(pub ConnId, pub u64);

/// A client's request, which may have to wait for its chunk.
#[derive(Clone, Debug)]
pub(crate) struct ClientRequest {
    pub reply_to: ReplyTo,
    pub epoch: Epoch,
    pub snapshot: u64,
    pub msg: ClientChunk,
    pub data: Bytes,
}

impl ClientRequest {
    pub fn handle(&self) -> ChunkHandle {
        match self.msg {
            ClientChunk::Push { handle, .. }
            | ClientChunk::Write { handle, .. }
            | ClientChunk::Read { handle, .. }
            | ClientChunk::ReadStrip { handle, .. }
            | ClientChunk::Stat { handle }
            | ClientChunk::Settle { handle }
            | ClientChunk::Seal { handle }
            | ClientChunk::Locate { handle, .. }
            | ClientChunk::Fork { handle, .. }
            | ClientChunk::Truncated { handle, .. } => handle,
        }
    }

    /// Whether the offset and length of a write or read are within the limits.
    pub fn has_valid_range(&self) -> bool {
        match self.msg {
            ClientChunk::Write { offset, len, ref inline, .. } => {
                let inline_fits = |p: &Piece| {
                    p.len == len && self.data.len() == len as usize && len as usize <= INLINE_BYTES_MAX
                };
                len > 0
                    && len as usize <= WRITE_BYTES_MAX
                    && inline.as_ref().is_none_or(inline_fits)
                    && offset.is_none_or(|o| o <= CHUNK_BYTES_MAX && o + len as u64 <= CHUNK_BYTES_MAX)
            }
            ClientChunk::Read { len, .. } | ClientChunk::ReadStrip { len, .. } => {
                len > 0 && len as usize <= PIECE_BYTES_MAX
            }
            ClientChunk::Locate { offset, len, .. } => {
                len > 0 && len <= LOCATED_BYTES_MAX && offset <= u64::from(u32::MAX)
            }
            _ => true,
        }
    }
}

impl Context {
    pub fn reply(&mut self, ReplyTo(conn, request): ReplyTo, msg: ClientChunkReply) {
        let is_refused = matches!(msg, ClientChunkReply::Refused(_));
        self.admission.on_answered(self.now, ReplyTo(conn, request), is_refused);
        self.out.push(Output::Reply { conn, request, msg, data: vec![] });
    }

    pub fn reply_all(&mut self, clients: impl IntoIterator<Item = ReplyTo>, msg: ClientChunkReply) {
        clients.into_iter().for_each(|client| self.reply(client, msg.clone()));
    }

    pub fn refuse(&mut self, request: &ClientRequest, code: Code) {
        self.reply(request.reply_to, refused(code, request.handle()));
    }
}

pub(crate) fn refused(code: Code, handle: ChunkHandle) -> ClientChunkReply {
    ClientChunkReply::Refused(Refusal::new(code, handle))
}
