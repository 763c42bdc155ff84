//! Encoding of what is on disk: batches and records of the log, checksum pages, checkpoints.
//! `chunkserver/FORMAT.md` describes the bytes, and what a crash at each point leaves.

use super::alloc::Blocks;
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use bytes::Bytes;
use common::checksum::crc32c;
use common::limits::BLOCK_BYTES;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{Answers, LogPoint, WriteOp};
use common::wire::strips::Label;
use common::{ChunkHandle, Epoch, Serial};

/// Versions of log batches and of the heads of checkpoints, newest first. The version of the directory is in
/// `meta.toml`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[repr(u16)]
pub enum FormatVersion {
    V1 = 1,
}

/// First bytes of a log batch: "CRNL".
const BATCH_MAGIC: u32 = u32::from_le_bytes(*b"CRNL");
pub const BATCH_HEADER_BYTES: usize = 64;

/// Header of a log batch, the records that become durable with one flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// Which start of the store wrote the batch.
    pub incarnation: u64,
    /// Position of the batch in the endless log, in bytes. All batches before it are durable, since only one
    /// is written at a time.
    pub position: u64,
    /// Low bits of the store's uuid, so that the log of another directory is recognised.
    pub store_tag: u64,
    pub body_len: u32,
    /// CRC-32C of the records.
    pub body_crc: u32,
    /// Where the previous batch ended. This is less than `position` if the rest of a segment was too short
    /// for this batch and was skipped.
    pub previous_end: u64,
    /// Whether records refer to extents. If this is the last batch, recovery verifies these.
    pub has_extents: bool,
}

impl BatchHeader {
    /// Bytes of the whole batch on disk, a multiple of the block size.
    pub fn disk_bytes(&self) -> u64 {
        (BATCH_HEADER_BYTES as u64 + self.body_len as u64).next_multiple_of(BLOCK_BYTES as u64)
    }

    pub fn encode(&self) -> [u8; BATCH_HEADER_BYTES] {
        let mut out = [0; BATCH_HEADER_BYTES];
        out[0..4].copy_from_slice(&BATCH_MAGIC.to_le_bytes());
        out[4..6].copy_from_slice(&(FormatVersion::V1 as u16).to_le_bytes());
        out[6..8].copy_from_slice(&(self.has_extents as u16).to_le_bytes());
        out[8..16].copy_from_slice(&self.incarnation.to_le_bytes());
        out[16..24].copy_from_slice(&self.position.to_le_bytes());
        out[24..32].copy_from_slice(&self.store_tag.to_le_bytes());
        out[32..36].copy_from_slice(&self.body_len.to_le_bytes());
        out[36..40].copy_from_slice(&self.body_crc.to_le_bytes());
        out[40..48].copy_from_slice(&self.previous_end.to_le_bytes());

        let crc = crc32c(&out[..60]);
        out[60..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a header; `None` if these bytes are not a valid one.
    pub fn decode(bytes: &[u8]) -> Option<BatchHeader> {
        let bytes = bytes.get(..BATCH_HEADER_BYTES)?;
        let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
        let flags = u16::from_le_bytes([bytes[6], bytes[7]]);
        let version = u16::from_le_bytes([bytes[4], bytes[5]]);
        let good = u32_at(0) == BATCH_MAGIC
            && u32_at(60) == crc32c(&bytes[..60])
            && version == FormatVersion::V1 as u16
            && flags < 2
            && u32_at(32) as usize <= common::limits::LOG_BATCH_BYTES_MAX
            && bytes[48..60].iter().all(|b| *b == 0);
        good.then(|| BatchHeader {
            incarnation: u64_at(8),
            position: u64_at(16),
            store_tag: u64_at(24),
            body_len: u32_at(32),
            body_crc: u32_at(36),
            previous_end: u64_at(40),
            has_extents: flags == 1,
        })
    }
}

/// A record of the log. Append new variants at the end: the number of a variant is its encoding.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Record {
    /// The store holds the chunk under this configuration, and refuses messages of older epochs from then on.
    Config(ChunkConfig),
    /// A write, which is not committed yet.
    Write {
        handle: ChunkHandle,
        /// The write's sequence number, request and range.
        op: WriteOp,
        place: RecordPlace,
    },
    /// All writes up to `serial` are committed.
    Committed { handle: ChunkHandle, serial: Serial },
    /// A takeover has removed the uncommitted writes after this one.
    TruncateTail {
        handle: ChunkHandle,
        /// Sequence number of the last write to keep.
        keep: Serial,
    },
    /// The store is no replica of the chunk from this epoch on, but keeps its copy. `Epoch::DELETED` deletes
    /// the chunk.
    Removed {
        handle: ChunkHandle,
        /// The tombstone: the lowest epoch in which the store accepts the chunk again.
        epoch: Epoch,
    },
    /// A complete copy of a chunk from other stores, or a strip. It replaces what the store had under this
    /// handle.
    Install {
        /// The chunk, as in a checkpoint.
        dump: Vec<CheckpointEntry>,
        /// Where the copied data is, with its checksums.
        runs: Vec<Run>,
    },
    /// The store is no replica of the chunk from this epoch on, and has dropped its copy.
    Discarded {
        handle: ChunkHandle,
        /// The tombstone: the lowest epoch in which the store accepts the chunk again.
        epoch: Epoch,
    },
    /// A new chunk with the same data as this one, made for a snapshot or clone. All writes of the original
    /// are committed.
    Fork {
        handle: ChunkHandle,
        /// The last write of the forked chunk.
        point: LogPoint,
        /// Configuration of the new chunk.
        config: ChunkConfig,
    },
}

impl Record {
    /// A record that forbids recovery from checkpoints older than `sequence`, whose blocks are about to be
    /// reused. It is encoded as a commit point of no chunk, which earlier builds skip.
    pub(crate) fn needing_checkpoint(sequence: u64) -> Record {
        Record::Committed { handle: ChunkHandle::HOLE, serial: Serial(sequence) }
    }

