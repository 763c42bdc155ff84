//! The first read of a small file, sent while `open` asks for the length: programs mostly read what they open, and then
//! need not wait for a server twice.

use crate::chunk::verified;
use bytes::Bytes;
use common::wire::client_chunk::ClientChunkReply;
use common_net::{Conn, Frame};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A program that reads later gets newer data: another one may have written it since, and have said so.
const FRESH: Duration = Duration::from_millis(10);
/// Longest wait for the answer. After that, other replicas are asked.
const WAIT: Duration = Duration::from_millis(10);

/// The request for the first bytes of a file.
pub struct EarlyRead {
    conn: Conn,
    answer: oneshot::Receiver<Frame>,
    len: u32,
    asked: Instant,
}

impl EarlyRead {
    pub(crate) fn new(conn: Conn, answer: oneshot::Receiver<Frame>, len: u32, asked: Instant) -> EarlyRead {
        EarlyRead { conn, answer, len, asked }
    }

    /// The first `len` bytes, or less if the file is shorter. `None` if they have to be requested again.
    pub async fn bytes(self, len: u32) -> Option<Vec<Bytes>> {
        if self.asked.elapsed() > FRESH {
            return None;
        }
        let (reply, frame) = self.conn.answer(self.answer, WAIT).await.ok()?;
        let ClientChunkReply::Data { pieces } = reply else { return None };
        let parts = verified(&pieces, frame.payload, self.len)?;
        let found: usize = parts.iter().map(Bytes::len).sum();
        // Without more of them, these bytes would look like the end of the file.
        let is_enough = found >= len as usize || found < self.len as usize;
        is_enough.then(|| first(parts, len as usize))
    }
}

/// The first `len` bytes.
fn first(mut parts: Vec<Bytes>, mut len: usize) -> Vec<Bytes> {
    for part in &mut parts {
        part.truncate(len);
        len -= part.len();
    }
    parts.retain(|part| !part.is_empty());
    parts
}
