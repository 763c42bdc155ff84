//! Decodes the frames of an incoming connection, and verifies their payloads. That needs nothing of the
//! store, so it runs on the thread that has the socket.

use crate::shard::callers::may_send;
use crate::shard::reader::FrameReader;
use bytes::Bytes;
use common::wire::chunk_chunk::Peer;
use common::wire::client_chunk::{Capability, ClientChunk, LimitedRequest};
use common::wire::frame::{Header, Kind};
use common::wire::{self, Caller};
use common::{ClusterId, Code, PeerIdentity, Principal, StoreId};

/// A message, the end of the connection (`None`), or the reason to refuse the connection.
pub type Next = Result<Option<Received>, Code>;

pub struct Received {
    pub header: Header,
    pub body: Body,
    pub payload: Bytes,
    /// Whether the message is well-formed and matches its payload. If not, the connection goes on without it.
    pub verified: Result<(), Code>,
}

pub enum Body {
    Peer(StoreId, Peer),
    Client(ClientChunk, Option<Capability>),
}

/// What the greeting has settled about a connection.
#[derive(Clone, Copy)]
pub struct Gate {
    pub cluster: ClusterId,
    pub identity: PeerIdentity,
    /// The caller, if it is a store.
    pub store: Option<StoreId>,
}

impl Gate {
    /// Whether a frame is accepted. `has_right` says whether the caller may send its kind.
    pub fn check_header(&self, header: &Header, has_right: bool) -> Result<(), Code> {
        match header.kind {
            _ if header.cluster != self.cluster => Err(Code::WrongCluster),
            _ if !has_right => Err(Code::NoRight),
            Kind::ClientChunk | Kind::LimitedRequest | Kind::Peer => Ok(()),
            _ => Err(Code::Unexpected),
        }
    }

    /// Whether the caller could send this kind at the time of its greeting.
    fn had_right(&self, kind: Kind) -> bool {
        let server = match self.identity {
            PeerIdentity::Member { who: Principal::Server(server), .. } => Some(server),
            _ => None,
        };
        may_send(&self.identity, &self.store.map_or(Caller::Client, Caller::Store), kind, |_| server)
    }

    /// Receives a message. `check` can refuse it before memory is allocated for its content.
    pub async fn receive(
        &self,
        reader: &mut FrameReader,
        check: impl FnOnce(&Header) -> Result<(), Code>,
    ) -> Next {
        let Some(frame) = reader.checked_frame(check).await? else { return Ok(None) };
        let body = match (self.store, frame.header.kind) {
            (Some(from), Kind::Peer) => Body::Peer(from, wire::decode(&frame.body)?),
            (_, Kind::ClientChunk) => Body::Client(wire::decode(&frame.body)?, None),
            (_, Kind::LimitedRequest) => {
                let LimitedRequest { capability, request } = wire::decode(&frame.body)?;
                Body::Client(request, Some(capability))
            }
            _ => return Err(Code::Unexpected),
        };
        let verified = match &body {
            Body::Peer(_, msg) => verify_peer(msg, &frame.payload),
            Body::Client(msg, _) => verify_client(msg, &frame.payload),
        };
        Ok(Some(Received { header: frame.header, body, payload: frame.payload, verified }))
    }

    /// Receives a message, and all that are complete in the reader's buffer. The caller's present rights are
    /// still to be checked.
    pub async fn receive_batch(&self, reader: &mut FrameReader) -> Vec<Next> {
        let mut batch = vec![];
        loop {
            let next =
                self.receive(reader, |header| self.check_header(header, self.had_right(header.kind))).await;
            let has_more = matches!(next, Ok(Some(_))) && reader.has_frame();
            batch.push(next);
            if !has_more {
                return batch;
            }
        }
    }
}

fn verify_client(msg: &ClientChunk, payload: &Bytes) -> Result<(), Code> {
    match msg {
        ClientChunk::Push { piece, .. } => check(piece, payload),
        ClientChunk::Write { inline: Some(piece), .. } => check(piece, payload),
        _ if payload.is_empty() => Ok(()),
        _ => Err(Code::Unexpected),
    }
}

fn verify_peer(msg: &Peer, payload: &Bytes) -> Result<(), Code> {
    if let Some(code) = msg.invalid() {
        return Err(code);
    }
    match msg {
        Peer::Forward { piece, .. } => check(piece, payload),
        Peer::Apply { inline: Some(piece), .. } => check(piece, payload),
        Peer::Fetched { piece: Some(piece), .. } => check(piece, payload),
        Peer::CopyData { piece: Some((_, piece)), .. } => check(piece, payload),
        Peer::Strips(message) if let Some(piece) = message.piece() => check(piece, payload),
        _ if payload.is_empty() => Ok(()),
        _ => Err(Code::Unexpected),
    }
}

fn check(piece: &wire::Piece, payload: &Bytes) -> Result<(), Code> {
    piece.invalid().map_or_else(|| piece.verify(payload), Err)
}
