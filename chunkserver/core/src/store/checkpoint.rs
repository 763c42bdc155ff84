//! Writes and reads the two checkpoint files. Each file begins with a full checkpoint. Each later one in it
//! contains only what changed since the one before it.

use super::StoreConfig;
use super::alloc::Blocks;
use super::format::{
    CHECKPOINT_BLOCK_BYTES, CHECKPOINT_HEAD_BYTES, CheckpointEntry, CheckpointHead, FormatVersion,
    decode_records, encode_records,
};
use super::page_versions::PageVersions;
use super::recover::{Reader, RecoverError};
use crate::io::FileRef;
use crate::store::state::ChunkState;
use common::checksum::crc32c;
use common::limits::BLOCK_BYTES;
use common::{ChunkHandle, Epoch};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A file is rewritten with a full checkpoint once its incremental checkpoints have this many blocks, and are
/// as large as its full one. So large files are at most twice as long as necessary.
const INCREMENTAL_BLOCKS_MIN: u32 = 8;

/// The length and last checkpoint of a checkpoint file that this process has written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckpointFile {
    /// Sequence number of the last checkpoint in the file.
    pub sequence: u64,
    /// Blocks of the full checkpoint, and of the whole file.
    full_blocks: u32,
    blocks: u32,
}

impl CheckpointFile {
    /// The state of the file after a checkpoint that ends at block `blocks`. `before` is `None` for a full
    /// checkpoint.
    pub fn after_checkpoint(before: Option<CheckpointFile>, sequence: u64, blocks: u32) -> CheckpointFile {
        CheckpointFile { sequence, full_blocks: before.map_or(blocks, |b| b.full_blocks), blocks }
    }

    /// The block at which the next checkpoint begins.
    pub fn blocks(&self) -> u32 {
        self.blocks
    }

    /// Whether the next checkpoint must be a full one.
    pub fn needs_rewrite(&self) -> bool {
        self.blocks - self.full_blocks >= self.full_blocks.max(INCREMENTAL_BLOCKS_MIN)
    }
}

/// The first checkpoint of an empty store, as the content of its file.
pub fn first_checkpoint(config: &StoreConfig) -> Vec<u8> {
    let head =
        CheckpointEntry::Head { version: FormatVersion::V1, position: 0, store_tag: config.tag, segments: 0 };
    checkpoint_block(1, 0, true, &[common::wire::to_vec(&head)])
}

/// Encodes a block of a checkpoint.
pub fn checkpoint_block(sequence: u64, index: u32, last: bool, entries: &[Vec<u8>]) -> Vec<u8> {
    let mut body = vec![];
    encode_records(entries, &mut body);
    assert!(body.len() <= CHECKPOINT_BLOCK_BYTES - CHECKPOINT_HEAD_BYTES);
    let head = CheckpointHead {
        sequence,
        block_index: index,
        len: body.len() as u32,
        is_last: last,
        crc: crc32c(&body),
    };
    let mut out = head.encode().to_vec();
    out.extend_from_slice(&body);
    out.resize(CHECKPOINT_BLOCK_BYTES, 0);
    out
}

/// What recovery must know of a file's last checkpoint to choose between the two files.
#[derive(Clone, Copy)]
pub(super) struct CheckpointSummary {
    pub sequence: u64,
    pub is_full: bool,
}

pub(super) struct LoadedCheckpoint {
    /// Sequence number of the last checkpoint in the file.
    pub sequence: u64,
    /// Incarnation of the store that wrote the checkpoint, or 0 if it is not recorded.
    incarnation: u64,
    /// Whether the last checkpoint in the file is full, not incremental.
    pub is_full: bool,
    /// Log position at which replay starts.
    pub position: u64,
    /// Number of extent segments.
    pub segments: u32,
    /// The states are allocated as the node keeps them, so that the index is never copied.
    pub chunks: BTreeMap<ChunkHandle, Arc<ChunkState>>,
    pub tombstones: BTreeMap<ChunkHandle, Epoch>,
    pub horizon: ChunkHandle,
    pub page_versions: PageVersions,
    /// The chunk to which the next extents and uncommitted writes belong.
    current_chunk: ChunkHandle,
}

