//! The sockets of a shard, on io_uring or, where that is forbidden, on tokio.

pub mod detached;

use crate::io::buffers::AlignedBuf;
use crate::io::disk::Engine;
use crate::io::ring;
use crate::io::tls::TlsSession;
use bytes::{Buf, Bytes};
use common::wire::frame::MAGIC;
use common::{ClusterId, PeerIdentity, PublicKey};
use common_net::{
    Credential, Expected, KernelQueue, RECORD_BYTES, TLS_FIRST_BYTE, Tls, TlsError, local_socket,
    serve_handshake,
};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use socket2::{SockRef, Socket};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinHandle;

#[derive(Clone)]
enum RawSocket {
    Ring(Rc<TcpStream>),
    Tokio(Rc<tokio::net::TcpStream>),
}

/// A connection, with or without TLS. Clones share it. At any time, one task may receive and one may send.
#[derive(Clone)]
pub struct Sock {
    io: RawSocket,
    /// The TLS state. Never hold a borrow across an await, since the sender and the receiver share it.
    tls: Rc<RefCell<Option<TlsSession>>>,
}

/// Maximum number of parts that are sent at once.
const IOVECS_MAX: usize = 64;
/// If the TLS handshake on a unix socket takes longer, TCP is tried in parallel.
const LOCAL_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum bytes of incomplete handshake messages that are buffered.
const HANDSHAKE_BYTES_MAX: usize = 64 * 1024;
/// Number of bytes to receive at once during a handshake.
const HANDSHAKE_READ_BYTES: usize = 4096;

/// Closes a connection, see `Sock::close_after`.
pub struct CloseTimer(JoinHandle<()>);

impl Drop for CloseTimer {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl RawSocket {
    fn new(stream: TcpStream, engine: Engine) -> io::Result<RawSocket> {
        Ok(match engine {
            Engine::Uring => {
                // io_uring waits for a blocking socket, but an operation on a non-blocking one would fail at
                // once.
                stream.set_nonblocking(false)?;
                RawSocket::Ring(Rc::new(stream))
            }
            Engine::Threads => {
                stream.set_nonblocking(true)?;
                RawSocket::Tokio(Rc::new(tokio::net::TcpStream::from_std(stream)?))
            }
        })
    }

    async fn recv(
        &self,
        buf: AlignedBuf,
        from: usize,
        to: usize,
        all: bool,
    ) -> (io::Result<usize>, AlignedBuf) {
        match self {
            RawSocket::Ring(stream) => {
                ring::recv(stream.clone(), buf, from, to, if all { libc::MSG_WAITALL } else { 0 }).await
            }
            RawSocket::Tokio(stream) => recv_tokio(stream, buf, from, to, all).await,
        }
    }

    /// The next byte, which stays in the socket. `None` at the end of the connection.
    async fn peek(&self) -> io::Result<Option<u8>> {
        let mut buf = AlignedBuf::new(1);
        let got = match self {
            RawSocket::Ring(stream) => {
                let got;
                (got, buf) = ring::recv(stream.clone(), buf, 0, 1, libc::MSG_PEEK).await;
                got?
            }
            RawSocket::Tokio(stream) => stream.peek(&mut buf[..1]).await?,
        };
        Ok((got > 0).then(|| buf[0]))
    }

    async fn send_all(&self, mut data: Vec<Bytes>) -> io::Result<()> {
        data.retain(|part| !part.is_empty());
        while !data.is_empty() {
            let rest = data.split_off(data.len().min(IOVECS_MAX));
            let sent;
            (sent, data) = match self {
                RawSocket::Ring(stream) => ring::send(stream.clone(), data).await,
                RawSocket::Tokio(stream) => send_tokio(stream, data).await,
            };
            let mut sent = sent?;
            if sent == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            data.retain_mut(|part| {
                let taken = sent.min(part.len());
                sent -= taken;
                part.advance(taken);
                !part.is_empty()
            });
            data.extend(rest);
        }
        Ok(())
    }

    fn close(&self) {
        // An error does not matter, since the connection may be closed already.
        let _ = self.socket().shutdown(std::net::Shutdown::Both);
    }

    fn socket(&self) -> SockRef<'_> {
        match self {
            RawSocket::Ring(stream) => SockRef::from(&**stream),
            RawSocket::Tokio(stream) => SockRef::from(&**stream),
        }
    }
}

