//! Framed connections on tokio, and the search for the leading master. Masters, clients and the control
//! connections of chunkservers use them. The data ports of stores have an implementation of their own and
//! only take their sockets from here. The crate also contains a few settings for sockets, files and disks
//! that masters and chunkservers share. It knows nothing of the content of messages, except for those that
//! identify a master.

mod connection;
mod credentials;
mod host;
pub mod http;
mod masters;
mod tls;

pub use connection::conn::{Conn, NetError, Payload};
pub use connection::dial::Introduction;
pub use connection::distances::{Distances, within};
pub use connection::local_socket;
pub use connection::newcomers::{Newcomers, Place};
pub use connection::progress::{Patience, Progress};
pub use connection::serve::{Handler, Peer, Reply, ReplyFuture, serve, serve_as};
pub use credentials::authority::{Authority, new_key, public_key};
pub use credentials::capability;
pub use credentials::capability::StoreKey;
pub use credentials::credential::{Credential, CredentialFile, Credentials, Plain};
pub use credentials::token::{Token, hash_of};
pub use host::address;
pub use host::buffers::Buffer;
pub use host::config;
pub use host::disk;
pub use host::files;
pub use host::paths;
pub use host::private_file::{change_private, write_for_owner_of_directory, write_private};
pub use host::tune::{listen, socket, time_namespace, tune};
pub use http::process;
pub use masters::join::{JoinError, Standing, join, standing};
pub use masters::{Masters, Unanswered, Wait};
pub use tls::handshake::{Shaken, serve_handshake};
pub use tls::{Expected, Opened, RECORD_BYTES, TLS_FIRST_BYTE, Tls, TlsError, sealed_len};

use bytes::Bytes;
use common::Code;
use common::wire::frame::{HEADER_BYTES, Header, Kind};
use tokio::io::{AsyncRead, AsyncReadExt};

/// A received frame. Header and body are verified, the payload is not.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The header.
    pub header: Header,
    /// The body; its checksum matches the header's.
    pub body: Bytes,
    /// The payload. Its checksums are in the body.
    pub payload: Bytes,
}

/// Result of reading a frame.
pub(crate) enum ReadFrame {
    /// A frame.
    Frame(Frame),
    /// The other side closed the connection between two frames, or the connection broke.
    Closed,
    /// The data is no frame, so nothing after it can be trusted.
    Bad(Code),
}

pub(crate) async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> ReadFrame {
    read_allowed(stream, |_| Ok(())).await
}

/// Reads a frame, if its kind is allowed now. Others take no memory.
pub(crate) async fn read_allowed(
    stream: &mut (impl AsyncRead + Unpin),
    allow: impl FnOnce(Kind) -> Result<(), Code>,
) -> ReadFrame {
    let mut head = [0; HEADER_BYTES];
    if stream.read_exact(&mut head).await.is_err() {
        return ReadFrame::Closed;
    }
    let header = match Header::decode(&head).and_then(|header| allow(header.kind).map(|()| header)) {
        Ok(header) => header,
        Err(code) => return ReadFrame::Bad(code),
    };
    let mut body = vec![0; header.body_len as usize];
    if stream.read_exact(&mut body).await.is_err() {
        return ReadFrame::Closed;
    }
    if let Err(code) = header.check_body(&body) {
        return ReadFrame::Bad(code);
    }
    let mut payload = Buffer::new(header.payload_len as usize);
    if stream.read_exact(&mut payload).await.is_err() {
        return ReadFrame::Closed;
    }
    ReadFrame::Frame(Frame { header, body: body.into(), payload: payload.into() })
}
