//! Connects to a server and introduces the caller; by TLS, if the caller has a credential.

use crate::connection::connect::{connect, connect_by_tcp};
use crate::connection::distances::DialTimer;
use crate::connection::local_socket;
use crate::connection::resolver::{resolve, why_unresolved};
use crate::connection::stream::{self, ReadHalf, WriteHalf};
use crate::{Credential, Credentials, Expected, NetError, Progress, ReadFrame, Tls, TlsError, read_frame};
use common::wire::frame::{Kind, MAGIC};
use common::wire::{self, Caller, Hello, HelloOk};
use common::{ClusterId, Code, PeerIdentity, Refusal, StoreId};
use socket2::SockRef;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;

/// If a server on this host has not answered for this time, TCP is tried in parallel. Any process can take
/// the server's abstract name and then never answer.
const UNIX_SOCKET_HEAD_START: Duration = Duration::from_millis(100);

/// How a process introduces itself to servers.
#[derive(Clone)]
pub struct Introduction {
    /// The kind of program.
    pub caller: Caller,
    /// The expected cluster; 0 accepts any.
    pub cluster: ClusterId,
    /// Without a credential, the process connects without TLS.
    pub credentials: Credentials,
    /// The latest snapshot number seen on any connection that shares this counter. It is sent with each
    /// request.
    pub snapshot: Arc<AtomicU64>,
}

/// A connection whose server has answered the greeting.
pub(crate) struct EstablishedConn {
    pub read: ReadHalf,
    pub write: WriteHalf,
    /// When data last arrived.
    pub last_received: Progress,
    pub cluster: ClusterId,
    /// The server, by its certificate.
    pub identity: PeerIdentity,
    /// Whether the connection is an unencrypted unix socket.
    pub is_local: bool,
    /// The store that the greeting names. Masters, and stores of earlier builds, name none.
    pub store: Option<StoreId>,
}

fn refused(addr: &str, refusal: impl Into<Refusal>) -> NetError {
    NetError::Refused { addr: addr.into(), refusal: refusal.into() }
}

fn dial_error(addr: &str) -> impl Fn(io::Error) -> NetError {
    move |source| NetError::Dial { addr: addr.into(), source }
}

/// The error of an attempt to connect that has outlasted `limit`. Without an address, no server was asked.
pub(crate) fn dial_timeout(addr: &str, limit: Duration) -> NetError {
    let silent = || NetError::Timeout { addr: addr.into(), ms: limit.as_millis() as u64 };
    why_unresolved(addr).map_or_else(silent, dial_error(addr))
}

/// Connects to the server at `addr`, which must be the `expected` one if the caller has a credential.
pub(crate) async fn dial(
    addr: &str,
    who: &Introduction,
    expected: Expected,
    stopwatch: &DialTimer,
) -> Result<EstablishedConn, NetError> {
    let dialled = dial_by_credential(addr, who, expected, stopwatch).await?;
    if let (Expected::Store(_, wanted), Some(found)) = (expected, dialled.store)
        && wanted != found
    {
        return Err(refused(
            addr,
            Refusal::new(Code::NoSuchStore, format!("{found} has the address of {wanted} now")),
        ));
    }
    if who.caller == Caller::Client {
        // Discard unsent data on close. Otherwise the kernel would keep sending a dead process's changes,
        // which could undo later changes by other clients. Sockets without this option have no such queue.
        let _ = SockRef::from(dialled.read.socket()).set_linger(Some(Duration::ZERO));
    }
    Ok(dialled)
}

/// This is the only place where a process with a credential connects without TLS, and only with
/// `Plain::Used`.
async fn dial_by_credential(
    addr: &str,
    who: &Introduction,
    expected: Expected,
    stopwatch: &DialTimer,
) -> Result<EstablishedConn, NetError> {
    let Some(credential) = who.credentials.get() else {
        return dial_plain(addr, who, stopwatch).await;
    };
    let error = match dial_by_tls(addr, who, &credential, expected, stopwatch).await {
        Err(error) if who.credentials.may_call_plain() && may_fall_back_to_plain(&who.caller, &error) => {
            error
        }
        dialled => return dialled,
    };
    match dial_plain(addr, who, stopwatch).await {
        // The server demands TLS, so the first refusal says what is wrong.
        Err(NetError::Refused { refusal, .. }) if refusal.code == Code::UnknownVersion => Err(error),
        dialled => dialled,
    }
}