impl Sock {
    pub fn new(stream: TcpStream, engine: Engine) -> io::Result<Sock> {
        Ok(Sock { io: RawSocket::new(stream, engine)?, tls: Rc::default() })
    }

    /// Connects within this time. Uses a unix socket if the address is on this host.
    pub async fn connect(addr: SocketAddr, limit: Duration, engine: Engine) -> io::Result<Sock> {
        if let Some(stream) = local_socket::connect(addr) {
            return Sock::new(stream, engine);
        }
        Sock::connect_tcp(addr, limit, engine).await
    }

    async fn connect_tcp(addr: SocketAddr, limit: Duration, engine: Engine) -> io::Result<Sock> {
        let dial = move || {
            let socket = common_net::socket(addr)?;
            socket.connect_timeout(&addr.into(), limit)?;
            io::Result::Ok(socket.into())
        };
        let stream = common_net::task::spawn_blocking(dial).await.map_err(io::Error::other)??;
        Sock::new(stream, engine)
    }

    /// Like `connect`, by TLS. Fails if the other side is not the expected server.
    pub async fn connect_tls(
        addr: SocketAddr,
        with: &Credential,
        expected: Expected,
        limit: Duration,
        engine: Engine,
    ) -> io::Result<Sock> {
        let tcp = async {
            let sock = Sock::connect_tcp(addr, limit, engine).await?;
            let _limit = sock.close_after(limit);
            sock.client_handshake(with, expected).await?;
            Ok(sock)
        };
        let Some(stream) = local_socket::connect_any_user(addr) else {
            return tcp.await;
        };
        // Any process can listen under the abstract name of an address, and then refuse, or never answer.
        let local = Sock::new(stream, engine)?;
        let _limit = local.close_after(limit);
        let mut called = pin!(local.client_handshake(with, expected));
        match tokio::time::timeout(LOCAL_HANDSHAKE_TIMEOUT, &mut called).await {
            Ok(Ok(())) => Ok(local.clone()),
            Ok(Err(_)) => tcp.await,
            Err(_) => tokio::select! {
                Ok(()) = called => Ok(local.clone()),
                tcp = tcp => tcp,
            },
        }
    }

    /// The client side of the TLS handshake. The error is `Unsupported` if the server replies without TLS.
    async fn client_handshake(&self, with: &Credential, expected: Expected) -> io::Result<()> {
        let mut tls = Tls::client(with, expected).map_err(io::Error::other)?;
        let mut received = vec![];
        loop {
            let mut answer = vec![];
            let shaken = tls.step_handshake(&mut received, &mut answer);
            self.io.send_all(vec![answer.into()]).await?;
            let (taken, is_complete) = shaken.map_err(io::Error::other)?;
            received.drain(..taken);
            if is_complete {
                *self.tls.borrow_mut() = Some(TlsSession::new(tls, &received));
                return Ok(());
            }
            let is_first = received.is_empty();
            self.receive_handshake(&mut received).await?;
            if is_first && MAGIC.to_le_bytes().starts_with(&received[..1]) {
                return Err(io::ErrorKind::Unsupported.into());
            }
        }
    }

    /// The server side of the TLS handshake. Returns false, and has received nothing, if the caller does not
    /// use TLS.
    pub async fn accept_tls(&self, with: &Credential) -> io::Result<bool> {
        if self.io.peek().await? != Some(TLS_FIRST_BYTE) {
            return Ok(false);
        }
        let mut tls = Tls::server(with).map_err(io::Error::other)?;
        let mut received = vec![];
        loop {
            self.receive_handshake(&mut received).await?;
            let socket = self.io.socket().try_clone()?;
            let shaken = match serve_handshake(tls, received, move || has_hung_up(&socket)).await {
                Ok(shaken) => shaken,
                Err((error, alert)) => {
                    self.io.send_all(vec![alert.into()]).await?;
                    return Err(io::Error::other(error));
                }
            };
            self.io.send_all(vec![shaken.to_send.into()]).await?;
            tls = shaken.tls;
            received = shaken.unconsumed;
            if shaken.is_complete {
                *self.tls.borrow_mut() = Some(TlsSession::new(tls, &received));
                return Ok(true);
            }
        }
    }

