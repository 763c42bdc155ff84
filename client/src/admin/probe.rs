//! Probes the network path to a store with a frame of the maximum size. On a network where machines or
//! switches differ in their MTU, small messages pass and data does not.

use super::Admin;
use crate::chunk::connections::ConnClass;
use bytes::Bytes;
use common::limits::{PIECE_BYTES_MAX, WRITE_BYTES_MAX};
use common::wire::Piece;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, RequestId, StoreId};
use common_net::NetError;
use std::time::Duration;

/// Timeout for the reply, long enough for a retransmission.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How far a frame of `PIECE_BYTES_MAX` got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// The store has received the frame.
    Arrived,
    /// The store has accepted the connection, but has not answered the frame. The text is the error.
    Lost(String),
    /// There is no connection. The text is the error.
    Unreachable(String),
}

#[doc(hidden)]
impl Admin<'_> {
    /// Sends a store a frame of the maximum size. The store refuses it without writing anything, because it
    /// belongs to a write that would be too long.
    pub async fn probe(self, store: StoreId) -> Probe {
        let conn = match self.client.inner.io.conn(store, ConnClass::Bulk).await {
            Ok(conn) => conn,
            Err(error) => return Probe::Unreachable(error.to_string()),
        };
        let data = Bytes::from(vec![0; PIECE_BYTES_MAX]);
        let message = ClientChunk::Push {
            request: RequestId {
                client: self.client.inner.io.writer().session().requests().client(),
                seq: 0,
            },
            handle: ChunkHandle::HOLE,
            index: 0,
            total: WRITE_BYTES_MAX as u32 + 1,
            chain: vec![],
            piece: Piece::of(&data),
        };
        match conn.call::<_, ClientChunkReply>(&message, 0, vec![data], REPLY_TIMEOUT).await {
            // A refusal also proves that the frame arrived.
            Ok(_) | Err(NetError::Refused { .. }) => Probe::Arrived,
            Err(error) => Probe::Lost(error.to_string()),
        }
    }
}