/// Whether to fall back to plaintext after a TLS attempt failed. Masters always may, since they can distrust
/// each other while certificates are being introduced. Other callers may only if the server replied in
/// plaintext.
fn may_fall_back_to_plain(caller: &Caller, error: &NetError) -> bool {
    let has_answered_plain =
        matches!(error, NetError::Refused { refusal, .. } if refusal.code == Code::UnknownVersion);
    has_answered_plain || matches!(caller, Caller::Master(_))
}

async fn dial_plain(
    addr: &str,
    who: &Introduction,
    stopwatch: &DialTimer,
) -> Result<EstablishedConn, NetError> {
    let addrs = resolve(addr).await.map_err(dial_error(addr))?;
    let began = Instant::now();
    let stream = connect(addrs).await.map_err(dial_error(addr))?;
    stopwatch.on_handshake(began);
    Connecting::new(addr, stream, stopwatch)?.greet(who, who.cluster, PeerIdentity::Open).await
}

async fn dial_by_tls(
    addr: &str,
    who: &Introduction,
    credential: &Credential,
    expected: Expected,
    stopwatch: &DialTimer,
) -> Result<EstablishedConn, NetError> {
    let addrs = resolve(addr).await.map_err(dial_error(addr))?;
    let unix = addrs.iter().find_map(|addr| local_socket::connect_any_user(*addr));
    let tcp = async {
        let began = Instant::now();
        let stream = connect_by_tcp(addrs).await.map_err(dial_error(addr))?;
        stopwatch.on_handshake(began);
        Connecting::new(addr, stream, stopwatch)?.greet_by_tls(who, credential, expected).await
    };
    let Some(unix) = unix else { return tcp.await };
    let mut unix =
        std::pin::pin!(Connecting::new(addr, unix, stopwatch)?.greet_by_tls(who, credential, expected));
    match tokio::time::timeout(UNIX_SOCKET_HEAD_START, &mut unix).await {
        Ok(Ok(dialled)) => Ok(dialled),
        // Any process can listen on the unix socket. Only a refusal from the owner of the TCP port is final.
        Ok(Err(_)) => tcp.await,
        Err(_) => tokio::select! {
            biased;
            Ok(dialled) = unix => Ok(dialled),
            dialled = tcp => dialled,
        },
    }
}

/// A connection before the greeting.
struct Connecting<'a> {
    addr: &'a str,
    read: ReadHalf,
    write: WriteHalf,
    last_received: Progress,
    stopwatch: &'a DialTimer,
}