    async fn receive_handshake(&self, received: &mut Vec<u8>) -> io::Result<()> {
        let (got, buf) =
            self.io.recv(AlignedBuf::new(HANDSHAKE_READ_BYTES), 0, HANDSHAKE_READ_BYTES, false).await;
        match got? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ if received.len() > HANDSHAKE_BYTES_MAX => Err(io::ErrorKind::InvalidData.into()),
            bytes => {
                received.extend_from_slice(&buf[..bytes]);
                Ok(())
            }
        }
    }

    /// The member on the other side, by its certificate. `None` without TLS.
    pub fn identity(&self, cluster: ClusterId) -> Option<PeerIdentity> {
        self.with_tls(|sealed| sealed.identity(cluster))
    }

    /// The authority that has signed the certificate of the other side. `None` without TLS.
    pub fn signer(&self, with: &Credential) -> Option<PublicKey> {
        self.with_tls(|sealed| sealed.signer(with)).flatten()
    }

    /// The process at the other end, as `Header.request` of a `Hello` names it; 0 if it is on another host.
    pub fn peer_process(&self) -> u64 {
        if self.is_tls() { local_socket::peer_fingerprint(&*self.io.socket()) } else { 0 }
    }

    /// Whether the caller's `Hello` names this process, which shows that no proxy relays the local
    /// connection.
    pub fn is_unproxied(&self, named: u64) -> bool {
        self.is_tls() && local_socket::is_this_process(&*self.io.socket(), named)
    }

    /// Continues without TLS. Returns false if encrypted data is still buffered, which means that the peer
    /// did not wait for the end of the greeting.
    pub fn drop_tls(&self) -> bool {
        let mut tls = self.tls.borrow_mut();
        let is_empty = tls.as_ref().is_some_and(|sealed| !sealed.has_data());
        if is_empty {
            *tls = None;
        }
        is_empty
    }

    /// Closes the connection after `limit`, unless the returned guard is dropped first. Use this to time out
    /// a read, since dropping the read's future could lose data.
    pub fn close_after(&self, limit: Duration) -> CloseTimer {
        self.close_when(tokio::time::sleep(limit))
    }

    /// Like `close_after`, but closes the connection when this future completes.
    pub fn close_when(&self, end: impl Future<Output = ()> + 'static) -> CloseTimer {
        let sock = self.clone();
        CloseTimer(tokio::task::spawn_local(async move {
            end.await;
            sock.close();
        }))
    }

    /// Receives at least one byte into `buf[from..to]`, or all of it if `all`. Returns 0 at the end of the
    /// connection. The range's content is arbitrary beyond the returned length, and after an error.
    pub async fn recv(
        &self,
        mut buf: AlignedBuf,
        from: usize,
        to: usize,
        all: bool,
    ) -> (io::Result<usize>, AlignedBuf) {
        if !self.is_tls() {
            return self.io.recv(buf, from, to, all).await;
        }
        let got = self.recv_by_tls(&mut buf, from..to, all).await;
        (got, buf)
    }

    async fn recv_by_tls(&self, buf: &mut AlignedBuf, target: Range<usize>, all: bool) -> io::Result<usize> {
        self.try_tls(|tls| tls.decryptor.begin(target.len(), all))?;
        loop {
            let filled = self.try_tls(|tls| tls.decryptor.decrypt(&mut buf[target.clone()]))?;
            let missing = target.len() - filled;
            let is_enough = missing == 0 || (filled > 0 && !all);
            if is_enough || self.recv_ciphertext(buf, target.clone(), missing).await? == 0 {
                return Ok(filled);
            }
        }
    }

    /// Receives ciphertext for a read that lacks `missing` bytes of `buf[target]`.
    async fn recv_ciphertext(
        &self,
        buf: &mut AlignedBuf,
        target: Range<usize>,
        missing: usize,
    ) -> io::Result<usize> {
        let mut space = self.try_tls(|tls| Ok(tls.space(&mut buf[target.clone()], missing)))?;
        // One wait for many records saves wake-ups. The last record is received with what follows it instead.
        let wait_all = missing > RECORD_BYTES && space.bytes_due > 0;
        let len = if wait_all { space.bytes_due } else { space.range.len() };
        let from = space.range.start + if space.buffer.is_some() { 0 } else { target.start };
        let memory = space.buffer.as_mut().unwrap_or(buf);
        let lent = std::mem::replace(memory, AlignedBuf::empty());
        let (got, lent) = self.io.recv(lent, from, from + len, wait_all).await;
        *memory = lent;
        self.with_tls(|tls| tls.decryptor.on_received(space, *got.as_ref().unwrap_or(&0)));
        got
    }

    /// With TLS, waits until data has arrived, or the connection has ended. Meanwhile the caller needs no
    /// buffer. Returns at once without TLS, or if there is data.
    pub async fn wait_readable(&self) {
        if self.with_tls(|tls| !tls.has_data() && tls.decryptor.begin(0, false).is_ok()) == Some(true) {
            // Ignore the result: the next `recv` reports the same end of stream or error.
            let _ = self.recv_ciphertext(&mut AlignedBuf::empty(), 0..0, 0).await;
        }
    }

    /// How far the kernel has got with sending. Fails for a unix socket.
    pub fn kernel_queue(&self) -> io::Result<KernelQueue> {
        KernelQueue::of(&*self.io.socket())
    }

    /// Keeps the kernel from sending the rest of its queue after the connection has ended, when that could arrive
    /// behind the messages of a later one.
    pub fn discard_unsent_on_close(&self) {
        // A socket without this option has no such queue.
        let _ = self.io.socket().set_linger(Some(Duration::ZERO));
    }

    pub fn is_tls(&self) -> bool {
        self.tls.borrow().is_some()
    }

    fn with_tls<T>(&self, with: impl FnOnce(&mut TlsSession) -> T) -> Option<T> {
        self.tls.borrow_mut().as_mut().map(with)
    }

    /// Like `with_tls`, for a step of a transfer that has begun with TLS.
    fn try_tls<T>(&self, step: impl FnOnce(&mut TlsSession) -> Result<T, TlsError>) -> io::Result<T> {
        self.with_tls(step).ok_or(io::ErrorKind::NotConnected)?.map_err(io::Error::other)
    }

    pub async fn send_all(&self, data: Vec<Bytes>) -> io::Result<()> {
        if !self.is_tls() {
            return self.io.send_all(data).await;
        }
        let mut data: VecDeque<Bytes> = data.into();
        data.retain(|part| !part.is_empty());
        while !data.is_empty() {
            let records = self.try_tls(|tls| tls.encrypt(&mut data))?;
            self.io.send_all(vec![records]).await?;
        }
        Ok(())
    }

    /// Shuts down both directions, which also ends reads and writes in progress.
    pub fn close(&self) {
        self.io.close();
    }
}

