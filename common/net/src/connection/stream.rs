//! The two directions of a connection, each with its own registration for events. The writing one is
//! registered only while the socket is full: a unix socket reports free space whenever the other side has
//! read something, and this would wake tasks that only wait for answers.

use crate::Progress;
use crate::connection::link::Downloads;
use crate::tls::Tls;
use crate::tls::sealed::{Decryptor, Encryptor, SharedTls};
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use std::io::{self, IoSlice, Read};
use std::net::{Shutdown, TcpStream};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, Interest, ReadBuf};

pub(crate) struct ReadHalf {
    socket: Socket,
    /// Exists if the connection uses TLS.
    tls: Option<Box<Decryptor>>,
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
    stream.set_nonblocking(true)?;
    let stream = Arc::new(stream);
    let socket = Socket {
        stream: register(stream.clone(), Interest::READABLE)?,
        last_received: None,
        downloads: None,
    };
    Ok((ReadHalf { socket, tls: None }, WriteHalf { stream, writable: None, tls: None }))
}

/// Switches both directions to TLS. `received` holds any bytes that arrived after the handshake.
pub(crate) fn enable_tls(read: &mut ReadHalf, write: &mut WriteHalf, tls: Tls, received: Vec<u8>) {
    let tls: SharedTls = Arc::new(Mutex::new(tls));
    read.tls = Some(Box::new(Decryptor::new(tls.clone(), received)));
    write.tls = Some(Box::new(Encryptor::new(tls)));
}

/// Switches both directions back to plaintext. Fails if any data is buffered, since nothing may be sent
/// between the greeting and the switch.
pub(crate) fn disable_tls(read: &mut BufReader<ReadHalf>, write: &mut WriteHalf) -> io::Result<()> {
    let is_read = read.buffer().is_empty() && read.get_ref().tls.as_ref().is_none_or(|tls| tls.is_empty());
    if !is_read || write.has_unsent() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected data after the greeting"));
    }
    (read.get_mut().tls, write.tls) = (None, None);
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
        self.socket.last_received = Some(last_received);
    }

    /// Reports all further arrivals to `downloads`.
    pub fn measure(&mut self, downloads: Downloads) {
        self.socket.downloads = Some(downloads);
    }

    pub fn on_frame_end(&mut self) {
        if let Some(downloads) = &mut self.socket.downloads {
            downloads.on_frame_end();
        }
    }

    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    pub fn socket(&self) -> &Arc<TcpStream> {
        self.socket.stream.get_ref()
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context, buf: &mut ReadBuf) -> Poll<io::Result<()>> {
        let ReadHalf { socket, tls } = &mut *self;
        match tls {
            None => Pin::new(socket).poll_read(cx, buf),
            Some(tls) => tls.poll_read(Pin::new(socket), cx, buf),
        }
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