impl LoadedCheckpoint {
    pub fn summary(&self) -> CheckpointSummary {
        CheckpointSummary { sequence: self.sequence, is_full: self.is_full }
    }

    /// The blocks of all chunks. Shared ones are listed once for each reference.
    pub fn blocks(&self) -> impl Iterator<Item = Blocks> {
        self.chunks.values().flat_map(|chunk| chunk.blocks())
    }

    pub fn chunk_mut(&mut self, handle: ChunkHandle) -> Option<&mut ChunkState> {
        self.chunks.get_mut(&handle).map(Arc::make_mut)
    }

    /// Applies an entry. Returns false if it is not allowed here.
    fn apply(&mut self, entry: CheckpointEntry) -> bool {
        let handle = self.current_chunk;
        match entry {
            CheckpointEntry::Chunk(dump) => {
                self.current_chunk = dump.config.handle;
                self.chunks.insert(self.current_chunk, Arc::new(ChunkState::restore(dump)));
                true
            }
            CheckpointEntry::Extents(list) => {
                self.chunk_mut(handle).is_some_and(|chunk| chunk.extents.restore(list))
            }
            CheckpointEntry::Tail(op, place) => {
                self.chunk_mut(handle).is_some_and(|chunk| chunk.restore_tail(op, place))
            }
            CheckpointEntry::Label(label) => {
                self.chunk_mut(handle).is_some_and(|chunk| chunk.label.replace(Box::new(label)).is_none())
            }
            CheckpointEntry::ChunkRemoved(handle) => {
                self.chunks.remove(&handle);
                true
            }
            CheckpointEntry::Tombstones(tombstones) => {
                self.tombstones.extend(tombstones);
                true
            }
            CheckpointEntry::Horizon(horizon) => {
                self.horizon = horizon;
                true
            }
            CheckpointEntry::Head { .. } | CheckpointEntry::WrittenBy { .. } => false,
        }
    }
}

/// A decoded checkpoint block whose checksum matches.
struct CheckpointBlock {
    head: CheckpointHead,
    entries: Vec<CheckpointEntry>,
    page_versions: PageVersions,
}

struct CheckpointStart {
    position: u64,
    segments: u32,
    incarnation: u64,
    base_sequence: Option<u64>,
}

impl CheckpointBlock {
    /// If a checkpoint begins with this block: its head, and the other entries of the block.
    fn split_start(self, tag: u64) -> Result<Option<(CheckpointStart, Vec<CheckpointEntry>)>, RecoverError> {
        let mut entries = self.entries.into_iter().peekable();
        let Some(CheckpointEntry::Head { position, store_tag, segments, .. }) = entries.next() else {
            return Ok(None);
        };
        if store_tag != tag {
            return Err(RecoverError::OtherStore);
        }
        let written = entries.next_if(|entry| matches!(entry, CheckpointEntry::WrittenBy { .. }));
        let (incarnation, since) = match written {
            Some(CheckpointEntry::WrittenBy { incarnation, since }) => (incarnation, since),
            _ => (0, None),
        };
        Ok(Some((
            CheckpointStart { position, segments, incarnation, base_sequence: since },
            entries.collect(),
        )))
    }
}

impl Reader<'_, '_> {
    /// Predicts what `checkpoint` will find, from the heads of the blocks alone. Damage, read errors and the
    /// remains of earlier checkpoints can make the prediction wrong.
    pub(super) fn predict_checkpoint(&mut self, slot: u32) -> Option<CheckpointSummary> {
        let mut last: Option<CheckpointSummary> = None;
        let mut sequence = 0;
        let mut index = 0;
        while let Some(head) = self.block_head(slot, index)
            && head.sequence >= sequence
        {
            if head.is_last {
                last = Some(CheckpointSummary { sequence: head.sequence, is_full: last.is_none() });
            }
            sequence = head.sequence;
            index += 1;
        }
        last
    }

