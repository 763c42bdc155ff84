//! Balance: moves chunks from full stores to empty ones. A move adds a replica on another store, and then
//! removes the old one. If racks differ in size, stores do not become equally full, since replicas stay in different
//! racks.

use crate::chunks::placement::{PlacementRequest, place_one};
use crate::{Answer, Chunk, Command, Metadata, StoreRecord, require, strips};
use common::limits::CHUNK_BYTES_MAX;
use common::wire::chunk_master::StoreReply;
use common::{ChunkHandle, Code, Epoch, StoreId};
use std::collections::BTreeSet;

/// A chunk moves only between stores whose use differs by at least this, in thousandths of their capacity.
const BALANCED_PERMILLE: u64 = 100;
/// It moves only if their use also differs by at least this, in bytes. Stores report their use with a delay,
/// so a smaller difference would lead to too many moves.
const BALANCED_BYTES: u64 = 8 * CHUNK_BYTES_MAX;

impl Metadata {
    /// The next move that brings the cluster closer to balance, among the `limit` chunks after `after`; and
    /// where to continue.
    pub fn wanted_move(&self, after: ChunkHandle, limit: usize) -> (Option<Command>, ChunkHandle) {
        if !self.repairs.may_move() {
            return (None, after);
        }
        let usable =
            |(id, s): &(StoreId, &StoreRecord)| s.session().is_some() && !self.stores.is_drained(*id);
        let far = |from: &StoreRecord, to: &StoreRecord| {
            from.permille().saturating_sub(to.permille()) >= BALANCED_PERMILLE
                && from.register.used.saturating_sub(to.register.used) >= BALANCED_BYTES
        };
        // Consider all stores that are much fuller than some other, not only the fullest: rack rules may
        // forbid every move from that one. Exclude targets that are not much emptier than the source.
        let mut sources: Vec<(StoreId, &StoreRecord, BTreeSet<StoreId>)> = vec![];
        for (id, from) in self.all_stores().filter(usable) {
            if self.all_stores().filter(usable).any(|(_, to)| far(from, to)) {
                let near = self.all_stores().filter(|(_, to)| !far(from, to)).map(|(id, _)| id).collect();
                sources.push((id, from, near));
            }
        }
        if sources.is_empty() {
            return (None, after);
        }
        sources.sort_by_key(|(_, s, _)| std::cmp::Reverse(s.permille()));
        let mut window: Vec<(ChunkHandle, &Chunk)> = self.chunks.after(after).take(limit).collect();
        let last = window.last().map_or(after, |(handle, _)| *handle);
        let is_end = self.chunks.after(last).next().is_none();
        let next = if is_end { ChunkHandle(0) } else { last };
        // A move takes a fraction of a second, however small the chunk is. So the longest ones go first.
        window.sort_by_key(|(_, chunk)| std::cmp::Reverse(chunk.length));
        for (handle, chunk) in window {
            let holders = self.chunks.holders(chunk);
            let members = holders.stores();
            let whole = holders.is_complete() && members.iter().all(|m| self.stores.is_up(*m));
            if !whole || self.needs_repair(handle) || self.jobs.contains_key(&handle) {
                continue;
            }
            let label = self.label_of(handle, chunk);
            let wish =
                PlacementRequest { replicas: 1, chunk_bytes: chunk.length, label, near: "", salt: handle.0 };
            for (from, _, near) in sources.iter().filter(|(id, ..)| members.contains(id)) {
                if chunk.code().is_some() {
                    if strips::placement::can_move(self, handle, *from, |store| !near.contains(&store)) {
                        return (Some(Command::Move { handle, epoch: chunk.epoch, from: *from }), next);
                    }
                    continue;
                }
                let others: Vec<StoreId> = members.iter().copied().filter(|m| m != from).collect();
                let target = place_one(self, &wish, members, &others, &[], near);
                // Balance must not reduce the number of racks that a chunk is on.
                if target.is_some_and(|t| {
                    self.stores.rack_count(others.iter().chain([&t])) >= self.stores.rack_count(members)
                }) {
                    return (Some(Command::Move { handle, epoch: chunk.epoch, from: *from }), next);
                }
            }
        }
        (None, next)
    }

    /// Whether a chunk may begin to move away from a store now.
    pub(crate) fn may_move_from(&self, handle: ChunkHandle, chunk: &Chunk, from: StoreId) -> bool {
        self.chunks.holders(chunk).stores().contains(&from)
            && !self.jobs.contains_key(&handle)
            && !self.needs_repair(handle)
            && self.repairs.may_move()
    }

    /// Begins to move a chunk away from one of its stores.
    pub(crate) fn begin_move(
        &mut self,
        handle: ChunkHandle,
        epoch: Epoch,
        from: StoreId,
    ) -> Answer<StoreReply> {
        let chunk = self.chunks.find(handle)?;
        require(chunk.epoch == epoch && self.may_move_from(handle, chunk, from), Code::RepairVoid, handle)?;
        self.repairs.begin_move(handle, from);
        Ok(StoreReply::Done)
    }
}
