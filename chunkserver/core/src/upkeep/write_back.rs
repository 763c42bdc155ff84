//! Writes small writes back from the log to extents. That is the first step of a checkpoint, and also happens
//! between checkpoints, since their data takes memory until then. A crash loses nothing: the log keeps the
//! data.

use crate::chunks::Chunks;
use crate::context::Context;
use crate::replica::ChunkMut;
use crate::store::format::{RecordPlace, Run};
use crate::store::index::{Extent, FreedBlocks, Location};
use crate::store::{OnWritten, SpaceClass};
use common::checksum::{first_mismatch, slice_crcs};
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX};
use common::{ChunkHandle, Mutant, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of disk operations of a checkpoint at a time.
pub(super) const DISK_OPS_MAX: usize = 8;
/// Start to write data back when this many eighths of the log's ring were written since the last time.
const START_LOG_EIGHTHS: u64 = 1;
/// Write back this many bytes for every two that are logged. A steady rate avoids large amounts at once, for
/// which clients would have to wait.
const BYTES_PER_TWO_LOGGED: u64 = 3;
/// Write back in bursts of this many bytes. Without them, every flush of the log would have to wait for some
/// of the data.
const BURST_BYTES: u64 = 2 * PIECE_BYTES_MAX as u64;
/// Stop pacing the write-back when this many eighths of the ring are in use. At four eighths new writes are
/// refused.
const UNPACED_LOG_EIGHTHS: u64 = 3;
/// Stop pacing a write-back that has run for this many milliseconds.
const UNPACED_AFTER_MS: u64 = 5000;
/// Maximum number of blocks that one operation writes back.
const WRITE_BACK_BLOCKS_MAX: u32 = (PIECE_BYTES_MAX / BLOCK_BYTES) as u32;

/// Consecutive data of a chunk that is only in memory and in the log, and will become one run on disk.
#[derive(Clone, Debug)]
struct Move {
    handle: ChunkHandle,
    from: u32,
    to: u32,
    /// The in-memory extents that the run replaces, unless they are overwritten meanwhile.
    old_extents: Vec<Extent>,
}

impl Move {
    fn blocks(&self) -> u32 {
        (self.to - self.from).div_ceil(BLOCK_BYTES as u32)
    }

    /// Appends the data to `bytes`, padded to whole blocks. Returns its checksums.
    fn append_to(&self, bytes: &mut Vec<u8>) -> Vec<u32> {
        let start = bytes.len();
        for extent in &self.old_extents {
            let Location::Memory(inline) = &extent.location else {
                unreachable!("only inline extents are moved")
            };
            let bad = first_mismatch(&inline.data, &inline.crcs);
            assert_eq!(bad, None, "{}: data in memory does not match its checksum", self.handle);
            bytes.extend_from_slice(
                &inline.data[extent.run_offset as usize..(extent.run_offset + extent.len) as usize],
            );
        }
        let crcs = slice_crcs(&bytes[start..]);
        bytes.resize(start + self.blocks() as usize * BLOCK_BYTES, 0);
        crcs
    }
}

/// The current or last write-back.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteBack {
    /// The chunks that are still to be done, the first one from byte `from` on.
    chunks_left: VecDeque<ChunkHandle>,
    next_offset: u32,
    /// The log's head and the time at the start of this write-back, and the bytes written back since.
    log_head_at_start: u64,
    began: Time,
    written_bytes: u64,
    /// Data that is being written, and where to, by the number of the write. Each run begins with a block of
    /// its own.
    writes: BTreeMap<u64, Vec<(Move, Run)>>,
    last_write_id: u64,
}

impl WriteBack {
    /// Whether enough was logged since the last write-back to start another.
    pub fn is_due(&self, cx: &Context) -> bool {
        let log = &cx.store.log;
        log.head() - self.log_head_at_start.max(log.tail()) > log.capacity() / 8 * START_LOG_EIGHTHS
    }

    /// Resets the pacing, which keeps the bytes written back proportional to the bytes logged from now on.
    pub fn begin(&mut self, cx: &Context) {
        self.log_head_at_start = cx.store.log.head();
        self.began = cx.now;
        self.written_bytes = 0;
    }

    pub fn set_chunks(&mut self, chunks: VecDeque<ChunkHandle>) {
        self.chunks_left = chunks;
        self.next_offset = 0;
    }

