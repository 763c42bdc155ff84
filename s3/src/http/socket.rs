//! A connection whose writes fail when the caller takes nothing any more.
//!
//! Reads have no time limit here, since HTTP also reads while the caller waits for the cluster, to notice the
//! end of the connection. Those who expect a head or a body limit their own waits.

use rustix::io::{Errno, writev};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// How long the gateway waits for a caller: for a complete head, for more of a body, or for room to send.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct TimeoutSocket {
    stream: TcpStream,
    idle_timeout: Duration,
    sending: Sending,
    timer: Pin<Box<Sleep>>,
}

/// Linux calls a socket writable only when a third of its buffer is free, which can take a slow caller minutes.
/// But it accepts data as soon as there is any room. So a write that nobody has invited shows progress.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sending {
    Writable,
    /// The buffer was full when the timer was set.
    Waiting,
    /// There was room after a wait. All of it is used, so that it does not count as progress again.
    Refilling,
}

impl TimeoutSocket {
    pub fn new(stream: TcpStream, idle_timeout: Duration) -> TimeoutSocket {
        TimeoutSocket {
            stream,
            idle_timeout,
            sending: Sending::Writable,
            timer: Box::pin(sleep(idle_timeout)),
        }
    }

    fn poll_uninvited_write(
        &mut self,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.sending == Sending::Refilling
            && let Some(written) = self.write_if_room(data)
        {
            return Poll::Ready(written);
        }
        if self.sending != Sending::Waiting {
            self.sending = Sending::Waiting;
            self.timer.as_mut().reset(Instant::now() + self.idle_timeout);
        }
        ready!(self.timer.as_mut().poll(cx));
        self.sending = Sending::Refilling;
        Poll::Ready(self.write_if_room(data).unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())))
    }

    fn write_if_room(&self, data: &[IoSlice<'_>]) -> Option<io::Result<usize>> {
        match writev(&self.stream, data) {
            Err(Errno::AGAIN) => None,
            written => Some(written.map_err(io::Error::from)),
        }
    }
}

impl AsyncRead for TimeoutSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TimeoutSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        if polled.is_pending() {
            return self.poll_uninvited_write(cx, data);
        }
        self.sending = Sending::Writable;
        polled
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::io::Read;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::task::unconstrained;
    use tokio::time::timeout;

    const SHORT: Duration = Duration::from_millis(20);
    const DATA: &[u8] = &[0; 8192];

    async fn connection() -> (TimeoutSocket, std::net::TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let caller = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        stream.writable().await.unwrap();
        (TimeoutSocket::new(stream, SHORT), caller)
    }

    #[tokio::test]
    async fn a_caller_that_takes_nothing_is_given_up() {
        let (mut socket, _caller) = connection().await;
        let sent = timeout(IDLE_TIMEOUT, tokio::io::copy(&mut tokio::io::repeat(0), &mut socket)).await;
        assert_eq!(sent.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_caller_that_takes_data_is_kept_although_its_socket_is_not_called_writable() {
        let (mut socket, mut caller) = connection().await;
        let mut sent = 0;
        while let Some(written) = unconstrained(socket.write(DATA)).now_or_never() {
            sent += written.unwrap();
        }
        socket.timer.as_mut().await;

        // The runtime does not run from here on, and so does not hear of the room.
        caller.read_exact(&mut vec![0; sent]).unwrap();
        assert!(socket.write(DATA).now_or_never().unwrap().is_ok());
    }

    #[tokio::test]
    async fn a_caller_that_waits_for_its_answer_is_kept() {
        let (mut socket, _caller) = connection().await;
        assert!(timeout(3 * SHORT, socket.read_u8()).await.is_err());
    }
}