    /// The sequence number, if `needing_checkpoint` has made this record.
    pub(super) fn needed_checkpoint(&self) -> Option<u64> {
        match self {
            Record::Committed { handle: ChunkHandle::HOLE, serial } => Some(serial.0),
            _ => None,
        }
    }

    /// The chunks that the record changes.
    pub fn handles(&self) -> impl Iterator<Item = ChunkHandle> {
        let fork = match self {
            Record::Fork { config, .. } => Some(config.handle),
            _ => None,
        };
        self.handle().into_iter().chain(fork)
    }

    fn handle(&self) -> Option<ChunkHandle> {
        match self {
            Record::Fork { handle, .. } => Some(*handle),
            Record::Config(config) => Some(config.handle),
            Record::Write { handle, .. }
            | Record::Committed { handle, .. }
            | Record::TruncateTail { handle, .. }
            | Record::Removed { handle, .. }
            | Record::Discarded { handle, .. } => Some(*handle),
            Record::Install { dump, .. } => dump.iter().find_map(|entry| match entry {
                CheckpointEntry::Chunk(chunk) => Some(chunk.config.handle),
                _ => None,
            }),
        }
    }

    /// The runs of blocks that the record refers to.
    pub fn runs(&self) -> &[Run] {
        match self {
            Record::Write { place: RecordPlace::Runs(runs), .. } | Record::Install { runs, .. } => runs,
            _ => &[],
        }
    }
}

/// Where the data of a write is.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RecordPlace {
    /// In the log record.
    Inline {
        data: Inline,
        /// One CRC-32C for each checksum block.
        crcs: Vec<u32>,
    },
    /// In extents: these runs, one after another.
    Runs(Vec<Run>),
}

/// Data of a small write. The log, other replicas and readers share the received bytes. The encoding is that
/// of a `Vec<u8>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inline(pub Bytes);

impl Encode for Inline {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0[..].encode(encoder)
    }
}

impl<C> Decode<C> for Inline {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Inline, DecodeError> {
        Ok(Inline(Vec::decode(decoder)?.into()))
    }
}

bincode::impl_borrow_decode!(Inline);

/// Consecutive bytes in an extent segment, from the start of a block on.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Run {
    pub segment: u32,
    /// First block of the run within the segment.
    pub block: u32,
    pub len: u32,
    /// One CRC-32C for each checksum block.
    pub crcs: Vec<u32>,
}

impl Run {
    /// Number of blocks that the run takes.
    pub fn blocks(&self) -> u32 {
        self.len.div_ceil(BLOCK_BYTES as u32)
    }

    pub(crate) fn to_blocks(&self) -> Blocks {
        Blocks { segment: self.segment, block: self.block, count: self.blocks() }
    }
}

/// Appends the body of a log batch with these records to `out`.
pub fn encode_records(records: &[Vec<u8>], out: &mut Vec<u8>) {
    for record in records {
        out.extend_from_slice(&(record.len() as u32).to_le_bytes());
        out.extend_from_slice(record);
    }
}