impl<'a> Connecting<'a> {
    fn new(addr: &'a str, stream: TcpStream, stopwatch: &'a DialTimer) -> Result<Connecting<'a>, NetError> {
        let (mut read, write) = stream::split(stream).map_err(dial_error(addr))?;
        let last_received = Progress::default();
        read.record_arrivals(last_received.clone());
        Ok(Connecting { addr, read, write, last_received, stopwatch })
    }

    /// Introduces the caller by TLS.
    async fn greet_by_tls(
        mut self,
        who: &Introduction,
        credential: &Credential,
        expected: Expected,
    ) -> Result<EstablishedConn, NetError> {
        let cluster = credential.cluster();
        let (tls, received) = self.handshake(credential, expected).await?;
        let identity = tls.identity(cluster);
        stream::enable_tls(&mut self.read, &mut self.write, tls, received);
        self.greet(who, cluster, identity).await
    }

    /// Runs the client side of the TLS handshake. Also returns any bytes received after the handshake.
    async fn handshake(
        &mut self,
        credential: &Credential,
        expected: Expected,
    ) -> Result<(Tls, Vec<u8>), NetError> {
        let addr = self.addr;
        let fail = |error| match (error, expected) {
            // Another server has this address now.
            (TlsError::Refused(why), Expected::Server(_) | Expected::Store(..)) => {
                refused(addr, Refusal::new(Code::NoSuchStore, why))
            }
            (TlsError::Refused(why), _) => refused(addr, Refusal::new(Code::WrongCluster, why)),
            (error, _) => dial_error(addr)(io::Error::other(error)),
        };
        let mut tls = Tls::client(credential, expected).map_err(fail)?;
        let mut received = vec![];
        let mut send = vec![];
        let began = Instant::now();
        loop {
            let step = tls.step_handshake(&mut received, &mut send);
            // Send even after an error: the TLS alert gives the server the reason.
            self.write.write_all(&send).await.map_err(dial_error(addr))?;
            send.clear();
            let (taken, is_complete) = step.map_err(fail)?;
            received.drain(..taken);
            if is_complete {
                return Ok((tls, received));
            }
            let arrived = self.read.peek_raw().await.map_err(dial_error(addr))?;
            if arrived.is_empty() {
                return Err(NetError::Closed { addr: addr.into() });
            }
            self.stopwatch.on_answer(began);
            if received.is_empty() && MAGIC.to_le_bytes().starts_with(&arrived[..1]) {
                let why = "this server has no certificates; use a file without `authority`";
                return Err(refused(addr, Refusal::new(Code::UnknownVersion, why)));
            }
            received.extend_from_slice(arrived);
            let len = arrived.len();
            self.read.consume_raw(len);
        }
    }

    /// Introduces the caller to a server, which is `identity` according to its certificate.
    async fn greet(
        mut self,
        who: &Introduction,
        cluster: ClusterId,
        identity: PeerIdentity,
    ) -> Result<EstablishedConn, NetError> {
        let Connecting { addr, read, write, stopwatch, .. } = &mut self;
        let addr = *addr;
        let by_tls = identity != PeerIdentity::Open;
        let process = if by_tls { local_socket::peer_fingerprint(read.socket()) } else { 0 };
        let hello = wire::frame(cluster, process, 0, &Hello::new(who.caller.clone()), 0);
        let began = Instant::now();
        let sent = match write.write_all(&hello).await {
            Ok(()) => write.flush().await,
            error => error,
        };
        // A server that refuses the certificate says so after the handshake, and may not read the greeting.
        let answer = read_frame(read).await;
        if let Some(error) = read.tls_refusal() {
            return Err(refused(addr, Refusal::new(Code::CredentialRemoved, error)));
        }
        sent.map_err(dial_error(addr))?;
        let frame = match answer {
            ReadFrame::Frame(frame) => frame,
            ReadFrame::Closed => return Err(NetError::Closed { addr: addr.into() }),
            ReadFrame::Bad(code) => return Err(refused(addr, code)),
        };
        let ok: HelloOk = match frame.header.kind {
            Kind::HelloOk => {
                stopwatch.on_answer(began);
                wire::decode(&frame.body).map_err(|code| refused(addr, code))?
            }
            Kind::Refused => {
                return Err(refused(addr, wire::decode(&frame.body).unwrap_or_else(Refusal::from)));
            }
            _ => return Err(refused(addr, Code::Unexpected)),
        };
        if cluster.0 != 0 && ok.cluster != cluster {
            return Err(refused(addr, Refusal::new(Code::WrongCluster, ok.cluster)));
        }
        if process != 0 && frame.header.request == process {
            stream::disable_tls(read, write).map_err(dial_error(addr))?;
        }
        let is_near = !read.is_encrypted() && local_socket::is_unix_socket(read.socket());
        let store = u32::try_from(frame.header.epoch).ok().filter(|id| *id != 0).map(StoreId);
        let Connecting { read, write, last_received, .. } = self;
        Ok(EstablishedConn {
            read,
            write,
            last_received,
            cluster: ok.cluster,
            identity,
            is_local: is_near,
            store,
        })
    }
}
