//! The state of a chunk on one store, as it is on disk: its configuration, the committed data, and the
//! uncommitted records. A takeover can discard uncommitted records, but never committed data.

use crate::store::alloc::Blocks;
use crate::store::format::{CheckpointEntry, ChunkDump, ExtentPlace, RecordPlace, Run};
use crate::store::index::{Extents, FreedBlocks};
use bytes::Bytes;
use common::Serial;
use common::wire::chunk_chunk::{Answers, LogPoint, Peer, WriteOp};
use common::wire::chunk_master::ReportedChunk;
use common::wire::strips::{Label, ReportedStrip};
use common::wire::{ChunkConfig, Piece};
use std::collections::VecDeque;

/// Approximate size of the extents in one entry of a checkpoint, in bytes.
const DUMP_ENTRY_BYTES: usize = 256 * 1024;

/// A write that is in the log, but not known to be committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TailRecord {
    pub op: WriteOp,
    pub place: RecordPlace,
}

/// The state of a chunk on this store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkState {
    /// The latest configuration that this store has durably accepted. It refuses older epochs.
    pub config: ChunkConfig,
    /// This store is not a replica of the chunk any more, or not yet. Its copy serves nothing.
    pub removed: bool,
    /// Length of the committed data in bytes.
    pub length: u32,
    pub last_committed: LogPoint,
    /// Where the committed data is.
    pub extents: Extents,
    /// Cached replies to committed writes, by client (`answers.rs`).
    pub answers: Vec<Answers>,
    /// The uncommitted records: all after `last_committed`, by sequence number, without a gap.
    pub tail: VecDeque<TailRecord>,
    /// The label, if this is a strip. Then the configuration is that of the job that has built it.
    pub label: Option<Box<Label>>,
}

impl ChunkState {
    pub fn new(config: ChunkConfig) -> ChunkState {
        ChunkState {
            config,
            removed: false,
            length: 0,
            last_committed: LogPoint::default(),
            extents: Extents::default(),
            answers: vec![],
            tail: VecDeque::new(),
            label: None,
        }
    }

    /// A new chunk with the same committed data.
    pub(crate) fn fork(&self, config: ChunkConfig) -> ChunkState {
        ChunkState {
            length: self.length,
            last_committed: self.last_committed,
            extents: self.extents.clone(),
            ..ChunkState::new(config)
        }
    }

    /// All records up to this one are known to be committed.
    pub fn committed(&self) -> Serial {
        self.last_committed.1
    }

    /// The last record, committed or not.
    pub fn last_point(&self) -> LogPoint {
        self.tail.back().map_or(self.last_committed, |r| (r.op.origin, r.op.serial))
    }

    /// The length of the chunk in bytes once all its records are committed.
    pub fn length_with_tail(&self) -> u64 {
        let end = |r: &TailRecord| r.op.offset + r.op.len as u64;
        self.tail.iter().map(end).fold(self.length as u64, u64::max)
    }

    /// The length of the committed data that this store still has. Writes are never empty, so this equals
    /// `length` unless the chunk was trimmed (`upkeep/trim.rs`).
    pub fn stored_length(&self) -> u32 {
        self.length.min(self.extents.end())
    }

    /// The length of the committed data that files and snapshots can use, as far as this store knows. It is
    /// shorter than `length` after a truncation.
    pub fn used_length(&self) -> u32 {
        self.config.sealed.map_or(self.length, |sealed| sealed.min(self.length.into()) as u32)
    }

    /// This copy, as it is reported to masters that are being recovered.
    pub fn to_report(&self) -> ReportedChunk {
        // The fork of a trimmed chunk may not know its length yet.
        let length = self.stored_length().into();
        let is_trimmed = self.stored_length() < self.length;
        let sealed = self.config.sealed.map(|sealed| if is_trimmed { sealed.min(length) } else { sealed });
        ReportedChunk { config: ChunkConfig { sealed, ..self.config.clone() }, removed: self.removed, length }
    }

    /// Like `to_report`, for a strip. `None` for a replica.
    pub fn to_strip_report(&self) -> Option<ReportedStrip> {
        let Label { code, length, epoch: label, .. } = self.label.as_deref()?;
        let config = &self.config;
        let strip = config.handle;
        let built = config.epoch;
        Some(ReportedStrip { strip, built, code: *code, label: *label, length: *length })
    }

    /// The uncommitted record with this sequence number.
    pub fn tail_record(&self, serial: Serial) -> Option<&TailRecord> {
        let at = serial.0.checked_sub(self.committed().0 + 1)?;
        self.tail.get(at as usize)
    }

    /// Messages with the uncommitted records from `first` on, and their data. `create` is the configuration
    /// for a store that may not have the chunk yet.
    pub(crate) fn apply_messages(
        &self,
        first: Serial,
        create: Option<&ChunkConfig>,
    ) -> impl Iterator<Item = (Peer, Vec<Bytes>)> {
        let before = std::iter::once(self.last_committed.0).chain(self.tail.iter().map(|r| r.op.origin));
        let records = self.tail.iter().zip(before).filter(move |(r, _)| r.op.serial >= first);
        records.map(move |(TailRecord { op, place }, after)| {
            let (inline, data) = match place {
                RecordPlace::Inline { data, crcs } => {
                    let piece = Piece { len: op.len, crcs: crcs.clone() };
                    (Some(piece), vec![data.0.clone()])
                }
                RecordPlace::Runs(_) => (None, vec![]),
            };
            let ChunkConfig { handle, epoch, .. } = self.config;
            let op = op.clone();
            let create = create.cloned();
            let committed = self.committed();
            (Peer::Apply { handle, epoch, op, after, inline, committed, create }, data)
        })
    }

