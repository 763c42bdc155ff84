//! Staged data: fragments that clients have pushed, and whose `Write` has not arrived yet. The data is
//! already in extents, but nothing refers to it, so a crash only frees it.

use crate::context::ReplyTo;
use crate::store::alloc::Blocks;
use crate::store::format::{RecordPlace, Run};
use crate::store::{SpaceClass, Store};
use common::flow::progress::Wait;
use common::limits::{CHAIN_SILENT_MS, PIECE_BYTES_MAX, STAGED_BYTES_MAX, STAGED_MS};
use common::wire::Piece;
use common::{ChunkHandle, Code, RequestId, Span, StoreId, Time};
use std::collections::BTreeMap;

/// At the limit, a write that nobody has touched for this time makes room for others. If its client still
/// wants it, it sends the data again.
const UNUSED_AFTER: Span = Span::from_ms(1000);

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
    /// The wait for that store.
    pub wait: Wait,
    /// The sender, until it has been notified.
    pub upstream: Option<Upstream>,
}

#[derive(Clone, Debug)]
pub struct StagedWrite {
    total_bytes: u32,
    /// When a fragment last arrived, or moved along the chain.
    touched_at: Time,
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

    fn is_awaited(&self) -> bool {
        self.waiting_chunk.is_some() || self.pieces.values().any(|p| !p.written || p.upstream.is_some())
    }

    /// Counts progress for the fragments that were forwarded to `peer` at `oldest` or later.
    fn on_progress(&mut self, now: Time, peer: StoreId, oldest: Time) {
        let is_meant = |p: &&mut StagedPiece| p.awaited_store == Some(peer) && p.wait.began() >= oldest;
        for piece in self.pieces.values_mut().filter(is_meant) {
            piece.wait = piece.wait.with_progress(now);
            self.touched_at = now;
        }
    }

    fn bytes(&self) -> usize {
        self.pieces.values().map(|p| p.piece.len as usize).sum()
    }

    fn into_blocks(self) -> Vec<Blocks> {
        match self.contiguous_blocks {
            Some(all) => vec![all],
            None => self.pieces.into_values().map(|p| p.blocks).collect(),
        }
    }
}

impl StagedPieces {
    /// Whether this many more bytes would exceed the limit.
    pub fn is_full(&self, more: usize) -> bool {
        self.bytes + more > STAGED_BYTES_MAX
    }

    /// Removes unused writes until `more` bytes of `request` fit, the oldest first. Returns their blocks.
    pub fn make_room(&mut self, now: Time, more: usize, request: RequestId) -> Vec<Blocks> {
        let mut blocks = vec![];
        while self.is_full(more) {
            let unused = self.writes.iter().filter(|(id, write)| {
                **id != request && now.since(write.touched_at) >= UNUSED_AFTER && !write.is_awaited()
            });
            let Some((&oldest, _)) = unused.min_by_key(|(_, write)| write.touched_at) else { break };
            let write = self.writes.remove(&oldest).expect("it was just found");
            self.bytes -= write.bytes();
            blocks.extend(write.into_blocks());
        }
        blocks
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
                touched_at: now,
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
        write.touched_at = now;
        let wait = Wait::new(now);
        let held =
            StagedPiece { piece, blocks, written: false, awaited_store, wait, upstream: Some(upstream) };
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

    /// The next store of a chain has mentioned a write.
    pub fn on_heard(&mut self, now: Time, peer: StoreId, request: RequestId) {
        if let Some(write) = self.writes.get_mut(&request) {
            write.on_progress(now, peer, Time(0));
        }
    }

    /// What was forwarded to a store since `oldest` is still on its way, and moves.
    pub fn on_backlog(&mut self, now: Time, peer: StoreId, oldest: Time) {
        self.writes.values_mut().for_each(|write| write.on_progress(now, peer, oldest));
    }

    /// The senders of the fragments that are not confirmed yet.
    pub fn senders(&self) -> impl Iterator<Item = (RequestId, Upstream)> {
        self.writes
            .iter()
            .flat_map(|(id, write)| write.pieces.values().filter_map(|p| Some((*id, p.upstream?))))
    }

    /// Like `abort_chains_through`, for the fragments whose next store makes no progress.
    pub fn abort_silent_chains(&mut self, now: Time) -> Vec<(RequestId, u16, Upstream)> {
        let limit = Span::from_ms(CHAIN_SILENT_MS);
        self.abort_chains(|piece| piece.awaited_store.is_some() && now >= piece.wait.silent_from() + limit)
    }

    /// Stops waiting for an unreachable store. Returns the senders that must be notified that the chain has
    /// failed.
    pub fn abort_chains_through(&mut self, peer: StoreId) -> Vec<(RequestId, u16, Upstream)> {
        self.abort_chains(|piece| piece.awaited_store == Some(peer))
    }

    fn abort_chains(&mut self, is_broken: impl Fn(&StagedPiece) -> bool) -> Vec<(RequestId, u16, Upstream)> {
        let mut senders = vec![];
        for (request, write) in &mut self.writes {
            for (index, piece) in &mut write.pieces {
                if is_broken(piece) {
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

    /// Removes writes that nobody has touched for `STAGED_MS`, and returns their blocks. Those with
    /// data that is still being written stay, since their blocks cannot be reused yet.
    pub fn expire(&mut self, now: Time) -> Vec<Blocks> {
        let old = |w: &StagedWrite| {
            w.touched_at + Span::from_ms(STAGED_MS) <= now && w.pieces.values().all(|p| p.written)
        };
        let mut blocks = vec![];
        for (_, write) in self.writes.extract_if(.., |_, write| old(write)) {
            self.bytes -= write.bytes();
            blocks.extend(write.into_blocks());
        }
        blocks
    }

    pub fn write_count(&self) -> usize {
        self.writes.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::ClientId;

    fn id(seq: u64) -> RequestId {
        RequestId { client: ClientId(1), seq }
    }

    /// Four writes that fill the limit, with their numbers as their times and segments.
    fn full() -> StagedPieces {
        let write = |number: u32| {
            let len = STAGED_BYTES_MAX as u32 / 4;
            let piece = StagedPiece {
                piece: Piece { len, crcs: vec![] },
                blocks: Blocks { segment: number, block: 0, count: 1 },
                written: true,
                awaited_store: None,
                wait: Wait::default(),
                upstream: None,
            };
            let pieces = [(0, piece)].into();
            StagedWrite {
                total_bytes: len,
                touched_at: Time(number.into()),
                contiguous_blocks: None,
                waiting_chunk: None,
                pieces,
            }
        };
        StagedPieces { writes: (0..4).map(|n| (id(n.into()), write(n))).collect(), bytes: STAGED_BYTES_MAX }
    }

    #[test]
    fn at_the_limit_the_oldest_write_makes_room_for_which_nothing_waits() {
        let mut staged = full();
        assert!(staged.make_room(Time(5), 1, id(9)).is_empty(), "their commits may be on their way");

        staged.get_mut(id(0), 0).unwrap().written = false;
        staged.get_mut(id(1), 0).unwrap().upstream = Some(Upstream::Store(StoreId(2)));
        let freed = staged.make_room(Time(5) + UNUSED_AFTER, 1, id(9));
        assert_eq!(Vec::from_iter(freed.iter().map(|blocks| blocks.segment)), [2]);
        assert!(!staged.is_full(1));
    }
}
