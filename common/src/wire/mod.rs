//! The wire format. `common/WIRE.md` describes every byte of it.

pub mod access;
pub mod cache;
pub mod chunk_chunk;
pub mod chunk_master;
pub mod client_chunk;
pub mod client_master;
mod conditions;
pub mod delegation;
pub mod erasure;
pub mod figures;
pub mod frame;
pub mod health;
mod late;
pub mod local;
mod members;
mod mutations;
pub mod objects;
pub mod path;
mod reply_types;
pub mod s3_keys;
pub mod slow;
pub mod space;
pub mod strips;

pub use client_master::caps;
pub use late::{LATE_FIELDS_RULES, Late};

use crate::limits::{BLOCK_BYTES, PIECE_BYTES_MAX};
use crate::{ChunkHandle, ClusterId, Code, Epoch, ErasureCode, Refusal, ServerId, StoreId};
use bincode::de::read::{Reader, SliceReader};
use bincode::de::{Decoder, DecoderImpl};
use bincode::{Decode, Encode};
use frame::{HEADER_BYTES, Header, Kind};
use std::net::SocketAddr;

/// Memory that decoding one body may use, in bytes; more than any `Kind::body_bytes_max`.
const DECODE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Additional decoding memory allowed per encoded byte of a stored value. No type expands by a larger factor.
const DECODE_BYTES_PER_BYTE: usize = 64;

/// A message that a frame can carry in its body.
pub trait Message: Encode + Decode<()> {
    /// The kind of frame that carries it.
    const KIND: Kind;

    /// Whether a receiver ignores bytes after this message: they are `Late` fields of a later build.
    fn can_gain_fields(&self) -> bool {
        true
    }

    /// Encodes the message as `to_vec` does. Unlike `encode`, this does not check the length.
    fn to_body(&self) -> Vec<u8> {
        to_vec(self)
    }

    /// The codec behind `decode`: returns the message, and whether all of `body` was consumed.
    fn from_body(body: &[u8]) -> Result<(Self, bool), Code> {
        decode_prefix(body, DECODE_BYTES_MAX)
    }
}

/// Overrides the codec methods of `Message` with non-generic copies. The default methods are generic over
/// `Self`, so every crate that uses a message would compile its codec again.
macro_rules! compile_codec_here {
    () => {
        #[inline(never)]
        fn to_body(&self) -> Vec<u8> {
            $crate::wire::to_vec(self)
        }

        #[inline(never)]
        fn from_body(body: &[u8]) -> Result<(Self, bool), $crate::Code> {
            $crate::wire::decode_prefix(body, $crate::wire::DECODE_BYTES_MAX)
        }
    };
}
use compile_codec_here;

/// A response of a master.
pub trait FromMaster: Message + Send + Sync + 'static {
    /// If this master is not the leader: the reason, and the address of the leader if it knows one.
    fn not_leader(&self) -> Option<(Refusal, Option<&str>)>;
}

/// The body of `message`. It panics if the body is longer than its kind allows, which is a bug of the sender.
pub fn encode<M: Message>(message: &M) -> Vec<u8> {
    let body = message.to_body();
    assert!(body.len() <= M::KIND.body_bytes_max(), "{:?} body too long: {}", M::KIND, body.len());
    body
}

/// The message in `body`, without the fields that only later builds know.
pub fn decode<M: Message>(body: &[u8]) -> Result<M, Code> {
    if body.len() > M::KIND.body_bytes_max() {
        return Err(Code::TooLong);
    }
    let (message, is_all) = M::from_body(body)?;
    if is_all || message.can_gain_fields() { Ok(message) } else { Err(Code::BadBody) }
}

/// Encodes any value. Messages and files on disk use the same bincode configuration.
pub fn to_vec<T: Encode>(value: &T) -> Vec<u8> {
    bincode::encode_to_vec(value, bincode::config::standard()).expect("writing to memory does not fail")
}

/// The number of bytes of `to_vec`.
pub fn encoded_len<T: Encode>(value: &T) -> usize {
    // `to_vec` counts with an encoder of this very type, so both share the code for each type of value.
    let size = bincode::enc::write::SizeWriter::default();
    let mut encoder = bincode::enc::EncoderImpl::new(size, bincode::config::standard());
    value.encode(&mut encoder).expect("counting does not fail");
    encoder.into_writer().bytes_written
}