/// Decodes the body of a log batch or checkpoint block; `None` if it is malformed.
pub fn decode_records<T: Decode<()>>(mut body: &[u8]) -> Option<Vec<T>> {
    let mut records = vec![];
    while !body.is_empty() {
        let (len, rest) = body.split_first_chunk::<4>()?;
        let len = u32::from_le_bytes(*len) as usize;
        let record = rest.get(..len)?;
        records.push(common::wire::from_slice(record).ok()?);
        body = &rest[len..];
    }
    Some(records)
}

/// Checksums in one page.
pub const PAGE_CRCS: usize = (BLOCK_BYTES - 16) / 4;
/// Bytes of a checksum page with its twin. A checkpoint overwrites the older of the two, so a crash leaves
/// the other.
pub const PAGE_PAIR_BYTES: u64 = 2 * BLOCK_BYTES as u64;

/// One page of a segment's checksum table.
#[derive(Clone, PartialEq, Eq)]
pub struct Page {
    /// Increases with each write of the page.
    pub version: u64,
    /// Number of the page in its segment.
    pub number: u32,
    /// One checksum for each block.
    pub crcs: Vec<u32>,
}

/// Omits the checksums of blocks that were never written, which are most.
impl std::fmt::Debug for Page {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        write!(f, "page {} version {} ", self.number, self.version)?;
        f.debug_map().entries(self.crcs.iter().enumerate().filter(|(_, crc)| **crc != 0)).finish()
    }
}

impl Page {
    /// A page of a segment without data.
    pub fn empty(number: u32) -> Page {
        Page { version: 0, number, crcs: vec![0; PAGE_CRCS] }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(BLOCK_BYTES);
        out.extend_from_slice(&self.version.to_le_bytes());
        out.extend_from_slice(&self.number.to_le_bytes());
        for crc in &self.crcs {
            out.extend_from_slice(&crc.to_le_bytes());
        }
        let crc = crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        assert_eq!(out.len(), BLOCK_BYTES);
        out
    }

    /// Decodes the newer valid page of a pair. Two blocks of zeros are a page that was never written. `None`
    /// means that both pages are damaged.
    pub fn decode_pair(pair: &[u8], number: u32) -> Option<Page> {
        if pair.iter().all(|b| *b == 0) {
            return Some(Page::empty(number));
        }
        let good = pair.as_chunks::<BLOCK_BYTES>().0.iter().filter_map(|copy| Page::decode(copy));
        good.filter(|p| p.number == number).max_by_key(|p| p.version)
    }

    /// The newer version in a pair of pages. `None` if either copy is damaged, or the page was never written.
    pub(super) fn version_of_intact(pair: &[u8], number: u32) -> Option<u64> {
        let version = |copy: &[u8]| {
            if copy.iter().all(|b| *b == 0) {
                Some(0)
            } else {
                Page::decode(copy).filter(|p| p.number == number).map(|p| p.version)
            }
        };
        let a = version(&pair[..BLOCK_BYTES])?;
        let b = version(&pair[BLOCK_BYTES..])?;
        // Only at version 1 is the page's other copy still all zeros. Otherwise zeros mean damage, such as a
        // remapped sector.
        (a.min(b) > 0 || a.max(b) == 1).then_some(a.max(b))
    }

    fn decode(bytes: &[u8]) -> Option<Page> {
        let (content, crc) = bytes.split_at(BLOCK_BYTES - 4);
        if crc32c(content) != u32::from_le_bytes(crc.try_into().expect("4 bytes")) {
            return None;
        }
        let word = |c: &[u8]| u32::from_le_bytes(c.try_into().expect("4 bytes"));
        Some(Page {
            version: u64::from_le_bytes(content[..8].try_into().expect("8 bytes")),
            number: word(&content[8..12]),
            crcs: content[12..].as_chunks().0.iter().copied().map(u32::from_le_bytes).collect(),
        })
    }
}

/// First bytes of each block of a checkpoint: "CRNC".
pub const CHECKPOINT_MAGIC: u32 = u32::from_le_bytes(*b"CRNC");
pub const CHECKPOINT_BLOCK_BYTES: usize = 1024 * 1024;
pub const CHECKPOINT_HEAD_BYTES: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointHead {
    pub sequence: u64,
    pub block_index: u32,
    /// Bytes of the entries in the block.
    pub len: u32,
    pub is_last: bool,
    /// CRC-32C of the entries.
    pub crc: u32,
}

