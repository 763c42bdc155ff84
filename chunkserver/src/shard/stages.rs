//! Logs the stages of writes and new chunks at the level `debug`. The fields `request` and `chunk` are
//! spelled as in the logs of clients and masters. No line prints a whole message, since that contains the
//! client's complete id, with which others could send requests in its name.

use crate::shard::slow::PendingRequest;
use chunkserver_core::io::{Input, NumberedWrite, Stage};
use common::wire::chunk_chunk::Peer;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, RequestId, StoreId};

/// Whether the log's filter lets the lines of this module pass. It does not change while the process runs.
pub fn are_logged() -> bool {
    tracing::enabled!(tracing::Level::DEBUG)
}

/// Logs the arrival of a message that belongs to a write. The node may still refuse it.
pub fn log_input(store: StoreId, input: &Input) {
    match input {
        Input::Client { msg: ClientChunk::Push { request, handle, index, .. }, data, .. } => {
            log_fragment(store, *request, *handle, *index, data.len(), None)
        }
        Input::Peer { from, msg: Peer::Forward { request, handle, index, .. }, data, .. } => {
            log_fragment(store, *request, *handle, *index, data.len(), Some(*from))
        }
        Input::Peer { from, msg: Peer::Fetched { op, handle, index, piece: Some(_), .. }, data, .. } => {
            log_fragment(store, op.request, *handle, *index, data.len(), Some(*from))
        }
        Input::Client { msg: ClientChunk::Write { request, handle, len, inline, .. }, epoch, .. } => {
            tracing::debug!(
                %request, chunk = %handle, %store, %epoch, bytes = len, has_data = inline.is_some(),
                "received a write from its client"
            )
        }
        Input::Peer { from, msg: Peer::Apply { handle, op, inline, .. }, .. } => {
            tracing::debug!(
                request = %op.request, chunk = %handle, %store, serial = %op.serial, %from,
                has_data = inline.is_some(), "received a write from the primary"
            )
        }
        _ => {}
    }
}

/// Logs a fragment of a large write. `from` is `None` if the client has sent it.
fn log_fragment(
    store: StoreId,
    request: RequestId,
    chunk: ChunkHandle,
    fragment: u16,
    bytes: usize,
    from: Option<StoreId>,
) {
    tracing::debug!(
        %request, %chunk, %store, fragment, bytes, from = from.map(tracing::field::display),
        "received data of a write"
    );
}

pub fn log_stage(store: StoreId, stage: Stage) {
    match stage {
        Stage::Created { handle, epoch, primary } => {
            tracing::debug!(chunk = %handle, %store, %epoch, %primary, "created a replica")
        }
        Stage::Sequenced(NumberedWrite { request, handle, serial }) => {
            tracing::debug!(%request, chunk = %handle, %store, %serial, "a write has its sequence number")
        }
        Stage::Durable(NumberedWrite { request, handle, serial }) => {
            tracing::debug!(%request, chunk = %handle, %store, %serial, "a write is on disk")
        }
        Stage::Committed(NumberedWrite { request, handle, serial }) => {
            tracing::debug!(%request, chunk = %handle, %store, %serial, "a write is committed")
        }
    }
}

/// Logs the reply to a request, if that is a write.
pub fn log_reply(store: StoreId, answered: Option<PendingRequest>, reply: &ClientChunkReply) {
    let Some(PendingRequest { write_id: Some(request), handle, .. }) = answered else { return };
    let refusal = if let ClientChunkReply::Refused(refusal) = reply { Some(refusal.code) } else { None };
    tracing::debug!(%request, chunk = %handle, %store, ?refusal, "answering a write");
}