/// Decodes a value that `to_vec` has encoded, whatever its size. Trailing bytes are refused. A corrupt length
/// field cannot allocate more memory than a valid value of this size could.
pub fn from_slice<T: Decode<()>>(bytes: &[u8]) -> Result<T, Code> {
    let (value, is_all) = decode_prefix(bytes, DECODE_BYTES_MAX + DECODE_BYTES_PER_BYTE * bytes.len())?;
    if is_all { Ok(value) } else { Err(Code::BadBody) }
}

/// Decodes a value from the start of `bytes`, allocating at most `memory` bytes. Also returns whether all
/// input was consumed.
fn decode_prefix<T: Decode<()>>(bytes: &[u8], memory: usize) -> Result<(T, bool), Code> {
    // bincode's limit is a constant, so all of it but `memory` is used up in advance.
    const LIMIT: usize = usize::MAX / 2;
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let mut decoder = DecoderImpl::new(SliceReader::new(bytes), config, ());
    decoder.claim_bytes_read(LIMIT - memory).map_err(|_| Code::BadBody)?;
    let value = T::decode(&mut decoder).map_err(|_| Code::BadBody)?;
    Ok((value, decoder.reader().peek_read(1).is_none()))
}

/// Header and body of a frame. The payload is sent after them.
pub fn frame<M: Message>(
    cluster: ClusterId,
    request: u64,
    epoch: u64,
    message: &M,
    payload_len: usize,
) -> Vec<u8> {
    Encoded::new(message).frame(cluster, request, epoch, payload_len)
}

/// An encoded message of any kind, so that the code that sends it need not be generic.
pub struct Encoded {
    kind: Kind,
    body: Vec<u8>,
}

impl Encoded {
    pub fn new<M: Message>(message: &M) -> Encoded {
        Encoded { kind: M::KIND, body: encode(message) }
    }

    /// Header and body of a frame with this message. The payload is sent after them.
    pub fn frame(&self, cluster: ClusterId, request: u64, epoch: u64, payload_len: usize) -> Vec<u8> {
        let body = &self.body;
        assert!(payload_len <= self.kind.payload_bytes_max(), "payload too long: {payload_len}");
        let header = Header {
            kind: self.kind,
            cluster,
            request,
            epoch,
            snapshot: 0,
            body_len: body.len() as u32,
            payload_len: payload_len as u32,
            body_crc: crate::checksum::crc32c(body),
        };
        let mut out = Vec::with_capacity(HEADER_BYTES + body.len());
        out.extend_from_slice(&header.encode());
        out.extend_from_slice(body);
        out
    }
}

/// Sets the snapshot number in a frame's header.
pub fn with_snapshot(mut frame: Vec<u8>, snapshot: u64) -> Vec<u8> {
    if snapshot > 0 {
        let head = frame.first_chunk_mut::<HEADER_BYTES>().expect("a frame has a header");
        let header = Header::decode(head).expect("this build has encoded it");
        *head = Header { snapshot, ..header }.encode();
    }
    frame
}

/// The program that opens a connection.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Caller {
    /// A client, the CLI or an administrator.
    Client,
    /// A store that connects to another store.
    Store(StoreId),
    /// A chunkserver that connects to a master.
    Server,
    /// A master that connects to another master.
    Master(u64),
}

/// First frame of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Hello {
    pub caller: Caller,
    /// Lowest protocol version that the caller supports.
    pub version_min: u16,
    /// Highest protocol version that the caller supports.
    pub version_max: u16,
}

/// Response to `Hello`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct HelloOk {
    /// The cluster of the server.
    pub cluster: ClusterId,
    /// The protocol version for this connection.
    pub version: u16,
}

impl Message for Hello {
    const KIND: Kind = Kind::Hello;
    compile_codec_here!();
}
impl Message for HelloOk {
    const KIND: Kind = Kind::HelloOk;
    compile_codec_here!();
}
impl Message for Refusal {
    const KIND: Kind = Kind::Refused;
    compile_codec_here!();
}

impl Hello {
    /// A `Hello` with the protocol version of this build.
    pub fn new(caller: Caller) -> Hello {
        let version = frame::Version::CURRENT as u16;
        Hello { caller, version_min: version, version_max: version }
    }