fn has_hung_up(socket: &Socket) -> bool {
    let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
    match rustix::net::recv(socket, &mut [0u8; 1][..], flags) {
        Ok((0, _)) => true,
        Ok(_) => false,
        Err(error) => error != Errno::AGAIN,
    }
}

async fn recv_tokio(
    stream: &tokio::net::TcpStream,
    mut buf: AlignedBuf,
    from: usize,
    to: usize,
    all: bool,
) -> (io::Result<usize>, AlignedBuf) {
    let mut at = from;
    loop {
        if let Err(e) = stream.readable().await {
            return (Err(e), buf);
        }
        match stream.try_read(&mut buf[at..to]) {
            Ok(0) => return (Ok(at - from), buf),
            Ok(n) => at += n,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => continue,
            Err(e) => return (Err(e), buf),
        }
        if !all || at == to {
            return (Ok(at - from), buf);
        }
    }
}

async fn send_tokio(stream: &tokio::net::TcpStream, data: Vec<Bytes>) -> (io::Result<usize>, Vec<Bytes>) {
    loop {
        if let Err(e) = stream.writable().await {
            return (Err(e), data);
        }
        let parts: Vec<IoSlice> = data.iter().map(|b| IoSlice::new(b)).collect();
        match stream.try_write_vectored(&parts) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => continue,
            result => return (result, data),
        }
    }
}

pub enum Listener {
    Ring(Rc<std::net::TcpListener>),
    Tokio(tokio::net::TcpListener),
}

impl Listener {
    pub fn new(listener: std::net::TcpListener, engine: Engine) -> io::Result<Listener> {
        Ok(match engine {
            Engine::Uring => Listener::Ring(Rc::new(listener)),
            Engine::Threads => {
                listener.set_nonblocking(true)?;
                Listener::Tokio(tokio::net::TcpListener::from_std(listener)?)
            }
        })
    }

    pub async fn accept(&self) -> io::Result<TcpStream> {
        match self {
            Listener::Ring(listener) => ring::accept(listener.clone()).await,
            Listener::Tokio(listener) => listener.accept().await?.0.into_std(),
        }
    }
}

#[cfg(test)]
mod tests;
