//! The two directions of a connection, each with its own registration for events. The writing one is
//! registered only while the socket is full: a unix socket reports free space whenever the other side has
//! read something, and this would wake tasks that only wait for answers.

use crate::connection::link::Downloads;
use crate::tls::encryptor::Encryptor;
use crate::{Buffer, Decryptor, Progress, Tls, TlsError};
use common::limits::PIECE_BYTES_MAX;
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use std::io::{self, IoSlice, Read};
use std::net::{Shutdown, TcpStream};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, BufReader, Interest, ReadBuf};

/// Size of a connection's read buffer in bytes. One system call reads many small messages.
const BUFFER_BYTES: usize = 32 * 1024;

/// The reading direction.
pub(crate) struct ReadHalf {
    /// With TLS, only the handshake uses the buffer of this reader.
    socket: BufReader<Socket>,
    /// Exists if the connection uses TLS.
    tls: Option<Box<TlsReader>>,
}

/// The writing direction. When it is dropped, the other side learns that no more data follows.
pub(crate) struct WriteHalf {
    stream: Arc<TcpStream>,
    /// Registration for writability, present only while a write is blocked. It uses a duplicate descriptor,
    /// because each descriptor can be registered only once.
    writable: Option<AsyncFd<Arc<TcpStream>>>,
    /// Exists if the connection uses TLS.
    tls: Option<Box<Encryptor>>,
}

#[expect(deprecated, reason = "the replacement is unsafe for types that do not own their descriptor")]
fn register(stream: Arc<TcpStream>, what: Interest) -> io::Result<AsyncFd<Arc<TcpStream>>> {
    AsyncFd::with_interest(stream, what)
}

pub(crate) fn split(stream: TcpStream) -> io::Result<(ReadHalf, WriteHalf)> {
    split_with_buffer(stream, BUFFER_BYTES)
}

/// Like `split`, for a server. Requests are short, and to clear a large buffer would take most of the time for
/// which a crowd's connections keep those of servers waiting in the backlog.
pub(crate) fn split_accepted(stream: TcpStream) -> io::Result<(ReadHalf, WriteHalf)> {
    split_with_buffer(stream, 4096)
}

fn split_with_buffer(stream: TcpStream, buffer_bytes: usize) -> io::Result<(ReadHalf, WriteHalf)> {
    stream.set_nonblocking(true)?;
    let stream = Arc::new(stream);
    let socket = Socket {
        stream: register(stream.clone(), Interest::READABLE)?,
        last_received: None,
        downloads: None,
    };
    let socket = BufReader::with_capacity(buffer_bytes, socket);
    Ok((ReadHalf { socket, tls: None }, WriteHalf { stream, writable: None, tls: None }))
}

/// Switches both directions to TLS. `received` holds any bytes that arrived after the handshake.
pub(crate) fn enable_tls(read: &mut ReadHalf, write: &mut WriteHalf, mut tls: Tls, received: Vec<u8>) {
    // A peer that stops within a record keeps the buffer, so one without a certificate gets a small one.
    let buffer_bytes = if tls.has_certified_peer() { PIECE_BYTES_MAX } else { BUFFER_BYTES };
    read.tls = Some(Box::new(TlsReader { decryptor: Decryptor::new(&mut tls, &received), buffer_bytes }));
    write.tls = Some(Box::new(Encryptor::new(tls)));
}

/// Switches both directions back to plaintext. Fails if any data is buffered, since nothing may be sent
/// between the greeting and the switch.
pub(crate) fn disable_tls(read: &mut ReadHalf, write: &mut WriteHalf) -> io::Result<()> {
    if read.has_buffered() || write.has_unsent() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected data after the greeting"));
    }
    read.tls = None;
    write.tls = None;
    Ok(())
}

/// The reading direction of a socket.
struct Socket {
    stream: AsyncFd<Arc<TcpStream>>,
    last_received: Option<Progress>,
    downloads: Option<Downloads>,
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context, buf: &mut ReadBuf) -> Poll<io::Result<()>> {
        let Socket { stream, last_received, downloads } = self.get_mut();
        loop {
            let mut ready = ready!(stream.poll_read_ready(cx))?;
            let unfilled = buf.initialize_unfilled();
            let wanted = unfilled.len();
            match ready.try_io(|stream| stream.get_ref().as_ref().read(unfilled)) {
                Ok(Ok(n)) => {
                    // A short read has drained the socket, so wait for the next readiness event.
                    if n > 0 && n < wanted {
                        ready.clear_ready();
                    }
                    buf.advance(n);
                    if let Some(last_received) = last_received {
                        last_received.record();
                    }
                    if let Some(downloads) = downloads {
                        downloads.on_received(n);
                    }
                    return Poll::Ready(Ok(()));
                }
                Ok(Err(error)) => return Poll::Ready(Err(error)),
                Err(_nothing_there) => {}
            }
        }
    }
}

impl ReadHalf {
    /// Records in `last_received` when data arrives. With TLS, a part of a record counts, too: on a slow
    /// link, the rest can take long.
    pub fn record_arrivals(&mut self, last_received: Progress) {
        self.socket.get_mut().last_received = Some(last_received);
    }

    /// Reports all further arrivals to `downloads`.
    pub fn measure(&mut self, downloads: Downloads) {
        self.socket.get_mut().downloads = Some(downloads);
    }