    /// The common protocol version, or a refusal if there is none.
    pub fn agree(&self) -> Result<u16, Refusal> {
        let ours = frame::Version::CURRENT as u16;
        if self.version_min <= ours && ours <= self.version_max {
            return Ok(ours);
        }
        let theirs = format!("caller speaks {}-{}, this server {ours}", self.version_min, self.version_max);
        Err(Refusal::new(Code::UnknownVersion, theirs))
    }
}

/// Length and checksums of a fragment of data: a CRC-32C for each 4 KiB, counted from its first byte. The
/// last block may be shorter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Piece {
    /// Length in bytes; at most `PIECE_BYTES_MAX`.
    pub len: u32,
    /// One checksum for each block.
    pub crcs: Vec<u32>,
}

impl Piece {
    /// Length and checksums of these bytes.
    pub fn of(bytes: &[u8]) -> Piece {
        Piece { len: bytes.len() as u32, crcs: crate::checksum::slice_crcs(bytes) }
    }

    /// The refusal code if the length is out of range or does not match the number of checksums.
    pub fn invalid(&self) -> Option<Code> {
        let len = self.len as usize;
        let bad = len == 0 || len > PIECE_BYTES_MAX || self.crcs.len() != len.div_ceil(BLOCK_BYTES);
        bad.then_some(Code::BadArgument)
    }

    /// Whether `bytes` match length and checksums.
    pub fn verify(&self, bytes: &[u8]) -> Result<(), Code> {
        let good =
            bytes.len() == self.len as usize && crate::checksum::first_mismatch(bytes, &self.crcs).is_none();
        if good { Ok(()) } else { Err(Code::BadChecksum) }
    }
}

/// The configuration of a chunk, as the masters decided it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChunkConfig {
    pub handle: ChunkHandle,
    pub epoch: Epoch,
    /// The replica that orders the writes.
    pub primary: StoreId,
    /// All replicas including the primary, in the order of the chain; at most `REPLICATION_MAX`. Clients also
    /// get the stores of a coded chunk here, in the order of its strips.
    pub members: Vec<StoreId>,
    /// The final length, if the chunk is sealed.
    pub sealed: Option<u64>,
    /// The primary may not commit anything for this time, in milliseconds after it has received the
    /// configuration: a removed replica may still serve reads until then. For clients it contains something
    /// else: see `ChunkConfig::code`.
    pub wait_ms: u64,
}

impl ChunkConfig {
    /// The erasure code, in a configuration that a client got for a coded chunk. The code's number travels in
    /// `wait_ms`, which clients do not otherwise use. The code is only a hint: each store of the chunk
    /// answers every read.
    pub fn code(&self) -> Option<ErasureCode> {
        let code = ErasureCode::from_number(self.wait_ms.try_into().ok()?)?;
        (self.sealed.is_some() && self.members.len() == code.strips()).then_some(code)
    }

    /// The refusal code if the configuration is malformed.
    pub fn invalid(&self) -> Option<Code> {
        let few = 1..=crate::limits::REPLICATION_MAX as usize;
        let twice = (1..self.members.len()).any(|i| self.members[..i].contains(&self.members[i]));
        let bad = !few.contains(&self.members.len())
            || twice
            || !self.members.contains(&self.primary)
            || self.epoch.number() == 0
            || self.epoch == Epoch::DELETED
            || self.handle == ChunkHandle::HOLE
            || self.handle.is_strip();
        bad.then_some(Code::BadArgument)
    }
}

/// A store, as listed in the masters' store table.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoreInfo {
    pub store: StoreId,
    /// The chunkserver that serves the store.
    pub server: ServerId,
    /// The rack, which is the failure domain.
    pub rack: String,
    /// Address of the store's data port.
    pub addr: SocketAddr,
    /// Whether the store has a lease.
    pub up: bool,
    /// Total bytes that the store may use.
    pub capacity: u64,
    /// Bytes in use.
    pub used: u64,
    /// Whether the store is suspected to be faulty. Placement avoids it, although it is in service.
    pub doubted: bool,
    /// Whether an administrator has declared the store lost.
    pub given_up: bool,
}