    /// Starts further writes. With `is_paced`, the rate is limited for the sake of clients. Returns true when
    /// all is written back.
    pub fn drive(&mut self, is_paced: bool, chunks: &Chunks, cx: &mut Context) -> bool {
        while self.writes.len() < DISK_OPS_MAX && !(is_paced && self.is_ahead_of_pace(cx)) {
            let moves = self.next_moves(chunks);
            if moves.is_empty() {
                return self.writes.is_empty();
            }
            self.write(moves, cx);
        }
        false
    }

    /// Whether to pause, because enough was written back for what clients have logged, and there is no hurry.
    fn is_ahead_of_pace(&self, cx: &Context) -> bool {
        let log = &cx.store.log;
        let logged = log.head() - self.log_head_at_start;
        self.written_bytes >= (logged * BYTES_PER_TWO_LOGGED / 2) / BURST_BYTES * BURST_BYTES
            && cx.now.since(self.began) < Span::from_ms(UNPACED_AFTER_MS)
            && log.used_bytes() <= log.capacity() / 8 * UNPACED_LOG_EIGHTHS
    }

    /// The next data to write back, of one chunk or several. Empty if nothing is left.
    fn next_moves(&mut self, chunks: &Chunks) -> Vec<Move> {
        let mut moves: Vec<Move> = vec![];
        let mut blocks = 0;
        while let Some(&handle) = self.chunks_left.front() {
            let extents =
                chunks.get(handle).into_iter().flat_map(|c| c.state.extents.iter_from(self.next_offset));
            for extent in extents.filter(|e| matches!(e.location, Location::Memory(_))) {
                let offset = extent.offset;
                let end = extent.offset + extent.len;
                let joined = moves.pop_if(|last| last.handle == handle && last.to == offset);
                let mut next =
                    joined.unwrap_or(Move { handle, from: offset, to: offset, old_extents: vec![] });
                let before = next.blocks();
                next.to = end;
                let after = blocks - before + next.blocks();

                if after > WRITE_BACK_BLOCKS_MAX {
                    next.to = offset;
                    moves.extend((!next.old_extents.is_empty()).then_some(next));
                    self.next_offset = offset;
                    return moves;
                }

                blocks = after;
                next.old_extents.push(extent.clone());
                moves.push(next);
            }

            self.chunks_left.pop_front();
            self.next_offset = 0;
        }
        moves
    }

    /// Writes data back, in one piece if there is enough free space in a row.
    fn write(&mut self, mut moves: Vec<Move>, cx: &mut Context) {
        let count = moves.iter().map(Move::blocks).sum::<u32>();
        let Ok(target) = cx.store.allocate(count * BLOCK_BYTES as u32, SpaceClass::Reserved) else {
            if moves.len() > 1 {
                let rest = moves.split_off(moves.len() / 2);
                self.write(moves, cx);
                self.write(rest, cx);
            }
            // Data without space stays in memory, and becomes part of the checkpoint.
            return;
        };

        let mut bytes = Vec::with_capacity(count as usize * BLOCK_BYTES);
        let mut placed = vec![];
        for next in moves {
            let block = target.block + (bytes.len() / BLOCK_BYTES) as u32;
            let crcs = next.append_to(&mut bytes);
            self.written_bytes += (next.to - next.from) as u64;
            let run = Run { segment: target.segment, block, len: next.to - next.from, crcs };
            placed.push((next, run));
        }

        self.last_write_id += 1;
        self.writes.insert(self.last_write_id, placed);
        cx.store.write_piece(target, bytes.into(), OnWritten::WrittenBack(self.last_write_id), &mut cx.out);
    }

    /// The data was written back. Updates the index, unless the data was overwritten in the meantime.
    pub fn on_written(&mut self, number: u64, chunks: &mut Chunks, cx: &mut Context) {
        let placed = self.writes.remove(&number).expect("each write is completed once");
        for (Move { handle, from, to, old_extents: old }, run) in placed {
            let stands =
                |chunk: &ChunkMut| chunk.state.extents.range(from, to) == old || Mutant::HomeAnyway.on();
            let Some(mut chunk) = chunks.open(handle).map(|replica| replica.chunk).filter(stands) else {
                cx.store.free(vec![run.to_blocks()]);
                continue;
            };
            cx.store.crcs.set(run.segment, run.block, &run.crcs);
            let last = old.iter().map(|e| e.last).max().expect("a move has extents");
            let freed = chunk.state_mut().extents.put(from, &RecordPlace::Runs(vec![run]), last);
            assert!(
                freed == FreedBlocks::default() || Mutant::HomeAnyway.on(),
                "data in memory has no blocks"
            );
            chunk.has_unsaved_checksums = true;
        }
    }
}
