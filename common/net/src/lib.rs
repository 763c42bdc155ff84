//! Framed connections on tokio, and the search for the leading master. Masters, clients and the control
//! connections of chunkservers use them. The data ports of stores have an implementation of their own and
//! only take their sockets from here. The crate also contains a few settings for sockets, files and disks
//! that masters and chunkservers share. It knows nothing of the content of messages, except for those that
//! identify a master.

pub mod address;
mod authority;
mod buffers;
pub mod capability;
pub mod config;
mod conn;
mod connect;
mod credential;
mod dial;
pub mod disk;
mod distances;
pub mod files;
mod handshake;
mod hex;
pub mod http;
mod identity;
mod join;
pub mod local_socket;
mod masters;
mod newcomers;
mod out;
pub mod paths;
mod private_file;
pub mod process;
mod progress;
mod records;
mod sealed;
#[cfg(test)]
mod secured_test;
mod serve;
mod statuses;
mod stream;
mod tls;
mod token;
mod tune;
mod untaken;

pub use authority::{Authority, new_key, public_key};
pub use buffers::Buffer;
pub use capability::StoreKey;
pub use conn::{Conn, NetError, Payload};
pub use credential::{Credential, CredentialFile, Credentials, Plain};
pub use dial::Introduction;
pub use distances::{Distances, within};
pub use handshake::{Shaken, serve_handshake};
pub use join::{JoinError, Standing, join, standing};
pub use masters::{Masters, Unanswered, Wait};
pub use newcomers::{Newcomers, Place};
pub use private_file::{change_private, write_for_owner_of_directory, write_private};
pub use progress::{Patience, Progress};
pub use serve::{Handler, Peer, Reply, ReplyFuture, serve, serve_as};
pub use tls::{Expected, Opened, RECORD_BYTES, TLS_FIRST_BYTE, Tls, TlsError, sealed_len};
pub use token::{Token, hash_of};
pub use tune::{listen, socket, time_namespace, tune};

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