    fn block_head(&mut self, slot: u32, index: u32) -> Option<CheckpointHead> {
        let offset = u64::from(index) * CHECKPOINT_BLOCK_BYTES as u64;
        let start = self.read_bytes(FileRef::Checkpoint(slot), offset, BLOCK_BYTES as u32).ok()?;
        CheckpointHead::decode(&start).filter(|head| head.block_index == index)
    }

    /// The last complete checkpoint in a file, if there is one.
    pub(super) fn checkpoint(&mut self, slot: u32) -> Result<Option<LoadedCheckpoint>, RecoverError> {
        match self.checkpoints(slot, u32::MAX)? {
            Ok(loaded) => Ok(Some(loaded)),
            Err(0) => Ok(None),
            // The last checkpoint is incomplete. Use the complete ones before it.
            Err(full_blocks) => Ok(self.checkpoints(slot, full_blocks)?.ok()),
        }
    }

    /// Reads the first checkpoints of a file, at most `most`. If one is incomplete, returns the number of
    /// complete ones before it instead.
    fn checkpoints(&mut self, slot: u32, most: u32) -> Result<Result<LoadedCheckpoint, u32>, RecoverError> {
        let mut loaded: Option<LoadedCheckpoint> = None;
        let mut index = 0;
        for count in 0..most {
            let Some(mut first) = self.block(slot, index)? else {
                return Ok(loaded.ok_or(0));
            };
            let mut head = first.head;
            let mut pages = std::mem::take(&mut first.page_versions);
            let Some((begin, mut entries)) = first.split_start(self.config.tag)? else {
                return Ok(loaded.ok_or(0));
            };

            let CheckpointStart { position, segments, incarnation, base_sequence: since } = begin;
            let sequence = head.sequence;
            let next = match (loaded.take(), since) {
                (None, None) => LoadedCheckpoint {
                    sequence,
                    incarnation,
                    is_full: true,
                    position,
                    segments,
                    chunks: BTreeMap::new(),
                    tombstones: BTreeMap::new(),
                    horizon: ChunkHandle(0),
                    page_versions: PageVersions::default(),
                    current_chunk: ChunkHandle::HOLE,
                },
                (Some(before), Some(since))
                    if since == before.sequence && incarnation == before.incarnation =>
                {
                    LoadedCheckpoint {
                        sequence,
                        is_full: false,
                        position,
                        segments,
                        tombstones: BTreeMap::new(),
                        current_chunk: ChunkHandle::HOLE,
                        ..before
                    }
                }
                // The file was rewritten from its start. What follows is left over from before.
                (before, _) => return Ok(before.ok_or(0)),
            };

            let next = loaded.insert(next);
            loop {
                if !entries.into_iter().all(|entry| next.apply(entry)) {
                    return Ok(Err(count));
                }
                index += 1;
                if head.is_last {
                    next.page_versions = pages;
                    break;
                }

                let Some(block) = self.block(slot, index)?.filter(|b| b.head.sequence == sequence) else {
                    return Ok(Err(count));
                };
                head = block.head;
                entries = block.entries;
                pages = block.page_versions;
            }
        }
        Ok(loaded.ok_or(0))
    }

    /// The block with this number in a file, if it is valid.
    fn block(&mut self, slot: u32, index: u32) -> Result<Option<CheckpointBlock>, RecoverError> {
        let offset = index as u64 * CHECKPOINT_BLOCK_BYTES as u64;
        let block = self.read_bytes(FileRef::Checkpoint(slot), offset, CHECKPOINT_BLOCK_BYTES as u32)?;
        let Some(head) = CheckpointHead::decode(&block).filter(|head| head.block_index == index) else {
            return Ok(None);
        };
        let body = &block[CHECKPOINT_HEAD_BYTES..CHECKPOINT_HEAD_BYTES + head.len as usize];
        let entries = (crc32c(body) == head.crc).then(|| decode_records(body)).flatten();
        let pages = PageVersions::of_block(&block, body.len()).unwrap_or_default();
        Ok(entries.map(|entries| CheckpointBlock { head, entries, page_versions: pages }))
    }
}
