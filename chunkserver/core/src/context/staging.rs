//! Staged data: fragments that clients have pushed, and whose `Write` has not arrived yet. The data is
//! already in extents, but nothing refers to it, so a crash only frees it.

use crate::context::ReplyTo;
use crate::store::alloc::Blocks;
use crate::store::format::{RecordPlace, Run};
use crate::store::{SpaceClass, Store};
use common::limits::{PIECE_BYTES_MAX, STAGED_BYTES_MAX, STAGED_MS};
use common::wire::Piece;
use common::{ChunkHandle, Code, RequestId, Span, StoreId, Time};
use std::collections::BTreeMap;

/// The sender of a fragment. It gets a notification when this store and all later ones in the chain have
/// the fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upstream {
    Client(ReplyTo),
    /// The previous store in the chain.
    Store(StoreId),
}

/// The header of a fragment that travels along a chain of stores.
pub struct PushedFragment {
    pub request: RequestId,
    pub handle: ChunkHandle,
    pub index: u16,
    pub total: u32,
    /// The stores that follow this one in the chain.
    pub chain: Vec<StoreId>,
    pub piece: Piece,
}

#[derive(Clone, Debug)]
pub struct StagedPiece {
    piece: Piece,
    blocks: Blocks,
    written: bool,
    /// The next store in the chain, until it has the fragment, too.
    pub awaited_store: Option<StoreId>,
    /// The sender, until it has been notified.
    pub upstream: Option<Upstream>,
}

#[derive(Clone, Debug)]
pub struct StagedWrite {
    total_bytes: u32,
    staged_at: Time,
    /// Blocks for the whole write, if there were enough free ones in a row.
    contiguous_blocks: Option<Blocks>,
    /// The chunk whose `Write` waits until the fragments are written.
    waiting_chunk: Option<ChunkHandle>,
    pieces: BTreeMap<u16, StagedPiece>,
}

#[derive(Clone, Debug, Default)]
pub struct StagedPieces {
    writes: BTreeMap<RequestId, StagedWrite>,
    bytes: usize,
}

/// Length of the fragment with this index in a write of `total` bytes. `None` if the write has no such
/// fragment.
pub fn piece_len(total: u32, index: u16) -> Option<u32> {
    let start = index as u64 * PIECE_BYTES_MAX as u64;
    let left = (total as u64).checked_sub(start).filter(|left| *left > 0)?;
    Some(left.min(PIECE_BYTES_MAX as u64) as u32)
}

impl StagedWrite {
    fn has_all_pieces(&self) -> bool {
        self.pieces.len() == self.total_bytes.div_ceil(PIECE_BYTES_MAX as u32) as usize
    }

    fn is_complete(&self) -> bool {
        self.has_all_pieces() && self.pieces.values().all(|p| p.written)
    }
}

impl StagedPieces {
    /// Whether this many more bytes would exceed the limit.
    pub fn is_full(&self, more: usize) -> bool {
        self.bytes + more > STAGED_BYTES_MAX
    }

    pub fn get_mut(&mut self, request: RequestId, index: u16) -> Option<&mut StagedPiece> {
        self.writes.get_mut(&request)?.pieces.get_mut(&index)
    }

    /// Total length of the write, if any fragment of it is staged.
    pub fn total_bytes(&self, request: RequestId) -> Option<u32> {
        self.writes.get(&request).map(|w| w.total_bytes)
    }

    /// Adds a fragment, and allocates its blocks.
    pub fn add(
        &mut self,
        now: Time,
        fragment: &PushedFragment,
        upstream: Upstream,
        store: &mut Store,
    ) -> Result<Blocks, Code> {
        let PushedFragment { request, index, total, .. } = *fragment;
        let piece = fragment.piece.clone();
        let awaited_store = fragment.chain.first().copied();
        let write = self.writes.entry(request).or_insert_with(|| {
            let contiguous_blocks = store
                .allocate_in_run(fragment.handle, total, None)
                .or_else(|| store.allocate_contiguous(total));
            StagedWrite {
                total_bytes: total,
                staged_at: now,
                contiguous_blocks,
                waiting_chunk: None,
                pieces: BTreeMap::new(),
            }
        });

        let blocks = match write.contiguous_blocks {
            Some(all) => {
                let first = index as u32 * (PIECE_BYTES_MAX / common::limits::BLOCK_BYTES) as u32;
                let count = piece.len.div_ceil(common::limits::BLOCK_BYTES as u32);
                Blocks { segment: all.segment, block: all.block + first, count }
            }
            None => match store.allocate(piece.len, SpaceClass::Normal) {
                Ok(blocks) => blocks,
                Err(e) => {
                    if write.pieces.is_empty() {
                        self.writes.remove(&request);
                    }
                    return Err(e);
                }
            },
        };

        self.bytes += piece.len as usize;
        let held = StagedPiece { piece, blocks, written: false, awaited_store, upstream: Some(upstream) };
        write.pieces.insert(index, held);
        Ok(blocks)
    }

