//! The socket by which the kubelet learns of the driver. The kubelet sends the socket's path as `:authority`,
//! which the library h2 refuses. So this speaks just enough HTTP/2 (RFC 9113): it decodes no headers, and
//! gives both calls, `GetInfo` and `NotifyRegistrationStatus`, the same answer. The kubelet ignores the
//! fields of the second.

use crate::rpc;
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

const PREFACE_BYTES: usize = 24;
/// Types of frames, and flags.
const DATA_FRAME: u8 = 0;
const HEADERS_FRAME: u8 = 1;
const SETTINGS_FRAME: u8 = 4;
const PING_FRAME: u8 = 6;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// HTTP/2's default frame size limit. Also limits the total request data of a connection.
const FRAME_BYTES_MAX: usize = 16 * 1024;
/// In HPACK (RFC 7541): entry 8 of the static table, `:status: 200`, and a header with a literal name and
/// value.
const RESPONSE_HEADERS: &[u8] = b"\x88\x00\x0ccontent-type\x10application/grpc";
const RESPONSE_TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";
/// Each gRPC message is preceded by a compression flag and a 4-byte length.
const GRPC_PREFIX_BYTES: usize = 5;

#[derive(Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, repeated, tag = "4")]
    supported_versions: Vec<String>,
}

#[derive(Message)]
struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    is_registered: bool,
    #[prost(string, tag = "2")]
    error: String,
}

/// The gRPC body that answers both registration calls.
pub fn response_body(driver: &str, endpoint: &Path) -> Arc<[u8]> {
    let info = PluginInfo {
        kind: "CSIPlugin".into(),
        name: driver.into(),
        endpoint: endpoint.display().to_string(),
        supported_versions: vec!["1.0.0".into()],
    };
    [&[0][..], &(info.encoded_len() as u32).to_be_bytes(), &info.encode_to_vec()].concat().into()
}

pub async fn serve(listener: UnixListener, answer: Arc<[u8]>) {
    rpc::accept(listener, |stream| serve_connection(stream, answer.clone())).await
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

async fn serve_connection(mut socket: UnixStream, answer: Arc<[u8]>) -> io::Result<()> {
    socket.read_exact(&mut [0; PREFACE_BYTES]).await?;
    socket.write_all(&frame(SETTINGS_FRAME, 0, 0, &[])).await?;
    let mut requests = BTreeMap::<u32, Vec<u8>>::new();
    let mut received = 0;
    loop {
        let [high, middle, low, kind] = socket.read_u32().await?.to_be_bytes();
        let flags = socket.read_u8().await?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        let stream = socket.read_u32().await?;
        received += if kind == DATA_FRAME { length + 1 } else { 0 };
        if length.max(received) > FRAME_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut payload = vec![0; length];
        socket.read_exact(&mut payload).await?;
        let reply = match kind {
            SETTINGS_FRAME if flags & ACK == 0 => frame(SETTINGS_FRAME, ACK, 0, &[]),
            PING_FRAME if flags & ACK == 0 => frame(PING_FRAME, ACK, 0, &payload),
            DATA_FRAME => {
                requests.entry(stream).or_default().extend(payload);
                if flags & END_STREAM == 0 {
                    continue;
                }
                log_status(&requests.remove(&stream).unwrap_or_default());
                let head = frame(HEADERS_FRAME, END_HEADERS, stream, RESPONSE_HEADERS);
                [
                    head,
                    frame(DATA_FRAME, 0, stream, &answer),
                    frame(HEADERS_FRAME, END_HEADERS | END_STREAM, stream, RESPONSE_TRAILERS),
                ]
                .concat()
            }
            _ => continue,
        };
        socket.write_all(&reply).await?;
    }
}

/// Logs the status in a `NotifyRegistrationStatus` request. A `GetInfo` request is empty, and logs nothing.
fn log_status(request: &[u8]) {
    match RegistrationStatus::decode(request.get(GRPC_PREFIX_BYTES..).unwrap_or_default()) {
        Ok(RegistrationStatus { is_registered: true, .. }) => {
            tracing::info!("the kubelet has registered the driver")
        }
        Ok(RegistrationStatus { error, .. }) if !error.is_empty() => {
            tracing::error!(error, "the kubelet refuses the driver")
        }
        _ => {}
    }
}
