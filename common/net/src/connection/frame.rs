//! Reads frames from a stream.

use crate::Buffer;
use crate::connection::stream::ReadHalf;
use bytes::Bytes;
use common::Code;
use common::wire::frame::{HEADER_BYTES, Header, Kind};

/// A received frame. Header and body are verified, the payload is not.
#[derive(Clone, Debug)]
pub struct Frame {
    pub header: Header,
    /// The body; its checksum matches the header's.
    pub body: Bytes,
    /// The payload. Its checksums are in the body.
    pub payload: Bytes,
}

pub(crate) enum ReadFrame {
    Frame(Frame),
    /// The other side closed the connection between two frames, or the connection broke.
    Closed,
    /// The data is not a valid frame, so the rest of the stream is unusable.
    Bad(Code),
}

pub(crate) async fn read_frame(stream: &mut ReadHalf) -> ReadFrame {
    read_frame_if(stream, |_| Ok(())).await
}

/// Reads a frame if `allow` accepts its kind. The check precedes the allocation of body and payload.
pub(crate) async fn read_frame_if(
    stream: &mut ReadHalf,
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
