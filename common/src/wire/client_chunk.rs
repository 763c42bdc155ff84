//! Messages between clients and stores.

use super::frame::Kind;
use super::{ChunkConfig, Late, Message, Piece};
use crate::limits::BLOCK_BYTES;
use crate::{ChunkHandle, Epoch, Refusal, RequestId, Serial, SessionId, StoreId};
use bincode::{Decode, Encode};

/// Requests of clients to stores. The header of the frame contains the epoch in which the client believes the
/// chunk to be.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ClientChunk {
    /// A fragment of a write that follows; the payload contains the data. Each store forwards it along the
    /// chain.
    Push {
        request: RequestId,
        handle: ChunkHandle,
        /// Index of the fragment in the write.
        index: u16,
        /// Length of the whole write in bytes.
        total: u32,
        /// The stores that get the fragment after this one, in order.
        chain: Vec<StoreId>,
        /// Length and checksums of the payload.
        piece: Piece,
    },
    /// Writes fragments that were pushed before, or the data in the payload. Sent to the primary.
    Write {
        request: RequestId,
        /// The client's lowest request that has not been answered.
        lowest: u64,
        handle: ChunkHandle,
        /// First byte in the chunk; `None` appends.
        offset: Option<u64>,
        /// Length in bytes.
        len: u32,
        /// Checksums of the payload, if it contains the data. If not, the data was pushed.
        inline: Option<Piece>,
        /// The writer's configuration of the chunk. An unsealed configuration lets replicas create the chunk,
        /// and makes a primary that has sealed the chunk refuse with `Sealed`. Earlier builds send none for a
        /// sealed chunk.
        create: Option<ChunkConfig>,
    },
    /// Reads a range; at most `PIECE_BYTES_MAX`.
    Read {
        handle: ChunkHandle,
        /// Byte offset in the chunk.
        offset: u64,
        len: u32,
        /// Whether stale data is acceptable, up to the length of a store's lease.
        stale: bool,
        /// Whether the store reads past its page cache, with the priority of the scrub. This is for audits.
        from_disk: Late<bool>,
    },
    /// The exact length of a chunk, from its primary.
    Stat { handle: ChunkHandle },
    /// Seals a chunk at its present length; sent to the primary.
    Seal { handle: ChunkHandle },
    /// Asks where a range lies in the store's files, for a client on the same host; at most
    /// `LOCATED_BYTES_MAX`.
    Locate {
        handle: ChunkHandle,
        /// Byte offset in the chunk.
        offset: u64,
        len: u32,
    },
    /// Forks a chunk at all its replicas. Sent to the primary, in the epoch that the masters named in their
    /// answer to `BeginClone`.
    Fork {
        handle: ChunkHandle,
        /// Configuration of the fork.
        to: ChunkConfig,
    },
    /// The file was truncated at or before the end of this chunk. Before the primary answers, it asks the
    /// masters for the remaining length, and from then on it admits no writes behind that. Answered like
    /// `Seal`.
    Truncated {
        handle: ChunkHandle,
        /// Whether a part of the chunk remains.
        within: bool,
    },
    /// Reads whole blocks of the store's own strip of a coded chunk; at most `PIECE_BYTES_MAX`. Nothing is
    /// decoded, so a damaged or missing strip is refused with `Corrupt`.
    ReadStrip {
        handle: ChunkHandle,
        /// First byte in the strip.
        offset: u64,
        len: u32,
        /// As in `Read`.
        from_disk: Late<bool>,
    },
    /// Asks the primary whether every write that any replica has is committed. If so, it answers like `Stat`,
    /// and otherwise refuses with `Busy`. Earlier builds refuse it with `BadBody`.
    Settle { handle: ChunkHandle },
}

impl Message for ClientChunk {
    const KIND: Kind = Kind::ClientChunk;
    super::compile_codec_here!();
}