    /// Adds the next uncommitted record.
    pub fn push(&mut self, op: WriteOp, place: RecordPlace) {
        assert_eq!(op.serial, self.last_point().1.next(), "{}: a record is missing", self.config.handle);
        self.tail.push_back(TailRecord { op, place });
    }

    /// Commits the records up to `serial`. Returns the blocks that no extent needs any more, and those that
    /// two extents now share. The former may be reused only when the new commit point is durable.
    pub fn commit(&mut self, serial: Serial) -> FreedBlocks {
        let mut freed = FreedBlocks::default();
        while self.tail.front().is_some_and(|r| r.op.serial <= serial) {
            let TailRecord { op, place } = self.tail.pop_front().expect("it is not empty");
            let more = self.extents.put(op.offset as u32, &place, (op.origin, op.serial));
            freed.free.extend(more.free);
            freed.shared.extend(more.shared);
            self.length = self.length.max((op.offset + op.len as u64) as u32);
            self.last_committed = (op.origin, op.serial);
            self.cache_reply(&op);
        }
        if self.tail.is_empty() {
            // Free the memory: a store has many chunks, and most of them are idle.
            self.tail = VecDeque::new();
        }
        freed
    }

    /// Discards the uncommitted records after `keep`. Returns their blocks.
    pub fn truncate_tail(&mut self, keep: Serial) -> Vec<Blocks> {
        let mut blocks = vec![];
        while self.tail.back().is_some_and(|r| r.op.serial > keep) {
            let record = self.tail.pop_back().expect("it is not empty");
            blocks.extend(blocks_of(&record.place));
        }
        blocks
    }

    /// All blocks that the chunk refers to. A block that two extents share is listed twice.
    pub fn blocks(&self) -> Vec<Blocks> {
        let base = self.extents.iter().filter_map(|e| e.blocks());
        base.chain(self.tail.iter().flat_map(|r| blocks_of(&r.place))).collect()
    }

    /// The entries that a checkpoint stores for this chunk. `from_dump` turns them into the same state again.
    pub fn dump(&self) -> Vec<CheckpointEntry> {
        let mut entries = vec![CheckpointEntry::Chunk(ChunkDump {
            config: self.config.clone(),
            removed: self.removed,
            length: self.length,
            last_committed: self.last_committed,
            answers: self.answers.clone(),
        })];
        entries.extend(self.label.as_deref().cloned().map(CheckpointEntry::Label));

        let mut part = vec![];
        let mut bytes = 0;
        for extent in self.extents.iter().map(|e| e.dump()) {
            bytes += 64;
            if let ExtentPlace::Inline { data, .. } = &extent.place {
                bytes += data.len();
            }
            part.push(extent);
            if bytes > DUMP_ENTRY_BYTES {
                entries.push(CheckpointEntry::Extents(std::mem::take(&mut part)));
                bytes = 0;
            }
        }
        if !part.is_empty() {
            entries.push(CheckpointEntry::Extents(part));
        }

        entries.extend(self.tail.iter().map(|r| CheckpointEntry::Tail(r.op.clone(), r.place.clone())));
        entries
    }

    /// The chunk that `dump` turned into these entries, or `None` if they are invalid.
    pub fn from_dump(entries: Vec<CheckpointEntry>) -> Option<ChunkState> {
        let mut entries = entries.into_iter();
        let Some(CheckpointEntry::Chunk(dump)) = entries.next() else { return None };
        let mut state = ChunkState::restore(dump);
        for entry in entries {
            let good = match entry {
                CheckpointEntry::Extents(list) => state.extents.restore(list),
                CheckpointEntry::Tail(op, place) => state.restore_tail(op, place),
                CheckpointEntry::Label(label) => state.label.replace(Box::new(label)).is_none(),
                _ => false,
            };
            if !good {
                return None;
            }
        }
        Some(state)
    }

    /// The chunk without its extents and uncommitted records, which follow in the checkpoint.
    pub fn restore(dump: ChunkDump) -> ChunkState {
        let mut state = ChunkState {
            removed: dump.removed,
            length: dump.length,
            last_committed: dump.last_committed,
            ..ChunkState::new(dump.config)
        };
        state.set_answers(dump.answers);
        state
    }

    /// Adds the next uncommitted record from a checkpoint. Returns false if its sequence number does not
    /// follow.
    pub fn restore_tail(&mut self, op: WriteOp, place: RecordPlace) -> bool {
        let follows = op.serial == self.last_point().1.next();
        if follows {
            self.push(op, place);
        }
        follows
    }
}

/// The blocks that contain a record's data. Data in the log itself has none.
pub fn blocks_of(place: &RecordPlace) -> Vec<Blocks> {
    match place {
        RecordPlace::Inline { .. } => vec![],
        RecordPlace::Runs(runs) => runs.iter().map(Run::to_blocks).collect(),
    }
}
