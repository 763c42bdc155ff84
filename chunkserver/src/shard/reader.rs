//! Receives the frames of a connection.

use crate::io::buffers::AlignedBuf;
use crate::io::socket::Sock;
use bytes::Bytes;
use common::Code;
use common::wire::frame::{HEADER_BYTES, Header};

/// Number of bytes to receive at once where small messages are expected.
const RECV_BYTES: usize = 28 * 1024;
/// Number of bytes to receive at once where a large payload probably follows the header. It is small, since
/// payload that arrives with the header must be copied.
const HEADER_RECV_BYTES: usize = 4096;
/// Initial and maximum size of a connection's receive buffer, in bytes. The buffer starts small, since there
/// can be thousands of idle connections.
const BUFFER_BYTES_MIN: usize = 2 * HEADER_RECV_BYTES;
const BUFFER_BYTES_MAX: usize = RECV_BYTES + HEADER_RECV_BYTES;
/// Payloads with more bytes than this are received into a buffer of their own.
const LARGE_PAYLOAD_BYTES: usize = 16 * 1024;
const _: () = assert!(LARGE_PAYLOAD_BYTES <= RECV_BYTES);

/// A received frame. Its header and body are verified, its payload is not.
pub struct IncomingFrame {
    pub header: Header,
    pub body: Vec<u8>,
    pub payload: Bytes,
}

pub struct FrameReader {
    sock: Sock,
    /// `buf[from..to]` was received and not yet consumed.
    buf: AlignedBuf,
    from: usize,
    to: usize,
    read_size: usize,
    /// Whether the last data filled the buffer.
    was_buffer_full: bool,
}

impl FrameReader {
    pub fn new(sock: Sock) -> FrameReader {
        FrameReader {
            sock,
            buf: AlignedBuf::new(BUFFER_BYTES_MIN),
            from: 0,
            to: 0,
            read_size: HEADER_RECV_BYTES,
            was_buffer_full: false,
        }
    }

    /// Continues where another reader has ended with `into_unread`.
    pub fn resume(sock: Sock, unread: &[u8]) -> FrameReader {
        let mut reader = FrameReader::new(sock);
        if unread.len() > reader.buf.len() {
            reader.buf = AlignedBuf::new(unread.len());
        }
        reader.buf[..unread.len()].copy_from_slice(unread);
        reader.to = unread.len();
        reader
    }

    /// Releases the socket, and returns what was received behind the last frame.
    pub fn into_unread(self) -> Vec<u8> {
        self.buf[self.from..self.to].to_vec()
    }

    /// Whether all of the next frame was received.
    pub fn has_frame(&self) -> bool {
        let unread = &self.buf[self.from..self.to];
        let Some((head, rest)) = unread.split_first_chunk::<HEADER_BYTES>() else { return false };
        Header::decode(head).is_ok_and(|header| (header.body_len + header.payload_len) as usize <= rest.len())
    }

    /// Discards all frames until the connection ends.
    pub async fn skip_to_end(mut self) {
        while let Ok(Some(_)) = self.frame().await {}
    }

    /// The next frame, or `Ok(None)` if the connection has ended.
    pub async fn frame(&mut self) -> Result<Option<IncomingFrame>, Code> {
        self.checked_frame(|_| Ok(())).await
    }

    /// Like `frame`, but `check` can refuse the frame by its header, before memory is allocated for its
    /// content.
    pub async fn checked_frame(
        &mut self,
        check: impl FnOnce(&Header) -> Result<(), Code>,
    ) -> Result<Option<IncomingFrame>, Code> {
        if !self.fill(HEADER_BYTES).await {
            return Ok(None);
        }
        let head: &[u8; HEADER_BYTES] =
            self.buf[self.from..self.from + HEADER_BYTES].try_into().expect("64 bytes");
        let header = Header::decode(head)?;
        check(&header)?;
        self.from += HEADER_BYTES;
        let Some(body) = self.take(header.body_len as usize).await else {
            return Ok(None);
        };
        header.check_body(&body)?;
        let len = header.payload_len as usize;
        let Some(payload) = self.payload(len).await else {
            return Ok(None);
        };
        self.read_size = if len > LARGE_PAYLOAD_BYTES { HEADER_RECV_BYTES } else { RECV_BYTES };
        Ok(Some(IncomingFrame { header, body, payload }))
    }

    /// Whether everything that was received is consumed.
    pub fn is_empty(&self) -> bool {
        self.from == self.to
    }

    /// Receives until the buffer contains at least `n` bytes, which must fit into it. Returns false if the
    /// connection has ended.
    async fn fill(&mut self, n: usize) -> bool {
        while self.to - self.from < n {
            if self.is_empty() && self.sock.is_tls() {
                // Release this buffer while the connection is idle: TLS receives into a buffer of its own.
                std::mem::replace(&mut self.buf, AlignedBuf::empty()).recycle();
                self.from = 0;
                self.to = 0;
                self.sock.wait_readable().await;
            }
            let more = if self.was_buffer_full || n > BUFFER_BYTES_MIN {
                BUFFER_BYTES_MAX
            } else {
                BUFFER_BYTES_MIN
            };
            if more > self.buf.len() {
                let old = std::mem::replace(&mut self.buf, AlignedBuf::new(more));
                self.buf[..self.to - self.from].copy_from_slice(&old[self.from..self.to]);
            } else {
                self.buf.copy_within(self.from..self.to, 0);
            }
            self.to -= self.from;
            self.from = 0;
            let end = (self.to + self.read_size.max(n)).min(self.buf.len());
            let buf = std::mem::replace(&mut self.buf, AlignedBuf::empty());
            let (got, buf) = self.sock.recv(buf, self.to, end, false).await;
            self.buf = buf;
            match got {
                Ok(n) if n > 0 => {
                    self.to += n;
                    self.was_buffer_full |= self.to == self.buf.len();
                }
                _ => return false,
            }
        }
        true
    }

    async fn take(&mut self, n: usize) -> Option<Vec<u8>> {
        if n > RECV_BYTES {
            return Some(self.payload(n).await?.to_vec());
        }
        self.take_buffered(n).await
    }

    /// Takes `n` bytes, which must fit into the buffer.
    async fn take_buffered(&mut self, n: usize) -> Option<Vec<u8>> {
        if !self.fill(n).await {
            return None;
        }
        let bytes = self.buf[self.from..self.from + n].to_vec();
        self.from += n;
        Some(bytes)
    }

    /// Receives a payload. A large one gets a buffer of its own, aligned for the disk. A small one may stay
    /// in memory until the next checkpoint, so it gets only the memory that it needs.
    async fn payload(&mut self, len: usize) -> Option<Bytes> {
        if len == 0 {
            return Some(Bytes::new());
        }
        if len <= LARGE_PAYLOAD_BYTES {
            return self.take_buffered(len).await.map(Bytes::from);
        }
        let mut payload = AlignedBuf::new(len);
        let here = (self.to - self.from).min(len);
        payload[..here].copy_from_slice(&self.buf[self.from..self.from + here]);
        self.from += here;
        let mut at = here;
        while at < len {
            let got;
            (got, payload) = self.sock.recv(payload, at, len, true).await;
            match got {
                Ok(n) if n > 0 => at += n,
                _ => return None,
            }
        }
        Some(payload.freeze(len))
    }
}
