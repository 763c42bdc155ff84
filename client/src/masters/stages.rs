//! Logs the stages of a change at the level `debug`. The fields `request` and `chunk` are spelled as in the
//! logs of masters and stores.

use crate::Error;
use common::wire::ChunkConfig;
use common::wire::client_master::{ChunkInfo, MasterReply};
use common::wire::delegation::DelegationReply;
use common::{ChunkHandle, RequestId};

pub(super) fn log_attempt(request: RequestId, is_retry: bool) {
    tracing::debug!(%request, is_retry, "sending a change to the masters");
}

/// Logs how a change has ended. A refusal appears only as its code, since its text can contain file names.
pub(super) fn log_outcome(request: RequestId, outcome: Result<&MasterReply, &Error>) {
    match outcome {
        Ok(MasterReply::Chunk(chunk) | MasterReply::AttrAndChunk { chunk: Some(chunk), .. }) => {
            log_chunk(request, chunk)
        }
        Ok(MasterReply::Delegation(DelegationReply::Reserved { files, .. })) => {
            files.iter().for_each(|(_, chunk)| log_chunk(request, chunk))
        }
        _ => {}
    }
    match outcome {
        Ok(_) => tracing::debug!(%request, "a change is acknowledged"),
        Err(error) => tracing::debug!(%request, refusal = ?error.code(), "a change is not acknowledged"),
    }
}

/// Logs the line that joins the id of a change to the writes that follow, which have ids of their own.
fn log_chunk(request: RequestId, chunk: &ChunkInfo) {
    let ChunkConfig { handle, epoch, primary, .. } = chunk.config;
    if handle != ChunkHandle::HOLE {
        tracing::debug!(%request, chunk = %handle, %epoch, %primary, "received a chunk");
    }
}