impl CheckpointHead {
    pub fn encode(&self) -> [u8; CHECKPOINT_HEAD_BYTES] {
        let mut out = [0; CHECKPOINT_HEAD_BYTES];
        out[0..4].copy_from_slice(&CHECKPOINT_MAGIC.to_le_bytes());
        out[4..12].copy_from_slice(&self.sequence.to_le_bytes());
        out[12..16].copy_from_slice(&self.block_index.to_le_bytes());
        out[16..20].copy_from_slice(&self.len.to_le_bytes());
        out[20..24].copy_from_slice(&(self.is_last as u32).to_le_bytes());
        out[24..28].copy_from_slice(&self.crc.to_le_bytes());
        let crc = crc32c(&out[..28]);
        out[28..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a head; `None` if these bytes are not a valid one.
    pub fn decode(bytes: &[u8]) -> Option<CheckpointHead> {
        let bytes = bytes.get(..CHECKPOINT_HEAD_BYTES)?;
        let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
        let good = u32_at(0) == CHECKPOINT_MAGIC
            && u32_at(28) == crc32c(&bytes[..28])
            && u32_at(16) as usize <= CHECKPOINT_BLOCK_BYTES - CHECKPOINT_HEAD_BYTES
            && u32_at(20) < 2;
        good.then(|| CheckpointHead {
            sequence: u64::from_le_bytes(bytes[4..12].try_into().expect("8 bytes")),
            block_index: u32_at(12),
            len: u32_at(16),
            is_last: u32_at(20) == 1,
            crc: u32_at(24),
        })
    }
}

/// An entry of a checkpoint. Append new variants at the end: the number of a variant is its encoding.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CheckpointEntry {
    /// The first entry: from where the log is replayed, and how many extent segments there are.
    Head {
        version: FormatVersion,
        /// Replay starts at this position of the log.
        position: u64,
        /// Low bits of the store's uuid.
        store_tag: u64,
        /// Number of extent segments.
        segments: u32,
    },
    /// A chunk. Its extents and its uncommitted writes follow.
    Chunk(ChunkDump),
    /// Further extents of the last `Chunk`, by offset.
    Extents(Vec<ExtentDump>),
    /// The next uncommitted write of the last `Chunk`.
    Tail(WriteOp, RecordPlace),
    /// Tombstones: the lowest epoch in which this store accepts each of these chunks again.
    Tombstones(Vec<(ChunkHandle, Epoch)>),
    /// The tombstone horizon: below this handle, tombstones of absent chunks may be missing.
    Horizon(ChunkHandle),
    /// The second entry: who wrote the checkpoint, and whether it is a full one.
    WrittenBy {
        /// Incarnation of the store. Changes apply only to a checkpoint of the same incarnation.
        incarnation: u64,
        /// If present, this checkpoint contains only what changed since the one with this sequence number,
        /// which precedes it in the file. Tombstones are always complete.
        since: Option<u64>,
    },
    /// The store does not hold this chunk any more.
    ChunkRemoved(ChunkHandle),
    /// The last `Chunk` is a strip with this label. Only directories of format 3 contain it.
    Label(Label),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChunkDump {
    pub config: ChunkConfig,
    /// Whether the store is no replica of the chunk any more.
    pub removed: bool,
    /// Length of the committed data in bytes.
    pub length: u32,
    pub last_committed: LogPoint,
    /// Answers to clients, for retries.
    pub answers: Vec<Answers>,
}

/// An extent in a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ExtentDump {
    /// Offset of the first byte in the chunk.
    pub offset: u32,
    pub len: u32,
    /// Bytes of the run that precede the extent.
    pub run_offset: u32,
    pub run_len: u32,
    pub place: ExtentPlace,
    pub last_write: LogPoint,
}

/// Where the data of an extent in a checkpoint is.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ExtentPlace {
    /// The extent's run begins with this block.
    Disk { segment: u32, block: u32 },
    /// The data is only in the log, so the checkpoint contains it.
    Inline { data: Vec<u8>, crcs: Vec<u32> },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::crc::PageKey;

    #[test]
    fn inline_data_is_encoded_like_a_vector() {
        let bytes = vec![7; 300];
        let encoded = common::wire::to_vec(&Inline(bytes.clone().into()));
        assert_eq!(encoded, common::wire::to_vec(&bytes));
        assert_eq!(common::wire::from_slice(&encoded), Ok(Inline(bytes.into())));
    }

    #[test]
    fn places_and_page_keys_keep_their_bytes_in_checkpoints() {
        let on_disk = ExtentPlace::Disk { segment: 3, block: 7 };
        let inline = ExtentPlace::Inline { data: vec![8, 9], crcs: vec![5] };
        assert_eq!(common::wire::to_vec(&on_disk), [0, 3, 7]);
        assert_eq!(common::wire::to_vec(&inline), [1, 2, 8, 9, 1, 5]);
        assert_eq!(common::wire::to_vec(&PageKey { segment: 3, number: 7 }), [3, 7]);
    }
}