/// Proves to one store that a client may read or write one chunk in one epoch. Masters add it to their
/// answers to a client that is limited to a directory, and stores check it without asking them.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Capability(
    /// Byte 0 has the number of the masters' secret, and the write permission in its top bit. The rest is a
    /// truncated HMAC-SHA256.
    pub [u8; 16],
);

impl std::fmt::Debug for Capability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Capability")
    }
}

/// A request of a client that is limited to a directory.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LimitedRequest {
    /// Grants access to the chunk in `request`.
    pub capability: Capability,
    pub request: ClientChunk,
}

impl Message for LimitedRequest {
    const KIND: Kind = Kind::LimitedRequest;
    super::compile_codec_here!();
}

/// Responses of stores to clients.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ClientChunkReply {
    /// This store and all after it in the chain have staged the fragment.
    Staged,
    /// The write is durable on all replicas.
    Written {
        /// First byte in the chunk.
        offset: u64,
        /// Length in bytes.
        len: u32,
        /// Sequence number of the write.
        serial: Serial,
        /// Number of replicas that have the write.
        replicas: u8,
    },
    /// The requested data as the payload, in fragments with their own checksums. It is shorter than requested
    /// if the chunk ends earlier.
    Data {
        /// The fragments, in order.
        pieces: Vec<Piece>,
    },
    /// The state of a chunk at one of its replicas.
    Stat {
        /// Length of the committed data in bytes.
        length: u64,
        epoch: Epoch,
        /// Last committed sequence number.
        committed: Serial,
        /// Last sequence number that is durable at this replica.
        applied: Serial,
        /// The final length, if the chunk is sealed.
        sealed: Option<u64>,
    },
    /// The chunk is sealed.
    Sealed {
        /// Length in bytes.
        length: u64,
    },
    Refused(Refusal),
    /// Where a range lies in the store's files. Valid as long as the validity table confirms it
    /// (`wire::local`). Parts of the range without a place are zeros.
    Located {
        /// The locations are valid only under this lease of the store.
        session: SessionId,
        /// The validity token: the chunk's slot in the validity table shows it as long as the answer is
        /// valid.
        token: u64,
        /// Length of the part of the range that the answer covers, in bytes.
        len: u32,
        /// Locations of the data on disk, by increasing offset.
        places: Vec<SegmentRange>,
    },
    /// All replicas have the fork.
    Forked {
        /// Length of the fork in bytes.
        length: u64,
    },
    /// No answer, but a notice that these requests of the connection wait in queues that move. Its frame has
    /// the request number 0, so clients of earlier builds discard it unread.
    Working {
        requests: Vec<u64>,
    },
}

/// Maximum number of requests in one `ClientChunkReply::Working`.
pub const NOTICE_REQUESTS_MAX: usize = 1024;

/// Data of a chunk in one of the store's segments. It is a part of a run, which has a checksum for each 4 KiB
/// counted from the first byte of the run.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SegmentRange {
    /// First byte in the chunk.
    pub offset: u32,
    /// Length in bytes.
    pub len: u32,
    /// Number of the segment.
    pub segment: u32,
    /// The block of the segment in which the run begins.
    pub block: u32,
    /// Bytes of the run before the first byte of this part.
    pub skip: u32,
    /// Length of the run in bytes.
    pub run: u32,
    /// A CRC-32C for each 4 KiB of the run, up to the last byte of this part.
    pub crcs: Vec<u32>,
}

impl SegmentRange {
    /// Whether the numbers are consistent.
    pub fn is_sound(&self) -> bool {
        let end = self.skip.checked_add(self.len).filter(|end| self.len > 0 && *end <= self.run);
        end.is_some_and(|end| self.crcs.len() == end.div_ceil(BLOCK_BYTES as u32) as usize)
            && self.offset.checked_add(self.len).is_some()
    }
}

impl Message for ClientChunkReply {
    const KIND: Kind = Kind::ClientChunkReply;
    super::compile_codec_here!();
}