    pub fn mark_written(&mut self, request: RequestId, index: u16) {
        if let Some(piece) = self.get_mut(request, index) {
            piece.written = true;
        }
    }

    /// Returns the sender of a fragment, once, if this store and all later ones in the chain have it.
    pub fn take_sender_if_ready(&mut self, request: RequestId, index: u16) -> Option<Upstream> {
        let piece = self.get_mut(request, index)?;
        if piece.written && piece.awaited_store.is_none() { piece.upstream.take() } else { None }
    }

    /// The length of a write if all its fragments are written here.
    pub fn complete_len(&self, request: RequestId) -> Option<u32> {
        self.writes.get(&request).filter(|w| w.is_complete()).map(|w| w.total_bytes)
    }

    /// A `Write` of this length waits until its fragments are written. Returns false if some are not here.
    /// The client sends a `Write` only after the whole chain has confirmed the data, so missing fragments
    /// were never forwarded and will not arrive.
    pub fn register_waiter(&mut self, request: RequestId, len: u32, handle: ChunkHandle) -> bool {
        let Some(write) =
            self.writes.get_mut(&request).filter(|w| w.total_bytes == len && w.has_all_pieces())
        else {
            return false;
        };
        write.waiting_chunk = Some(handle);
        true
    }

    /// The chunk whose `Write` waits for this data.
    pub fn waiting_chunk(&self, request: RequestId) -> Option<ChunkHandle> {
        self.writes.get(&request)?.waiting_chunk
    }

    /// The write goes into the log. Returns where its data is, and removes it from the staged data. All
    /// fragments must be written.
    pub fn take_write(&mut self, request: RequestId) -> RecordPlace {
        let write = self.writes.remove(&request).expect("the write is staged");
        assert!(write.is_complete(), "{request} is not complete");

        let mut runs: Vec<Run> = vec![];
        for (_, held) in write.pieces {
            self.bytes -= held.piece.len as usize;
            let follows = |run: &Run| {
                run.segment == held.blocks.segment
                    && run.len.is_multiple_of(common::limits::BLOCK_BYTES as u32)
                    && run.block + run.blocks() == held.blocks.block
            };
            match runs.last_mut().filter(|run| follows(run)) {
                Some(run) => {
                    run.len += held.piece.len;
                    run.crcs.extend(held.piece.crcs);
                }
                None => runs.push(Run {
                    segment: held.blocks.segment,
                    block: held.blocks.block,
                    len: held.piece.len,
                    crcs: held.piece.crcs,
                }),
            }
        }
        RecordPlace::Runs(runs)
    }

    /// Stops waiting for an unreachable store. Returns the senders that must be notified that the chain has
    /// failed.
    pub fn abort_chains_through(&mut self, peer: StoreId) -> Vec<(RequestId, u16, Upstream)> {
        let mut senders = vec![];
        for (request, write) in &mut self.writes {
            for (index, piece) in &mut write.pieces {
                if piece.awaited_store == Some(peer) {
                    piece.awaited_store = None;
                    senders.extend(piece.upstream.take().map(|up| (*request, *index, up)));
                }
            }
        }
        senders
    }

    /// The store goes out of service. Returns the senders of fragments that are not written here yet.
    pub fn abort_unwritten(&mut self) -> Vec<(RequestId, u16, Upstream)> {
        let mut senders = vec![];
        for (request, write) in &mut self.writes {
            for (index, piece) in write.pieces.iter_mut().filter(|(_, piece)| !piece.written) {
                senders.extend(piece.upstream.take().map(|up| (*request, *index, up)));
            }
        }
        senders
    }

    /// Removes writes whose `Write` has not arrived within `STAGED_MS`, and returns their blocks. Those with
    /// data that is still being written stay, since their blocks cannot be reused yet.
    pub fn expire(&mut self, now: Time) -> Vec<Blocks> {
        let old = |w: &StagedWrite| {
            w.staged_at + Span::from_ms(STAGED_MS) <= now && w.pieces.values().all(|p| p.written)
        };
        let mut blocks = vec![];
        for (_, write) in self.writes.extract_if(.., |_, write| old(write)) {
            self.bytes -= write.pieces.values().map(|p| p.piece.len as usize).sum::<usize>();
            match write.contiguous_blocks {
                Some(all) => blocks.push(all),
                None => blocks.extend(write.pieces.into_values().map(|p| p.blocks)),
            }
        }
        blocks
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
