//! The first read of a small file, sent while `open` asks for the length: programs mostly read what they
//! open, and then need not wait for a server twice.

use super::ChunkIo;
use crate::chunk::connections::{ConnClass, is_far};
use crate::chunk::control::{ReplicaView, parse_stat_reply};
use crate::chunk::read::verified_data;
use bytes::Bytes;
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common_net::{Conn, Frame};
use futures::future::BoxFuture;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Older prefetched data is discarded: another program may have written since, and notified the reader.
const DATA_AGE_MAX: Duration = Duration::from_millis(10);
/// Timeout for the prefetched data. The caller then falls back to a normal read from any replica.
const DATA_TIMEOUT: Duration = Duration::from_millis(10);
/// Timeout for the `Stat` on the bulk connection. Afterwards the caller repeats it on the control connection.
const STAT_TIMEOUT: Duration = Duration::from_millis(25);
/// An early read is skipped as too slow if more requests than this are queued on the bulk connection.
const QUEUE_DEPTH_MAX: usize = 16;

/// The request for the first bytes of a file.
pub struct EarlyRead {
    conn: Conn,
    answer: oneshot::Receiver<Frame>,
    len: u32,
    sent_at: Instant,
}

impl ChunkIo {
    /// Pipelines a `Stat` and a read of the first bytes to a chunk's primary. The primary replies in order,
    /// so the bytes include all writes up to the sequence number in the first reply. Uses the bulk
    /// connection, so that small requests do not queue behind the data, and returns `None` if that connection
    /// is slow.
    pub fn stat_and_read<'a>(
        &'a self,
        config: &'a ChunkConfig,
        len: u32,
    ) -> BoxFuture<'a, Option<(ReplicaView, EarlyRead)>> {
        Box::pin(async move {
            let store = config.primary;
            let handle = config.handle;
            let began = Instant::now();
            if self.conns.pending_requests(store, ConnClass::Bulk) > QUEUE_DEPTH_MAX
                || self.windows.has_streams(store)
                || !self.caps.check_bytes_are_free()
            {
                return None;
            }
            // Skip links that may be slow, and distant stores: the data would be stale on arrival, and be
            // requested again.
            if !self.masters.group().distances().cost_of_repeating(len).is_zero() {
                return None;
            }

            let conn =
                self.conn(store, ConnClass::Bulk).await.ok().filter(|conn| !is_far(conn.round_trip()))?;
            let send = async |msg| {
                Some(self.send_to_store(&conn, config, store, msg, vec![]).await.ok()?.into_receiver())
            };
            let asked = send(ClientChunk::Stat { handle }).await?;
            let read = send(ClientChunk::Read {
                handle,
                offset: 0,
                len,
                stale: false,
                from_disk: Default::default(),
            })
            .await?;

            let seen = parse_stat_reply(conn.answer(asked, STAT_TIMEOUT).await.ok()?.0, store).ok()?;
            self.masters.counts().add_read(seen.length.min(len.into()));
            Some((seen, EarlyRead { conn, answer: read, len, sent_at: began }))
        })
    }
}

impl EarlyRead {
    /// The first `len` bytes, or less if the file is shorter. `None` if they have to be requested again.
    pub async fn bytes(self, len: u32) -> Option<Vec<Bytes>> {
        if self.sent_at.elapsed() > DATA_AGE_MAX {
            return None;
        }
        let (reply, frame) = self.conn.answer(self.answer, DATA_TIMEOUT).await.ok()?;
        let ClientChunkReply::Data { pieces } = reply else { return None };
        let parts = verified_data(&pieces, frame.payload, self.len)?;
        let found: usize = parts.iter().map(Bytes::len).sum();
        // Returning fewer bytes than the caller wants would look like the end of the file.
        let is_enough = found >= len as usize || found < self.len as usize;
        is_enough.then(|| truncate_parts(parts, len as usize))
    }
}

fn truncate_parts(mut parts: Vec<Bytes>, mut len: usize) -> Vec<Bytes> {
    for part in &mut parts {
        part.truncate(len);
        len -= part.len();
    }
    parts.retain(|part| !part.is_empty());
    parts
}
