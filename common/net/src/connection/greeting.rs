//! The server's side of the beginning of a connection: the TLS handshake, and the check of the caller's
//! `Hello`.

use crate::connection::local_socket;
use crate::connection::stream::{self, ReadHalf, WriteHalf};
use crate::credentials::credential::SERVER_PROTOCOL;
use crate::tls::handshake::step_server;
use crate::{Credential, Credentials, Frame, ReadFrame, TLS_FIRST_BYTE, Tls, read_frame_if};
use common::frozen_text::FrozenText::NeedsCredential;
use common::wire::frame::Kind;
use common::wire::{self, Caller, Hello, HelloOk};
use common::{ClusterId, Code, PeerIdentity, Principal, PublicKey, Refusal};
use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;
use tokio::io::AsyncWriteExt;

/// Maximum number of other clusters whose callers are logged.
const FOREIGN_CLUSTERS_LOGGED_MAX: usize = 16;

/// The caller at the other end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The identity in the caller's certificate, or `Open` without TLS.
    pub identity: PeerIdentity,
    /// The authority that has signed the caller's certificate.
    pub authority: Option<PublicKey>,
    /// The role that the caller claimed in its `Hello`.
    pub caller: Caller,
    /// `None` if the caller connected through a unix socket.
    pub addr: Option<SocketAddr>,
}

/// Whether the first bytes of a connection are a server's `ClientHello`. They prove nothing.
pub(crate) fn claims_to_be_server(first_bytes: &[u8]) -> bool {
    const SEARCHED_BYTES: usize = 512;
    first_bytes.windows(SERVER_PROTOCOL.len()).take(SEARCHED_BYTES).any(|part| part == SERVER_PROTOCOL)
}

/// Reads a caller's greeting and answers it. An error closes the connection.
pub(crate) async fn greet(
    read: &mut ReadHalf,
    write: &mut WriteHalf,
    cluster: ClusterId,
    credentials: &Credentials,
) -> io::Result<Peer> {
    let credential = credentials.get();
    let mut caller = PeerIdentity::Open;
    let mut authority = None;
    if let Some(credential) = &credential
        && read.peek_raw().await?.first() == Some(&TLS_FIRST_BYTE)
    {
        let (tls, received) = handshake(read, write, credential).await?;
        caller = tls.identity(cluster);
        authority = tls.signer(credential);
        stream::enable_tls(read, write, tls, received);
    }
    let is_hello = |kind| if kind == Kind::Hello { Ok(()) } else { Err(Code::Unexpected) };
    let (hello, process) = match read_frame_if(read, is_hello).await {
        ReadFrame::Frame(_) if caller == PeerIdentity::Open && !credentials.accept_plain() => {
            let why = format!(
                "this cluster {NeedsCredential}; an administrator makes one with `cairn admin client add`"
            );
            (Err(Refusal::new(Code::UnknownVersion, why)), 0)
        }
        ReadFrame::Frame(frame) => (check_hello(&frame, cluster, &caller), frame.header.request),
        ReadFrame::Bad(code) => (Err(code.into()), 0),
        ReadFrame::Closed => return Err(io::ErrorKind::UnexpectedEof.into()),
    };
    let is_direct = caller != PeerIdentity::Open && local_socket::is_this_process(read.socket(), process);
    let process = if is_direct { process } else { 0 };
    let answer = match &hello {
        Ok((version, _)) => wire::frame(cluster, process, 0, &HelloOk { cluster, version: *version }, 0),
        Err(refusal) => wire::frame(cluster, 0, 0, refusal, 0),
    };
    write.write_all(&answer).await?;
    write.flush().await?;
    let (_, kind) = hello.map_err(io::Error::other)?;
    if is_direct {
        stream::disable_tls(read, write)?;
    }
    let addr = read.socket().peer_addr().ok();
    Ok(Peer { identity: caller, authority, caller: kind, addr })
}

/// Runs the server side of the TLS handshake. Also returns any bytes received after the handshake.
async fn handshake(
    read: &mut ReadHalf,
    write: &mut WriteHalf,
    credential: &Credential,
) -> io::Result<(Tls, Vec<u8>)> {
    let mut tls = Tls::server(credential).map_err(io::Error::other)?;
    let mut received = vec![];
    loop {
        let arrived = read.peek_raw().await?;
        if arrived.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        received.extend_from_slice(arrived);
        let len = arrived.len();
        read.consume_raw(len);
        let has_hung_up = match read.socket().peek(&mut [0]) {
            Ok(len) => len == 0,
            Err(error) => error.kind() != io::ErrorKind::WouldBlock,
        };
        match step_server(tls, received, has_hung_up) {
            Ok(step) => {
                write.write_all(&step.to_send).await?;
                if step.is_complete {
                    return Ok((step.tls, step.unconsumed));
                }
                tls = step.tls;
                received = step.unconsumed;
            }
            Err((error, reason)) => {
                write.write_all(&reason).await?;
                return Err(io::Error::other(error));
            }
        }
    }
}

/// Validates a `Hello`, and returns the negotiated protocol version and the caller's role.
fn check_hello(frame: &Frame, cluster: ClusterId, caller: &PeerIdentity) -> Result<(u16, Caller), Refusal> {
    let theirs = frame.header.cluster;
    if theirs.0 != 0 && theirs != cluster {
        let caller = wire::decode::<Hello>(&frame.body).map(|hello| format!("{:?}", hello.caller));
        log_foreign(theirs, cluster, caller.as_deref().unwrap_or("unknown"));
        return Err(Refusal::new(Code::WrongCluster, format!("caller is of {theirs}, this is {cluster}")));
    }
    let hello: Hello = wire::decode(&frame.body)?;
    if !may_call(caller, &hello.caller) {
        let who = match caller {
            PeerIdentity::Member { who, .. } => who.to_string(),
            _ => "a caller without a certificate".into(),
        };
        return Err(Refusal::new(Code::NoRight, format!("{who} cannot connect as {:?}", hello.caller)));
    }
    Ok((hello.agree()?, hello.caller))
}

/// Whether the certificate allows its owner to call as this kind of program.
fn may_call(caller: &PeerIdentity, kind: &Caller) -> bool {
    match caller {
        PeerIdentity::Open | PeerIdentity::Member { who: Principal::Master(_), .. } => true,
        PeerIdentity::Stranger | PeerIdentity::Member { who: Principal::Client(_), .. } => {
            matches!(kind, Caller::Client)
        }
        PeerIdentity::Member { who: Principal::Server(_), .. } => {
            matches!(kind, Caller::Server | Caller::Store(_))
        }
    }
}

/// Logs callers of another cluster, once for each cluster.
fn log_foreign(theirs: ClusterId, ours: ClusterId, caller: &str) {
    static LOGGED: Mutex<Vec<ClusterId>> = Mutex::new(vec![]);
    let mut logged = LOGGED.lock().expect("never poisoned");
    if !logged.contains(&theirs) && logged.len() < FOREIGN_CLUSTERS_LOGGED_MAX {
        logged.push(theirs);
        tracing::warn!(%theirs, %ours, caller, "refused: this caller belongs to another cluster; compare `cluster` in the configurations");
    }
}
