//! Chunks with too few live replicas to remove the dead ones. A live replica has every acknowledged write, so it
//! is copied first. With the new replica enough are live, and the dead ones are removed as usual.

use crate::chunks::placement::{PlacementRequest, place_one};
use crate::{Answer, Chunk, Command, Metadata, require};
use common::limits::REPLICATION_MAX;
use common::{ChunkHandle, Code, Feature, Refusal, StoreId};
use std::collections::BTreeSet;

impl Metadata {
    /// Whether a chunk has live replicas, but too few to remove the others.
    pub fn is_frozen(&self, chunk: &Chunk) -> bool {
        let live = self.chunks.holders(chunk).replicas().iter().filter(|m| self.stores.is_up(**m)).count();
        self.rules.has(Feature::FrozenChunkRepair) && (1..self.live_replicas_min(chunk)).contains(&live)
    }

    /// The next step to repair a frozen chunk whose other replicas count as dead: make a live replica the
    /// primary, then copy it.
    pub fn next_for_frozen(&self, handle: ChunkHandle, salt: u64) -> Answer<Command> {
        let chunk = self.chunks.find(handle)?;
        let (epoch, members) = (chunk.epoch, self.chunks.holders(chunk).replicas());
        let live = members.iter().copied().find(|m| self.stores.is_up(*m)).filter(|_| self.is_frozen(chunk));
        let survivor = live.ok_or_else(|| Refusal::new(Code::Frozen, handle))?;
        if !self.stores.is_up(chunk.primary) {
            return Ok(Command::Reconfigure { handle, epoch, remove: vec![], primary: Some(survivor) });
        }
        let dead = members.iter().copied().find(|m| self.must_leave_first(chunk, &[*m]));
        if let Some(dead) = dead {
            return Ok(Command::Reconfigure { handle, epoch, remove: vec![dead], primary: None });
        }
        self.repair_target(handle, epoch, salt)?;
        Ok(Command::BeginRepair { handle, epoch })
    }

    /// The next step to replace a corrupt replica without which the chunk would have too few live ones. Another replica
    /// is added first, as a copy of the primary. So one of the `sound` replicas, which are live and not known to be
    /// corrupt, becomes the primary, and then the chunk moves away from the corrupt one.
    ///
    /// # Errors
    /// The replica stays for now.
    pub fn next_for_corrupt(
        &self,
        handle: ChunkHandle,
        corrupt: StoreId,
        sound: &[StoreId],
    ) -> Answer<Command> {
        let chunk = self.chunks.find(handle)?;
        let (epoch, members) = (chunk.epoch, self.chunks.holders(chunk).replicas());
        require(self.rules.has(Feature::FrozenChunkRepair) && !sound.is_empty(), Code::Frozen, handle)?;
        if chunk.primary == corrupt {
            let primary = sound.first().copied();
            return Ok(Command::Reconfigure { handle, epoch, remove: vec![], primary });
        }
        // A new replica waits for those that are down.
        let can_be_copied = sound.contains(&chunk.primary) && members.iter().all(|m| self.stores.is_up(*m));
        // Another rack is better than no replica, so the label does not matter.
        let wish =
            PlacementRequest { replicas: 1, chunk_bytes: chunk.length, label: "", near: "", salt: handle.0 };
        let has_target = || place_one(self, &wish, members, sound, &[], &BTreeSet::new()).is_some();
        let can_move = can_be_copied && self.may_move_from(handle, chunk, corrupt) && has_target();
        require(can_move, Code::Frozen, handle)?;
        Ok(Command::Move { handle, epoch, from: corrupt })
    }

    /// Whether these are a single dead replica of a frozen chunk that has the maximum number of replicas: it
    /// must leave before a new one can join.
    pub(crate) fn must_leave_first(&self, chunk: &Chunk, remove: &[StoreId]) -> bool {
        let is_full = self.chunks.holders(chunk).replicas().len() >= REPLICATION_MAX as usize;
        is_full && remove.len() == 1 && !self.stores.is_up(remove[0]) && self.is_frozen(chunk)
    }
}