    pub fn on_frame_end(&mut self) {
        if let Some(downloads) = &mut self.socket.get_mut().downloads {
            downloads.on_frame_end();
        }
    }

    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    pub fn socket(&self) -> &Arc<TcpStream> {
        self.socket.get_ref().stream.get_ref()
    }

    /// Whether bytes have arrived that were not read yet.
    pub fn has_buffered(&self) -> bool {
        !self.socket.buffer().is_empty() || self.tls.as_ref().is_some_and(|tls| tls.decryptor.has_data())
    }

    /// The reason, if a read has failed because the other side refuses the TLS connection.
    pub fn tls_refusal(&self) -> Option<&TlsError> {
        self.tls.as_ref()?.decryptor.failure().filter(|failure| matches!(failure, TlsError::Refused(_)))
    }

    /// Waits for bytes before TLS is enabled, and shows them. There are none at the end of the connection.
    pub async fn peek_raw(&mut self) -> io::Result<&[u8]> {
        self.socket.fill_buf().await
    }

    /// Removes the first bytes of those that `peek_raw` has shown.
    pub fn consume_raw(&mut self, len: usize) {
        self.socket.consume(len);
    }

    /// Fills `target`, whose content is arbitrary after an error. Dropping the future loses what it has put
    /// there, and nothing else.
    pub async fn read_exact(&mut self, target: &mut [u8]) -> io::Result<()> {
        let Some(tls) = &mut self.tls else { return self.socket.read_exact(target).await.map(drop) };
        let socket = self.socket.get_mut();
        tls.decryptor.begin(target.len(), true).map_err(io::Error::other)?;
        std::future::poll_fn(|cx| {
            let filled = tls.poll_fill(socket, cx, target);
            tls.decryptor.release_buffer();
            filled
        })
        .await
    }
}

/// Feeds a `Decryptor` from a socket.
struct TlsReader {
    decryptor: Decryptor<Buffer>,
    /// Size of the decryptor's buffer. The larger it is, the less often a partial record moves to its front.
    buffer_bytes: usize,
}

impl TlsReader {
    fn poll_fill(
        &mut self,
        socket: &mut Socket,
        cx: &mut Context,
        target: &mut [u8],
    ) -> Poll<io::Result<()>> {
        while self.decryptor.decrypt(target).map_err(io::Error::other)? < target.len() {
            // Take no buffer from the pool before there is something to receive.
            ready!(socket.stream.poll_read_ready(cx))?.retain_ready();
            let mut space = self.decryptor.space(target, self.buffer_bytes);
            let memory = space.buffer.as_deref_mut().unwrap_or(&mut *target);
            let mut arrived = ReadBuf::new(&mut memory[space.range.clone()]);
            let polled = Pin::new(&mut *socket).poll_read(cx, &mut arrived);
            let bytes = arrived.filled().len();
            self.decryptor.on_received(space, bytes);
            ready!(polled)?;
            if bytes == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Writes to a connection. If the other side is gone, this returns an error instead of raising `SIGPIPE`.
/// Commands and mounts keep that signal's default action, so it would end them.
fn send_without_sigpipe(stream: &TcpStream, parts: &[IoSlice]) -> io::Result<usize> {
    Ok(sendmsg(stream, parts, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)?)
}

/// Writes as much as the socket takes, without waiting. With TLS, the socket may take the rest later.
fn write(stream: &TcpStream, tls: &mut Option<Box<Encryptor>>, parts: &[IoSlice]) -> io::Result<usize> {
    match tls {
        None => send_without_sigpipe(stream, parts),
        Some(tls) => tls.write(parts, |records| send_without_sigpipe(stream, &[IoSlice::new(records)])),
    }
}

impl WriteHalf {
    /// Writes without waiting. If `has_unsent` is true afterwards, a later write or flush must send the rest.
    pub(crate) fn try_write_vectored(&mut self, parts: &[IoSlice]) -> io::Result<usize> {
        write(&self.stream, &mut self.tls, parts)
    }

    #[cfg(test)]
    pub(crate) fn socket(&self) -> socket2::SockRef<'_> {
        socket2::SockRef::from(&*self.stream)
    }

    /// Whether encrypted data that was reported as written is still buffered.
    pub(crate) fn has_unsent(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_unsent())
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context, part: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(part)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context,
        parts: &[IoSlice],
    ) -> Poll<io::Result<usize>> {
        let WriteHalf { stream, writable, tls } = &mut *self;
        loop {
            let Some(waiting) = writable else {
                match write(stream, tls, parts) {
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                        *writable = Some(register(Arc::new(stream.try_clone()?), Interest::WRITABLE)?);
                    }
                    done => return Poll::Ready(done),
                }
                continue;
            };
            if let Ok(done) = ready!(waiting.poll_write_ready(cx))?.try_io(|_| write(stream, tls, parts)) {
                *writable = None;
                return Poll::Ready(done);
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        if !self.has_unsent() {
            return Poll::Ready(Ok(()));
        }
        self.poll_write_vectored(cx, &[]).map_ok(drop)
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(self.stream.shutdown(Shutdown::Write))
    }
}

impl Drop for WriteHalf {
    fn drop(&mut self) {
        // Errors do not matter, since the connection may already be gone.
        let _ = self.stream.shutdown(Shutdown::Write);
    }
}
